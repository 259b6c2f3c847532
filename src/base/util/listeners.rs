//! Finds listening TCP sockets and their processes in `/proc`.

use std::collections::HashSet;
use std::fs;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::path::Path;

/// A line of `/proc/net/tcp`.
#[derive(Debug, PartialEq, Eq)]
struct Listener {
    address: IpAddr,
    port: u16,
    inode: String,
}

/// The first port accepted by `fits` on which a process listens. `process` is its `/proc` directory; `network` is that
/// of a process or thread in the network namespace to search.
pub fn port_of(process: &Path, network: &Path, fits: impl Fn(IpAddr, u16) -> bool) -> Option<u16> {
    let tables = ["net/tcp", "net/tcp6"].map(|table| {
        // A kernel without IPv6 has no such table.
        fs::read_to_string(network.join(table)).unwrap_or_default()
    });
    let found = tables.iter().flat_map(|table| listeners(table));
    let mut found = found.filter(|l| fits(l.address, l.port)).peekable();
    // Usually there is none, and a busy server has thousands of sockets.
    found.peek()?;
    let own: HashSet<String> = open_files(process).collect();
    let ours = found.find(|l| own.contains(&format!("socket:[{}]", l.inode)));
    ours.map(|listener| listener.port)
}

fn open_files(process: &Path) -> impl Iterator<Item = String> + use<> {
    let open = fs::read_dir(process.join("fd")).into_iter().flatten();
    let links = open.flatten().map(|entry| fs::read_link(entry.path()));
    links.filter_map(|link| link.ok()?.into_os_string().into_string().ok())
}

fn listeners(table: &str) -> impl Iterator<Item = Listener> {
    table.lines().skip(1).filter_map(listener)
}

fn listener(line: &str) -> Option<Listener> {
    const LISTEN: &str = "0A";
    let row: Vec<_> = line.split_whitespace().collect();
    let (address, port) = row.get(1)?.split_once(':')?;
    (*row.get(3)? == LISTEN).then_some(())?;
    Some(Listener {
        address: read_address(address)?,
        port: u16::from_str_radix(port, 16).ok()?,
        inode: (*row.get(9)?).to_owned(),
    })
}

/// Parses an address written as 32-bit words in native byte order.
fn read_address(text: &str) -> Option<IpAddr> {
    let word = |start: usize| {
        let word = u32::from_str_radix(text.get(start..start + 8)?, 16).ok()?;
        Some(word.to_ne_bytes())
    };
    if text.len() == 8 {
        return Some(Ipv4Addr::from(word(0)?).into());
    }
    let words = [word(0)?, word(8)?, word(16)?, word(24)?];
    let bytes: [u8; 16] = words.concat().try_into().ok()?;
    Some(Ipv6Addr::from(bytes).into())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn who_listens_is_found() {
        let itself = Path::new("/proc/self");
        let socket = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let address = socket.local_addr().unwrap();
        let fits = |ip, port| (ip, port) == (address.ip(), address.port());
        assert_eq!(port_of(itself, itself, fits), Some(address.port()));
        assert_eq!(port_of(Path::new("/proc/1"), itself, fits), None);
        drop(socket);
        assert_eq!(port_of(itself, itself, fits), None);
    }

    #[cfg(target_endian = "little")]
    #[test]
    fn tables_of_the_kernel_are_read() {
        let table = "  sl  local_address rem_address   st tx_queue rx_queue tr tm->when retrnsmt   uid  timeout inode
   0: 010200C0:192B 00000000:0000 0A 00000000:00000000 00:00000000 00000000     0        0 17 1 0 100 0 0 10 0
   1: 010200C0:192B 020200C0:A001 01 00000000:00000000 00:00000000 00000000     0        0 18 1 0 20 4 30 10 -1
   2: 00000000000000000000000001000000:280A 00000000000000000000000000000000:0000 0A 00000000:00000000 00:00000000 00000000     0        0 19 1 0 100 0 0 10 0
   3: cut";
        let found: Vec<_> = listeners(table).collect();
        let row = |address: &str, port, inode: &str| Listener {
            address: address.parse().unwrap(),
            port,
            inode: inode.into(),
        };
        assert_eq!(
            found,
            [row("192.0.2.1", 6443, "17"), row("::1", 10250, "19")]
        );
    }
}
