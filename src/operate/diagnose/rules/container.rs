//! The containers of a Pod, init containers first: image, configuration, exits and probes.

use sampan_message::{Command, Untrusted, command};
use sampan_reasons::kubelet::{
    EXEC_TIMED_OUT, PROBE_STATUS, PULL_FAILED, Probe, USING_CACHED_IMAGE,
};
use serde_json::Value;

use super::listening::{self, Listener};
use super::{crun, environment, kubectl, logs, service, suspects};
use crate::facts::Query;
use crate::foreign::{self, Origin, Sign};
use crate::json::{Json, event_time, join, plain};
use crate::kind::Kind;
use crate::reader::{Need, Outcome, Reader};
use crate::report::{Finding, Layer, QUICK_SECONDS, ROLLOUT_SECONDS};
use crate::text::{Text, own, pod_title, private, text};

/// Of the lines that are read, this many last ones count that are no frames of a stack trace.
const LOG_LINES: usize = 10;
const READ_LINES: u32 = 40;
/// A worker that ends with success after this long is meant to be started again.
const MIN_WORK_SECONDS: i64 = 5;
/// A restarted container that has run so much longer than it did before has recovered: after one restart, after more.
const RECOVERY_SECONDS: [i64; 2] = [10, 30];
/// The kubelet forgets its back-off after this.
const STABLE_SECONDS: i64 = 600;
/// An error of a running container counts if it is among this many last lines of its log.
const CURRENT_LINES: usize = 3;
const START_SECONDS: i64 = 30;
/// How long a container may take to become ready. The kubelet itself limits a startup probe.
const READINESS_SECONDS: i64 = 300;
/// Restarts recur from this many on, if a run lasts no longer than this on average.
const RECURRING_RESTARTS: i64 = 3;
const RECURRING_SECONDS: i64 = 86_400;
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

/// Of all containers of a Pod.
pub(super) fn restarts(pod: &Value) -> i64 {
    let counts = statuses(pod).map(|status| status.int("restartCount"));
    counts.fold(0, i64::saturating_add)
}

/// The init containers and the others.
pub(super) fn specs(pod: &Value) -> impl Iterator<Item = &Value> + Clone {
    let main = pod.list("spec.containers").iter();
    main.chain(pod.list("spec.initContainers"))
}

/// A reboot of the node ends containers for an unknown reason.
pub(super) fn is_reboot(exit: &Value) -> bool {
    ["Unknown", "ContainerStatusUnknown"].contains(&exit.text("reason"))
}

