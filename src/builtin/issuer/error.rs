//! Why a certificate was not issued. Nodes can read these texts, so they never hold a credential.

use std::time::Duration;

use sampan_client::ObjectKey;
use sampan_util::text::is_unprintable;

#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// It counts against the CA's rate limits, and trying again soon is unlikely to help.
    #[error("the CA refused: {detail}")]
    Rejected {
        detail: String,
        retry_after: Option<Duration>,
    },
    #[error("the CA is unavailable: {detail}")]
    Unavailable {
        detail: String,
        retry_after: Option<Duration>,
    },
    #[error(
        "the CA's certificate is for another key; does another cluster use the same ACME account?"
    )]
    WrongKey,
    /// The registered domain, and its budget.
    #[error(
        "{0} has had its {1} new certificates for this week; name a wildcard in the tls of a route, or raise acmeWeeklyBudget"
    )]
    Budget(String, u32),
    #[error(
        "the stored back-off cannot be read, so orders wait for an hour; change acmeRetry to end that"
    )]
    UnreadableLedger,
    #[error("the CNAME records of {0} form a loop, or lead to an invalid name")]
    Alias(String),
    /// The peer, and what went wrong.
    #[error("{0}: {1}")]
    Peer(String, String),
    #[error("Secret kube-system/{0}: {1}")]
    Secret(&'static str, String),
    #[error("Secret {0} was not written by Sampan, and is left as it is")]
    NotOurs(ObjectKey),
    #[error(
        "no zone of the DNS provider holds {0} or the target of its challenge's CNAME, and a wildcard needs DNS-01"
    )]
    NoZone(String),
    #[error("HTTP-01 needs a node that serves port 80, and none does")]
    NoNode,
    #[error("the home CA has expired: run `{}`", crate::home::ROTATE)]
    HomeCaExpired,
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

    /// Whether the CA refuses the request itself, and not just its timing.
    pub(crate) fn is_final(&self) -> bool {
        matches!(
            self,
            Self::Rejected {
                retry_after: None,
                ..
            }
        )
    }

    /// Parts of it come from other servers, and it ends up in terminals.
    pub(crate) fn one_line(&self) -> String {
        let text = self.to_string().replace(is_unprintable, " ");
        text.chars().take(700).collect()
    }
}
