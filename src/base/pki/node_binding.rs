//! The node that a client certificate belongs to, as a URI among its subject alternative names.
//!
//! The signer adds it, whatever was requested. The subject is unchanged: older agents discard a certificate with
//! another one, and older servers copy any subject from a request, but approve none with a URI.

use std::time::SystemTime;

use x509_parser::prelude::{FromDer as _, GeneralName, X509Certificate};

use crate::certificate::certificates_from_pem;
use crate::{Authority, CertificateRequest, Error, Identity, LeafSpec, PrivateKey, RequestSpec};

const PREFIX: &str = "sampan://node/";

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeBinding {
    pub node: String,
    /// The cluster's revocation generation when the node joined; 0 if nothing had been revoked.
    pub generation: u64,
}

impl NodeBinding {
    pub fn from_der(certificate: &[u8]) -> Option<Self> {
        let (_, parsed) = X509Certificate::from_der(certificate).ok()?;
        let names = &parsed.subject_alternative_name().ok()??.value.general_names;
        names.iter().find_map(|name| match name {
            GeneralName::URI(uri) => Self::parse(uri),
            _ => None,
        })
    }

    pub fn from_pem(certificate: &str) -> Option<Self> {
        Self::from_der(certificates_from_pem(certificate).ok()?.first()?)
    }

    fn parse(uri: &str) -> Option<Self> {
        let (node, generation) = uri.strip_prefix(PREFIX)?.rsplit_once('/')?;
        Some(Self {
            node: node.to_owned(),
            generation: generation.parse().ok()?,
        })
    }

    /// The request with this binding in place of its alternative names.
    pub fn apply(&self, request: &CertificateRequest) -> CertificateRequest {
        request.with_only_uri(&format!("{PREFIX}{}/{}", self.node, self.generation))
    }

    /// A bound client certificate for a server's own node, which sends no request.
    pub fn issue(
        &self,
        authority: &Authority,
        spec: &LeafSpec,
        now: SystemTime,
    ) -> Result<Identity, Error> {
        let subject = RequestSpec {
            common_name: spec.common_name.clone(),
            organizations: spec.organizations.clone(),
            ..RequestSpec::default()
        };
        let key = PrivateKey::generate()?;
        let request = self.apply(&CertificateRequest::from_pem(&subject.encode(&key)?)?);
        let lifetime = authority.leaf_lifetime();
        Ok(Identity {
            certificate_pem: authority.sign_request(&request, &spec.usages, now, lifetime)?,
            key_pem: key.pem().to_owned(),
        })
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::CertificateInfo;

    #[test]
    fn a_binding_is_read_back_and_leaves_the_subject_alone() {
        let now = SystemTime::now();
        let authority = Authority::create("ca", now).unwrap();
        let spec = LeafSpec::client("sampan:agent:dns", &[]);
        let binding = NodeBinding {
            node: "pi.home".to_owned(),
            generation: 7,
        };
        let pem = binding
            .issue(&authority, &spec, now)
            .unwrap()
            .certificate_pem;
        assert_eq!(NodeBinding::from_pem(&pem), Some(binding));
        let info = CertificateInfo::from_pem(&pem).unwrap();
        assert_eq!(info.common_name, "sampan:agent:dns");
        assert!(info.organizations.is_empty());
        let plain = authority.issue(&spec, now).unwrap().certificate_pem;
        assert_eq!(NodeBinding::from_pem(&plain), None);
    }
}
