//! Users, privileges, sysctls and Linux namespaces.

use std::collections::BTreeMap;

use sampan_kubelet::docker;
use sampan_types::keys;
use serde_json::{Value, json};

use super::context::NamedService;
use super::groups::Group;
use super::workload::Draft;
use crate::model::Service;

/// Whose PID or IPC namespace a Pod's containers use.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Sharing {
    Private,
    Pod,
    Host,
}

/// Returns a container's security context. Names, which only the image can resolve, go into annotations.
pub(super) fn of_container(service: NamedService, draft: &mut Draft) -> Value {
    let capabilities = |names: &[String]| {
        Vec::from_iter(names.iter().map(|name| {
            name.to_ascii_uppercase()
                .trim_start_matches("CAP_")
                .to_owned()
        }))
    };
    let added = capabilities(&service.cap_add);
    let mut context = json!({
        "privileged": service.privileged.then_some(true),
        "readOnlyRootFilesystem": service.read_only.then_some(true),
        "capabilities": {"add": added, "drop": capabilities(&service.cap_drop)},
    });
    for (index, option) in service.security_opt.iter().enumerate() {
        apply_option(
            service,
            &["security_opt", &index.to_string()],
            option,
            &mut context,
        );
    }

    let mut annotate = |key, annotation, name: &str| {
        if name.contains(|character: char| ",=".contains(character) || character.is_whitespace()) {
            service.refuse(&[key], "expected a name or a number");
        }
        draft.annotate(annotation, format!("{}={name}", service.label()));
    };
    for group in &service.group_add {
        annotate("group_add", keys::DOCKER_GROUP_ADD, group);
    }

    // Unset variables in `${UID}:${GID}` leave a part empty, which Docker reads as root or the user's own group.
    if let Some(user) = service.user.as_deref().filter(|user| !user.is_empty()) {
        let (name, group) = user.split_once(':').unwrap_or((user, ""));
        let name = if name.is_empty() { "0" } else { name };
        let id = |text: &str| text.parse::<i32>().ok().filter(|id| *id >= 0);
        if id(name).is_some() && (group.is_empty() || id(group).is_some()) {
            context["runAsUser"] = json!(id(name));
            context["runAsGroup"] = json!(id(group));
        } else {
            annotate(
                "user",
                keys::DOCKER_USER,
                format!("{name}:{group}").trim_end_matches(':'),
            );
        }
    }
    context
}

fn apply_option(service: NamedService, key: &[&str], option: &str, context: &mut Value) {
    let (name, value) = option.split_once([':', '=']).unwrap_or((option, "true"));
    match (name, value.trim()) {
        ("no-new-privileges", "false")
        | ("seccomp", "builtin")
        | ("apparmor", "docker-default") => {}
        ("no-new-privileges", "true") if service.privileged => {
            service.refuse(
                key,
                "no-new-privileges cannot be enforced on a privileged container",
            );
        }
        ("no-new-privileges", "true") => context["allowPrivilegeEscalation"] = json!(false),
        ("seccomp", "unconfined") => context["seccompProfile"] = json!({"type": "Unconfined"}),
        ("apparmor", "unconfined") => context["appArmorProfile"] = json!({"type": "Unconfined"}),
        ("apparmor", profile) => {
            context["appArmorProfile"] = json!({"type": "Localhost", "localhostProfile": profile});
        }
        ("label", "disable") | ("systempaths", "unconfined") | ("writable-cgroups", _) => {
            service.warn(
                key,
                "ignored: the container keeps the runtime's default confinement",
            );
        }
        _ => service.refuse(key, format!("this {name} option cannot be enforced")),
    }
}

/// Sets what all containers of a Pod have in common.
pub(super) fn apply_to_pod(draft: &mut Draft, spec: &mut Value) {
    let group = &draft.group;
    let pid = sharing(group, "pid", |service| service.pid.as_deref());
    let has_host_ipc = sharing(group, "ipc", |service| service.ipc.as_deref()) == Sharing::Host;
    // In a shared process namespace, the sandbox's process is the init that reaps orphans.
    let needs_init =
        pid == Sharing::Private && matches!(group.members[..], [only] if only.init == Some(true));
    spec["hostPID"] = json!((pid == Sharing::Host).then_some(true));
    spec["hostIPC"] = json!(has_host_ipc.then_some(true));
    spec["shareProcessNamespace"] = json!((pid == Sharing::Pod || needs_init).then_some(true));
    spec["runtimeClassName"] = json!(runtime(&group.owner));

    for member in &group.members {
        if member.init == Some(true) && pid == Sharing::Private && !needs_init {
            member.warn(
                &["init"],
                "ignored: the services of its Pod would see each other's processes",
            );
        }
        if runtime(member) != runtime(&group.owner) {
            member.refuse(
                &["runtime"],
                "services that share a network need the same runtime",
            );
        }
        if !matches!(member.userns_mode.as_deref(), None | Some("" | "host")) {
            member.refuse(&["userns_mode"], "only `host` is supported");
        }
    }

    let sysctls = sysctls(group, has_host_ipc);
    if !sysctls.is_empty() {
        draft.annotate(keys::DOCKER_SYSCTLS, "true".to_owned());
    }
    spec["securityContext"] =
        json!({"seccompProfile": {"type": "RuntimeDefault"}, "sysctls": sysctls});
}

fn runtime(service: &Service) -> Option<&str> {
    service
        .runtime
        .as_deref()
        .filter(|name| !["", "runc", "io.containerd.runc.v2"].contains(name))
}

fn sharing(group: &Group, key: &str, mode_of: fn(&Service) -> Option<&str>) -> Sharing {
    let mut sharing = Sharing::Private;
    for member in &group.members {
        let is_member = |reference| {
            member
                .context
                .service(reference)
                .is_some_and(|other| group.contains(other.name))
        };
        match mode_of(member) {
            None | Some("" | "private" | "shareable") => {}
            Some("host")
                if group
                    .members
                    .iter()
                    .all(|other| mode_of(other) == Some("host")) =>
            {
                sharing = Sharing::Host
            }
            Some("host") => member.refuse(
                &[key],
                "the services that share its network would get the host's namespace too",
            ),
            Some(reference) if is_member(reference) => sharing = Sharing::Pod,
            Some(_) => member.refuse(
                &[key],
                "expected `host`, or a service with which it shares the network",
            ),
        }
    }
    sharing
}

fn sysctls(group: &Group, has_host_ipc: bool) -> Vec<Value> {
    let mut sysctls = BTreeMap::new();
    for member in &group.members {
        for (name, value) in &member.sysctls {
            if !docker::is_namespaced_sysctl(name, group.has_host_network(), has_host_ipc) {
                member.refuse(
                    &["sysctls", name],
                    "it would change the whole machine; set it on the host",
                );
            }
            if sysctls
                .insert(name, value)
                .is_some_and(|other| other != value)
            {
                member.refuse(
                    &["sysctls", name],
                    "a service that shares its network sets another value",
                );
            }
        }
    }
    sysctls
        .into_iter()
        .map(|(name, value)| json!({"name": name, "value": value}))
        .collect()
}
