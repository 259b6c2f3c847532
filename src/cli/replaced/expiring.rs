//! The data on this machine that was set aside and expires by itself: the copies from before updates, and the trash.

use std::path::{Path, PathBuf};

use jiff::Timestamp;
use sampan_message::{Command, command};
use sampan_util::text::is_unprintable;
use sampan_volumes::local_storage::trash::Trash;
use sampan_volumes_backup_core::plan::apps::AppContents;
use sampan_volumes_backup_node::local_copy::{LocalCopy, Upload};
use serde_json::{Value, json};

use crate::{confirm, print};

/// Without those that are being taken.
pub(super) fn update_copies(agent_dir: &Path) -> anyhow::Result<Vec<LocalCopy>> {
    let mut copies = LocalCopy::list(agent_dir)?;
    copies.retain(|copy| copy.snapshot.is_complete());
    Ok(copies)
}

/// The undo of the app that has the claim `NAMESPACE/NAME`, or else the command that shows which app that is.
fn way_back(claim: &str, run: &str, apps: &[AppContents]) -> Command {
    let (namespace, claim) = claim.split_once('/').unwrap_or_default();
    let mut apps = apps.iter().filter(|found| found.app.namespace == namespace);
    match apps.find(|found| found.written.contains(claim)) {
        Some(found) => {
            let undo = command!("sampan app undo").about(namespace, &found.app.name);
            command!(undo; "--before {}", format!("{run:.8}"))
        }
        None => {
            command!("sampan app list -n {}", namespace).comment("on a server; then undo the app")
        }
    }
}

/// Prints a table of them, if there are any, or fills `objects`.
pub(super) fn list(
    mut objects: Option<&mut Vec<Value>>,
    copies: &[LocalCopy],
    apps: &[AppContents],
    trash: Option<Trash>,
) {
    let mut rows = vec![["KIND", "AGE", "PATH", "STATUS", "WAY BACK"].map(String::from)];
    let mut add = |kind: &str, since: Timestamp, path: &PathBuf, status: &str, command: Command| {
        let command = command.to_string();
        if let Some(objects) = &mut objects {
            objects.push(json!({"kind": kind, "path": path.to_string_lossy(), "since": since, "status": status, "wayBack": command}));
            return;
        }
        let age =
            sampan_api::table::human_duration(Timestamp::now().duration_since(since).as_secs());
        rows.push(
            [kind, &age, &path.to_string_lossy(), status, &command]
                .map(|text| text.replace(is_unprintable, "?")),
        );
    };
    for LocalCopy {
        snapshot,
        directory,
        upload,
        ..
    } in copies
    {
        let status = if *upload == Upload::Done {
            "uploaded"
        } else {
            "the only copy"
        };
        add(
            "update",
            snapshot.time,
            directory,
            &format!(
                "{}, {status}",
                crate::backup::size(snapshot.allocated_bytes)
            ),
            way_back(&snapshot.host, &snapshot.run, apps),
        );
    }
    for entry in trash.iter().flat_map(Trash::list) {
        let (namespace, claim) = entry.claim.split_once('/').unwrap_or_default();
        add(
            "trash",
            entry.deleted,
            &entry.path(),
            &format!("see `{}`", command!("sampan volume trash")),
            command!(
                "sampan volume restore {} -n {} --from-trash {}",
                claim,
                namespace,
                entry.volume
            ),
        );
    }
    if rows.len() > 1 {
        print::say(
            "\nThese expire by themselves. --remove deletes an update's copy only if you name its path.",
        );
        print::table(&rows).into_iter().for_each(print::say);
    }
}

pub(super) fn remove(
    agent_dir: &Path,
    copies: Vec<LocalCopy>,
    is_confirmed: bool,
) -> anyhow::Result<()> {
    for copy in copies {
        let path = copy
            .directory
            .to_string_lossy()
            .replace(is_unprintable, "?");
        if !is_confirmed {
            anyhow::ensure!(confirm::is_interactive(), "nothing was removed; add --yes");
            confirm::ask("This deletes for good:", std::slice::from_ref(&path))?;
        }
        copy.remove(agent_dir)?;
        print::say(format_args!("removed {path}"));
    }
    Ok(())
}
