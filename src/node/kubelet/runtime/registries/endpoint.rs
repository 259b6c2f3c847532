//! Registry names, endpoint URLs and rewrite rules. They are validated while the file is parsed, so errors have a line.

use super::{DOCKER_HUB, DOCKER_HUB_NAMES, WILDCARD};
use serde::Deserialize;
use std::borrow::Borrow;
use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv6Addr};

#[derive(Debug, thiserror::Error)]
pub(super) enum InvalidRegistryValue {
    #[error("{0:?} is not a registry name; expected HOST, HOST:PORT or \"*\"")]
    Name(String),
    // Without the value, which may have a password in it.
    #[error(
        "invalid endpoint; expected [http://|https://]HOST[:PORT][/PATH], with credentials under `configs`"
    )]
    Endpoint,
    #[error(
        "unsupported rewrite; containerd can only prefix every repository name, with one rule such as \
         \"^(.*)$\": \"project/$1\". Otherwise use the mirror's own image names in your manifests"
    )]
    Rewrite,
}

/// A key of `mirrors` or `configs`. It is safe to use as a directory name.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
#[serde(try_from = "String")]
pub(super) struct RegistryName(pub(super) String);

impl Borrow<str> for RegistryName {
    fn borrow(&self) -> &str {
        &self.0
    }
}

impl TryFrom<String> for RegistryName {
    type Error = InvalidRegistryValue;

    fn try_from(text: String) -> Result<Self, InvalidRegistryValue> {
        if text == WILDCARD {
            return Ok(Self(text));
        }
        // People also write URLs here, such as Docker's https://index.docker.io/v1/.
        match Endpoint::split(&text) {
            Some((_, host, "" | "/v1" | "/v2")) => Ok(Self(host.to_owned())),
            _ => Err(InvalidRegistryValue::Name(text)),
        }
    }
}

#[derive(Debug, Clone, Deserialize)]
#[serde(try_from = "String")]
pub(super) struct Endpoint {
    scheme: Option<String>,
    /// With the port, if there is one.
    pub(super) host: String,
    /// Replaces `/v2` in requests.
    pub(super) path: Option<String>,
}

impl TryFrom<String> for Endpoint {
    type Error = InvalidRegistryValue;

    fn try_from(text: String) -> Result<Self, InvalidRegistryValue> {
        let (scheme, host, path) = Self::split(&text).ok_or(InvalidRegistryValue::Endpoint)?;
        Ok(Self {
            scheme: scheme.map(str::to_owned),
            path: (!matches!(path, "" | "/v2")).then(|| path.to_owned()),
            ..Self::of_registry(host)
        })
    }
}

impl Endpoint {
    /// The registry's own endpoint, without mirrors.
    pub(super) fn of_registry(name: &str) -> Self {
        let host = if name == DOCKER_HUB {
            DOCKER_HUB_NAMES[0]
        } else {
            name
        };
        Self {
            scheme: None,
            host: host.to_owned(),
            path: None,
        }
    }

    /// Scheme, host and path.
    fn split(text: &str) -> Option<(Option<&'static str>, &str, &str)> {
        let text = text.trim().trim_end_matches('/');
        let (scheme, rest) = match text.split_once("://") {
            Some((given, rest)) => {
                let mut known = ["http", "https"].into_iter();
                (Some(known.find(|s| s.eq_ignore_ascii_case(given))?), rest)
            }
            None => (None, text),
        };
        let (host, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
        (split_port(host).is_some() && is_path(path)).then_some((scheme, host, path))
    }

    pub(super) fn rewritten(&self, rewrite: Option<&Rewrite>) -> Self {
        let mut endpoint = self.clone();
        if let Some(Rewrite(Some(prefix))) = rewrite {
            let base = self.path.as_deref().unwrap_or("/v2");
            endpoint.path = Some(format!("{base}/{prefix}"));
        }
        endpoint
    }

    /// Without a scheme it is HTTPS, except on a loopback port other than 443 for which no certificate is configured.
    pub(super) fn url(&self, has_certificates: bool) -> String {
        let is_local = split_port(&self.host).is_some_and(|(name, port)| {
            let is_loopback = name.parse().is_ok_and(|ip: IpAddr| ip.is_loopback());
            (is_loopback || name == "localhost") && port.is_some_and(|port| port != 443)
        });
        let plain = is_local && !has_certificates;
        let default = if plain { "http" } else { "https" };
        let scheme = self.scheme.as_deref().unwrap_or(default);
        let path = self.path.as_deref().unwrap_or_default();
        format!("{scheme}://{}{path}", self.host)
    }
}

/// The host name or address and the port, if both are valid.
fn split_port(host: &str) -> Option<(&str, Option<u16>)> {
    let (name, port) = match host.rsplit_once(':') {
        Some((name, port)) if !host.ends_with(']') => (name, Some(port.parse().ok()?)),
        _ => (host, None),
    };
    if let Some(address) = name.strip_prefix('[').and_then(|n| n.strip_suffix(']')) {
        return address.parse::<Ipv6Addr>().ok().map(|_| (address, port));
    }
    let is_legal = |c: char| c.is_ascii_alphanumeric() || "-_.".contains(c);
    let is_name = name.starts_with(|c: char| c.is_ascii_alphanumeric()) && name.len() <= 253;
    (is_name && name.chars().all(is_legal)).then_some((name, port))
}

fn is_path(path: &str) -> bool {
    path.chars()
        .all(|c| c.is_ascii_alphanumeric() || "/-_.~%".contains(c))
}

/// The prefix that the rules add to every repository name. Upstream containerd has no rewrites, but
/// a prefix is the same as a longer endpoint path.
#[derive(Debug, Deserialize)]
#[serde(try_from = "BTreeMap<String, String>")]
pub(super) struct Rewrite(Option<String>);

impl TryFrom<BTreeMap<String, String>> for Rewrite {
    type Error = InvalidRegistryValue;

    fn try_from(mut rules: BTreeMap<String, String>) -> Result<Self, InvalidRegistryValue> {
        let Some((pattern, replacement)) = rules.pop_first() else {
            return Ok(Self(None));
        };
        let pattern = pattern.trim_start_matches('^').trim_end_matches('$');
        let matches_all = matches!(pattern, "(.*)" | "(.+)" | "(^.*)" | "(^.*$)" | "(^.+$)");
        let mut suffixes = ["$1", "${1}"].into_iter();
        let prefix = suffixes.find_map(|group| replacement.strip_suffix(group));
        match prefix.filter(|prefix| matches_all && rules.is_empty() && is_path(prefix)) {
            Some("") => Ok(Self(None)),
            Some(prefix) if prefix.ends_with('/') => {
                Ok(Self(Some(prefix.trim_matches('/').to_owned())))
            }
            _ => Err(InvalidRegistryValue::Rewrite),
        }
    }
}
