//! The API server, the store, admission and the components of the control plane.

use sampan_message::{Command, command};
use sampan_pki::expiry::BEFORE_COMMAND;
use sampan_reasons::api_server::{CHECK_FAILED, Refusal, StoreFault, health_checks};
use sampan_reasons::components::CHECK_PREFIX;
use serde_json::Value;

use super::node;
use crate::facts::{Failure, Query};
use crate::foreign::{self, Origin};
use crate::json::{Json, join};
use crate::kind::Kind;
use crate::reader::{MissingFact, Need, Outcome, Reader, Rule};
use crate::report::{Finding, Layer, ROLLOUT_SECONDS};

pub(super) const SCHEDULER: &str = "kube-scheduler";
pub(super) const CONTROLLERS: &str = "kube-controller-manager";
const STORE_CHECKS: [&str; 4] = ["raft", "etcd", "etcd-readiness", "etcd-quota"];
const STATUS: &str = "sudo sampan status   # on a server";
pub(super) const MEMBERS: &str = "sudo sampan member list   # on a server";

/// No other fact is reliable unless these pass.
pub(super) const SERVING: &[Rule] = &[
    (Layer::Api, api_server),
    (Layer::Store, quorum),
    (Layer::Store, store_writes),
];

pub(super) const WEBHOOKS: &[Rule] = &[(Layer::Api, dead_webhook)];

/// Problems of the cluster that no single object shows.
pub(super) const COMPONENTS: &[Rule] = &[
    (Layer::Store, member_down),
    (Layer::Api, webhook_without_backend),
    (Layer::Controller, |reader, _| stopped(reader, CONTROLLERS)),
    (Layer::Scheduler, |reader, _| stopped(reader, SCHEDULER)),
    (Layer::None, super::backup::of_cluster),
];

/// The text of `/readyz?verbose`, which comes with status 500 if a check fails.
fn readyz<'a>(reader: &Reader<'a>) -> Result<&'a str, MissingFact> {
    match reader.fact(&Query::Readyz, Need::Required)? {
        Ok(text) => Ok(text.as_str().unwrap_or_default()),
        Err(Failure::Status(500, text)) if failed_checks(text).next().is_some() => Ok(text),
        Err(failure) => Err(reader.record_gap(Query::Readyz, Need::Required, failure)),
    }
}

/// The names and reasons of the checks that fail.
fn failed_checks(readyz: &str) -> impl Iterator<Item = (&str, &str)> {
    health_checks(readyz).filter_map(|(name, reason)| Some((name, reason?)))
}

fn api_server(reader: &Reader<'_>, _: &Value) -> Outcome {
    if let Err(failure) = reader.fact(&Query::Readyz, Need::Required)?
        && !matches!(failure.code(), Some(403 | 500))
    {
        return Ok(Some(unreadable(reader, &Query::Readyz, failure)));
    }
    let names: Vec<&str> = failed_checks(readyz(reader)?).map(|one| one.0).collect();
    let is_store = names.iter().any(|name| STORE_CHECKS.contains(name));
    let own = names.iter().filter(|name| !name.starts_with(CHECK_PREFIX));
    if is_store || own.clone().next().is_none() {
        return Ok(None);
    }
    let finding = Finding::new(Layer::Api, "The API server is not ready", STATUS);
    Ok(Some(finding.with(format!("/readyz fails: {}", join(own)))))
}

