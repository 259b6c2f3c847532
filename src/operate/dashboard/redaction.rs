//! Keeps what containers write, and what they know of Secrets, off the published page and out of the history.
//!
//! Such text reaches the API in messages: termination messages, the runtime's errors, the output of probes and hooks,
//! and the events and conditions of operators. Every object passes [`redact`] before a rule or a view reads it. A
//! message is withheld unless it is listed here as one that Sampan composes itself, so a new kind of message, or a new
//! rule that quotes one, discloses nothing.

use sampan_api::json::Json as _;
use sampan_diagnose::Kind;
use sampan_reasons::kubelet::{
    EXEC_TIMED_OUT, MOUNT_FAILED, PROBE_FAILED, PROBE_STATUS, PULL_FAILED, Probe,
};
use sampan_types::keys;
use serde_json::Value;

const WITHHELD: &str = "(details: sudo sampan why)";
/// Before the message of an event that stands for many.
const COMBINED: &str = "(combined from similar events): ";

/// The components whose events quote no program. Helm's, the manifests' and the autoscaler's do.
#[rustfmt::skip]
const COMPONENTS: &[&str] = &[
    "cronjob-controller", "daemonset-controller", "default-scheduler", "deployment-controller", "dns-controller",
    "failover-controller", "ingress", "issuer", "job-controller", "local-storage", "node-controller",
    "persistentvolume-controller", "replicaset-controller", "replicated-storage", "sampan", "servicelb",
    "statefulset-controller", "taint-eviction-controller", "volume-backup",
];

/// The same among the kubelet's reasons, in events and in the status of Pods.
#[rustfmt::skip]
const KUBELET_REASONS: &[&str] = &[
    "BackOff", "Created", "DeadlineExceeded", "Evicted", "EvictionThresholdMet", "FailedCreatePodSandBox",
    "FailedPostStartHook", "FailedToRetrieveImagePullSecret", "Killing", "NetworkNotReady", "NodeAffinity",
    "NodeNotReady", "NodeNotSchedulable", "NodePorts", "NodeReady", "NodeSchedulable", "OutOfcpu", "OutOfmemory",
    "OutOfpods", "Pulled", "Pulling", "SandboxChanged", "Started", "Starting", "Terminated",
];

/// The conditions of Pods and Nodes that Sampan writes. Others come from operators and problem detectors.
#[rustfmt::skip]
const CONDITIONS: &[&str] = &[
    "ContainersReady", "DiskPressure", "DisruptionTarget", "Initialized", "MemoryPressure", "NetworkUnavailable",
    "NodeCheckFailed", "PIDPressure", "PodNetworkObstructed", "PodResizePending", "PodScheduled", "Ready",
    "MisplacedAtSite", "RemoteNodesReachable",
];

/// How the kubelet's errors about a container or a volume begin if they name only objects, keys and the node's files.
#[rustfmt::skip]
const KUBELET_ERRORS: &[&str] = &[
    "configmap \"", "secret \"", "couldn't find key ", "references non-existent ", "container has runAsNonRoot ",
    "the container runtime (", "there is no device at ", "path \"", "hostPath type check failed: ",
    "the file system of ", "no ClusterTrustBundle matches ", "mount.nfs ",
];
/// How its error about a disk ends.
const NOT_MOUNTED: &str = "but is not mounted; mount it first";

/// A controller's message with one of these goes on with a webhook's words.
const WEBHOOK_ERRORS: [&str; 2] = ["admission webhook", "failed calling webhook"];

/// What remains of a withheld message, so that the rules still recognize the common causes.
#[rustfmt::skip]
const PHRASES: &[&str] = &[
    WEBHOOK_ERRORS[0], WEBHOOK_ERRORS[1], "connection refused", "deadline exceeded", "timed out", "i/o timeout",
    "no such host", "server misbehaving", "unreachable", "exec format error", "permission denied",
    "no space left on device", "no match for platform", "toomanyrequests", "repository does not exist",
    "unauthorized", "authorization failed", "not found", "manifest unknown", "http response to https", "x509",
];

/// Withholds each message of an object that may quote a container or a Secret.
pub(crate) fn redact(kind: Kind, object: &mut Value) {
    if kind == Kind::Event {
        let message = event_message(object);
        if let Some(field) = object.get_mut("message") {
            *field = message.into();
        }
        return;
    }

    let is_own_status = has_own_status(kind, object);
    let Some(status) = object.get_mut("status") else {
        return;
    };
    redact_status(status, "status", &|field, holder| match (kind, field) {
        (Kind::Pod, "status") => KUBELET_REASONS.contains(&holder.text("reason")),
        (Kind::Pod, "waiting") => is_kubelet_error(holder.text("message")),
        (Kind::Pod | Kind::Node, "conditions") => CONDITIONS.contains(&holder.text("type")),
        _ => is_own_status,
    });

    // The response of a notification target follows the first colon.
    if let Some(Value::Object(failures)) = status.get_mut("failures") {
        for failure in failures.values_mut() {
            let summary = failure.as_str().and_then(|text| text.split(": ").next());
            *failure = summary.unwrap_or_default().to_owned().into();
        }
    }
}

