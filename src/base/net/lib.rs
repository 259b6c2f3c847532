//! The transport layer: TLS, HTTP, upgraded streams and dialers.
//!
//! Nothing here depends on Kubernetes. The API server and the kubelet serve through [`server`], and all components
//! connect through [`client`]. Authentication and authorization are left to higher layers.

mod activity;
mod burst;
pub mod channels;
pub mod client;
mod coalesce;
pub mod dial;
mod disconnect;
mod expiry;
mod head_timer;
pub mod health;
pub mod io;
mod linger;
mod listen;
pub mod liveness;
pub mod path;
pub mod relay;
pub mod reverse_proxy;
pub mod routes;
pub mod server;
mod signatures;
pub mod spdy;
pub mod tls;
mod verify;
pub mod websocket;
mod write_timeout;

pub use activity::holding;
pub use client::{ClientConfig, HttpClient};
pub use dial::{Dialer, TcpDialer};
pub use disconnect::Disconnect;
pub use expiry::StreamExpiry;
pub use io::{Body, BoxError, BoxedIo, empty, full, stream_body};
pub use listen::listen_dual_stack;
pub use server::{Handler, Peer, Server};
pub use tls::{CertificateChecker, ClientTls, ServerIdentity, SharedAuthorities, Trust};
pub use write_timeout::{WriteDeadline, with_write_timeout};

/// The cryptography of all our TLS connections.
#[expect(
    deprecated,
    reason = "ring has no post-quantum key exchange, but is small, and builds with a C compiler alone"
)]
pub fn crypto_provider() -> rustls::crypto::CryptoProvider {
    rustls::crypto::ring::default_provider()
}

/// Makes `ring` the process's crypto provider; harmless if done before.
pub fn install_crypto_provider() {
    // The only error is that a provider is already installed.
    drop(crypto_provider().install_default());
}
