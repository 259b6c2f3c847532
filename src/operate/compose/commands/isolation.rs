//! Checks that the cluster enforces a project's networks, and keeps an internal one closed in all projects that share it.

use std::collections::BTreeMap;

use sampan_api::json::Json as _;
use sampan_client::ListParams;
use sampan_cluster::info;
use sampan_types::keys;
use serde_json::{Value, json};

use super::api::{WORKLOAD_KINDS, Write, is_ours, workload_of};
use super::docker::DockerState;
use super::error::Result;
use super::{Session, refuse};
use crate::convert::networks;
use crate::model::Project;
use crate::plan::{PROJECT_LABEL, Plan};

/// Who made each network internal, by its label: a project's namespace, or `Docker`.
type InternalNetworks = BTreeMap<String, String>;

impl Session {
    /// Without enforcement, warns, and fails if the file asks for isolation.
    pub(super) async fn check_isolation(
        &self,
        project: &Project,
        docker: &DockerState,
    ) -> Result<()> {
        let cluster = info::read(&self.admin.cluster.client).await?;
        let is_disabled = |name: &str| cluster.disabled.iter().any(|component| component == name);
        if is_disabled("network") || cluster.flannel_backend.as_deref() == Some("none") {
            self.warn("the project's networks isolate only if your network plugin enforces NetworkPolicies");
        } else if is_disabled("network-policy") {
            self.warn("network-policy is disabled, so every Pod of the cluster can reach this project's services");
            refuse(&restrictions(
                project,
                &self.internal_networks(docker).await?,
            ))?;
        }
        if ["network", "dns", "kube-proxy"]
            .into_iter()
            .any(is_disabled)
        {
            self.warn("without the built-in network, DNS and proxy, names resolve only within the project, to addresses that change");
        }

        let policies = self.project_policies().await?;
        for name in unknown_networks(project, &self.namespace, &policies, docker) {
            self.warn(&format!(
                "no other project is on the external network {name}, nor was it found in Docker; check its name"
            ));
        }
        Ok(())
    }

    /// Returns the networks that others have made internal.
    pub(super) async fn internal_networks(&self, docker: &DockerState) -> Result<InternalNetworks> {
        let policies = self.project_policies().await?;
        let mut internal = internal_networks(&policies, &self.namespace);
        for name in docker.internal_networks(&self.project_name) {
            internal
                .entry(networks::label(name))
                .or_insert_with(|| "Docker".to_owned());
        }
        Ok(internal)
    }

    /// Closes the plan's internal networks in the projects that joined them while they were open.
    pub(super) async fn close_joined_networks(&self, plan: &Plan) -> Result<()> {
        for closed in plan
            .policies
            .iter()
            .filter(|policy| policy.annotation(keys::COMPOSE_INTERNAL_BY).is_some())
        {
            let policies = self.project_policies().await?;
            let is_same = |policy: &&Value| network_of(policy) == network_of(closed);
            for open in policies
                .iter()
                .filter(is_same)
                .filter(|policy| is_open(policy))
            {
                let namespace = open.namespace();
                let mut workloads = Vec::new();
                for kind in WORKLOAD_KINDS {
                    workloads.extend(
                        self.list_in(kind, Some(namespace), &ListParams::default())
                            .await?,
                    );
                }
                for patch in closing_patches(open, closed, &policies, &workloads) {
                    self.write(Write::Merge, &patch).await?;
                }
                self.warn(&format!("{} is internal, so it no longer leads outside for project {namespace} either; run `up` there", closed.name()));
            }
        }
        Ok(())
    }

    /// Returns the NetworkPolicies of all projects.
    async fn project_policies(&self) -> Result<Vec<Value>> {
        let projects = self
            .list_in("Namespace", None, &ListParams::labels(PROJECT_LABEL))
            .await?;
        let mut policies = self
            .list_in("NetworkPolicy", None, &ListParams::default())
            .await?;
        policies.retain(|policy| is_of_project(policy, &projects));
        Ok(policies)
    }
}

/// Whether a policy is one of a project. Its own labels do not prove that, since any namespace may write them.
fn is_of_project(policy: &Value, projects: &[Value]) -> bool {
    let is_its_namespace = |project: &Value| project.name() == policy.namespace();
    is_ours(policy) && projects.iter().any(is_its_namespace)
}