/// Whether only Sampan's controllers write the object's status, in their own words.
fn has_own_status(kind: Kind, object: &Value) -> bool {
    match kind {
        Kind::Deployment
        | Kind::ReplicaSet
        | Kind::Job
        | Kind::Namespace
        | Kind::PersistentVolume
        | Kind::ReplicatedVolume => true,
        Kind::Gateway => object.text("spec.gatewayClassName") == "sampan",
        Kind::HTTPRoute | Kind::GRPCRoute | Kind::TLSRoute => {
            let mut parents = object.list("status.parents").iter();
            parents.all(|parent| parent["controllerName"] == keys::GATEWAY)
        }
        _ => false,
    }
}

/// Visits every `message` at any depth. `is_own` gets the object that holds one, and the name of that object's field.
fn redact_status(value: &mut Value, field: &str, is_own: &impl Fn(&str, &Value) -> bool) {
    let message = value.text("message");
    if !message.is_empty() && (!is_own(field, value) || quotes_webhook(message)) {
        value["message"] = withheld(message).into();
    }
    match value {
        Value::Array(items) => {
            for item in items {
                redact_status(item, field, is_own);
            }
        }
        Value::Object(members) => {
            for (name, member) in members {
                redact_status(member, name, is_own);
            }
        }
        _ => {}
    }
}

fn event_message(event: &Value) -> String {
    let (reason, message) = (event.text("reason"), event.text("message"));
    let is_own = match event.text("source.component") {
        "kubelet" if !KUBELET_REASONS.contains(&reason) => return kubelet_failure(reason, message),
        "kubelet" => true,
        component => COMPONENTS.contains(&component),
    };
    if is_own && !quotes_webhook(message) {
        message.to_owned()
    } else {
        withheld(message)
    }
}

/// Keeps the kubelet's own start of a message, by which the rules find it.
fn kubelet_failure(reason: &str, message: &str) -> String {
    let unless_own = |error: &str| {
        if is_kubelet_error(error) {
            error.to_owned()
        } else {
            withheld(error)
        }
    };
    let message = message.strip_prefix(COMBINED).unwrap_or(message);
    let rebuilt = match reason {
        "Unhealthy" => probe_failure(message),
        "FailedMount" => MOUNT_FAILED
            .find(message)
            .map(|[volume, error]| MOUNT_FAILED.format([&volume, &unless_own(error)])),
        "Failed" => match message.strip_prefix("Error: ") {
            Some(error) => Some(format!("Error: {}", unless_own(error))),
            None => PULL_FAILED
                .find(message)
                .filter(|[image, error]| PULL_FAILED.format([image, error]) == message)
                .map(|[image, error]| PULL_FAILED.format([&image, &withheld(error)])),
        },
        _ => None,
    };
    rebuilt.unwrap_or_else(|| withheld(message))
}

fn probe_failure(message: &str) -> Option<String> {
    let mut probes = [Probe::Startup, Probe::Liveness, Probe::Readiness].into_iter();
    let (probe, output) = probes.find_map(|probe| Some((probe, probe.output(message)?)))?;

    let status = PROBE_STATUS.find(output);
    let status = status.and_then(|[code]| code.parse::<http::StatusCode>().ok());
    let output = match status {
        Some(status) => PROBE_STATUS.format([&status.as_u16()]),
        None if EXEC_TIMED_OUT.is_in(output) => EXEC_TIMED_OUT.format([&"it", &"timeoutSecond"]),
        None => withheld(output),
    };
    Some(PROBE_FAILED.format([&probe.title(), &output]))
}

fn is_kubelet_error(error: &str) -> bool {
    let error = error.trim_matches(['[', ']']);
    let is_unmounted = error.starts_with('/') && error.ends_with(NOT_MOUNTED);
    let program = error.split(' ').next().unwrap_or_default();
    let is_of_nfs = program.starts_with('/') && program.ends_with("/mount.nfs");
    is_unmounted || is_of_nfs || KUBELET_ERRORS.iter().any(|start| error.starts_with(start))
}

fn quotes_webhook(message: &str) -> bool {
    WEBHOOK_ERRORS.iter().any(|phrase| message.contains(phrase))
}

