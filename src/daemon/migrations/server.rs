//! The migrations of the cluster's objects. Every server runs them before it is ready, possibly beside another that does too.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::Context as _;
use futures_util::future::BoxFuture;
use sampan_apiserver::auth::ObjectSource;
use sampan_apiserver::request::{Attributes, Authorizer, Decision};
use sampan_client::{Client, Error};

use super::dns_grants;

struct Migration {
    /// Completes "cannot ...".
    action: &'static str,
    run: fn(&Client) -> BoxFuture<'_, Result<(), Error>>,
}

const MIGRATIONS: &[Migration] = &[Migration {
    action: "remove the DNS permissions that 0.1 gave to all nodes",
    run: |client| Box::pin(dns_grants::remove(client)),
}];

/// Runs the list. The API is served meanwhile, so until then this is also an authorizer, which denies the users whose stored
/// roles still allow too much.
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
        if !self.is_done.load(Ordering::Acquire)
            && dns_grants::apply_to(&attributes.user.username, &*self.objects)
        {
            return Decision::Deny("the server is still migrating this user's roles".to_owned());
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
}
