//! Decides which of a node's volume directories no claim uses. Pure.

use std::collections::{BTreeSet, HashMap};
use std::path::{Path, PathBuf};

use jiff::Timestamp;
use k8s_openapi::api::core::v1::PersistentVolume;
use sampan_client::nodes::annotation;
use sampan_config::VOLUME_TRASH_DIRECTORY as TRASH;
use sampan_types::inventory::{DirectoryPosition, Reason, UnusedVolume, is_name, is_name_letter};
use sampan_types::keys;

use super::UNCLAIMED_PREFIX;
use crate::REPLACED;
use crate::local_storage::trash::TrashedVolume;
use crate::local_storage::{directory, is_ours, is_reclaimed};

/// What the cluster expects on a node.
#[derive(Debug, Clone, Default)]
pub struct Survey {
    pub node: String,
    /// The directories that hold volumes, or once did.
    pub roots: BTreeSet<PathBuf>,
    /// The one that gets a volume which moves here.
    pub default_root: PathBuf,
    /// Those of all nodes.
    pub volumes: Vec<KnownVolume>,
    /// The names of the volumes that are being provisioned.
    pub pending: Vec<String>,
}

/// A PersistentVolume.
#[derive(Debug, Clone, Default)]
pub struct KnownVolume {
    pub name: String,
    /// Empty unless it is `local` or `hostPath`.
    pub path: PathBuf,
    /// Set for a `local-path` volume.
    pub node: Option<String>,
    /// `NAMESPACE/NAME`; `None` once that is gone.
    pub claim: Option<String>,
    /// Its claim is gone, and it is on its way to the trash.
    pub is_reclaimed: bool,
}

impl KnownVolume {
    pub fn of(volume: &PersistentVolume) -> Self {
        let path = volume.spec.as_ref().and_then(|spec| {
            let local = spec.local.as_ref().map(|local| &local.path);
            local.or(spec.host_path.as_ref().map(|host| &host.path))
        });
        let status = volume.status.as_ref();
        let is_released = status.and_then(|status| status.phase.as_deref()) == Some("Released");
        let claim = crate::claim_of(volume).filter(|_| !is_released);
        let node = annotation(&volume.metadata, keys::VOLUME_NODE).filter(|_| is_ours(volume));
        Self {
            name: volume.metadata.name.clone().unwrap_or_default(),
            path: path.map(PathBuf::from).unwrap_or_default(),
            node: node.map(str::to_owned),
            claim: claim.as_ref().map(crate::claim_name),
            is_reclaimed: is_reclaimed(volume),
        }
    }
}

/// A directory with a volume's name, in a root or in its `replaced` or trash.
#[derive(Debug, Clone, Default)]
pub(super) struct FoundDirectory {
    pub(super) path: PathBuf,
    /// Device and inode. Links and bind mounts give one directory several paths.
    pub(super) identity: (u64, u64),
    pub(super) changed: Timestamp,
    /// Other nodes may see it too.
    pub(super) is_on_network: bool,
    /// It has the owner and mode of a directory that a restore creates around one replaced path.
    pub(super) is_private: bool,
    pub(super) position: Option<DirectoryPosition>,
}

/// `condemned` are the paths in the trash whose deletion has begun.
pub(super) fn unused(
    survey: &Survey,
    found: &[FoundDirectory],
    trash: &[TrashedVolume],
    condemned: &[PathBuf],
) -> Vec<UnusedVolume> {
    let mut all = Vec::from_iter(trash.iter().map(|entry| UnusedVolume {
        to_claim: other_claim(survey, &entry.claim, &entry.origin, false),
        id: entry.volume.clone(),
        claim: entry.claim.clone(),
        volume: entry.volume.clone(),
        path: entry.path(),
        reason: Reason::Trashed,
        since: entry.deleted,
        position: entry.position.clone(),
        node: survey.node.clone(),
    }));

    let users = Users::of(survey);
    let has_name = |directory: &&FoundDirectory| {
        users.include(directory)
            || condemned.contains(&directory.path)
            || trash.iter().any(|entry| entry.path() == directory.path)
    };
    let mut named = BTreeSet::from_iter(found.iter().filter(has_name).map(|found| found.identity));
    for directory in found {
        if named.insert(directory.identity) {
            all.extend(unclaimed(survey, directory));
        }
    }
    all
}

/// The volumes of a survey by the directories that they may use.
struct Users<'a> {
    survey: &'a Survey,
    by_path: HashMap<&'a Path, Vec<&'a KnownVolume>>,
}

