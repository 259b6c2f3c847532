//! Facts for a component inside the server. It reads objects and the server's own health, and reaches Pods only if it
//! is given a way to. It reads no Secret, and its rules send no request to an app.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{BoxFuture, join_all};
use parking_lot::Mutex;
use sampan_client::{Client, Error, List, ListParams};
use serde_json::{Value, json};
use tokio::time::{Instant, timeout};

use crate::facts::{Fact, Failure, Query};
use crate::gather::without_blocking_others;
use crate::json::Json as _;
use crate::kind::Kind;
use crate::parse;
use crate::problems::{ProblemList, Severity};
use crate::relay::Relay;
use crate::report::Overview;

pub(crate) const TIMEOUT: Duration = Duration::from_secs(10);
/// How long a list is reused while no object changes. Time alone ends a grace period, or makes a backup overdue.
const CALM_TTL: Duration = Duration::from_secs(300);
const UNSETTLED_TTL: Duration = Duration::from_secs(30);
/// A list is decoded only if this many times its JSON is free: a decoded object takes about half of that.
const MEMORY_FACTOR: u64 = 12;
/// Any server has this much to spare.
const ALWAYS_FREE_BYTES: u64 = 16 << 20;

/// Responds to [`Query::Readyz`], [`Query::ReadyzCheck`] and [`Query::Members`], which need no quorum.
pub type ServerRoutes = Arc<dyn Fn(Query) -> BoxFuture<'static, Fact> + Send + Sync>;

/// A hash of each response that an evaluation has read.
pub(crate) type Digests = Mutex<BTreeMap<Query, u64>>;

pub(crate) struct InProcess {
    pub(crate) redact: fn(Kind, &mut Value),
    client: Client,
    routes: ServerRoutes,
    pub(crate) pods: Option<Relay>,
    last: Mutex<Option<Arc<Evaluation>>>,
}

/// Hashing the cached bytes of all objects costs a fraction of parsing and judging them.
struct Evaluation {
    list: ProblemList,
    digests: BTreeMap<Query, u64>,
    expiry: Instant,
}

enum Response {
    Parsed(Value),
    /// The JSON of the objects of a list, or of a single one.
    Objects(Kind, List),
}

impl InProcess {
    pub(crate) fn new(client: Client, routes: ServerRoutes) -> Self {
        Self {
            redact: |_, _| {},
            client,
            routes,
            pods: None,
            last: Mutex::default(),
        }
    }

    pub(crate) async fn fetch(&self, query: Query, digests: Option<&Digests>) -> Fact {
        // These have no digest. The list expires instead.
        match (&query, &self.pods) {
            (Query::Log { .. } | Query::Port { .. } | Query::PolicyDrops(_), Some(pods)) => {
                return pods.fetch(query).await;
            }
            (Query::FrontPage { .. }, Some(pods)) => return pods.send(query).await,
            _ => {}
        }
        let response = self.request(&query).await;
        if let Some(digests) = digests {
            digests
                .lock()
                .insert(query.clone(), digest(&query, &response));
        }

        let (kind, list) = match response? {
            Response::Parsed(value) => return Ok(value),
            Response::Objects(kind, list) => (kind, list),
        };
        let json_bytes = list.items.iter().map(|item| item.len() as u64).sum();
        require_memory(json_bytes, sampan_host::memory::headroom_bytes)?;
        let items = list.items.iter().map(|item| parse::object(kind, item));
        let mut items = without_blocking_others(items.len(), || {
            items.collect::<Result<Vec<Value>, Failure>>()
        })?;
        items.iter_mut().for_each(|item| (self.redact)(kind, item));
        if matches!(query, Query::Get(..)) {
            return Ok(items.pop().unwrap_or_default());
        }
        items.sort_by_cached_key(|item| item.namespace().to_owned());
        let mut all = json!({});
        all["items"] = Value::Array(items);
        Ok(all)
    }

    async fn request(&self, query: &Query) -> Result<Response, Failure> {
        let response = timeout(TIMEOUT, self.send(query)).await;
        response.unwrap_or(Err(Failure::Timeout(TIMEOUT)))
    }

