//! The checks of the Pod Security Standards, by version, with upstream's messages.

use std::collections::BTreeSet;

use sampan_api::field::go_quote;
use sampan_api::meta::{at, boolean, entries, get, integer, items, text};
use serde_json::Value;

use super::policy::{Level, LevelVersion, Version};

/// A violation: a short reason for lists of pods, and details for a single pod.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Finding {
    pub(super) reason: String,
    pub(super) detail: String,
}

fn found(reason: &str, detail: String) -> Option<Finding> {
    Some(Finding {
        reason: reason.to_owned(),
        detail,
    })
}

type CheckFn = fn(&Value) -> Option<Finding>;

/// A check, with its implementations by minimum minor version. A restricted check may replace a baseline one.
struct Check {
    id: &'static str,
    versions: &'static [(Version, CheckFn)],
    replaces: &'static str,
}

const fn check(id: &'static str, versions: &'static [(Version, CheckFn)]) -> Check {
    Check {
        id,
        versions,
        replaces: "",
    }
}

/// In the order in which violations are reported.
const BASELINE: &[Check] = &[
    check("appArmorProfile", &[(0, app_armor)]),
    check("capabilities_baseline", &[(0, added_capabilities)]),
    check("hostNamespaces", &[(0, host_namespaces)]),
    check("hostPathVolumes", &[(0, host_paths)]),
    check("hostPorts", &[(0, host_ports)]),
    check("hostProbesAndHostLifecycle", &[(34, probed_hosts)]),
    check("privileged", &[(0, privileged)]),
    check(
        "procMount",
        &[(0, proc_mount), (35, |pod| outside_users(pod, proc_mount))],
    ),
    check(
        "seLinuxOptions",
        &[
            (0, |pod| se_linux(pod, &SELINUX_TYPES[..4])),
            (31, |pod| se_linux(pod, SELINUX_TYPES)),
        ],
    ),
    check(
        "seccompProfile_baseline",
        &[(0, seccomp_annotations), (19, |pod| seccomp(pod, false))],
    ),
    check(
        "sysctls",
        &[
            (0, |pod| sysctls(pod, 5)),
            (27, |pod| sysctls(pod, 6)),
            (29, |pod| sysctls(pod, 10)),
            (32, |pod| sysctls(pod, 12)),
            (37, |pod| sysctls(pod, 14)),
        ],
    ),
    check("windowsHostProcess", &[(0, host_process)]),
];

const RESTRICTED: &[Check] = &[
    check(
        "allowPrivilegeEscalation",
        &[(8, escalation), (25, |pod| not_windows(pod, escalation))],
    ),
    Check {
        replaces: "capabilities_baseline",
        ..check(
            "capabilities_restricted",
            &[
                (22, dropped_capabilities),
                (25, |pod| not_windows(pod, dropped_capabilities)),
            ],
        )
    },
    Check {
        replaces: "procMount",
        ..check("procMount_restricted", &[(35, proc_mount)])
    },
    Check {
        replaces: "hostPathVolumes",
        ..check("restrictedVolumes", &[(0, volume_types)])
    },
    check(
        "runAsNonRoot",
        &[(0, non_root), (35, |pod| outside_users(pod, non_root))],
    ),
    check(
        "runAsUser",
        &[(23, root_user), (35, |pod| outside_users(pod, root_user))],
    ),
    Check {
        replaces: "seccompProfile_baseline",
        ..check(
            "seccompProfile_restricted",
            &[
                (19, |pod| seccomp(pod, true)),
                (25, |pod| not_windows(pod, |pod| seccomp(pod, true))),
            ],
        )
    },
];

impl Check {
    fn at(&self, version: Version) -> Option<CheckFn> {
        let known = self.versions.iter().rev();
        known
            .into_iter()
            .find(|row| row.0 <= version)
            .map(|row| row.1)
    }
}

/// All violations of a level by a pod or pod template.
pub(super) fn evaluate(wanted: LevelVersion, pod: &Value) -> Vec<Finding> {
    let restricted = match wanted.level {
        Level::Privileged => return Vec::new(),
        Level::Baseline => &[],
        Level::Restricted => RESTRICTED,
    };
    let replaced = |id: &str| {
        restricted
            .iter()
            .any(|check| check.replaces == id && check.at(wanted.version).is_some())
    };
    BASELINE
        .iter()
        .filter(|check| !replaced(check.id))
        .chain(restricted)
        .filter_map(|check| check.at(wanted.version)?(pod))
        .collect()
}

