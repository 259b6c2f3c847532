//! Removes dead locks from a repository. [`sampan_volumes_backup_core::plan::lock`] decides which they are.
//!
//! Each restic that may take a lock runs under a host name of its own, which its lock records. So the machine that started it can
//! tell whether it has ended, and no `restic unlock` on a machine of the same name mistakes it for one of its own processes.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, SystemTime};

use k8s_openapi::api::core::v1::Node;
use rustix::time::{ClockId, clock_gettime};
use sampan_client::nodes::is_ready;
use sampan_client::{Client, ListParams};
use sampan_pki::files::{create_private_dir, write_atomic};
use sampan_util::disk;
use sampan_volumes_backup_core::plan::lock::WatchedLocks;
use sampan_volumes_backup_core::random_id;
use sampan_volumes_backup_core::task::reply::Ended;
use sampan_volumes_backup_core::task::{self, Action};
use serde_json::{Value, json};
use tokio::runtime::Handle;

use crate::restic::{Error, Restic};
use crate::sha256;

/// In the data directory: an empty file for each recent restic, which is locked while that runs.
const HOLDERS: &str = "backup-locks/holders";
/// In the data directory: the [`WatchedLocks`] of each repository.
const WATCHED: &str = "backup-locks/watched";
/// A record, and the two directories of [`HOLDERS`].
const RECORD_DEPTH: usize = 3;
const MAX_HOLDERS: usize = 256;
/// Between the dates of two records. Some file systems keep only seconds.
const DATE_STEP: Duration = Duration::from_secs(1);
const HOLDER_PREFIX: &str = "sampan-";
const MAX_HOST_NAME_BYTES: usize = 64;
/// Each query is a few writes to the datastore.
const QUERY_INTERVAL: Duration = Duration::from_mins(5);
const QUERY_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The identity of one restic process, which counts as running until this is dropped.
pub(super) struct LockHolder {
    pub(super) host_name: String,
    _record: Option<File>,
}

impl LockHolder {
    pub fn new(data_dir: &Path) -> Self {
        let name = format!("{HOLDER_PREFIX}{}", random_id());
        // A full disk must not stop a backup. Without the record, a lock that it leaves expires by time.
        let record = record(&data_dir.join(HOLDERS), &name).ok();

        // Resolvers search the domain of the host name.
        let system = rustix::system::uname();
        let own = system.nodename().to_string_lossy();
        let qualified = own
            .split_once('.')
            .map(|(_, domain)| format!("{name}.{domain}"));
        Self {
            host_name: qualified
                .filter(|name| name.len() <= MAX_HOST_NAME_BYTES)
                .unwrap_or(name),
            _record: record,
        }
    }
}

/// Creates and locks a holder's record, and removes the oldest ones.
fn record(directory: &Path, name: &str) -> anyhow::Result<File> {
    create_private_dir(directory)?;
    let dated = |path: PathBuf| Some((path.metadata().ok()?.modified().ok()?, path));
    let paths = disk::list(directory)?.unwrap_or_default();
    let mut older = Vec::from_iter(paths.into_iter().filter_map(dated));
    older.sort();
    if older.len() >= MAX_HOLDERS {
        for (_, path) in &older[..MAX_HOLDERS / 2] {
            if is_released(path) {
                drop(fs::remove_file(path));
            }
        }
    }

    let path = directory.join(name);
    let file = File::create(&path)?;
    file.lock()?;

    // The dates only give the order. After a boot in 1970, the clock would make the newest records the first to go.
    let next = |(newest, _): &(SystemTime, PathBuf)| newest.checked_add(DATE_STEP);
    let dated = older
        .last()
        .and_then(next)
        .map_or(Ok(()), |time| file.set_modified(time));
    // restic syncs its lock, so a power cut must not take the record that proves the lock dead.
    let synced = dated.and_then(|()| file.sync_all()).and_then(|()| {
        let mut entries = path.ancestors().take(RECORD_DEPTH);
        entries.try_for_each(|entry| disk::sync_parent(entry).map_err(io::Error::from))
    });
    if let Err(error) = synced {
        tracing::warn!(%error, "after a power cut, a lock of the repository may stay for 30 minutes");
    }
    Ok(file)
}

