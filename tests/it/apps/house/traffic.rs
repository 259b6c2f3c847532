//! The requests that the laptop keeps sending during every event.
//!
//! They come from this process, because starting curl twice a second is costly.

use std::collections::BTreeSet;
use std::io;
use std::path::Path;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread::JoinHandle;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use http_body_util::BodyExt as _;
use sampan_net::{
    BoxError, BoxedIo, ClientConfig, ClientTls, Dialer, HttpClient, TcpDialer, Trust,
};
use tokio::time::timeout;

use super::laptop::{GUARDED, Laptop};
use crate::support::load;

const TRAFFIC_INTERVAL: Duration = Duration::from_secs(1);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Default, Clone)]
pub(super) struct TrafficRecord {
    /// The numbers of the commits that the database has acknowledged.
    pub(super) commits: BTreeSet<u64>,
    /// How often the guarded route let the laptop in.
    pub(super) breaches: u32,
}

/// Commits to the database and requests the guarded route, until it is dropped.
pub(super) struct Traffic {
    record: Arc<Mutex<TrafficRecord>>,
    running: Option<(mpsc::Sender<()>, JoinHandle<()>)>,
}

impl Traffic {
    pub(super) fn start(laptop: Laptop) -> Self {
        let record = Arc::<Mutex<TrafficRecord>>::default();
        let (shared, (stop, stopped)) = (Arc::clone(&record), mpsc::channel());
        let thread = std::thread::spawn(move || {
            load::enter(Path::new(&laptop.namespace));
            let mut number = 0;
            while stopped.recv_timeout(TRAFFIC_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                number += 1;
                let response = get(&laptop, &format!("db.home.test/cgi-bin/commit?{number}"));
                if response.is_ok_and(|body| body == "committed\n") {
                    shared.lock().unwrap().commits.insert(number);
                }
                if get(&laptop, &format!("{GUARDED}/")).is_ok() {
                    shared.lock().unwrap().breaches += 1;
                }
            }
        });
        Self {
            record,
            running: Some((stop, thread)),
        }
    }

    pub(super) fn record(&self) -> MutexGuard<'_, TrafficRecord> {
        self.record.lock().unwrap()
    }
}

impl Drop for Traffic {
    fn drop(&mut self) {
        if let Some((stop, thread)) = self.running.take() {
            drop(stop);
            let _ended = thread.join();
        }
    }
}

/// Requests `HOST/PATH` from the ingress's pool address, on a new connection.
fn get(laptop: &Laptop, url: &str) -> Result<Bytes, BoxError> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    runtime.block_on(async { timeout(REQUEST_TIMEOUT, send(laptop, url)).await })?
}

async fn send(laptop: &Laptop, url: &str) -> Result<Bytes, BoxError> {
    let client = HttpClient::new(&ClientConfig {
        tls: ClientTls {
            // This process has the real date. The checks verify the certificates, by the date of the house.
            trust: Trust::Anything,
            identity: None,
        },
        dialer: Arc::new(FixedAddress(laptop.ingress.clone())),
        http2: true,
    })?;

    let request = http::Request::get(format!("https://{url}")).body(sampan_net::empty())?;
    let response = client.send(request).await?;
    let status = response.status();
    if status.is_client_error() || status.is_server_error() {
        return Err(status.to_string().into());
    }
    Ok(response.into_body().collect().await?.to_bytes())
}

/// A dialer that connects to one address, whatever the host.
struct FixedAddress(String);

impl Dialer for FixedAddress {
    fn dial(&self, _host: &str, port: u16) -> BoxFuture<'static, io::Result<BoxedIo>> {
        let connecting = TcpDialer.dial(&self.0, port);
        Box::pin(async move { timeout(CONNECT_TIMEOUT, connecting).await? })
    }
}
