//! Hides what backups keep in and beside volumes, such as the files that a restore has replaced.
//!
//! Their mode does not stop a container's root, which could serve them. So each such directory below a mount gets an empty one
//! on top. That is writable, because many images change the owner of all that is in their volume.

use std::io;
use std::path::{Path, PathBuf};

use sampan_config::VOLUME_WORK_DIRECTORY;
use sampan_cri::runtime::v1::{Mount, MountPropagation};
use sampan_data_dir::replaced::{FORMAT, RECORD_FILE, Record};
use sampan_util::disk;

use super::{MountInputs, plain};

/// An empty directory for a path inside the mount at `outer`.
pub(super) struct Cover {
    outer: PathBuf,
    mount: Mount,
}

/// Adds each cover, unless another of the container's mounts lies over its path, or inside that.
pub(super) fn add(mounts: &mut Vec<Mount>, covers: Vec<Cover>) {
    for Cover { outer, mount } in covers {
        let target = Path::new(&mount.container_path);
        let is_in_the_way = |other: &Mount| {
            let other = Path::new(&other.container_path);
            other.starts_with(target) || (target.starts_with(other) && !outer.starts_with(other))
        };
        if !mounts.iter().any(is_in_the_way) {
            mounts.push(mount);
        }
    }
}

/// The mounts that go on top of `outer`, whose directory on the host is `source`. Blocking.
pub(super) fn cover(
    inputs: &MountInputs<'_>,
    outer: &Mount,
    source: &Path,
) -> io::Result<Vec<Cover>> {
    // Ours would propagate to the host. Only a privileged container has such a mount.
    if outer.propagation == MountPropagation::PropagationBidirectional as i32 {
        return Ok(Vec::new());
    }
    // The runtime reports a source that is unusable.
    let Ok(source) = source.components().as_path().canonicalize() else {
        return Ok(Vec::new());
    };

    let record = disk::read_record::<Record>(&inputs.dirs.agent.join(RECORD_FILE), FORMAT);
    let record = record.unwrap_or_else(|error| {
        tracing::warn!(%error, "a container may see replaced files in subdirectories of its volumes");
        None
    });
    let empty = inputs.dirs.root.join("hidden").join(&inputs.container.name);
    let mut mounts = Vec::new();
    for relative in below(&source, &record.unwrap_or_default()) {
        // What we cannot reach, as on a share that squashes root, the runtime cannot mount on.
        if matches!(disk::entry(&source.join(&relative)), Ok(Some(entry)) if entry.is_dir()) {
            disk::create_dir(&empty, disk::EXECUTABLE)?;
            let target = Path::new(&outer.container_path).join(relative);
            mounts.push(Cover {
                outer: outer.container_path.clone().into(),
                mount: plain(&target.to_string_lossy(), &empty),
            });
        }
    }
    Ok(mounts)
}

/// The directories to hide, relative to `source`. An owner who mounts one of them itself wants its files.
fn below(source: &Path, record: &Record) -> Vec<PathBuf> {
    let recorded = record.directories.iter().filter_map(|directory| {
        let relative = directory.strip_prefix(source).ok()?;
        let work = relative
            .ancestors()
            .filter(|path| path.ends_with(VOLUME_WORK_DIRECTORY));
        let top = work.last().unwrap_or(relative);
        top.file_name().map(|_| top.to_owned())
    });
    let mut all = Vec::from_iter(recorded.chain([VOLUME_WORK_DIRECTORY.into()]));
    all.sort();
    all.dedup_by(|inner, outer| inner.starts_with(outer));
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_directory_with_replaced_files_below_a_mount_is_hidden_once() {
        let mut record = Record::default();
        record.directories.extend(
            [
                "/srv/.sampan-backup/replaced",
                "/srv/disk/.sampan-backup",
                "/srv/storage/replaced",
                "/opt/.sampan-backup/replaced",
            ]
            .map(PathBuf::from),
        );
        for (source, expected) in [
            (
                "/srv",
                &[".sampan-backup", "disk/.sampan-backup", "storage/replaced"][..],
            ),
            ("/srv/storage/replaced", &[".sampan-backup"]),
        ] {
            let expected = Vec::from_iter(expected.iter().map(PathBuf::from));
            assert_eq!(below(source.as_ref(), &record), expected);
        }
    }
}