/// Why a query that a verdict depends on has failed.
pub(crate) fn unreadable(reader: &Reader<'_>, query: &Query, failure: &Failure) -> Finding {
    let server = &reader.facts.server;
    let api = |cause: String, next: &'static str| Finding::new(Layer::Api, cause, next);
    let finding = match failure {
        Failure::Status(_, text) if StoreFault::parse(text) == Some(StoreFault::NoQuorum) => {
            lost_quorum()
        }
        Failure::Status(401, text) if text.contains(BEFORE_COMMAND) => {
            let (cause, next) = text.split_once(BEFORE_COMMAND).unwrap_or_default();
            Finding::new(Layer::Api, cause, Command::stored(next))
        }
        Failure::Status(401, _) => api(
            format!("The API server at {server} rejects the credentials of this kubeconfig"),
            "kubectl auth whoami",
        ),
        Failure::Status(403, _) => Finding::new(
            Layer::Api,
            format!("Cannot tell: this kubeconfig is forbidden to read {query}"),
            match query {
                Query::Get(_, namespace, _) | Query::List(_, namespace)
                    if !namespace.is_empty() =>
                {
                    command!("kubectl auth can-i --list -n {}", namespace)
                }
                Query::List(..) => command!("sampan why -n NAMESPACE"),
                _ => command!("kubectl auth can-i --list"),
            },
        ),
        Failure::Unreachable(text) if foreign::recognize(Origin::TlsClient, text).is_some() => api(
            format!("The certificate of the API server at {server} does not match this kubeconfig"),
            "kubectl config view --minify",
        ),
        Failure::Unreachable(_) => {
            api(format!("The API server at {server} is unreachable"), STATUS)
        }
        Failure::Timeout(_) | Failure::Abandoned(_) => api(
            format!("The API server at {server} does not respond"),
            STATUS,
        ),
        Failure::TooLarge => api(
            "Cannot tell: the server has too little free memory to check a cluster of this size"
                .to_owned(),
            "sampan why",
        ),
        Failure::Status(..) => api(
            format!("Cannot tell: the API server fails to serve {query}"),
            STATUS,
        ),
    };
    let key = finding.layer.to_string();
    let finding = finding.keyed(key);
    match query {
        Query::Readyz => finding.with(format!("GET /readyz: {failure}")),
        // It is listed among the failed queries.
        _ => finding,
    }
}

fn lost_quorum() -> Finding {
    let cause = "The store has lost its quorum: a majority of the servers is down or cut off";
    Finding::new(Layer::Store, cause, MEMBERS)
}

/// Empty on a single server, and for a user who may not read them: `/readyz` covers the essentials.
pub(super) fn members<'a>(reader: &Reader<'a>) -> &'a [Value] {
    match reader.fact(&Query::Members, Need::Detail) {
        Ok(Ok(list)) => list.list("members"),
        _ => &[],
    }
}

fn describe_member(member: &Value) -> String {
    let state = match member["responsive"].as_bool() {
        Some(true) => "up",
        Some(false) => "down",
        None => "unknown",
    };
    let (name, address) = (member.text("name"), member.text("address"));
    format!("member {name} at {address}: {state}")
}

pub(crate) fn lacks_quorum(members: &[Value]) -> bool {
    let voters = members.iter().filter(|one| one["voter"] == true);
    let up = voters.clone().filter(|one| one["responsive"] != false);
    let has_leader = members.iter().any(|one| one["leader"] == true);
    let is_raft = members.iter().any(|one| one["etcd"] != true);
    is_raft && (!has_leader || up.count() * 2 <= voters.count())
}

/// The members show the loss at once, `/readyz` only after five seconds.
fn quorum(reader: &Reader<'_>, _: &Value) -> Outcome {
    let members = members(reader);
    Ok(lacks_quorum(members).then(|| lost_quorum().all(members.iter().map(describe_member))))
}

fn store_writes(reader: &Reader<'_>, _: &Value) -> Outcome {
    let mut failed = failed_checks(readyz(reader)?);
    let Some((name, _)) = failed.find(|(name, _)| STORE_CHECKS.contains(name)) else {
        return Ok(None);
    };
    let reason = match reader.fact(&Query::ReadyzCheck(name.to_owned()), Need::Detail) {
        Ok(Err(Failure::Status(500, text))) => CHECK_FAILED
            .find(text)
            .map_or(text.as_str(), |[reason]| reason),
        _ => "",
    };
    let finding = store_error(reader, reason).unwrap_or_else(|| {
        if name == "raft" && StoreFault::parse(reason) == Some(StoreFault::Untrusted) {
            let cause = "This server's copy of the data cannot be trusted; it takes a fresh one once all other servers are up";
            return Finding::new(Layer::Store, cause, MEMBERS).all(members(reader).iter().map(describe_member));
        }
        let cause = match name {
            "raft" if reason.is_empty() => "The store has no quorum or cannot write its files",
            "etcd-readiness" => "This server cannot use its external etcd",
            "etcd-quota" => "The store does not accept writes: etcd has exceeded its space quota",
            _ => "The store does not accept writes",
        };
        Finding::new(Layer::Store, cause, STATUS)
    });
    Ok(Some(
        finding.with(format!("/readyz/{name} fails: {reason}")),
    ))
}

