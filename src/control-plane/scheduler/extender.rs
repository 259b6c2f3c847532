//! Scheduler extenders: webhooks that filter and score nodes, choose preemption victims and bind pods.
//!
//! They are called over HTTP during a scheduling cycle, which blocks meanwhile, because their responses apply to the
//! current snapshot. Upstream counterpart: `pkg/scheduler/extender.go`.

mod messages;
mod settings;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::{BoxFuture, join_all};
use http::{Method, Request as HttpRequest, StatusCode, header};
use http_body_util::{BodyExt as _, Limited};
use k8s_openapi::api::core::v1::{Node, Pod};
use sampan_client::{Informers, Lister, ObjectKey};
use sampan_net::{BoxedIo, ClientConfig, Dialer, HttpClient, TcpDialer, full};
use serde_json::Value;

use crate::decide::{self, Decision, NodeSearchResult, Request};
use crate::diagnosis::RefusedNode;
use crate::plugins::{EXTENDER, MAX_SCORE, Reason, Reasons};
use crate::pod_info::PodInfo;
use crate::preemption::{self, Candidate};
pub use settings::{Read, Settings};

/// The max score that an extender can give.
const MAX_EXTENDER_SCORE: i64 = 10;
const MAX_RESPONSE_BYTES: usize = 32 << 20;

/// In upstream's words where it has some.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("Post \"{url}\": {why}")]
    Unreachable { url: String, why: String },
    #[error("failed {verb} with extender at URL {url}, code {code}")]
    Answer {
        verb: String,
        url: String,
        code: u16,
    },
    #[error(transparent)]
    Json(#[from] serde_json::Error),
    #[error("{0}")]
    Refused(String),
    #[error(
        "extender {url:?} claims a filtered node {node:?} which is not found in the input node list"
    )]
    Node { url: String, node: String },
    #[error(
        "extender: {url} claims to preempt pod (UID: {uid}) on node: {node}, but the pod is not found on that node"
    )]
    Victim {
        url: String,
        uid: String,
        node: String,
    },
    #[error("expected at least one victim pod on node {0:?}")]
    NoVictims(String),
}

/// Dials the configured host, whatever the TLS server name is.
struct FixedHostDialer(String);

impl Dialer for FixedHostDialer {
    fn dial(&self, _: &str, port: u16) -> BoxFuture<'static, std::io::Result<BoxedIo>> {
        TcpDialer.dial(&self.0, port)
    }
}

struct Extender {
    settings: Settings,
    /// The client, or the error from building it.
    client: Result<HttpClient, String>,
    /// The request URL, with the TLS server name as its host.
    url: String,
    /// The `Host` header.
    host: String,
}

impl Extender {
    fn new(settings: &Settings) -> Self {
        let (scheme, rest) = settings.url.split_once("://").unwrap_or_default();
        let authority = rest.split('/').next().unwrap_or_default();
        let host = host_of(authority);
        let (url, dialer): (String, Arc<dyn Dialer>) = match settings.server_name.as_str() {
            "" => (settings.url.clone(), Arc::new(TcpDialer)),
            name => (
                format!("{scheme}://{}", rest.replacen(host, name, 1)),
                Arc::new(FixedHostDialer(host.trim_matches(['[', ']']).to_owned())),
            ),
        };
        let client = HttpClient::new(&ClientConfig {
            tls: settings.tls(),
            dialer,
            http2: false,
        });
        Self {
            client: client.map_err(|error| error.to_string()),
            host: authority.to_owned(),
            url,
            settings: settings.clone(),
        }
    }

    /// Whether the pod requests a resource that the extender manages, or it lists none.
    fn concerns(&self, pod: &Pod) -> bool {
        let managed = &self.settings.resources;
        let spec = pod.spec.iter();
        let mut containers = spec.flat_map(|spec| {
            spec.containers
                .iter()
                .chain(spec.init_containers.iter().flatten())
        });
        managed.is_empty()
            || containers.any(|container| {
                let resources = container.resources.iter();
                let mut names = resources
                    .flat_map(|it| it.requests.iter().chain(&it.limits))
                    .flat_map(BTreeMap::keys);
                names.any(|name| managed.contains(name))
            })
    }