fn read_lines<'a>(reader: &Reader<'a>, query: Query) -> Vec<&'a str> {
    let text = reader
        .read(query, Need::Detail)
        .ok()
        .and_then(Value::as_str);
    let lines = text.unwrap_or_default().lines();
    let lines = lines.filter(|line| !line.trim().is_empty() && !foreign::is_stack_frame(line));
    lines.collect()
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
    fn title(&self) -> Text {
        let kind = if self.is_init {
            "Init container"
        } else {
            "Container"
        };
        text!(
            "{kind} {} of {}",
            self.spec.text("name"),
            pod_title(self.pod.name())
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

    /// Whether it was cut off or stopped from outside, and waits for a new sandbox.
    fn has_ended_with_machine(&self) -> bool {
        let exit = self.status.at("state.terminated");
        let was_stopped = !self.runs_once()
            && exit["reason"] != "OOMKilled"
            && (exit["exitCode"] == 0 || KILLED.contains(&exit.int("exitCode")));
        super::pod::lacks_sandbox(self.pod) && exit.is_object() && (is_reboot(exit) || was_stopped)
    }

    /// Its last exit, if that is a problem now. A crash loop also passes through moments of running.
    fn bad_exit(&self, now: i64) -> Option<&'a Value> {
        let (state, last) = (
            &self.status["state"],
            self.status.at("lastState.terminated"),
        );
        if self.has_ended_with_machine() {
            return None;
        }
        if state.has("terminated") {
            let is_sidecar_stop =
                self.is_init && super::pod::is_finished(self.pod) && !self.runs_once();
            let is_success = state.int("terminated.exitCode") == 0 && self.runs_once();
            return (!is_success && !is_sidecar_stop).then(|| &state["terminated"]);
        }
        if last.is_null() || is_reboot(last) {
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

    fn logs_command(&self, previous: bool) -> Command {
        let logs = command!(kubectl("logs", Kind::Pod, self.pod); "-c {}", self.spec.text("name"));
        if previous {
            logs.with("--previous")
        } else {
            logs
        }
    }

    fn log<'r>(&self, reader: &Reader<'r>, previous: bool) -> Vec<&'r str> {
        let query = Query::Log {
            namespace: self.pod.namespace().to_owned(),
            pod: self.pod.name().to_owned(),
            container: self.spec.text("name").to_owned(),
            previous,
            lines: READ_LINES,
        };
        let mut lines = read_lines(reader, query);
        lines.split_off(lines.len().saturating_sub(LOG_LINES))
    }

    /// Adds the last log lines as evidence, and what they explain.
    fn with_log(&self, reader: &Reader<'_>, previous: bool, finding: Finding) -> Finding {
        let mut lines = self.log(reader, previous);
        lines.dedup();
        let finding = finding.all(lines.iter().map(|line| format!("log: {line}")));
        logs::explain(reader, self.pod, self.spec, &lines, finding)
    }

    /// A finding with the exit and the last log lines as its evidence.
    fn exited(
        &self,
        reader: &Reader<'_>,
        exit: &Value,
        layer: Layer,
        cause: impl Into<Text>,
    ) -> Finding {
        let previous = !self.status.has("state.terminated");
        let (reason, code) = (exit.text("reason"), exit.int("exitCode"));
        let restarts = self.status.int("restartCount");
        let message = exit["message"]
            .as_str()
            .map(|text| format!("termination message: {text}"));
        let mut finding = Finding::new(layer, cause, self.logs_command(previous))
            .with(format!(
                "terminated {reason} with exit code {code}; restart count {restarts}"
            ))
            .all(
                self.status
                    .has("state.waiting")
                    .then(|| self.waiting_evidence()),
            )
            .all(message);
        // While it waits for its restart, the run that has failed is still the latest.
        let previous = self.status.has("state.running");
        let lines = self.log(reader, previous);
        // The last log lines of a killed program are unrelated to the cause.
        if reason == "OOMKilled" {
            return finding.all(lines.iter().map(|line| format!("log: {line}")));
        }
        if layer == Layer::Container && lines.iter().all(|line| logs::sign(line).is_none()) {
            let quote = |line: &&str| logs::quoting("; its last log line:", line);
            finding.cause.extend(lines.last().map(quote));
        }
        self.with_log(reader, previous, finding)
    }

    /// The newest event about this container whose message is accepted.
    fn event<'r>(
        &self,
        reader: &Reader<'r>,
        reason: &str,
        accepts: impl Fn(&str) -> bool,
    ) -> Option<&'r Value> {
        let field = format!("{{{}}}", self.spec.text("name"));
        reader.events(self.pod).into_iter().find(|event| {
            event["reason"] == reason
                && event.text("involvedObject.fieldPath").ends_with(&field)
                && accepts(event.text("message"))
        })
    }

    fn probe_failure<'r>(&self, reader: &Reader<'r>, kind: Probe) -> Option<&'r Value> {
        self.event(reader, "Unhealthy", |message| {
            kind.output(message).is_some()
        })
    }

    /// Why a probe fails, to be appended to a cause.
    fn probe_detail(&self, reader: &Reader<'_>, kind: Probe) -> Text {
        let Some(output) = self
            .probe_failure(reader, kind)
            .and_then(|event| kind.output(event.text("message")))
        else {
            return Text::default();
        };
        let probe = self.probe(kind);
        let target = ["httpGet", "tcpSocket", "grpc"]
            .iter()
            .map(|handler| &probe[*handler]["port"])
            .find(|port| !port.is_null());
        let Some(target) = target else {
            if EXEC_TIMED_OUT.is_in(output) {
                return ": its command hangs, or needs more than timeoutSeconds".into();
            }
            return logs::quoting(":", output);
        };
        let declared: Vec<i64> = self
            .spec
            .list("ports")
            .iter()
            .map(|port| port.int("containerPort"))
            .collect();
        let number = service::resolve_port(self.pod, target, "TCP");
        let status = PROBE_STATUS.find(output).map(|[status]| status);
        let failure = foreign::recognize(Origin::Connection, output);
        let log = match failure {
            Some((Sign::Refused, _)) => self.log(reader, false),
            _ => Vec::new(),
        };
        if let (Some((Sign::Refused, why)), Some(number)) = (failure, number)
            && let Some(listener) = listening::find(reader, self.pod, self.spec, &log, number)
        {
            return text!(": {why}; {}", listener.describe());
        }
        let has = |origin, line| foreign::recognize(origin, line).is_some();
        let progress = log
            .last()
            .filter(|line| has(Origin::Starting, **line) && !has(Origin::ErrorLine, **line));
        let progress = progress.map(|line| logs::quoting(" in", line));
        let progress =
            progress.map(|line| text!("its log shows progress{}, so it is still starting", line));
        match (status, failure) {
            _ if number.is_none() => ": the container has no port of that name".into(),
            (Some("404"), _) => {
                ": the application responds with 404, so the probe's path is wrong".into()
            }
            (Some(status @ ("401" | "403")), _) => {
                text!(": the application responds with {status}, so that path needs credentials")
            }
            (Some("400"), _) => ": the application responds with 400; a probe sends the Pod's address as its Host and speaks plain HTTP, unless httpHeaders or scheme say otherwise".into(),
            (Some(status), _) => text!(": the application responds with {status}"),
            (_, Some((Sign::Refused, why)))
                if !declared.is_empty()
                    && number.is_some_and(|number| !declared.contains(&number)) =>
            {
                text!(
                    ": {why}, and the container declares port {}",
                    join(declared)
                )
            }
            (_, Some((Sign::Refused, why))) if kind == Probe::Readiness => text!(
                ": {why}; {}",
                progress.unwrap_or_else(|| "the port is wrong, or the program listens on 127.0.0.1 only or is still starting".into())
            ),
            (_, Some((Sign::Refused, why))) => {
                let allowed = probe.int("initialDelaySeconds")
                    + probe.int("periodSeconds") * probe.int("failureThreshold");
                let remedy = if kind == Probe::Startup {
                    "a higher failureThreshold"
                } else {
                    "a startupProbe or a longer initialDelaySeconds"
                };
                let rest = progress.map_or_else(
                    || ", otherwise the port is wrong or bound to 127.0.0.1".into(),
                    |progress| text!(": {}", progress),
                );
                text!(": {why} within the {allowed} s that the probe allows; a slow start needs {remedy}{}", rest)
            }
            (_, Some((_, why))) => match self.spec.text("resources.limits.cpu") {
                "" => text!(": {why}"),
                limit => text!(": {why}; its CPU limit of {limit} may throttle it"),
            },
            (None, None) => logs::quoting(":", output),
        }
    }

    /// After its last failed liveness probe, it runs on and stays ready for its grace period.
    fn is_being_killed(&self, reader: &Reader<'_>) -> bool {
        let killed = self
            .event(reader, "Killing", |message| {
                Probe::Liveness.has_killed(message)
            })
            .map(event_time);
        killed >= self.status.time("state.running.startedAt")
            && killed > self.status.time("lastState.terminated.finishedAt")
    }

    fn probe(&self, kind: Probe) -> &'a Value {
        &self.spec[format!("{}Probe", kind.name())]
    }

    fn probe_target(&self, kind: Probe) -> Text {
        let probe = self.probe(kind);
        let port = |handler: &str| plain(&probe[handler]["port"]);
        if probe.has("httpGet") {
            // A query or a command may hold a password.
            let path = match probe.text("httpGet.path").split_once('?') {
                Some((path, query)) => text!("{}?{}", Untrusted::new(path), private(query)),
                None => text!("{}", Untrusted::new(probe.text("httpGet.path"))),
            };
            text!("GET {} on port {}", path, port("httpGet"))
        } else if probe.has("tcpSocket") {
            text!("TCP port {}", port("tcpSocket"))
        } else if probe.has("grpc") {
            text!("gRPC port {}", port("grpc"))
        } else {
            text!("exec{}", private(&format!(" {}", probe.at("exec.command"))))
        }
    }
}

