//! Finds what fills the file system of the data directory, like `du -x` with a time limit.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use serde_json::{Value, json};

use crate::json::{Json as _, join};

const NAMED: usize = 3;
const MAX_DEPTH: usize = 64;
/// A node checks its disks twice a minute, and must not scan a full one as often.
const SCAN_BUDGET: Duration = Duration::from_secs(2);
const SCAN_TTL: Duration = Duration::from_secs(3600);
static SCANS: Mutex<BTreeMap<PathBuf, (Instant, String)>> = Mutex::new(BTreeMap::new());

/// Names the largest paths on the disk of `path`, as of the last hour.
pub fn largest_paths(path: &Path) -> Option<String> {
    let mut scans = SCANS.lock();
    scans.retain(|_, (time, _)| time.elapsed() < SCAN_TTL);
    if !scans.contains_key(path) {
        let text = describe(&largest(path, SCAN_BUDGET).ok()?);
        scans.insert(path.to_owned(), (Instant::now(), text));
    }
    scans.get(path).map(|(_, text)| text.clone())
}

/// The result of [`largest`], for a sentence.
pub(crate) fn describe(scan: &Value) -> String {
    let paths = scan.list("paths").iter();
    let paths = join(paths.map(|one| format!("{} ({})", one.text("path"), size(one.int("bytes")))));
    let paths = crate::text::show(&paths);
    match scan["complete"] == true {
        true => paths,
        false => format!("{paths}, in a partial scan"),
    }
}

pub(crate) fn size(bytes: i64) -> String {
    match bytes {
        1_073_741_824.. => format!("{:.1} GiB", bytes as f64 / f64::from(1 << 30)),
        _ => format!("{} MiB", bytes >> 20),
    }
}

/// `{"paths": [{"path", "bytes"}], "complete"}`. A whole root file system takes too long, so only the data directory is scanned there.
pub(crate) fn largest(data_dir: &Path, budget: Duration) -> std::io::Result<Value> {
    let data_dir = data_dir.canonicalize()?;
    let device = data_dir.metadata()?.dev();
    let is_on_device = |path: &&Path| path.metadata().is_ok_and(|one| one.dev() == device);
    let mount = data_dir.ancestors().take_while(is_on_device).last();
    let root = mount.filter(|mount| mount.parent().is_some());
    let deadline = Instant::now() + budget;
    let (_, largest) = scan(root.unwrap_or(&data_dir), device, deadline, 0);
    let paths = largest.iter();
    let paths: Value = paths
        .map(|(bytes, path)| json!({"path": path.to_string_lossy(), "bytes": bytes}))
        .collect();
    Ok(json!({"paths": paths, "complete": Instant::now() < deadline}))
}

/// The bytes below `path`, and the deepest paths that explain most of them.
fn scan(path: &Path, device: u64, deadline: Instant, depth: usize) -> (u64, Vec<(u64, PathBuf)>) {
    let metadata = path.symlink_metadata().ok();
    let Some(metadata) = metadata.filter(|one| one.dev() == device) else {
        return (0, Vec::new());
    };
    let (mut total, mut largest) = (metadata.blocks() * 512, Vec::new());
    if metadata.is_dir() && depth < MAX_DEPTH {
        let entries = std::fs::read_dir(path).into_iter().flatten().flatten();
        for entry in entries.take_while(|_| Instant::now() < deadline) {
            let (bytes, below) = scan(&entry.path(), device, deadline, depth + 1);
            total += bytes;
            largest.extend(below);
            largest.sort_by(|a, b| b.cmp(a));
            largest.truncate(NAMED);
        }
    }
    let explained: u64 = largest.iter().map(|(bytes, _)| bytes).sum();
    if largest.is_empty() || (depth > 0 && explained < total / 2) {
        largest = vec![(total, path.to_owned())];
    }
    (total, largest)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn a_large_file_is_named_and_many_small_ones_by_their_directory() {
        let root = std::env::temp_dir().join(format!("sampan-disk-{}", std::process::id()));
        std::fs::create_dir_all(root.join("a/b")).unwrap();
        std::fs::create_dir_all(root.join("many")).unwrap();
        std::fs::write(root.join("a/b/large"), vec![1; 2 << 20]).unwrap();
        for index in 0..20 {
            std::fs::write(root.join(format!("many/{index}")), vec![1; 32 << 10]).unwrap();
        }
        let deadline = Instant::now() + Duration::from_secs(600);
        let (_, largest) = scan(&root, root.metadata().unwrap().dev(), deadline, 0);
        std::fs::remove_dir_all(&root).unwrap();
        let paths: Vec<PathBuf> = largest.into_iter().map(|(_, path)| path).collect();
        assert_eq!(paths, [root.join("a/b/large"), root.join("many")]);
    }
}
