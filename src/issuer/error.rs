//! Why a certificate was not issued. Nodes can read these texts, so they never hold a credential.

use std::time::Duration;

use sampan_client::ObjectKey;

#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// It counts against the CA's rate limits, and trying again soon is unlikely to help.
    #[error("the CA refused: {detail}")]
    Rejected {
        detail: String,
        retry_after: Option<Duration>,
    },
    /// The peer, and what went wrong.
    #[error("{0}: {1}")]
    Peer(String, String),
    #[error("Secret kube-system/{0}: {1}")]
    Secret(&'static str, String),
    #[error("Secret {0} was not written by Sampan, and is left as it is")]
    NotOurs(ObjectKey),
    #[error("no zone of the DNS provider holds {0}, and a wildcard needs DNS-01")]
    NoZone(String),
    #[error("HTTP-01 needs a node that serves port 80, and none does")]
    NoNode,
    #[error("the order did not finish in time")]
    Timeout,
    #[error(transparent)]
    Api(#[from] sampan_client::Error),
    #[error(transparent)]
    Pki(#[from] sampan_pki::Error),
    #[error("cannot encode a certificate or a request for one: {0}")]
    Encoding(#[from] rcgen::Error),
}

impl Error {
    pub(crate) fn peer(peer: &str, what: impl ToString) -> Self {
        Self::Peer(peer.to_owned(), what.to_string())
    }

    /// Parts of it come from other servers, and it ends up in terminals.
    pub(crate) fn one_line(&self) -> String {
        let text = self.to_string().replace(char::is_control, " ");
        text.chars().take(700).collect()
    }
}
