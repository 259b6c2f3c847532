//! The containers of a Pod, init containers first: image, configuration, exits and probes.

use serde_json::Value;

use super::kubectl;
use crate::facts::Query;
use crate::json::{Json, event_time, plain};
use crate::kind::Kind;
use crate::reader::{Need, Outcome, Reader};
use crate::report::{Finding, Layer};

const LOG_LINES: u32 = 10;
/// A restarted container that has run so much longer than it did before has recovered: after one restart, after more.
const RECOVERY_SECONDS: [i64; 2] = [10, 30];
/// The kubelet forgets its back-off after this.
const STABLE_SECONDS: i64 = 600;
const START_SECONDS: i64 = 30;
const HOOK_ERROR: &str = "PostStartHookError";
/// The exit codes after SIGKILL and SIGTERM.
const KILLED: [i64; 2] = [137, 143];

struct Container<'a> {
    pod: &'a Value,
    spec: &'a Value,
    status: &'a Value,
    is_init: bool,
}

pub(super) fn statuses(pod: &Value) -> impl Iterator<Item = &Value> {
    let init = pod.list("status.initContainerStatuses").iter();
    init.chain(pod.list("status.containerStatuses"))
}

fn containers(pod: &Value) -> impl Iterator<Item = Container<'_>> {
    let init = pod
        .list("spec.initContainers")
        .iter()
        .map(|spec| (spec, true));
    let main = pod.list("spec.containers").iter().map(|spec| (spec, false));
    init.chain(main).map(move |(spec, is_init)| Container {
        pod,
        spec,
        status: statuses(pod)
            .find(|one| one["name"] == spec["name"])
            .unwrap_or(&Value::Null),
        is_init,
    })
}

impl<'a> Container<'a> {
    fn title(&self) -> String {
        let kind = if self.is_init {
            "Init container"
        } else {
            "Container"
        };
        format!(
            "{kind} {} of Pod {}",
            self.spec.text("name"),
            self.pod.name()
        )
    }

