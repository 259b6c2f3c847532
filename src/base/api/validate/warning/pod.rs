//! Warnings about pods and templates of pods.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

use super::address::ip;
use super::{fraction, node_term, old_label, old_volumes, paths};
use crate::field::{Path, go_quote};
use crate::meta::{at, entries, get, integer, items, text};
use crate::validate::annotations::{APP_ARMOR, annotated_app_armor};
use crate::validate::pod::each_container;

/// A pod, or the template of one at `path`.
pub(super) fn pod_spec(holder: &Value, path: &Path<'_>, said: &mut Vec<String>) {
    let spec = get(holder, "spec");
    let spec_path = path.child("spec");
    placement(spec, &spec_path, said);
    let metadata = path.child("metadata");
    let annotations_path = metadata.child("annotations");
    annotations(holder, &annotations_path, said);
    let volumes = spec_path.child("volumes");
    for (index, volume) in items(spec, &["volumes"]).iter().enumerate() {
        let at = volumes.index(index);
        old_volumes(volume, false, &at, said);
        let template = at.child("ephemeral.volumeClaimTemplate.spec");
        super::claim_spec(
            super::at(volume, &["ephemeral", "volumeClaimTemplate", "spec"]),
            &template,
            said,
        );
    }
    paths::overlaps(items(spec, &["volumes"]), said);
    repeated(spec, &spec_path, said);
    let overhead = spec_path.child("overhead");
    fractions(get(spec, "overhead"), &overhead, said);
    security_annotations(holder, &annotations_path, said);
    app_armor(holder, &annotations_path, said);
    containers(
        spec,
        &spec_path,
        &mut |container, path, said| {
            container_warnings(container, path, said);
        },
        said,
    );
    ports(spec, &spec_path, said);
    if integer(spec, &["terminationGracePeriodSeconds"]).is_some_and(|seconds| seconds < 0) {
        let at = spec_path.child("terminationGracePeriodSeconds");
        said.push(format!(
            "{at}: must be >= 0; negative values are invalid and will be treated as 1"
        ));
    }
    pod_affinity(spec, &spec_path, said);
    let dns = spec_path.child("dnsConfig");
    let servers = dns.child("nameservers");
    for (index, server) in items(spec, &["dnsConfig", "nameservers"])
        .iter()
        .enumerate()
    {
        ip(
            server.as_str().unwrap_or_default(),
            &servers.index(index),
            said,
        );
    }
    let aliases = spec_path.child("hostAliases");
    for (index, alias) in items(spec, &["hostAliases"]).iter().enumerate() {
        let at = aliases.index(index);
        ip(text(alias, &["ip"]), &at.child("ip"), said);
    }
}

const REQUIRED: &str = "requiredDuringSchedulingIgnoredDuringExecution";
const PREFERRED: &str = "preferredDuringSchedulingIgnoredDuringExecution";

fn placement(spec: &Value, path: &Path<'_>, said: &mut Vec<String>) {
    let selector = path.child("nodeSelector");
    for (key, _) in entries(spec, &["nodeSelector"]) {
        if let Some(why) = old_label(key) {
            said.push(format!("{}: {why}", selector.key(key)));
        }
    }
    let affinity = path.child("affinity");
    let node = affinity.child("nodeAffinity");
    let required = node.child(REQUIRED);
    let terms = required.child("nodeSelectorTerms");
    let base = ["affinity", "nodeAffinity", REQUIRED, "nodeSelectorTerms"];
    for (index, term) in items(spec, &base).iter().enumerate() {
        node_term(term, false, &terms.index(index), said);
    }
    let preferred = node.child(PREFERRED);
    let base = ["affinity", "nodeAffinity", PREFERRED];
    for (index, term) in items(spec, &base).iter().enumerate() {
        let at = preferred.index(index);
        node_term(get(term, "preference"), true, &at.child("preference"), said);
    }
    let spread = path.child("topologySpreadConstraints");
    for (index, constraint) in items(spec, &["topologySpreadConstraints"])
        .iter()
        .enumerate()
    {
        let at = spread.index(index);
        let key = text(constraint, &["topologyKey"]);
        if let Some(why) = old_label(key) {
            said.push(format!("{}: {key} is {why}", at.child("topologyKey")));
        }
        no_selector(constraint, &at, said);
    }
}

