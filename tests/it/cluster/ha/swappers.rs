//! The clients that record a history of [chains](super::chains). Each key is a Secret, whose annotations hold its version.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use futures_util::StreamExt as _;
use sampan_client::{Error, EventKind};
use serde_json::{Value, json};
use tokio::time::{sleep, timeout};

use super::chains::{Chains, Outcome, Span, Version};
use crate::support::rest::{Rest, SECRETS, revision};

pub const KEYS: usize = 2;
const PACE: Duration = Duration::from_millis(50);
const TIMEOUT: Duration = Duration::from_secs(2);

pub struct Swappers {
    servers: [Rest; 3],
    /// Of this run's keys.
    prefix: String,
    epoch: Instant,
    history: Mutex<Chains>,
    is_over: AtomicBool,
}

impl Swappers {
    pub fn new(servers: [Rest; 3]) -> Arc<Self> {
        Arc::new(Self {
            servers,
            prefix: format!("chain-{:x}-", rand::random::<u32>()),
            epoch: Instant::now(),
            history: Mutex::default(),
            is_over: AtomicBool::new(false),
        })
    }

    pub fn history(&self) -> MutexGuard<'_, Chains> {
        self.history.lock().unwrap()
    }

    pub fn stop(&self) {
        self.is_over.store(true, Ordering::Relaxed);
    }

    fn is_running(&self) -> bool {
        !self.is_over.load(Ordering::Relaxed)
    }

    fn name(&self, key: usize) -> String {
        format!("{}{key}", self.prefix)
    }

    fn object(&self, version: &Version) -> Value {
        let text = format!("{} {} {}", version.position, version.id, version.previous);
        json!({"metadata": {"name": self.name(version.key), "annotations": {"version": text}}})
    }

    /// `None` for an object that is no key of this run.
    fn version(&self, object: &Value) -> Option<Version> {
        let key = object["metadata"]["name"]
            .as_str()?
            .strip_prefix(&self.prefix)?;
        let text = object["metadata"]["annotations"]["version"]
            .as_str()
            .unwrap();
        let numbers: Vec<u64> = text.split(' ').map(|word| word.parse().unwrap()).collect();
        Some(Version {
            key: key.parse().unwrap(),
            position: numbers[0],
            id: numbers[1],
            previous: numbers[2],
            revision: revision(object),
        })
    }

    async fn timed<T>(
        &self,
        request: impl Future<Output = Result<T, Error>>,
    ) -> (Span, Result<T, Error>) {
        let start = self.epoch.elapsed();
        let result = timeout(TIMEOUT, request).await;
        let result = result.unwrap_or_else(|late| Err(Error::Unreachable(late.to_string())));
        (
            Span {
                start,
                end: self.epoch.elapsed(),
            },
            result,
        )
    }

    pub async fn create_keys(self: Arc<Self>) -> Result<(), Error> {
        for key in 0..KEYS {
            let first = Version {
                key,
                position: 0,
                id: 0,
                previous: 0,
                revision: 0,
            };
            match self.servers[0].create(SECRETS, self.object(&first)).await {
                Err(error) if !error.is_already_exists() => return Err(error),
                _ => {}
            }
        }
        Ok(())
    }

    async fn list(&self, server: &Rest) -> Result<(u64, Vec<Version>), Error> {
        let (span, list) = self.timed(server.list(SECRETS)).await;
        let list = list?;
        let items = list
            .items
            .iter()
            .filter_map(|item| self.version(&serde_json::from_slice(item).unwrap()));
        let (at, items): (u64, Vec<_>) = (list.resource_version.parse().unwrap(), items.collect());
        self.history().lists.push((span, at, items.clone()));
        Ok((at, items))
    }

    /// Reads a key and replaces what it read; now and then it lists.
    pub async fn swap(self: Arc<Self>, server: usize) {
        let server = &self.servers[server];
        while self.is_running() {
            sleep(PACE).await;
            if rand::random_ratio(1, 4) {
                drop(self.list(server).await);
            }
            let name = self.name(rand::random_range(0..KEYS));
            let (span, read) = match self.timed(server.get(SECRETS, &name)).await {
                (span, Ok(object)) => (span, self.version(&object)),
                (span, Err(error)) if error.is_not_found() => (span, None),
                (_, Err(_)) => continue,
            };
            self.history().reads.push((span, read.clone()));
            let Some(read) = read else { continue };
            let mut next = Version {
                key: read.key,
                position: read.position + 1,
                id: rand::random(),
                previous: read.id,
                revision: 0,
            };
            let mut object = self.object(&next);
            object["metadata"]["resourceVersion"] = read.revision.to_string().into();
            let (span, result) = self.timed(server.update(SECRETS, &name, object)).await;
            next.revision = result.as_ref().map_or(0, revision);
            let outcome = match result.map_err(|error| error.status().map(|status| status.code)) {
                Ok(_) => Outcome::Won,
                Err(Some(409)) => Outcome::Conflict,
                Err(Some(429 | 503)) => Outcome::Refused,
                Err(_) => Outcome::Unknown,
            };
            self.history().updates.push((span, next, outcome));
        }
    }

    /// Resumes on the next server every second. After a 410 it lists, as an informer does.
    pub async fn watch(self: Arc<Self>, first: usize) {
        // The revision to resume from, and the index of its watch in the history.
        let mut open: Option<(u64, usize)> = None;
        for server in self
            .servers
            .iter()
            .cycle()
            .skip(first)
            .take_while(|_| self.is_running())
        {
            let follow = async {
                let Some((after, index)) = &mut open else {
                    let (at, items) = self.list(server).await?;
                    let watches = &mut self.history().watches;
                    open = Some((at, watches.len()));
                    watches.push((items, Vec::new()));
                    return Ok(());
                };
                let mut events = server.watch(SECRETS, *after, Some(1)).await?;
                while let Some(event) = events.next().await.transpose()? {
                    let object: Value = serde_json::from_slice(&event.object).unwrap();
                    *after = revision(&object);
                    let version = self
                        .version(&object)
                        .filter(|_| event.kind != EventKind::Bookmark);
                    self.history().watches[*index].1.extend(version);
                }
                Ok::<_, Error>(())
            };
            if let Ok(Err(error)) = timeout(TIMEOUT, follow).await {
                open = open.filter(|_| !error.is_expired());
                sleep(PACE).await;
            }
        }
    }

    pub async fn record_finals(self: Arc<Self>) -> Result<(), Error> {
        for server in &self.servers {
            let (_, items) = self.list(server).await?;
            self.history().finals.push(items);
        }
        Ok(())
    }
}
