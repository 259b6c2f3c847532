//! Dual-stack listening on all addresses.

use std::io::{self, ErrorKind};
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};

use tokio::net::{TcpListener, TcpSocket};

const BACKLOG: u32 = 1024;

/// One socket for IPv4 and IPv6, or for IPv4 alone on a kernel without IPv6. Must be called within a tokio runtime.
pub fn listen_dual_stack(port: u16) -> io::Result<TcpListener> {
    match listen_both(port) {
        Err(error) if error.kind() != ErrorKind::AddrInUse => {
            let socket = TcpSocket::new_v4()?;
            start(socket, (Ipv4Addr::UNSPECIFIED, port).into())
        }
        listener => listener,
    }
}

fn listen_both(port: u16) -> io::Result<TcpListener> {
    let socket = TcpSocket::new_v6()?;
    rustix::net::sockopt::set_ipv6_v6only(&socket, false)?;
    start(socket, (Ipv6Addr::UNSPECIFIED, port).into())
}

fn start(socket: TcpSocket, address: SocketAddr) -> io::Result<TcpListener> {
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    socket.listen(BACKLOG)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use tokio::net::TcpStream;

    #[tokio::test]
    async fn both_families_are_served_and_a_taken_port_is_told() {
        let listener = listen_dual_stack(0).unwrap();
        let port = listener.local_addr().unwrap().port();
        TcpStream::connect((Ipv4Addr::LOCALHOST, port))
            .await
            .unwrap();
        if std::net::TcpListener::bind((Ipv6Addr::LOCALHOST, 0)).is_ok() {
            TcpStream::connect((Ipv6Addr::LOCALHOST, port))
                .await
                .unwrap();
        }
        assert_eq!(
            listen_dual_stack(port).unwrap_err().kind(),
            ErrorKind::AddrInUse
        );
    }
}