    async fn call(&self, verb: &str, question: Vec<u8>) -> Result<Value, Error> {
        let url = format!("{}/{verb}", self.settings.url);
        let unreachable = |why: String| Error::Unreachable {
            url: url.clone(),
            why,
        };
        let exchange = async {
            let client = self
                .client
                .as_ref()
                .map_err(|why| unreachable(why.clone()))?;
            let request = HttpRequest::builder()
                .method(Method::POST)
                .uri(format!("{}/{verb}", self.url))
                .header(header::HOST, &self.host)
                .header(header::CONTENT_TYPE, "application/json")
                .body(full(question))
                .map_err(|error| unreachable(error.to_string()))?;
            let response = client.send(request).await;
            let response = response.map_err(|error| unreachable(error.to_string()))?;
            let code = response.status();
            if code != StatusCode::OK {
                return Err(Error::Answer {
                    verb: verb.to_owned(),
                    url: url.clone(),
                    code: code.as_u16(),
                });
            }
            let body = Limited::new(response.into_body(), MAX_RESPONSE_BYTES);
            let body = body.collect().await;
            let body = body.map_err(|error| unreachable(error.to_string()))?;
            Ok(serde_json::from_slice(&body.to_bytes())?)
        };
        match tokio::time::timeout(self.settings.timeout, exchange).await {
            Ok(answer) => answer,
            Err(_) => Err(unreachable("context deadline exceeded".to_owned())),
        }
    }

    /// Sends a request, and fails if the response carries an error.
    async fn call_checked(&self, verb: &str, question: Vec<u8>) -> Result<Value, Error> {
        let answer = self.call(verb, question).await?;
        match messages::error(&answer) {
            Some(error) => Err(Error::Refused(error.to_owned())),
            None => Ok(answer),
        }
    }

    /// Errors of an ignorable extender are only logged.
    fn unless_ignorable<T>(&self, result: Result<T, Error>) -> Result<Option<T>, Error> {
        match result {
            Err(error) if self.settings.ignorable => {
                tracing::info!(url = self.settings.url, %error, "ignorable extender failed, skipping it");
                Ok(None)
            }
            result => result.map(Some),
        }
    }
}

/// Without the port.
fn host_of(authority: &str) -> &str {
    match authority.rsplit_once(':') {
        Some((host, port)) if port.bytes().all(|digit| digit.is_ascii_digit()) => host,
        _ => authority,
    }
}

pub struct Extenders {
    /// Ignorable extenders come last.
    all: Vec<Extender>,
    pods: Lister<Pod>,
    nodes: Lister<Node>,
}

impl Extenders {
    pub fn new(settings: &[Settings], informers: &Informers) -> Self {
        let mut all: Vec<Extender> = settings.iter().map(Extender::new).collect();
        all.sort_by_key(|extender| extender.settings.ignorable);
        Self {
            all,
            pods: informers.lister(),
            nodes: informers.lister(),
        }
    }

    /// The extenders that apply to the pod, and the pod's JSON.
    fn about(&self, pod: &PodInfo) -> Option<(Vec<&Extender>, Bytes)> {
        if self.all.is_empty() {
            return None;
        }
        let key = ObjectKey::new(pod.namespace.as_str(), pod.name.as_str());
        let known = self.pods.get_key(&key)?;
        let concerned = self.all.iter().filter(|each| each.concerns(&known));
        let concerned: Vec<&Extender> = concerned.collect();
        let bytes = self.pods.get_bytes(&key)?;
        (!concerned.is_empty()).then_some((concerned, bytes))
    }

