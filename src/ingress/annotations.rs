//! The annotations of an Ingress. They have ingress-nginx's names, under our prefix or under its own.

use std::time::Duration;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use sampan_client::nodes::annotation;

use crate::upstream::Protocol;

const PREFIXES: [&str; 2] = ["ingress.sampan.io/", "nginx.ingress.kubernetes.io/"];
const MAX_TIMEOUT: Duration = Duration::from_secs(7 * 24 * 3600);

/// Other controllers' annotations that restrict access. Ignoring one would publish what its owner believes is protected.
const ACCESS_RESTRICTIONS: &[&str] = &[
    "traefik.ingress.kubernetes.io/router.middlewares",
    "traefik.ingress.kubernetes.io/router.tls.options",
    "nginx.ingress.kubernetes.io/auth-url",
    "nginx.ingress.kubernetes.io/auth-tls-secret",
    "nginx.ingress.kubernetes.io/allowlist-source-range",
    "nginx.ingress.kubernetes.io/whitelist-source-range",
    "nginx.ingress.kubernetes.io/denylist-source-range",
];

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum AnnotationError {
    #[error("annotation {key}: {value:?} is invalid; expected {expected}")]
    Invalid {
        key: String,
        value: String,
        expected: &'static str,
    },
    #[error(
        "annotation {0} is not supported and may restrict access; remove it to serve the Ingress without it"
    )]
    Unsupported(&'static str),
    #[error("annotation auth-type needs the annotation auth-secret")]
    NoAuthSecret,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Options {
    pub(crate) ssl_redirect: bool,
    pub(crate) max_body_bytes: Option<u64>,
    pub(crate) connect_timeout: Duration,
    /// For the response header, after the last byte of the request.
    pub(crate) read_timeout: Duration,
    /// For a pause in the request body. `None` is the default, which depends on the protocol.
    pub(crate) send_timeout: Option<Duration>,
    pub(crate) protocol: Option<Protocol>,
    pub(crate) basic_auth: bool,
    pub(crate) auth_secret: Option<String>,
    pub(crate) auth_realm: String,
    pub(crate) access_log: bool,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            ssl_redirect: false,
            max_body_bytes: None,
            connect_timeout: Duration::from_secs(5),
            read_timeout: Duration::from_secs(300),
            send_timeout: None,
            protocol: None,
            basic_auth: false,
            auth_secret: None,
            auth_realm: "Authentication required".to_owned(),
            access_log: false,
        }
    }
}

type Apply = fn(&mut Options, &str) -> Option<()>;

const SWITCH: &str = "true or false";
const TIMEOUT: &str = "seconds, or a duration such as 10m, of at most 7 days";

/// Name, what is expected, and how a value is applied.
#[rustfmt::skip]
const ANNOTATIONS: &[(&str, &str, Apply)] = &[
    ("ssl-redirect", SWITCH, |o, v| switch(v).map(|on| o.ssl_redirect |= on)),
    ("force-ssl-redirect", SWITCH, |o, v| switch(v).map(|on| o.ssl_redirect |= on)),
    ("proxy-body-size", "a size such as 50m, or 0 for no limit", |o, v| size(v).map(|n| o.max_body_bytes = (n > 0).then_some(n))),
    ("proxy-connect-timeout", TIMEOUT, |o, v| timeout(v).map(|t| o.connect_timeout = t)),
    ("proxy-read-timeout", TIMEOUT, |o, v| timeout(v).map(|t| o.read_timeout = t)),
    ("proxy-send-timeout", TIMEOUT, |o, v| timeout(v).map(|t| o.send_timeout = Some(t))),
    ("backend-protocol", "HTTP, HTTPS, H2C, GRPC or GRPCS", |o, v| Protocol::parse(v).map(|p| o.protocol = Some(p))),
    ("auth-type", "basic", |o, v| v.eq_ignore_ascii_case("basic").then(|| o.basic_auth = true)),
    ("auth-secret", "the name of a Secret in this namespace", |o, v| is_name(v).then(|| o.auth_secret = Some(v.to_owned()))),
    ("auth-realm", "printable ASCII without quotes or backslashes", |o, v| is_realm(v).then(|| o.auth_realm = v.to_owned())),
    ("enable-access-log", SWITCH, |o, v| switch(v).map(|on| o.access_log = on)),
];

