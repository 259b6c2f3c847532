//! Online rotation of encryption keys.
//!
//! Objects that are not encrypted with the current key are rewritten, which changes their resourceVersion, as
//! upstream's migration does. An old keyring key is removed once nothing needs it: no object, history or copy of the
//! store. The key file shows whether a rotation is complete, so an interrupted one resumes at the next start.
//!
//! In an HA cluster the leader drives, and every server confirms each step before the next: add the new key, encrypt
//! with it, and, after the rewrite, remove the old one.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::StreamExt as _;
use futures_util::future::BoxFuture;
use sampan_store::{Change, Class, Expect, Mutation, RangeQuery, Record};
use serde::Serialize;
use tokio::sync::{Mutex, watch};

use crate::encryption::{Error, Keys, Rules, id_of, new_key_line};
use crate::registry::server::Core;

/// Records that are read at a time.
const PAGE: usize = 1_000;
/// The number of concurrent writes, which the store commits together.
const TOGETHER: usize = 128;
/// The delay before retrying a write when the store is overloaded.
const OVERLOAD_DELAY: Duration = Duration::from_millis(20);

#[derive(Debug, thiserror::Error)]
pub enum Failure {
    #[error(transparent)]
    Store(#[from] sampan_store::Error),
    #[error(transparent)]
    Keys(#[from] Error),
    #[error("{0}")]
    Unreadable(String),
    #[error("{0}")]
    Server(String),
    #[error(
        "{count} objects, such as {example}, are still encrypted with key {key}, which would be removed"
    )]
    StillUsed {
        key: String,
        example: String,
        count: usize,
    },
}

/// The progress of this process's latest rotation.
#[derive(Debug, Clone, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Progress {
    pub running: bool,
    /// The number of objects rewritten.
    pub objects: usize,
    pub seconds: f64,
    /// Why the rotation failed, if it did.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub error: String,
}

/// A key and the number of objects encrypted with it.
#[derive(Debug, Serialize)]
pub struct KeyUse {
    /// Whether it encrypts new values.
    pub active: bool,
    #[serde(rename = "type")]
    pub kind: &'static str,
    pub name: String,
    pub objects: usize,
}

#[derive(Debug, Serialize)]
pub struct State {
    pub keys: Vec<KeyUse>,
    /// The number of objects that are not encrypted as they would be now.
    pub outdated: usize,
    pub rotation: Progress,
}

/// Everything outside this process that holds keys or data encrypted with them.
pub trait Copies: Send + Sync {
    /// Ready when every other server has [installed](Rotation::install) this keyring.
    fn distribute<'a>(&'a self, keyring: &'a str) -> BoxFuture<'a, Result<(), Failure>>;

    /// Ready when no history, log or copy of the store needs an old key any more.
    fn forget_history(&self) -> BoxFuture<'_, Result<(), Failure>>;
}

pub struct Rotation {
    core: Arc<Core>,
    copies: Box<dyn Copies>,
    progress: watch::Sender<Progress>,
    /// Serializes key changes.
    turn: Mutex<()>,
}

/// The outcome of rewriting one object.
enum Rewritten {
    Done,
    /// The object was written concurrently, or the store was overloaded.
    Again,
    Unreadable(String),
}

impl Rotation {
    pub fn new(core: Arc<Core>, copies: Box<dyn Copies>) -> Arc<Self> {
        Arc::new(Self {
            core,
            copies,
            progress: watch::Sender::default(),
            turn: Mutex::default(),
        })
    }

    /// Starts a rotation to a new key, or finishes an interrupted one. False if one is already running.
    pub fn begin(self: &Arc<Self>, new_key: bool) -> bool {
        let begun = self.progress.send_if_modified(|progress| {
            let free = !progress.running;
            if free {
                *progress = Progress {
                    running: true,
                    ..Progress::default()
                };
            }
            free
        });
        if !begun {
            return false;
        }
        let own = Arc::clone(self);
        drop(sampan_util::task::spawn("key rotation", async move {
            let started = Instant::now();
            let result = own.run(new_key, started).await;
            own.progress.send_modify(|progress| {
                progress.running = false;
                progress.seconds = started.elapsed().as_secs_f64();
                if let Err(error) = &result {
                    progress.error = sampan_util::chain(error);
                }
            });
            let (objects, seconds) = (own.progress.borrow().objects, started.elapsed());
            match result {
                Ok(()) => tracing::info!(objects, ?seconds, "re-encryption finished"),
                Err(error) => {
                    let error = sampan_util::chain(&error);
                    tracing::error!(
                        error,
                        objects,
                        "key rotation failed; the old keys stay in use"
                    );
                }
            }
        }));
        true
    }

