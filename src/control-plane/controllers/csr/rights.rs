//! The requester's permissions, from SubjectAccessReviews: they decide whose CSRs are auto-approved.

use bytes::Bytes;
use k8s_openapi::api::authorization::v1::SubjectAccessReview;
use k8s_openapi::api::certificates::v1::CertificateSigningRequest;
use sampan_client::Error;
use sampan_client::client::target_of;
use sampan_client::runtime::Lookup;
use serde_json::{Value, json};

use super::approve::{BOOTSTRAPPERS, returning_node};

#[derive(Debug, Clone, Copy, Default)]
pub(super) struct RequesterPermissions {
    /// May request a client certificate for any node.
    pub(super) node_client: bool,
    /// May renew its own node's client certificate.
    pub(super) self_node_client: bool,
}

/// One review per field of [`RequesterPermissions`], in field order.
pub(super) fn reviews(request: &CertificateSigningRequest) -> Vec<Lookup> {
    let asker = &request.spec;
    let mut groups = asker.groups.clone();
    // Where joining nodes are approved by hand, so are returning ones.
    if returning_node(request).is_some() {
        groups
            .get_or_insert_default()
            .push(BOOTSTRAPPERS.to_owned());
    }
    let review = |subresource: &str| {
        let spec = json!({
            "user": asker.username, "uid": asker.uid, "groups": groups, "extra": asker.extra,
            "resourceAttributes": {
                "verb": "create", "group": "certificates.k8s.io", "version": "*",
                "resource": "certificatesigningrequests", "subresource": subresource,
            },
        });
        let review = json!({"apiVersion": "authorization.k8s.io/v1", "kind": "SubjectAccessReview", "spec": spec});
        Lookup::Review(target_of::<SubjectAccessReview>(None, None), review)
    };
    vec![review("nodeclient"), review("selfnodeclient")]
}

impl RequesterPermissions {
    /// Parses the responses to [`reviews`]. A failed review grants nothing; the request is requeued.
    pub(super) fn of(answers: &[Result<Bytes, Error>]) -> Self {
        for error in answers.iter().filter_map(|answer| answer.as_ref().err()) {
            tracing::warn!(%error, "SubjectAccessReview for a CertificateSigningRequest failed");
        }
        let allows = |place: usize| {
            let answer = answers.get(place).and_then(|answer| answer.as_ref().ok());
            let review = answer.and_then(|text| serde_json::from_slice::<Value>(text).ok());
            review.is_some_and(|review| review["status"]["allowed"] == true)
        };
        Self {
            node_client: allows(0),
            self_node_client: allows(1),
        }
    }
}
