//! Checks that the cluster enforces the NetworkPolicies that stand for a project's networks.

use sampan_cluster::info;

use super::error::Result;
use super::{Session, refuse};
use crate::model::Project;

impl Session {
    /// Without enforcement, warns, and fails if the file asks for isolation.
    pub(super) async fn check_isolation(&self, project: &Project) -> Result<()> {
        let cluster = info::read(self.operator.client()).await?;
        let is_disabled = |name: &str| cluster.disabled.iter().any(|component| component == name);
        if is_disabled("network") || cluster.flannel_backend.as_deref() == Some("none") {
            self.warn("the project's networks isolate only if your network plugin enforces NetworkPolicies");
        } else if is_disabled("network-policy") {
            self.warn("network-policy is disabled, so every Pod of the cluster can reach this project's services");
            refuse(&restrictions(project))?;
        }
        Ok(())
    }
}

/// A refusal for each service that the file cuts off from the outside or from another service.
fn restrictions(project: &Project) -> Vec<String> {
    let networks = |name: &String| {
        let service = &project.services[name];
        match service.network_mode.as_deref() {
            Some("bridge" | "default") => vec!["bridge"],
            _ => service.networks.keys().map(String::as_str).collect(),
        }
    };
    let is_internal = |key: &&str| {
        project
            .networks
            .get(*key)
            .is_some_and(|network| network.internal)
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
            assert_eq!(restrictions(&planned(&yaml).0).len(), expected, "{keys}");
        }
    }
}
