//! Fetches the facts that the rules need.

use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::{FuturesUnordered, StreamExt as _};
use parking_lot::Mutex;
use sampan_client::kubeconfig::Connection;
use sampan_client::{Client, Error, HttpsTransport};
use sampan_net::TcpDialer;
use sampan_util::task;
use serde_json::Value;
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::time::{Instant, timeout, timeout_at};

use crate::discovery::{self, ApiResource};
use crate::facts::{Fact, Facts, Failure, LocalNode, Query};
use crate::in_process::{Digests, InProcess, ServerRoutes};
use crate::json::Json as _;
use crate::kind::{Kind, Subject, SubjectError};
use crate::parse;
use crate::probe::{self, Prober};
use crate::problems::ProblemList;
use crate::reader::{Need, Pending, Reader};
use crate::relay::Relay;
use crate::report::{Diagnosis, Overview};
use crate::rules;
use crate::url::Url;
use crate::web::{PortCheck, Survey};

const MAX_IN_FLIGHT: usize = 64;
/// Responses that arrive within this are evaluated together.
const BATCH: Duration = Duration::from_millis(20);
/// An API server that responds to its health check gets this many timeouts for a list.
const LIST_FACTOR: u32 = 5;
/// A relayed request that the verdict does not depend on gets this fraction of the timeout.
const DETAIL_DIVISOR: u32 = 4;
const QUORUM_POLL: Duration = Duration::from_millis(200);
const MAX_OPEN_PORTS: usize = 10_000;
/// A larger one is parsed on another thread, while the other requests go on.
const LARGE_RESPONSE_BYTES: usize = 1 << 20;

enum Backend {
    Https(HttpsTransport),
    InProcess(InProcess),
}

/// A cluster, as one kubeconfig or one component of a server sees it.
pub struct Source {
    backend: Backend,
    server: String,
    local: Option<LocalNode>,
    timeout: Duration,
    /// Probes that reached a listener. A dashboard must not repeat them: databases ban hosts that keep speaking HTTP.
    open_ports: Mutex<BTreeMap<Query, Fact>>,
    prober: Prober,
    /// See [`Facts::asked`].
    asked: Option<String>,
}

impl Source {
    pub fn new(
        connection: &Connection,
        credentials: &sampan_client::Credentials,
        local: Option<LocalNode>,
        timeout: Duration,
    ) -> Result<Self, Error> {
        let transport = HttpsTransport::with_servers(
            vec![connection.server.clone()],
            connection.trust.clone(),
            credentials,
            "sampan-why",
            Arc::new(TcpDialer),
        )?;
        Ok(Self::over(transport, &connection.server, local, timeout))
    }

    /// Like [`Self::new`], with a transport to the server at the URL `server`.
    pub fn over(
        transport: HttpsTransport,
        server: &str,
        local: Option<LocalNode>,
        timeout: Duration,
    ) -> Self {
        Self {
            backend: Backend::Https(transport),
            server: server.to_owned(),
            local,
            timeout,
            open_ports: Mutex::default(),
            prober: Prober::default(),
            asked: None,
        }
    }

    /// For a component of the server at the URL `server`. It reads no Secret, and sends no probe.
    pub fn in_process(client: Client, routes: ServerRoutes, server: &str) -> Self {
        Self {
            backend: Backend::InProcess(InProcess::new(client, routes)),
            server: server.to_owned(),
            local: None,
            timeout: crate::in_process::TIMEOUT,
            open_ports: Mutex::default(),
            prober: Prober::default(),
            asked: None,
        }
    }

    /// Lets a component reach Pods, by responding to [`Query::Log`], [`Query::Port`], [`Query::PolicyDrops`] and
    /// [`Query::FrontPage`]. It must then show only what a
    /// [`Problem`](crate::problems::Problem) serializes.
    pub fn with_pods(mut self, pods: ServerRoutes) -> Self {
        if let Backend::InProcess(server) = &mut self.backend {
            server.pods = Some(Relay::new(pods));
        }
        self
    }

    /// Lets a diagnosis send one request to each web port of the app or workload of this name.
    pub fn asking(mut self, name: &str) -> Self {
        self.asked = Some(name.to_owned());
        self
    }

    /// Sends only the requests that [`Self::asking`] allows.
    pub async fn check_web_ports(&self, namespace: &str) -> Vec<PortCheck> {
        self.gather(|facts, pending| {
            let reader = Reader::new(facts, pending, namespace);
            (
                false,
                rules::answers::request(&reader, namespace, |_| false),
            )
        })
        .await
    }

