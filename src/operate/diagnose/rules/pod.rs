//! A Pod, from its claims to its containers.

use sampan_message::{Command, Untrusted, command};
use sampan_reasons::kubelet::{
    CERTIFICATE_PENDING, Eviction, HOST_PATH_TYPE, KEY_MISSING, MOUNT_FAILED, OBJECT_MISSING,
    PATH_MISSING, Probe, RUNTIME_LACKS, TOKEN_FAILED, TRUST_BUNDLE_MISSING,
};
use serde_json::Value;

use super::{
    claim, container, copies, dns, finalizers, kubectl, logs, node, policy, scheduling, suspects,
    units, workload,
};
use crate::facts::EventField;
use crate::foreign::Sign;
use crate::json::{Json, event_time, join};
use crate::kind::Kind;
use crate::reader::{Check, Need, Outcome, Reader, Rule};
use crate::report::{Finding, Layer, QUICK_SECONDS};
use crate::text::{Text, pod_title, private, text};

pub(super) const EVICTIONS: EventField = ("reason", "Evicted");
const MOUNT_FAILURES: [&str; 3] = ["FailedMount", "FailedAttachVolume", "FailedMapVolume"];
/// A volume whose failure is this much older than that of another has been mounted since.
const MOUNT_RETRY_SECONDS: i64 = 300;
/// How long a repeated warning, and a series of restarts, cast doubt on a Pod that is ready.
const WARNING_SECONDS: i64 = 300;
const RESTART_SECONDS: i64 = 3600;

pub(super) const RULES: &[Rule] = &[
    (Layer::None, |reader, pod| Ok(reader.apply(RUNNING, pod))),
    (Layer::Scheduler, scheduling::misplaced),
    (Layer::Policy, logs::blocked_dependency),
    (Layer::Dns, dns::for_pod),
    (Layer::Dns, logs::bypassed_dns),
    (Layer::Container, container::logs_errors),
    (Layer::Config, suspects::of_running_pod),
    (Layer::Container, container::recurring_exits),
    (Layer::Node, workload::evicted_predecessors),
    (Layer::Policy, policy::without_dns),
    (Layer::None, container::stale_image),
    (Layer::None, unexplained),
];

/// What keeps a Pod from being ready.
pub(super) const RUNNING: &[Rule] = &[(Layer::None, |reader, pod| {
    if pod.text("status.phase") == "Succeeded" && !pod.is_deleting() {
        reader.note(format!("Pod {} has completed", pod.name()));
        return Ok(None);
    }
    Ok(copies::for_pod(reader, pod, reader.apply(UNFINISHED, pod)))
})];

const UNFINISHED: &[Rule] = &[
    (Layer::None, |reader, pod| Ok(reader.apply(ALIVE, pod))),
    (Layer::Probe, |reader, pod| {
        container::failing_probe(reader, pod, &[Probe::Startup, Probe::Readiness])
    }),
    (Layer::Probe, not_ready),
];

/// What keeps a Pod from running, ready or not.
pub(super) const ALIVE: &[Rule] = &[
    (Layer::None, evicted),
    (Layer::Storage, super::behind::data_missing),
    (Layer::Storage, claim::of_pod),
    (Layer::Storage, claim::volume_elsewhere),
    (Layer::Scheduler, scheduling::unschedulable),
    (Layer::Scheduler, scheduling::not_processed),
    (Layer::Node, node_alive),
    (Layer::None, terminating),
    (Layer::Node, disk_full),
    (Layer::Node, outdated_runtime),
    (Layer::Config, missing_volume_source),
    (Layer::Storage, mount),
    (Layer::Config, impossible_limit),
    (Layer::Node, sandbox),
    (Layer::Config, container::configuration),
    (Layer::Image, super::update::older_than_data),
    (Layer::Image, super::lost_digest::of_pod),
    (Layer::Image, container::image),
    (Layer::Container, container::cannot_start),
    (Layer::Container, container::out_of_memory),
    (Layer::Node, |reader, pod| {
        on_pod_network(reader, pod, node::network_obstructed)
    }),
    (Layer::Probe, container::killed_by_probe),
    (Layer::Container, container::killed_by_hook),
    (Layer::Container, container::exits),
    (Layer::Node, |reader, pod| {
        on_node(reader, pod, node::kubelet_unreachable)
    }),
    (Layer::Node, |reader, pod| {
        on_node(reader, pod, node::other_problems)
    }),
    (Layer::Container, container::starting),
    (Layer::Probe, |reader, pod| {
        container::failing_probe(reader, pod, &[Probe::Liveness])
    }),
];