    fn waiting_reason(&self) -> &'a str {
        self.status.text("state.waiting.reason")
    }

    fn waiting_evidence(&self) -> String {
        let message = self.status.text("state.waiting.message");
        format!("waiting {}: {message}", self.waiting_reason())
    }

    /// Whether it is meant to end: an init container that is no sidecar, or one that is not restarted after success.
    fn runs_once(&self) -> bool {
        match self.spec["restartPolicy"].as_str() {
            Some(policy) => policy != "Always",
            None => self.is_init || self.pod.text("spec.restartPolicy") != "Always",
        }
    }

    /// Its last exit, if that is a problem now. A crash loop also passes through moments of running.
    fn bad_exit(&self, now: i64) -> Option<&'a Value> {
        let (state, last) = (
            &self.status["state"],
            self.status.at("lastState.terminated"),
        );
        if state.has("terminated") {
            let is_sidecar_stop =
                self.is_init && super::pod::is_finished(self.pod) && !self.runs_once();
            let is_success = state.int("terminated.exitCode") == 0 && self.runs_once();
            return (!is_success && !is_sidecar_stop).then(|| &state["terminated"]);
        }
        // A reboot of the node ends containers for an unknown reason.
        let is_reboot = last.text("reason").ends_with("Unknown");
        if last.is_null() || is_reboot {
            return None;
        }
        let Some(started) = state.time("running.startedAt") else {
            return Some(last);
        };
        let times = last.time("finishedAt").zip(last.time("startedAt"));
        let lasted = times.map_or(0, |(end, start)| (end - start).max(0));
        let margin = RECOVERY_SECONDS[usize::from(self.status.int("restartCount") > 1)];
        let probation = if lasted < STABLE_SECONDS {
            lasted + margin
        } else {
            margin
        };
        (now - started < probation).then_some(last)
    }

    fn logs_command(&self, previous: bool) -> String {
        let flag = if previous { " --previous" } else { "" };
        let logs = kubectl("logs", Kind::Pod, self.pod);
        format!("{logs} -c {}{flag}", self.spec.text("name"))
    }

    fn log(&self, reader: &Reader<'_>, previous: bool) -> Vec<String> {
        let query = Query::Log {
            namespace: self.pod.namespace().to_owned(),
            pod: self.pod.name().to_owned(),
            container: self.spec.text("name").to_owned(),
            previous,
            lines: LOG_LINES,
        };
        let text = reader
            .read(query, Need::Detail)
            .ok()
            .and_then(Value::as_str);
        let lines = text.unwrap_or_default().lines();
        lines.map(|line| format!("log: {line}")).collect()
    }

    /// A finding with the exit and the last log lines as its evidence.
    fn exited(&self, reader: &Reader<'_>, exit: &Value, layer: Layer, cause: String) -> Finding {
        let previous = !self.status.has("state.terminated");
        let (reason, code) = (exit.text("reason"), exit.int("exitCode"));
        let restarts = self.status.int("restartCount");
        let message = exit["message"]
            .as_str()
            .map(|text| format!("termination message: {text}"));
        Finding::new(layer, cause, self.logs_command(previous))
            .with(format!(
                "terminated {reason} with exit code {code}; restart count {restarts}"
            ))
            .all(
                self.status
                    .has("state.waiting")
                    .then(|| self.waiting_evidence()),
            )
            .all(message)
            .all(self.log(reader, previous))
    }

    /// The newest event about this container whose message has these words.
    fn event<'r>(&self, reader: &Reader<'r>, reason: &str, words: &str) -> Option<&'r Value> {
        let field = format!("{{{}}}", self.spec.text("name"));
        reader.events(self.pod).into_iter().find(|event| {
            event["reason"] == reason
                && event.text("involvedObject.fieldPath").ends_with(&field)
                && event.text("message").contains(words)
        })
    }

    /// `kind` is `liveness`, `readiness` or `startup`.
    fn probe_failure<'r>(&self, reader: &Reader<'r>, kind: &str) -> Option<&'r Value> {
        // The message capitalizes it.
        self.event(reader, "Unhealthy", &format!("{} probe", &kind[1..]))
    }

    /// After its last failed liveness probe, it runs on and stays ready for its grace period.
    fn is_being_killed(&self, reader: &Reader<'_>) -> bool {
        let killed = self
            .event(reader, "Killing", "failed liveness probe")
            .map(event_time);
        killed >= self.status.time("state.running.startedAt")
            && killed > self.status.time("lastState.terminated.finishedAt")
    }

    fn probe(&self, kind: &str) -> &'a Value {
        &self.spec[format!("{kind}Probe")]
    }

    fn probe_target(&self, kind: &str) -> String {
        let probe = self.probe(kind);
        let port = |handler: &str| plain(&probe[handler]["port"]);
        if probe.has("httpGet") {
            format!(
                "GET {} on port {}",
                probe.text("httpGet.path"),
                port("httpGet")
            )
        } else if probe.has("tcpSocket") {
            format!("TCP port {}", port("tcpSocket"))
        } else if probe.has("grpc") {
            format!("gRPC port {}", port("grpc"))
        } else {
            format!("exec {}", probe.at("exec.command"))
        }
    }
}

/// Words in a failed pull's message, and what they mean.
#[rustfmt::skip]
const PULL_ERRORS: &[(&[&str], &str)] = &[
    (&["no match for platform", "no matching manifest"], "it is not built for this node's architecture"),
    (&["toomanyrequests", "429 too many"], "the registry limits the rate of pulls"),
    (&["repository does not exist"], "it does not exist, or the registry wants a pull secret"),
    (&["unauthorized", "authorization failed", "no basic auth", "403 forbidden", "denied"], "the registry wants credentials from a valid pull secret"),
    (&["not found", "manifest unknown"], "it was not found in the registry"),
    (&["x509", "tls:", "http response to https"], "the registry's TLS is missing or not trusted"),
    (&["dial tcp", "no such host", "timeout", "unreachable"], "the node cannot reach the registry"),
];