    async fn send(&self, query: &Query) -> Result<Response, Failure> {
        let (kind, namespace, params) = match query {
            Query::Readyz | Query::ReadyzCheck(_) | Query::Members => {
                return (self.routes)(query.clone()).await.map(Response::Parsed);
            }
            Query::Get(kind, namespace, name) if *kind != Kind::Secret => {
                let target = kind.resource().target(namespace, Some(name.as_str()));
                let items = vec![self.client.get_raw(&target).await?];
                let list = List {
                    items,
                    ..List::default()
                };
                return Ok(Response::Objects(*kind, list));
            }
            Query::List(kind, namespace) if *kind != Kind::Secret => {
                (*kind, namespace.as_str(), ListParams::default())
            }
            Query::Named(kind, name) if *kind != Kind::Secret => {
                let named = ListParams::fields(format!("metadata.name={name}"));
                (*kind, "", named)
            }
            Query::Events((field, value), namespace) => {
                let selected = ListParams::fields(format!("{field}={value}"));
                (Kind::Event, namespace.as_str(), selected)
            }
            _ => return Err(Failure::not_requested()),
        };
        let target = kind.resource().target(namespace, None);
        let list = self.client.list_raw(&target, &params).await?;
        Ok(Response::Objects(kind, list))
    }

    pub(crate) fn remember(&self, overview: &Overview, digests: &Digests) {
        let list = overview.list.clone();
        let is_calm = list.in_progress.is_empty()
            && (list.problems.iter()).all(|one| one.severity == Severity::Warning);
        let evaluation = Evaluation {
            list,
            digests: std::mem::take(&mut *digests.lock()),
            expiry: Instant::now() + if is_calm { CALM_TTL } else { UNSETTLED_TTL },
        };
        let is_whole =
            overview.list.is_complete && evaluation.digests.contains_key(&Query::Members);
        *self.last.lock() = is_whole.then(|| Arc::new(evaluation));
    }

    /// The last list, if it is recent and all that it rests on is the same.
    pub(crate) async fn unchanged(&self) -> Option<ProblemList> {
        let last = self.last.lock().clone();
        let last = last.filter(|last| Instant::now() < last.expiry)?;
        // Without a quorum the objects would take seconds to fail, so the server's health comes first.
        for is_health in [true, false] {
            let mut checks = Vec::new();
            for (query, known) in &last.digests {
                if matches!(query, Query::Readyz | Query::Members) == is_health {
                    checks.push(self.has_digest(query, *known));
                }
            }
            if join_all(checks).await.contains(&false) {
                return None;
            }
        }
        Some(last.list.clone())
    }

    #[cfg(test)]
    pub(crate) fn expiry(&self) -> Option<Instant> {
        self.last.lock().as_ref().map(|last| last.expiry)
    }

    async fn has_digest(&self, query: &Query, known: u64) -> bool {
        digest(query, &self.request(query).await) == known
    }
}

/// A check of the cluster must not get its server OOM-killed.
fn require_memory(json_bytes: u64, headroom: impl Fn() -> Option<u64>) -> Result<(), Failure> {
    let needed = json_bytes.saturating_mul(MEMORY_FACTOR);
    match needed > ALWAYS_FREE_BYTES && headroom().is_some_and(|free| free < needed) {
        true => Err(Failure::TooLarge),
        false => Ok(()),
    }
}

/// Leaves out what changes in a healthy cluster: the renewal of a Lease, and the lag of a member.
fn digest(query: &Query, response: &Result<Response, Failure>) -> u64 {
    let mut hasher = DefaultHasher::new();
    match response {
        Err(failure) => failure.to_string().hash(&mut hasher),
        Ok(Response::Objects(Kind::Lease, list)) => {
            let now = jiff::Timestamp::now().as_second();
            let leases = list
                .items
                .iter()
                .flat_map(|one| parse::object(Kind::Lease, one));
            for lease in leases {
                let is_stale = crate::rules::node::stale_since(&lease, now).is_some();
                is_stale.hash(&mut hasher);
            }
        }
        Ok(Response::Objects(_, list)) => list.items.hash(&mut hasher),
        Ok(Response::Parsed(list)) if *query == Query::Members => {
            for member in list.list("members") {
                for field in ["name", "voter", "leader", "responsive", "diskFault"] {
                    member[field].to_string().hash(&mut hasher);
                }
            }
        }
        Ok(Response::Parsed(text)) => text.as_str().hash(&mut hasher),
    }
    hasher.finish()
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        match error {
            Error::Api(status) => Self::Status(status.code, status.message),
            Error::Unreachable(why) | Error::Malformed(why) => Self::Unreachable(why),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_large_list_that_is_known_not_to_fit_is_refused() {
        for (json_mib, free_mib, fits) in [
            (1, Some(0), true),
            (30, Some(100), false),
            (30, Some(1000), true),
            (30, None::<u64>, true),
        ] {
            let result = require_memory(json_mib << 20, || free_mib.map(|mib| mib << 20));
            assert_eq!(result.is_ok(), fits, "{json_mib} MiB in {free_mib:?}");
        }
    }
}
