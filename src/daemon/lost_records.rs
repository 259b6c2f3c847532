//! Tells the owner of acknowledged writes that were lost with a damaged log or database or a replaced store, and saves what is left of
//! them in a form that can be read.

use std::collections::BTreeMap;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::ConfigMap;
use sampan_client::{Client, Patch, Recorder};
use sampan_data_dir::REPORTED_FILE;
use sampan_diagnose::problems::LOST_WRITES;
use sampan_pki::files::{self, PRIVATE};
use sampan_store::raft::{LostWrites, RaftStore};
use sampan_store::{SqliteOptions, Store as _};
use sampan_util::{disk, task};
use serde_json::{Value, json};

const FILE: &str = "lost-records.jsonl";
/// These change constantly and would drown out the rest.
const TRANSIENT: [&str; 2] = ["/events/", "/leases/"];
const NAMESPACE: &str = "kube-system";
const RETRY: Duration = Duration::from_secs(5);

#[derive(Debug, thiserror::Error)]
enum SaveError {
    #[error(transparent)]
    Store(#[from] sampan_store::Error),
    #[error(transparent)]
    File(#[from] sampan_pki::Error),
}

pub(crate) struct Reporter {
    pub(crate) client: Client,
    pub(crate) event_client: Client,
    pub(crate) server_dir: PathBuf,
    /// This server's name.
    pub(crate) server: String,
    pub(crate) node: Option<String>,
}

impl Reporter {
    /// Call it once the store has caught up. A single server can have a loss to report too, after a reset or a rollback.
    pub(crate) async fn run(self, raft: Option<Arc<RaftStore>>) {
        let role = raft.as_ref().map(|raft| raft.role());
        self.report_damaged_logs().await;
        if let Some(raft) = raft {
            self.report_replaced_stores(&raft).await;
        }

        // A running member gives up entries only while it has no quorum.
        if let Some(mut role) = role {
            while role.changed().await.is_ok() {
                self.report_damaged_logs().await;
            }
        }
    }

    async fn report_damaged_logs(&self) {
        let options = SqliteOptions::new(self.server_dir.join("db"));
        let save_all = move || {
            let pending = LostWrites::pending(&options);
            let pending = pending
                .inspect_err(|error| tracing::warn!(%error, "cannot look for lost writes"))
                .unwrap_or_default();
            let save = |loss: LostWrites| (save_withheld(&loss), loss);
            pending.into_iter().map(save).collect::<Vec<_>>()
        };
        for (what, loss) in task::spawn_blocking(save_all).await.unwrap_or_default() {
            self.report_loss(&loss.id, &what).await;
            if let Ok(Err(error)) = task::spawn_blocking(move || loss.mark_reported()).await {
                tracing::warn!(%error, "the lost writes will be reported again at the next start");
            }
        }
    }

    async fn report_replaced_stores(&self, store: &Arc<RaftStore>) {
        let (store, server_dir) = (Arc::clone(store), self.server_dir.clone());
        let save_all = move || {
            let mut replaced = Vec::new();
            for path in disk::list(&server_dir)?.unwrap_or_default() {
                let name = path.file_name().unwrap_or_default().to_string_lossy();
                if name.starts_with("db.replaced-") && !disk::exists(&path.join(REPORTED_FILE))? {
                    replaced.push((name.into_owned(), describe_replaced(&store, &path)));
                }
            }
            Ok::<_, disk::Error>(replaced)
        };
        let replaced = task::spawn_blocking(save_all)
            .await
            .unwrap_or(Ok(Vec::new()));
        let replaced =
            replaced.inspect_err(|error| tracing::warn!(%error, "cannot look for replaced stores"));
        for (name, loss) in replaced.unwrap_or_default() {
            let directory = self.server_dir.join(&name);
            match loss {
                Some(what) => self.report_loss(&name, &what).await,
                None => self.record_event(
                    "StoreReplaced",
                    format!(
                        "this server has joined again with a fresh copy of the data, and its old store is in {}; unless \
                         you asked for that, see its log and check its disk",
                        directory.display()
                    ),
                ),
            }
            let _ = task::spawn_blocking(move || std::fs::write(directory.join(REPORTED_FILE), ""))
                .await;
        }
    }

    /// Returns once the loss is in the list of problems, which a full disk or a lost quorum can delay.
    async fn report_loss(&self, id: &str, what: &str) {
        let message = format!(
            "Server {} may have lost acknowledged writes: {what}",
            self.server
        );
        self.record_event("WritesLost", message.clone());
        let mut has_warned = false;
        while let Err(error) = self.publish(id, &message).await {
            if !std::mem::replace(&mut has_warned, true) {
                tracing::warn!(%error, "cannot list the lost writes as a problem; retrying");
            }
            tokio::time::sleep(RETRY).await;
        }
    }

    async fn publish(&self, id: &str, message: &str) -> Result<(), sampan_client::Error> {
        let mut map = ConfigMap {
            data: Some(BTreeMap::from([(id.to_owned(), message.to_owned())])),
            ..ConfigMap::default()
        };
        map.metadata.namespace = Some(NAMESPACE.to_owned());
        map.metadata.name = Some(LOST_WRITES.to_owned());
        match self.client.create(&map).await {
            Err(error) if error.is_already_exists() => {}
            created => return created.map(drop),
        }
        let patch = Patch::Merge(json!({"data": map.data}));
        let patched = self
            .client
            .patch::<ConfigMap>(Some(NAMESPACE), LOST_WRITES, &patch);
        patched.await.map(drop)
    }

    fn record_event(&self, reason: &'static str, message: String) {
        tracing::warn!(reason, "{message}");
        let node = self.node.as_deref();
        let client = self.event_client.clone();
        let recorder = Recorder::new(client, "sampan", node.unwrap_or_default());
        recorder.record(crate::parts::subject(node), true, reason, message);
    }
}

/// Writes the withheld writes beside their record, and describes the loss.
fn save_withheld(loss: &LostWrites) -> String {
    if loss.withheld.is_empty() {
        return loss.summary.clone();
    }
    let mut lines = Vec::new();
    for write in &loss.withheld {
        let _ = writeln!(lines, "{}", describe(&write.key, write.value.as_deref()));
    }
    let path = loss.path.with_extension("jsonl");
    match files::write_atomic(&path, &lines, PRIVATE) {
        Ok(()) => format!("{}, which are in {}", loss.summary, path.display()),
        Err(error) => format!("{}, which cannot be listed: {error}", loss.summary),
    }
}

/// Saves the objects that only a replaced store held, and describes the loss if there is one.
fn describe_replaced(store: &RaftStore, directory: &Path) -> Option<String> {
    let what = match save(store, directory) {
        Ok(None | Some(0)) => return None,
        Ok(Some(count)) => format!(
            "{count} objects as it had them are in {}",
            directory.join(FILE).display()
        ),
        Err(error) => format!(
            "its old store is in {}, but cannot be read: {error}",
            directory.display()
        ),
    };
    Some(format!("its data differed from the cluster's; {what}"))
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
        let _ = writeln!(lines, "{}", describe(&record.key, Some(&record.value)));
    }
    files::write_atomic(&directory.join(FILE), &lines, PRIVATE)?;
    Ok(Some(records.len()))
}

/// Keys are `/registry/GROUP/RESOURCE/…`.
fn is_transient(key: &str) -> bool {
    let resource = key.match_indices('/').nth(2).map(|(at, _)| &key[at..]);
    resource.is_some_and(|rest| TRANSIENT.iter().any(|name| rest.starts_with(name)))
}

/// A line of a saved file. Objects that are encrypted at rest stay encrypted, in the store's own files.
fn describe(key: &str, value: Option<&[u8]>) -> Value {
    match value.map(serde_json::from_slice::<Value>) {
        Some(Ok(object)) => json!({"key": key, "object": object}),
        Some(Err(_)) => json!({"key": key, "encrypted": true}),
        None => json!({"key": key, "deleted": true}),
    }
}