fn store_error(reader: &Reader<'_>, message: &str) -> Option<Finding> {
    match StoreFault::parse(message)? {
        StoreFault::NoQuorum => return Some(lost_quorum()),
        StoreFault::Untrusted => return None,
        StoreFault::DiskFull => {}
    }
    let local = reader.facts.local.as_ref();
    let files = local.is_some_and(|local| local.is_server);
    let cause = match files.then(|| node::largest_files(reader)).flatten() {
        Some(files) => format!("The disk of the store is full; the largest on it: {files}"),
        None => "The disk of the store is full".to_owned(),
    };
    let next = Command::from(node::DISK_USAGE).comment("on the server");
    Some(Finding::new(Layer::Store, cause, next).keyed("store"))
}

/// Fails unless the state of every member is known. Only the leader knows it, and it may be slow or dead.
pub(super) fn require_members(reader: &Reader<'_>) -> Result<(), MissingFact> {
    match reader.fact(&Query::Members, Need::Required)? {
        Ok(list) => {
            let mut members = list.list("members").iter();
            if members.any(|member| member["responsive"].is_null()) {
                let what = "whether the other servers are up (their leader does not respond)";
                return Err(reader.mark_unchecked(what.to_owned()));
            }
            Ok(())
        }
        Err(Failure::Status(403 | 404, _)) => Ok(()),
        Err(failure) => Err(reader.record_gap(Query::Members, Need::Detail, failure)),
    }
}

fn member_down(reader: &Reader<'_>, _: &Value) -> Outcome {
    require_members(reader)?;
    let members = members(reader);
    let down = members.iter().filter(|one| one["responsive"] == false);
    let names: Vec<&str> = down.map(|one| one.text("name")).collect();
    Ok(names.first().map(|first| {
        let margin = match can_lose_a_server(members) {
            true => "",
            false => ", but the cluster cannot lose another server",
        };
        let cause = format!(
            "Server {} is down; the others still have a quorum{margin}",
            join(&names)
        );
        Finding::new(Layer::Store, cause, MEMBERS)
            .keyed(node::down_key(first))
            .all(members.iter().map(describe_member))
    }))
}

/// Servers that share an etcd need no quorum of their own.
pub(super) fn can_lose_a_server(members: &[Value]) -> bool {
    let voters = members.iter().filter(|one| one["voter"] == true);
    let up = voters.clone().filter(|one| one["responsive"] != false);
    match members.iter().all(|one| one["etcd"] == true) {
        true => up.count() > 1,
        false => up.count().saturating_sub(1) * 2 > voters.count(),
    }
}

/// A component of the server that `/readyz` reports as failed.
pub(super) fn stopped(reader: &Reader<'_>, component: &str) -> Outcome {
    let mut failed = failed_checks(readyz(reader)?);
    let found = failed.find(|(name, _)| name.strip_prefix(CHECK_PREFIX) == Some(component));
    Ok(found.map(|(name, reason)| {
        let cause = format!("{} not running: {reason}", title(component));
        Finding::new(node::layer_of(component), cause, STATUS)
            .keyed(node::component_key(component))
            .with(format!("/readyz: [-]{name} failed: {reason}"))
    }))
}

/// Failed or disabled. A replacement may run elsewhere, so this only explains work that was left undone.
pub(super) fn missing(reader: &Reader<'_>, component: &str) -> Option<Finding> {
    let text = readyz(reader).ok()?;
    let listed: Vec<&str> = health_checks(text)
        .filter_map(|(name, _)| name.strip_prefix(CHECK_PREFIX))
        .collect();
    let is_disabled = !listed.is_empty() && !listed.contains(&component);
    if !is_disabled {
        return stopped(reader, component).ok()?;
    }
    let cause = format!(
        "{} not running: it is disabled on this server",
        title(component)
    );
    let finding = Finding::new(node::layer_of(component), cause, STATUS);
    let finding = finding.keyed(node::component_key(component));
    Some(finding.with(format!("/readyz lists no part/{component}")))
}

fn title(component: &str) -> String {
    match component {
        SCHEDULER => "The scheduler is".to_owned(),
        CONTROLLERS => "The controller manager is".to_owned(),
        other => format!("The component {other} is"),
    }
}

