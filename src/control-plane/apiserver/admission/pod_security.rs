//! PodSecurity: applies the Pod Security Standards selected by namespace labels.
//!
//! The `enforce` level rejects pods and the `warn` level warns about them. Workloads (Deployments, Jobs …) only get
//! warnings. Tightening a namespace's level returns warnings for the existing pods that would violate it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use sampan_api::field::ErrorList;
use sampan_api::meta::{at, get, items, text};
use sampan_api::{Meta, Status};
use serde_json::Value;

use super::{all_in, cached};
use crate::registry::hooks::{Admission, AdmissionRequest, Operation};
use crate::registry::server::Core;

mod checks;
mod configuration;
mod policy;

use checks::{Finding, evaluate};
pub use configuration::Configuration;
use policy::{Level, LevelVersion, Policy};

pub(super) struct PodSecurity {
    pub(super) core: Arc<Core>,
    pub(super) configuration: Configuration,
}

/// The maximum number of existing pods checked when a namespace's level is tightened.
const PODS_CHECKED: usize = 3000;

/// The pod template of each workload resource: group, plural, path.
const TEMPLATES: &[(&str, &str, &[&str])] = &[
    ("", "replicationcontrollers", &["spec", "template"]),
    ("", "podtemplates", &["template"]),
    ("apps", "replicasets", &["spec", "template"]),
    ("apps", "deployments", &["spec", "template"]),
    ("apps", "statefulsets", &["spec", "template"]),
    ("apps", "daemonsets", &["spec", "template"]),
    ("batch", "jobs", &["spec", "template"]),
    (
        "batch",
        "cronjobs",
        &["spec", "jobTemplate", "spec", "template"],
    ),
];

/// Pod subresources that cannot change the spec.
const IGNORED_SUBRESOURCES: &[&str] = &[
    "exec",
    "attach",
    "binding",
    "eviction",
    "log",
    "portforward",
    "proxy",
    "status",
];

impl Admission for PodSecurity {
    fn name(&self) -> &'static str {
        "PodSecurity"
    }

    fn handles(&self, operation: Operation) -> bool {
        super::writes(operation)
    }

    fn validate(&self, request: &mut AdmissionRequest<'_>) -> Result<(), Status> {
        let (group, plural) = (request.def.group(), &*request.def.plural);
        match (group, plural, request.subresource) {
            ("", "namespaces", "") => self.namespace(request),
            ("", "pods", door) if !IGNORED_SUBRESOURCES.contains(&door) => self.pod(request),
            (_, _, "") => {
                let row = TEMPLATES
                    .iter()
                    .find(|row| row.0 == group && row.1 == plural);
                if let Some((_, _, path)) = row {
                    self.template(request, path);
                }
                Ok(())
            }
            _ => Ok(()),
        }
    }
}

impl PodSecurity {
    /// The policy of the request's namespace.
    fn policy(&self, request: &AdmissionRequest<'_>) -> Option<Policy> {
        // The cache has the labels at hand, and most namespaces set no policy.
        let stored = self.core.get("", "namespaces", None, request.namespace)?;
        if !stored
            .selectable
            .labels
            .keys()
            .any(|key| key.starts_with(policy::PREFIX))
        {
            return Some(self.configuration.defaults);
        }
        let namespace = cached(&self.core, "", "namespaces", None, request.namespace)?;
        Some(self.policy_of(&namespace).0)
    }

    fn policy_of(&self, namespace: &Value) -> (Policy, ErrorList) {
        Policy::of(namespace, &self.configuration.defaults)
    }

    /// Whether the request's namespace or user is exempt. Records the exemption in an audit annotation.
    fn exempts(&self, request: &mut AdmissionRequest<'_>) -> bool {
        let exempt = &self.configuration.exempt;
        let has = |list: &[String], name: &str| list.iter().any(|one| one == name);
        let why = if has(&exempt.namespaces, request.namespace) {
            "namespace"
        } else if has(&exempt.usernames, &request.user.username) {
            "user"
        } else {
            return false;
        };
        note(request, "exempt", why.to_owned());
        true
    }

    fn is_of_exempt_class(&self, pod: &Value) -> bool {
        let class = text(pod, &["spec", "runtimeClassName"]);
        let exempt = &self.configuration.exempt.runtime_classes;
        exempt.iter().any(|one| one == class)
    }

