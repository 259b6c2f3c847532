//! Node name ownership: a name belongs to the key whose hash is in its Secret.

use k8s_openapi::api::certificates::v1::CertificateSigningRequest;
use k8s_openapi::api::core::v1::Secret;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use sampan_api::user::well_known::NODE_USER_PREFIX;
use sampan_client::Lister;
use sampan_client::node_trust::extra::JOIN_TOKEN;
use sampan_pki::CertificateRequest;
use sampan_pki::node_name::{DATA_KEY, NAMESPACE, SECRET_TYPE, secret_name};

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum NameHolder {
    Unclaimed,
    /// Owned by the key with this hash.
    Key(String),
}

/// The node that the request is for.
pub(super) fn requested_node(request: &CertificateSigningRequest) -> Option<String> {
    let content = super::parse(request).ok()?;
    let node = content.common_name.strip_prefix(NODE_USER_PREFIX)?;
    Some(node.to_owned())
}

/// The owner of this node name.
pub(super) fn holder(names: &Lister<Secret>, node: &str) -> NameHolder {
    let secret = secret_name(node).and_then(|name| names.get(Some(NAMESPACE), &name));
    secret.map_or(NameHolder::Unclaimed, |secret| held(&secret))
}

/// A Secret without a hash matches no key, so it blocks the name.
fn held(secret: &Secret) -> NameHolder {
    let hash = secret.data.as_ref().and_then(|data| data.get(DATA_KEY));
    let hash = hash.map(|bytes| String::from_utf8_lossy(&bytes.0).trim().to_owned());
    NameHolder::Key(hash.unwrap_or_default())
}

/// The Secret that claims the name for the request's key; `None` if the name is not valid for a Secret. `token` is the
/// kind of join token that the machine holds, which a revocation must invalidate.
pub(super) fn secret(
    node: &str,
    content: &CertificateRequest,
    token: Option<&str>,
) -> Option<Secret> {
    let hash = k8s_openapi::ByteString(content.key_hash().into_bytes());
    Some(Secret {
        metadata: ObjectMeta {
            name: Some(secret_name(node)?),
            namespace: Some(NAMESPACE.to_owned()),
            annotations: token.map(|kind| [(JOIN_TOKEN.to_owned(), kind.to_owned())].into()),
            ..ObjectMeta::default()
        },
        type_: Some(SECRET_TYPE.to_owned()),
        data: Some([(DATA_KEY.to_owned(), hash)].into()),
        ..Secret::default()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_secret_without_a_key_is_nobodys_free_name() {
        assert_eq!(held(&Secret::default()), NameHolder::Key(String::new()));
    }
}
