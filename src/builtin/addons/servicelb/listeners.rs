//! Which processes of the host listen on a port. A Service on that port would cut them off: sshd, for one.

use std::collections::HashMap;
use std::fs;
use std::net::IpAddr;

/// Protocol, its tables in `/proc/net`, and the state of a socket that waits for any client.
const TABLES: [(&str, [&str; 2], &str); 2] = [
    ("TCP", ["tcp", "tcp6"], "0A"),
    ("UDP", ["udp", "udp6"], "07"),
];

/// Ports such as `TCP/22` on which a socket listens at one of these addresses or at all, with the socket's inode.
pub(super) fn sockets(addresses: &[IpAddr]) -> HashMap<String, String> {
    let mut local = Vec::new();
    for address in addresses {
        match address {
            IpAddr::V4(ip) => local.extend([hex(&ip.octets()), hex(&ip.to_ipv6_mapped().octets())]),
            IpAddr::V6(ip) => local.push(hex(&ip.octets())),
        }
    }
    let mut found = HashMap::new();
    for (protocol, tables, listening) in TABLES {
        for table in tables {
            // A kernel without IPv6 has no such table.
            let text = fs::read_to_string(format!("/proc/net/{table}")).unwrap_or_default();
            found.extend(text.lines().filter_map(|line| {
                let row: Vec<&str> = line.split_whitespace().collect();
                let (address, port) = row.get(1)?.split_once(':')?;
                let is_reached = address.bytes().all(|digit| digit == b'0')
                    || local.iter().any(|one| one == address);
                (is_reached && *row.get(3)? == listening).then_some(())?;
                let port = u16::from_str_radix(port, 16).ok()?;
                Some((format!("{protocol}/{port}"), (*row.get(9)?).to_owned()))
            }));
        }
    }
    found
}

/// As the kernel prints an address: words of 32 bits in the host's byte order.
fn hex(octets: &[u8]) -> String {
    let (words, _) = octets.as_chunks();
    words
        .iter()
        .map(|word| format!("{:08X}", u32::from_ne_bytes(*word)))
        .collect()
}

/// The ID and name of a process that has the socket open.
pub(super) fn owner(inode: &str) -> Option<(u32, String)> {
    let link = format!("socket:[{inode}]");
    fs::read_dir("/proc").ok()?.flatten().find_map(|process| {
        let pid = process.file_name().to_str()?.parse().ok()?;
        let mut files = fs::read_dir(process.path().join("fd")).ok()?.flatten();
        files.find(|file| {
            fs::read_link(file.path()).is_ok_and(|target| target.as_os_str() == &*link)
        })?;
        let name = fs::read_to_string(process.path().join("comm")).ok()?;
        Some((pid, name.trim().to_owned()))
    })
}