    /// Like [`decide::decide`], with the extenders that apply to the pod.
    pub async fn decide(&self, request: &Request<'_>) -> Result<Decision, Error> {
        let Some((concerned, bytes)) = self.about(request.pod) else {
            return Ok(decide::decide(request));
        };
        let inquiry = ExtenderCalls {
            request,
            concerned,
            pod: bytes,
            nodes: &self.nodes,
            pods: &self.pods,
        };
        let place = |at: usize, examined: usize| Decision::Place {
            node: request.snapshot.nodes()[at].name.clone(),
            examined,
        };
        if let Some(mut found) = decide::nominated(request)
            && inquiry.filter(&mut found).await.is_ok()
            && let [at] = found.feasible[..]
        {
            return Ok(place(at, found.examined));
        }
        let mut found = decide::search(request);
        inquiry.filter(&mut found).await?;
        let examined = found.examined;
        if found.feasible.is_empty() {
            let mut diagnosis = decide::refuse(request, found);
            let mut preemption = None;
            if let Some(candidates) = decide::preempt(request, &mut diagnosis) {
                let left = inquiry.preempt(candidates).await;
                let left = left.map_err(|error| error.to_string());
                match left.map(preemption::best) {
                    Ok(Some(best)) => preemption = Some(best),
                    Ok(None) => diagnosis.keep_waiting("no candidate node for preemption"),
                    Err(error) => diagnosis.keep_waiting(&error),
                }
            }
            return Ok(Decision::Refuse {
                diagnosis,
                preemption,
                examined,
            });
        }
        let more = match found.feasible.len() {
            1 => Vec::new(),
            _ => inquiry.scores(&found.feasible).await,
        };
        let best = decide::choose(request, &found.feasible, &more);
        Ok(place(best, examined))
    }

    /// `None` if no extender binds the pod.
    pub async fn bind(&self, pod: &PodInfo, node: &str) -> Option<Result<(), Error>> {
        let (concerned, _) = self.about(pod)?;
        for extender in concerned {
            let verb = &extender.settings.bind;
            if verb.is_empty() {
                continue;
            }
            let bound = extender
                .call_checked(verb, messages::binding(pod, node))
                .await;
            match extender.unless_ignorable(bound) {
                Ok(None) => {}
                Ok(Some(_)) => return Some(Ok(())),
                Err(error) => return Some(Err(error)),
            }
        }
        None
    }
}

/// The extender calls for one pod.
struct ExtenderCalls<'a> {
    request: &'a Request<'a>,
    concerned: Vec<&'a Extender>,
    pod: Bytes,
    nodes: &'a Lister<Node>,
    pods: &'a Lister<Pod>,
}