    /// The web ports of all apps. `None` if the workloads cannot be read.
    pub async fn web_ports(&self) -> Option<Survey> {
        self.gather(|facts, pending| {
            let reader = Reader::new(facts, pending, "");
            (false, rules::web_ports::survey(&reader))
        })
        .await
    }

    /// The problems of the whole cluster, one for each cause.
    pub async fn problems(&self) -> ProblemList {
        let Backend::InProcess(server) = &self.backend else {
            return self.overview("").await.list;
        };
        if let Some(list) = server.unchanged().await {
            return list;
        }
        let digests = Digests::default();
        let fetch = |query: Query| server.fetch(query, Some(&digests));
        let overview = self.gather_with(fetch, evaluate_overview("")).await;
        server.remember(&overview, &digests);
        overview.list
    }

    #[cfg(test)]
    pub(crate) fn list_expiry(&self) -> Option<Instant> {
        match &self.backend {
            Backend::InProcess(server) => server.expiry(),
            Backend::Https(_) => None,
        }
    }

    /// Makes a component reach no Pod, and pass each object through `redact` before any rule sees it.
    pub fn redacted(mut self, redact: fn(Kind, &mut Value)) -> Self {
        if let Backend::InProcess(server) = &mut self.backend {
            server.pods = None;
            server.redact = redact;
        }
        self
    }

    /// An API client with the same credentials. `None` inside a server, where it would bypass [`Self::redacted`].
    pub fn remote_client(&self) -> Option<Client> {
        match &self.backend {
            Backend::Https(transport) => Some(Client::new(Arc::new(transport.clone()))),
            Backend::InProcess(_) => None,
        }
    }

    pub fn server(&self) -> &str {
        &self.server
    }

    pub async fn why(&self, subject: &Subject) -> Diagnosis {
        self.gather(|facts, pending| {
            let diagnosis = rules::diagnose(facts, pending, subject);
            (!diagnosis.is_healthy(), diagnosis)
        })
        .await
    }

    /// Starts from a URL instead of an object.
    pub async fn why_url(&self, url: &Url) -> Diagnosis {
        self.gather(|facts, pending| {
            let diagnosis = rules::diagnose_url(facts, pending, url);
            (!diagnosis.is_healthy(), diagnosis)
        })
        .await
    }

    /// Diagnoses an object of a kind that [`Subject::parse`] does not know. Leaks the kind's description, so it is for one
    /// call per process.
    pub async fn why_any(
        &self,
        kind: &str,
        namespace: &str,
        name: &str,
    ) -> Result<Diagnosis, SubjectError> {
        let lowercase = kind.to_lowercase();
        let (word, qualifier) = lowercase.split_once('.').unwrap_or((&lowercase, ""));
        let groups = match self.fetch(&Query::Discovery("/apis".to_owned())).await {
            Ok(groups) => groups,
            Err(failure) => return Ok(rules::undiscoverable(&self.server, &failure)),
        };
        let search = |path: String| async move {
            let document = self.fetch(&Query::Discovery(path.clone())).await.ok()?;
            ApiResource::find(&path, &document, word)
        };
        let found = futures_util::future::join_all(
            discovery::candidates(&groups, qualifier)
                .into_iter()
                .map(search),
        )
        .await;
        let resource = found
            .into_iter()
            .flatten()
            .next()
            .ok_or_else(|| SubjectError::Kind(kind.to_owned()))?;
        let subject = Subject::new(Kind::Other(Box::leak(Box::new(resource))), namespace, name)?;
        Ok(self.why(&subject).await)
    }

    /// An empty namespace means the whole cluster.
    pub async fn overview(&self, namespace: &str) -> Overview {
        self.gather(evaluate_overview(namespace)).await
    }

    async fn gather<T>(&self, evaluate: impl Fn(&Facts, &Pending) -> (bool, T)) -> T {
        let fetch = |query: Query| async move { self.fetch(&query).await };
        self.gather_with(fetch, evaluate).await
    }

