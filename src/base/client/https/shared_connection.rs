//! Sends a component's requests over the connection of its node's kubelet.
//!
//! The request names the component in `Impersonate-User`. A server that does not know this use refuses it, and never runs it
//! with the kubelet's permissions; the component then uses its own certificate for a while.

use std::time::Duration;

use http::{HeaderValue, Response, StatusCode};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::HttpsTransport;

/// The response header with which a server confirms that the request was a component's.
pub const COMPONENT_HEADER: &str = "sampan-component";
pub(super) const IMPERSONATE_USER: &str = "impersonate-user";
/// The server may have been upgraded by then.
const RETRY_AFTER: Duration = Duration::from_secs(600);

pub(super) struct SharedConnection {
    pub(super) kubelet: HttpsTransport,
    pub(super) user: HeaderValue,
    pub(super) refused_at: Mutex<Option<Instant>>,
}

impl SharedConnection {
    pub(super) fn is_usable(&self) -> bool {
        let refused_at = self.refused_at.lock();
        refused_at.is_none_or(|at| at.elapsed() >= RETRY_AFTER)
    }

    /// Whether the response is one to the component; if not, the refusal is recorded.
    pub(super) fn accepts<B>(&self, response: &Response<B>) -> bool {
        let is_denied = matches!(
            response.status(),
            StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN
        );
        if is_denied && !response.headers().contains_key(COMPONENT_HEADER) {
            *self.refused_at.lock() = Some(Instant::now());
            return false;
        }
        true
    }
}