    /// The warning that an exempt namespace's policy will be ignored.
    fn exemption_warning(&self, namespace: &Value, wanted: &Policy) -> Option<String> {
        if wanted.is_privileged() || *wanted == self.configuration.defaults {
            return None;
        }
        let name = text(namespace, &["metadata", "name"]);
        let said = wanted.describe(namespace);
        Some(format!(
            "namespace {name:?} is exempt from Pod Security, and the policy ({said}) will be ignored"
        ))
    }

    fn pod(&self, request: &mut AdmissionRequest<'_>) -> Result<(), Status> {
        if self.exempts(request) {
            return Ok(());
        }
        let policy = self.policy(request).ok_or_else(|| {
            Status::internal(format!(
                "failed to lookup namespace {:?}",
                request.namespace
            ))
        })?;
        if policy.is_privileged() {
            note(request, "enforce-policy", policy.enforce.to_string());
            return Ok(());
        }
        if let Some(old) = request.old
            && same_images(&request.object, old)
        {
            return Ok(());
        }
        if self.is_of_exempt_class(&request.object) {
            note(request, "exempt", "runtimeClass".to_owned());
            return Ok(());
        }
        note(request, "enforce-policy", policy.enforce.to_string());
        audit(request, policy.audit, &[]);
        let found = evaluate(policy.enforce, &request.object);
        if found.is_empty() {
            warn(request, policy.warn, &[]);
            return Ok(());
        }
        let why = format!(
            "violates PodSecurity \"{}\": {}",
            policy.enforce,
            details(&found)
        );
        Err(Status::forbidden("", "pods", request.name, &why))
    }

    fn template(&self, request: &mut AdmissionRequest<'_>, path: &[&str]) {
        if self.exempts(request) {
            return;
        }
        let template = at(&request.object, path);
        if self.is_of_exempt_class(template) {
            note(request, "exempt", "runtimeClass".to_owned());
        } else if let Some(policy) = self.policy(request)
            && !template.is_null()
        {
            audit(request, policy.audit, path);
            warn(request, policy.warn, path);
        }
    }

    fn namespace(&self, request: &mut AdmissionRequest<'_>) -> Result<(), Status> {
        let (new, faults) = self.policy_of(&request.object);
        let name = text(&request.object, &["metadata", "name"]).to_owned();
        let is_exempt = self.configuration.exempt.namespaces.contains(&name);
        let refuse = |faults: ErrorList| Err(faults.to_status("", "Namespace", request.name));
        let Some(old) = request.old else {
            if !faults.is_empty() {
                return refuse(faults);
            }
            if is_exempt {
                let told = self.exemption_warning(&request.object, &new);
                request.warnings.extend(told);
            }
            return Ok(());
        };
        let (old, old_faults) = self.policy_of(old);
        if !faults.is_empty() && faults != old_faults {
            return refuse(faults);
        }
        let relaxed =
            new.enforce.version == old.enforce.version && new.enforce.level <= old.enforce.level;
        if new.enforce != old.enforce && new.enforce.level != Level::Privileged && !relaxed {
            if is_exempt {
                let told = self.exemption_warning(&request.object, &new);
                request.warnings.extend(told);
                return Ok(());
            }
            let mut pods = all_in(&self.core, "", "pods", &name);
            pods.retain(|pod| !self.is_of_exempt_class(pod));
            let warnings = survey(&name, new.enforce, pods);
            request.warnings.extend(warnings);
        }
        Ok(())
    }
}

/// The message for the violations of the pod at `path`, if any.
fn violation(object: &Value, wanted: LevelVersion, path: &[&str]) -> Option<String> {
    let found = evaluate(wanted, at(object, path));
    let told = || {
        format!(
            "would violate PodSecurity \"{wanted}\": {}",
            details(&found)
        )
    };
    (!found.is_empty()).then(told)
}

fn warn(request: &mut AdmissionRequest<'_>, wanted: LevelVersion, path: &[&str]) {
    let told = violation(&request.object, wanted, path);
    request.warnings.extend(told);
}

fn audit(request: &mut AdmissionRequest<'_>, wanted: LevelVersion, path: &[&str]) {
    if let Some(told) = violation(&request.object, wanted, path) {
        note(request, "audit-violations", told);
    }
}