    async fn gather_with<T, F: Future<Output = Fact>>(
        &self,
        fetch: impl Fn(Query) -> F,
        evaluate: impl Fn(&Facts, &Pending) -> (bool, T),
    ) -> T {
        let attempt = |responses| {
            let facts = Facts {
                now: jiff::Timestamp::now().as_second(),
                server: self.server.clone(),
                local: self.local.clone(),
                is_passive: matches!(self.backend, Backend::InProcess(_)),
                asked: self.asked.clone(),
                responses,
                ..Facts::default()
            };
            gather(facts, self.timeout / DETAIL_DIVISOR, &fetch, &evaluate)
        };
        // The first request goes alone, and opens the connection that the others share. Requests that begin together each
        // make a TLS handshake, and on a small board those take longer than the timeout.
        let first_alone = async {
            let mut responses = BTreeMap::new();
            if matches!(self.backend, Backend::Https(_)) {
                responses.insert(Query::Readyz, fetch(Query::Readyz).await);
            }
            attempt(responses).await
        };
        tokio::select! {
            result = first_alone => result,
            members = self.quorum_loss() => attempt([(Query::Members, Ok(members))].into()).await,
        }
    }

    /// Returns the members once they lack a quorum. Reads that began just before would wait for five seconds.
    async fn quorum_loss(&self) -> Value {
        loop {
            tokio::time::sleep(QUORUM_POLL).await;
            match self.fetch(&Query::Members).await {
                Ok(list) if rules::cluster::lacks_quorum(list.list("members")) => return list,
                Ok(list) if !list.list("members").is_empty() => {}
                _ => return std::future::pending().await,
            }
        }
    }

    pub async fn fetch(&self, query: &Query) -> Fact {
        let transport = match &self.backend {
            Backend::Https(transport) => transport,
            Backend::InProcess(server) => return server.fetch(query.clone(), None).await,
        };
        let Some(path) = query.path() else {
            return match query {
                Query::Probe(probe) => self.prober.send(probe, self.timeout).await,
                Query::Resolve(host) => Ok(probe::resolve(host, self.timeout).await),
                Query::SearchWildcard => {
                    Ok(probe::search_wildcard(self.timeout / DETAIL_DIVISOR).await)
                }
                _ => self.scan_disk().await,
            };
        };
        if matches!(query, Query::FrontPage { .. }) {
            // The body may never end, as that of a camera.
            let limit = self.timeout.saturating_mul(probe::RESPONSE_FACTOR);
            let response = timeout(limit, transport.stream_path(&path)).await;
            response.map_err(|_| Failure::Timeout(limit))??;
            return Ok(http::StatusCode::OK.as_u16().into());
        }
        let ports = || self.open_ports.lock();
        let is_port = matches!(query, Query::Port { .. });
        if is_port {
            if let Some(fact) = ports().get(query) {
                return fact.clone();
            }
            if ports().len() >= MAX_OPEN_PORTS {
                ports().clear();
            }
            // Stays if the caller gives up on a listener that never responds.
            let silent = Err(Failure::Timeout(self.timeout / DETAIL_DIVISOR));
            ports().insert(query.clone(), silent);
        }
        let fact = self.request(transport, query, &path).await;
        if is_port {
            match rules::service::is_listening(&fact) {
                Some(true) => ports().insert(query.clone(), Ok(Value::Null)),
                _ => ports().remove(query),
            };
        }
        fact
    }

    async fn request(&self, transport: &HttpsTransport, query: &Query, path: &str) -> Fact {
        let limit = match query.is_relayed() || *query == Query::Readyz {
            true => self.timeout,
            false => self.timeout.saturating_mul(LIST_FACTOR),
        };
        let response = if matches!(query, Query::Port { .. } | Query::PodRoot { .. }) {
            timeout(limit, transport.get_start(path)).await
        } else {
            timeout(limit, transport.get_path(path)).await
        };
        match response.map_err(|_| Failure::Timeout(limit))? {
            Ok(body) if query.is_json() && body.len() > LARGE_RESPONSE_BYTES => {
                let query = query.clone();
                let parsed = task::spawn_blocking(move || parse::response(&query, &body)).await;
                parsed.map_err(|error| Failure::Unreachable(error.to_string()))?
            }
            Ok(body) if query.is_json() => parse::response(query, &body),
            Ok(body) => Ok(String::from_utf8_lossy(&body).into()),
            Err(error) => Err(error.into()),
        }
    }

