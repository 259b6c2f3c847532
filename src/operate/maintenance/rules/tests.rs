#![allow(clippy::unwrap_used)]

use sampan_api::{Reason, Status};
use sampan_client::Error;
use serde_json::json;

use super::*;

/// The facts of all kinds of work.
struct Observed<'a> {
    members: Fact<&'a [MemberView]>,
    nodes: Fact<&'a [Arc<Node>]>,
    busy_nodes: Fact<&'a [String]>,
    rebooting: Machine,
    is_upgrading_here: Fact<bool>,
    upgrading_server: Machine,
    upgrading_witness: Machine,
    rotating_server: Machine,
}

fn idle<'a>() -> Observed<'a> {
    Observed {
        members: Fact::Known(&[]),
        nodes: Fact::Known(&[]),
        busy_nodes: Fact::Known(&[]),
        rebooting: Fact::Known(None),
        is_upgrading_here: Fact::Known(false),
        upgrading_server: Fact::Known(None),
        upgrading_witness: Fact::Known(None),
        rotating_server: Fact::Known(None),
    }
}

/// Those of upgrade, reboot and CA rotation that may start, by their first letters.
fn allowed(name: &str, seen: &Observed<'_>) -> String {
    let upgrade = Work::Upgrade {
        upgrading_server: seen.upgrading_server.clone(),
        members: seen.members.clone(),
        rebooting: seen.rebooting.clone(),
    };
    let reboot = Work::Reboot {
        rebooting: seen.rebooting.clone(),
        nodes: seen.nodes.clone(),
        busy_nodes: seen.busy_nodes.clone(),
        upgrading_witness: seen.upgrading_witness.clone(),
        members: seen.members.clone(),
    };
    let rotation = Work::CaRotation {
        rotating_server: seen.rotating_server.clone(),
        is_upgrading_here: seen.is_upgrading_here.clone(),
        upgrading_server: seen.upgrading_server.clone(),
        nodes: seen.nodes.clone(),
        upgrading_witness: seen.upgrading_witness.clone(),
        rebooting: seen.rebooting.clone(),
    };
    [(upgrade, 'u'), (reboot, 'r'), (rotation, 'c')]
        .into_iter()
        .filter_map(|(work, letter)| may_start(work, name).is_ok().then_some(letter))
        .collect()
}

#[test]
fn a_failed_read_blocks_the_work_that_depends_on_it() {
    fn failed<T>() -> Fact<T> {
        Fact::required(Err("no quorum"))
    }
    for (seen, expected) in [
        (
            Observed {
                members: failed(),
                ..idle()
            },
            "c",
        ),
        (
            Observed {
                nodes: failed(),
                ..idle()
            },
            "u",
        ),
        (
            Observed {
                busy_nodes: failed(),
                ..idle()
            },
            "uc",
        ),
        (
            Observed {
                rebooting: failed(),
                ..idle()
            },
            "",
        ),
        (
            Observed {
                is_upgrading_here: failed(),
                ..idle()
            },
            "ur",
        ),
        (
            Observed {
                upgrading_server: failed(),
                ..idle()
            },
            "r",
        ),
        (
            Observed {
                upgrading_witness: failed(),
                ..idle()
            },
            "u",
        ),
        (
            Observed {
                rotating_server: failed(),
                ..idle()
            },
            "ur",
        ),
    ] {
        assert_eq!(allowed("a", &seen), expected);
    }
}

#[test]
fn a_forbidden_read_is_no_obstacle_and_any_other_error_is() {
    let refusal = |reason| Error::Api(Status::new(reason, "no"));
    for (error, expected) in [
        (refusal(Reason::Forbidden), "urc"),
        (refusal(Reason::Unauthorized), ""),
        (refusal(Reason::ServiceUnavailable), ""),
        (Error::Unreachable("timeout".to_owned()), ""),
        (Error::Malformed("unknown step".to_owned()), ""),
    ] {
        let seen = Observed {
            rebooting: Fact::if_allowed(Err(error.clone())),
            ..idle()
        };
        assert_eq!(allowed("a", &seen), expected, "{error}");
    }
}

#[test]
fn each_kind_needs_its_own_quorum() {
    // Upper case is up.
    for (servers, etcd, lag, expected) in [
        ("", false, 0, "urc"),
        ("A", false, 0, "urc"),
        ("AB", false, 0, "uc"),
        ("ABC", false, 0, "urc"),
        ("ABC", false, 101, "uc"),
        ("ABc", false, 0, "c"),
        ("ABCd", false, 0, "c"),
        ("ABCDe", false, 0, "urc"),
        ("AB", true, 0, "urc"),
        ("ABc", true, 0, "uc"),
    ] {
        let members = Vec::from_iter(servers.chars().map(|letter| MemberView {
            name: letter.to_lowercase().to_string(),
            voter: true,
            responsive: Some(letter.is_uppercase()),
            lag: Some(lag),
            etcd,
            ..MemberView::default()
        }));
        let seen = Observed {
            members: Fact::Known(&members),
            ..idle()
        };
        assert_eq!(allowed("a", &seen), expected, "{servers} {etcd} {lag}");
        assert_eq!(allowed("agent", &seen), "urc");
    }
}

#[test]
fn each_kind_waits_for_its_own_set_of_other_work() {
    for (event, place, on_server, on_agent) in [
        ("reboot", "shed", "", ""),
        ("lease", "other", "r", "r"),
        // An interrupted upgrade continues.
        ("lease", "server", "ur", "r"),
        ("trial", "server", "u", "u"),
        ("trial", "agent", "u", "u"),
        ("trial", "dead", "urc", "urc"),
        ("command", "here", "ur", "ur"),
        ("witness", "other", "u", "u"),
        ("backup", "agent", "uc", "uc"),
        ("backup", "server", "uc", "urc"),
        ("backup", "shed", "urc", "urc"),
        ("backup", "dead", "urc", "urc"),
        ("rotation", "other", "ur", "ur"),
    ] {
        let at = |kind: &str| (kind == event).then_some(place);
        let nodes = [
            (
                "server",
                json!({"node-role.kubernetes.io/control-plane": ""}),
                "True",
            ),
            ("agent", json!({}), "True"),
            ("shed", json!({"sampan.io/link": "wan"}), "True"),
            ("dead", json!({}), "Unknown"),
        ]
        .map(|(name, labels, ready)| {
            let annotations =
                (at("trial") == Some(name)).then(|| json!({UPGRADE_TRIAL_SECONDS: "60"}));
            let status = json!({"conditions": [{"type": "Ready", "status": ready}]});
            let metadata = json!({"name": name, "labels": labels, "annotations": annotations});
            Arc::new(
                serde_json::from_value(json!({"metadata": metadata, "status": status})).unwrap(),
            )
        });
        let machine = |kind: &str| Fact::Known(at(kind).map(str::to_owned));
        let busy_nodes = Vec::from_iter(at("backup").map(str::to_owned));
        let seen = Observed {
            members: Fact::Known(&[]),
            nodes: Fact::Known(&nodes),
            busy_nodes: Fact::Known(&busy_nodes),
            rebooting: machine("reboot"),
            is_upgrading_here: Fact::Known(event == "command"),
            upgrading_server: machine("lease"),
            upgrading_witness: machine("witness"),
            rotating_server: machine("rotation"),
        };
        assert_eq!(
            [allowed("server", &seen), allowed("agent", &seen)],
            [on_server, on_agent],
            "{event} on {place}"
        );
    }
}