fn no_selector(term: &Value, path: &Path<'_>, said: &mut Vec<String>) {
    if get(term, "labelSelector").is_null() {
        let at = path.child("labelSelector");
        said.push(format!(
            "{at}: a null labelSelector results in matching no pod"
        ));
    }
}

fn pod_affinity(spec: &Value, path: &Path<'_>, said: &mut Vec<String>) {
    let affinity = path.child("affinity");
    for kind in ["podAffinity", "podAntiAffinity"] {
        let kind_path = affinity.child(kind);
        let required = kind_path.child(REQUIRED);
        for (index, term) in items(spec, &["affinity", kind, REQUIRED])
            .iter()
            .enumerate()
        {
            no_selector(term, &required.index(index), said);
        }
        let preferred = kind_path.child(PREFERRED);
        for (index, term) in items(spec, &["affinity", kind, PREFERRED])
            .iter()
            .enumerate()
        {
            let at = preferred.index(index);
            no_selector(
                get(term, "podAffinityTerm"),
                &at.child("podAffinityTerm"),
                said,
            );
        }
    }
}

const OLD_ANNOTATIONS: &[(&str, &str)] = &[
    (
        "scheduler.alpha.kubernetes.io/critical-pod",
        "non-functional in v1.16+; use the \"priorityClassName\" field instead",
    ),
    (
        "security.alpha.kubernetes.io/sysctls",
        "non-functional in v1.11+; use the \"sysctls\" field instead",
    ),
    (
        "security.alpha.kubernetes.io/unsafe-sysctls",
        "non-functional in v1.11+; use the \"sysctls\" field instead",
    ),
];

fn annotations(holder: &Value, path: &Path<'_>, said: &mut Vec<String>) {
    for (key, why) in OLD_ANNOTATIONS {
        if !at(holder, &["metadata", "annotations", key]).is_null() {
            said.push(format!("{}: {why}", path.key(key)));
        }
    }
}

/// Warns about profile annotations without the corresponding field.
fn security_annotations(holder: &Value, path: &Path<'_>, said: &mut Vec<String>) {
    const SECCOMP: &str = "non-functional in v1.27+; use the \"seccompProfile\" field instead";
    let annotation = |key: &str| !at(holder, &["metadata", "annotations", key]).is_null();
    let pod_key = "seccomp.security.alpha.kubernetes.io/pod";
    let pod_context = at(holder, &["spec", "securityContext"]);
    if get(pod_context, "seccompProfile").is_null() && annotation(pod_key) {
        said.push(format!("{}: {SECCOMP}", path.key(pod_key)));
    }
    for list in ["initContainers", "containers", "ephemeralContainers"] {
        for container in items(holder, &["spec", list]) {
            let name = text(container, &["name"]);
            let context = get(container, "securityContext");
            let key = format!("container.seccomp.security.alpha.kubernetes.io/{name}");
            if get(context, "seccompProfile").is_null() && annotation(&key) {
                said.push(format!("{}: {SECCOMP}", path.key(&key)));
            }
        }
    }
}

/// Warns about AppArmor annotations that the fields do not cover.
pub(super) fn app_armor(holder: &Value, path: &Path<'_>, said: &mut Vec<String>) {
    each_container(get(holder, "spec"), path, &mut |container, _| {
        if annotated_app_armor(holder, container).is_some() {
            let why = "deprecated since v1.30; use the \"appArmorProfile\" field instead";
            said.push(format!(
                "{path}[{APP_ARMOR}{}]: {why}",
                text(container, &["name"])
            ));
        }
    });
}

fn repeated(spec: &Value, path: &Path<'_>, said: &mut Vec<String>) {
    let aliases = path.child("hostAliases");
    let mut seen = BTreeSet::new();
    for (index, alias) in items(spec, &["hostAliases"]).iter().enumerate() {
        let ip = text(alias, &["ip"]);
        if !seen.insert(ip) {
            let at = aliases.index(index);
            said.push(format!("{}: duplicate ip {}", at.child("ip"), go_quote(ip)));
        }
    }
    let secrets = path.child("imagePullSecrets");
    let list = items(spec, &["imagePullSecrets"]);
    let mut seen = BTreeSet::new();
    for (index, secret) in list.iter().enumerate() {
        let name = text(secret, &["name"]);
        if !seen.insert(name) {
            let at = secrets.index(index);
            said.push(format!(
                "{}: duplicate name {}",
                at.child("name"),
                go_quote(name)
            ));
        }
    }
    for (index, secret) in list.iter().enumerate() {
        if text(secret, &["name"]).is_empty() {
            let at = secrets.index(index);
            said.push(format!("{}: invalid empty name \"\"", at.child("name")));
        }
    }
}

