//! The volumes of `sampan restore --trial`. The command downloads them itself, so that the trial's server never opens the repository.

use std::io;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{ConfigMap, PersistentVolume, PersistentVolumeClaim};
use sampan_client::ObjectKey;
use sampan_types::backup::{NAME, Status, TrialResult};
use sampan_types::keys;
use sampan_util::disk;
use sampan_util::text::is_unprintable;
use sampan_volumes::claim_name;
use sampan_volumes::local_storage::directory;
use sampan_volumes_backup_core::Volume;
use sampan_volumes_backup_core::plan::restore;
use sampan_volumes_backup_core::plan::source::Copies;
use sampan_volumes_backup_core::schedule::Frequency;
use sampan_volumes_backup_core::task::Extent;
use sampan_volumes_backup_node::fetch::Directory;
use sampan_volumes_backup_repository::NAMESPACE;
use sampan_volumes_backup_repository::config::Config;
use sampan_volumes_backup_repository::restic::Restic;
use serde::de::DeserializeOwned;
use serde_json::json;

/// Reads the objects of a cluster's backup whose keys begin with a prefix.
pub type ReadObjects<'a> = &'a dyn Fn(&str) -> anyhow::Result<Vec<(String, serde_json::Value)>>;

/// A claim of the backup that had a volume.
pub struct SavedClaim {
    /// `NAMESPACE/NAME`.
    pub name: String,
    /// `None` if it is of a kind that is not backed up.
    pub(crate) volume: Option<Volume>,
    has_opted_out: bool,
}

/// `repository` is the address of the one that the trial reads.
pub fn saved_claims(
    read: ReadObjects<'_>,
    repository: Option<&str>,
) -> anyhow::Result<Vec<SavedClaim>> {
    let mut volumes: Vec<PersistentVolume> = objects(read, "/registry/core/persistentvolumes/")?;
    if saved_repository(read)?.as_deref() != repository {
        volumes.iter_mut().for_each(forget_status);
    }
    let claims: Vec<PersistentVolumeClaim> =
        objects(read, "/registry/core/persistentvolumeclaims/")?;
    let saved = claims.iter().filter_map(|claim| {
        let name = claim.spec.as_ref()?.volume_name.as_ref()?;
        let mut volumes = volumes.iter();
        let volume = volumes.find(|volume| volume.metadata.name.as_ref() == Some(name));
        Some(SavedClaim {
            name: claim_name(&ObjectKey::of(&claim.metadata)),
            volume: volume.and_then(Volume::of),
            has_opted_out: Frequency::of(claim).0 == Frequency::Never,
        })
    });
    Ok(saved.collect())
}

fn saved_repository(read: ReadObjects<'_>) -> anyhow::Result<Option<String>> {
    let prefix = format!("/registry/core/configmaps/{NAMESPACE}/{NAME}");
    let maps: Vec<ConfigMap> = objects(read, &prefix)?;
    let config = maps
        .into_iter()
        .find(|map| map.metadata.name.as_deref() == Some(NAME));
    Ok(config
        .and_then(|map| Config(map).policy())
        .map(|policy| policy.repository))
}

/// As a real restore does, because another repository, such as the off-site copy, may be behind.
fn forget_status(object: &mut PersistentVolume) {
    let kept = Status {
        had_snapshot: Volume::of(object).is_some_and(|volume| volume.status().expects_snapshot()),
        ..Status::default()
    };
    let annotations = object.metadata.annotations.get_or_insert_default();
    annotations.insert(keys::BACKUP_STATUS.to_owned(), json!(kept).to_string());
}

fn objects<K: DeserializeOwned>(read: ReadObjects<'_>, prefix: &str) -> anyhow::Result<Vec<K>> {
    let stored = read(prefix)?;
    let parse =
        |(key, value)| serde_json::from_value(value).with_context(|| format!("cannot read {key}"));
    stored.into_iter().map(parse).collect()
}

/// Restores the snapshots that a real restore would choose.
pub struct VolumeTrial<'a> {
    restic: &'a Restic,
    copies: Copies,
    at: Option<Timestamp>,
    /// Gets all volumes. Their own paths may be on a disk that the real cluster uses.
    storage_dir: PathBuf,
}

impl<'a> VolumeTrial<'a> {
    /// `lineage` is that of the cluster's backup.
    pub fn new(
        restic: &'a Restic,
        lineage: &str,
        at: Option<Timestamp>,
        storage_dir: PathBuf,
    ) -> anyhow::Result<Self> {
        sampan_pki::files::create_private_dir(&storage_dir)?;
        Ok(Self {
            copies: Copies::default().with(lineage, restic.list_verified()?),
            restic,
            at,
            storage_dir,
        })
    }

    pub fn run(&self, claim: &SavedClaim) -> TrialResult {
        self.restore(claim)
            .unwrap_or_else(|error| TrialResult::Failed {
                error: format!("{error:#}").replace(is_unprintable, " "),
            })
    }

    fn restore(&self, claim: &SavedClaim) -> anyhow::Result<TrialResult> {
        let skipped = |reason: &str| TrialResult::Skipped {
            reason: reason.to_owned(),
        };
        let Some(volume) = &claim.volume else {
            return Ok(skipped("its kind of volume is not backed up"));
        };
        let chosen =
            restore::recovery(volume, &self.copies, self.at, claim.has_opted_out).known()?;
        let Some(snapshot) = chosen else {
            anyhow::ensure!(
                claim.has_opted_out,
                "the repository holds no snapshot of it"
            );
            return Ok(skipped("it has opted out of backups"));
        };

        let title = format!("snapshot {} of {:.0}", snapshot.short_id(), snapshot.time);
        let needed = snapshot.bytes.max(snapshot.allocated_bytes);
        if self
            .restic
            .reserve
            .check(&self.storage_dir, needed)
            .is_err()
        {
            self.restic.read_through(snapshot)?;
            return Ok(TrialResult::Verified { snapshot: title });
        }
        let path = self
            .storage_dir
            .join(directory::name(&volume.name, &volume.claim));
        let directory = Directory::new(&volume.name, &path);
        directory.fetch(self.restic, snapshot, &Extent::default())?;
        directory.install(&snapshot.id, &volume.node)?;
        Ok(TrialResult::Restored {
            snapshot: title,
            path,
        })
    }
}

/// The volumes directly in a storage directory.
pub fn volume_directories(storage_dir: &Path) -> io::Result<Vec<PathBuf>> {
    let mut found = disk::list(storage_dir)?.unwrap_or_default();
    found.retain(|path| {
        path.file_name()
            .is_some_and(|name| name.as_encoded_bytes().starts_with(b"pvc-"))
    });
    Ok(found)
}

/// Moves a trial's volumes aside, and returns where they are. A real restore would keep them in place of newer snapshots.
pub fn set_aside(storage_dir: &Path) -> anyhow::Result<Vec<PathBuf>> {
    let mut aside = Vec::new();
    for path in volume_directories(storage_dir)? {
        aside.extend(Directory::new("", &path).move_aside()?);
    }
    Ok(aside)
}