fn not_windows(pod: &Value, judge: CheckFn) -> Option<Finding> {
    (text(pod, &["spec", "os", "name"]) != "windows")
        .then(|| judge(pod))
        .flatten()
}

/// Skips the check for pods in a user namespace (`hostUsers: false`).
fn outside_users(pod: &Value, judge: CheckFn) -> Option<Finding> {
    (at(pod, &["spec", "hostUsers"]) != &Value::Bool(false))
        .then(|| judge(pod))
        .flatten()
}

fn containers(pod: &Value) -> impl Iterator<Item = &Value> {
    ["initContainers", "containers", "ephemeralContainers"]
        .into_iter()
        .flat_map(|list| items(pod, &["spec", list]))
}

fn name(container: &Value) -> &str {
    text(container, &["name"])
}

/// The names of the containers for which `bad` is true.
fn which<'p>(pod: &'p Value, mut bad: impl FnMut(&'p Value) -> bool) -> Vec<&'p str> {
    containers(pod)
        .filter(|container| bad(container))
        .map(name)
        .collect()
}

fn quoted<S: AsRef<str>>(list: impl IntoIterator<Item = S>) -> String {
    let list: Vec<String> = list
        .into_iter()
        .map(|one| format!("\"{}\"", one.as_ref()))
        .collect();
    list.join(", ")
}

fn plural(one: &'static str, more: &'static str, count: usize) -> &'static str {
    if count == 1 { one } else { more }
}

fn named(containers: &[&str]) -> String {
    let what = plural("container", "containers", containers.len());
    format!("{what} {}", quoted(containers))
}

/// Names the pod and the containers that set a field, for a message.
fn setters(pod: bool, containers: &[&str]) -> String {
    let mut all = Vec::new();
    if pod {
        all.push("pod".to_owned());
    }
    if !containers.is_empty() {
        all.push(named(containers));
    }
    all.join(" and ")
}

fn context(container: &Value) -> &Value {
    get(container, "securityContext")
}

fn pod_context(pod: &Value) -> &Value {
    at(pod, &["spec", "securityContext"])
}

fn texts<'v>(holder: &'v Value, path: &[&str]) -> impl Iterator<Item = &'v str> {
    items(holder, path).iter().filter_map(Value::as_str)
}

fn host_namespaces(pod: &Value) -> Option<Finding> {
    let shared: Vec<String> = ["hostNetwork", "hostPID", "hostIPC"]
        .iter()
        .filter(|field| boolean(pod, &["spec", field]))
        .map(|field| format!("{field}=true"))
        .collect();
    (!shared.is_empty()).then(|| found("host namespaces", shared.join(", ")))?
}

fn host_paths(pod: &Value) -> Option<Finding> {
    let volumes: Vec<&str> = items(pod, &["spec", "volumes"])
        .iter()
        .filter(|volume| !get(volume, "hostPath").is_null())
        .map(name)
        .collect();
    let what = plural("volume", "volumes", volumes.len());
    (!volumes.is_empty())
        .then(|| found("hostPath volumes", format!("{what} {}", quoted(&volumes))))?
}

fn host_ports(pod: &Value) -> Option<Finding> {
    let mut ports = BTreeSet::new();
    let bad = which(pod, |container| {
        let used: Vec<String> = items(container, &["ports"])
            .iter()
            .filter_map(|port| integer(port, &["hostPort"]))
            .filter(|port| *port != 0)
            .map(|port| port.to_string())
            .collect();
        ports.extend(used.iter().cloned());
        !used.is_empty()
    });
    if bad.is_empty() {
        return None;
    }
    let uses = plural("uses", "use", bad.len());
    let what = plural("hostPort", "hostPorts", ports.len());
    let ports: Vec<String> = ports.into_iter().collect();
    let detail = format!("{} {uses} {what} {}", named(&bad), ports.join(", "));
    found("hostPort", detail)
}

