//! The audit policy (`Policy` of `audit.k8s.io/v1`): which requests are audited, and at which level. Pure.
//!
//! Upstream counterpart: `staging/src/k8s.io/apiserver/pkg/audit/policy`.

use sampan_api::field::{ErrorList, Path};
use sampan_api::names;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::auth::authorizer::{Attributes, ResourceAttributes};
use crate::configuration;

/// How much of a request is recorded; each level includes the previous ones.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub enum Level {
    #[default]
    None,
    Metadata,
    Request,
    RequestResponse,
}

impl Level {
    pub const ALL: [(&'static str, Self); 4] = [
        ("None", Self::None),
        ("Metadata", Self::Metadata),
        ("Request", Self::Request),
        ("RequestResponse", Self::RequestResponse),
    ];
}

/// The stage of a request at which an event is written.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub enum Stage {
    RequestReceived,
    /// The response to a long-running request has started.
    ResponseStarted,
    ResponseComplete,
    Panic,
}

impl Stage {
    const ALL: [(&'static str, Self); 4] = [
        ("RequestReceived", Self::RequestReceived),
        ("ResponseStarted", Self::ResponseStarted),
        ("ResponseComplete", Self::ResponseComplete),
        ("Panic", Self::Panic),
    ];
}

fn named<T: Copy>(table: &[(&'static str, T)], name: &str) -> Option<T> {
    let found = table.iter().find(|(known, _)| *known == name);
    found.map(|(_, value)| *value)
}

/// A validated policy.
#[derive(Debug, Clone, Default)]
pub struct Policy {
    rules: Vec<Rule>,
    /// For requests that match no rule.
    default: Decision,
}

/// How one request is audited.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Decision {
    pub level: Level,
    omitted: [bool; Stage::ALL.len()],
    pub omit_managed_fields: bool,
}

impl Decision {
    pub fn omits(&self, stage: Stage) -> bool {
        self.omitted[stage as usize]
    }

    fn omit(&mut self, stages: &[String]) {
        for stage in stages.iter().filter_map(|name| named(&Stage::ALL, name)) {
            self.omitted[stage as usize] = true;
        }
    }
}

#[derive(Debug, Clone)]
struct Rule {
    matches: RuleFields,
    decision: Decision,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct PolicyFields {
    rules: Vec<RuleFields>,
    omit_stages: Vec<String>,
    omit_managed_fields: bool,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct RuleFields {
    level: String,
    users: Vec<String>,
    user_groups: Vec<String>,
    verbs: Vec<String>,
    resources: Vec<GroupResources>,
    namespaces: Vec<String>,
    #[serde(rename = "nonResourceURLs")]
    non_resource_urls: Vec<String>,
    omit_stages: Vec<String>,
    omit_managed_fields: Option<bool>,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct GroupResources {
    group: String,
    resources: Vec<String>,
    resource_names: Vec<String>,
}

impl Policy {
    /// Parses a policy. Also returns the paths of unknown fields, which are ignored.
    pub fn parse(text: &str) -> Result<(Self, Vec<String>), String> {
        let mut document = configuration::document(text, "Policy", &["audit.k8s.io/v1"])?;
        let unknown = take_unknown(&mut document);
        // A YAML key without a value means an empty list.
        remove_nulls(&mut document);
        let fields: PolicyFields =
            serde_json::from_value(document).map_err(|error| error.to_string())?;
        let errors = check(&fields);
        if !errors.is_empty() {
            return Err(errors.aggregate());
        }
        if fields.rules.is_empty() {
            return Err("the policy has no rules".to_owned());
        }
        Ok((Self::of(fields), unknown))
    }

    fn of(fields: PolicyFields) -> Self {
        let mut default = Decision {
            omit_managed_fields: fields.omit_managed_fields,
            ..Decision::default()
        };
        default.omit(&fields.omit_stages);
        let rules = fields.rules.into_iter().map(|rule| {
            let mut decision = default;
            decision.level = named(&Level::ALL, &rule.level).unwrap_or_default();
            decision.omit(&rule.omit_stages);
            if let Some(omit) = rule.omit_managed_fields {
                decision.omit_managed_fields = omit;
            }
            Rule {
                matches: rule,
                decision,
            }
        });
        Self {
            rules: rules.collect(),
            default,
        }
    }

    /// The first matching rule decides.
    pub fn decide(&self, attributes: &Attributes<'_>) -> &Decision {
        let found = self
            .rules
            .iter()
            .find(|rule| rule.matches.is_about(attributes));
        found.map_or(&self.default, |rule| &rule.decision)
    }
}

fn holds(list: &[String], value: &str) -> bool {
    list.iter().any(|item| item == value)
}

impl RuleFields {
    fn is_about(&self, attributes: &Attributes<'_>) -> bool {
        let user = attributes.user;
        let of_user = self.users.is_empty() || holds(&self.users, &user.username);
        let mut groups = user.groups.iter();
        let of_group =
            self.user_groups.is_empty() || groups.any(|group| holds(&self.user_groups, group));
        let of_verb = self.verbs.is_empty() || holds(&self.verbs, attributes.verb);
        of_user && of_group && of_verb && self.is_about_target(attributes)
    }

    fn is_about_target(&self, attributes: &Attributes<'_>) -> bool {
        if !self.namespaces.is_empty() || !self.resources.is_empty() {
            return attributes.resource.as_ref().is_some_and(|target| {
                let here = self.namespaces.is_empty() || holds(&self.namespaces, target.namespace);
                let mut groups = self.resources.iter();
                here && (self.resources.is_empty() || groups.any(|one| one.covers(target)))
            });
        }
        if self.non_resource_urls.is_empty() {
            return true;
        }
        let covers = |url: &String| {
            url == "*"
                || url == attributes.path
                || url
                    .strip_suffix('*')
                    .is_some_and(|start| attributes.path.starts_with(start))
        };
        attributes.resource.is_none() && self.non_resource_urls.iter().any(covers)
    }
}

impl GroupResources {
    fn covers(&self, target: &ResourceAttributes<'_>) -> bool {
        if self.group != target.group && self.group != "*" {
            return false;
        }
        if self.resources.is_empty() {
            return true;
        }
        let named = self.resource_names.is_empty() || holds(&self.resource_names, target.name);
        named && self.resources.iter().any(|own| covers(own, target))
    }
}

/// `pods`, `pods/log`, `pods/*` (its subresources and itself), `*/log`, `*`.
fn covers(own: &str, target: &ResourceAttributes<'_>) -> bool {
    if own == "*" {
        return true;
    }
    match own.split_once('/') {
        None => own == target.resource && target.subresource.is_empty(),
        Some((resource, "*")) => resource == target.resource,
        Some((resource, subresource)) => {
            !target.subresource.is_empty()
                && subresource == target.subresource
                && (resource == "*" || resource == target.resource)
        }
    }
}

fn check(policy: &PolicyFields) -> ErrorList {
    let mut errors = ErrorList::new();
    check_stages(&policy.omit_stages, &Path::new("omitStages"), &mut errors);
    let rules = Path::new("rules");
    for (index, rule) in policy.rules.iter().enumerate() {
        check_rule(rule, &rules.index(index), &mut errors);
    }
    errors
}

fn check_rule(rule: &RuleFields, path: &Path<'_>, errors: &mut ErrorList) {
    let level = path.child("level");
    if rule.level.is_empty() {
        errors.required(&level, "");
    } else if named(&Level::ALL, &rule.level).is_none() {
        let known = Level::ALL.map(|(name, _)| name);
        errors.not_supported(&level, rule.level.as_str(), &known);
    }
    let urls = path.child("nonResourceURLs");
    for (index, url) in rule.non_resource_urls.iter().enumerate() {
        check_url(url, &urls.index(index), errors);
    }
    let resources = path.child("resources");
    for group in &rule.resources {
        check_resources(group, &resources, errors);
    }
    check_stages(&rule.omit_stages, &path.child("omitStages"), errors);
    let of_resources = !rule.resources.is_empty() || !rule.namespaces.is_empty();
    if of_resources && !rule.non_resource_urls.is_empty() {
        let why = "rules cannot apply to both regular resources and non-resource URLs";
        errors.invalid(&urls, rule.non_resource_urls.clone(), why);
    }
}

fn check_url(url: &str, path: &Path<'_>, errors: &mut ErrorList) {
    if url == "*" {
        return;
    }
    if !url.starts_with('/') {
        let why = "non-resource URL rules must begin with a '/' character";
        errors.invalid(path, url, why);
    }
    if url.strip_suffix('*').unwrap_or(url).contains('*') {
        let why = "non-resource URL wildcards '*' must be the final character of the rule";
        errors.invalid(path, url, why);
    }
}

fn check_resources(group: &GroupResources, path: &Path<'_>, errors: &mut ErrorList) {
    if !group.group.is_empty() && group.group != "*" {
        let messages = names::dns1123_subdomain(&group.group);
        if !messages.is_empty() {
            errors.invalid(
                &path.child("group"),
                group.group.as_str(),
                messages.join(","),
            );
        }
    }
    if !group.resource_names.is_empty() && group.resources.is_empty() {
        let why = "using resourceNames requires at least one resource";
        let names = group.resource_names.clone();
        errors.invalid(&path.child("resourceNames"), names, why);
    }
}

fn check_stages(stages: &[String], path: &Path<'_>, errors: &mut ErrorList) {
    for (index, stage) in stages.iter().enumerate() {
        if named(&Stage::ALL, stage).is_none() {
            let known = Stage::ALL.map(|(name, _)| name).join(",");
            errors.invalid(
                &path.index(index),
                stage.as_str(),
                format!("allowed stages are {known}"),
            );
        }
    }
}

const POLICY_FIELDS: &[&str] = &[
    "apiVersion",
    "kind",
    "metadata",
    "omitManagedFields",
    "omitStages",
    "rules",
];
const RULE_FIELDS: &[&str] = &[
    "level",
    "namespaces",
    "nonResourceURLs",
    "omitManagedFields",
    "omitStages",
    "resources",
    "userGroups",
    "users",
    "verbs",
];
const RESOURCE_FIELDS: &[&str] = &["group", "resourceNames", "resources"];

/// Removes unknown fields and returns their paths. Upstream accepts such a policy, but the user should be warned.
fn take_unknown(document: &mut Value) -> Vec<String> {
    let mut found = Vec::new();
    take_from(document, POLICY_FIELDS, "", &mut found);
    for (index, rule) in members(document, "rules").iter_mut().enumerate() {
        let place = format!("rules[{index}].");
        take_from(rule, RULE_FIELDS, &place, &mut found);
        for (index, group) in members(rule, "resources").iter_mut().enumerate() {
            let place = format!("{place}resources[{index}].");
            take_from(group, RESOURCE_FIELDS, &place, &mut found);
        }
    }
    found
}

fn members<'v>(value: &'v mut Value, field: &str) -> &'v mut [Value] {
    let list = value.get_mut(field).and_then(Value::as_array_mut);
    list.map(Vec::as_mut_slice).unwrap_or_default()
}

fn take_from(value: &mut Value, known: &[&str], place: &str, found: &mut Vec<String>) {
    if let Some(fields) = value.as_object_mut() {
        fields.retain(|name, _| {
            let is_known = known.contains(&name.as_str());
            if !is_known {
                found.push(format!("{place}{name}"));
            }
            is_known
        });
    }
}

fn remove_nulls(value: &mut Value) {
    match value {
        Value::Object(fields) => {
            fields.retain(|_, value| !value.is_null());
            fields.values_mut().for_each(remove_nulls);
        }
        Value::Array(items) => items.iter_mut().for_each(remove_nulls),
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use sampan_api::UserInfo;

    use super::*;

    const POLICY: &str = r#"
apiVersion: audit.k8s.io/v1
kind: Policy
omitStages: [RequestReceived]
omitManagedFields: true
rules:
- level: None
  users: ["system:kube-proxy"]
  verbs: [watch]
  resources: [{group: "", resources: [endpoints, services]}]
- level: RequestResponse
  omitStages: [Panic]
  omitManagedFields: false
  resources:
  - group: ""
    resources: [pods]
  - group: apps
  - {group: "*", resources: ["*/scale"]}
  - {group: batch, resources: ["jobs/*"], resourceNames: [one]}
- level: Request
  namespaces: [""]
- level: None
  userGroups: ["system:authenticated"]
  nonResourceURLs: ["/api*", /version]
- level: Metadata
"#;

    fn level(policy: &Policy, user: &str, verb: &str, path: &str) -> Level {
        let user = UserInfo::authenticated(user, &[]);
        // GROUP/NAMESPACE/RESOURCE/SUBRESOURCE/NAME, or a path.
        let parts: Vec<&str> = path.split(':').collect();
        let resource = match parts.as_slice() {
            [group, namespace, resource, subresource, name] => Some(ResourceAttributes {
                group,
                namespace,
                resource,
                subresource,
                name,
                ..ResourceAttributes::default()
            }),
            _ => None,
        };
        let attributes = Attributes {
            user: &user,
            verb,
            resource,
            path,
        };
        policy.decide(&attributes).level
    }

    #[test]
    fn the_first_rule_that_is_about_a_request_decides() {
        let (policy, unknown) = Policy::parse(POLICY).unwrap();
        assert!(unknown.is_empty());
        for (user, verb, path, expected) in [
            ("system:kube-proxy", "watch", ":n:services::", Level::None),
            ("system:kube-proxy", "get", ":n:services::", Level::Metadata),
            ("a", "create", ":n:pods::", Level::RequestResponse),
            ("a", "get", ":n:pods:log:p", Level::Metadata),
            (
                "a",
                "get",
                "apps:n:deployments:status:d",
                Level::RequestResponse,
            ),
            (
                "a",
                "get",
                "x.test:n:things:scale:d",
                Level::RequestResponse,
            ),
            (
                "a",
                "get",
                "batch:n:jobs:status:one",
                Level::RequestResponse,
            ),
            ("a", "get", "batch:n:jobs::one", Level::RequestResponse),
            ("a", "get", "batch:n:jobs::two", Level::Metadata),
            ("a", "get", "::nodes::a", Level::Request),
            ("a", "get", "/apis/apps", Level::None),
            ("a", "get", "/version", Level::None),
            ("a", "get", "/versions", Level::Metadata),
        ] {
            assert_eq!(level(&policy, user, verb, path), expected, "{verb} {path}");
        }
        let rule = |index: usize| policy.rules[index].decision;
        assert!(rule(1).omits(Stage::RequestReceived) && rule(1).omits(Stage::Panic));
        assert!(!rule(2).omits(Stage::Panic) && !rule(1).omits(Stage::ResponseComplete));
        assert!(!rule(1).omit_managed_fields && rule(2).omit_managed_fields);
        assert!(policy.default.omits(Stage::RequestReceived));
    }

    #[test]
    fn what_is_wrong_is_told_by_its_place() {
        let parse = |rest: &str| {
            Policy::parse(&format!(
                "apiVersion: audit.k8s.io/v1\nkind: Policy\n{rest}"
            ))
        };
        for (rest, expected) in [
            ("", "the policy has no rules"),
            ("rules: [{users: [a]}]", "rules[0].level: Required value"),
            (
                "rules: [{level: All}]",
                "rules[0].level: Unsupported value: \"All\": supported values: \"None\", \"Metadata\", \"Request\", \"RequestResponse\"",
            ),
            (
                "rules: [{level: None, nonResourceURLs: [a, '/b*c']}]",
                "[rules[0].nonResourceURLs[0]: Invalid value: \"a\": non-resource URL rules must begin with a '/' character, \
                 rules[0].nonResourceURLs[1]: Invalid value: \"/b*c\": non-resource URL wildcards '*' must be the final character of the rule]",
            ),
            (
                "rules: [{level: None, nonResourceURLs: [/a], namespaces: [x]}]",
                "rules[0].nonResourceURLs: Invalid value: [\"/a\"]: rules cannot apply to both regular resources and non-resource URLs",
            ),
            (
                "rules: [{level: None, resources: [{resourceNames: [x]}]}]",
                "rules[0].resources.resourceNames: Invalid value: [\"x\"]: using resourceNames requires at least one resource",
            ),
            (
                "omitStages: [Never]\nrules: [{level: None}]",
                "omitStages[0]: Invalid value: \"Never\": allowed stages are RequestReceived,ResponseStarted,ResponseComplete,Panic",
            ),
        ] {
            assert_eq!(parse(rest).unwrap_err(), expected, "{rest}");
        }
        let typo = "omitStage: []\nrules: [{level: None, verb: [get], resources: [{groups: a}]}]";
        assert_eq!(
            parse(typo).unwrap().1,
            ["omitStage", "rules[0].verb", "rules[0].resources[0].groups"]
        );
    }
}
