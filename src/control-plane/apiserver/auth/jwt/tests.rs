//! Configurations and claims, as upstream takes and refuses them.

#![allow(clippy::unwrap_used)]
use sampan_api::UserInfo;
use serde_json::{Value, json};

use super::configuration::{JwtAuthenticator, check};
use super::mapping::Rules;

fn configuration(mappings: Value, rest: Value) -> JwtAuthenticator {
    let mut all =
        json!({"issuer": {"url": "https://i.test", "audiences": ["a"]}, "claimMappings": mappings});
    for (key, value) in rest.as_object().unwrap() {
        all[key] = value.clone();
    }
    serde_json::from_value(all).unwrap()
}

fn told(mappings: Value, rest: Value) -> String {
    let errors = check(
        &[configuration(mappings, rest)],
        &["https://own.test".to_owned()],
    );
    if errors.is_empty() {
        return String::new();
    }
    errors.aggregate()
}

fn by_subject() -> Value {
    json!({"username": {"claim": "sub", "prefix": ""}})
}

#[test]
fn what_is_wrong_is_told_by_its_place() {
    assert_eq!(told(by_subject(), json!({})), "");
    for (mappings, rest, expected) in [
        (
            json!({}),
            json!({}),
            "jwt[0].claimMappings.username: Required value: claim or expression is required",
        ),
        (
            json!({"username": {"claim": "sub"}}),
            json!({}),
            "jwt[0].claimMappings.username.prefix: Required value: prefix is required when claim is set. It can be set to an empty string to disable prefixing",
        ),
        (
            by_subject(),
            json!({"issuer": {"url": "http://u@i.test?x", "audiences": ["a", "b"]}}),
            "[jwt[0].issuer.url: Invalid value: \"http://u@i.test?x\": URL scheme must be https, \
             jwt[0].issuer.url: Invalid value: \"http://u@i.test?x\": URL must not contain a username or password, \
             jwt[0].issuer.url: Invalid value: \"http://u@i.test?x\": URL must not contain a query, \
             jwt[0].issuer.audienceMatchPolicy: Invalid value: \"\": audienceMatchPolicy must be MatchAny for multiple audiences]",
        ),
        (
            by_subject(),
            json!({"issuer": {"url": "https://own.test", "audiences": ["a"]}}),
            "jwt[0].issuer.url: Invalid value: \"https://own.test\": URL must not overlap with disallowed issuers: [https://own.test]",
        ),
        (
            by_subject(),
            json!({"userValidationRules": [{"expression": "user.username"}]}),
            "jwt[0].userValidationRules[0].expression: Invalid value: \"user.username\": must evaluate to bool",
        ),
        (
            json!({"username": {"claim": "sub", "prefix": ""}, "extra": [{"key": "x.k8s.io/a", "valueExpression": "'1'"}]}),
            json!({}),
            "jwt[0].claimMappings.extra[0].key: Invalid value: \"x.k8s.io/a\": k8s.io, kubernetes.io and their subdomains are reserved for Kubernetes use",
        ),
    ] {
        assert_eq!(told(mappings, rest), expected);
    }
    let by_email = json!({"username": {"expression": "claims.email"}});
    assert!(told(by_email.clone(), json!({})).contains("claims.email_verified must be used"));
    let rule = json!({"claimValidationRules": [{"expression": "claims.?email_verified.orValue(true) == true"}]});
    assert_eq!(told(by_email, rule), "");
    let unknown = json!({"issuer": {"urls": "x"}});
    assert!(serde_json::from_value::<JwtAuthenticator>(unknown).is_err());
}

fn user(mappings: Value, rest: Value, claims: &Value) -> Result<UserInfo, String> {
    Rules::new(&configuration(mappings, rest))
        .unwrap()
        .user(claims)
}

#[test]
fn claims_become_users() {
    let claims = json!({"sub": "1", "email": "a@b.test", "email_verified": false, "roles": ["dev", ""], "role": "ops", "jti": "j", "n": 5});
    let mappings = json!({
        "username": {"claim": "sub", "prefix": "i#"},
        "groups": {"claim": "role", "prefix": "g:"},
        "uid": {"expression": "claims.email"},
        "extra": [{"key": "e.test/roles", "valueExpression": "claims.roles"}, {"key": "e.test/none", "valueExpression": "''"}],
    });
    let found = user(mappings, json!({}), &claims).unwrap();
    assert_eq!(
        (found.username.as_str(), found.uid.as_str()),
        ("i#1", "a@b.test")
    );
    assert_eq!(found.groups, ["g:ops", "system:authenticated"]);
    let extra: Vec<_> = found.extra.into_iter().collect();
    let expected = [
        ("authentication.kubernetes.io/credential-id", "JTI=j"),
        ("e.test/roles", "dev"),
    ];
    assert_eq!(
        extra,
        expected.map(|(key, value)| (key.to_owned(), vec![value.to_owned()]))
    );

    let expression = |text: &str| json!({"username": {"expression": text}});
    for (mappings, rest, expected) in [
        (
            json!({"username": {"claim": "email", "prefix": ""}}),
            json!({}),
            "oidc: email not verified",
        ),
        (
            expression("claims.n"),
            json!({}),
            "username claim expression must return a string",
        ),
        (
            expression("''"),
            json!({}),
            "oidc: empty username via CEL expression is not allowed",
        ),
        (
            expression("claims.absent"),
            json!({}),
            "no such key: absent",
        ),
        (
            by_subject(),
            json!({"claimValidationRules": [{"claim": "role", "requiredValue": "dev"}]}),
            "oidc: required claim role value does not match. Got = ops, want = dev",
        ),
        (
            by_subject(),
            json!({"claimValidationRules": [{"expression": "claims.n > 5", "message": "too few"}]}),
            "validation expression 'claims.n > 5' failed: too few",
        ),
        (
            json!({"username": {"claim": "sub", "prefix": "system:"}}),
            json!({"userValidationRules": [{"expression": "!user.username.startsWith('system:')", "message": "reserved"}]}),
            "failed: reserved",
        ),
    ] {
        let refused = user(mappings, rest, &claims).unwrap_err();
        assert!(refused.contains(expected), "{refused}, not {expected}");
    }
}
