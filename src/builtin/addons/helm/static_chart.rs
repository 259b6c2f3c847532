//! Copies a chart out of `server/static`. Helm would follow links to anywhere on the host.

use std::fs;
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};

const MAX_BYTES: u64 = 100 << 20;
const MAX_FILES: usize = 10_000;
/// Also ends a loop of symbolic links.
const MAX_DEPTH: usize = 16;

/// `chart` is an archive or a directory, relative to `root`.
pub(super) fn copy(root: &Path, chart: &Path, to: &Path) -> io::Result<()> {
    let mut copier = Copier {
        root: root.canonicalize()?,
        bytes: 0,
        files: 0,
    };
    fs::create_dir_all(to.parent().unwrap_or(to))?;
    copier.copy(&root.join(chart), to, 0)
}

struct Copier {
    root: PathBuf,
    bytes: u64,
    files: usize,
}

impl Copier {
    fn copy(&mut self, path: &Path, to: &Path, depth: usize) -> io::Result<()> {
        let refuse = |why: &str| Err(io::Error::other(format!("{} {why}", path.display())));
        let from = path.canonicalize()?;
        if !from.starts_with(&self.root) {
            return refuse("is reached by a link that leaves the static directory");
        }
        let metadata = from.metadata()?;
        self.files += 1;
        self.bytes = self.bytes.saturating_add(metadata.len());
        if self.bytes > MAX_BYTES || self.files > MAX_FILES || depth > MAX_DEPTH {
            return refuse(&format!(
                "is past a chart's limit of {} MiB, {MAX_FILES} files or {MAX_DEPTH} levels",
                MAX_BYTES >> 20
            ));
        }
        if metadata.is_file() {
            let mut content = fs::File::open(&from)?.take(metadata.len());
            return io::copy(&mut content, &mut fs::File::create_new(to)?).map(drop);
        }
        if !metadata.is_dir() {
            return refuse("is neither a file nor a directory");
        }
        fs::create_dir(to)?;
        for entry in fs::read_dir(&from)? {
            let name = entry?.file_name();
            self.copy(&from.join(&name), &to.join(&name), depth + 1)?;
        }
        Ok(())
    }
}
