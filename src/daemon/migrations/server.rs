//! The migrations of the cluster's objects. Every server runs them before it is ready, possibly beside another that does too.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::Context as _;
use futures_util::future::BoxFuture;
use sampan_apiserver::auth::ObjectSource;
use sampan_apiserver::request::{Attributes, Authorizer, Decision};
use sampan_client::{Client, Error};

use super::{dns_grants, load_balancer_taints};

struct Migration {
    /// Completes "cannot ...".
    action: &'static str,
    run: fn(&Client) -> BoxFuture<'_, Result<(), Error>>,
}

const MIGRATIONS: &[Migration] = &[
    Migration {
        action: "remove the DNS permissions that 0.1 gave to all nodes",
        run: |client| Box::pin(dns_grants::remove(client)),
    },
    Migration {
        action: "keep the load balancer ports that 0.8 opened on tainted nodes",
        run: |client| Box::pin(load_balancer_taints::annotate_nodes(client)),
    },
];

/// Runs the list. The API is served meanwhile, so until then this is also an authorizer, which denies the users whose stored
/// roles still allow too much, and the writes that would hide what needs converting.
pub(crate) struct Migrations {
    objects: Arc<dyn ObjectSource>,
    is_done: AtomicBool,
}

impl Migrations {
    pub(crate) fn new(objects: Arc<dyn ObjectSource>) -> Self {
        Self {
            objects,
            is_done: AtomicBool::new(false),
        }
    }

    /// Stops at the first failure, since later entries may rely on earlier ones.
    pub(crate) async fn run(&self, client: &Client) -> anyhow::Result<()> {
        for migration in MIGRATIONS {
            (migration.run)(client)
                .await
                .with_context(|| format!("cannot {}", migration.action))?;
        }
        self.is_done.store(true, Ordering::Release);
        Ok(())
    }
}

impl Authorizer for Migrations {
    fn authorize(&self, attributes: &Attributes<'_>) -> Decision {
        if self.is_done.load(Ordering::Acquire) {
            return Decision::NoOpinion(String::new());
        }
        if dns_grants::apply_to(&attributes.user.username, &*self.objects) {
            return Decision::Deny("the server is still migrating this user's roles".to_owned());
        }
        if load_balancer_taints::is_too_early(attributes, &*self.objects) {
            return Decision::Deny("the server is still migrating this Node".to_owned());
        }
        Decision::NoOpinion(String::new())
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use bytes::Bytes;
    use sampan_api::UserInfo;
    use sampan_apiserver::auth::ChangeHandler;
    use sampan_apiserver::request::ResourceAttributes;
    use serde_json::{Value, json};

    use super::*;

    /// One object, with its resource.
    struct Stored(&'static str, Value);

    impl ObjectSource for Stored {
        fn object(&self, _: &str, resource: &str, _: &str, name: &str) -> Option<Bytes> {
            (resource == self.0 && self.1["metadata"]["name"] == name)
                .then(|| self.1.to_string().into())
        }

        fn subscribe(&self, _: &str, _: &str, _: ChangeHandler) {}
    }

    fn binding(resource: &'static str, subjects: Value) -> Stored {
        let role = json!({"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": "sampan:dns"});
        let metadata = json!({"name": "sampan:dns"});
        Stored(
            resource,
            json!({"metadata": metadata, "roleRef": role, "subjects": subjects}),
        )
    }

    fn role(resource: &str) -> Stored {
        let rules = json!([{"resources": [resource], "verbs": ["update"]}]);
        Stored(
            "roles",
            json!({"metadata": {"name": "sampan:agent:dns"}, "rules": rules}),
        )
    }

    #[test]
    fn only_a_user_with_an_old_grant_is_denied_before_the_migrations() {
        let (proxy, dns) = ("system:kube-proxy", "sampan:agent:dns");
        let user = |name: &str| json!([{"kind": "User", "name": name}]);
        for (stored, expected) in [
            (binding("clusterrolebindings", user(proxy)), vec![proxy]),
            (binding("rolebindings", user(proxy)), vec![proxy]),
            (binding("rolebindings", json!("unreadable")), vec![proxy]),
            (binding("rolebindings", user("other")), vec![]),
            (role("endpointslices"), vec![dns]),
            (role("configmaps"), vec![]),
        ] {
            let object = stored.1.clone();
            let migrations = Migrations::new(Arc::new(stored));
            let mut denied = vec![proxy, dns, "system:node:a"];
            denied.retain(|name| {
                let attributes = Attributes {
                    user: &UserInfo::authenticated(*name, &[]),
                    verb: "get",
                    resource: None,
                    path: "/api",
                };
                matches!(migrations.authorize(&attributes), Decision::Deny(_))
            });
            assert_eq!(denied, expected, "{object}");
        }
    }

    #[test]
    fn an_old_tainted_node_keeps_its_version_until_the_migrations() {
        for (release, taint, verb, expected) in [
            ("0.8.0", "edge", "patch", true),
            ("0.8.0", "edge", "get", false),
            ("0.8.0", "node.kubernetes.io/unreachable", "patch", false),
            ("0.9.0", "edge", "patch", false),
        ] {
            let node = json!({"metadata": {"name": "a"}, "spec": {"taints": [{"key": taint, "effect": "NoSchedule"}]},
                "status": {"nodeInfo": {"kubeletVersion": format!("v1.37.2+sampan{release}")}}});
            let migrations = Migrations::new(Arc::new(Stored("nodes", node)));
            let attributes = Attributes {
                user: &UserInfo::authenticated("system:node:a", &[]),
                verb,
                resource: Some(ResourceAttributes {
                    resource: "nodes",
                    subresource: "status",
                    name: "a",
                    ..ResourceAttributes::default()
                }),
                path: "",
            };
            let is_denied = matches!(migrations.authorize(&attributes), Decision::Deny(_));
            assert_eq!(is_denied, expected, "{release} {taint} {verb}");
        }
    }
}
