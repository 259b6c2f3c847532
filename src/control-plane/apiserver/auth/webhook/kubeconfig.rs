//! The address and credentials of a webhook, from the kubeconfig that an argument names.

use std::path::Path;

use sampan_client::kubeconfig::{Connection, KubeconfigError};
use sampan_net::Trust;
use sampan_pki::Identity;

/// The current context of a kubeconfig.
#[derive(Debug)]
pub struct WebhookKubeconfig {
    pub url: String,
    pub trust: Trust,
    pub identity: Option<Identity>,
    /// The value of the `Authorization` header.
    pub authorization: Option<String>,
}

impl WebhookKubeconfig {
    pub fn load(path: &Path) -> Result<Self, KubeconfigError> {
        let connection = Connection::load(&[path.to_owned()], None)?;
        if let Some(key) = connection.beyond_static() {
            tracing::warn!(kubeconfig = %path.display(), key, "ignored: a webhook takes a client certificate, a token or a password");
        }
        Ok(Self {
            authorization: connection.authorization(),
            url: connection.server,
            trust: connection.trust,
            identity: connection.identity,
        })
    }
}
