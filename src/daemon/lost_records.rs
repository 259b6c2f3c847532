//! After a server has resynced its data: reports that, and saves the objects that only its old store held.

use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use sampan_client::{Client, Recorder};
use sampan_pki::files::{self, PRIVATE};
use sampan_store::raft::RaftStore;
use sampan_store::{Record, SqliteOptions};
use sampan_util::task;
use serde_json::{Value, json};

const FILE: &str = "lost-records.jsonl";
/// An empty file in a replaced store, so that its event is recorded once.
const REPORTED: &str = "reported";
/// These change constantly and would drown out the rest.
const TRANSIENT: [&str; 2] = ["/events/", "/leases/"];

#[derive(Debug, thiserror::Error)]
enum SaveError {
    #[error(transparent)]
    Store(#[from] sampan_store::Error),
    #[error(transparent)]
    File(#[from] sampan_pki::Error),
}

/// Call it once the store has caught up.
pub(crate) async fn report(
    store: Arc<RaftStore>,
    server_dir: PathBuf,
    client: Client,
    node: Option<String>,
) {
    let save_all = move || {
        let entries = std::fs::read_dir(server_dir)
            .into_iter()
            .flatten()
            .flatten();
        let replaced = entries.filter(|entry| {
            entry
                .file_name()
                .to_string_lossy()
                .starts_with("db.replaced-")
        });
        let unsaved = replaced
            .map(|entry| entry.path())
            .filter(|directory| !directory.join(REPORTED).exists());
        unsaved
            .map(|directory| notice(&store, &directory))
            .collect::<Vec<_>>()
    };
    for (reason, message) in task::spawn_blocking(save_all).await.unwrap_or_default() {
        tracing::warn!(reason, "{message}");
        let recorder = Recorder::new(
            client.clone(),
            "sampan",
            node.as_deref().unwrap_or_default(),
        );
        recorder.record(
            crate::parts::subject(node.as_deref()),
            true,
            reason,
            message,
        );
    }
}

fn notice(store: &RaftStore, directory: &Path) -> (&'static str, String) {
    let saved = save(store, directory);
    let _ = std::fs::write(directory.join(REPORTED), "");
    let what = match saved {
        Ok(None | Some(0)) => {
            let old = directory.display();
            let message = format!(
                "this server has joined again with a fresh copy of the data, and its old store is in {old}; unless you asked \
                 for that, see its log and check its disk"
            );
            return ("StoreReplaced", message);
        }
        Ok(Some(count)) => format!(
            "{count} objects as it had them are in {}",
            directory.join(FILE).display()
        ),
        Err(error) => format!(
            "its old store is in {}, but cannot be read: {error}",
            directory.display()
        ),
    };
    let loss = "this server's data differed from the cluster's, so acknowledged writes may be lost";
    ("WritesLost", format!("{loss}; {what}"))
}

fn save(store: &RaftStore, directory: &Path) -> Result<Option<usize>, SaveError> {
    let options = SqliteOptions {
        ballast: 0,
        ..SqliteOptions::new(directory)
    };
    let Some(mut records) = store.lost_records(&options)? else {
        return Ok(None);
    };
    records.retain(|record| !is_transient(&record.key));
    let mut lines = Vec::new();
    for record in &records {
        let _ = writeln!(lines, "{}", describe(record));
    }
    files::write_atomic(&directory.join(FILE), &lines, PRIVATE)?;
    Ok(Some(records.len()))
}

/// Keys are `/registry/GROUP/RESOURCE/…`.
fn is_transient(key: &str) -> bool {
    let resource = key.match_indices('/').nth(2).map(|(at, _)| &key[at..]);
    resource.is_some_and(|rest| TRANSIENT.iter().any(|name| rest.starts_with(name)))
}

/// Objects that are encrypted at rest stay encrypted, in the old store.
fn describe(record: &Record) -> Value {
    match serde_json::from_slice::<Value>(&record.value) {
        Ok(object) => json!({"key": &*record.key, "object": object}),
        Err(_) => json!({"key": &*record.key, "encrypted": true}),
    }
}
