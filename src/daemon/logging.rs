//! Logging to standard error, which the service manager or the shell captures.

use std::fs::{self, File};
use std::io::{self, IsTerminal, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustix::fs::{OFlags, fcntl_getfl};
use tracing_subscriber::EnvFilter;

/// The log file without systemd (`install.sh`, `packaging/sampan.openrc`). Not every machine has logrotate, so it is
/// rotated here.
const SERVICE_LOG: &str = "/var/log/sampan.log";
const SERVICE_LOG_BYTES: u64 = 16 << 20;

/// `SAMPAN_LOG` takes tracing's filter syntax and wins over `--debug`.
pub(crate) fn init(debug: bool) {
    let default = if debug {
        // A target is a prefix, so this selects all of our crates.
        "info,sampan=debug"
    } else {
        // The library logs every failed heartbeat as an error; the store reports what an operator needs.
        "info,openraft=off"
    };
    let filter = std::env::var("SAMPAN_LOG")
        .ok()
        .and_then(|filter| EnvFilter::try_new(filter).ok())
        .unwrap_or_else(|| EnvFilter::new(default));
    let log = LogFile::behind(io::stderr(), Path::new(SERVICE_LOG), SERVICE_LOG_BYTES);
    let log = log.map(Arc::new);
    let subscriber = tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(move || Output(log.clone()))
        .with_ansi(io::stderr().is_terminal());
    if subscriber.try_init().is_err() {
        // A second init in one process, as in tests: the first one stays.
    }
}

/// Standard error, and its file if this process rotates it.
struct Output(Option<Arc<LogFile>>);

impl Write for Output {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        // Hold the lock, so that no thread writes between the copy and the truncation.
        let mut stderr = io::stderr().lock();
        if let Some(log) = &self.0 {
            // Write the line even if rotation fails.
            drop(log.rotate_if_full());
        }
        stderr.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        io::stderr().flush()
    }
}

/// A log file that other processes (the service manager, containerd) also write, so it is truncated, not replaced.
struct LogFile {
    file: File,
    path: PathBuf,
    limit_bytes: u64,
}

impl LogFile {
    /// `Some` if `output` appends to the file at `path`.
    fn behind(output: impl AsFd, path: &Path, limit_bytes: u64) -> Option<Self> {
        let file = File::from(output.as_fd().try_clone_to_owned().ok()?);
        let (opened, named) = (file.metadata().ok()?, fs::metadata(path).ok()?);
        let is_same = (opened.dev(), opened.ino()) == (named.dev(), named.ino());
        // A writer with its own offset would leave a hole after truncation.
        let appends = fcntl_getfl(&file).ok()?.contains(OFlags::APPEND);
        (opened.is_file() && is_same && appends).then(|| Self {
            file,
            path: path.to_owned(),
            limit_bytes,
        })
    }

    /// At the size limit, copies the log over the previous backup and truncates it.
    fn rotate_if_full(&self) -> io::Result<()> {
        if self.file.metadata()?.len() < self.limit_bytes {
            return Ok(());
        }
        let older = self.path.with_extension("log.1");
        if fs::copy(&self.path, &older).is_err() {
            // The disk may be full; remove the partial copy.
            drop(fs::remove_file(&older));
        }
        self.file.set_len(0)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn the_services_log_stays_small() {
        let folder = std::env::temp_dir().join(format!("sampan-logging-{}", std::process::id()));
        fs::create_dir_all(&folder).unwrap();
        let path = folder.join("sampan.log");
        let open = || File::options().create(true).append(true).open(&path);
        let (mut ours, mut theirs) = (open().unwrap(), open().unwrap());
        let log = LogFile::behind(&ours, &path, 100).unwrap();
        for line in 0..100 {
            log.rotate_if_full().unwrap();
            writeln!(ours, "our line {line}").unwrap();
            writeln!(theirs, "their line {line}").unwrap();
        }
        let older = fs::read_to_string(folder.join("sampan.log.1")).unwrap();
        let newer = fs::read_to_string(&path).unwrap();
        let kept = format!("{older}{newer}");
        assert!((100..300).contains(&kept.len()), "{kept}");
        let first = 100 - kept.lines().count() / 2;
        let lines = (first..100).map(|line| format!("our line {line}\ntheir line {line}\n"));
        assert_eq!(kept, lines.collect::<String>(), "nothing is missing within");

        assert!(LogFile::behind(&ours, &folder.join("other"), 100).is_none());
        let placed = File::options().write(true).open(&path).unwrap();
        assert!(LogFile::behind(&placed, &path, 100).is_none());
        fs::remove_dir_all(folder).unwrap();
    }
}
