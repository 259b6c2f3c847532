//! Configures the authorizer chain from an `AuthorizationConfiguration` or the `authorization-*` flags. Pure.

use std::collections::BTreeSet;
use std::path::{Path as FilePath, PathBuf};
use std::time::Duration;

use sampan_api::field::{ErrorList, Path};
use sampan_api::names;
use sampan_duration::{Syntax, parse_nanos};
use serde::Deserialize;

use super::webhook::access::{self, AccessSettings};
use crate::configuration;

/// One authorizer.
#[derive(Debug, Clone, PartialEq)]
pub enum Mode {
    Node,
    Rbac,
    AlwaysAllow,
    AlwaysDeny,
    /// With the path of the webhook's kubeconfig.
    Webhook(Box<AccessSettings>, PathBuf),
}

const MODES: [(&str, Mode); 4] = [
    ("AlwaysAllow", Mode::AlwaysAllow),
    ("AlwaysDeny", Mode::AlwaysDeny),
    ("Node", Mode::Node),
    ("RBAC", Mode::Rbac),
];
const WEBHOOK: &str = "Webhook";

/// Parses the name of a mode, as given in a flag.
pub fn mode(name: &str) -> Option<Mode> {
    let found = MODES.into_iter().find(|(known, _)| *known == name);
    found.map(|(_, mode)| mode)
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Configuration {
    authorizers: Vec<AuthorizerConfiguration>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct AuthorizerConfiguration {
    #[serde(rename = "type")]
    kind: String,
    name: String,
    webhook: Option<Webhook>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default, deny_unknown_fields)]
struct Webhook {
    #[serde(rename = "authorizedTTL")]
    authorized_ttl: String,
    cache_authorized_requests: Option<bool>,
    #[serde(rename = "unauthorizedTTL")]
    unauthorized_ttl: String,
    cache_unauthorized_requests: Option<bool>,
    timeout: String,
    subject_access_review_version: String,
    match_condition_subject_access_review_version: String,
    failure_policy: String,
    connection_info: ConnectionInfo,
    match_conditions: Vec<MatchCondition>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default, deny_unknown_fields)]
struct ConnectionInfo {
    #[serde(rename = "type")]
    kind: String,
    kube_config_file: Option<PathBuf>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct MatchCondition {
    expression: String,
}

/// The authorizers of a configuration, in their order.
pub fn parse(text: &str) -> Result<Vec<Mode>, String> {
    let versions = [
        "apiserver.config.k8s.io/v1",
        "apiserver.config.k8s.io/v1beta1",
    ];
    let found: Configuration =
        configuration::strict(text, "AuthorizationConfiguration", &versions)?;
    let mut errors = ErrorList::new();
    let root = Path::new("authorizers");
    if found.authorizers.is_empty() {
        errors.required(&root, "at least one authorization mode must be defined");
    }
    let (mut kinds, mut names) = (BTreeSet::new(), BTreeSet::new());
    let mut modes = Vec::new();
    for (index, one) in found.authorizers.iter().enumerate() {
        let path = root.index(index);
        check_name(&one.name, &mut names, &path.child("name"), &mut errors);
        let kind = path.child("type");
        let known = MODES.map(|(name, _)| name);
        match (mode(&one.kind), one.kind.as_str(), &one.webhook) {
            (None, WEBHOOK, Some(webhook)) => {
                modes.extend(webhook.check(&one.name, &path.child("webhook"), &mut errors));
            }
            (None, WEBHOOK, None) => {
                errors.required(&path.child("webhook"), "required when type=Webhook");
            }
            (None, "", _) => errors.required(&kind, ""),
            (None, other, _) => {
                errors.not_supported(&kind, other, &[&known[..], &[WEBHOOK]].concat());
            }
            (Some(_), _, Some(_)) => {
                let why = "may only be specified when type=Webhook";
                errors.invalid(&path.child("webhook"), "non-null", why);
            }
            (Some(mode), own, None) => {
                if !kinds.insert(own) {
                    errors.duplicate(&kind, own);
                }
                modes.push(mode);
            }
        }
    }
    if errors.is_empty() {
        return Ok(modes);
    }
    Err(errors.aggregate())
}

fn check_name<'a>(
    name: &'a str,
    seen: &mut BTreeSet<&'a str>,
    path: &Path<'_>,
    errors: &mut ErrorList,
) {
    let faults = names::dns1123_subdomain(name);
    if name.is_empty() {
        errors.required(path, "");
    } else if !seen.insert(name) {
        errors.duplicate(path, name);
    } else if !faults.is_empty() {
        let why = format!("authorizer name is invalid: {}", faults.join(", "));
        errors.invalid(path, name, why);
    }
}