/// Returns the labels of networks among these.
fn networks_in(labels: &Value) -> impl Iterator<Item = &String> {
    let keys = labels
        .as_object()
        .into_iter()
        .flat_map(|labels| labels.keys());
    keys.filter(|key| key.starts_with(keys::COMPOSE_NETWORK_PREFIX))
}

fn network_of(policy: &Value) -> Option<&String> {
    networks_in(policy.at("spec.podSelector.matchLabels")).next()
}

/// Returns the project's external networks that neither Docker nor a project outside the namespace `own` has.
fn unknown_networks<'a>(
    project: &'a Project,
    own: &str,
    policies: &[Value],
    docker: &DockerState,
) -> Vec<&'a str> {
    let is_known = |name: &str| {
        let label = networks::label(name);
        let mut others = policies.iter().filter(|policy| policy.namespace() != own);
        docker.has_network(name) || others.any(|policy| network_of(policy) == Some(&label))
    };
    let external = project.networks.values().filter(|network| network.external);
    let names = external.map(|network| network.name.as_str());
    names.filter(|name| !is_known(name)).collect()
}

/// Whether a network's policy leads outside.
fn is_open(policy: &Value) -> bool {
    policy
        .list("spec.egress")
        .iter()
        .any(|rule| !rule.has("to"))
}

/// A network stays internal while any project has it so, unless the one that declared it has opened it since.
/// What `own` declared does not count, because its file decides anew.
fn internal_networks(policies: &[Value], own: &str) -> InternalNetworks {
    let mut internal = InternalNetworks::new();
    for policy in policies.iter().filter(|policy| !is_open(policy)) {
        let Some(network) = network_of(policy) else {
            continue;
        };
        let origin = policy
            .annotation(keys::COMPOSE_INTERNAL_BY)
            .unwrap_or(policy.namespace());
        let has_opened = |other: &Value| {
            other.namespace() == origin && network_of(other) == Some(network) && is_open(other)
        };
        if origin != own && !policies.iter().any(has_opened) {
            internal.insert(network.clone(), origin.to_owned());
        }
    }
    internal
}

/// Returns the merge patches that make the policy `open` like `closed`, and unpublish the ports of the workloads that
/// this leaves without a way out. The ports come first, so that a run after an interruption still finds them.
fn closing_patches(
    open: &Value,
    closed: &Value,
    policies: &[Value],
    workloads: &[Value],
) -> Vec<Value> {
    let patch = |policy: &Value, spec: Value| json!({"kind": "NetworkPolicy", "metadata": {"namespace": policy.namespace(), "name": policy.name()}, "spec": spec});
    let neighbours = Vec::from_iter(
        policies
            .iter()
            .filter(|policy| policy.namespace() == open.namespace()),
    );
    let leads_outside = |network: &String| {
        let mut own = neighbours
            .iter()
            .filter(|policy| network_of(policy) == Some(network));
        Some(network) != network_of(open) && own.any(|policy| is_open(policy))
    };

    let mut patches = Vec::new();
    for workload in workloads {
        let name = format!("ports-{}", workload_of(workload));
        if !networks_in(workload.at("spec.template.metadata.labels")).any(leads_outside)
            && let Some(ports) = neighbours.iter().find(|policy| policy.name() == name)
        {
            let routes = ports
                .list("spec.ingress")
                .iter()
                .filter(|rule| rule.has("from"));
            patches.push(patch(ports, json!({"ingress": Vec::from_iter(routes)})));
        }
    }
    let mut network = patch(open, json!({"egress": closed.at("spec.egress")}));
    network["metadata"]["annotations"] = closed.at("metadata.annotations").clone();
    patches.push(network);
    patches
}