pub(super) fn is_finished(pod: &Value) -> bool {
    ["Succeeded", "Failed"].contains(&pod.text("status.phase"))
}

pub(super) fn is_pending(pod: &Value) -> bool {
    pod.text("status.phase") == "Pending" && !pod.is_deleting()
}

fn describe(pod: &Value) -> Command {
    kubectl("describe", Kind::Pod, pod)
}

/// Applies a rule to the node of a Pod that still needs one.
pub(super) fn on_node(reader: &Reader<'_>, pod: &Value, check: Check) -> Outcome {
    let name = pod.text("spec.nodeName");
    if name.is_empty() || is_finished(pod) {
        return Ok(None);
    }
    let Some(node) = reader.get(Kind::Node, "", name)? else {
        let cause = text!(
            "{} is bound to node {name}, which does not exist",
            pod_title(pod.name())
        );
        let finding = Finding::new(Layer::Node, cause, "kubectl get nodes");
        return Ok(Some(finding.with(format!("spec.nodeName: {name}"))));
    };
    let mut finding = check(reader, node)?;
    if let Some(finding) = &mut finding {
        finding.path.insert(0, crate::Subject::of(Kind::Node, node));
    }
    Ok(finding)
}

/// Why this machine may not reach a Pod that is at another site.
pub(super) fn no_path_to_site(reader: &Reader<'_>, pod: &Value) -> Option<Finding> {
    let node = reader.find(Kind::Node, "", pod.text("spec.nodeName"))?;
    let is_far = !node::is_near(reader, node);
    is_far.then(|| on_pod_network(reader, pod, node::no_path_to_site).ok()?)?
}

/// Like [`on_node`], for a rule that does not concern Pods in the host's network.
pub(super) fn on_pod_network(reader: &Reader<'_>, pod: &Value, check: Check) -> Outcome {
    match pod.at("spec.hostNetwork") == true {
        true => Ok(None),
        false => on_node(reader, pod, check),
    }
}

fn node_alive(reader: &Reader<'_>, pod: &Value) -> Outcome {
    on_node(reader, pod, |reader, node| {
        Ok(reader.apply(node::ALIVE, node))
    })
}

/// A full disk stops no container that already runs.
fn disk_full(reader: &Reader<'_>, pod: &Value) -> Outcome {
    let is_affected = container::statuses(pod).any(|one| {
        let message = one.text("state.waiting.message");
        logs::sign(message) == Some(Sign::NoSpace)
    });
    match is_affected || is_pending(pod) {
        true => on_node(reader, pod, node::disk_full),
        false => Ok(None),
    }
}

/// The kubelet has evicted or rejected the Pod. Its event says so first, while the status shows only a killed container.
fn evicted(reader: &Reader<'_>, pod: &Value) -> Outcome {
    if (pod.is_ready() && !is_finished(pod)) || pod.is_deleting() {
        return Ok(None);
    }
    let has_status = pod.text("status.phase") == "Failed" && !pod.text("status.reason").is_empty();
    let mut events = reader.events_with(EVICTIONS, pod.namespace()).iter();
    let event = events.find(|event| event.at("involvedObject.uid") == pod.at("metadata.uid"));
    let Some(verdict) = has_status.then(|| &pod["status"]).or(event) else {
        return Ok(None);
    };

    let (reason, message) = (verdict.text("reason"), verdict.text("message"));
    let (name, node_name) = (pod.name(), pod.text("spec.nodeName"));
    let status = format!("status {reason}: {message}");
    let eviction = Eviction::parse(message);
    if eviction == Eviction::NodeDisk
        && let Some(node) = reader.find(Kind::Node, "", node_name)
        && let Some(finding) = reader.follow(Kind::Node, &[(Layer::Node, node::disk_full)], node)
    {
        return Ok(Some(finding.with(status)));
    }
    let is_own_limit = reason == "DeadlineExceeded" || eviction == Eviction::OwnStorageLimit;
    let (layer, verb) = match reason {
        _ if is_own_limit => (Layer::Container, "was stopped at its own limit on"),
        "Evicted" => (Layer::Node, "was evicted from"),
        _ => (Layer::Node, "was rejected or stopped by"),
    };
    let cause = text!("{} {verb} node {node_name}: {message}", pod_title(name));
    Ok(Some(Finding::new(layer, cause, describe(pod)).with(status)))
}

