//! Authentication by client certificate or TokenReview, then authorization by SubjectAccessReview.

use super::route::subresources;
use super::{HttpError, verb};
use http::{HeaderMap, Method, StatusCode, header};
use k8s_openapi::api::authentication::v1::{TokenReview, TokenReviewSpec};
use k8s_openapi::api::authorization::v1::{
    ResourceAttributes, SubjectAccessReview, SubjectAccessReviewSpec,
};
use sampan_api::UserInfo;
use sampan_api::user::well_known;
use sampan_client::Client;
use sampan_net::{CertificateChecker, Peer};
use sampan_pki::certificate::CertificateInfo;
use sampan_util::lru::TtlCache;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

/// Cache TTLs for review results, as upstream.
const TOKEN_TTL: Duration = Duration::from_secs(120);
const ALLOWED_TTL: Duration = Duration::from_secs(300);
const DENIED_TTL: Duration = Duration::from_secs(30);
/// Entries per cache: a flood of tokens must not exhaust memory.
const CACHE_SIZE: usize = 1024;

/// Authenticates and authorizes requests to the kubelet server.
pub struct KubeletAuth {
    node_name: String,
    client: Client,
    checker: CertificateChecker,
    tokens: TtlCache<String, Option<Arc<UserInfo>>>,
    reviews: TtlCache<ReviewKey, bool>,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct ReviewKey {
    user: String,
    uid: String,
    groups: Vec<String>,
    verb: &'static str,
    subresource: &'static str,
}

impl KubeletAuth {
    /// `client` sends the reviews with the node's identity.
    pub fn new(node_name: &str, client: Client, checker: CertificateChecker) -> Self {
        Self {
            node_name: node_name.to_owned(),
            client,
            checker,
            tokens: TtlCache::new(CACHE_SIZE),
            reviews: TtlCache::new(CACHE_SIZE),
        }
    }

    pub(super) async fn check(
        &self,
        peer: &Peer,
        headers: &HeaderMap,
        method: &Method,
        path: &str,
    ) -> Result<(), HttpError> {
        let Some(user) = self.authenticate(peer, headers).await else {
            return Err(HttpError::new(StatusCode::UNAUTHORIZED, "Unauthorized"));
        };
        if user.in_group(well_known::MASTERS) {
            return Ok(());
        }
        let verb = verb(method);
        let names = subresources(path);
        for subresource in &names {
            if self.is_allowed(&user, verb, subresource).await? {
                return Ok(());
            }
        }
        Err(HttpError::new(
            StatusCode::FORBIDDEN,
            format!(
                "Forbidden (user={}, verb={verb}, resource=nodes, subresource(s)=[{}])\n",
                user.username,
                names.join(" ")
            ),
        ))
    }

    async fn authenticate(&self, peer: &Peer, headers: &HeaderMap) -> Option<Arc<UserInfo>> {
        if let Some(leaf) = peer.certificates.first() {
            match self.checker.check(&peer.certificates, SystemTime::now()) {
                Ok(()) => return user_of(leaf),
                Err(error) => tracing::debug!(%error, "client certificate is not trusted"),
            }
        }
        let value = headers.get(header::AUTHORIZATION)?.to_str().ok()?;
        let (scheme, token) = value.split_once(' ')?;
        if !scheme.eq_ignore_ascii_case("bearer") {
            return None;
        }
        self.review_token(token.trim()).await
    }

    async fn review_token(&self, token: &str) -> Option<Arc<UserInfo>> {
        // Cache by digest, so that tokens are not retained in memory.
        let key = sampan_cri::import::oci::digest(token.as_bytes());
        if let Some(known) = self.tokens.get(&key) {
            return known;
        }
        let review = TokenReview {
            spec: TokenReviewSpec {
                token: token.to_owned(),
                ..TokenReviewSpec::default()
            },
            ..TokenReview::default()
        };
        let status = match self.client.create(&review).await {
            Ok(review) => review.status.unwrap_or_default(),
            Err(error) => {
                tracing::warn!(%error, "TokenReview request failed");
                return None;
            }
        };
        let user = status
            .user
            .filter(|_| status.authenticated == Some(true))
            .map(|user| {
                Arc::new(UserInfo {
                    username: user.username.unwrap_or_default(),
                    uid: user.uid.unwrap_or_default(),
                    groups: user.groups.unwrap_or_default(),
                    extra: user.extra.unwrap_or_default(),
                })
            });
        self.tokens.insert(key, user.clone(), TOKEN_TTL);
        user
    }

    async fn is_allowed(
        &self,
        user: &UserInfo,
        verb: &'static str,
        subresource: &'static str,
    ) -> Result<bool, HttpError> {
        let key = ReviewKey {
            user: user.username.clone(),
            uid: user.uid.clone(),
            groups: user.groups.clone(),
            verb,
            subresource,
        };
        if let Some(known) = self.reviews.get(&key) {
            return Ok(known);
        }
        let review = SubjectAccessReview {
            spec: SubjectAccessReviewSpec {
                user: Some(user.username.clone()),
                uid: Some(user.uid.clone()),
                groups: Some(user.groups.clone()),
                extra: Some(user.extra.clone()).filter(|extra| !extra.is_empty()),
                resource_attributes: Some(ResourceAttributes {
                    verb: Some(verb.to_owned()),
                    version: Some("v1".to_owned()),
                    resource: Some("nodes".to_owned()),
                    subresource: Some(subresource.to_owned()),
                    name: Some(self.node_name.clone()),
                    ..ResourceAttributes::default()
                }),
                ..SubjectAccessReviewSpec::default()
            },
            ..SubjectAccessReview::default()
        };
        match self.client.create(&review).await {
            Ok(review) => {
                let allowed = review.status.is_some_and(|status| status.allowed);
                let life = if allowed { ALLOWED_TTL } else { DENIED_TTL };
                self.reviews.insert(key, allowed, life);
                Ok(allowed)
            }
            Err(error) => {
                tracing::warn!(%error, "SubjectAccessReview request failed");
                Err(HttpError::new(
                    StatusCode::INTERNAL_SERVER_ERROR,
                    format!(
                        "Authorization error (user={}, verb={verb}, resource=nodes, subresource={subresource})",
                        user.username
                    ),
                ))
            }
        }
    }
}

/// A certificate's common name is the user, its organizations are the groups.
fn user_of(certificate: &[u8]) -> Option<Arc<UserInfo>> {
    match CertificateInfo::from_der(certificate) {
        Ok(info) if !info.common_name.is_empty() => {
            let groups: Vec<&str> = info.organizations.iter().map(String::as_str).collect();
            Some(Arc::new(UserInfo::authenticated(info.common_name, &groups)))
        }
        Ok(_) => None,
        Err(error) => {
            tracing::debug!(%error, "failed to parse the client certificate");
            None
        }
    }
}
