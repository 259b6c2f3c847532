//! Types and validation for the `jwt` section of an `AuthenticationConfiguration`. Pure.
//!
//! Upstream counterpart: `staging/src/k8s.io/apiserver/pkg/apis/apiserver/validation`.

use std::collections::BTreeSet;

use sampan_api::field::{ErrorList, Path};
use sampan_api::names;
use sampan_pki::certificate::certificates_from_pem;
use serde::Deserialize;

use super::expression::{ClaimExpression, ExpressionInput};

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "camelCase", default, deny_unknown_fields)]
pub struct JwtAuthenticator {
    pub issuer: Issuer,
    pub claim_validation_rules: Vec<ClaimRule>,
    pub claim_mappings: Mappings,
    pub user_validation_rules: Vec<UserRule>,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "camelCase", default, deny_unknown_fields)]
pub struct Issuer {
    pub url: String,
    #[serde(rename = "discoveryURL")]
    pub discovery_url: String,
    /// PEM; empty for the system's trust store.
    pub certificate_authority: String,
    pub audiences: Vec<String>,
    pub audience_match_policy: String,
    pub egress_selector_type: String,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "camelCase", default, deny_unknown_fields)]
pub struct ClaimRule {
    pub claim: String,
    pub required_value: String,
    pub expression: String,
    pub message: String,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "camelCase", default, deny_unknown_fields)]
pub struct Mappings {
    pub username: Mapping,
    pub groups: Mapping,
    pub uid: Mapping,
    pub extra: Vec<Extra>,
}

/// A claim with a prefix, or a CEL expression.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "camelCase", default, deny_unknown_fields)]
pub struct Mapping {
    pub claim: String,
    pub prefix: Option<String>,
    pub expression: String,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "camelCase", default, deny_unknown_fields)]
pub struct Extra {
    pub key: String,
    pub value_expression: String,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "camelCase", default, deny_unknown_fields)]
pub struct UserRule {
    pub expression: String,
    pub message: String,
}

/// Validates the authenticators as a set. `own` lists the service account issuers, which none of them may claim.
pub fn check(all: &[JwtAuthenticator], own: &[String]) -> ErrorList {
    let mut errors = ErrorList::new();
    let root = Path::new("jwt");
    if all.len() > 64 {
        errors.too_many(&root, all.len(), 64);
    }
    let (mut issuers, mut urls) = (BTreeSet::new(), BTreeSet::new());
    for (index, one) in all.iter().enumerate() {
        let path = root.index(index);
        let issuer = path.child("issuer");
        check_issuer(&one.issuer, own, &issuer, &mut errors);
        if !issuers.insert(&one.issuer.url) {
            errors.duplicate(&issuer.child("url"), one.issuer.url.as_str());
        }
        let discovery = &one.issuer.discovery_url;
        if !discovery.is_empty() && !urls.insert(discovery) {
            errors.duplicate(&issuer.child("discoveryURL"), discovery.as_str());
        }
        let rules = path.child("claimValidationRules");
        let verified = check_claim_rules(&one.claim_validation_rules, &rules, &mut errors);
        check_mappings(
            &one.claim_mappings,
            verified,
            &path.child("claimMappings"),
            &mut errors,
        );
        let rules = path.child("userValidationRules");
        check_user_rules(&one.user_validation_rules, &rules, &mut errors);
    }
    errors
}

fn check_issuer(issuer: &Issuer, own: &[String], path: &Path<'_>, errors: &mut ErrorList) {
    let url = path.child("url");
    if issuer.url.is_empty() {
        errors.required(&url, "");
    } else {
        if own.contains(&issuer.url) {
            let why = format!(
                "URL must not overlap with disallowed issuers: [{}]",
                own.join(" ")
            );
            errors.invalid(&url, issuer.url.as_str(), why);
        }
        check_url(&issuer.url, &url, errors);
    }
    let discovery = issuer.discovery_url.as_str();
    if !discovery.is_empty() {
        let path = path.child("discoveryURL");
        if issuer.url.trim_end_matches('/') == discovery.trim_end_matches('/') {
            errors.invalid(&path, discovery, "discoveryURL must be different from URL");
        }
        check_url(discovery, &path, errors);
    }
    check_audiences(issuer, path, errors);
    let authority = issuer.certificate_authority.as_str();
    if !authority.is_empty() && certificates_from_pem(authority).is_err() {
        let why = "data does not contain any valid RSA or ECDSA certificates";
        errors.invalid(&path.child("certificateAuthority"), "<omitted>", why);
    }
    if !issuer.egress_selector_type.is_empty() {
        let why = "egress selector is not supported: this server has no egress configuration";
        let value = issuer.egress_selector_type.as_str();
        errors.invalid(&path.child("egressSelectorType"), value, why);
    }
}

