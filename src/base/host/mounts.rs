//! A deadline for file systems. A call to a NAS that is off never returns, and cannot be interrupted.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::mpsc;
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};
use rustix::fs::StatVfs;

/// The paths with a call that has not returned. Each holds one thread, and gets no second.
static PENDING: Mutex<BTreeSet<PathBuf>> = Mutex::new(BTreeSet::new());
const POLL_INTERVAL: Duration = Duration::from_millis(50);

fn pending() -> MutexGuard<'static, BTreeSet<PathBuf>> {
    PENDING.lock()
}

/// `statvfs`, which reaches the server of a network file system. Fails with [`io::ErrorKind::TimedOut`] if that hangs.
pub fn stat(path: &Path, timeout: Duration) -> io::Result<StatVfs> {
    within(path, timeout, |path| Ok(rustix::fs::statvfs(path)?))
}

fn within<T: Send + 'static>(
    path: &Path,
    timeout: Duration,
    call: impl FnOnce(&Path) -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    let deadline = Instant::now() + timeout;
    let hangs = || {
        let message = format!("the file system of {} does not respond", path.display());
        io::Error::new(io::ErrorKind::TimedOut, message)
    };
    while !pending().insert(path.to_owned()) {
        if Instant::now() >= deadline {
            return Err(hangs());
        }
        std::thread::sleep(POLL_INTERVAL);
    }

    let ((sender, receiver), own) = (mpsc::channel(), path.to_owned());
    let thread = std::thread::Builder::new().name("statvfs".to_owned());
    let spawned = thread.spawn(move || {
        let result = call(&own);
        pending().remove(&own);
        drop(sender.send(result));
    });
    if let Err(error) = spawned {
        pending().remove(path);
        return Err(error);
    }
    receiver.recv_timeout(timeout).map_err(|_| hangs())?
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn a_call_that_hangs_times_out_and_holds_one_thread() {
        let (path, short) = (Path::new("/a NAS"), Duration::from_millis(10));
        let (release, released) = mpsc::channel::<()>();
        let first = within(path, short, move |_| Ok(released.recv().is_ok()));
        assert_eq!(first.unwrap_err().kind(), io::ErrorKind::TimedOut);
        let second = within(path, short, |_| Ok(()));
        assert_eq!(second.unwrap_err().kind(), io::ErrorKind::TimedOut);

        drop(release);
        assert_eq!(within(path, Duration::from_secs(60), |_| Ok(7)).unwrap(), 7);
    }
}
