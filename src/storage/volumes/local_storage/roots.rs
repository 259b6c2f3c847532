//! The directories in which a node has volumes, or once had.
//!
//! They are recorded on the node, because a restore of the cluster can remove every object that named one.

use std::collections::BTreeSet;
use std::path::PathBuf;

use k8s_openapi::api::storage::v1::StorageClass;
use sampan_client::{Client, Error, ListParams};
use sampan_config::VOLUME_ROOTS_FILE as FILE;
use sampan_util::disk;

use super::k3s::K3sConfig;
use super::node::{Settings, root};

pub(super) struct Roots {
    pub(super) all: BTreeSet<PathBuf>,
    /// The one for a volume without a class of its own.
    pub(super) default: PathBuf,
    recorded: BTreeSet<PathBuf>,
    /// `None` if it could not be read: writing it would lose what it holds.
    file: Option<PathBuf>,
}

impl Roots {
    /// Those that were recorded, and those that are configured: a machine that was installed anew has only the latter.
    pub(super) async fn load(client: &Client, settings: &Settings) -> Result<Self, Error> {
        let default = root(client, settings.path.as_deref(), &settings.default_path).await?;
        let classes: Vec<StorageClass> = client.list(None, &ListParams::default()).await?;
        let config = K3sConfig::get(client).await?;
        let mut configured = BTreeSet::from([settings.default_path.clone()]);
        configured.extend(config.roots(&classes, &settings.node_name));
        Ok(Self::read(
            settings.agent_dir.join(FILE),
            default,
            configured,
        ))
    }

    fn read(file: PathBuf, default: PathBuf, mut all: BTreeSet<PathBuf>) -> Self {
        let text = disk::read_text(&file);
        if let Err(error) = &text {
            tracing::warn!(%error, "cannot look for unclaimed volumes in former directories");
        }
        let file = text.is_ok().then_some(file);
        let text = text.ok().flatten().unwrap_or_default();
        let recorded = BTreeSet::from_iter(text.lines().map(PathBuf::from));

        all.insert(default.clone());
        all.extend(recorded.iter().cloned());
        all.retain(|path| path.is_absolute());
        Self {
            all,
            default,
            recorded,
            file,
        }
    }

    /// Records these roots, which hold a volume now.
    pub(super) fn record(&mut self, roots: impl Iterator<Item = PathBuf>) {
        let before = self.recorded.len();
        self.recorded.extend(roots);
        if self.recorded.len() == before {
            return;
        }
        self.all.extend(self.recorded.iter().cloned());
        let Some(file) = &self.file else {
            return;
        };
        let lines = self
            .recorded
            .iter()
            .map(|root| format!("{}\n", root.display()));
        let text = String::from_iter(lines);
        let written = disk::create_dir(&file.with_file_name(""), disk::PRIVATE_DIRECTORY)
            .and_then(|()| disk::write(file, disk::PRIVATE, text.as_bytes()));
        if let Err(error) = written {
            tracing::warn!(%error, "cannot record the directories of volumes");
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::local_storage::testing::scratch;

    #[test]
    fn a_record_that_cannot_be_read_is_not_replaced() {
        let scratch = scratch("roots");
        let file = scratch.path.join(FILE);
        let record = |root: &str| {
            let mut roots = Roots::read(file.clone(), "/default".into(), BTreeSet::new());
            roots.record([root.into()].into_iter());
            assert!(roots.all.contains(&PathBuf::from(root)));
            std::fs::read(&file).unwrap()
        };
        assert_eq!(record("/a"), b"/a\n");
        assert_eq!(record("/b"), b"/a\n/b\n");

        std::fs::write(&file, b"/a\n/\xff\n").unwrap();
        assert_eq!(record("/c"), b"/a\n/\xff\n");
    }
}
