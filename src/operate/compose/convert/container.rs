//! Writes the container of a service.

mod process;

use serde_json::{Value, json};

use super::context::{NamedService, quantity};
use super::health::HealthCheck;
use super::secrets::{self, Environment};
use super::security;
use super::workload::Draft;
use crate::model::{Condition, Hook};
use crate::plan::Container;

const DEFAULT_CPU_PERIOD_MICROS: i64 = 100_000;

/// Returns the container's manifest and its summary, and adds its Secret and annotations to the draft.
pub(super) fn build(service: NamedService, draft: &mut Draft) -> (Value, Container) {
    let name = service.label();
    let mut environment = Environment::new(service);
    let (command, args) = command_line(service, &mut environment);
    let never_pulls = service.pull_policy.as_deref() == Some("never");
    let mut container = json!({
        "name": name,
        "image": pinned_image(service),
        "imagePullPolicy": if never_pulls { "Never" } else { "IfNotPresent" },
        "command": command,
        "args": args,
        "workingDir": service.working_dir,
        "stdin": service.stdin_open.then_some(true),
        "tty": service.tty.then_some(true),
        "resources": resources(service),
        "securityContext": security::of_container(service, draft),
        "volumeMounts": draft.mounts.remove(service.name),
        "lifecycle": {
            "postStart": hook(service, "post_start", &service.post_start, &mut environment),
            "preStop": hook(service, "pre_stop", &service.pre_stop, &mut environment),
        },
    });

    process::annotate(service, draft);

    let check = HealthCheck::of(service, &mut environment);
    match &check {
        Some(check) => check.attach(
            &mut container,
            draft.group.awaits(service, Condition::ServiceHealthy),
        ),
        None if service.image_facts().is_some() => warn_dependents(service),
        None => {}
    }

    let secret_name = format!("{name}-env");
    let data = environment.attach(&secret_name, &mut container);
    if !data.is_empty() {
        draft.supporting.push(secrets::secret(
            service,
            draft.group.object("Secret", &secret_name),
            &data,
        ));
    }

    let summary = Container {
        service: service.name.to_owned(),
        name,
        image: service.image.clone().unwrap_or_default(),
        image_command: service
            .image_facts()
            .and_then(|image| image.command.clone()),
        health_timeout: check.as_ref().map(HealthCheck::deadline),
    };
    (container, summary)
}

/// Returns the image with its digest, so that a failover cannot start an older one that has the same tag.
fn pinned_image(service: NamedService) -> String {
    let name = service.image.clone().unwrap_or_default();
    match service
        .image_facts()
        .and_then(|image| image.digest.as_ref())
    {
        Some(digest) if !name.contains('@') => format!("{name}@{digest}"),
        _ => name,
    }
}

/// Warns the services that wait for the health of one without a check.
fn warn_dependents(service: NamedService) {
    for other in service.context.services() {
        let dependency = other.depends_on.get(service.name);
        if dependency.is_some_and(|dependency| dependency.condition == Condition::ServiceHealthy) {
            other.warn(
                &["depends_on", service.name],
                "that service has no health check",
            );
        }
    }
}

/// Returns `command` and `args`.
fn command_line(
    service: NamedService,
    environment: &mut Environment,
) -> (Vec<String>, Vec<String>) {
    let arguments =
        environment.arguments("command", service.command.as_deref().unwrap_or_default());
    let Some(entrypoint) = &service.entrypoint else {
        if service.command.is_some() && arguments.is_empty() {
            service.warn(&["command"], "it is empty, so the image's CMD applies");
        }
        return (Vec::new(), arguments);
    };
    if !entrypoint.iter().all(String::is_empty) {
        return (environment.arguments("entrypoint", entrypoint), arguments);
    }

    // An empty `command` would bring the image's entrypoint back.
    if arguments.is_empty() {
        service.refuse(&["entrypoint"], "an empty entrypoint needs a `command`");
    }
    (arguments, Vec::new())
}

/// Returns the one handler that runs all hooks of a kind. The kubelet expands nothing in it.
fn hook(
    service: NamedService,
    key: &str,
    hooks: &[Hook],
    environment: &mut Environment,
) -> Option<Value> {
    let mut commands = Vec::new();
    for (index, hook) in hooks.iter().enumerate() {
        let variables = environment.hide(&[key, &index.to_string(), "command"], &hook.command);
        if hooks.len() == 1 && variables.iter().all(Option::is_none) {
            return Some(json!({"exec": {"command": hook.command}}));
        }
        commands.push(secrets::shell_command(&hook.command, &variables));
    }
    if commands.is_empty() {
        return None;
    }
    service.warn(&[key], "these hooks need /bin/sh in the image");
    Some(json!({"exec": {"command": ["/bin/sh", "-c", commands.join(" && ")]}}))
}

fn resources(service: NamedService) -> Value {
    let limits = &service.deploy.resources.limits;
    let reservations = &service.deploy.resources.reservations;
    let millis = |cpus: f64| (cpus * 1000.0).round() as i64;
    let period = service
        .cpu_period
        .filter(|period| *period > 0)
        .unwrap_or(DEFAULT_CPU_PERIOD_MICROS);
    let quota = service
        .cpu_quota
        .map(|quota| quota.saturating_mul(1000) / period);

    let mut resources = json!({});
    let mut set =
        |name: &str, limit: Option<i64>, request: Option<i64>, format: fn(i64) -> String| {
            let limit = limit.filter(|amount| *amount > 0);
            if let Some(limit) = limit {
                resources["limits"][name] = json!(format(limit));
                // Kubernetes would otherwise reserve the whole limit.
                resources["requests"][name] = json!("0");
            }
            if let Some(request) = request.filter(|amount| *amount > 0) {
                resources["requests"][name] = json!(format(request.min(limit.unwrap_or(request))));
            }
        };
    set(
        "cpu",
        limits.cpus.or(service.cpus).map(millis).or(quota),
        reservations.cpus.map(millis),
        cpu_quantity,
    );
    set(
        "memory",
        limits.memory.or(service.mem_limit),
        reservations.memory.or(service.mem_reservation),
        quantity,
    );
    resources
}

fn cpu_quantity(millis: i64) -> String {
    if millis % 1000 == 0 {
        (millis / 1000).to_string()
    } else {
        format!("{millis}m")
    }
}