fn terminating(reader: &Reader<'_>, pod: &Value) -> Outcome {
    if !pod.is_deleting() {
        return Ok(None);
    }
    let runs = container::statuses(pod).any(|one| one.has("state.running"));
    if let Some(finding) = finalizers(Kind::Pod, pod)?.filter(|_| !runs) {
        return Ok(Some(finding));
    }
    if let Some(finding) = on_node(reader, pod, node::kubelet_unreachable).unwrap_or_default() {
        return Ok(Some(finding));
    }
    // The timestamp is the end of the grace period.
    let (name, late) = (pod.name(), reader.age(pod, "metadata.deletionTimestamp"));
    let finding = match late.unwrap_or_default() {
        late @ ..=0 => {
            let cause = text!(
                "{} is deleted, and its containers have {} s left to stop",
                pod_title(name),
                -late
            );
            Finding::new(Layer::Container, cause, describe(pod))
        }
        late => {
            let cause = text!(
                "{} is deleted, but its kubelet is {late} s late in removing it",
                pod_title(name)
            );
            Finding::new(
                Layer::Node,
                cause,
                node::check_there(pod.text("spec.nodeName")),
            )
        }
    };
    let event = reader.event(
        pod,
        &[
            "FailedKillPod",
            "FailedUnMount",
            "FailedPreStopHook",
            "Killing",
        ],
    );
    Ok(Some(finding.grace(QUICK_SECONDS).event(event)))
}

/// Whether the kubelet has yet to set up the Pod's volumes and sandbox.
fn awaits_sandbox(pod: &Value) -> bool {
    let is_untouched = |status: &Value| {
        ["ContainerCreating", "PodInitializing"].contains(&status.text("state.waiting.reason"))
    };
    !is_finished(pod)
        && pod.holds("PodReadyToStartContainers").is_none()
        && (lacks_sandbox(pod) || container::statuses(pod).all(is_untouched))
}

/// Unlike the states of its containers, this also shows that a Pod has ended with its machine.
pub(super) fn lacks_sandbox(pod: &Value) -> bool {
    !is_finished(pod)
        && pod
            .condition("PodReadyToStartContainers")
            .is_some_and(|condition| condition["status"] == "False")
}

/// Read from the objects, as the kubelet's events may be old or expired.
fn missing_volume_source(reader: &Reader<'_>, pod: &Value) -> Outcome {
    if !awaits_sandbox(pod) {
        return Ok(None);
    }
    let volumes = pod.list("spec.volumes").iter();
    let holders = volumes.flat_map(|one| [one].into_iter().chain(one.list("projected.sources")));
    let sources = holders.flat_map(|one| {
        [
            (Kind::ConfigMap, &one["configMap"]),
            (Kind::Secret, &one["secret"]),
        ]
    });
    for (kind, source) in sources.filter(|(_, one)| one.is_object() && one["optional"] != true) {
        let name = source["secretName"].as_str().unwrap_or(source.text("name"));
        let Ok(object) = reader.lookup((kind, pod.namespace(), name), Need::Detail) else {
            continue;
        };
        let mut keys = source.list("items").iter().map(|item| item.text("key"));
        let problem = match object {
            None => text!(
                "does not exist{}",
                reader.elsewhere(kind, pod.namespace(), name)
            ),
            Some(object) => {
                match keys.find(|key| {
                    object["data"][key].is_null() && object["binaryData"][key].is_null()
                }) {
                    Some(key) => text!("has no key {key}; its keys: {}", keys_of(object)),
                    None => continue,
                }
            }
        };
        let name = Untrusted::new(name);
        let cause = text!(
            "{kind} {name}, which {} mounts, {}",
            pod_title(pod.name()),
            problem
        );
        let next = command!(
            "kubectl get {} -n {}",
            kind.resource().plural,
            pod.namespace()
        );
        let event = reader.event(pod, &["FailedMount"]);
        return Ok(Some(Finding::new(Layer::Config, cause, next).event(event)));
    }
    Ok(None)
}

/// The keys of a ConfigMap or Secret.
pub(super) fn keys_of(object: &Value) -> Text {
    let maps = ["data", "binaryData"]
        .into_iter()
        .filter_map(|field| object[field].as_object());
    private(&join(maps.flat_map(|map| map.keys())))
}

/// The newest warning of a Pod that waits for its sandbox, if it has one of these reasons.
fn setup_failure<'a>(reader: &Reader<'a>, pod: &Value, reasons: &[&str]) -> Option<&'a Value> {
    let events = awaits_sandbox(pod).then(|| reader.events(pod))?;
    let last = events.into_iter().find(|one| one["type"] == "Warning");
    last.filter(|event| reasons.contains(&event.text("reason")))
}