pub(super) fn image(reader: &Reader<'_>, pod: &Value) -> Outcome {
    let Some(container) = containers(pod).find(|one| one.waiting_reason().contains("Image")) else {
        return Ok(None);
    };
    let image = container.spec.text("image");
    let event = container.event(reader, "Failed", "Failed to pull image");
    let message = container.status.text("state.waiting.message");
    // The image's own name must not pass for the error.
    let error = format!("{message} {}", event.map_or("", |one| one.text("message")));
    let error = error.replace(image, "").to_lowercase();
    let mut known = PULL_ERRORS.iter();
    let known = known.find(|(words, _)| words.iter().any(|one| error.contains(one)));
    let (why, is_pull) = match container.waiting_reason() {
        "InvalidImageName" => ("its name is invalid", false),
        "ErrImageNeverPull" => ("it is not on the node, and imagePullPolicy is Never", false),
        _ => (known.map_or(message, |(_, why)| why), true),
    };
    let missing = is_pull.then(|| missing_pull_secret(reader, pod)).flatten();
    let finding = match missing {
        Some(secret) => Finding::new(
            Layer::Config,
            format!(
                "The image pull secret {secret} does not exist, and image {image} cannot be pulled: {why}"
            ),
            format!("kubectl get secrets -n {}", pod.namespace()),
        ),
        None => Finding::new(
            Layer::Image,
            format!(
                "Image {image} of Pod {} cannot be pulled: {why}",
                pod.name()
            ),
            kubectl("describe", Kind::Pod, pod),
        ),
    };
    Ok(Some(
        finding.with(container.waiting_evidence()).event(event),
    ))
}

fn missing_pull_secret<'a>(reader: &Reader<'_>, pod: &'a Value) -> Option<&'a str> {
    let secrets = pod.list("spec.imagePullSecrets").iter();
    let mut names = secrets
        .map(|one| one.text("name"))
        .filter(|name| !name.is_empty());
    names.find(
        |name| match reader.lookup((Kind::Secret, pod.namespace(), name), Need::Detail) {
            Ok(secret) => secret.is_none(),
            Err(_) => reader
                .event(pod, &["FailedToRetrieveImagePullSecret"])
                .is_some_and(|event| event.text("message").contains(name)),
        },
    )
}

pub(super) fn configuration(_: &Reader<'_>, pod: &Value) -> Outcome {
    let found = containers(pod).find(|one| one.waiting_reason() == "CreateContainerConfigError");
    Ok(found.map(|container| {
        let message = container.status.text("state.waiting.message");
        let cause = format!("{} cannot be configured: {message}", container.title());
        let next = match message.to_lowercase() {
            text if text.contains("configmap") => {
                format!("kubectl describe configmaps -n {}", pod.namespace())
            }
            text if text.contains("secret") => {
                format!("kubectl describe secrets -n {}", pod.namespace())
            }
            _ => kubectl("describe", Kind::Pod, pod),
        };
        Finding::new(Layer::Config, cause, next).with(container.waiting_evidence())
    }))
}

pub(super) fn cannot_start(reader: &Reader<'_>, pod: &Value) -> Outcome {
    Ok(containers(pod).find_map(|container| {
        let exit = container.bad_exit(reader.facts.now);
        let (reason, message) = match exit.filter(|exit| exit["reason"] == "StartError") {
            Some(exit) => ("StartError", exit.text("message")),
            None if container.waiting_reason() == HOOK_ERROR => return None,
            None if container.waiting_reason().ends_with("Error") => (
                container.waiting_reason(),
                container.status.text("state.waiting.message"),
            ),
            None => return None,
        };
        let detail = message
            .rsplit("container process: ")
            .next()
            .unwrap_or(message);
        let cause = format!("{} cannot start: {detail}", container.title());
        let finding = Finding::new(Layer::Container, cause, kubectl("describe", Kind::Pod, pod));
        Some(finding.with(format!("{reason}: {message}")))
    }))
}