impl<'a> Users<'a> {
    fn of(survey: &'a Survey) -> Self {
        let mut by_path = HashMap::<_, Vec<_>>::new();
        for volume in &survey.volumes {
            // The owner may have pointed a static volume at something inside a directory.
            let depth = if volume.node.is_some() { 1 } else { usize::MAX };
            for path in volume.path.ancestors().take(depth) {
                by_path.entry(path).or_default().push(volume);
            }
        }
        Self { survey, by_path }
    }

    /// Whether a volume uses the directory, or is about to.
    fn include(&self, found: &FoundDirectory) -> bool {
        let uses = |volume: &&KnownVolume| {
            volume.node.as_ref().is_none_or(|node| {
                (*node == self.survey.node || found.is_on_network)
                    && (volume.claim.is_some() || volume.is_reclaimed)
            })
        };
        let is_pending = |volume: &String| directory::belongs_to(&found.path, volume);
        let volumes = self.by_path.get(found.path.as_path());
        volumes.is_some_and(|volumes| volumes.iter().any(uses))
            || self.survey.pending.iter().any(is_pending)
    }
}

fn unclaimed(survey: &Survey, found: &FoundDirectory) -> Option<UnusedVolume> {
    let (volume, claim) = parse_name(&found.path)?;
    let is_aside = is_below(&found.path, REPLACED);
    let known = survey.volumes.iter().find(|known| known.name == volume);
    let reason = match known {
        _ if is_aside => Reason::Replaced,
        Some(known) if known.claim.is_some() => Reason::Replaced,
        Some(known) if known.path == found.path => Reason::Released,
        _ => Reason::Orphaned,
    };
    Some(UnusedVolume {
        id: format!("{UNCLAIMED_PREFIX}{}", digest(survey, &found.path)),
        to_claim: other_claim(survey, &claim, &found.path, is_aside && found.is_private),
        claim,
        volume,
        path: found.path.clone(),
        reason,
        since: found.changed,
        position: found.position.clone(),
        node: survey.node.clone(),
    })
}

/// The name of a new claim for the data at `path`, unless that can take the place of its own claim's.
fn other_claim(survey: &Survey, claim: &str, path: &Path, is_part: bool) -> Option<String> {
    let mut volumes = survey.volumes.iter();
    let present = volumes.find(|volume| volume.claim.as_deref() == Some(claim));
    let is_one_rename = present.is_none_or(|present| match &present.node {
        Some(node) if *node == survey.node => root_of(&present.path) == root_of(path),
        Some(_) => survey.default_root == root_of(path),
        None => false,
    });
    let (_, name) = claim.split_once('/')?;
    (is_part || !is_one_rename).then(|| format!("{name:.200}-{}", digest(survey, path)))
}

fn digest(survey: &Survey, path: &Path) -> String {
    let place = serde_json::json!([survey.node, path.to_string_lossy()]).to_string();
    format!("{:.8}", sampan_pki::join::authority_hash(&place))
}

fn is_below(path: &Path, name: &str) -> bool {
    path.parent().is_some_and(|parent| parent.ends_with(name))
}

/// The directory of volumes that `path` is in, or in whose `replaced` or trash.
pub(super) fn root_of(path: &Path) -> PathBuf {
    let is_aside = is_below(path, REPLACED) || is_below(path, TRASH);
    let root = path.ancestors().nth(if is_aside { 2 } else { 1 });
    root.unwrap_or(path).to_owned()
}

/// The volume and the claim in `pvc-UID_NAMESPACE_NAME`, to which a directory that was moved aside has a time added.
fn parse_name(path: &Path) -> Option<(String, String)> {
    let mut name = path.file_name()?.to_str()?;
    if is_below(path, REPLACED) {
        name = without_suffix(name, "-00000000T000000Z-xxxx");
    } else if is_below(path, TRASH) {
        name = without_suffix(name, ".0000000000");
    }
    let (volume, claim) = name.split_once('_')?;
    let (namespace, claim) = claim.split_once('_')?;
    // What an owner has added to the name of a copy, as in `…_photos (old)`, is no part of the claim's.
    let claim = claim.split(|letter| !is_name_letter(letter)).next()?;
    let claim = claim.trim_end_matches(['-', '.']);
    (is_name(namespace) && is_name(claim))
        .then(|| (volume.to_owned(), format!("{namespace}/{claim}")))
}

/// In `shape`, `0` stands for a digit and `x` for a hexadecimal one.
fn without_suffix<'a>(name: &'a str, shape: &str) -> &'a str {
    let fits = |(found, wanted): (u8, u8)| match wanted {
        b'0' => found.is_ascii_digit(),
        b'x' => found.is_ascii_hexdigit(),
        _ => found == wanted,
    };
    let start = name.len().checked_sub(shape.len());
    match start.and_then(|start| name.split_at_checked(start)) {
        Some((stem, suffix)) if suffix.bytes().zip(shape.bytes()).all(fits) => stem,
        _ => name,
    }
}