impl ExtenderCalls<'_> {
    fn question(&self, extender: &Extender, feasible: &[usize]) -> Result<Vec<u8>, Error> {
        let nodes = feasible
            .iter()
            .map(|at| &self.request.snapshot.nodes()[*at]);
        let names: Vec<&str> = nodes.map(|node| &*node.name).collect();
        let objects = (!extender.settings.node_cache_capable).then(|| {
            let keys = names.iter().map(|name| ObjectKey::cluster(*name));
            let objects = keys.filter_map(|key| self.nodes.get_bytes(&key));
            objects.collect::<Vec<Bytes>>()
        });
        Ok(messages::extender_args(
            &self.pod,
            &names,
            objects.as_deref(),
        )?)
    }

    /// Calls the extenders in order; each receives the nodes that the previous one accepted.
    async fn filter(&self, found: &mut NodeSearchResult) -> Result<(), Error> {
        for extender in &self.concerned {
            let verb = &extender.settings.filter;
            if verb.is_empty() || found.feasible.is_empty() {
                continue;
            }
            let question = self.question(extender, &found.feasible)?;
            let answer = extender.call_checked(verb, question).await;
            let answer = answer.and_then(|answer| self.keep(extender, &answer, found));
            extender.unless_ignorable(answer)?;
        }
        Ok(())
    }

    fn keep(
        &self,
        extender: &Extender,
        answer: &Value,
        found: &mut NodeSearchResult,
    ) -> Result<(), Error> {
        let answer = messages::filtered(answer, extender.settings.node_cache_capable);
        let name = |at: usize| &self.request.snapshot.nodes()[at].name;
        let is_known = |node: &&String| found.feasible.iter().any(|at| **name(*at) == ***node);
        if let Some(node) = answer.nodes.iter().find(|node| !is_known(node)) {
            return Err(Error::Node {
                url: extender.settings.url.clone(),
                node: node.clone(),
            });
        }
        let feasible = std::mem::take(&mut found.feasible);
        for at in feasible {
            let node = name(at);
            if answer.nodes.iter().any(|left| **left == **node) {
                found.feasible.push(at);
                continue;
            }
            let why = answer.refused.get(&**node);
            let reasons = why.map(|(why, _)| Reasons::One(Reason::Other(why.as_str().into())));
            found.refused.push(RefusedNode {
                node: node.clone(),
                plugin: EXTENDER,
                reasons: reasons.unwrap_or_else(|| Reasons::Many(Vec::new())),
                resolvable: why.is_some_and(|(_, resolvable)| *resolvable),
            });
        }
        Ok(())
    }

    /// The extenders' total score for each node; one that fails contributes nothing.
    async fn scores(&self, feasible: &[usize]) -> Vec<i64> {
        let mut totals = vec![0; feasible.len()];
        let asked = self.concerned.iter();
        let asked = asked.filter(|extender| !extender.settings.prioritize.is_empty());
        let answers = join_all(asked.map(|extender| async move {
            let question = self.question(extender, feasible)?;
            let answer = extender
                .call(&extender.settings.prioritize, question)
                .await?;
            Ok::<_, Error>((extender.settings.weight, answer))
        }));
        for answer in answers.await {
            let (weight, answer) = match answer {
                Ok(answer) => answer,
                Err(error) => {
                    tracing::debug!(%error, "failed to get scores from an extender");
                    continue;
                }
            };
            let scores: BTreeMap<&str, i64> = messages::scores(&answer).collect();
            for (total, at) in totals.iter_mut().zip(feasible) {
                let node = &self.request.snapshot.nodes()[*at].name;
                let score = scores.get(&**node).copied().unwrap_or(0);
                *total += score
                    .saturating_mul(weight)
                    .saturating_mul(MAX_SCORE / MAX_EXTENDER_SCORE);
            }
        }
        totals
    }

    async fn preempt(&self, mut candidates: Vec<Candidate>) -> Result<Vec<Candidate>, Error> {
        for extender in &self.concerned {
            let verb = &extender.settings.preempt;
            if verb.is_empty() || candidates.is_empty() {
                continue;
            }
            let answer = async {
                let victims = candidates.iter().flat_map(|each| &each.victims);
                let objects = (!extender.settings.node_cache_capable).then(|| {
                    let objects = victims.filter_map(|pod| {
                        let key = ObjectKey::new(pod.namespace.as_str(), pod.name.as_str());
                        Some((&*pod.uid, self.pods.get_bytes(&key)?))
                    });
                    objects.collect::<BTreeMap<&str, Bytes>>()
                });
                let question = messages::preemption_args(&self.pod, &candidates, objects.as_ref())?;
                let answer = extender.call(verb, question).await?;
                self.left(extender, &answer)
            };
            let answer = answer.await;
            if let Some(left) = extender.unless_ignorable(answer)? {
                candidates = left;
            }
        }
        Ok(candidates)
    }

    fn left(&self, extender: &Extender, answer: &Value) -> Result<Vec<Candidate>, Error> {
        let mut candidates = Vec::new();
        for (name, uids, violations) in messages::victims(answer) {
            let url = || extender.settings.url.clone();
            let Some(node) = self.request.snapshot.node(name) else {
                return Err(Error::Node {
                    url: url(),
                    node: name.to_owned(),
                });
            };
            let victims: Result<Vec<_>, Error> = uids
                .iter()
                .map(|uid| {
                    let mut pods = node.pods.iter();
                    let pod = pods.find(|pod| *pod.uid == **uid).cloned();
                    pod.ok_or_else(|| Error::Victim {
                        url: url(),
                        uid: (*uid).to_owned(),
                        node: name.to_owned(),
                    })
                })
                .collect();
            let victims = victims?;
            match (victims.is_empty(), extender.settings.ignorable) {
                (true, true) => continue,
                (true, false) => return Err(Error::NoVictims(name.to_owned())),
                (false, _) => {}
            }
            candidates.push(Candidate {
                node: node.name.clone(),
                victims,
                violations,
            });
        }
        Ok(candidates)
    }
}