impl Options {
    pub(crate) fn of(metadata: &ObjectMeta) -> Result<Self, AnnotationError> {
        let mut restrictions = ACCESS_RESTRICTIONS.iter();
        if let Some(key) = restrictions.find(|key| annotation(metadata, key).is_some()) {
            return Err(AnnotationError::Unsupported(key));
        }
        let mut options = Self {
            ssl_redirect: is_https_only_for_traefik(metadata),
            ..Self::default()
        };
        for (name, expected, apply) in ANNOTATIONS {
            let mut keys = PREFIXES.iter().map(|prefix| format!("{prefix}{name}"));
            let found = keys.find_map(|key| Some((annotation(metadata, &key)?.trim(), key)));
            if let Some((value, key)) = found {
                apply(&mut options, value).ok_or_else(|| AnnotationError::Invalid {
                    key,
                    value: value.chars().take(80).collect(),
                    expected,
                })?;
            }
        }
        if options.basic_auth && options.auth_secret.is_none() {
            return Err(AnnotationError::NoAuthSecret);
        }
        Ok(options)
    }
}

/// Traefik would not serve such an Ingress over plain HTTP.
fn is_https_only_for_traefik(metadata: &ObjectMeta) -> bool {
    let value = |name| {
        annotation(
            metadata,
            &format!("traefik.ingress.kubernetes.io/router.{name}"),
        )
    };
    value("tls").and_then(|value| switch(value.trim())) == Some(true)
        || value("entrypoints")
            .is_some_and(|names| names.split(',').all(|name| name.trim() != "web"))
}

fn switch(value: &str) -> Option<bool> {
    value.to_ascii_lowercase().parse().ok()
}

fn size(value: &str) -> Option<u64> {
    let unit = value.trim_start_matches(|c: char| c.is_ascii_digit());
    let number: u64 = value.strip_suffix(unit)?.parse().ok()?;
    let shift = match unit.to_ascii_lowercase().trim_end_matches(['b', 'i']) {
        "" => 0,
        "k" => 10,
        "m" => 20,
        "g" => 30,
        _ => return None,
    };
    number.checked_mul(1 << shift)
}

fn timeout(value: &str) -> Option<Duration> {
    let digits = value.trim_end_matches(['s', 'm', 'h']);
    let factor = match value.strip_prefix(digits)? {
        "" | "s" => 1,
        "m" => 60,
        "h" => 3600,
        _ => return None,
    };
    let time = Duration::from_secs(digits.parse::<u64>().ok()?.checked_mul(factor)?);
    (!time.is_zero() && time <= MAX_TIMEOUT).then_some(time)
}

/// Whether an object can have this name. It goes into RBAC rules, where an empty one would match every list request.
pub(crate) fn is_name(value: &str) -> bool {
    let legal = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-' || c == '.';
    (1..=253).contains(&value.len()) && value.chars().all(legal)
}

fn is_realm(value: &str) -> bool {
    let legal = |c: char| (' '..='~').contains(&c) && c != '"' && c != '\\';
    value.len() <= 256 && value.chars().all(legal)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_traefik_serves_only_with_tls_is_redirected() {
        for (name, value, is_redirected) in [
            ("tls", "true", true),
            ("tls", "false", false),
            ("entrypoints", "websecure", true),
            ("entrypoints", "web, websecure", false),
        ] {
            let key = format!("traefik.ingress.kubernetes.io/router.{name}");
            let metadata = ObjectMeta {
                annotations: Some([(key, value.to_owned())].into()),
                ..ObjectMeta::default()
            };
            assert_eq!(
                Options::of(&metadata).map(|options| options.ssl_redirect),
                Ok(is_redirected),
                "{name}: {value}"
            );
        }
    }
}
