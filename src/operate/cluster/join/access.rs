//! Authenticates to a server with an agent's certificate, for `sampan check`. Changes nothing.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use jiff::Timestamp;
use sampan_client::{Credentials, Error, HttpsTransport};
use sampan_net::Trust;
use sampan_net::path::ServerDialer;
use sampan_pki::{CertificateInfo, files};

use super::{AUTHORITY_FILE, USER_AGENT, advice, is_unauthorized};
use crate::identity::{self, IdentityError};

/// Enough for a handshake and two requests on a slow mobile link.
const TIMEOUT: Duration = Duration::from_secs(10);
/// Responds with 404 to a node that may renew its expired certificate, and with 401 to one that may not.
const RETURN_PROBE: &str = "/apis/certificates.k8s.io/v1/certificatesigningrequests/sampan-check";

const JOIN_AGAIN: &str = "To join again, run `sudo sampan token create` on a server, and here: sudo sampan install --token=TOKEN";
const PORTAL: &str = "A captive portal or a proxy may intercept the connection: sign in to this network with a browser, or check the SIM card's credit";

/// Why an agent cannot use a server that accepts TCP connections. The text follows the server's URL.
#[derive(Debug, thiserror::Error)]
pub enum AccessError {
    #[error(
        "refuses this node's certificate: the node was revoked, the CAs were rotated without it, or a clock is wrong (compare `date` on both). {JOIN_AGAIN}"
    )]
    Refused,
    #[error(
        "refuses this node's certificate, which expired at {0}, and does not renew it: the servers need --renew-expired-nodes, or the node was deleted, revoked or left out of a CA rotation. {JOIN_AGAIN}"
    )]
    Expired(Timestamp),
    #[error(
        "finds this node's certificate out of date, and lets the agent renew it. If this lasts, see `sudo sampan kubectl get csr` on a server, and compare `date` on both"
    )]
    Returning,
    #[error(
        "has a certificate that is not valid by this machine's clock ({0}); compare `date` on both"
    )]
    Clock(String),
    #[error("has a certificate for other names ({0}); add this one to the server's --tls-san")]
    WrongName(String),
    #[error(
        "does not respond as this cluster's server ({0}). {PORTAL}. Otherwise the server was reinstalled, or another machine has its address"
    )]
    Unverified(String),
    #[error(
        "accepts connections but does not respond. {PORTAL}. Otherwise the server or the link is overloaded"
    )]
    Timeout,
    #[error("cannot serve this node: {0}; run `sudo sampan check` there")]
    Failing(Error),
    #[error("was not tried: {0}")]
    Identity(#[from] IdentityError),
    #[error("was not tried: {0}")]
    Pki(#[from] sampan_pki::Error),
}

impl From<Error> for AccessError {
    /// The TLS libraries report their errors only as text.
    fn from(error: Error) -> Self {
        match error {
            Error::Unreachable(why) if !advice(&why).is_empty() => Self::Clock(why),
            Error::Unreachable(why) if why.contains("not valid for name") => Self::WrongName(why),
            Error::Unreachable(why) => Self::Unverified(why),
            Error::Api(_) | Error::Malformed(_) => Self::Failing(error),
        }
    }
}

/// Verifies `server` and authenticates as the kubelet of `node`, whose certificates are in `dir`.
///
/// Passes on a machine that has no certificate yet: [`why_waiting`](super::why_waiting) explains that one.
pub async fn probe(server: &str, node: &str, dir: &Path) -> Result<(), AccessError> {
    let identity = identity::kubelet_client(node).load(dir, SystemTime::UNIX_EPOCH)?;
    let authority = files::read_optional(&dir.join(AUTHORITY_FILE))?;
    let Some((identity, authority)) = identity.zip(authority) else {
        return Ok(());
    };
    let certificate = CertificateInfo::from_pem(&identity.certificate_pem)?;
    let transport = HttpsTransport::with_servers(
        vec![server.to_owned()],
        Trust::Authorities(authority),
        &Credentials::Certificate(identity),
        USER_AGENT,
        Arc::new(ServerDialer { is_metered: false }),
    )?;

    let authenticated = tokio::time::timeout(TIMEOUT, authenticate(&transport, &certificate));
    authenticated.await.map_err(|_| AccessError::Timeout)?
}

async fn authenticate(
    server: &HttpsTransport,
    certificate: &CertificateInfo,
) -> Result<(), AccessError> {
    if is_accepted(server, "/api").await? {
        Ok(())
    } else if is_accepted(server, RETURN_PROBE).await? {
        Err(AccessError::Returning)
    } else if certificate.has_expired(SystemTime::now()) {
        let end = Timestamp::try_from(certificate.not_after);
        Err(AccessError::Expired(end.unwrap_or_default()))
    } else {
        Err(AccessError::Refused)
    }
}

async fn is_accepted(server: &HttpsTransport, path: &str) -> Result<bool, Error> {
    match server.get_path(path).await {
        Err(error) if is_unauthorized(&error) => Ok(false),
        Err(error) if !error.is_not_found() => Err(error),
        _ => Ok(true),
    }
}
