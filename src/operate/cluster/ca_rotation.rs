//! Rotation of the cluster's CAs: what servers and nodes report, and which of them block a phase.
//!
//! The keys are pushed from server to server ([`server`]), never through the API. Nodes follow the public half
//! ([`node`]).

pub mod node;
pub mod server;

use k8s_openapi::api::core::v1::Node;
use sampan_client::nodes::{annotation, is_ready};
use sampan_pki::ServerPki;
use sampan_pki::rotation::{Phase, Stage};
use sampan_types::keys;
use serde::{Deserialize, Serialize};

/// A POST makes a server adopt the record that root has left for it, pass its record on, and return the [`ServerReport`]s.
pub const PATH: &str = "/sampan/v1/ca-rotation";

/// What nodes follow once a cluster has begun its first rotation. All of it is public.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct PublishedRotation {
    pub stage: Stage,
    /// The server CAs to trust, each as join tokens hash it.
    pub server_authorities: Vec<String>,
    pub client_issuer: String,
    pub kubelet_issuer: String,
    pub token_key_id: String,
}

impl PublishedRotation {
    pub fn of(pki: &ServerPki) -> Option<Self> {
        Some(Self {
            stage: pki.stage.clone()?,
            server_authorities: pki.trusted.server.clone(),
            client_issuer: pki.client_ca.certificate_pem().to_owned(),
            kubelet_issuer: pki.kubelet_ca.certificate_pem().to_owned(),
            token_key_id: pki.token_signer.key_id(),
        })
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ServerReport {
    pub name: String,
    /// The stage that the server has applied.
    pub stage: Option<Stage>,
    pub problem: Option<String>,
}

/// The servers that block a rotation at `stage`. None may be left behind: the others would refuse it as a peer.
pub fn pending_servers(stage: &Stage, servers: &[ServerReport]) -> Vec<String> {
    let behind = servers
        .iter()
        .filter(|one| one.stage.as_ref() != Some(stage));
    let describe = |server: &ServerReport| {
        let why = server
            .problem
            .as_deref()
            .unwrap_or("it has not changed yet");
        format!("server {}: {why}", server.name)
    };
    behind.map(describe).collect()
}

/// The nodes that block a rotation at `stage`.
///
/// A node that is down blocks only the retirement of the old CAs. Until then it can return: the cross-signed CA lets it
/// verify the servers, and they still accept its certificate.
pub fn pending_nodes(stage: &Stage, nodes: &[Node], without: &[String]) -> Vec<String> {
    let wanted = stage.to_string();
    let describe = |node: &Node| {
        let name = node.metadata.name.as_ref()?;
        let reported = annotation(&node.metadata, keys::CA_ROTATION);
        if stage.phase == Phase::Done || reported == Some(&wanted) || without.contains(name) {
            return None;
        }
        let why = if is_ready(node) {
            "it has not changed yet; its log says what is left".to_owned()
        } else if stage.phase == Phase::Reissue {
            format!("it is not Ready; start it, or finish with --without {name}")
        } else {
            return None;
        };
        Some(format!("node {name}: {why}"))
    };
    nodes.iter().filter_map(describe).collect()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::json;

    use super::*;

    fn stage(phase: Phase) -> Stage {
        Stage {
            generation: 1,
            phase,
            id: "ab".to_owned(),
        }
    }

    #[test]
    fn a_node_that_is_down_holds_up_only_the_retirement() {
        for (phase, ready, reported, without, expected) in [
            (Phase::Trust, "True", Some("ab/trust"), "", None),
            (Phase::Trust, "True", None, "", Some("not changed")),
            (
                Phase::Trust,
                "True",
                Some("cd/trust"),
                "",
                Some("not changed"),
            ),
            (Phase::Trust, "Unknown", None, "", None),
            (
                Phase::Reissue,
                "True",
                Some("ab/trust"),
                "",
                Some("not changed"),
            ),
            (
                Phase::Reissue,
                "Unknown",
                None,
                "other",
                Some("--without n"),
            ),
            (Phase::Reissue, "Unknown", None, "n", None),
            (Phase::Reissue, "Unknown", Some("ab/reissue"), "", None),
            (Phase::Retire, "Unknown", Some("ab/reissue"), "", None),
            (
                Phase::Retire,
                "True",
                Some("ab/reissue"),
                "",
                Some("not changed"),
            ),
            (Phase::Done, "True", None, "", None),
        ] {
            let node = json!({
                "apiVersion": "v1",
                "kind": "Node",
                "metadata": {"name": "n", "annotations": reported.map(|value| json!({keys::CA_ROTATION: value}))},
                "status": {"conditions": [{"type": "Ready", "status": ready}]},
            });
            let nodes = [serde_json::from_value(node).unwrap()];
            let pending = pending_nodes(&stage(phase), &nodes, &[without.to_owned()]);
            let is_right = match expected {
                Some(text) => pending.len() == 1 && pending[0].contains(text),
                None => pending.is_empty(),
            };
            assert!(is_right, "{phase} {ready} {reported:?}: {pending:?}");
        }
    }

    #[test]
    fn every_server_must_be_at_the_same_stage() {
        let server = |name: &str, phase: Option<Phase>, problem: Option<&str>| ServerReport {
            name: name.to_owned(),
            stage: phase.map(stage),
            problem: problem.map(str::to_owned),
        };
        let servers = [
            server("a", Some(Phase::Reissue), None),
            server("b", Some(Phase::Trust), None),
            server("c", None, Some("it is unreachable")),
        ];
        assert_eq!(
            pending_servers(&stage(Phase::Reissue), &servers),
            [
                "server b: it has not changed yet",
                "server c: it is unreachable"
            ]
        );
    }
}
