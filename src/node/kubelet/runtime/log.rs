//! containerd's own log. It writes the file itself, because it outlives this process.

use std::fs::{self, File};
use std::io;
use std::path::Path;
use std::time::Duration;

/// Past this size the content moves to a second file.
const LIMIT: u64 = 4 << 20;
const INTERVAL: Duration = Duration::from_secs(60);

/// A full disk loses output but never keeps containerd from starting.
pub(super) fn open(path: &Path) -> io::Result<File> {
    drop(rotate(path));
    let log = File::options().create(true).append(true).open(path);
    log.or_else(|_| File::options().write(true).open("/dev/null"))
}

pub(super) async fn keep_bounded(path: &Path) -> std::convert::Infallible {
    loop {
        tokio::time::sleep(INTERVAL).await;
        let path = path.to_owned();
        if let Ok(Err(error)) = sampan_util::task::spawn_blocking(move || rotate(&path)).await {
            tracing::debug!(%error, "failed to rotate containerd's log");
        }
    }
}

/// Copies and truncates: the writer keeps its descriptor.
fn rotate(path: &Path) -> io::Result<()> {
    if fs::metadata(path)?.len() <= LIMIT {
        return Ok(());
    }
    let copied = fs::copy(path, path.with_added_extension("1"));
    File::create(path).and(copied).map(drop)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use std::io::Write;

    #[test]
    fn the_writer_goes_on_in_a_rotated_log() {
        let path = std::env::temp_dir().join(format!("sampan-log-{}", std::process::id()));
        let (older, mut writer) = (path.with_added_extension("1"), open(&path).unwrap());
        writer.write_all(&vec![b'x'; LIMIT as usize + 1]).unwrap();
        rotate(&path).unwrap();
        writer.write_all(b"new").unwrap();
        rotate(&path).unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"new");
        assert_eq!(older.metadata().unwrap().len(), LIMIT + 1);
        for path in [path, older] {
            fs::remove_file(path).unwrap();
        }
    }
}