fn check_url(url: &str, path: &Path<'_>, errors: &mut ErrorList) {
    let (scheme, rest) = url.split_once("://").unwrap_or(("", url));
    let host = rest.split(['/', '?', '#']).next().unwrap_or_default();
    for (wrong, why) in [
        (scheme != "https", "URL scheme must be https"),
        (
            host.contains('@'),
            "URL must not contain a username or password",
        ),
        (url.contains('?'), "URL must not contain a query"),
        (url.contains('#'), "URL must not contain a fragment"),
    ] {
        if wrong {
            errors.invalid(path, url, why);
        }
    }
}

fn check_audiences(issuer: &Issuer, path: &Path<'_>, errors: &mut ErrorList) {
    let audiences = path.child("audiences");
    if issuer.audiences.is_empty() {
        errors.required(&audiences, format!("at least one {audiences} is required"));
        return;
    }
    let mut seen = BTreeSet::new();
    for (index, audience) in issuer.audiences.iter().enumerate() {
        if audience.is_empty() {
            errors.required(&audiences.index(index), "");
        }
        if !seen.insert(audience) {
            errors.duplicate(&audiences.index(index), audience.as_str());
        }
    }
    let policy = issuer.audience_match_policy.as_str();
    let why = match (issuer.audiences.len(), policy) {
        (_, "MatchAny") | (1, "") => return,
        (1, _) => "audienceMatchPolicy must be empty or MatchAny for single audience",
        _ => "audienceMatchPolicy must be MatchAny for multiple audiences",
    };
    errors.invalid(&path.child("audienceMatchPolicy"), policy, why);
}

/// Compiles an expression, reporting errors at `path`.
fn compile(
    text: &str,
    about: ExpressionInput,
    truth: bool,
    path: &Path<'_>,
    errors: &mut ErrorList,
) -> Option<ClaimExpression> {
    let compiled = ClaimExpression::new(text, about, truth);
    let wrong = |why: String| errors.invalid(path, text, why);
    compiled.map_err(wrong).ok()
}

/// Validates the rules and returns whether any of them reads `email_verified`.
fn check_claim_rules(rules: &[ClaimRule], path: &Path<'_>, errors: &mut ErrorList) -> bool {
    let (mut claims, mut expressions) = (BTreeSet::new(), BTreeSet::new());
    let mut verified = false;
    for (index, rule) in rules.iter().enumerate() {
        let path = path.index(index);
        match (rule.claim.is_empty(), rule.expression.is_empty()) {
            (false, false) => {
                let why = "claim and expression can't both be set";
                errors.invalid(&path, rule.claim.as_str(), why);
            }
            (true, true) => errors.required(&path, "claim or expression is required"),
            (false, true) => {
                if !rule.message.is_empty() {
                    let why = "may not be specified when claim is set";
                    errors.invalid(&path.child("message"), rule.message.as_str(), why);
                }
                if !claims.insert(&rule.claim) {
                    errors.duplicate(&path.child("claim"), rule.claim.as_str());
                }
            }
            (true, false) => {
                if !rule.required_value.is_empty() {
                    let why = "may not be specified when expression is set";
                    let value = rule.required_value.as_str();
                    errors.invalid(&path.child("requiredValue"), value, why);
                }
                let path = path.child("expression");
                if !expressions.insert(&rule.expression) {
                    errors.duplicate(&path, rule.expression.as_str());
                    continue;
                }
                let compiled = compile(
                    &rule.expression,
                    ExpressionInput::Claims,
                    true,
                    &path,
                    errors,
                );
                verified |= compiled.is_some_and(|one| one.reads("email_verified"));
            }
        }
    }
    verified
}

