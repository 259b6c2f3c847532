//! Matches requests against a FlowSchema and assigns them to flows. Pure.
//!
//! Upstream counterpart: `rule.go` in `staging/src/k8s.io/apiserver/pkg/util/flowcontrol`.

use std::hash::{DefaultHasher, Hash as _, Hasher as _};

use sampan_api::UserInfo;
use sampan_api::user::well_known::SERVICE_ACCOUNT_USER_PREFIX;
use serde::Deserialize;

use crate::request::{Attributes, ResourceAttributes};

/// The fields of a FlowSchema that are needed here.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub struct FlowSchema {
    pub metadata: Metadata,
    pub spec: Spec,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub struct Metadata {
    pub name: String,
    pub uid: String,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Spec {
    pub matching_precedence: i64,
    pub priority_level_configuration: Named,
    distinguisher_method: Option<Method>,
    rules: Vec<Rule>,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub struct Named {
    pub name: String,
}

#[derive(Debug, Clone, Deserialize)]
#[serde(tag = "type")]
enum Method {
    ByUser,
    ByNamespace,
    #[serde(other)]
    Other,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Rule {
    subjects: Vec<Subject>,
    resource_rules: Vec<ResourceRule>,
    non_resource_rules: Vec<UrlRule>,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Subject {
    user: Option<Named>,
    group: Option<Named>,
    service_account: Option<Account>,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
struct Account {
    namespace: String,
    name: String,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct ResourceRule {
    verbs: Vec<String>,
    api_groups: Vec<String>,
    resources: Vec<String>,
    cluster_scope: bool,
    namespaces: Vec<String>,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct UrlRule {
    verbs: Vec<String>,
    #[serde(rename = "nonResourceURLs")]
    non_resource_urls: Vec<String>,
}

impl FlowSchema {
    pub fn covers(&self, request: &Attributes<'_>) -> bool {
        self.spec.rules.iter().any(|rule| rule.covers(request))
    }

    /// The hash that identifies the request's flow.
    pub fn flow(&self, request: &Attributes<'_>) -> u64 {
        let namespace = request.resource.as_ref().map_or("", |one| one.namespace);
        let distinguisher = match self.spec.distinguisher_method {
            Some(Method::ByUser) => request.user.username.as_str(),
            Some(Method::ByNamespace) => namespace,
            Some(Method::Other) | None => "",
        };
        let mut hasher = DefaultHasher::new();
        (&self.metadata.name, distinguisher).hash(&mut hasher);
        hasher.finish()
    }
}

/// Whether the list contains `value` or `*`.
fn holds(list: &[String], value: &str) -> bool {
    list.iter().any(|item| item == value || item == "*")
}

impl Rule {
    fn covers(&self, request: &Attributes<'_>) -> bool {
        let mut subjects = self.subjects.iter();
        if !subjects.any(|subject| subject.covers(request.user)) {
            return false;
        }
        match &request.resource {
            Some(target) => {
                let mut rules = self.resource_rules.iter();
                rules.any(|rule| rule.covers(request.verb, target))
            }
            None => {
                let mut rules = self.non_resource_rules.iter();
                rules.any(|rule| rule.covers(request.verb, request.path))
            }
        }
    }
}

impl Subject {
    fn covers(&self, user: &UserInfo) -> bool {
        let is_user = |named: &Named| named.name == "*" || named.name == user.username;
        let is_group = |named: &Named| named.name == "*" || user.in_group(&named.name);
        self.user.as_ref().is_some_and(is_user)
            || self.group.as_ref().is_some_and(is_group)
            || self
                .service_account
                .as_ref()
                .is_some_and(|account| account.is(&user.username))
    }
}

impl Account {
    fn is(&self, username: &str) -> bool {
        let account = username.strip_prefix(SERVICE_ACCOUNT_USER_PREFIX);
        let parts = account.and_then(|account| account.split_once(':'));
        parts.is_some_and(|(namespace, name)| {
            namespace == self.namespace && (self.name == "*" || self.name == name)
        })
    }
}

impl ResourceRule {
    fn covers(&self, verb: &str, target: &ResourceAttributes<'_>) -> bool {
        let here = match target.namespace {
            "" => self.cluster_scope,
            namespace => holds(&self.namespaces, namespace),
        };
        here && holds(&self.verbs, verb)
            && holds(&self.api_groups, target.group)
            && self.resources.iter().any(|own| is_resource(own, target))
    }
}

/// `*`, `pods`, `pods/status`.
fn is_resource(own: &str, target: &ResourceAttributes<'_>) -> bool {
    if own == "*" {
        return true;
    }
    match target.subresource {
        "" => own == target.resource,
        subresource => {
            let rest = own.strip_prefix(target.resource);
            rest.and_then(|rest| rest.strip_prefix('/')) == Some(subresource)
        }
    }
}

impl UrlRule {
    fn covers(&self, verb: &str, path: &str) -> bool {
        holds(&self.verbs, verb) && self.non_resource_urls.iter().any(|url| is_below(path, url))
    }
}

/// Both `/healthz` and `/healthz/*` match `/healthz/etcd`.
fn is_below(path: &str, url: &str) -> bool {
    if url == "*" || url == path {
        return true;
    }
    let folder = url.strip_suffix('*').unwrap_or(url).trim_end_matches('/');
    let rest = path.strip_prefix(folder);
    rest.is_some_and(|rest| rest.starts_with('/'))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::json;

    use super::*;
    use crate::bootstrap::flow;

    /// The name of the first default schema that matches a request.
    fn schema_of(user: &str, groups: &[&str], verb: &str, path: &str) -> String {
        let mut schemas: Vec<FlowSchema> = flow::objects()
            .into_iter()
            .filter(|object| object["kind"] == "FlowSchema")
            .map(|object| serde_json::from_value(object).unwrap())
            .collect();
        schemas.sort_by_key(|schema| schema.spec.matching_precedence);
        let user = UserInfo::authenticated(user, groups);
        let parts: Vec<&str> = path.split(':').collect();
        let resource = match parts.as_slice() {
            [group, namespace, resource, subresource] => Some(ResourceAttributes {
                group,
                namespace,
                resource,
                subresource,
                ..ResourceAttributes::default()
            }),
            _ => None,
        };
        let request = Attributes {
            user: &user,
            verb,
            resource,
            path,
        };
        let found = schemas.iter().find(|schema| schema.covers(&request));
        found.unwrap().metadata.name.clone()
    }

    #[test]
    fn default_schemas_tell_requests_apart() {
        let leases = "coordination.k8s.io:kube-system:leases:";
        let accounts = ["system:serviceaccounts"];
        let of_system = "system:serviceaccount:kube-system:x";
        for (user, groups, verb, path, expected) in [
            ("a", &["system:masters"][..], "get", "::pods:", "exempt"),
            ("a", &[], "get", "/readyz/ping", "probes"),
            ("a", &[], "get", "/version", "global-default"),
            ("a", &[], "list", ":n:pods:", "global-default"),
            (
                "n",
                &["system:nodes"],
                "patch",
                "::nodes:status",
                "system-node-high",
            ),
            (
                "n",
                &["system:nodes"],
                "get",
                "::nodes:proxy",
                "system-nodes",
            ),
            (
                "n",
                &["system:nodes"],
                "update",
                ":n:pods:status",
                "system-nodes",
            ),
            (
                of_system,
                &accounts,
                "update",
                leases,
                "system-leader-election",
            ),
            (
                of_system,
                &accounts,
                "list",
                ":n:pods:",
                "kube-system-service-accounts",
            ),
            (
                "system:serviceaccount:kube-systems:x",
                &accounts,
                "list",
                ":n:pods:",
                "service-accounts",
            ),
            (
                "system:kube-scheduler",
                &[],
                "create",
                ":n:pods:binding",
                "kube-scheduler",
            ),
        ] {
            assert_eq!(
                schema_of(user, groups, verb, path),
                expected,
                "{user} {verb} {path}"
            );
        }
    }

    #[test]
    fn flows_are_told_apart_as_the_schema_says() {
        let (alice, bob) = (
            UserInfo::authenticated("a", &[]),
            UserInfo::authenticated("b", &[]),
        );
        let ask = |method: Option<&str>, user, namespace| {
            let mut spec = json!({});
            if let Some(method) = method {
                spec = json!({"distinguisherMethod": {"type": method}});
            }
            let object = json!({"metadata": {"name": "s"}, "spec": spec});
            let schema: FlowSchema = serde_json::from_value(object).unwrap();
            schema.flow(&Attributes {
                user,
                verb: "get",
                path: "",
                resource: Some(ResourceAttributes {
                    namespace,
                    ..ResourceAttributes::default()
                }),
            })
        };
        let by_user = |user, namespace| ask(Some("ByUser"), user, namespace);
        assert_eq!(by_user(&alice, "x"), by_user(&alice, "y"));
        assert_ne!(by_user(&alice, "x"), by_user(&bob, "x"));
        let by_namespace = |user, namespace| ask(Some("ByNamespace"), user, namespace);
        assert_ne!(by_namespace(&alice, "x"), by_namespace(&alice, "y"));
        assert_eq!(by_namespace(&alice, "x"), by_namespace(&bob, "x"));
        assert_eq!(ask(None, &alice, "x"), ask(None, &bob, "y"));
    }
}