fn mount(reader: &Reader<'_>, pod: &Value) -> Outcome {
    Ok(setup_failure(reader, pod, &MOUNT_FAILURES).map(|event| unmountable(reader, pod, event)))
}

/// Why a Pod cannot mount the volume with one of these names.
pub(super) fn mount_of(reader: &Reader<'_>, pod: &Value, names: &[&str]) -> Option<Finding> {
    let newest = event_time(setup_failure(reader, pod, &MOUNT_FAILURES)?);
    let event = reader.events(pod).into_iter().find(|event| {
        let message = event.text("message");
        // The events of attaching only quote the name.
        let is_named = |name: &&str| {
            MOUNT_FAILED.find(message).map_or_else(
                || message.contains(&format!("{name:?}")),
                |[volume, _]| volume == *name,
            )
        };
        MOUNT_FAILURES.contains(&event.text("reason"))
            && newest - event_time(event) <= MOUNT_RETRY_SECONDS
            && names.iter().any(is_named)
    });
    Some(unmountable(reader, pod, event?))
}

/// The directory of a local or hostPath volume that a failed mount did not find.
fn missing_directory(message: &str) -> Option<&str> {
    let of_host_path = || {
        HOST_PATH_TYPE
            .find(message)
            .filter(|[_, kind]| *kind == "directory")
            .map(|[path, _]| path)
    };
    PATH_MISSING
        .find(message)
        .map(|[path]| path)
        .or_else(of_host_path)
}

fn unmountable(reader: &Reader<'_>, pod: &Value, event: &Value) -> Finding {
    if reader.facts.now - event_time(event) <= MOUNT_RETRY_SECONDS
        && super::maintenance::is_released(reader, pod, event)
    {
        let cause = text!("{} starts again after maintenance", pod_title(pod.name()));
        return Finding::new(Layer::Storage, cause, describe(pod)).grace(i64::MAX);
    }
    let message = event.text("message");
    let error = MOUNT_FAILED.find(message).map_or("", |[_, error]| error);
    if let Some([signer, reason]) = CERTIFICATE_PENDING.find(error.trim_matches(['[', ']'])) {
        let cause = text!(
            "{} waits for a certificate from signer {signer}: {reason}",
            pod_title(pod.name())
        );
        return Finding::new(Layer::Config, cause, certificate_requests(pod)).event(Some(event));
    }
    if TRUST_BUNDLE_MISSING.is_in(error) {
        let cause = text!(
            "{} waits for a trust bundle: {error}",
            pod_title(pod.name())
        );
        let next = "kubectl get clustertrustbundles --show-labels";
        return Finding::new(Layer::Config, cause, next).event(Some(event));
    }

    let is_configuration = matches!(
        OBJECT_MISSING.find(error),
        Some(["configmap" | "secret", _])
    ) || KEY_MISSING.is_in(error)
        || TOKEN_FAILED.is_in(error);
    let layer = if is_configuration {
        Layer::Config
    } else {
        Layer::Storage
    };
    let why = logs::shielded(message);
    let cause = text!(
        "A volume of {} cannot be mounted: {}",
        pod_title(pod.name()),
        why
    );
    let Some(path) = missing_directory(message) else {
        return Finding::new(layer, cause, describe(pod)).event(Some(event));
    };
    // The command only lists it: an empty directory would hide a disk that is merely not mounted.
    let next = command!(
        "sudo ls -ld {}   # on node {}: restore this directory, or mount its disk",
        path,
        pod.text("spec.nodeName")
    );
    let finding = Finding::new(layer, cause, next).event(Some(event));
    copies::for_missing_directory(reader, pod, path, finding)
}

fn certificate_requests(pod: &Value) -> Command {
    command!(
        "kubectl get podcertificaterequests -n {}   # the signer's controller must run, and issue them",
        pod.text("metadata.namespace")
    )
}

fn outdated_runtime(reader: &Reader<'_>, pod: &Value) -> Outcome {
    // Also for a Pod that has run before, as when the runtime was rolled back.
    let event = lacks_sandbox(pod).then(|| reader.event(pod, &["FailedCreatePodSandBox"]));
    let of_sandbox = event.flatten().map(|event| event.text("message"));
    let mut messages = container::statuses(pod)
        .map(|status| status.text("state.waiting.message"))
        .chain(of_sandbox);
    Ok(messages.find_map(|message| RUNTIME_LACKS.find(message)).map(|[runtime, feature, needed]| {
        let (name, node) = (pod.name(), pod.text("spec.nodeName"));
        let cause = text!("{} requests {feature}, which needs at least {needed}; node {node} has {runtime}", pod_title(name));
        let next = command!("sudo sampan upgrade --runtime RELEASE   # on node {}, with a release that carries containerd", node);
        Finding::new(Layer::Node, cause, next)
    }))
}