fn check_mappings(
    mappings: &Mappings,
    mut verified: bool,
    path: &Path<'_>,
    errors: &mut ErrorList,
) {
    let username = path.child("username");
    let by_expression = check_mapping(&mappings.username, true, true, &username, errors);
    check_mapping(&mappings.groups, false, true, &path.child("groups"), errors);
    check_mapping(&mappings.uid, false, false, &path.child("uid"), errors);
    let extra = path.child("extra");
    let mut keys = BTreeSet::new();
    for (index, one) in mappings.extra.iter().enumerate() {
        let path = extra.index(index);
        check_key(&one.key, &path.child("key"), errors);
        if !keys.insert(&one.key) {
            errors.duplicate(&path.child("key"), one.key.as_str());
            continue;
        }
        let path = path.child("valueExpression");
        if one.value_expression.is_empty() {
            errors.required(&path, "");
            continue;
        }
        let compiled = compile(
            &one.value_expression,
            ExpressionInput::Claims,
            false,
            &path,
            errors,
        );
        verified |= compiled.is_some_and(|one| one.reads("email_verified"));
    }
    let Some(compiled) = by_expression else {
        return;
    };
    if compiled.reads("email") && !verified && !compiled.reads("email_verified") {
        errors.invalid(
            &username.child("expression"),
            mappings.username.expression.as_str(),
            "claims.email_verified must be used in claimMappings.username.expression or \
             claimMappings.extra[*].valueExpression or claimValidationRules[*].expression when claims.email is used in \
             claimMappings.username.expression",
        );
    }
}

/// Validates a mapping and returns its compiled expression, if it has one.
fn check_mapping(
    mapping: &Mapping,
    required: bool,
    prefixed: bool,
    path: &Path<'_>,
    errors: &mut ErrorList,
) -> Option<ClaimExpression> {
    match (mapping.claim.is_empty(), mapping.expression.is_empty()) {
        (false, false) => errors.invalid(path, "", "claim and expression can't both be set"),
        (true, true) if required => errors.required(path, "claim or expression is required"),
        (true, true) => {}
        (false, true) if prefixed && mapping.prefix.is_none() => errors.required(
            &path.child("prefix"),
            "prefix is required when claim is set. It can be set to an empty string to disable prefixing",
        ),
        (false, true) => {}
        (true, false) => {
            if let Some(prefix) = &mapping.prefix {
                let why = "may not be specified when expression is set";
                errors.invalid(&path.child("prefix"), prefix.as_str(), why);
            }
            let path = path.child("expression");
            return compile(&mapping.expression, ExpressionInput::Claims, false, &path, errors);
        }
    }
    None
}

fn check_key(key: &str, path: &Path<'_>, errors: &mut ErrorList) {
    let (domain, rest) = key.split_once('/').unwrap_or((key, ""));
    if key.is_empty() {
        errors.required(path, "");
        return;
    }
    if rest.is_empty() {
        let why = "must be a domain-prefixed path (such as \"acme.io/foo\")";
        errors.invalid(path, key, why);
        return;
    }
    errors.invalid_each(path, domain, names::dns1123_subdomain(domain));
    if key != key.to_lowercase() {
        errors.invalid(path, key, "must be lowercase");
    }
    let reserved = ["kubernetes.io", "k8s.io"];
    let is_below = |own: &&str| domain == *own || domain.ends_with(&format!(".{own}"));
    if reserved.iter().any(is_below) {
        let why = "k8s.io, kubernetes.io and their subdomains are reserved for Kubernetes use";
        errors.invalid(path, key, why);
    }
}

fn check_user_rules(rules: &[UserRule], path: &Path<'_>, errors: &mut ErrorList) {
    let mut seen = BTreeSet::new();
    for (index, rule) in rules.iter().enumerate() {
        let path = path.index(index);
        let path = path.child("expression");
        if rule.expression.is_empty() {
            errors.required(&path, "");
        } else if !seen.insert(&rule.expression) {
            errors.duplicate(&path, rule.expression.as_str());
        } else {
            compile(&rule.expression, ExpressionInput::User, true, &path, errors);
        }
    }
}
