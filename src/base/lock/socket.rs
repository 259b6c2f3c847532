//! Finds out whose an abstract socket name is.
// Expires in 0.10: only a node of 0.8 holds a name and no lock file.

use std::fs;
use std::io;
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::path::PathBuf;

use rustix::io::Errno;
use rustix::net::{self, AddressFamily, SocketAddrUnix, SocketFlags, SocketType};

use crate::process;

/// Whether root, or the account that this process runs as, listens on this name in the thread's network namespace.
pub fn has_trusted_listener(name: &str) -> io::Result<bool> {
    let flags = SocketFlags::NONBLOCK | SocketFlags::CLOEXEC;
    let client = net::socket_with(AddressFamily::UNIX, SocketType::STREAM, flags, None)?;
    let address = SocketAddrUnix::new_abstract_name(name.as_bytes())?;
    match net::connect(&client, &address) {
        Ok(()) => Ok([0, rustix::process::geteuid().as_raw()].contains(&peer_uid(&client)?)),
        Err(Errno::CONNREFUSED) => Ok(false),
        // The backlog is full. That happens to ours too, which accepts no connection.
        Err(Errno::AGAIN) => is_open_in_trusted_process(name),
        Err(error) => Err(error.into()),
    }
}

/// rustix cannot represent a peer in another PID namespace, whose PID is 0.
fn peer_uid(socket: &OwnedFd) -> io::Result<u32> {
    let mut peer = libc::ucred {
        pid: 0,
        uid: 0,
        gid: 0,
    };
    let mut length = size_of::<libc::ucred>() as libc::socklen_t;
    // SAFETY: the descriptor is open, and the kernel writes at most `length` bytes to `peer`.
    let result = unsafe {
        libc::getsockopt(
            socket.as_raw_fd(),
            libc::SOL_SOCKET,
            libc::SO_PEERCRED,
            (&raw mut peer).cast(),
            &raw mut length,
        )
    };
    if result != 0 {
        return Err(io::Error::last_os_error());
    }
    Ok(peer.uid)
}

fn is_open_in_trusted_process(name: &str) -> io::Result<bool> {
    let table = fs::read("/proc/thread-self/net/unix")?;
    let table = String::from_utf8_lossy(&table);

    // Connections in the backlog are listed under the same name, without an inode.
    let mut links = table.lines().filter_map(|line| {
        let [.., inode, path] = Vec::from_iter(line.split_whitespace())[..] else {
            return None;
        };
        (path.strip_prefix('@') == Some(name) && inode != "0")
            .then(|| PathBuf::from(format!("socket:[{inode}]")))
    });

    // A name with a newline can forge further lines, but cannot remove the real one.
    Ok(links.all(|link| {
        let mut trusted = process::all().filter(|process| process::is_trusted(process));
        trusted.any(|process| {
            process::descriptors(&process.join("fd"))
                .any(|descriptor| fs::read_link(descriptor).is_ok_and(|target| target == link))
        })
    }))
}