/// Stands for a message, and is made of constants only.
fn withheld(message: &str) -> String {
    let message = message.to_lowercase();
    let phrases = PHRASES.iter().filter(|phrase| message.contains(**phrase));
    let phrases = Vec::from_iter(phrases.copied()).join(", ");
    format!("{phrases} {WITHHELD}").trim_start().to_owned()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn redacted(kind: Kind, mut object: Value) -> Value {
        redact(kind, &mut object);
        object
    }

    #[test]
    fn an_event_keeps_only_our_own_words() {
        // The component, the reason, the message, and what remains of it.
        #[rustfmt::skip]
        let rows = [
            ("kubelet", "Unhealthy", "Readiness probe failed: hunter2", "Readiness probe failed: (details"),
            ("kubelet", "Unhealthy", "Liveness probe failed: HTTP probe failed with statuscode: 404", "statuscode: 404"),
            ("kubelet", "Unhealthy", "Liveness probe failed: HTTP probe failed with statuscode: hunter2", "Liveness"),
            ("kubelet", "Unhealthy", "Startup probe failed: Get \"http://a/?hunter2\": Connection refused", "connection refused"),
            ("kubelet", "Unhealthy", "Startup probe failed: command timed out: \"hunter2\" timed out after 1s", "command timed out"),
            ("kubelet", "ProbeWarning", "Probe terminated redirects, Response body: hunter2", WITHHELD),
            ("kubelet", "Failed", "Error: exec: \"hunter2\": executable file not found in $PATH", "Error: not found"),
            ("kubelet", "Failed", "Error: error SubPath `/hunter2` must not be an absolute path", WITHHELD),
            ("kubelet", "Failed", "Error: exec: Failed to pull image \"hunter2\": x", WITHHELD),
            ("kubelet", "Failed", "(combined from similar events): Error: exec: Failed to pull image \"hunter2\": x", WITHHELD),
            ("kubelet", "Failed", "Error: secret \"db\" not found", "Error: secret \"db\" not found"),
            ("kubelet", "Failed", "Failed to pull image \"web\": 401 Unauthorized: hunter2", "image \"web\": unauthorized"),
            ("kubelet", "FailedMount", "MountVolume.SetUp failed for volume \"v\" : -o password=hunter2", "volume \"v\""),
            ("kubelet", "FailedMount", "MountVolume.SetUp failed for volume \"v\" : path \"/a\" does not exist", "path \"/a\""),
            ("kubelet", "FailedMount", "MountVolume.SetUp failed for volume \"v\" : /sbin/mount.nfs failed: nas.lan", "nas.lan"),
            ("kubelet", "OfALaterRelease", "hunter2", WITHHELD),
            ("kubelet", "BackOff", "Back-off restarting failed container", "Back-off restarting"),
            ("job-controller", "FailedCreate", "admission webhook \"a\" denied the request: hunter2", "admission webhook"),
            ("job-controller", "FailedCreate", "exceeded quota: small", "exceeded quota: small"),
            ("helm-controller", "HelmFailed", "hunter2", WITHHELD),
            ("an-operator", "BackOff", "hunter2", WITHHELD),
            ("", "Started", "hunter2", WITHHELD),
        ];
        for (component, reason, message, kept) in rows {
            let event =
                json!({"source": {"component": component}, "reason": reason, "message": message});
            let event = redacted(Kind::Event, event);
            let text = event.text("message");
            assert!(text.contains(kept) && !text.contains("hunter2"), "{text}");
        }
    }

    #[test]
    fn a_status_keeps_only_our_own_words() {
        let foreign = json!({"type": "example.com/Synced", "message": "hunter2"});
        let ready = json!({"type": "Ready", "message": "kept"});
        let container = json!({
            "state": {"waiting": {"reason": "PostStartHookError", "message": "hunter2"}},
            "lastState": {"terminated": {"reason": "Evicted", "type": "Ready", "message": "secret \"hunter2"}},
        });
        let pod = json!({
            "reason": "Evicted", "message": "kept", "conditions": [foreign, ready],
            "containerStatuses": [container], "initContainerStatuses": [container], "ephemeralContainerStatuses": [container],
        });
        let denied = json!({"message": "admission webhook \"a\" denied the request: hunter2"});
        let parent = json!({"controllerName": "example.com/gateway", "conditions": [foreign]});
        for (kind, status, kept) in [
            (Kind::Pod, pod, 2),
            (Kind::Node, json!({"conditions": [foreign, ready]}), 1),
            (Kind::ReplicaSet, json!({"conditions": [denied, ready]}), 1),
            (Kind::HelmChart, json!({"conditions": [foreign, ready]}), 0),
            (Kind::HTTPRoute, json!({"parents": [parent]}), 0),
            (Kind::Service, json!({"a": [{"b": foreign}]}), 0),
            (
                Kind::NotificationState,
                json!({"failures": {"chat": "kept: hunter2"}}),
                1,
            ),
        ] {
            let text = redacted(kind, json!({"status": status})).to_string();
            assert!(!text.contains("hunter2"), "{text}");
            assert_eq!(text.matches("kept").count(), kept, "{text}");
        }
    }
}
