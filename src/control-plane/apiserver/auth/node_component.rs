//! Lets a node's components share its kubelet's connection.
//!
//! A request with a kubelet's certificate and `Impersonate-User: COMPONENT` is that component's, exactly as if it came with
//! the component's certificate. This gives the node nothing new: with the same permission it is issued that certificate.

use http::HeaderMap;
use sampan_api::UserInfo;
use sampan_client::node_trust::is_component_user;

use super::authenticator::CREDENTIAL_ID;
use super::authorizer::{Attributes, Authorizer, Decision, ResourceAttributes};
use super::revocation::extra_value;

const IMPERSONATE_USER: &str = "impersonate-user";

/// The component that a kubelet's request is for, whose header is then removed. Any other use of the impersonation headers is
/// left as it is.
pub fn take(
    headers: &mut HeaderMap,
    kubelet: &UserInfo,
    authorizer: &dyn Authorizer,
) -> Option<UserInfo> {
    kubelet.node_name()?;
    extra_value(kubelet, CREDENTIAL_ID).filter(|id| id.starts_with("X509"))?;
    let name = headers.get(IMPERSONATE_USER)?.to_str().ok()?;
    let impersonating = headers
        .iter()
        .filter(|(header, _)| header.as_str().starts_with("impersonate-"));
    if impersonating.count() != 1
        || !is_component_user(name)
        || !may_request_certificates(kubelet, authorizer)
    {
        return None;
    }

    let mut component = UserInfo::authenticated(name, &[]);
    // These bind the user to the node, and to the generation by which it is revoked.
    component.extra.clone_from(&kubelet.extra);
    headers.remove(IMPERSONATE_USER);
    Some(component)
}

fn may_request_certificates(kubelet: &UserInfo, authorizer: &dyn Authorizer) -> bool {
    let attributes = Attributes {
        user: kubelet,
        verb: "create",
        resource: Some(ResourceAttributes {
            group: "certificates.k8s.io",
            version: "v1",
            resource: "certificatesigningrequests",
            subresource: "selfnodeclient",
            ..ResourceAttributes::default()
        }),
        path: "",
    };
    matches!(authorizer.authorize(&attributes), Decision::Allow(_))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use sampan_client::node_trust::extra;

    use super::*;

    struct Answers(bool);

    impl Authorizer for Answers {
        fn authorize(&self, _: &Attributes<'_>) -> Decision {
            if self.0 {
                Decision::Allow(String::new())
            } else {
                Decision::NoOpinion(String::new())
            }
        }
    }

    fn user(name: &str, credential: &str) -> UserInfo {
        let mut user = UserInfo::authenticated(name, &["system:nodes"]);
        for (key, value) in [(CREDENTIAL_ID, credential), (extra::NODE, "a")] {
            user.extra.insert(key.to_owned(), vec![value.to_owned()]);
        }
        user
    }

    fn headers(pairs: &[(&'static str, &str)]) -> HeaderMap {
        let mut headers = HeaderMap::new();
        for (name, value) in pairs {
            headers.append(*name, value.parse().unwrap());
        }
        headers
    }

    const DNS: (&str, &str) = (IMPERSONATE_USER, "sampan:agent:dns");

    #[test]
    fn a_component_gets_its_nodes_binding_and_none_of_its_groups() {
        let mut headers = headers(&[DNS]);
        let kubelet = user("system:node:a", "X509SHA256=1");
        let component = take(&mut headers, &kubelet, &Answers(true)).unwrap();
        assert_eq!(component.username, "sampan:agent:dns");
        assert_eq!(component.groups, ["system:authenticated"]);
        assert_eq!(extra_value(&component, extra::NODE), Some("a"));
        assert!(headers.is_empty());
    }

    #[test]
    fn everything_else_is_ordinary_impersonation() {
        let kubelet = user("system:node:a", "X509SHA256=1");
        for (pairs, user, is_allowed) in [
            (&[DNS][..], &kubelet, false),
            (&[DNS], &user("system:node:a", "JTI=1"), true),
            (&[DNS], &user("sampan:agent:network", "X509SHA256=1"), true),
            (&[DNS, DNS], &kubelet, true),
            (
                &[DNS, ("impersonate-group", "system:masters")],
                &kubelet,
                true,
            ),
            (&[(IMPERSONATE_USER, "system:node:b")], &kubelet, true),
            (&[(IMPERSONATE_USER, "admin")], &kubelet, true),
        ] {
            let mut headers = headers(pairs);
            assert!(
                take(&mut headers, user, &Answers(is_allowed)).is_none(),
                "{pairs:?}"
            );
            assert_eq!(headers.len(), pairs.len());
        }
    }
}
