//! Why RBAC forbids a Pod's request: the binding or rule that nearly allows it.

use serde_json::Value;

use crate::facts::Query;
use crate::json::{Json, join, plain};
use crate::kind::Kind;
use crate::reader::{Need, Reader};

/// What a log line says was refused.
#[derive(Debug, PartialEq, Eq)]
struct Request<'t> {
    verb: &'t str,
    resource: &'t str,
    group: &'t str,
    /// Empty at the cluster scope.
    namespace: &'t str,
}

impl<'t> Request<'t> {
    /// Reads upstream's text, which client libraries quote, often with escapes.
    fn parse(line: &'t str) -> Option<Self> {
        let (head, rest) = line.rsplit_once(" resource ")?;
        let quoted = |text: &'t str| Some(text.split('"').nth(1)?.trim_end_matches('\\'));
        let after = |label| quoted(rest.split_once(label)?.1);
        Some(Self {
            verb: head.rsplit_once("cannot ")?.1,
            resource: quoted(rest)?,
            group: after("API group")?,
            namespace: after("in the namespace").unwrap_or_default(),
        })
    }

    /// The fields of a rule that exclude the request, each with the value that it lacks.
    fn lacking(&self, rule: &Value) -> Vec<(&'static str, &'t str)> {
        let wanted = [
            ("resources", self.resource),
            ("apiGroups", self.group),
            ("verbs", self.verb),
        ];
        let lacks = |(field, value): &(&str, &str)| {
            !(rule.list(field).iter()).any(|one| one == "*" || one == value)
        };
        wanted.into_iter().filter(lacks).collect()
    }
}

/// Many users may not read RBAC objects, which is no gap: the general advice then stands.
fn list<'a>(reader: &Reader<'a>, kind: Kind, namespace: &str) -> Option<&'a [Value]> {
    let fact = reader.fact(&Query::List(kind, namespace.to_owned()), Need::Detail);
    Some(fact.ok()?.as_ref().ok()?.list("items"))
}

/// What to change so that the ServiceAccount `account` may make the request in `line`.
pub(super) fn near_miss(
    reader: &Reader<'_>,
    (namespace, account): (&str, &str),
    line: &str,
) -> Option<String> {
    let request = Request::parse(line)?;
    let [local, global, roles, cluster_roles] = [
        Kind::RoleBinding,
        Kind::ClusterRoleBinding,
        Kind::Role,
        Kind::ClusterRole,
    ]
    .map(|kind| list(reader, kind, ""));
    let all_roles = Vec::from_iter(roles?.iter().chain(cluster_roles?));
    let mut found = Vec::new();
    for binding in local?.iter().chain(global?) {
        let role_namespace = match binding.text("roleRef.kind") {
            "Role" => binding.namespace(),
            _ => "",
        };
        let role = all_roles.iter().find(|one| {
            one.namespace() == role_namespace && one.name() == binding.text("roleRef.name")
        });
        let subjects = binding.list("subjects").iter();
        for subject in subjects.filter(|one| one["kind"] == "ServiceAccount") {
            let home = subject["namespace"].as_str().unwrap_or(binding.namespace());
            let bound = (home, subject.text("name"));
            let text = compare(
                &request,
                binding,
                role.copied(),
                bound,
                (namespace, account),
            );
            found.extend(text.map(|text| (bound != (namespace, account), text)));
        }
    }
    // The account's own bindings come first.
    Some(found.into_iter().min_by_key(|(is_other, _)| *is_other)?.1)
}

/// How a binding for the ServiceAccount `bound` falls short, if it does so in one respect only.
fn compare(
    request: &Request<'_>,
    binding: &Value,
    role: Option<&Value>,
    bound: (&str, &str),
    own: (&str, &str),
) -> Option<String> {
    let title = match binding.namespace() {
        "" => format!("ClusterRoleBinding {}", binding.name()),
        namespace => format!("RoleBinding {namespace}/{}", binding.name()),
    };
    let role_title = ["roleRef.kind", "roleRef.name"].map(|path| binding.text(path));
    let role_title = role_title.join(" ");
    let Some(role) = role else {
        return (bound == own).then(|| format!("{title} names {role_title}, which does not exist"));
    };
    let rules = role.list("rules").iter();
    let (rule, lacking) =
        rules
            .map(|rule| (rule, request.lacking(rule)))
            .min_by_key(|(_, lacking)| {
                let is_other_resource = lacking.iter().any(|(field, _)| *field == "resources");
                (lacking.len(), is_other_resource)
            })?;
    let is_in_scope = ["", request.namespace].contains(&binding.namespace());
    match (&lacking[..], bound == own, is_in_scope) {
        ([], true, false) if request.namespace.is_empty() => Some(format!(
            "{title} counts in its namespace only, and this request is at the cluster scope, which takes a ClusterRole and a ClusterRoleBinding"
        )),
        ([], true, false) => Some(format!(
            "{title} counts in its namespace only, not in {}",
            request.namespace
        )),
        ([(field, value)], true, true) => Some(format!(
            "a rule of {role_title} has the {field} [{}], without {value:?}",
            join(
                rule.list(field)
                    .iter()
                    .map(|one| format!("{:?}", plain(one)))
            )
        )),
        ([], false, true) if bound.1 == own.1 && own.1 != "default" => Some(format!(
            "{title} allows it for the ServiceAccount {} in namespace {}, but this Pod is in {}",
            bound.1, bound.0, own.0
        )),
        ([], false, true) if bound.0 == own.0 && own.0 != "kube-system" => Some(format!(
            "{title} allows it for the ServiceAccount {}, but this Pod's serviceAccountName is {}",
            bound.1, own.1
        )),
        _ => None,
    }
}
