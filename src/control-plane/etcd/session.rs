//! A server's connection to etcd: it follows the watch, serves read barriers, and turns to the next member when anything fails.
//!
//! A connection is offered to readers and writers only once it is known to continue the history that the server has applied.

use std::collections::HashMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use sampan_store::{Attachment, Revision, Role, Sink};
use sampan_util::Backoff;
use tokio::sync::{Notify, oneshot, watch};
use tokio::time::{sleep, timeout};
use tonic::Streaming;

use crate::client::Client;
use crate::election::Election;
use crate::layout::{HEAD, STORE};
use crate::messages::{RangeRequest, WatchEvent, WatchResponse};
use crate::state::{Position, State};
use crate::{Error, EtcdOptions, read};

type StoreError = sampan_store::Error;

const HEARTBEAT: Duration = Duration::from_secs(1);
const RECONNECT: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(1));
const WENT_BACK: Error = Error::Discontinuity("etcd has been restored from a snapshot");
const COMPACTED: Error = Error::Discontinuity("etcd has compacted the missed revisions");

/// What the sink has seen.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct AppliedState {
    pub position: Position,
    /// Earlier revisions are compacted, or have another base.
    pub oldest: Revision,
    pub keys: u64,
}

/// A transaction of this server that the watch has not shown yet.
pub(crate) struct PendingWrite {
    pub attachments: Vec<Option<Attachment>>,
    pub applied: oneshot::Sender<Revision>,
}

pub(crate) struct Session {
    pub options: EtcdOptions,
    /// Locked while the sink is called, so that a write never fails on a change that the sink lacks.
    pub state: tokio::sync::Mutex<State>,
    pub applied: watch::Sender<AppliedState>,
    /// By the ID in their head.
    pub pending: Mutex<HashMap<u64, PendingWrite>>,
    pub election: Election,
    pub role: watch::Sender<Role>,
    pub ended: watch::Sender<Option<StoreError>>,
    pub client: watch::Sender<Option<Client>>,
    /// A write has found that the index is wrong.
    pub diverged: Notify,
    pub size_bytes: AtomicU64,
    /// etcd has refused the last write for its space quota.
    pub is_over_quota: AtomicBool,
    /// The whole state must be read before the watch can go on.
    pub needs_load: AtomicBool,
    readers: Mutex<Vec<oneshot::Sender<()>>>,
    reader_arrived: Notify,
    heartbeat_done: Notify,
    /// By endpoint, since the last heartbeat.
    problems: Mutex<HashMap<String, Error>>,
}

impl Session {
    pub(crate) fn new(options: EtcdOptions) -> Self {
        Self {
            election: Election::new(&options),
            options,
            state: Default::default(),
            applied: Default::default(),
            pending: Default::default(),
            role: watch::Sender::new(Role::NoQuorum),
            ended: Default::default(),
            client: Default::default(),
            diverged: Notify::new(),
            size_bytes: AtomicU64::new(0),
            is_over_quota: AtomicBool::new(false),
            needs_load: AtomicBool::new(true),
            readers: Default::default(),
            reader_arrived: Notify::new(),
            heartbeat_done: Notify::new(),
            problems: Default::default(),
        }
    }

    pub(crate) fn set_role(&self, role: Role) {
        self.role
            .send_if_modified(|current| std::mem::replace(current, role) != role);
    }

    /// The first reason stays.
    pub(crate) fn end(&self, reason: StoreError) {
        self.ended.send_modify(|ended| {
            ended.get_or_insert(reason);
        });
        self.set_role(Role::NoQuorum);
    }

    pub(crate) fn unreachable(&self) -> StoreError {
        let problems = self.problems.lock();
        let all = self.options.endpoints.urls.iter();
        let problem = all
            .filter_map(|url| problems.get(url))
            .min_by_key(|error| error.is_transient());
        let reason = match problem {
            Some(error) if error.is_transient() => format!("etcd is unavailable ({error})"),
            Some(error) => error.to_string(),
            None => Error::Timeout.to_string(),
        };
        StoreError::Inconsistent { reason }
    }

    pub(crate) fn check_available(&self) -> Result<(), StoreError> {
        if self.ended.borrow().is_some() {
            return Err(StoreError::Unavailable);
        }
        let role = *self.role.borrow();
        match role {
            Role::NoQuorum => Err(self.unreachable()),
            _ => Ok(()),
        }
    }

