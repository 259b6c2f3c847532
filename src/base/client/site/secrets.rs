//! Which Secrets of routes a `wan` or `metered` node may read.
//!
//! The ingress controller adds one rule for each pattern of node names to the Role that grants the ingress its Secrets.
//! The API server enforces these rules, and the node reads them to know what to watch and to retain.

use k8s_openapi::api::rbac::v1::{PolicyRule, Role};

/// The user of the nodes' ingress, and the name of its Role in each namespace.
pub const INGRESS_USER: &str = "sampan:agent:ingress";

const GROUP: &str = "ingress.sampan.io";
const RESOURCE_PREFIX: &str = "nodes/";
const VERB: &str = "serve";

/// Gives these Secrets to the nodes of a pattern: a node's name, or the start of names followed by `*`.
pub fn rule(pattern: &str, secrets: Vec<String>) -> PolicyRule {
    PolicyRule {
        api_groups: Some(vec![GROUP.to_owned()]),
        resources: Some(vec![format!("{RESOURCE_PREFIX}{pattern}")]),
        resource_names: Some(secrets),
        verbs: vec![VERB.to_owned()],
        ..PolicyRule::default()
    }
}

/// Whether a pattern names this node.
pub fn matches(pattern: &str, node: &str) -> bool {
    match pattern.strip_suffix('*') {
        Some(start) => node.starts_with(start),
        None => pattern == node,
    }
}

/// Whether the Role gives this Secret to this remote node.
pub fn is_granted(role: &Role, node: &str, secret: &str) -> bool {
    rules_grant(role.rules.as_deref().unwrap_or_default(), node, secret)
}

/// Like [`is_granted`], for the rules of a Role.
pub fn rules_grant(rules: &[PolicyRule], node: &str, secret: &str) -> bool {
    rules.iter().any(|rule| {
        let resources = rule.resources.iter().flatten();
        let mut patterns = resources.filter_map(|resource| resource.strip_prefix(RESOURCE_PREFIX));
        let mut names = rule.resource_names.iter().flatten();
        rule.verbs == [VERB]
            && patterns.any(|pattern| matches(pattern, node))
            && names.any(|name| name == secret)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_secret_goes_only_to_the_nodes_of_its_pattern() {
        let rules = [("shed", "camera"), ("shop-*", "till"), ("*", "status")];
        let rules = rules.map(|(pattern, secret)| rule(pattern, vec![secret.to_owned()]));
        let role = Role {
            rules: Some(rules.into()),
            ..Role::default()
        };
        for (node, secret, expected) in [
            ("shed", "camera", true),
            ("shed-2", "camera", false),
            ("shed", "till", false),
            ("shop-7", "till", true),
            ("van", "status", true),
            ("van", "other", false),
        ] {
            assert_eq!(is_granted(&role, node, secret), expected, "{node} {secret}");
        }
    }

    #[test]
    fn a_role_of_version_0_4_is_read() -> serde_json::Result<()> {
        let role = serde_json::from_str(
            r#"{"rules": [
                {"apiGroups": [""], "resources": ["secrets"], "resourceNames": ["bank", "till"], "verbs": ["list", "watch"]},
                {"apiGroups": ["ingress.sampan.io"], "resources": ["nodes/shop-*"], "resourceNames": ["till"], "verbs": ["serve"]}
            ]}"#,
        )?;
        assert!(is_granted(&role, "shop-7", "till"));
        assert!(!is_granted(&role, "shop-7", "bank"));
        Ok(())
    }
}