pub(super) fn out_of_memory(reader: &Reader<'_>, pod: &Value) -> Outcome {
    Ok(containers(pod).find_map(|container| {
        let exit = container.bad_exit(reader.facts.now)?;
        if exit["reason"] != "OOMKilled" {
            return None;
        }
        let limits = [container.spec, &pod["spec"]].map(|one| one.text("resources.limits.memory"));
        let why = match limits.iter().find(|limit| !limit.is_empty()) {
            Some(limit) => format!("it needs more than its memory limit of {limit}"),
            None => "it has no memory limit, and the node ran out of memory".to_owned(),
        };
        let cause = format!("{} was OOM-killed: {why}", container.title());
        Some(container.exited(reader, exit, Layer::Container, cause))
    }))
}

pub(super) fn killed_by_probe(reader: &Reader<'_>, pod: &Value) -> Outcome {
    Ok(containers(pod).find_map(|container| {
        let exit = container.bad_exit(reader.facts.now)?;
        ["liveness", "startup"].into_iter().find_map(|kind| {
            let kill = container.event(reader, "Killing", &format!("failed {kind} probe"))?;
            // Repeated events are rate-limited, so an older one counts if the exit looks like a kill too.
            let is_this_run = Some(event_time(kill)) > exit.time("startedAt");
            if !is_this_run && !KILLED.contains(&exit.int("exitCode")) {
                return None;
            }
            let (title, target) = (container.title(), container.probe_target(kind));
            let cause = format!("{title} is killed because it fails its {kind} probe ({target})");
            let finding = container.exited(reader, exit, Layer::Probe, cause);
            Some(
                finding
                    .event(container.probe_failure(reader, kind))
                    .event(Some(kill)),
            )
        })
    }))
}

pub(super) fn killed_by_hook(reader: &Reader<'_>, pod: &Value) -> Outcome {
    let mut hooked = containers(pod).filter(|one| one.spec.has("lifecycle.postStart"));
    Ok(hooked.find_map(|container| {
        let event = container.event(reader, "FailedPostStartHook", "");
        let (title, hook) = (container.title(), container.spec.at("lifecycle.postStart"));
        let cause = format!("{title} is killed because its postStart hook fails");
        let finding = if container.waiting_reason() == HOOK_ERROR {
            Finding::new(Layer::Container, cause, kubectl("describe", Kind::Pod, pod))
                .with(container.waiting_evidence())
        } else {
            let exit = container.bad_exit(reader.facts.now)?;
            let is_this_run = Some(event_time(event?)) >= exit.time("startedAt");
            if !is_this_run && !KILLED.contains(&exit.int("exitCode")) {
                return None;
            }
            container.exited(reader, exit, Layer::Container, cause)
        };
        Some(
            finding
                .event(event)
                .with(format!("lifecycle.postStart: {hook}")),
        )
    }))
}

pub(super) fn exits(reader: &Reader<'_>, pod: &Value) -> Outcome {
    Ok(containers(pod).find_map(|container| {
        let exit = container.bad_exit(reader.facts.now)?;
        let code = exit.int("exitCode");
        let meaning = match code {
            0 => ", although it is meant to keep running",
            126 => " (its command is not executable)",
            127 => " (command not found)",
            137 => " (SIGKILL)",
            139 => " (segmentation fault)",
            143 => " (SIGTERM)",
            _ => "",
        };
        let is_loop = container.status.int("restartCount") > 1
            || container.waiting_reason() == "CrashLoopBackOff";
        let verb = if is_loop {
            "is in a crash loop: it exits"
        } else {
            "exited"
        };
        let mut cause = format!("{} {verb} with code {code}{meaning}", container.title());
        let killers = [
            ("livenessProbe", "liveness probe"),
            ("startupProbe", "startup probe"),
            ("lifecycle.postStart", "postStart hook"),
        ];
        let killers = killers
            .iter()
            .filter(|(field, _)| container.spec.has(field));
        let killers: Vec<&str> = killers.map(|(_, title)| *title).collect();
        if !killers.is_empty() {
            cause =
                reader.unless_events(pod, cause, &format!("a failing {}", killers.join(" or ")));
        }
        Some(container.exited(reader, exit, Layer::Container, cause))
    }))
}

