//! One DNS exchange. Over TCP, which needs no retransmission and truncates nothing.

use std::time::Duration;

use hickory_proto::op::{Message, Query};
use hickory_proto::rr::{Name, RecordType};
use sampan_net::{BoxError, Dialer};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

const TIMEOUT: Duration = Duration::from_secs(10);
pub(super) const PORT: u16 = 53;

pub(super) fn name(text: &str) -> Result<Name, BoxError> {
    let name = format!("{}.", text.trim_end_matches('.'));
    Ok(Name::from_ascii(name)?.to_lowercase())
}

pub(super) async fn exchange(
    dialer: &dyn Dialer,
    (host, port): &(String, u16),
    request: &[u8],
) -> Result<Message, BoxError> {
    let exchange = async {
        let mut stream = dialer.dial(host, *port).await?;
        let length = u16::try_from(request.len())?.to_be_bytes();
        stream.write_all(&[&length, request].concat()).await?;
        let mut response = vec![0; stream.read_u16().await?.into()];
        stream.read_exact(&mut response).await?;
        Ok::<_, BoxError>(response)
    };
    let response = tokio::time::timeout(TIMEOUT, exchange).await;
    let mut response = response.map_err(|_| "no response in time")??;
    // The additional section may end in a TSIG record, which this build of the decoder refuses.
    if let Some(count) = response.get_mut(10..12) {
        count.fill(0);
    }
    Ok(Message::from_vec(&response)?)
}

pub(super) fn request(
    owner: &str,
    kind: RecordType,
    is_recursive: bool,
) -> Result<Vec<u8>, BoxError> {
    let mut request = Message::query();
    request.metadata.recursion_desired = is_recursive;
    request.add_query(Query::query(name(owner)?, kind));
    Ok(request.to_vec()?)
}

pub(super) async fn query(
    dialer: &dyn Dialer,
    server: &(String, u16),
    owner: &str,
    kind: RecordType,
) -> Result<Message, BoxError> {
    exchange(dialer, server, &request(owner, kind, false)?).await
}
