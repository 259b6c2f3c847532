//! Temporary directories.

use std::fs;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use jiff::Timestamp;

/// A new private directory that is removed with this value, unless it is retained.
pub struct Scratch {
    pub path: PathBuf,
    pub is_retained: bool,
}

impl Scratch {
    pub fn create(parent: &Path, prefix: &str) -> anyhow::Result<Self> {
        let time = crate::replaced::timestamp(Timestamp::now());
        let path = parent.join(format!("{prefix}-{time}-{:04x}", rand::random::<u16>()));
        let created = fs::DirBuilder::new().mode(0o700).create(&path);
        created.with_context(|| format!("cannot create {}", path.display()))?;
        Ok(Self {
            path,
            is_retained: false,
        })
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        if !self.is_retained {
            drop(fs::remove_dir_all(&self.path));
        }
    }
}