    /// The current connection, or the next one.
    pub(crate) async fn connection(&self) -> Result<Client, StoreError> {
        self.check_available()?;
        let mut client = self.client.subscribe();
        let connected = timeout(self.options.timeout, client.wait_for(Option::is_some)).await;
        let client = connected.ok().and_then(|client| client.ok()?.clone());
        client.ok_or_else(|| self.unreachable())
    }

    /// Ready when the sink has seen every transaction that was committed before the call.
    pub(crate) async fn barrier(&self) -> Result<(), StoreError> {
        self.check_available()?;
        let wait = async {
            loop {
                let (reply, caught_up) = oneshot::channel();
                self.readers.lock().push(reply);
                self.reader_arrived.notify_one();
                // An error means that its round ended with the connection.
                if caught_up.await.is_ok() {
                    return;
                }
            }
        };
        let waited = timeout(self.options.timeout, wait).await;
        waited.map_err(|_| self.unreachable())
    }

    /// Runs until the store ends.
    pub(crate) async fn run(self: Arc<Self>, sink: Arc<dyn Sink>) {
        let mut ended = self.ended.subscribe();
        let ended = async move { drop(ended.wait_for(Option::is_some).await) };
        let work = async {
            tokio::select! {
                biased;
                () = ended => StoreError::Unavailable,
                reason = self.connect_forever(&*sink) => reason,
                never = self.expire_role() => match never {},
                never = self.compact_forever() => match never {},
            }
        };
        let reason = sampan_util::task::contain("etcd", work).await;
        self.end(reason.unwrap_or(StoreError::Unavailable));
    }

    async fn connect_forever(&self, sink: &dyn Sink) -> StoreError {
        let mut failures: u32 = 0;
        for url in self.options.endpoints.urls.iter().cycle() {
            let error = loop {
                let Err(error) = self.serve(url, sink).await;
                if self.client.send_replace(None).is_some() && self.problems.lock().is_empty() {
                    failures = 0;
                }
                let is_new_gap = matches!(error, Error::Discontinuity(_) | Error::Malformed(_))
                    && !self.needs_load.swap(true, Ordering::AcqRel);
                if !is_new_gap {
                    break error;
                }
                tracing::warn!(%error, "reading all objects from etcd again");
            };
            if let Error::Store(reason) = error {
                return reason;
            }
            let previous = self.problems.lock().insert(url.clone(), error.clone());
            if previous.as_ref() != Some(&error) {
                tracing::warn!(endpoint = url, %error, "cannot use this etcd endpoint");
            }
            sleep(RECONNECT.delay(failures)).await;
            failures = failures.saturating_add(1);
        }
        StoreError::Unavailable
    }

    async fn serve(&self, url: &str, sink: &dyn Sink) -> Result<Infallible, Error> {
        let client = Client::connect(&self.options.endpoints, url, self.options.timeout).await?;
        if self.needs_load.load(Ordering::Acquire) {
            self.reload(&client, sink).await?;
        }
        let watch = client.watch(STORE, self.resume(&client).await?).await?;
        self.client.send_replace(Some(client.clone()));
        tokio::select! {
            biased;
            ended = self.heartbeat_forever(&client, url) => ended,
            ended = self.serve_readers(&client) => ended,
            ended = self.follow(watch, sink) => ended,
            () = self.diverged.notified() => Err(Error::Discontinuity("another program has changed a key")),
        }
    }

    async fn reload(&self, client: &Client, sink: &dyn Sink) -> Result<(), Error> {
        let seen = self.position().revision();
        let (next, records) = read::load(client, &self.options.cluster_id, seen).await?;
        let mut state = self.state.lock().await;
        let revision = next.position.revision();
        sink.restored(&mut state.difference(&next, records), revision);
        *state = next;
        self.loaded(&state);
        Ok(())
    }

    pub(crate) fn loaded(&self, state: &State) {
        self.election.forget_registration();
        self.needs_load.store(false, Ordering::Release);
        self.applied.send_replace(AppliedState {
            position: state.position,
            oldest: state.position.revision(),
            keys: state.live.len() as u64,
        });
    }

    pub(crate) fn position(&self) -> Position {
        self.applied.borrow().position
    }

    /// The etcd revision from which the watch continues what has been applied.
    async fn resume(&self, client: &Client) -> Result<u64, Error> {
        let known = self.position();
        // The newest head first: if it is the known one, it does not matter what has been compacted since.
        for revision in [0, known.etcd_revision] {
            let response = match client.range(RangeRequest::key(HEAD).at(revision)).await {
                Err(Error::Compacted) => return Err(COMPACTED),
                Err(Error::FutureRevision) => return Err(WENT_BACK),
                response => response?,
            };
            if response.kvs.first().map(Position::of).transpose()? == Some(known) {
                return Ok(match revision {
                    0 => response.header.revision + 1,
                    known => known + 1,
                });
            }
        }
        Err(WENT_BACK)
    }

