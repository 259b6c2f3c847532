//! Refuses the credentials of revoked nodes, and ends the connections on which they were used.

use std::collections::HashMap;
use std::sync::{Arc, Weak};

use k8s_openapi::api::core::v1::ConfigMap;
use parking_lot::{Mutex, MutexGuard, RwLock};
use sampan_api::UserInfo;
use sampan_client::node_trust::{self, NodeTrust, extra};
use sampan_net::{Disconnect, Peer};
use sampan_pki::CertificateInfo;

use super::authenticator::{CREDENTIAL_ID, user_of};
use super::source::{ObjectChange, ObjectSource};

pub(super) const BOOTSTRAPPERS: &str = "system:bootstrappers";
const BOUND_UIDS: [&str; 2] = [
    "authentication.kubernetes.io/pod-uid",
    "authentication.kubernetes.io/node-uid",
];
const MIN_PRUNE_AT: usize = 64;

/// The attributes of a user that determine whether a revocation applies.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
enum Credential {
    Node {
        name: String,
        generation: u64,
    },
    /// A component's certificate that belongs to no node. No revocation could cover it, so it is always refused.
    Shared,
    /// A ServiceAccount token, with the UIDs of its Pod and Node.
    Workload(Vec<String>),
    /// With the generation at which it was authenticated.
    JoinToken(u64),
}

pub(crate) fn extra_value<'a>(user: &'a UserInfo, key: &str) -> Option<&'a str> {
    user.extra.get(key)?.first().map(String::as_str)
}

/// The node of a kubelet, or the one that a component's certificate is bound to.
pub fn node_of(user: &UserInfo) -> Option<&str> {
    let is_component = node_trust::is_component_user(&user.username);
    let bound = || extra_value(user, extra::NODE).filter(|_| is_component);
    user.node_name().or_else(bound)
}

impl Credential {
    fn of(user: &UserInfo) -> Option<Self> {
        let generation = || extra_value(user, extra::GENERATION)?.parse().ok();
        if let Some(name) = node_of(user).or_else(|| node_trust::returning_node(&user.username)) {
            let (name, generation) = (name.to_owned(), generation().unwrap_or(0));
            return Some(Self::Node { name, generation });
        }
        if node_trust::is_component_user(&user.username) {
            let id = extra_value(user, CREDENTIAL_ID)?;
            return id.starts_with("X509").then_some(Self::Shared);
        }
        if user.in_group(BOOTSTRAPPERS) {
            return generation().map(Self::JoinToken);
        }
        let uids = BOUND_UIDS.iter().filter_map(|key| extra_value(user, key));
        let uids: Vec<String> = uids.map(str::to_owned).collect();
        (!uids.is_empty()).then_some(Self::Workload(uids))
    }

    /// Fails closed: without a readable record, any node may have been revoked.
    fn check(&self, trust: Option<&NodeTrust>) -> Result<(), &'static str> {
        let refusal = match (self, trust) {
            (Self::Workload(_), None) => None,
            (_, None) => Some("the record of revoked nodes is unreadable"),
            (Self::Node { name, generation }, Some(trust)) => {
                let revoked = trust.nodes.get(name).filter(|at| generation < *at);
                revoked.map(|_| "the certificate's node has been revoked")
            }
            (Self::Shared, Some(_)) => Some("the certificate belongs to no node"),
            (Self::Workload(uids), Some(trust)) => {
                let is_revoked = uids.iter().any(|uid| trust.uids.contains(uid));
                is_revoked.then_some("the token's node has been revoked")
            }
            (Self::JoinToken(generation), Some(trust)) => {
                (*generation < trust.generation).then_some("a node has been revoked meanwhile")
            }
        };
        refusal.map_or(Ok(()), Err)
    }
}

/// The connections on which revocable credentials were used. The `Weak` keeps the address in the key from being reused.
#[derive(Default)]
struct Connections {
    used: HashMap<(usize, Credential), Weak<Disconnect>>,
    prune_at: usize,
}

pub struct Revocations {
    /// `None` while the ConfigMap cannot be parsed.
    trust: RwLock<Option<Arc<NodeTrust>>>,
    connections: Mutex<Connections>,
}

impl Default for Revocations {
    fn default() -> Self {
        Self {
            trust: RwLock::new(Some(Arc::default())),
            connections: Mutex::default(),
        }
    }
}

impl Revocations {
    pub fn follow(source: &dyn ObjectSource) -> Arc<Self> {
        let revocations = Arc::<Self>::default();
        let own = Arc::clone(&revocations);
        let handler = move |change: &ObjectChange| {
            if change.name == node_trust::NAME && change.namespace == node_trust::NAMESPACE {
                own.replace(
                    change
                        .new
                        .as_deref()
                        .map_or(Some(NodeTrust::default()), parse),
                );
            }
        };
        source.subscribe("", "configmaps", Arc::new(handler));
        revocations
    }

    fn trust(&self) -> Option<Arc<NodeTrust>> {
        self.trust.read().clone()
    }

    pub fn generation(&self) -> u64 {
        self.trust().map_or(0, |trust| trust.generation)
    }

