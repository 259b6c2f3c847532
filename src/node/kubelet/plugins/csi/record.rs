//! The on-disk record of a Pod's CSI volume. It is written before the volume is staged or
//! published, so teardown works after any restart, even when the Pod and PersistentVolume are gone.

#![cfg_attr(not(test), warn(clippy::disallowed_methods))]

use super::volume::{CsiVolume, sha256};
use crate::dirs::{Dirs, PodDirs};
use crate::plugins::PLUGINS;
use sampan_util::disk;
use serde::{Deserialize, Serialize};
use std::error::Error as _;
use std::path::{Path, PathBuf};
use tonic::{Code, Status};

pub const PLUGIN: &str = "kubernetes.io~csi";
const FILE: &str = "vol_data.json";
/// Below the agent's directory: the records of volumes that only wait to be unstaged.
const RELEASED: &str = "csi-released";
/// The only format so far, which a record does not state.
const FORMAT: u64 = 1;

/// The driver calls that mount a volume, in their order.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum MountStep {
    None,
    Stage,
    /// Assumed for a record that does not say.
    #[default]
    Publish,
}

/// Whether a failed call has certainly ended. After a timeout or a lost connection, the driver may still mount the volume.
pub fn is_refusal(status: &Status) -> bool {
    let may_go_on = matches!(
        status.code(),
        Code::Cancelled
            | Code::DeadlineExceeded
            | Code::Unavailable
            | Code::ResourceExhausted
            | Code::Aborted
    );
    // Only an error of the transport has a source.
    !may_go_on && status.source().is_none()
}

/// Paths are upstream's, relative to the kubelet's root directory.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct VolumeRecord {
    pub driver_name: String,
    pub volume_handle: String,
    pub target: PathBuf,
    pub staging: Option<PathBuf>,
    pub is_attached: bool,
    pub takes_fs_group: bool,
    pub is_published: bool,
    /// The last step that the driver may have carried out, and that teardown must therefore undo.
    #[serde(default)]
    pub reached: MountStep,
}

impl VolumeRecord {
    pub fn path(dirs: &PodDirs, volume: &CsiVolume) -> PathBuf {
        dirs.volume(PLUGIN, &volume.name).join(FILE)
    }

    pub fn released_directory(dirs: &Dirs) -> PathBuf {
        dirs.root.join(RELEASED)
    }

    /// The target is that of one volume of one Pod.
    pub fn released_path(&self, dirs: &Dirs) -> PathBuf {
        let name = sha256(&self.target.to_string_lossy());
        Self::released_directory(dirs).join(format!("{name}.json"))
    }

    pub fn new(uid: &str, volume: &CsiVolume, is_staged: bool) -> Self {
        let (name, source) = (&volume.name, &volume.source);
        let shared = format!("{PLUGINS}/kubernetes.io/csi");
        let (target, staging) = match volume.is_block {
            true => (
                format!("{shared}/volumeDevices/publish/{name}/{uid}"),
                format!("{shared}/volumeDevices/staging/{name}"),
            ),
            false => (
                format!("pods/{uid}/volumes/{PLUGIN}/{name}/mount"),
                format!(
                    "{shared}/{}/{}/globalmount",
                    source.driver,
                    sha256(&source.volume_handle)
                ),
            ),
        };
        Self {
            driver_name: source.driver.clone(),
            volume_handle: source.volume_handle.clone(),
            target: target.into(),
            staging: is_staged.then(|| staging.into()),
            is_attached: false,
            takes_fs_group: false,
            is_published: false,
            reached: MountStep::None,
        }
    }

    /// As in a Node's `volumesInUse`.
    pub fn unique_name(&self) -> String {
        format!(
            "kubernetes.io/csi/{}^{}",
            self.driver_name, self.volume_handle
        )
    }

    /// Whether a driver's error at teardown means that it has never known the volume, as one with a wrong handle.
    pub fn has_nothing_to_undo(&self, error: Code) -> bool {
        !self.is_published && matches!(error, Code::NotFound | Code::InvalidArgument)
    }

    /// Whether this record's Pod may use the staging mount of `other`, and will unstage it if it is the last.
    pub fn holds_staging_of(&self, other: &Self) -> bool {
        self.reached >= MountStep::Stage && self.staging == other.staging
    }

    pub fn save(&self, path: &Path) -> Result<(), disk::Error> {
        let json = serde_json::to_vec(self)
            .map_err(|error| disk::Error::unwritable(path, error.into()))?;
        disk::create_dir(&path.with_file_name(""), disk::PRIVATE_DIRECTORY)?;
        disk::write(path, disk::PRIVATE, json.as_slice())
    }

    /// Loads all records, with their paths. A Pod's volume without one is published again, which writes it.
    pub fn load_all(dirs: &Dirs) -> impl Iterator<Item = (PathBuf, Self)> {
        let children = |path: PathBuf| or_warn(disk::list(&path)).unwrap_or_default();
        let volumes = children(dirs.pods.clone())
            .into_iter()
            .flat_map(move |pod| children(pod.join("volumes").join(PLUGIN)));
        let mut released = children(Self::released_directory(dirs));
        // An interrupted write leaves a file with another ending.
        released.retain(|path| path.extension().is_some_and(|ending| ending == "json"));
        let files = volumes.map(|volume| volume.join(FILE)).chain(released);
        files.filter_map(|path| {
            let record = or_warn(disk::read_record(&path, FORMAT))?;
            Some((path, record))
        })
    }
}

fn or_warn<T>(read: Result<Option<T>, disk::Error>) -> Option<T> {
    read.unwrap_or_else(|error| {
        tracing::warn!(%error, "a CSI volume may be unknown, and its driver not told when its Pod ends");
        None
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_volume_that_was_never_published_may_be_unknown_to_its_driver() {
        let mut record = VolumeRecord::new("uid", &CsiVolume::default(), true);
        assert!(record.has_nothing_to_undo(Code::NotFound));
        assert!(!record.has_nothing_to_undo(Code::Aborted));
        record.is_published = true;
        assert!(!record.has_nothing_to_undo(Code::NotFound));
    }

    #[test]
    fn a_pod_that_has_not_staged_a_volume_leaves_the_unstaging_to_others() {
        let leaving = VolumeRecord::new("leaving", &CsiVolume::default(), true);
        let mut waiting = VolumeRecord::new("waiting", &CsiVolume::default(), true);
        assert!(!waiting.holds_staging_of(&leaving));
        waiting.reached = MountStep::Stage;
        assert!(waiting.holds_staging_of(&leaving));
    }

    #[test]
    fn a_record_without_a_step_counts_as_published() {
        let json = r#"{"driverName": "d", "volumeHandle": "v", "target": "t", "isAttached": true,
            "takesFsGroup": false, "isPublished": false}"#;
        let record = serde_json::from_str::<VolumeRecord>(json).ok();
        assert_eq!(
            record.map(|record| record.reached),
            Some(MountStep::Publish)
        );
    }

    #[test]
    fn only_a_final_response_of_the_driver_is_a_refusal() {
        assert!(is_refusal(&Status::internal("mount failed")));
        assert!(!is_refusal(&Status::deadline_exceeded("")));
        assert!(!is_refusal(&Status::aborted("an operation is pending")));
        let lost = std::io::Error::from(std::io::ErrorKind::BrokenPipe);
        assert!(!is_refusal(&Status::from_error(Box::new(lost))));
    }
}