    async fn follow(
        &self,
        mut watch: Streaming<WatchResponse>,
        sink: &dyn Sink,
    ) -> Result<Infallible, Error> {
        let ended = |reason: &str| Error::Connect(format!("the watch has ended {reason}"));
        loop {
            let response = watch.message().await?;
            let response = response.ok_or_else(|| ended("without a reason"))?;
            if response.compact_revision > 0 {
                return Err(COMPACTED);
            }
            if response.canceled {
                return Err(ended(&format!("with {:?}", response.cancel_reason)));
            }
            let mut state = self.state.lock().await;
            let is_together =
                |one: &WatchEvent, next: &WatchEvent| one.kv.mod_revision == next.kv.mod_revision;
            for group in response.events.chunk_by(is_together) {
                self.apply(&mut state, group, sink)?;
            }
        }
    }

    fn apply(&self, state: &mut State, group: &[WatchEvent], sink: &dyn Sink) -> Result<(), Error> {
        let mut events = state.apply(group, &self.options.cluster_id)?;
        let position = state.position;
        let mut own = self.pending.lock().remove(&position.head.id);
        let attachments = own.iter_mut().flat_map(|own| own.attachments.drain(..));
        for (event, attachment) in events.iter_mut().zip(attachments) {
            event.attachment = attachment;
        }
        sink.committed(&events);
        self.applied.send_modify(|applied| {
            if applied.position.head.base != position.head.base {
                applied.oldest = position.revision();
            }
            applied.position = position;
            applied.keys = state.live.len() as u64;
        });
        if let Some(own) = own {
            let _ = own.applied.send(position.revision());
        }
        Ok(())
    }

    /// Readers share a round only if they arrived before it began.
    async fn serve_readers(&self, client: &Client) -> Result<Infallible, Error> {
        loop {
            let round = std::mem::take(&mut *self.readers.lock());
            if round.is_empty() {
                self.reader_arrived.notified().await;
                continue;
            }
            self.catch_up(client).await?;
            for reader in round {
                let _ = reader.send(());
            }
        }
    }

    /// Waits for the watch to deliver the newest head, and fails if it has gone silent.
    async fn catch_up(&self, client: &Client) -> Result<(), Error> {
        let before = self.position().etcd_revision;
        let head = client.get(HEAD).await?.map_or(0, |kv| kv.mod_revision);
        if head < before {
            return Err(WENT_BACK);
        }
        let mut applied = self.applied.subscribe();
        while self.position().etcd_revision < head {
            let progress = timeout(self.options.timeout / 2, applied.changed()).await;
            let _ = progress.map_err(|_| Error::Timeout)?;
        }
        Ok(())
    }

    async fn heartbeat_forever(&self, client: &Client, url: &str) -> Result<Infallible, Error> {
        loop {
            self.election.heartbeat(client).await?;
            // A new leader has now seen all that its predecessor could write.
            self.catch_up(client).await?;
            self.set_role(self.election.role());
            self.heartbeat_done.notify_one();
            if !std::mem::take(&mut *self.problems.lock()).is_empty() {
                tracing::info!(endpoint = url, "connected to etcd");
            }
            sleep(HEARTBEAT).await;
        }
    }

    async fn expire_role(&self) -> Infallible {
        loop {
            let heartbeat = timeout(self.options.timeout, self.heartbeat_done.notified());
            if heartbeat.await.is_err() {
                self.set_role(Role::NoQuorum);
                self.readers.lock().retain(|reader| !reader.is_closed());
            }
        }
    }

    /// As kube-apiserver does: by default etcd retains all history, until its quota is exceeded.
    async fn compact_forever(&self) -> Infallible {
        let mut due = 0;
        loop {
            if let Ok(client) = self.connection().await {
                if let Ok(size) = client.size_bytes().await {
                    self.size_bytes.store(size, Ordering::Relaxed);
                }
                let is_leader = matches!(*self.role.borrow(), Role::Leader(_));
                if is_leader
                    && due > 0
                    && let Err(error) = client.compact(due).await
                {
                    tracing::warn!(%error, "failed to compact etcd");
                }
            }
            due = self.position().etcd_revision;
            sleep(self.options.compaction_interval).await;
        }
    }
}