fn is_released(record: &Path) -> bool {
    File::open(record).is_ok_and(|file| file.try_lock_shared().is_ok())
}

/// The name of a holder's record, if Sampan started that holder.
fn record_name(holder: &str) -> Option<&str> {
    let name = holder.split('.').next()?;
    let id = name.strip_prefix(HOLDER_PREFIX)?;
    id.bytes()
        .all(|byte| byte.is_ascii_hexdigit())
        .then_some(name)
}

/// Whether this machine started the holder of a lock, and that has ended.
pub fn has_ended(data_dir: &Path, holder: &str) -> bool {
    record_name(holder).is_some_and(|name| is_released(&data_dir.join(HOLDERS).join(name)))
}

/// Gives the calling process a host name of its own. Without the privilege for that it keeps the machine's.
pub(super) fn take_host_name(name: &str) -> io::Result<()> {
    // SAFETY: the call takes no pointer, and changes only which host name this process sees.
    if unsafe { libc::unshare(libc::CLONE_NEWUTS) } == 0 {
        rustix::system::sethostname(name.as_bytes())?;
    }
    Ok(())
}

/// Lets a server query the cluster's nodes from a blocking thread.
#[derive(Clone)]
pub struct ClusterNodes {
    client: Client,
    runtime: Handle,
}

impl ClusterNodes {
    pub fn new(client: &Client) -> Self {
        Self {
            client: client.clone(),
            runtime: Handle::current(),
        }
    }

    /// Those of `holders` that a node knows to have ended. A node that does not respond confirms nothing.
    fn ended(&self, holders: Vec<String>) -> Vec<String> {
        let (sender, response) = std::sync::mpsc::channel();
        let client = self.client.clone();
        self.runtime.spawn(async move {
            drop(sender.send(query_nodes(&client, holders).await));
        });
        response.recv_timeout(QUERY_TIMEOUT * 3).unwrap_or_default()
    }
}

async fn query_nodes(client: &Client, holders: Vec<String>) -> Vec<String> {
    let nodes: Vec<Node> = client
        .list(None, &ListParams::default())
        .await
        .unwrap_or_default();
    let ready = nodes.iter().filter(|node| is_ready(node));
    let names = ready.filter_map(|node| node.metadata.name.as_deref());
    let responses =
        futures_util::future::join_all(names.map(|name| query_node(client, name, &holders)));
    responses.await.into_iter().flatten().flatten().collect()
}

async fn query_node(client: &Client, name: &str, holders: &[String]) -> Option<Vec<String>> {
    let action = Action::ListEnded {
        holders: holders.to_vec(),
    };
    let id = task::submit(client, name, action, false).await.ok()?;
    let response = async {
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            let node: Node = client.get(None, name).await.ok()?;
            if let Some(outcome) = task::report(&node, &id).and_then(|report| report.outcome) {
                return Some(outcome.read::<Ended>().reply.ended);
            }
        }
    };
    let response = tokio::time::timeout(QUERY_TIMEOUT, response).await;
    drop(task::remove(client, name, &id).await);
    response.ok()?
}

/// The state of one wait for a locked repository.
pub(super) struct LockWatcher<'a> {
    restic: &'a Restic,
    /// Where the watch is stored, so that the next command continues it.
    path: PathBuf,
    locks: WatchedLocks,
    /// The holders that other nodes know to have ended.
    confirmed: Vec<String>,
    queried_at: Option<Instant>,
}