    fn connections(&self) -> MutexGuard<'_, Connections> {
        self.connections.lock()
    }

    fn replace(&self, trust: Option<NodeTrust>) {
        let trust = trust.map(Arc::new);
        let mut connections = self.connections();
        *self.trust.write() = trust.clone();
        connections.used.retain(|(_, credential), connection| {
            let is_accepted = credential.check(trust.as_deref()).is_ok();
            if !is_accepted && let Some(connection) = connection.upgrade() {
                connection.trigger();
            }
            is_accepted
        });
    }

    pub(super) fn check(&self, user: &UserInfo) -> Result<(), &'static str> {
        Credential::of(user).map_or(Ok(()), |one| one.check(self.trust().as_deref()))
    }

    pub(super) fn is_token_revoked(&self, password: &str) -> bool {
        self.trust().is_some_and(|trust| {
            !trust.tokens.is_empty() && trust.tokens.contains(&node_trust::token_digest(password))
        })
    }

    /// Rejects a revoked user. Otherwise registers the connection, to close it if the user is revoked later.
    pub(super) fn admit(&self, user: &UserInfo, peer: &Peer) -> Result<(), &'static str> {
        let Some(credential) = Credential::of(user) else {
            return Ok(());
        };
        // Under the lock, so that no revocation falls between the check and the entry.
        let mut connections = self.connections();
        credential.check(self.trust().as_deref())?;
        if connections.used.len() >= connections.prune_at {
            connections.used.retain(|_, one| one.strong_count() > 0);
            connections.prune_at = (2 * connections.used.len()).max(MIN_PRUNE_AT);
        }
        let key = (Arc::as_ptr(&peer.disconnect).addr(), credential);
        let entry = connections.used.entry(key);
        entry.or_insert_with(|| Arc::downgrade(&peer.disconnect));
        Ok(())
    }

    /// Like `admit`, for a non-HTTP protocol that has already verified the peer's certificate.
    pub fn admit_certificate(&self, peer: &Peer) -> Result<(), &'static str> {
        let leaf = peer.certificates.first().ok_or("no certificate")?;
        let info = CertificateInfo::from_der(leaf).map_err(|_| "unreadable certificate")?;
        self.admit(&user_of(&info, leaf), peer)
    }
}

fn parse(object: &[u8]) -> Option<NodeTrust> {
    let map: ConfigMap = serde_json::from_slice(object).ok()?;
    let report = |error: &sampan_client::Error| tracing::error!(%error, "refusing all nodes and join tokens until the ConfigMap is repaired");
    NodeTrust::parse(&map).inspect_err(report).ok()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn user(name: &str, groups: &[&str], extras: &[(&str, &str)]) -> UserInfo {
        let mut user = UserInfo::authenticated(name, groups);
        for (key, value) in extras {
            user.extra.insert((*key).into(), vec![(*value).into()]);
        }
        user
    }

    fn peer() -> Peer {
        let address = "127.0.0.1:1".parse().unwrap();
        Peer {
            address,
            local_address: address,
            certificates: Vec::new(),
            disconnect: Arc::default(),
        }
    }

    #[test]
    fn a_revocation_refuses_and_disconnects_exactly_what_it_covers() {
        let nodes = &["system:nodes"][..];
        let dns = |extras: &[(&str, &str)]| user("sampan:agent:dns", &[], extras);
        let account = |extras: &[(&str, &str)]| user("system:serviceaccount:a:b", &[], extras);
        let rejoined = (extra::GENERATION, "5");
        let cases = [
            (user("system:node:b", nodes, &[]), true),
            (
                user("system:node:b", nodes, &[(extra::GENERATION, "4")]),
                true,
            ),
            (user("system:node:b", nodes, &[rejoined]), false),
            (user("system:node:c", nodes, &[]), false),
            (dns(&[(extra::NODE, "b")]), true),
            (dns(&[(extra::NODE, "b"), rejoined]), false),
            (dns(&[(extra::NODE, "c")]), false),
            (user("system:kube-proxy", &[], &[]), false),
            (account(&[(BOUND_UIDS[0], "lost")]), true),
            (
                account(&[(BOUND_UIDS[0], "new"), (BOUND_UIDS[1], "lost")]),
                true,
            ),
            (account(&[(BOUND_UIDS[0], "new")]), false),
            (
                user("t", &[BOOTSTRAPPERS], &[(extra::GENERATION, "0")]),
                true,
            ),
            (user("admin", &[], &[(extra::NODE, "b")]), false),
        ];
        for (user, is_covered) in cases {
            let (revocations, peer) = (Revocations::default(), peer());
            revocations.admit(&user, &peer).unwrap();
            revocations.replace(Some(NodeTrust {
                generation: 5,
                nodes: [("b".to_owned(), 5)].into(),
                uids: ["lost".to_owned()].into(),
                ..NodeTrust::default()
            }));
            let is_refused = revocations.admit(&user, &peer).is_err();
            let outcome = (is_refused, peer.disconnect.is_triggered());
            assert_eq!(outcome, (is_covered, is_covered), "{user:?}");
        }
    }

    #[test]
    fn a_certificate_of_a_component_must_name_its_node() {
        let shared = user("sampan:agent:dns", &[], &[(CREDENTIAL_ID, "X509SHA256=0")]);
        assert!(Revocations::default().admit(&shared, &peer()).is_err());
    }

    #[test]
    fn an_unreadable_record_refuses_nodes_but_not_its_repair() {
        let revocations = Revocations::default();
        revocations.replace(parse(br#"{"data": {"trust.json": "{"}}"#));
        let node = user("system:node:c", &["system:nodes"], &[]);
        assert!(revocations.check(&node).is_err());
        assert!(revocations.check(&user("admin", &[], &[])).is_ok());
    }

    #[test]
    fn closed_connections_are_forgotten() {
        let revocations = Revocations::default();
        let node = user("system:node:c", &["system:nodes"], &[]);
        for _ in 0..1000 {
            revocations.admit(&node, &peer()).unwrap();
        }
        assert!(revocations.connections().used.len() <= MIN_PRUNE_AT);
    }
}
