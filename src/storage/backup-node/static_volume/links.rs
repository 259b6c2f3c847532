//! Holds a bind mount to the links that `up` has recorded.

use std::fs;

use sampan_message::command;
use sampan_util::disk;
use sampan_volumes_backup_core::Volume;
use sampan_volumes_backup_core::real_path::{RealPath, directory_of, resolve};

use super::content::mount_point;

/// Fails if a link leads the volume's path to another place than at the last `up`. Blocking.
pub(crate) fn check(volume: &Volume) -> anyhow::Result<()> {
    let Some(recorded) = RealPath::of(volume) else {
        return Ok(());
    };
    let path = directory_of(volume);
    let present = resolve(path)?;
    anyhow::ensure!(
        present == recorded.directory || present == path,
        "a symbolic link now leads {} to {}, and not to {}; if that is your change, run `{}` on this node",
        path.display(),
        present.display(),
        recorded.directory.display(),
        command!("sampan compose up")
    );
    Ok(())
}

/// Before a restore: creates the link that was lost with the project's directory, if its disk is there, and then does
/// [`check`]. Blocking.
pub(crate) fn restore(volume: &Volume) -> anyhow::Result<()> {
    if let Some((link, target)) = RealPath::of(volume).and_then(|recorded| recorded.link)
        && disk::entry(&link)?.is_none()
        && resolve(&link)? == link
        && resolve(&target)? == target
        && (disk::is_dir(&target)? || volume.status().mount_point == Some(mount_point(&target)?))
    {
        fs::create_dir_all(&target)?;
        fs::create_dir_all(link.with_file_name(""))?;
        std::os::unix::fs::symlink(&target, &link)?;
        disk::sync_parent(&link)?;
    }
    check(volume)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::os::unix::fs::symlink;

    use sampan_data_dir::Scratch;
    use sampan_volumes_backup_core::real_path::COMPOSE_REAL_PATH;

    use super::*;

    #[test]
    fn a_lost_link_comes_back_and_a_changed_one_is_refused() {
        let scratch = Scratch::create(&std::env::temp_dir(), "sampan-links").unwrap();
        let root = scratch.path.canonicalize().unwrap();
        let [project, disk, other] = ["wiki", "disk", "other"].map(|name| root.join(name));
        for directory in [&project, &disk.join("db"), &other.join("db")] {
            fs::create_dir_all(directory).unwrap();
        }
        symlink("../disk", project.join("data")).unwrap();
        let mut volume = crate::tests::volume("db");
        volume.path = project.join("data/db");
        let recorded = RealPath::observe(&volume, &project).unwrap().annotation();
        volume.object.metadata.annotations =
            Some([(COMPOSE_REAL_PATH.to_owned(), recorded)].into());
        check(&volume).unwrap();

        fs::remove_dir_all(&project).unwrap();
        restore(&volume).unwrap();
        assert_eq!(volume.path.canonicalize().unwrap(), disk.join("db"));

        fs::remove_file(project.join("data")).unwrap();
        symlink(&other, project.join("data")).unwrap();
        for refused in [check(&volume), restore(&volume)] {
            assert!(refused.unwrap_err().to_string().contains("compose up"));
        }
        volume.node = "another".to_owned();
        check(&volume).unwrap();
    }
}