const HANDLERS: &[&[&str]] = &[
    &["livenessProbe"],
    &["readinessProbe"],
    &["startupProbe"],
    &["lifecycle", "postStart"],
    &["lifecycle", "preStop"],
];

fn probed_hosts(pod: &Value) -> Option<Finding> {
    let (mut bad, mut hosts) = (BTreeSet::new(), BTreeSet::new());
    for container in containers(pod) {
        for handler in HANDLERS.iter().map(|path| at(container, path)) {
            for action in ["httpGet", "tcpSocket"] {
                let host = text(handler, &[action, "host"]);
                if !host.is_empty() {
                    bad.insert(name(container));
                    hosts.insert(host);
                }
            }
        }
    }
    if bad.is_empty() {
        return None;
    }
    let bad: Vec<&str> = bad.into_iter().collect();
    let uses = plural("uses", "use", bad.len());
    let what = plural(
        "probe or lifecycle host",
        "probe or lifecycle hosts",
        hosts.len(),
    );
    let detail = format!("{} {uses} {what} {}", named(&bad), quoted(hosts));
    found("probe or lifecycle host", detail)
}

fn privileged(pod: &Value) -> Option<Finding> {
    let bad = which(pod, |one| boolean(context(one), &["privileged"]));
    let detail = || {
        format!(
            "{} must not set securityContext.privileged=true",
            named(&bad)
        )
    };
    (!bad.is_empty()).then(|| found("privileged", detail()))?
}

fn host_process(pod: &Value) -> Option<Finding> {
    let set = |context: &Value| boolean(context, &["windowsOptions", "hostProcess"]);
    let bad = which(pod, |one| set(context(one)));
    let who = setters(set(pod_context(pod)), &bad);
    let why = "must not set securityContext.windowsOptions.hostProcess=true";
    (!who.is_empty()).then(|| found("hostProcess", format!("{who} {why}")))?
}

fn proc_mount(pod: &Value) -> Option<Finding> {
    let mut types = BTreeSet::new();
    let bad = which(pod, |one| {
        let mount = get(context(one), "procMount").as_str();
        let bad = mount.filter(|mount| *mount != "Default");
        types.extend(bad);
        bad.is_some()
    });
    let detail = || {
        format!(
            "{} must not set securityContext.procMount to {}",
            named(&bad),
            quoted(&types)
        )
    };
    (!bad.is_empty()).then(|| found("procMount", detail()))?
}

/// The last type is allowed only since 1.31.
const SELINUX_TYPES: &[&str] = &[
    "",
    "container_t",
    "container_init_t",
    "container_kvm_t",
    "container_engine_t",
];

fn se_linux(pod: &Value, allowed: &[&str]) -> Option<Finding> {
    let (mut types, mut user, mut role) = (BTreeSet::new(), false, false);
    let mut bad = |context: &Value| {
        let options = get(context, "seLinuxOptions");
        let own_type = text(options, &["type"]);
        let wrong_type = !allowed.contains(&own_type);
        if wrong_type {
            types.insert(own_type.to_owned());
        }
        let sets_user = !text(options, &["user"]).is_empty();
        let sets_role = !text(options, &["role"]).is_empty();
        user |= sets_user;
        role |= sets_role;
        wrong_type || sets_user || sets_role
    };
    let own = bad(pod_context(pod));
    let list = which(pod, |one| bad(context(one)));
    let who = setters(own, &list);
    if who.is_empty() {
        return None;
    }
    let mut data = Vec::new();
    if !types.is_empty() {
        let what = plural("type", "types", types.len());
        data.push(format!("{what} {}", quoted(&types)));
    }
    if user {
        data.push("user may not be set".to_owned());
    }
    if role {
        data.push("role may not be set".to_owned());
    }
    let detail = format!(
        "{who} set forbidden securityContext.seLinuxOptions: {}",
        data.join("; ")
    );
    found("seLinuxOptions", detail)
}

