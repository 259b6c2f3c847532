//! A request of a filter's own, whose response is read whole.

use std::time::Duration;

use super::Reply;
use crate::proxy::call::Call;
use crate::proxy::upstream::Backend;
use crate::wire::{Chunk, Error, Request};

pub(super) const TIMEOUT: Duration = Duration::from_secs(30);
const MAX_BODY_BYTES: usize = 256 << 10;
const MAX_ATTEMPTS: usize = 3;

pub(super) async fn fetch(
    backend: &Backend,
    request: &Request,
    call: &Call<'_>,
) -> Result<Reply, Error> {
    let (proxy, mut tried, mut result) = (&call.peer.proxy, Vec::new(), Err(Error::Closed));
    while result.is_err() && tried.len() < MAX_ATTEMPTS {
        let endpoint = backend.pick(None, &tried, proxy).ok_or(Error::Closed)?;
        let is_pooled = !tried.contains(&endpoint.id);
        let exchange = async {
            let mut lease = endpoint
                .open(request, proxy, backend.timeouts.connect, is_pooled)
                .await?;
            lease.channel.sender.end(None).await?;
            let mut response = lease.channel.receiver.response(&request.method).await?;
            while response.status.is_informational() {
                response = lease.channel.receiver.response(&request.method).await?;
            }
            let mut body = Vec::new();
            while let Chunk::Data(data) = lease.channel.receiver.next().await? {
                if body.len() + data.len() > MAX_BODY_BYTES {
                    // The verdict is in the head.
                    response.headers.remove("content-encoding");
                    body.clear();
                    break;
                }
                body.extend_from_slice(data);
            }
            lease.release();
            response.headers.strip(|_| false);
            Ok(Reply { response, body })
        };
        result = exchange.await.inspect_err(|error| endpoint.note(error));
        tried.push(endpoint.id);
    }
    result
}