    pub fn is_on_leader(&self) -> bool {
        self.core.is_leader()
    }

    /// Resumes a rotation that was interrupted by a restart or a change of leader.
    pub fn resume(self: &Arc<Self>) {
        if self.keys().own.keys().len() > 1 {
            self.begin(false);
        }
    }

    /// The rotation's progress, once it has finished or the timeout has elapsed.
    pub async fn progress(&self, patience: Duration) -> Progress {
        let mut progress = self.progress.subscribe();
        let ended = progress.wait_for(|progress| !progress.running);
        // The returned progress shows whether it has finished.
        drop(tokio::time::timeout(patience, ended).await);
        self.progress.borrow().clone()
    }

    fn keys(&self) -> Keys {
        self.core.codec.keys().keys.clone()
    }

    async fn run(&self, new_key: bool, started: Instant) -> Result<(), Failure> {
        let _turn = self.turn.lock().await;
        let mut keyring = self.keys().own.text().to_owned();
        if new_key {
            let added = new_key_line()?;
            if self.core.store.is_replicated() {
                // A roll call first, so that a server that is down leaves the others unchanged.
                self.switch(&keyring).await?;
                self.switch(&format!("{keyring}{added}")).await?;
            }
            keyring.insert_str(0, &added);
        }
        self.switch(&keyring).await?;
        while self.pass(started).await? {}
        let Some((current, _)) = keyring.split_once('\n').filter(|(_, old)| !old.is_empty()) else {
            return Ok(());
        };
        // Paginated lists of older revisions will have to restart.
        self.copies.forget_history().await?;
        self.switch(current).await
    }

    /// Every server uses this keyring, and whatever they wrote before is visible here.
    async fn switch(&self, keyring: &str) -> Result<(), Failure> {
        self.copies.distribute(keyring).await?;
        self.use_keyring(keyring).await?;
        if let Some(barrier) = self.core.store.barrier() {
            barrier.await?;
        }
        Ok(())
    }

    /// Installs the keyring that the leader distributes.
    pub async fn install(&self, keyring: &str) -> Result<(), Failure> {
        let _turn = self.turn.lock().await;
        self.use_keyring(keyring).await
    }

    async fn use_keyring(&self, text: &str) -> Result<(), Failure> {
        let old = self.keys();
        let new = old.with_own(old.own.with_text(text)?);
        if new.own.text() == old.own.text() {
            return Ok(());
        }
        let drops_key = old
            .own
            .text()
            .lines()
            .any(|line| !new.own.text().contains(line));
        if drops_key && self.core.store.is_replicated() && !old.tolerates_key_loss() {
            self.check_readable(&new).await?;
        }
        new.own.save()?;
        self.core.change_keys(new).await;
        Ok(())
    }

    /// Makes one pass over all objects, and returns whether any needed rewriting.
    async fn pass(&self, started: Instant) -> Result<bool, Failure> {
        let keys = self.keys();
        let (mut found, mut unreadable) = (false, None);
        let mut pages = Pages::new(&self.core);
        while let Some(records) = pages.next().await? {
            let outdated = |record: &Record| !keys.is_current(&record.key, &record.value);
            let outdated = records.into_iter().filter(outdated);
            let writes = outdated.map(|record| self.rewrite(&keys, record));
            let mut writes = futures_util::stream::iter(writes).buffer_unordered(TOGETHER);
            while let Some(result) = writes.next().await {
                match result? {
                    Rewritten::Done => self.progress.send_modify(|progress| {
                        progress.objects += 1;
                        progress.seconds = started.elapsed().as_secs_f64();
                    }),
                    Rewritten::Again => {}
                    Rewritten::Unreadable(why) => {
                        unreadable.get_or_insert(why);
                        continue;
                    }
                }
                found = true;
            }
        }
        match unreadable {
            // Fail only once all readable objects are rewritten.
            Some(why) if !found => Err(Failure::Unreadable(why)),
            _ => Ok(found),
        }
    }

