//! The data that the ingress and the certificate issuer exchange, through one ConfigMap that holds
//! no secret.

use std::collections::BTreeSet;
use std::net::IpAddr;

use k8s_openapi::api::core::v1::ObjectReference;
use sampan_client::ObjectKey;
use serde::{Deserialize, Serialize};

pub use crate::settings::NAMESPACE;

/// The ConfigMap.
pub const NAME: &str = "sampan-certificates";
/// From the ingress controller: [`Requests`].
pub const REQUESTS: &str = "requests";
/// From the issuer: a list of [`HostStatus`].
pub const STATUS: &str = "status";
/// The start of the home CA's common name.
pub const HOME_CA_NAME: &str = "Sampan home CA";
/// From the issuer: the home CA's certificate as PEM, while a host uses it. Its Secret also holds the key.
pub const HOME_CA_CERTIFICATE: &str = "homeCA";
/// From the issuer, a line each: a Secret of [`NAMESPACE`] to serve, then the missing `NAMESPACE/NAME`s that it replaces.
pub const SHARED: &str = "shared";
/// From the issuer, a line each: a host and the key authorization of its HTTP-01 challenge.
pub const CHALLENGES: &str = "challenges";
/// From `sampan certificate adopt`: the key of this prefix and `NAMESPACE.NAME` holds the names of an adopted Secret.
pub const ADOPTED_PREFIX: &str = "adopted.";
pub const CHECK_COMMAND: &str = "sudo sampan certificate check";
pub const CHALLENGE_PATH: &str = "/.well-known/acme-challenge/";

/// Followed by a host: the Secret of [`NAMESPACE`] for a route that names none.
pub const HOST_SECRET_PREFIX: &str = "sampan-tls-";
pub const HOME_CA_SECRET: &str = "sampan-home-ca";
pub const ACCOUNT_SECRET: &str = "sampan-acme-account";
pub const DNS_SECRET: &str = "sampan-acme-dns";

/// Nodes are granted every Secret that a route names, so no route may name these.
pub(crate) fn is_reserved(secret: &ObjectKey) -> bool {
    secret.namespace == NAMESPACE
        && [HOME_CA_SECRET, ACCOUNT_SECRET, DNS_SECRET].contains(&secret.name.as_str())
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Requests {
    pub settings: IssuerSettings,
    pub routes: BTreeSet<Request>,
    /// Of the nodes that answer challenges.
    pub nodes: Vec<IpAddr>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct IssuerSettings {
    pub is_home_ca_off: bool,
    /// `None` until the user has agreed to the CA's terms.
    pub acme: Option<AcmeSettings>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct AcmeSettings {
    pub email: String,
    pub directory: String,
    pub ca_bundle: Option<String>,
    /// Any change ends the back-off.
    pub retry: Option<String>,
    /// Domains that go to this CA although they are not public. Left out if unset, like the next: the stored back-off
    /// holds a hash of the settings.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub domains: Vec<String>,
    /// Of new certificates for each registered domain.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub weekly_budget: Option<u32>,
}

/// Hosts that an object serves over TLS. Without hosts, a certificate for whichever it covers.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Request {
    pub route: RouteReference,
    pub hosts: BTreeSet<String>,
    /// Namespace and name.
    pub secret: Option<(String, String)>,
    pub asks_cert_manager: bool,
    /// Those of `hosts` that belong to another namespace, whose key must not be written to `secret`.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub foreign_hosts: BTreeSet<String>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct RouteReference {
    pub api_version: String,
    pub kind: String,
    pub namespace: String,
    pub name: String,
    pub uid: Option<String>,
}

impl From<&RouteReference> for ObjectReference {
    fn from(route: &RouteReference) -> Self {
        Self {
            api_version: Some(route.api_version.clone()),
            kind: Some(route.kind.clone()),
            namespace: Some(route.namespace.clone()),
            name: Some(route.name.clone()),
            uid: route.uid.clone(),
            ..Self::default()
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct HostStatus {
    pub host: String,
    pub state: State,
    /// `home CA`, the host of an ACME directory, `cert-manager` or `provided`.
    pub issuer: String,
    /// `NAMESPACE/NAME`.
    pub secret: Option<String>,
    /// In seconds since 1970, like `retry_at`.
    pub not_after: Option<i64>,
    /// Why it is not [`State::Valid`].
    pub message: Option<String>,
    pub retry_at: Option<i64>,
    pub routes: BTreeSet<RouteReference>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum State {
    Valid,
    /// The certificate is still valid, but overdue: its order failed, or others are to renew it and have not.
    RenewalFailed,
    Pending,
    Failed,
    /// No issuer is set up for the name, or for a Secret that cert-manager has left.
    NoIssuer,
    /// Of a Secret that is not ours.
    Invalid,
}

impl State {
    pub fn is_failure(self) -> bool {
        matches!(self, Self::RenewalFailed | Self::Failed | Self::Invalid)
    }

    pub fn text(self) -> &'static str {
        match self {
            Self::Valid => "ok",
            Self::RenewalFailed => "renewal failed",
            Self::Pending => "pending",
            Self::Failed => "failed",
            Self::NoIssuer => "no issuer",
            Self::Invalid => "invalid",
        }
    }
}

/// The command that puts a new certificate into the Secret `NAMESPACE/NAME`.
pub fn replacement_command(secret: &str) -> Option<String> {
    let (namespace, name) = secret.split_once('/')?;
    let [namespace, name] = [namespace, name].map(sampan_util::text::shell_word);
    Some(format!(
        "kubectl -n {namespace} create secret tls {name} --cert=NEW.crt --key=NEW.key --dry-run=client -o yaml | kubectl apply -f -"
    ))
}

impl HostStatus {
    /// Hosts that share a Secret share its problems.
    pub fn problem_key(&self) -> String {
        let name = self.secret.as_deref().unwrap_or(&self.host);
        format!("certificate/{name}")
    }

    /// When the certificate's end becomes a problem. Our own issuers report a failed renewal earlier.
    pub fn warn_at(&self) -> Option<i64> {
        let days = match self.issuer.as_str() {
            "provided" => 21,
            "cert-manager" => 7,
            _ => 0,
        };
        Some(self.not_after?.saturating_sub(days * 86_400))
    }

    /// The cause of that problem.
    pub fn describe_end(&self, now: i64) -> Option<String> {
        let Self { host, issuer, .. } = self;
        let end = k8s_openapi::jiff::Timestamp::from_second(self.not_after?).ok()?;
        let verb = if end.as_second() < now {
            "has expired"
        } else {
            "expires"
        };
        Some(format!(
            "The certificate for {host} {verb} at {end}, and nothing has renewed it (issuer: {issuer})"
        ))
    }

    /// The command that replaces a provided certificate, or else shows why there is no new one.
    pub fn next_command(&self) -> String {
        let provided = self.secret.as_deref().filter(|_| self.issuer == "provided");
        provided
            .and_then(replacement_command)
            .unwrap_or_else(|| CHECK_COMMAND.to_owned())
    }

    /// Reads the value of [`STATUS`].
    pub fn list(text: &str) -> Vec<Self> {
        serde_json::from_str(text).unwrap_or_default()
    }
}