impl Webhook {
    fn check(&self, name: &str, path: &Path<'_>, errors: &mut ErrorList) -> Option<Mode> {
        let before = errors.len();
        let longest = Duration::from_secs(30);
        let patience = time(&self.timeout, &path.child("timeout"), errors);
        if patience > longest {
            let why = "must be > 0s and <= 30s";
            errors.invalid(&path.child("timeout"), self.timeout.as_str(), why);
        }
        let mut kept = |given: &str, key, usual| match given {
            "" => Duration::from_secs(usual),
            given => time(given, &path.child(key), errors),
        };
        let allowed = kept(&self.authorized_ttl, "authorizedTTL", 300);
        let others = kept(&self.unauthorized_ttl, "unauthorizedTTL", 30);
        let version = path.child("subjectAccessReviewVersion");
        one_of(
            &self.subject_access_review_version,
            &["v1", "v1beta1"],
            &version,
            errors,
        );
        one_of(
            &self.failure_policy,
            &["NoOpinion", "Deny"],
            &path.child("failurePolicy"),
            errors,
        );
        let file = self.file(&path.child("connectionInfo"), errors);
        self.check_conditions(path, errors);
        if errors.len() > before {
            return None;
        }
        let kept = |time: Duration, keep: Option<bool>| match keep {
            Some(false) => Duration::ZERO,
            _ => time,
        };
        let conditions = self
            .match_conditions
            .iter()
            .map(|one| one.expression.clone());
        let settings = AccessSettings {
            name: name.to_owned(),
            version: self.subject_access_review_version.clone(),
            authorized_ttl: kept(allowed, self.cache_authorized_requests),
            unauthorized_ttl: kept(others, self.cache_unauthorized_requests),
            timeout: patience,
            deny_on_failure: self.failure_policy == "Deny",
            conditions: conditions.collect(),
        };
        Some(Mode::Webhook(Box::new(settings), file?))
    }

    fn file(&self, path: &Path<'_>, errors: &mut ErrorList) -> Option<PathBuf> {
        let info = &self.connection_info;
        one_of(&info.kind, &["KubeConfigFile"], &path.child("type"), errors);
        let path = path.child("kubeConfigFile");
        match info.kube_config_file.as_deref() {
            None => errors.required(&path, ""),
            Some(file) if file == FilePath::new("") => errors.required(&path, ""),
            Some(file) if !file.is_absolute() => {
                let shown = file.to_string_lossy().into_owned();
                errors.invalid(&path, shown, "must be an absolute path");
            }
            Some(file) => return Some(file.to_owned()),
        }
        None
    }

    fn check_conditions(&self, path: &Path<'_>, errors: &mut ErrorList) {
        let all = &self.match_conditions;
        let version = path.child("matchConditionSubjectAccessReviewVersion");
        match self.match_condition_subject_access_review_version.as_str() {
            "" if all.is_empty() => {}
            "" => errors.required(&version, "required if match conditions are specified"),
            other => one_of(other, &["v1"], &version, errors),
        }
        let path = path.child("matchConditions");
        if all.len() > 64 {
            errors.too_many(&path, all.len(), 64);
        }
        let mut seen = BTreeSet::new();
        for (index, one) in all.iter().enumerate() {
            let path = path.index(index);
            let path = path.child("expression");
            let text = one.expression.as_str();
            if text.trim().is_empty() {
                errors.required(&path, "");
            } else if !seen.insert(text) {
                errors.duplicate(&path, text);
            } else if let Err(why) = access::compile(text) {
                errors.invalid(&path, text, why);
            }
        }
    }
}