fn app_armor(pod: &Value) -> Option<Finding> {
    const PREFIX: &str = "container.apparmor.security.beta.kubernetes.io/";
    let mut values = BTreeSet::new();
    let mut bad = |context: &Value| {
        let profile = get(context, "appArmorProfile");
        let own = text(profile, &["type"]);
        let bad = !profile.is_null() && !["RuntimeDefault", "Localhost"].contains(&own);
        if bad {
            values.insert(own.to_owned());
        }
        bad
    };
    let own = bad(pod_context(pod));
    let list = which(pod, |one| bad(context(one)));
    let mut who = setters(own, &list);
    let mut annotations: Vec<String> = entries(pod, &["metadata", "annotations"])
        .filter(|(key, _)| key.starts_with(PREFIX))
        .map(|(key, value)| (key, value.as_str().unwrap_or_default()))
        .filter(|(_, value)| {
            !value.is_empty() && *value != "runtime/default" && !value.starts_with("localhost/")
        })
        .map(|(key, value)| format!("{key}={}", go_quote(value)))
        .collect();
    annotations.sort();
    let mut values: Vec<String> = values.into_iter().collect();
    if !annotations.is_empty() {
        let and = if who.is_empty() { "" } else { " and " };
        let what = plural("annotation", "annotations", annotations.len());
        who = format!("{who}{and}{what}");
        values.append(&mut annotations);
    }
    if who.is_empty() {
        return None;
    }
    let reason = plural(
        "forbidden AppArmor profile",
        "forbidden AppArmor profiles",
        values.len(),
    );
    let list = quoted(&values);
    found(
        reason,
        format!("{who} must not set AppArmor profile type to {list}"),
    )
}

const DEFAULT_CAPABILITIES: &[&str] = &[
    "AUDIT_WRITE",
    "CHOWN",
    "DAC_OVERRIDE",
    "FOWNER",
    "FSETID",
    "KILL",
    "MKNOD",
    "NET_BIND_SERVICE",
    "SETFCAP",
    "SETGID",
    "SETPCAP",
    "SETUID",
    "SYS_CHROOT",
];

/// The containers that add capabilities outside `allowed`, and those capabilities.
fn adding<'p>(pod: &'p Value, allowed: &[&str]) -> (Vec<&'p str>, BTreeSet<&'p str>) {
    let mut added = BTreeSet::new();
    let bad = which(pod, |one| {
        let before = texts(context(one), &["capabilities", "add"])
            .filter(|capability| !allowed.contains(capability));
        let bad: Vec<&str> = before.collect();
        added.extend(bad.iter().copied());
        !bad.is_empty()
    });
    (bad, added)
}

fn added_capabilities(pod: &Value) -> Option<Finding> {
    let (bad, added) = adding(pod, DEFAULT_CAPABILITIES);
    let detail = || not_included(&bad, &added);
    (!bad.is_empty()).then(|| found("non-default capabilities", detail()))?
}

fn not_included(bad: &[&str], added: &BTreeSet<&str>) -> String {
    format!(
        "{} must not include {} in securityContext.capabilities.add",
        named(bad),
        quoted(added)
    )
}

fn dropped_capabilities(pod: &Value) -> Option<Finding> {
    let keeping = which(pod, |one| {
        !texts(context(one), &["capabilities", "drop"]).any(|capability| capability == "ALL")
    });
    let mut details = Vec::new();
    if !keeping.is_empty() {
        details.push(format!(
            "{} must set securityContext.capabilities.drop=[\"ALL\"]",
            named(&keeping)
        ));
    }
    let (bad, added) = adding(pod, &["NET_BIND_SERVICE"]);
    if !bad.is_empty() {
        details.push(not_included(&bad, &added));
    }
    (!details.is_empty()).then(|| found("unrestricted capabilities", details.join("; ")))?
}

fn escalation(pod: &Value) -> Option<Finding> {
    let bad = which(pod, |one| {
        get(context(one), "allowPrivilegeEscalation") != &Value::Bool(false)
    });
    let detail = || {
        format!(
            "{} must set securityContext.allowPrivilegeEscalation=false",
            named(&bad)
        )
    };
    (!bad.is_empty()).then(|| found("allowPrivilegeEscalation != false", detail()))?
}

const GOOD_VOLUMES: &[&str] = &[
    "configMap",
    "csi",
    "downwardAPI",
    "emptyDir",
    "ephemeral",
    "image",
    "persistentVolumeClaim",
    "projected",
    "secret",
];

