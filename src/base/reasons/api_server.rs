//! Errors that reach a client through the API server.
//!
//! Those of admission and of the proxy subresource are upstream's texts, which clients rely on. The others are written
//! by `store`, `net` and `client`; `tests/it/operate/why/reasons.rs` compares them with their types.

use crate::Template;

/// The lines of `/readyz?verbose`: the name of each check, and the reason if it fails.
pub fn health_checks(text: &str) -> impl Iterator<Item = (&str, Option<&str>)> {
    const PASSED: Template<1> = Template::new("[+]{} ok");
    const FAILED: Template<2> = Template::new("[-]{} failed: {}");
    text.lines().filter_map(|line| match FAILED.find(line) {
        Some([name, reason]) => Some((name, Some(reason))),
        None => PASSED.find(line).map(|[name]| (name, None)),
    })
}

/// The response of `/readyz/NAME`, with the reason.
pub const CHECK_FAILED: Template<1> = Template::new("internal server error: {}");

/// The refusal of what a Kubernetes minor has added: the addition, that minor, and the servers that are older.
pub const AWAITS_UPGRADE: Template<3> =
    Template::new("{} cannot be used until every server runs Kubernetes 1.{}: upgrade {}");

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StoreFault {
    NoQuorum,
    DiskFull,
    /// This member's data is damaged, or may not be the cluster's.
    Untrusted,
}

impl StoreFault {
    pub fn parse(message: &str) -> Option<Self> {
        let rows = [
            ("no quorum", Self::NoQuorum),
            ("disk of the database is full", Self::DiskFull),
            ("does not serve", Self::Untrusted),
            ("is damaged", Self::Untrusted),
        ];
        rows.into_iter()
            .find(|row| message.contains(row.0))
            .map(|row| row.1)
    }
}

/// What an agent's tunnel reports if its node cannot connect.
pub const TUNNEL_REFUSED: &str = "the connection was refused, or there is no route";

/// How a request through the proxy subresource of a Pod has failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ProxyFailure {
    Refused,
    /// No connection was made, for another reason.
    NotConnected,
    /// The Pod accepted the connection, and speaks another protocol.
    NotHttp,
    /// The Pod itself responded with an error status.
    ErrorResponse,
}

impl ProxyFailure {
    /// `None` for the API server's own errors.
    pub fn parse(message: &str) -> Option<Self> {
        let Some(error) = message.strip_prefix("error trying to reach service") else {
            return message
                .starts_with("the server responded with")
                .then_some(Self::ErrorResponse);
        };
        let error = error.to_lowercase();
        Some(
            if !error.contains("connect)") && !error.contains("cannot connect") {
                Self::NotHttp
            } else if error.contains("connection refused") || error.contains(TUNNEL_REFUSED) {
                Self::Refused
            } else {
                Self::NotConnected
            },
        )
    }
}

/// What has refused to create an object.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Refusal {
    WebhookDown,
    WebhookDenied,
    QuotaExceeded,
    Quota,
    PodSecurity,
    AdmissionPolicy,
    LimitRange,
    ServiceAccount,
    PriorityClass,
    RuntimeClass,
    Claim,
    Other,
}

impl Refusal {
    /// Also returns the message without the prefixes that name the object.
    pub fn parse(message: &str) -> (Self, &str) {
        let rows = [
            ("failed calling webhook", Self::WebhookDown),
            ("admission webhook", Self::WebhookDenied),
            ("exceeded quota", Self::QuotaExceeded),
            ("quota", Self::Quota),
            ("violates PodSecurity", Self::PodSecurity),
            ("AdmissionPolicy", Self::AdmissionPolicy),
            ("usage per", Self::LimitRange),
            ("serviceaccount \"", Self::ServiceAccount),
            ("no PriorityClass", Self::PriorityClass),
            ("RuntimeClass", Self::RuntimeClass),
            ("PersistentVolumeClaim", Self::Claim),
        ];
        let refusal = rows.into_iter().find(|row| message.contains(row.0));
        let prefixes = [
            "is forbidden: ",
            "Internal error occurred: ",
            "Error creating: ",
        ];
        let detail = prefixes.iter().find_map(|one| message.split_once(one));
        (
            refusal.map_or(Self::Other, |row| row.1),
            detail.map_or(message, |(_, detail)| detail),
        )
    }
}
