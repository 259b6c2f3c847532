//! Keeps `restore --path` from tearing a database apart.

use std::path::{Path, PathBuf};

use sampan_volumes_backup_core::DATA;
use sampan_volumes_backup_core::plan::database::{check_is_whole, has_sqlite_log};
use sampan_volumes_backup_core::snapshot::Snapshot;
use sampan_volumes_backup_repository::blocking;
use sampan_volumes_backup_repository::restic::Restic;
use serde_json::Value;

use crate::{Cluster, Dialog};

/// Fails if `path` is only a part of a database in the snapshot.
pub(crate) async fn check(
    cluster: &Cluster,
    dialog: &Dialog,
    snapshot: &Snapshot,
    path: &str,
) -> anyhow::Result<()> {
    let restic = cluster.restic().await?;
    let id = snapshot.id.clone();
    let listed = PathBuf::from(path);
    let entries = blocking(move || entries_above(&restic, &id, &listed)).await?;
    check_is_whole(Path::new(path), &entries)?;

    if has_sqlite_log(Path::new(path), &entries) {
        dialog.note(&format!(
            "note: {path} is an SQLite database, so its -wal and -shm files go with it"
        ));
    }
    Ok(())
}

/// The entries of each directory of a snapshot that holds `path`, relative to the volume. Blocking.
fn entries_above(restic: &Restic, id: &str, path: &Path) -> anyhow::Result<Vec<PathBuf>> {
    let root = Path::new("/").join(DATA);
    let above = path.ancestors().skip(1);
    let above = above.map(|directory| PathBuf::from_iter(root.iter().chain(directory)));
    let above = Vec::from_iter(above.map(|directory| directory.to_string_lossy().into_owned()));
    let mut arguments = vec!["ls", "--no-lock", "--json", id];
    arguments.extend(above.iter().map(String::as_str));

    let entry = |line: &str| {
        let node: Value = serde_json::from_str(line).ok()?;
        Some(
            Path::new(node["path"].as_str()?)
                .strip_prefix(&root)
                .ok()?
                .to_owned(),
        )
    };
    Ok(restic.run(&arguments)?.lines().filter_map(entry).collect())
}
