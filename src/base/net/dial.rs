//! Dialers, which open the connection to a host: plain TCP here, a tunnel in other crates.

use std::io;
use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::net::TcpStream;

use crate::io::BoxedIo;

/// Opens byte streams. The reverse tunnel of a cluster's nodes is another implementation.
pub trait Dialer: Send + Sync + 'static {
    /// `host` is a name or an address (an IPv6 one without brackets).
    fn dial(&self, host: &str, port: u16) -> BoxFuture<'static, io::Result<BoxedIo>>;

    /// The name that the server's certificate must have, if that is not the host.
    fn server_name(&self) -> Option<&str> {
        None
    }

    /// How long an HTTP/2 connection may be silent before it sends a ping, if not the client's default.
    fn ping_interval(&self) -> Option<Duration> {
        None
    }
}

/// Plain TCP, with the host's routes and resolver.
#[derive(Debug, Clone, Copy, Default)]
pub struct TcpDialer;

impl Dialer for TcpDialer {
    fn dial(&self, host: &str, port: u16) -> BoxFuture<'static, io::Result<BoxedIo>> {
        let host = host.to_owned();
        Box::pin(async move {
            let stream = TcpStream::connect((host.as_str(), port)).await?;
            stream.set_nodelay(true)?;
            Ok(Box::new(stream) as BoxedIo)
        })
    }
}