pub(super) fn starting(reader: &Reader<'_>, pod: &Value) -> Outcome {
    let is_awaited = |one: &Container<'_>| match one.is_init && one.runs_once() {
        true => !one.status.has("state.terminated"),
        false => !one.status.has("state.running") && !one.status.has("state.terminated"),
    };
    let mut all = containers(pod);
    // A sidecar that fails its startup probe holds up the rest.
    let is_held = |one: &Container<'_>| {
        !is_awaited(one) && one.status.has("state.running") && one.status["started"] == false
    };
    let Some(container) = all
        .find(|one| is_awaited(one) || is_held(one))
        .filter(is_awaited)
    else {
        return Ok(None);
    };
    let title = container.title();
    if let Some(age) = reader.age(container.status, "state.running.startedAt") {
        let cause = format!("{title} has not finished after {age} s, and the others wait for it");
        let finding = Finding::new(Layer::Container, cause, container.logs_command(false));
        return Ok(Some(
            finding
                .condition(pod.condition("Initialized"))
                .all(container.log(reader, false)),
        ));
    }
    let event = reader.events(pod).into_iter().next();
    let (node, age) = (
        pod.text("spec.nodeName"),
        reader.age(pod, "metadata.creationTimestamp"),
    );
    let (layer, cause) = match event.map(|event| event.text("reason")) {
        Some("Pulling") => (
            Layer::Image,
            format!(
                "Image {} is still being pulled",
                container.spec.text("image")
            ),
        ),
        _ if age < Some(START_SECONDS) => (
            Layer::Node,
            format!("{title} is still starting on node {node}"),
        ),
        _ => (
            Layer::Node,
            format!("{title} has not been started on node {node}"),
        ),
    };
    let others =
        "a missing ConfigMap or Secret, a volume that cannot be mounted or a slow image pull";
    let cause = reader.unless_events(pod, cause, others);
    let finding = Finding::new(layer, cause, kubectl("describe", Kind::Pod, pod));
    Ok(Some(
        finding
            .with(format!("phase {}", pod.text("status.phase")))
            .event(event),
    ))
}

pub(super) fn failing_probe(reader: &Reader<'_>, pod: &Value, kinds: &[&str]) -> Outcome {
    Ok(containers(pod).find_map(|container| {
        let started = container.status.time("state.running.startedAt")?;
        kinds
            .iter()
            .copied()
            .filter(|kind| container.probe(kind).is_object())
            .find_map(|kind| {
                let failure = || {
                    container
                        .probe_failure(reader, kind)
                        .filter(|one| event_time(one) >= started)
                };
                let period = container.probe(kind).int("periodSeconds");
                let fails = match kind {
                    "startup" => container.status["started"] == false,
                    "readiness" => container.status["ready"] == false,
                    _ => {
                        container.is_being_killed(reader)
                            || failure()
                                .is_some_and(|one| reader.facts.now - event_time(one) <= period + 2)
                    }
                };
                fails.then(|| {
                    let verb = if failure().is_some() {
                        "fails"
                    } else {
                        "has not passed"
                    };
                    let (title, target) = (container.title(), container.probe_target(kind));
                    let cause = format!("{title} {verb} its {kind} probe ({target})");
                    Finding::new(Layer::Probe, cause, container.logs_command(false))
                        .event(failure())
                        .condition(pod.condition("Ready"))
                        .all(container.log(reader, false))
                })
            })
    }))
}