const BAD_VOLUMES: &[&str] = &[
    "hostPath",
    "gcePersistentDisk",
    "awsElasticBlockStore",
    "gitRepo",
    "nfs",
    "iscsi",
    "glusterfs",
    "rbd",
    "flexVolume",
    "cinder",
    "cephfs",
    "flocker",
    "fc",
    "azureFile",
    "vsphereVolume",
    "quobyte",
    "azureDisk",
    "photonPersistentDisk",
    "portworxVolume",
    "scaleIO",
    "storageos",
];

fn volume_types(pod: &Value) -> Option<Finding> {
    let (mut bad, mut types) = (Vec::new(), BTreeSet::new());
    for volume in items(pod, &["spec", "volumes"]) {
        let has = |source: &&&str| !get(volume, source).is_null();
        if GOOD_VOLUMES.iter().find(has).is_none() {
            bad.push(name(volume));
            types.insert(*BAD_VOLUMES.iter().find(has).unwrap_or(&"unknown"));
        }
    }
    if bad.is_empty() {
        return None;
    }
    let detail = format!(
        "{} {} {} {} {}",
        plural("volume", "volumes", bad.len()),
        quoted(&bad),
        plural("uses", "use", bad.len()),
        plural(
            "restricted volume type",
            "restricted volume types",
            types.len()
        ),
        quoted(&types)
    );
    found("restricted volume types", detail)
}

fn non_root(pod: &Value) -> Option<Finding> {
    const REASON: &str = "runAsNonRoot != true";
    let says = |context: &Value| get(context, "runAsNonRoot").as_bool();
    let whole = says(pod_context(pod));
    let bad = which(pod, |one| says(context(one)) == Some(false));
    let who = setters(whole == Some(false), &bad);
    if !who.is_empty() {
        let why = "must not set securityContext.runAsNonRoot=false";
        return found(REASON, format!("{who} {why}"));
    }
    let silent = which(pod, |one| {
        whole != Some(true) && says(context(one)).is_none()
    });
    let detail = || {
        format!(
            "pod or {} must set securityContext.runAsNonRoot=true",
            named(&silent)
        )
    };
    (!silent.is_empty()).then(|| found(REASON, detail()))?
}

fn root_user(pod: &Value) -> Option<Finding> {
    let root = |context: &Value| integer(context, &["runAsUser"]) == Some(0);
    let bad = which(pod, |one| root(context(one)));
    let who = setters(root(pod_context(pod)), &bad);
    (!who.is_empty()).then(|| found("runAsUser=0", format!("{who} must not set runAsUser=0")))?
}

fn seccomp_annotations(pod: &Value) -> Option<Finding> {
    const PREFIX: &str = "container.seccomp.security.alpha.kubernetes.io/";
    let mut keys = vec!["seccomp.security.alpha.kubernetes.io/pod".to_owned()];
    keys.extend(containers(pod).map(|one| format!("{PREFIX}{}", name(one))));
    let mut bad = BTreeSet::new();
    for key in keys {
        let value = at(pod, &["metadata", "annotations", &key]).as_str();
        let Some(value) = value else { continue };
        let good = ["runtime/default", "docker/default"].contains(&value);
        if !good && !value.starts_with("localhost/") {
            bad.insert(format!("{key}={}", go_quote(value)));
        }
    }
    let what = plural("annotation", "annotations", bad.len());
    let list: Vec<String> = bad.into_iter().collect();
    (!list.is_empty()).then(|| {
        found(
            "seccompProfile",
            format!("forbidden {what} {}", list.join(", ")),
        )
    })?
}

fn seccomp(pod: &Value, required: bool) -> Option<Finding> {
    const REASON: &str = "seccompProfile";
    let good = |profile: &str| ["RuntimeDefault", "Localhost"].contains(&profile);
    let mut values = BTreeSet::new();
    let mut bad = |context: &Value| {
        let profile = get(context, "seccompProfile");
        let own = text(profile, &["type"]);
        let bad = !profile.is_null() && !good(own);
        if bad {
            values.insert(own.to_owned());
        }
        bad
    };
    let whole = bad(pod_context(pod));
    let list = which(pod, |one| bad(context(one)));
    let who = setters(whole, &list);
    if !who.is_empty() {
        let list = quoted(&values);
        let why = "must not set securityContext.seccompProfile.type to";
        return found(REASON, format!("{who} {why} {list}"));
    }
    let covered = !required || !get(pod_context(pod), "seccompProfile").is_null();
    let silent = which(pod, |one| {
        !covered && get(context(one), "seccompProfile").is_null()
    });
    let why = "must set securityContext.seccompProfile.type to \"RuntimeDefault\" or \"Localhost\"";
    (!silent.is_empty()).then(|| found(REASON, format!("pod or {} {why}", named(&silent))))?
}

