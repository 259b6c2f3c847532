//! Bootstrap tokens (`ID.SECRET`): Secrets in `kube-system` that authenticate a joining node for a limited time.
//!
//! Upstream counterpart: `plugin/pkg/auth/authenticator/token/bootstrap`.

use std::sync::Arc;
use std::time::SystemTime;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use sampan_api::{UserInfo, time};
use serde_json::Value;

use super::source::ObjectSource;

const NAMESPACE: &str = "kube-system";
const KIND: &str = "bootstrap.kubernetes.io/token";
const GROUP: &str = "system:bootstrappers";

pub struct BootstrapTokens(pub Arc<dyn ObjectSource>);

impl BootstrapTokens {
    /// The token's user; `None` if it is not a bootstrap token or is no longer valid.
    pub fn find(&self, token: &str, now: SystemTime) -> Option<UserInfo> {
        let (id, secret) = parse(token)?;
        let name = format!("bootstrap-token-{id}");
        let object = self.0.object("", "secrets", NAMESPACE, &name)?;
        let object: Value = serde_json::from_slice(&object).ok()?;
        let found = user(&object, id, secret, now);
        found
            .inspect_err(|why| tracing::info!(name, why, "rejected a bootstrap token"))
            .ok()
    }
}

/// Six characters, a dot, sixteen characters.
fn parse(token: &str) -> Option<(&str, &str)> {
    let (id, secret) = token.split_once('.')?;
    let plain = |text: &str| {
        let plain = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit();
        text.bytes().all(plain)
    };
    let fits = id.len() == 6 && secret.len() == 16 && plain(id) && plain(secret);
    fits.then_some((id, secret))
}

fn user(object: &Value, id: &str, secret: &str, now: SystemTime) -> Result<UserInfo, String> {
    let data = |key: &str| {
        let bytes = object["data"][key].as_str();
        let bytes = STANDARD.decode(bytes.unwrap_or_default());
        String::from_utf8(bytes.unwrap_or_default()).unwrap_or_default()
    };
    let same = |one: &str, other: &str| {
        let hash = |text: &str| ring::digest::digest(&ring::digest::SHA256, text.as_bytes());
        hash(one).as_ref() == hash(other).as_ref()
    };
    if object["type"] != KIND || !object["metadata"]["deletionTimestamp"].is_null() {
        return Err("its Secret has the wrong type or is being deleted".to_owned());
    }
    if !same(&data("token-secret"), secret) || data("token-id") != id {
        return Err("it does not match its Secret".to_owned());
    }
    let expiration = data("expiration");
    if !expiration.is_empty() {
        let until = time::parse(&expiration).map(SystemTime::from);
        if until.is_none_or(|until| until <= now) {
            return Err(format!("it expired at {expiration:?}"));
        }
    }
    if data("usage-bootstrap-authentication") != "true" {
        return Err("usage-bootstrap-authentication is not true".to_owned());
    }
    let extra = data("auth-extra-groups");
    let mut groups: Vec<&str> = extra.split(',').filter(|group| !group.is_empty()).collect();
    if let Some(wrong) = groups.iter().find(|group| !is_group(group)) {
        return Err(format!("{wrong:?} is not a system:bootstrappers group"));
    }
    groups.sort_unstable();
    groups.dedup();
    groups.insert(0, GROUP);
    Ok(UserInfo::authenticated(
        format!("system:bootstrap:{id}"),
        &groups,
    ))
}

/// Whether `group` is `system:bootstrappers:` followed by a valid suffix.
fn is_group(group: &str) -> bool {
    let rest = group
        .strip_prefix(GROUP)
        .and_then(|rest| rest.strip_prefix(':'));
    rest.is_some_and(|rest| {
        let inner = |byte: u8| {
            byte.is_ascii_lowercase() || byte.is_ascii_digit() || matches!(byte, b':' | b'-')
        };
        let last = rest.bytes().last();
        rest.len() <= 256
            && rest.bytes().all(inner)
            && last.is_some_and(|byte| !matches!(byte, b':' | b'-'))
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::time::Duration;

    use serde_json::json;

    use super::*;

    #[test]
    fn tokens_are_good_for_what_their_secret_says() {
        let now = SystemTime::UNIX_EPOCH + Duration::from_secs(1_800_000_000);
        let secret = |changes: &[(&str, &str)]| {
            let mut data = json!({"token-id": "abcdef", "token-secret": "0123456789abcdef", "usage-bootstrap-authentication": "true",
                "expiration": "2030-01-01T00:00:00Z", "auth-extra-groups": "system:bootstrappers:b,system:bootstrappers:a"});
            for (key, value) in changes {
                data[*key] = json!(value);
            }
            for (_, value) in data.as_object_mut().unwrap() {
                *value = json!(STANDARD.encode(value.as_str().unwrap()));
            }
            json!({"type": KIND, "metadata": {}, "data": data})
        };
        let ask = |changes: &[(&str, &str)]| {
            let (id, token) = parse("abcdef.0123456789abcdef").unwrap();
            user(&secret(changes), id, token, now)
        };
        let found = ask(&[]).unwrap();
        assert_eq!(found.username, "system:bootstrap:abcdef");
        assert_eq!(
            found.groups,
            [
                "system:bootstrappers",
                "system:bootstrappers:a",
                "system:bootstrappers:b",
                "system:authenticated"
            ]
        );
        for change in [
            ("token-secret", "0123456789abcdee"),
            ("token-id", "abcdeg"),
            ("expiration", "2020-01-01T00:00:00Z"),
            ("expiration", "soon"),
            ("usage-bootstrap-authentication", "false"),
            ("auth-extra-groups", "system:masters"),
            ("auth-extra-groups", "system:bootstrappers:a-"),
        ] {
            assert!(ask(&[change]).is_err(), "{change:?}");
        }
        for odd in [
            "abcdef",
            "abcde.0123456789abcdef",
            "ABCDEF.0123456789abcdef",
            "a.b.c",
        ] {
            assert_eq!(parse(odd), None);
        }
    }
}