    async fn rewrite(&self, keys: &Keys, record: Record) -> Result<Rewritten, Failure> {
        let plain = match keys.open(&record.key, &record.value) {
            Ok(plain) => plain,
            Err(error) => {
                return Ok(Rewritten::Unreadable(format!("{}: {error}", record.key)));
            }
        };
        let sealed = keys.seal(&record.key, &plain)?;
        let mutation = Mutation {
            key: record.key.clone(),
            expect: Expect::At(record.revision),
            change: Change::Put(sealed.unwrap_or_else(|| plain.into_owned()).into()),
            class: Class::Durable,
            attachment: None,
        };
        match self.core.store.commit(mutation).await {
            Ok(_) => Ok(Rewritten::Done),
            Err(sampan_store::Error::RevisionMismatch { .. }) => Ok(Rewritten::Again),
            Err(sampan_store::Error::Overloaded) => {
                tokio::time::sleep(OVERLOAD_DELAY).await;
                Ok(Rewritten::Again)
            }
            Err(error) => Err(error.into()),
        }
    }

    /// Applies new rules, unless stored objects need a key that they lack.
    pub async fn follow(&self, rules: Rules) -> Result<(), Failure> {
        let _turn = self.turn.lock().await;
        let old = self.keys();
        let new = old.with_rules(rules);
        self.check_readable(&new).await?;
        self.core.change_keys(new.clone()).await;
        // A concurrent write may have used a key that is now gone.
        let readable = self.check_readable(&new).await;
        if readable.is_err() {
            self.core.change_keys(old).await;
        }
        readable
    }

    /// Checks that these keys decrypt every stored object.
    async fn check_readable(&self, keys: &Keys) -> Result<(), Failure> {
        let mut lost: BTreeMap<String, (String, usize)> = BTreeMap::new();
        let mut pages = Pages::new(&self.core);
        while let Some(records) = pages.next().await? {
            for record in records {
                if let Some(id) = id_of(&record.value)
                    && keys.open(&record.key, &record.value).is_err()
                {
                    let first = || (record.key.to_string(), 0);
                    lost.entry(id).or_insert_with(first).1 += 1;
                }
            }
        }
        if let Some((key, (example, count))) = lost.pop_first() {
            return Err(Failure::StillUsed {
                key,
                example,
                count,
            });
        }
        Ok(())
    }

    /// Counts the objects encrypted with each key.
    pub async fn state(&self) -> Result<State, Failure> {
        let keys = self.keys();
        let mut counts = vec![0; keys.all().count()];
        let mut outdated = 0;
        let mut pages = Pages::new(&self.core);
        while let Some(records) = pages.next().await? {
            for record in records {
                if let Some(position) = keys.position(&record.value) {
                    counts[position] += 1;
                }
                outdated += usize::from(!keys.is_current(&record.key, &record.value));
            }
        }
        let used = keys.all().zip(counts).map(|(key, objects)| KeyUse {
            active: keys.is_active(key),
            kind: key.kind.title(),
            name: key.name.to_string(),
            objects,
        });
        Ok(State {
            keys: used.collect(),
            outdated,
            rotation: self.progress.borrow().clone(),
        })
    }
}

/// Reads all stored objects, a page at a time.
struct Pages<'a> {
    core: &'a Core,
    after: Option<String>,
    ended: bool,
}

impl<'a> Pages<'a> {
    fn new(core: &'a Core) -> Self {
        Self {
            core,
            after: None,
            ended: false,
        }
    }

    async fn next(&mut self) -> Result<Option<Vec<Record>>, sampan_store::Error> {
        if self.ended {
            return Ok(None);
        }
        let query = RangeQuery {
            prefix: "/registry/".to_owned(),
            after: self.after.take(),
            revision: None,
            limit: Some(PAGE),
        };
        let range = self.core.store.range(query).await?;
        self.after = range.records.last().map(|record| record.key.to_string());
        self.ended = !range.more;
        Ok(Some(range.records))
    }
}