/// Adds an audit annotation.
fn note(request: &mut AdmissionRequest<'_>, key: &str, value: String) {
    let key = format!("pod-security.kubernetes.io/{key}");
    request.annotations.push((key, value));
}

fn details(found: &[Finding]) -> String {
    let one = |finding: &Finding| format!("{} ({})", finding.reason, finding.detail);
    found.iter().map(one).collect::<Vec<_>>().join(", ")
}

/// Whether the images, the only mutable field relevant here, are unchanged. Ephemeral containers may have been removed.
fn same_images(new: &Value, old: &Value) -> bool {
    let images = |pod: &Value, list: &str| -> Vec<(String, String)> {
        items(pod, &["spec", list])
            .iter()
            .map(|one| {
                (
                    text(one, &["name"]).to_owned(),
                    text(one, &["image"]).to_owned(),
                )
            })
            .collect()
    };
    let fixed = ["containers", "initContainers"].iter().all(|list| {
        let (new, old) = (images(new, list), images(old, list));
        new.len() == old.len() && new.iter().zip(&old).all(|(new, old)| new.1 == old.1)
    });
    let before = images(old, "ephemeralContainers");
    fixed
        && images(new, "ephemeralContainers")
            .iter()
            .all(|one| before.contains(one))
}

/// One pod of each controller first, then the others.
fn by_importance(pods: Vec<Value>) -> Vec<Value> {
    let mut controllers = BTreeSet::new();
    let (mut first, others): (Vec<_>, Vec<_>) = pods.into_iter().partition(|pod| {
        let meta = Meta::from_value(pod);
        let owner = meta.controller().map(|owner| owner.uid.clone());
        owner.is_none_or(|uid| controllers.insert(uid))
    });
    first.extend(others);
    first
}

/// Warnings about existing pods that violate the new level.
fn survey(namespace: &str, wanted: LevelVersion, pods: Vec<Value>) -> Vec<String> {
    let total = pods.len();
    let mut found: BTreeMap<String, (String, usize)> = BTreeMap::new();
    for pod in by_importance(pods).iter().take(PODS_CHECKED) {
        let reasons: Vec<String> = evaluate(wanted, pod)
            .into_iter()
            .map(|finding| finding.reason)
            .collect();
        if reasons.is_empty() {
            continue;
        }
        let name = text(get(pod, "metadata"), &["name"]).to_owned();
        let (first, count) = found.entry(reasons.join(", ")).or_insert((name.clone(), 0));
        *count += 1;
        if name < *first {
            *first = name;
        }
    }
    let mut said = Vec::new();
    if total > PODS_CHECKED {
        said.push(format!(
            "new PodSecurity enforce level only checked against the first {PODS_CHECKED} of {total} existing pods"
        ));
    }
    if !found.is_empty() {
        said.push(format!(
            "existing pods in namespace \"{namespace}\" violate the new PodSecurity enforce level \"{wanted}\""
        ));
    }
    let mut pods: Vec<String> = found
        .into_iter()
        .map(|(why, (name, count))| match count {
            1 => format!("{name}: {why}"),
            2 => format!("{name} (and 1 other pod): {why}"),
            more => format!("{name} (and {} other pods): {why}", more - 1),
        })
        .collect();
    pods.sort();
    said.extend(pods);
    said
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use serde_json::json;

    #[test]
    fn pods_of_a_namespace_are_told_together() {
        let pod = |name: &str, pid: bool| json!({"metadata": {"name": name}, "spec": {"hostPID": pid, "containers": [{"name": "c"}]}});
        let wanted = LevelVersion {
            level: Level::Baseline,
            version: policy::LATEST,
        };
        let pods = vec![pod("b", true), pod("a", true), pod("c", false)];
        assert_eq!(
            survey("n", wanted, pods),
            [
                "existing pods in namespace \"n\" violate the new PodSecurity enforce level \"baseline:latest\"",
                "a (and 1 other pod): host namespaces",
            ]
        );
    }

    #[test]
    fn only_images_matter_in_updates() {
        let pod = |image: &str, label: &str| json!({"metadata": {"labels": {"a": label}}, "spec": {"containers": [{"name": "c", "image": image}]}});
        assert!(same_images(&pod("x", "1"), &pod("x", "2")));
        assert!(!same_images(&pod("y", "1"), &pod("x", "1")));
    }
}
