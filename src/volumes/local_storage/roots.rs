//! The directories in which a node has volumes, or once had.
//!
//! They are recorded on the node, because a restore of the cluster can remove every object that named one.

use std::collections::BTreeSet;
use std::path::PathBuf;

use k8s_openapi::api::storage::v1::StorageClass;
use sampan_client::{Client, Error, ListParams};
use sampan_pki::files::write_atomic;

use super::k3s::K3sConfig;
use super::node::{Settings, root};

/// In the agent directory: one path on each line.
const FILE: &str = "volume-roots";

pub(super) struct Roots {
    pub(super) all: BTreeSet<PathBuf>,
    /// The one for a volume without a class of its own.
    pub(super) default: PathBuf,
    recorded: BTreeSet<PathBuf>,
    file: PathBuf,
}

impl Roots {
    /// Those that were recorded, and those that are configured: a machine that was installed anew has only the latter.
    pub(super) async fn load(client: &Client, settings: &Settings) -> Result<Self, Error> {
        let default = root(client, settings.path.as_deref(), &settings.default_path).await?;
        let classes: Vec<StorageClass> = client.list(None, &ListParams::default()).await?;
        let config = K3sConfig::get(client).await?;
        let file = settings.agent_dir.join(FILE);
        let recorded = std::fs::read_to_string(&file).unwrap_or_default();
        let recorded = BTreeSet::from_iter(recorded.lines().map(PathBuf::from));

        let mut all = BTreeSet::from([default.clone(), settings.default_path.clone()]);
        all.extend(config.roots(&classes, &settings.node_name));
        all.extend(recorded.iter().cloned());
        all.retain(|path| path.is_absolute());
        Ok(Self {
            all,
            default,
            recorded,
            file,
        })
    }

    /// Records these roots, which hold a volume now.
    pub(super) fn record(&mut self, roots: impl Iterator<Item = PathBuf>) {
        let before = self.recorded.len();
        self.recorded.extend(roots);
        if self.recorded.len() == before {
            return;
        }
        self.all.extend(self.recorded.iter().cloned());
        let lines = self
            .recorded
            .iter()
            .map(|root| format!("{}\n", root.display()));
        let text = String::from_iter(lines);
        if let Err(error) = write_atomic(&self.file, text.as_bytes(), 0o600) {
            tracing::warn!(%error, "cannot record the directories of volumes");
        }
    }
}