/// The Pod's cgroup gets the limit too, so the runtime fails as if the node were broken.
fn impossible_limit(reader: &Reader<'_>, pod: &Value) -> Outcome {
    let slip = awaits_sandbox(pod).then(|| units::of_memory_limits(pod));
    Ok(slip.flatten().map(|slip| {
        let cause = text!("{} cannot start: {slip}", pod_title(pod.name()));
        Finding::new(Layer::Config, cause, describe(pod))
            .with(format!("phase {}", pod.text("status.phase")))
            .event(reader.event(pod, &["FailedCreatePodSandBox"]))
    }))
}

fn sandbox(reader: &Reader<'_>, pod: &Value) -> Outcome {
    let reasons = [
        "FailedCreatePodSandBox",
        "NetworkNotReady",
        "FailedPrepareDynamicResources",
    ];
    Ok(setup_failure(reader, pod, &reasons).map(|event| {
        let (name, node) = (pod.name(), pod.text("spec.nodeName"));
        let cause = text!(
            "Node {node} cannot set up {}: {}",
            pod_title(name),
            event.text("message")
        );
        Finding::new(Layer::Node, cause, node::check_there(node)).event(Some(event))
    }))
}

/// The last rule: a Pod that is not ready is never called healthy.
fn not_ready(reader: &Reader<'_>, pod: &Value) -> Outcome {
    let name = pod.name();
    if pod.is_ready() {
        reader.note(format!(
            "Pod {name} is ready on node {}",
            pod.text("spec.nodeName")
        ));
        return Ok(None);
    }
    let gates = pod.list("spec.readinessGates").iter();
    let mut gates = gates.map(|gate| gate.text("conditionType"));
    let in_state = |state: &'static str| {
        let statuses = pod.list("status.containerStatuses").iter();
        statuses
            .filter(|one| one["state"].has(state))
            .map(|one| one.text("name"))
            .collect::<Vec<_>>()
    };
    let (ended, running) = (in_state("terminated"), in_state("running"));
    let (layer, cause) = match gates.find(|gate| pod.holds(gate).is_none()) {
        _ if is_finished(pod) => (Layer::Container, text!("{} has failed", pod_title(name))),
        _ if !ended.is_empty() && !running.is_empty() => (
            Layer::Container,
            text!(
                "{} does not complete: container {} has ended, but {} keeps running; a sidecar belongs in initContainers, with restartPolicy: Always",
                pod_title(name),
                join(ended),
                join(running)
            ),
        ),
        Some(gate) => (
            Layer::Probe,
            text!(
                "{} is not ready: nothing has set its readiness gate {gate}",
                pod_title(name)
            ),
        ),
        None => (
            Layer::Probe,
            text!("{} runs but is not ready yet", pod_title(name)),
        ),
    };
    let mut finding = Finding::new(layer, cause, describe(pod));
    if !is_finished(pod) {
        finding = finding.grace(QUICK_SECONDS);
    }
    Ok(Some(finding.condition(pod.condition("Ready"))))
}

/// Restarts and warnings that no rule has explained.
fn unexplained(reader: &Reader<'_>, pod: &Value) -> Outcome {
    if is_finished(pod) || reader.facts.is_passive {
        return Ok(None);
    }
    let name = pod.name();
    for status in container::statuses(pod) {
        let (last, restarts) = (
            status.at("lastState.terminated"),
            status.int("restartCount"),
        );
        if restarts > 1
            && !container::is_reboot(last)
            && let Some(age @ ..RESTART_SECONDS) = reader.age(last, "finishedAt")
        {
            let (reason, code) = (last.text("reason"), last.int("exitCode"));
            reader.doubt(format!("container {} of Pod {name} has restarted {restarts} times, last {age} s ago ({reason}, exit code {code})", status.text("name")));
        }
    }
    let ready_since = pod
        .condition("Ready")
        .and_then(|one| one.time("lastTransitionTime"));
    let since = ready_since
        .unwrap_or_default()
        .max(reader.facts.now - WARNING_SECONDS);
    let is_current = |event: &&Value| {
        event["type"] == "Warning" && event.int("count") > 1 && event_time(event) > since
    };
    if let Some(event) = reader.events(pod).into_iter().find(is_current) {
        reader.doubt(format!(
            "Pod {name} has the warning {}: {}",
            event.text("reason"),
            event.text("message")
        ));
    }
    Ok(None)
}