/// A refusal for each service that the file cuts off from the outside or from another service.
fn restrictions(project: &Project, internal: &InternalNetworks) -> Vec<String> {
    let networks = |name: &String| {
        let service = &project.services[name];
        match service.network_mode.as_deref() {
            Some("bridge" | "default") => vec!["bridge"],
            _ => service.networks.keys().map(String::as_str).collect(),
        }
    };
    let is_internal = |key: &&str| {
        project.networks.get(*key).is_some_and(|network| {
            network.internal || internal.contains_key(&networks::label(&network.name))
        })
    };

    let mut refusals = Vec::new();
    for (name, service) in &project.services {
        let own = networks(name);
        let is_apart = |other: &&String| {
            let theirs = networks(other);
            !own.is_empty() && !theirs.is_empty() && !own.iter().any(|key| theirs.contains(key))
        };
        let restriction = if service.network_mode.as_deref() == Some("none") {
            "has no network".to_owned()
        } else if own.iter().any(is_internal) {
            "is on an internal network".to_owned()
        } else if let Some(other) = project.services.keys().find(is_apart) {
            format!("shares no network with {other}")
        } else {
            continue;
        };
        let message = format!(
            "service {name} {restriction}; enable network-policy on the servers to enforce that"
        );
        refusals.push(project.diagnostic(&["services", name], message).to_string());
    }
    refusals
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::testing::planned;

    #[test]
    fn only_a_file_that_isolates_needs_enforcement() {
        for (keys, expected) in [
            ("networks: [default, back]", 0),
            ("network_mode: host", 0),
            ("network_mode: 'service:a'", 0),
            ("network_mode: none", 1),
            ("networks: [default, closed]", 1),
            ("networks: [back]", 2),
            ("network_mode: bridge", 2),
        ] {
            let yaml = format!(
                "services: {{a: {{image: a}}, b: {{image: b, {keys}}}}}\nnetworks: {{back: {{}}, closed: {{internal: true}}}}"
            );
            assert_eq!(
                restrictions(&planned(&yaml).0, &BTreeMap::new()).len(),
                expected,
                "{keys}"
            );
        }
    }

    /// The objects of a project whose service `locked` is only on the network `vault`, which has these keys.
    fn deployed(project: &str, keys: &str) -> Vec<Value> {
        let yaml = format!(
            "name: {project}
services:
  locked: {{image: a, restart: always, networks: [vault], ports: ['8001:80']}}
  both: {{image: a, restart: always, networks: [vault, default], ports: ['8002:80']}}
networks: {{vault: {{name: vault, {keys}}}}}"
        );
        planned(&yaml).1.objects().cloned().collect()
    }

    #[test]
    fn an_external_network_that_nobody_else_has_is_named() {
        let yaml = "services: {a: {image: a, networks: [default, vault, valut]}}
networks: {vault: {external: true}, valut: {external: true}}";
        let project = planned(yaml).0;
        let policies = deployed("edge", "internal: false");
        let unknown = |own| unknown_networks(&project, own, &policies, &DockerState::default());
        assert_eq!(unknown("app"), ["valut"]);
        assert_eq!(unknown("edge"), ["valut", "vault"]);
    }

    #[test]
    fn a_policy_counts_only_in_the_namespace_of_a_project() {
        let objects = deployed("edge", "internal: true");
        let policy = objects
            .iter()
            .find(|policy| policy.name() == "network-vault")
            .expect("the policy");
        for (project, counts) in [("edge", true), ("wiki", false)] {
            let projects = [json!({"metadata": {"name": project}})];
            assert_eq!(is_of_project(policy, &projects), counts, "{project}");
        }
    }

    #[test]
    fn a_network_is_internal_for_all_until_its_declarer_opens_it() {
        let origins = |policies: &[Value], own| {
            Vec::from_iter(internal_networks(policies, own).into_values())
        };
        let mut edge = deployed("edge", "internal: true");
        let closed = edge
            .iter()
            .find(|policy| policy.name() == "network-vault")
            .cloned()
            .expect("the policy");
        // As 0.4.0 wrote it.
        edge.iter_mut()
            .for_each(|object| object["metadata"]["annotations"] = Value::Null);
        assert_eq!(origins(&edge, "wiki"), ["edge"]);

        let mut wiki = deployed("wiki", "external: true");
        let index = wiki
            .iter()
            .position(|policy| policy.name() == "network-vault")
            .expect("the policy");
        let workloads = Vec::from_iter(
            wiki.iter()
                .filter(|object| object["kind"] == "Deployment")
                .cloned(),
        );
        let patches = closing_patches(&wiki[index], &closed, &wiki, &workloads);
        let [ports, network] = patches.as_slice() else {
            panic!("{patches:?}");
        };
        assert_eq!(ports.name(), "ports-locked");
        assert_eq!(ports["spec"], json!({"ingress": []}));
        wiki[index]["spec"]["egress"] = network["spec"]["egress"].clone();
        wiki[index]["metadata"] = network["metadata"].clone();

        assert_eq!(origins(&wiki, "wiki"), ["edge"], "edge is down");
        assert!(origins(&wiki, "edge").is_empty());
        wiki.extend(deployed("edge", "internal: false"));
        assert!(origins(&wiki, "wiki").is_empty());
    }
}
