//! Fault injection for tests; only with debug assertions, so release builds do not have it.
//!
//! If `SAMPAN_FAULTS` names a directory, a file in it named after a component keeps that component down while the file
//! exists. A file that contains `panic` makes one task of the component panic instead.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use anyhow::Context;
use sampan_util::inotify::FileWatcher;
use sampan_util::part::Fault;
use sampan_util::{ComponentSupervisor, Shutdown, task};

const VARIABLE: &str = "SAMPAN_FAULTS";

/// Not `#[cfg]`: CI builds no release, so all code must compile in both.
fn directory() -> Option<PathBuf> {
    let given = cfg!(debug_assertions).then(|| std::env::var_os(VARIABLE));
    given.flatten().map(PathBuf::from)
}

/// For a fault that is no component's and holds for a whole run.
#[expect(clippy::disallowed_methods, reason = "only tests inject faults")]
pub(crate) fn is_set(name: &str) -> bool {
    directory().is_some_and(|directory| directory.join(name).exists())
}

pub(crate) fn follow(parts: &ComponentSupervisor, shutdown: &Shutdown) -> anyhow::Result<()> {
    let Some(directory) = directory() else {
        return Ok(());
    };
    tracing::warn!(directory = %directory.display(), "fault injection is on: {VARIABLE} is set");
    let watcher = FileWatcher::new().context("cannot watch files")?;
    let changes = watcher
        .watch(&directory)
        .with_context(|| format!("{VARIABLE}: cannot watch {}", directory.display()))?;
    let (parts, shutdown) = (parts.clone(), shutdown.clone());
    drop(task::spawn("faults", async move {
        let _watcher = watcher;
        loop {
            parts.set_faults(read(&directory));
            tokio::select! {
                _ = changes.changed() => {}
                () = shutdown.wait() => return,
            }
        }
    }));
    Ok(())
}

#[expect(clippy::disallowed_methods, reason = "only tests inject faults")]
fn read(directory: &Path) -> BTreeMap<String, Fault> {
    let entries = std::fs::read_dir(directory).into_iter().flatten().flatten();
    entries
        .map(|entry| {
            let text = std::fs::read_to_string(entry.path()).unwrap_or_default();
            let fault = match text.trim() {
                "panic" => Fault::Panic,
                _ => Fault::Down,
            };
            (entry.file_name().to_string_lossy().into_owned(), fault)
        })
        .collect()
}