/// Where the cause of a refusal lies, the start of its sentence, and what to list next.
#[rustfmt::skip]
fn describe_refusal(refusal: Refusal) -> (Layer, &'static str, &'static str) {
    const WEBHOOK_KINDS: &str = "validatingwebhookconfigurations,mutatingwebhookconfigurations";
    match refusal {
        Refusal::WebhookDown => (Layer::Api, "An admission webhook is down, which blocks", WEBHOOK_KINDS),
        Refusal::WebhookDenied => (Layer::Api, "An admission webhook denies", WEBHOOK_KINDS),
        Refusal::QuotaExceeded => (Layer::Api, "A ResourceQuota is exceeded by", "resourcequota"),
        Refusal::Quota => (Layer::Api, "A ResourceQuota refuses", "resourcequota"),
        Refusal::PodSecurity => (Layer::Api, "Pod Security admission refuses", "namespaces --show-labels"),
        Refusal::AdmissionPolicy => (Layer::Api, "An admission policy denies", "validatingadmissionpolicies,validatingadmissionpolicybindings"),
        Refusal::LimitRange => (Layer::Api, "A LimitRange refuses", "limitrange -o yaml"),
        Refusal::ServiceAccount => (Layer::Config, "A missing ServiceAccount blocks", "serviceaccounts"),
        Refusal::PriorityClass => (Layer::Config, "A missing PriorityClass blocks", "priorityclasses"),
        Refusal::RuntimeClass => (Layer::Config, "A RuntimeClass blocks", "runtimeclasses"),
        Refusal::Claim => (Layer::Storage, "A claim that cannot be created blocks", "pvc"),
        Refusal::Other => (Layer::Api, "The API server refuses", "events"),
    }
}

/// Explains the API server's response to a controller's create.
pub(super) fn refusal(reader: &Reader<'_>, owner: &Value, message: &str) -> Option<Finding> {
    if let Some(finding) = store_error(reader, message) {
        return Some(finding);
    }
    let (refusal, detail) = Refusal::parse(message);
    let (layer, who, list) = describe_refusal(refusal);
    let cause = format!("{who} the Pods of {}: {detail}", owner.name());
    let next = command!(command!("kubectl get").with(list); "-n {}", owner.namespace());
    let finding = Finding::new(layer, cause, next);
    Some(match refusal {
        Refusal::WebhookDown => finding.keyed("webhook"),
        _ => finding,
    })
}

fn webhook_without_backend(reader: &Reader<'_>, _: &Value) -> Outcome {
    let kinds = [
        Kind::MutatingWebhookConfiguration,
        Kind::ValidatingWebhookConfiguration,
    ];
    let configurations = kinds.map(|kind| reader.list_detail(kind, "")).into_iter();
    super::requests::first_finding(
        configurations
            .flatten()
            .map(|one| dead_webhook(reader, one)),
    )
}

fn dead_webhook(reader: &Reader<'_>, configuration: &Value) -> Outcome {
    for webhook in configuration.list("webhooks") {
        if webhook.has("clientConfig.url") && reader.subject.is_some() {
            reader.mark_unchecked(format!("the URL of the webhook {}", webhook.text("name")));
        }
        let service = webhook.at("clientConfig.service");
        let (namespace, name) = (service.text("namespace"), service.text("name"));
        if service.is_null()
            || webhook["failurePolicy"] == "Ignore"
            || !super::service::ready_endpoints(reader, namespace, name)?.is_empty()
        {
            continue;
        }
        let cause = format!(
            "The admission webhook {} is down, so every request that it matches fails: its Service {namespace}/{name} is missing or has no ready Pod",
            webhook.text("name")
        );
        let next = command!("sampan why service/{} -n {}", name, namespace);
        let evidence = format!("Service {namespace}/{name} has no ready endpoint");
        let mut finding = Finding::new(Layer::Api, cause, next).keyed("webhook");
        // A chart installs the webhook together with its Service, before the image is pulled.
        let backend = reader.find(Kind::Service, namespace, name);
        let age = backend.and_then(|backend| reader.age(backend, "metadata.creationTimestamp"));
        if age.is_some_and(|age| age < ROLLOUT_SECONDS) {
            finding = finding.grace(i64::MAX);
        }
        return Ok(Some(finding.with(evidence)));
    }
    Ok(None)
}
