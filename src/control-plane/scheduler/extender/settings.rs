//! An entry of `extenders` in a `KubeSchedulerConfiguration`.

use std::io;
use std::path::Path;
use std::time::Duration;

use jiff::SignedDuration;
use k8s_openapi::ByteString;
use sampan_api::is_extended_resource;
use sampan_api::meta::{boolean, get, integer, items, text};
use sampan_net::{ClientTls, Trust};
use sampan_pki::Identity;
use serde_json::Value;

const DEFAULT_TIMEOUT: Duration = Duration::from_secs(5);

/// Reads a file that an entry names.
pub type Read<'a> = &'a dyn Fn(&Path) -> io::Result<String>;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Settings {
    /// The URL prefix, to which a verb is appended.
    pub url: String,
    /// The verbs; an empty one is not supported.
    pub filter: String,
    pub prioritize: String,
    pub bind: String,
    pub preempt: String,
    pub weight: i64,
    pub timeout: Duration,
    /// `nodeCacheCapable`: it needs only the names of nodes.
    pub node_cache_capable: bool,
    /// It is called for pods that request one of these, or for all pods if this is empty.
    pub resources: Vec<String>,
    /// Resources that the scheduler itself ignores.
    pub ignored: Vec<String>,
    /// Scheduling continues without it if a call fails.
    pub ignorable: bool,
    /// The TLS server name, if it differs from the host.
    pub server_name: String,
    insecure: bool,
    authorities: Option<String>,
    /// Certificate and key.
    identity: Option<(String, String)>,
}

impl Settings {
    pub fn parse(object: &Value, path: &str, read: Read<'_>) -> Result<Self, String> {
        let word = |key: &str| text(object, &[key]).to_owned();
        let tls = get(object, "tlsConfig");
        let pem = |key: &str| pem(tls, key, read).map_err(|why| format!("{path}.tlsConfig.{why}"));
        let (authorities, certificate, key) = (pem("ca")?, pem("cert")?, pem("key")?);
        let insecure = boolean(tls, &["insecure"]);
        if insecure && authorities.is_some() {
            return Err(format!(
                "{path}.tlsConfig: specifying a root certificates file with the insecure flag is not allowed"
            ));
        }
        let resources = items(object, &["managedResources"]).iter();
        let ignored = resources
            .clone()
            .filter(|one| boolean(one, &["ignoredByScheduler"]));
        let name = |one: &Value| text(one, &["name"]).to_owned();
        let settings = Self {
            url: word("urlPrefix").trim_end_matches('/').to_owned(),
            filter: word("filterVerb"),
            prioritize: word("prioritizeVerb"),
            bind: word("bindVerb"),
            preempt: word("preemptVerb"),
            weight: integer(object, &["weight"]).unwrap_or(0),
            timeout: parse_timeout(text(object, &["httpTimeout"]))
                .map_err(|why| format!("{path}.httpTimeout: {why}"))?,
            node_cache_capable: boolean(object, &["nodeCacheCapable"]),
            ignored: ignored.map(name).collect(),
            resources: resources.map(name).collect(),
            ignorable: boolean(object, &["ignorable"]),
            server_name: text(tls, &["serverName"]).to_owned(),
            // `enableHTTPS` without a CA skips certificate verification.
            insecure: insecure || boolean(object, &["enableHTTPS"]) && authorities.is_none(),
            authorities,
            identity: certificate.zip(key),
        };
        settings.check(path)?;
        Ok(settings)
    }

    fn check(&self, path: &str) -> Result<(), String> {
        let is_http = ["http://", "https://"]
            .iter()
            .any(|scheme| self.url.starts_with(scheme));
        if !is_http {
            return Err(format!(
                "{path}.urlPrefix: {:?} is not an HTTP or HTTPS URL",
                self.url
            ));
        }
        if !self.prioritize.is_empty() && self.weight <= 0 {
            return Err(format!(
                "{path}.weight: Invalid value: {}: must have a positive weight applied to it",
                self.weight
            ));
        }
        let mut resources = self.resources.iter();
        if let Some(name) = resources.find(|name| !is_extended_resource(name)) {
            return Err(format!(
                "{path}.managedResources: Invalid value: {name:?}: is an invalid extended resource name"
            ));
        }
        let tls = self.tls().config(&[]);
        tls.map(drop)
            .map_err(|error| format!("{path}.tlsConfig: {error}"))
    }

    pub fn tls(&self) -> ClientTls {
        let trust = match (self.insecure, &self.authorities) {
            (true, _) => Trust::Anything,
            (false, Some(pem)) => Trust::Authorities(pem.clone()),
            (false, None) => Trust::Machine,
        };
        let identity = self.identity.clone();
        ClientTls {
            trust,
            identity: identity.map(|(certificate_pem, key_pem)| Identity {
                certificate_pem,
                key_pem,
            }),
        }
    }
}

/// The inline PEM data, or else the content of the named file.
fn pem(tls: &Value, key: &str, read: Read<'_>) -> Result<Option<String>, String> {
    let data = get(tls, &format!("{key}Data"));
    if !data.is_null() {
        let bytes = serde_json::from_value::<ByteString>(data.clone());
        let bytes = bytes.map_err(|_| format!("{key}Data: is not base64"))?;
        let text =
            String::from_utf8(bytes.0).map_err(|_| format!("{key}Data: is not valid UTF-8"))?;
        return Ok(Some(text));
    }
    match text(tls, &[&format!("{key}File")]) {
        "" => Ok(None),
        path => read(Path::new(path))
            .map(Some)
            .map_err(|error| format!("{key}File: {path}: {error}")),
    }
}

fn parse_timeout(text: &str) -> Result<Duration, String> {
    if text.is_empty() {
        return Ok(DEFAULT_TIMEOUT);
    }
    let duration: SignedDuration = text
        .parse()
        .map_err(|_| format!("{text:?} is not a duration"))?;
    let duration = Duration::try_from(duration).map_err(|_| format!("{text:?} is negative"))?;
    Ok(match duration.is_zero() {
        true => DEFAULT_TIMEOUT,
        false => duration,
    })
}