fn one_of(value: &str, known: &[&str], path: &Path<'_>, errors: &mut ErrorList) {
    match value {
        "" => errors.required(path, ""),
        other if known.contains(&other) => {}
        other => errors.not_supported(path, other, known),
    }
}

fn time(value: &str, path: &Path<'_>, errors: &mut ErrorList) -> Duration {
    if value.is_empty() {
        errors.required(path, "");
        return Duration::ZERO;
    }
    match parse_nanos(value, Syntax::Go) {
        Ok(nanos) if nanos > 0 => Duration::from_nanos(nanos.unsigned_abs()),
        Ok(_) => {
            errors.invalid(path, value, "must be > 0s");
            Duration::ZERO
        }
        Err(why) => {
            errors.invalid(path, value, why.to_string());
            Duration::ZERO
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn configuration(rest: &str) -> String {
        format!(
            "apiVersion: apiserver.config.k8s.io/v1\nkind: AuthorizationConfiguration\nauthorizers:\n{rest}"
        )
    }

    const WEBHOOK: &str = "
- type: Webhook
  name: first
  webhook:
    timeout: 3s
    authorizedTTL: 5m
    unauthorizedTTL: 30s
    cacheUnauthorizedRequests: false
    subjectAccessReviewVersion: v1
    matchConditionSubjectAccessReviewVersion: v1
    failurePolicy: Deny
    connectionInfo: {type: KubeConfigFile, kubeConfigFile: /k}
    matchConditions: [{expression: \"request.user != 'a'\"}]
";

    #[test]
    fn authorizers_are_asked_in_their_order() {
        let text = configuration(&format!(
            "{WEBHOOK}- {{type: Node, name: node}}\n- {{type: RBAC, name: rbac}}"
        ));
        let found = parse(&text).unwrap();
        let Mode::Webhook(settings, file) = &found[0] else {
            panic!("{found:?}");
        };
        assert_eq!(file, FilePath::new("/k"));
        assert_eq!(
            (settings.authorized_ttl, settings.unauthorized_ttl),
            (Duration::from_secs(300), Duration::ZERO)
        );
        assert!(settings.deny_on_failure && settings.conditions.len() == 1);
        assert_eq!(found[1..], [Mode::Node, Mode::Rbac]);
    }

    #[test]
    fn what_is_wrong_is_told() {
        for (rest, expected) in [
            (
                " []",
                "authorizers: Required value: at least one authorization mode must be defined",
            ),
            (
                "- {type: RBAC, name: a}\n- {type: RBAC, name: b}",
                "authorizers[1].type: Duplicate value: \"RBAC\"",
            ),
            (
                "- {type: ABAC, name: a}",
                "authorizers[0].type: Unsupported value: \"ABAC\"",
            ),
            ("- {type: RBAC}", "authorizers[0].name: Required value"),
            (
                "- {type: Webhook, name: a}",
                "authorizers[0].webhook: Required value: required when type=Webhook",
            ),
            (
                &WEBHOOK.replace("3s", "31s"),
                "authorizers[0].webhook.timeout: Invalid value: \"31s\": must be > 0s and <= 30s",
            ),
            (
                &WEBHOOK.replace("Deny", "Perhaps"),
                "webhook.failurePolicy: Unsupported value: \"Perhaps\"",
            ),
            (
                &WEBHOOK.replace("kubeConfigFile: /k", "kubeConfigFile: k"),
                "must be an absolute path",
            ),
            (&WEBHOOK.replace(" != 'a'", ""), "must evaluate to bool"),
        ] {
            let refused = parse(&configuration(rest)).unwrap_err();
            assert!(refused.contains(expected), "{refused}, not {expected}");
        }
    }
}
