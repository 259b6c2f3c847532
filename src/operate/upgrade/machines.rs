//! The machines of a cluster upgrade, in upgrade order. Pure.

use std::collections::VecDeque;

use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::Node;
use sampan_client::nodes::{self, is_ready};
use sampan_client::site;
use sampan_cluster::ha::members::MemberView;
use sampan_maintenance::subject::Subject;
use sampan_types::upgrade::Status;

/// In upgrade order. Agents must not be newer than servers; a leader that goes last hands over only once.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Role {
    Follower,
    Leader,
    Witness,
    Agent,
}

#[derive(Debug)]
pub(super) struct Machine {
    pub(super) name: String,
    pub(super) role: Role,
    pub(super) is_online: bool,
    pub(super) is_voter: bool,
    /// Its link is `wan` or `metered`.
    pub(super) is_remote: bool,
    /// `None` if it takes no orders.
    pub(super) contact: Option<(Subject, Status)>,
}

/// All but the server `own`.
pub(super) fn others(
    own: &str,
    members: &[MemberView],
    nodes: &[Node],
    leases: &[Lease],
) -> Vec<Machine> {
    let server = |member: &MemberView| {
        let node = nodes.iter().find(|node| nodes::name(node) == member.name);
        let subject = Subject::server(&member.name);
        let is_its = |lease: &&Lease| {
            lease.metadata.name.clone().map(Subject::Lease).as_ref() == Some(&subject)
        };
        let status = leases
            .iter()
            .find(is_its)
            .and_then(|lease| Status::of(&lease.metadata));
        let (by_node, by_lease) = (
            node.and_then(contact),
            status.map(|status| (subject.clone(), status)),
        );
        Machine {
            name: member.name.clone(),
            role: match (member.witness, member.leader) {
                (true, _) => Role::Witness,
                (false, true) => Role::Leader,
                (false, false) => Role::Follower,
            },
            is_online: member.responsive != Some(false),
            is_voter: member.voter && !member.etcd,
            is_remote: false,
            // Either may be left from before `--disable-agent` was changed.
            contact: match node.is_some_and(is_ready) {
                true => by_node,
                false => by_lease.or(by_node),
            },
        }
    };
    let agent = |node: &Node| Machine {
        name: nodes::name(node).to_owned(),
        role: Role::Agent,
        is_online: is_ready(node),
        is_voter: false,
        is_remote: site::is_remote(node),
        contact: contact(node),
    };
    let is_agent = |node: &&Node| {
        members
            .iter()
            .all(|member| member.name != nodes::name(node))
    };
    let agents = nodes.iter().filter(is_agent).map(agent);
    let mut machines: Vec<Machine> = members.iter().map(server).chain(agents).collect();
    machines.retain(|machine| machine.name != own);
    machines.sort_by(|a, b| (a.role, &a.name).cmp(&(b.role, &b.name)));
    machines
}

/// The machines that are upgraded together.
#[derive(Debug, Default)]
pub(super) struct Batch<'a> {
    pub(super) online: Vec<&'a Machine>,
    /// Passed over on the way.
    pub(super) offline: Vec<&'a Machine>,
}

/// Takes the next batch from the front of `queue`: one server, or up to `max_agents` agents. `now` has the current states.
pub(super) fn next_batch<'a>(
    queue: &mut VecDeque<&'a Machine>,
    now: &[Machine],
    max_agents: usize,
) -> Batch<'a> {
    let mut batch = Batch::default();
    while batch.online.len() < max_agents
        && let Some(machine) = queue.pop_front()
    {
        let is_offline = now
            .iter()
            .any(|current| current.name == machine.name && !current.is_online);
        if is_offline && !machine.is_voter {
            batch.offline.push(machine);
            continue;
        }
        batch.online.push(machine);
        if machine.role != Role::Agent {
            break;
        }
    }
    batch
}

fn contact(node: &Node) -> Option<(Subject, Status)> {
    let status = Status::of(&node.metadata)?;
    Some((Subject::Node(nodes::name(node).to_owned()), status))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::{Value, json};

    use super::*;

    fn metadata(name: &str) -> Value {
        let status = r#"{"format":1,"version":"0.2.0","architecture":"arm64"}"#;
        json!({"name": name, "annotations": {"sampan.io/upgrade-status": status}})
    }

    fn node(name: &str, version: &str, ready: &str) -> Node {
        let status = json!({
            "conditions": [{"type": "Ready", "status": ready}],
            "nodeInfo": {"kubeletVersion": format!("v1.36.2+sampan{version}")},
        });
        serde_json::from_value(json!({"metadata": metadata(name), "status": status})).unwrap()
    }

    #[test]
    fn batches_pass_over_what_is_off_but_never_over_a_voter() {
        let machines = [
            ("voter", Role::Follower, false),
            ("learner", Role::Follower, false),
            ("leader", Role::Leader, true),
            ("a", Role::Agent, true),
            ("b", Role::Agent, false),
            ("c", Role::Agent, true),
            ("d", Role::Agent, true),
        ]
        .map(|(name, role, is_online)| Machine {
            name: name.to_owned(),
            role,
            is_online,
            is_voter: ["voter", "leader"].contains(&name),
            is_remote: false,
            contact: None,
        });
        let names = |machines: Vec<&Machine>| {
            Vec::from_iter(machines.iter().map(|machine| &*machine.name)).join(" ")
        };

        let mut queue = VecDeque::from_iter(&machines);
        for expected in ["voter|", "leader|learner", "a c|b", "d|"] {
            let batch = next_batch(&mut queue, &machines, 2);
            assert_eq!(
                format!("{}|{}", names(batch.online), names(batch.offline)),
                expected
            );
        }
        assert!(queue.is_empty());
    }

    #[test]
    fn followers_go_first_and_agents_last() {
        let members = ["leader", "nodeless", "own", "off", "witness"].map(|name| MemberView {
            name: name.to_owned(),
            leader: name == "leader",
            witness: name == "witness",
            responsive: Some(name != "off"),
            ..MemberView::default()
        });
        let mut nodes = vec![
            node("a-off", "0.2.0", "Unknown"),
            node("nodeless", "0.2.0", "Unknown"),
        ];
        nodes.extend(["leader", "own", "off", "a-old"].map(|name| node(name, "0.2.0", "True")));
        nodes.last_mut().unwrap().metadata.annotations = None;
        let lease = json!({"metadata": metadata("sampan-server-nodeless")});
        let found = others(
            "own",
            &members,
            &nodes,
            &[serde_json::from_value(lease).unwrap()],
        );
        let line = |one: &Machine| {
            let subject = one.contact.as_ref().map(|(subject, _)| subject);
            format!("{} {:?} {} {subject:?}", one.name, one.role, one.is_online)
        };
        let expected = [
            r#"nodeless Follower true Some(Lease("sampan-server-nodeless"))"#,
            r#"off Follower false Some(Node("off"))"#,
            r#"leader Leader true Some(Node("leader"))"#,
            "witness Witness true None",
            r#"a-off Agent false Some(Node("a-off"))"#,
            "a-old Agent true None",
        ];
        assert_eq!(found.iter().map(line).collect::<Vec<_>>(), expected);
    }
}