pub(super) fn image(reader: &Reader<'_>, pod: &Value) -> Outcome {
    let Some(container) = containers(pod).find(|one| one.waiting_reason().contains("Image")) else {
        return Ok(None);
    };
    let image = container.spec.text("image");
    let event = container.event(reader, "Failed", |message| PULL_FAILED.is_in(message));
    let message = container.status.text("state.waiting.message");
    let pulled = event.and_then(|one| PULL_FAILED.find(one.text("message")));
    // The image's own name must not pass for the error.
    let error = format!("{message} {}", pulled.map_or("", |[_, error]| error));
    let known = foreign::recognize(Origin::ImagePull, &error.replace(image, ""));
    let (why, is_pull) = match container.waiting_reason() {
        "InvalidImageName" => ("its name is invalid".into(), false),
        "ErrImageNeverPull" => (
            "it is not on the node, and imagePullPolicy is Never".into(),
            false,
        ),
        _ => (
            known.map_or_else(|| message.into(), |(_, why)| own(why)),
            true,
        ),
    };
    let missing = is_pull.then(|| missing_pull_secret(reader, pod)).flatten();
    let image = Untrusted::new(image);
    let finding = match missing.map(Untrusted::new) {
        Some(secret) => Finding::new(
            Layer::Config,
            text!(
                "The image pull secret {secret} does not exist, and image {image} cannot be pulled: {}",
                why
            ),
            command!("kubectl get secrets -n {}", pod.namespace()),
        ),
        None => Finding::new(
            Layer::Image,
            text!(
                "Image {image} of {} cannot be pulled: {}{}",
                pod_title(pod.name()),
                why,
                imported(reader, &container)
            ),
            kubectl("describe", Kind::Pod, pod),
        ),
    };
    Ok(Some(
        finding.with(container.waiting_evidence()).event(event),
    ))
}