impl<'a> LockWatcher<'a> {
    #[expect(
        clippy::disallowed_methods,
        reason = "without a record, the wait for a lock begins anew"
    )]
    pub fn new(restic: &'a Restic) -> Self {
        let path = restic
            .data_dir
            .join(WATCHED)
            .join(sha256(&restic.repository.address));
        let boot_id = fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default();
        Self {
            restic,
            locks: WatchedLocks::resume(&fs::read(&path).unwrap_or_default(), boot_id.trim()),
            path,
            confirmed: Vec::new(),
            queried_at: None,
        }
    }

    /// Removes the locks if all are dead, since restic cannot remove a chosen one. Returns whether the repository is free.
    pub fn clear(&mut self) -> Result<bool, Error> {
        let ids = self.list()?;
        let now = Duration::from_secs(clock_gettime(ClockId::Monotonic).tv_sec.unsigned_abs());
        let restic = self.restic;
        self.locks
            .observe(&ids, now, |id| holder_of(restic, id).unwrap_or_default());
        if let Err(error) =
            write_atomic(&self.path, json!(self.locks).to_string().as_bytes(), 0o600)
        {
            tracing::warn!(%error, "cannot record the repository's locks");
        }

        let alive = self.possibly_alive(now);
        let may_be_ours =
            !alive.is_empty() && alive.iter().all(|holder| record_name(holder).is_some());
        let is_due = self
            .queried_at
            .is_none_or(|time| time.elapsed() > QUERY_INTERVAL);
        if let Some(nodes) = restic.nodes.as_ref().filter(|_| may_be_ours && is_due) {
            self.confirmed.extend(nodes.ended(alive));
            self.queried_at = Some(Instant::now());
        }
        if !self.possibly_alive(now).is_empty() {
            return Ok(false);
        }
        self.remove(&ids)
    }

    fn possibly_alive(&self, now: Duration) -> Vec<String> {
        self.locks.possibly_alive(now, |holder| {
            has_ended(&self.restic.data_dir, holder)
                || self.confirmed.iter().any(|ended| ended == holder)
        })
    }

    fn list(&self) -> Result<Vec<String>, Error> {
        self.restic.list_files("locks")
    }

    fn remove(&self, dead: &[String]) -> Result<bool, Error> {
        if dead.is_empty() {
            return Ok(true);
        }
        if let Some(directory) = self.restic.repository.directory() {
            for id in dead {
                sampan_util::disk::remove(&directory.join("locks").join(id))
                    .map_err(std::io::Error::from)?;
            }
        } else if self.list()? == dead {
            self.restic.run_once(&["unlock", "--remove-all"])?;
        } else {
            return Ok(false);
        }
        tracing::info!(count = dead.len(), "removed dead locks from the repository");
        Ok(true)
    }
}

fn holder_of(restic: &Restic, id: &str) -> Option<String> {
    let text = restic
        .run_once(&["cat", "lock", "--quiet", "--no-lock", id])
        .ok()?;
    let lock: Value = serde_json::from_str(&text).ok()?;
    lock["hostname"].as_str().map(str::to_owned)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use sampan_data_dir::Scratch;

    use super::*;

    #[test]
    fn only_the_machine_that_started_a_holder_confirms_its_end() {
        let [own, other] = ["sampan-own", "sampan-other"]
            .map(|name| Scratch::create(&std::env::temp_dir(), name).unwrap());
        let holder = LockHolder::new(&own.path);
        let name = holder.host_name.clone();
        for _ in 0..MAX_HOLDERS * 2 {
            LockHolder::new(&own.path);
        }
        assert!(!has_ended(&own.path, &name));
        assert!(fs::read_dir(own.path.join(HOLDERS)).unwrap().count() <= MAX_HOLDERS);

        drop(holder);
        assert!(has_ended(&own.path, &name));
        assert!(!has_ended(&other.path, &name));
        assert!(!has_ended(&own.path, "sampan-/../") && !has_ended(&own.path, ""));
    }

    #[test]
    fn the_oldest_records_go_first_although_the_clock_was_set_back() {
        let own = Scratch::create(&std::env::temp_dir(), "sampan-dates").unwrap();
        let directory = own.path.join(HOLDERS);
        fs::create_dir_all(&directory).unwrap();
        let future = SystemTime::now() + Duration::from_hours(24);
        for index in 1..MAX_HOLDERS {
            let file = File::create(directory.join(format!("{HOLDER_PREFIX}{index}")));
            file.unwrap().set_modified(future).unwrap();
        }

        let last = LockHolder::new(&own.path).host_name;
        LockHolder::new(&own.path);
        assert!(fs::read_dir(directory).unwrap().count() < MAX_HOLDERS);
        assert!(has_ended(&own.path, &last));
    }
}
