//! Where and how containerd reaches a registry, for the requests that the kubelet sends itself.

use std::io;
use std::path::Path;

use sampan_net::{ClientTls, Trust};
use sampan_pki::Identity;
use sampan_util::{disk, file};

use super::endpoint::Endpoint;
use super::{Registries, Tls, WILDCARD, hosts};

/// A mirror, or the registry itself.
#[derive(Debug)]
pub struct RegistryHost<'a> {
    /// With the port, if there is one.
    pub host: String,
    /// What precedes a repository's name, such as `https://host/v2`.
    pub base_url: String,
    /// A mirror has to be told which registry is meant.
    pub is_mirror: bool,
    tls: Option<&'a Tls>,
}

impl Registries {
    /// The hosts that serve the registry of a canonical image name, in the order in which containerd tries them.
    pub fn hosts(&self, registry: &str) -> Vec<RegistryHost<'_>> {
        let entry = if self.has_entry(registry) {
            registry
        } else {
            WILDCARD
        };
        let mut endpoints = self.mirror_endpoints(entry);
        let origin = Endpoint::of_registry(registry);
        let origin_host = origin.host.clone();
        let ends_with_origin = endpoints
            .last()
            .is_some_and(|last| last.host == origin_host && last.path.is_none());
        if endpoints.is_empty() || !(self.mirrors_only || ends_with_origin) {
            endpoints.push(origin);
        }

        let host = |endpoint: Endpoint| {
            let suffix = if endpoint.path.is_some() { "" } else { "/v2" };
            RegistryHost {
                base_url: format!("{}{suffix}", self.url(&endpoint)),
                is_mirror: endpoint.host != origin_host,
                tls: self.own_tls(&endpoint.host).or(self.own_tls(WILDCARD)),
                host: endpoint.host,
            }
        };
        endpoints.into_iter().map(host).collect()
    }
}

impl RegistryHost<'_> {
    /// Reads the CA and the client certificate.
    pub fn client_tls(&self) -> io::Result<ClientTls> {
        let read = |path: &Path| {
            file::read_text(path)
                .map_err(|error| io::Error::other(format!("{}: {error}", path.display())))
        };
        let none = Tls::default();
        let tls = self.tls.unwrap_or(&none);
        let trust = match &tls.ca_file {
            _ if tls.insecure_skip_verify == Some(true) => Trust::Anything,
            Some(path) => Trust::MachineAnd(read(path)?),
            None => Trust::Machine,
        };
        // One file may hold both.
        let certificate = tls.cert_file.as_ref().or(tls.key_file.as_ref());
        let identity = match certificate.zip(tls.key_file.as_ref().or(certificate)) {
            Some((certificate, key)) => Some(Identity {
                certificate_pem: read(certificate)?,
                key_pem: read(key)?,
            }),
            None => None,
        };
        Ok(ClientTls { trust, identity })
    }
}

/// Whether a hand-written `hosts.toml` overrides what [`Registries::hosts`] returns.
pub fn is_overridden(agent_dir: &Path, registry: &str) -> Result<bool, disk::Error> {
    let certs_dir = agent_dir.join("containerd/certs.d");
    match hosts::is_hand_written(&certs_dir.join(registry))? {
        Some(is_hand_written) => Ok(is_hand_written),
        None => Ok(hosts::is_hand_written(&certs_dir.join("_default"))? == Some(true)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mirrors_come_first_and_the_registry_itself_only_if_allowed() -> Result<(), String> {
        let mut registries = Registries::parse(
            "mirrors:
              a.test: {endpoint: ['http://m.test:5000'], rewrite: {'^(.*)$': 'hub/$1'}}
              b.test:5000: {endpoint: ['http://b.test:5000']}
              '*': {endpoint: [all.test]}",
        )?;
        let urls = |registries: &Registries, name| {
            let hosts = registries.hosts(name).into_iter();
            Vec::from_iter(hosts.map(|host| format!("{} {}", host.base_url, host.is_mirror)))
        };
        let mirror = "http://m.test:5000/v2/hub true";
        assert_eq!(
            urls(&registries, "a.test"),
            [mirror, "https://a.test/v2 false"]
        );
        assert_eq!(
            urls(&registries, "b.test:5000"),
            ["http://b.test:5000/v2 false"]
        );
        assert_eq!(
            urls(&registries, "c.test"),
            ["https://all.test/v2 true", "https://c.test/v2 false"]
        );

        registries.mirrors_only = true;
        assert_eq!(urls(&registries, "a.test"), [mirror]);
        Ok(())
    }
}