/// Casts doubt on a container that last started from the cache instead of its registry: its tag may have moved since.
pub(super) fn stale_image(reader: &Reader<'_>, pod: &Value) -> Outcome {
    if reader.facts.is_passive {
        return Ok(None);
    }
    for container in containers(pod) {
        let image = container.spec.text("image");
        // A digest names one version.
        if !container.status.has("state.running") || image.contains('@') {
            continue;
        }
        let Some(fallback) = container.event(reader, USING_CACHED_IMAGE, |_| true) else {
            continue;
        };
        let pulled = container.event(reader, "Pulled", |message| {
            !message.contains("already present")
        });
        if pulled.is_none_or(|pulled| event_time(pulled) < event_time(fallback)) {
            reader.doubt(format!(
                "container {} of Pod {} may run an outdated {image}: {}",
                container.spec.text("name"),
                pod.name(),
                fallback.text("message")
            ));
        }
    }
    Ok(None)
}

/// A remark about an image that was imported instead of pushed, or nothing.
fn imported(reader: &Reader<'_>, container: &Container<'_>) -> String {
    let image = container.spec.text("image");
    let spellings = [format!("/{image}"), format!("/{image}:latest")];
    let has_image = |node: &&Value| {
        let mut names = node
            .list("status.images")
            .iter()
            .flat_map(|one| one.list("names"));
        names.any(|name| {
            spellings
                .iter()
                .any(|one| format!("/{}", plain(name)).ends_with(one))
        })
    };
    let nodes: Vec<&str> = reader
        .list_detail(Kind::Node, "")
        .iter()
        .filter(has_image)
        .map(Json::name)
        .collect();
    match nodes.contains(&container.pod.text("spec.nodeName")) {
        true if container.spec["imagePullPolicy"] == "Always" => {
            "; the node has it, but imagePullPolicy is Always (the default for :latest)".to_owned()
        }
        false if !nodes.is_empty() => format!("; it is only on node {}", join(nodes)),
        _ => String::new(),
    }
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

/// The first ConfigMap, Secret or key that a container's environment needs and lacks.
fn missing_variable(reader: &Reader<'_>, container: &Container<'_>) -> Option<(Kind, Text)> {
    let namespace = container.pod.namespace();
    let all = environment::references(container.spec);
    let mut references = all.filter(|(_, reference)| reference["optional"] != true);
    references.find_map(|(kind, reference)| {
        let (name, key) = (reference.text("name"), reference.text("key"));
        match reader.lookup((kind, namespace, name), Need::Detail).ok()? {
            None => Some((kind, reader.elsewhere(kind, namespace, name).into())),
            Some(object) if !key.is_empty() && object["data"][key].is_null() => Some((
                kind,
                text!(
                    "; the keys of {kind} {name}: {}",
                    super::pod::keys_of(object)
                ),
            )),
            Some(_) => None,
        }
    })
}

pub(super) fn configuration(reader: &Reader<'_>, pod: &Value) -> Outcome {
    let found = containers(pod).find(|one| one.waiting_reason() == "CreateContainerConfigError");
    Ok(found.map(|container| {
        let message = logs::shielded(container.status.text("state.waiting.message"));
        let (next, hint) = match missing_variable(reader, &container) {
            Some((kind, hint)) => (
                command!(
                    "kubectl describe {} -n {}",
                    kind.resource().plural,
                    pod.namespace()
                ),
                hint,
            ),
            None => (kubectl("describe", Kind::Pod, pod), Text::default()),
        };
        let cause = text!(
            "{} cannot be configured: {}{}",
            container.title(),
            message,
            hint
        );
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
        let detail = foreign::RUNTIME_PREFIXES
            .iter()
            .find_map(|prefix| Some(message.rsplit_once(prefix)?.1))
            .unwrap_or(message);
        // The runtime quotes the command, or a variable.
        let mut cause = text!("{} cannot start: {}", container.title(), private(detail));
        if ["StartError", "RunContainerError"].contains(&reason) {
            cause.extend(crun::in_start_error(pod, detail));
        }
        let finding = Finding::new(Layer::Container, cause, kubectl("describe", Kind::Pod, pod));
        let finding = finding.with(format!("{reason}: {message}"));
        Some(match logs::sign(detail) {
            Some(Sign::WrongArchitecture | Sign::PermissionDenied) => {
                logs::explain(reader, pod, container.spec, &[detail], finding)
            }
            _ => suspects::add(reader, pod, container.spec, &[detail], false, finding),
        })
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
        let cause = text!("{} was OOM-killed: {why}", container.title());
        Some(container.exited(reader, exit, Layer::Container, cause))
    }))
}

pub(super) fn killed_by_probe(reader: &Reader<'_>, pod: &Value) -> Outcome {
    Ok(containers(pod).find_map(|container| {
        let exit = container.bad_exit(reader.facts.now)?;
        [Probe::Liveness, Probe::Startup]
            .into_iter()
            .find_map(|kind| {
                let kill =
                    container.event(reader, "Killing", |message| kind.has_killed(message))?;
                // Repeated events are rate-limited, so an older one counts if the exit looks like a kill too.
                let is_this_run = Some(event_time(kill)) > exit.time("startedAt");
                if !is_this_run && !KILLED.contains(&exit.int("exitCode")) {
                    return None;
                }
                let (title, target) = (container.title(), container.probe_target(kind));
                let cause = text!(
                    "{} is killed because it fails its {} probe ({}){}",
                    title,
                    kind.name(),
                    target,
                    container.probe_detail(reader, kind)
                );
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
        let event = container.event(reader, "FailedPostStartHook", |_| true);
        let (title, hook) = (container.title(), container.spec.at("lifecycle.postStart"));
        let cause = text!("{} is killed because its postStart hook fails", title);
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
    let findings = containers(pod).filter_map(|container| {
        let exit = container.bad_exit(reader.facts.now)?;
        let code = exit.int("exitCode");
        let meaning = match code {
            0 => ", although it is meant to keep running".to_owned(),
            _ => foreign::exit_meaning(code),
        };
        let is_loop = container.status.int("restartCount") > 1
            || container.waiting_reason() == "CrashLoopBackOff";
        let verb = if is_loop {
            "is in a crash loop: it exits"
        } else {
            "exited"
        };
        let mut cause = text!("{} {verb} with code {code}{meaning}", container.title());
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
        let mut finding = container.exited(reader, exit, Layer::Container, cause);
        let log = container.log(reader, container.status.has("state.running"));
        if finding.listing.is_symptom && is_end_of_work(reader, pod, exit) {
            finding.cause = text!("{} ends its work and is started again", container.title());
            finding = finding.intended();
        }
        finding.listing.is_symptom &= foreign::failure_in(&log).is_none();
        Some(finding)
    });
    Ok(findings.min_by_key(|finding| finding.listing.is_intended))
}

/// Whether a container has worked for a while and succeeded, in a Pod that no client misses until its restart.
fn is_end_of_work(reader: &Reader<'_>, pod: &Value, exit: &Value) -> bool {
    let times = exit.time("finishedAt").zip(exit.time("startedAt"));
    let mut services = reader.list_detail(Kind::Service, pod.namespace()).iter();
    exit.int("exitCode") == 0
        && times.is_some_and(|(end, start)| end - start >= MIN_WORK_SECONDS)
        && !services.any(|object| service::selects_pod(object, pod))
        && !service::declared_ports(pod).any(|port| port.has("hostPort"))
        && pod.at("spec.hostNetwork") != true
}

/// A container that fails after hours, again and again. It counts until it has run twice as long as it did before.
pub(super) fn recurring_exits(reader: &Reader<'_>, pod: &Value) -> Outcome {
    Ok(containers(pod).find_map(|container| {
        let exit = container.status.at("lastState.terminated");
        let restarts = container.status.int("restartCount");
        let uptime = reader.age(container.status, "state.running.startedAt")?;
        let ended = exit.time("finishedAt")?;
        let lasted = ended - exit.time("startedAt")?;
        let lifetime = ended - pod.time("status.startTime")?;

        // Restarts while the Pod was new, as when it waited for its database, take no time.
        let is_recurring = restarts >= RECURRING_RESTARTS
            && lasted >= STABLE_SECONDS
            && lifetime - lasted >= lasted / 2
            && lifetime / restarts <= RECURRING_SECONDS;
        let code = exit.int("exitCode");
        if !is_recurring || uptime >= 2 * lasted || code == 0 || is_reboot(exit) {
            return None;
        }
        let how = match (
            exit.text("reason"),
            container.spec.text("resources.limits.memory"),
        ) {
            ("OOMKilled", "") => "was OOM-killed".to_owned(),
            ("OOMKilled", limit) => format!("was OOM-killed at its memory limit of {limit}"),
            _ => format!("exited with code {code}{}", foreign::exit_meaning(code)),
        };
        let cause = text!(
            "{} has restarted {restarts} times in {} h; the last time it {how} after {} min",
            container.title(),
            (lifetime + 3599) / 3600,
            lasted / 60
        );
        Some(
            container
                .exited(reader, exit, Layer::Container, cause)
                .warning(),
        )
    }))
}

pub(super) fn starting(reader: &Reader<'_>, pod: &Value) -> Outcome {
    let is_awaited = |one: &Container<'_>| match one.is_init && one.runs_once() {
        _ if one.has_ended_with_machine() => true,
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
        let cause = text!(
            "{} has not finished after {age} s, and the others wait for it",
            title
        );
        let finding = Finding::new(Layer::Container, cause, container.logs_command(false));
        return Ok(Some(
            container.with_log(
                reader,
                false,
                finding
                    .grace(ROLLOUT_SECONDS)
                    .condition(pod.condition("Initialized")),
            ),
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
            text!(
                "Image {} is still being pulled",
                container.spec.text("image")
            ),
        ),
        _ if age < Some(START_SECONDS) => (
            Layer::Node,
            text!("{} is still starting on node {node}", title),
        ),
        _ => (
            Layer::Node,
            text!("{} has not been started on node {node}", title),
        ),
    };
    let others =
        "a missing ConfigMap or Secret, a volume that cannot be mounted or a slow image pull";
    let cause = reader.unless_events(pod, cause, others);
    let finding = Finding::new(layer, cause, kubectl("describe", Kind::Pod, pod));
    Ok(Some(
        finding
            .grace(if layer == Layer::Image {
                ROLLOUT_SECONDS
            } else {
                QUICK_SECONDS
            })
            .with(format!("phase {}", pod.text("status.phase")))
            .event(event),
    ))
}

pub(super) fn failing_probe(reader: &Reader<'_>, pod: &Value, kinds: &[Probe]) -> Outcome {
    Ok(containers(pod).find_map(|container| {
        let started = container.status.time("state.running.startedAt")?;
        kinds
            .iter()
            .copied()
            .filter(|kind| container.probe(*kind).is_object())
            .find_map(|kind| {
                let failure = || {
                    container
                        .probe_failure(reader, kind)
                        .filter(|one| event_time(one) >= started)
                };
                let period = container.probe(kind).int("periodSeconds");
                let fails = match kind {
                    Probe::Startup => container.status["started"] == false,
                    Probe::Readiness => container.status["ready"] == false,
                    Probe::Liveness => {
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
                    let detail = failure()
                        .map(|_| container.probe_detail(reader, kind))
                        .unwrap_or_default();
                    let cause = text!(
                        "{} {verb} its {} probe ({}){}",
                        title,
                        kind.name(),
                        target,
                        detail
                    );
                    let mut finding =
                        Finding::new(Layer::Probe, cause, container.logs_command(false));
                    // An application that is starting does not respond with a client error.
                    let status = failure().and_then(|one| PROBE_STATUS.find(one.text("message")));
                    if !status.is_some_and(|[status]| status.starts_with('4')) {
                        let delay = container.probe(kind).int("initialDelaySeconds");
                        finding = finding.grace(match kind {
                            Probe::Startup => i64::MAX,
                            _ => READINESS_SECONDS + delay,
                        });
                    }
                    container.with_log(
                        reader,
                        false,
                        finding.event(failure()).condition(pod.condition("Ready")),
                    )
                })
            })
    }))
}

/// The container that declares a port, or else the first.
fn serving(pod: &Value, port: i64) -> Option<Container<'_>> {
    let main = containers(pod).filter(|container| !container.is_init);
    main.min_by_key(|container| {
        let mut ports = container.spec.list("ports").iter();
        !ports.any(|entry| entry["containerPort"] == port)
    })
}

/// The spec of the container that declares a port, or else of the first.
pub(super) fn serving_spec(pod: &Value, port: i64) -> Option<&Value> {
    serving(pod, port).map(|container| container.spec)
}

/// Where a Pod listens that refuses connections on this port.
pub(super) fn listener(reader: &Reader<'_>, pod: &Value, port: i64) -> Option<Listener> {
    let container = serving(pod, port)?;
    let log = container.log(reader, false);
    listening::find(reader, pod, container.spec, &log, port)
}

/// Adds the log of the container behind a port to a finding about its responses.
pub(super) fn with_log(
    reader: &Reader<'_>,
    pod: &Value,
    port: i64,
    mut finding: Finding,
) -> Finding {
    let Some(container) = serving(pod, port) else {
        return finding;
    };
    finding.next = container.logs_command(false);
    if !logs_known_error(reader, pod, port) {
        let lines = container.log(reader, false);
        let error = lines
            .iter()
            .rev()
            .find(|line| foreign::recognize(Origin::ErrorLine, line).is_some());
        finding
            .cause
            .extend(error.map(|line| logs::quoting("; its log has", line)));
    }
    container.with_log(reader, false, finding)
}

/// Whether [`with_log`] will add an explanation.
pub(super) fn logs_known_error(reader: &Reader<'_>, pod: &Value, port: i64) -> bool {
    let lines = serving(pod, port).map(|container| container.log(reader, false));
    lines.is_some_and(|lines| lines.into_iter().any(|line| logs::sign(line).is_some()))
}

/// A container that runs and is ready, but keeps logging a known error. A single one only casts doubt.
pub(super) fn logs_errors(reader: &Reader<'_>, pod: &Value) -> Outcome {
    let mut running =
        containers(pod).filter(|one| one.status.has("state.running") && reader.take_log());
    Ok(running.find_map(|container| {
        let query = Query::RecentLog {
            namespace: pod.namespace().to_owned(),
            pod: pod.name().to_owned(),
            container: container.spec.text("name").to_owned(),
        };
        let lines = read_lines(reader, query);
        let (line, sign) = lines
            .iter()
            .rev()
            .take(CURRENT_LINES)
            .find_map(|line| Some((*line, logs::sign(line)?)))?;
        let title = container.title();
        if sign != Sign::Forbidden
            && lines
                .iter()
                .filter(|line| logs::sign(line) == Some(sign))
                .count()
                < 2
        {
            reader.doubt(text!(
                "the log of {}/{} has {}",
                pod.name(),
                container.spec.text("name"),
                logs::quoted(line)
            ));
            return None;
        }
        let finding = Finding::new(
            Layer::Container,
            text!("{} runs, but logs errors", title),
            container.logs_command(false),
        );
        Some(logs::explain(
            reader,
            pod,
            container.spec,
            &[line],
            finding.with(format!("log: {line}")),
        ))
    }))
}