/// Each version allows a longer prefix of this list.
const SYSCTLS: &[&str] = &[
    "kernel.shm_rmid_forced",
    "net.ipv4.ip_local_port_range",
    "net.ipv4.tcp_syncookies",
    "net.ipv4.ping_group_range",
    "net.ipv4.ip_unprivileged_port_start",
    "net.ipv4.ip_local_reserved_ports",
    "net.ipv4.tcp_keepalive_time",
    "net.ipv4.tcp_fin_timeout",
    "net.ipv4.tcp_keepalive_intvl",
    "net.ipv4.tcp_keepalive_probes",
    "net.ipv4.tcp_rmem",
    "net.ipv4.tcp_wmem",
    "net.ipv4.tcp_slow_start_after_idle",
    "net.ipv4.tcp_notsent_lowat",
];

fn sysctls(pod: &Value, allowed: usize) -> Option<Finding> {
    let bad: Vec<&str> = items(pod_context(pod), &["sysctls"])
        .iter()
        .map(name)
        .filter(|name| !SYSCTLS[..allowed].contains(name))
        .collect();
    (!bad.is_empty()).then(|| found("forbidden sysctls", bad.join(", ")))?
}

#[cfg(test)]
mod tests {
    use super::super::policy::LATEST;
    use super::*;
    use serde_json::json;

    fn told(level: Level, version: Version, spec: Value) -> String {
        let pod = json!({"spec": spec});
        super::super::details(&evaluate(LevelVersion { level, version }, &pod))
    }

    #[test]
    fn the_plain_pod_is_not_restricted() {
        let spec = json!({"containers": [{"name": "c"}]});
        assert_eq!(told(Level::Baseline, LATEST, spec.clone()), "");
        assert_eq!(
            told(Level::Restricted, LATEST, spec.clone()),
            "allowPrivilegeEscalation != false (container \"c\" must set securityContext.allowPrivilegeEscalation=false), \
             unrestricted capabilities (container \"c\" must set securityContext.capabilities.drop=[\"ALL\"]), \
             runAsNonRoot != true (pod or container \"c\" must set securityContext.runAsNonRoot=true), \
             seccompProfile (pod or container \"c\" must set securityContext.seccompProfile.type to \"RuntimeDefault\" or \"Localhost\")"
        );
        assert_eq!(
            told(Level::Restricted, 7, spec),
            "runAsNonRoot != true (pod or container \"c\" must set securityContext.runAsNonRoot=true)"
        );
    }

    #[test]
    fn versions_allow_more() {
        let spec = json!({"securityContext": {"sysctls": [{"name": "net.ipv4.tcp_rmem"}], "seLinuxOptions": {"type": "container_engine_t"}},
            "containers": [{"name": "c", "securityContext": {"procMount": "Unmasked"}}], "hostUsers": false});
        assert_eq!(told(Level::Baseline, LATEST, spec.clone()), "");
        assert_eq!(
            told(Level::Baseline, 30, spec),
            "procMount (container \"c\" must not set securityContext.procMount to \"Unmasked\"), \
             seLinuxOptions (pod set forbidden securityContext.seLinuxOptions: type \"container_engine_t\"), \
             forbidden sysctls (net.ipv4.tcp_rmem)"
        );
    }

    #[test]
    fn containers_of_all_kinds_together() {
        let spec = json!({"initContainers": [{"name": "i", "ports": [{"hostPort": 90}]}],
            "containers": [{"name": "c", "ports": [{"hostPort": 100}], "livenessProbe": {"httpGet": {"host": "h"}}}]});
        assert_eq!(
            told(Level::Baseline, LATEST, spec),
            "hostPort (containers \"i\", \"c\" use hostPorts 100, 90), \
             probe or lifecycle host (container \"c\" uses probe or lifecycle host \"h\")"
        );
    }
}