    async fn scan_disk(&self) -> Fact {
        let directory = self.local.as_ref().map(|local| local.data_dir.clone());
        let budget = self.timeout / (2 * DETAIL_DIVISOR);
        let scan = move || crate::disk::largest(&directory.unwrap_or_default(), budget);
        match timeout(self.timeout, task::spawn_blocking(scan)).await {
            Ok(Ok(Ok(largest))) => Ok(largest),
            Ok(Ok(Err(error))) => Err(Failure::Unreachable(error.to_string())),
            Ok(Err(_)) | Err(_) => Err(Failure::Timeout(self.timeout)),
        }
    }
}

fn evaluate_overview(namespace: &str) -> impl Fn(&Facts, &Pending) -> (bool, Overview) {
    move |facts: &Facts, pending: &Pending| {
        let overview = rules::overview(facts, pending, namespace);
        (!overview.is_healthy(), overview)
    }
}

/// Evaluates until no fact is missing. `evaluate` also says whether it found a problem: then, or if they are only
/// details, relayed requests are given up after `detail_timeout`, so that a dead node does not hold up its own diagnosis.
pub(crate) async fn gather<T, F: Future<Output = Fact>>(
    mut facts: Facts,
    detail_timeout: Duration,
    fetch: impl Fn(Query) -> F,
    evaluate: impl Fn(&Facts, &Pending) -> (bool, T),
) -> T {
    let mut in_flight = FuturesUnordered::new();
    let mut started = BTreeMap::<Query, Instant>::new();
    loop {
        let began = Instant::now();
        let (is_broken, result, pending) = {
            let pending = Pending::default();
            let objects = facts
                .responses
                .values()
                .flatten()
                .map(|fact| fact.list("items").len())
                .sum();
            let (is_broken, result) =
                without_blocking_others(objects, || evaluate(&facts, &pending));
            (is_broken, result, pending.into_inner())
        };
        if pending.is_empty() {
            return result;
        }
        // An evaluation reads every object, so a large cluster must not get more of them than a small one.
        let batch = BATCH.max(2 * began.elapsed());
        let start = |query: &Query, started: &mut BTreeMap<Query, Instant>| {
            started.insert(query.clone(), Instant::now());
            let response = fetch(query.clone());
            let query = query.clone();
            async move { (query, response.await) }
        };
        let mut queued =
            Vec::from_iter(pending.keys().filter(|query| !started.contains_key(*query)))
                .into_iter();
        for query in queued.by_ref().take(MAX_IN_FLIGHT - in_flight.len()) {
            in_flight.push(start(query, &mut started));
        }
        // While a request to the API server itself is open, the verdict may still change.
        let is_settled = is_broken && pending.keys().all(Query::is_relayed);
        let expendable: BTreeSet<(Instant, &Query)> = pending
            .iter()
            .filter(|(query, need)| query.is_relayed() && (is_settled || **need == Need::Detail))
            .filter_map(|(query, _)| Some((*started.get(query)? + detail_timeout, query)))
            .collect();
        let mut arrived = match expendable.first() {
            Some(&(deadline, _)) => timeout_at(deadline, in_flight.next()).await.ok().flatten(),
            None => in_flight.next().await,
        };
        let mut batch_end = Instant::now() + batch;
        while let Some((query, mut fact)) = arrived {
            if let Ok(Some(Value::Array(items))) = fact.as_mut().map(|list| list.get_mut("items")) {
                items.sort_by_cached_key(|item| item.namespace().to_owned());
            }
            facts.responses.entry(query).or_insert(fact);
            if let Some(next) = queued.next() {
                in_flight.push(start(next, &mut started));
                batch_end = Instant::now() + batch;
            }
            arrived = timeout_at(batch_end, in_flight.next()).await.ok().flatten();
        }
        for (deadline, query) in expendable {
            if deadline <= Instant::now() {
                let fact = facts.responses.entry(query.clone());
                fact.or_insert(Err(Failure::Abandoned(detail_timeout)));
            }
        }
    }
}

/// Hands this thread's other tasks, such as a server's requests, to another thread while `work` reads many objects.
pub(crate) fn without_blocking_others<T>(objects: usize, work: impl FnOnce() -> T) -> T {
    /// Fewer take a few milliseconds, which is not worth the memory of another thread.
    const MANY_OBJECTS: usize = 250;

    if objects < MANY_OBJECTS || Handle::current().runtime_flavor() == RuntimeFlavor::CurrentThread
    {
        return work();
    }
    tokio::task::block_in_place(work)
}