/// Warns about fractional numbers of bytes.
fn fractions(list: &Value, path: &Path<'_>, said: &mut Vec<String>) {
    for name in ["memory", "ephemeral-storage"] {
        fraction(get(list, name), &path.key(name), said);
    }
}

type Visit<'f> = &'f mut dyn FnMut(&Value, &Path<'_>, &mut Vec<String>);

fn containers(spec: &Value, path: &Path<'_>, visit: Visit<'_>, said: &mut Vec<String>) {
    for list in ["initContainers", "containers", "ephemeralContainers"] {
        let list_path = path.child(list);
        for (index, container) in items(spec, &[list]).iter().enumerate() {
            visit(container, &list_path.index(index), said);
        }
    }
}

fn container_warnings(container: &Value, path: &Path<'_>, said: &mut Vec<String>) {
    let resources = path.child("resources");
    for list in ["limits", "requests"] {
        fractions(
            at(container, &["resources", list]),
            &resources.child(list),
            said,
        );
    }
    let env = path.child("env");
    let mut seen = BTreeSet::new();
    for (index, variable) in items(container, &["env"]).iter().enumerate() {
        let name = text(variable, &["name"]);
        if seen.insert(name) {
            continue;
        }
        let reference = format!("$({name})");
        let value = text(variable, &["value"]);
        let hides = !get(variable, "valueFrom").is_null()
            || value == reference
            || !value.contains(&reference);
        if hides {
            said.push(format!(
                "{}: hides previous definition of {}, which may be dropped when using apply",
                env.index(index),
                go_quote(name)
            ));
        }
    }
}

/// A container port and its field path.
struct Port {
    path: String,
    host_ip: String,
    host_port: i64,
}

fn ports(spec: &Value, path: &Path<'_>, said: &mut Vec<String>) {
    let mut all: BTreeMap<String, Vec<Port>> = BTreeMap::new();
    let mut names: BTreeMap<String, String> = BTreeMap::new();
    let mut about_names = Vec::new();
    containers(
        spec,
        path,
        &mut |container, path, said| {
            let list = path.child("ports");
            for (index, port) in items(container, &["ports"]).iter().enumerate() {
                let at = list.index(index).to_string();
                let (host_ip, host_port) = (text(port, &["hostIP"]), integer(port, &["hostPort"]));
                if !host_ip.is_empty() && host_port.unwrap_or(0) == 0 {
                    said.push(format!(
                        "{at}: hostIP set without hostPort: {{Name:{} HostPort:0 ContainerPort:{} Protocol:{} HostIP:{host_ip}}}",
                        text(port, &["name"]),
                        integer(port, &["containerPort"]).unwrap_or(0),
                        text(port, &["protocol"]),
                    ));
                }
                let new = Port {
                    path: at.clone(),
                    host_ip: text(port, &["hostIP"]).to_owned(),
                    host_port: integer(port, &["hostPort"]).unwrap_or(0),
                };
                let number = integer(port, &["containerPort"]).unwrap_or(0);
                let key = format!("{number}/{}", text(port, &["protocol"]));
                let others = all.entry(key).or_default();
                others.iter().for_each(|other| conflict(&new, other, said));
                others.push(new);
                let name = text(port, &["name"]);
                if name.is_empty() {
                    continue;
                }
                match names.get(name) {
                Some(other) => about_names.push(format!(
                    "{at}: duplicate port name {} with {other}, services and probes that select ports by name will use {other}",
                    go_quote(name)
                )),
                None => {
                    names.insert(name.to_owned(), at);
                }
            }
            }
        },
        said,
    );
    said.append(&mut about_names);
}

fn conflict(new: &Port, other: &Port, said: &mut Vec<String>) {
    let (at, with) = (&new.path, &other.path);
    if new.host_ip == other.host_ip && new.host_port == other.host_port {
        said.push(format!("{at}: duplicate port definition with {with}"));
    } else if new.host_port == 0 || other.host_port == 0 {
        said.push(format!("{at}: overlapping port definition with {with}"));
    } else if new.host_port == other.host_port && new.host_ip.is_empty() != other.host_ip.is_empty()
    {
        said.push(format!(
            "{at}: dangerously ambiguous port definition with {with}"
        ));
    }
}
