#![allow(clippy::unwrap_used)]

use serde_json::json;

use super::*;

/// Those of upgrade, reboot and CA rotation that may start, by their first letters.
fn allowed(name: &str, seen: &Observed<'_>) -> String {
    let kinds = [
        (Work::Upgrade, 'u'),
        (Work::Reboot, 'r'),
        (Work::CaRotation, 'c'),
    ];
    kinds
        .into_iter()
        .filter(|(work, _)| may_start(*work, name, seen).is_ok())
        .map(|(_, letter)| letter)
        .collect()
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
            members: &members,
            ..Observed::default()
        };
        assert_eq!(allowed("a", &seen), expected, "{servers} {etcd} {lag}");
        assert_eq!(allowed("agent", &seen), "urc");
    }
}

#[test]
fn each_kind_waits_for_its_own_set_of_other_work() {
    for (event, place, on_server, on_agent) in [
        ("reboot", "shed", "c", "c"),
        ("lease", "other", "rc", "rc"),
        ("lease", "server", "urc", "rc"),
        ("trial", "agent", "uc", "uc"),
        ("trial", "dead", "urc", "urc"),
        ("witness", "other", "uc", "uc"),
        ("backup", "agent", "uc", "uc"),
        ("backup", "server", "uc", "urc"),
        ("backup", "shed", "urc", "urc"),
        ("backup", "dead", "urc", "urc"),
        ("rotation", "other", "ur", "ur"),
        ("outdated", "other", "ur", "ur"),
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
        let seen = Observed {
            members: &[],
            nodes: &nodes,
            busy_nodes: &Vec::from_iter(at("backup").map(str::to_owned)),
            rebooting: at("reboot"),
            upgrading_server: at("lease"),
            upgrading_witness: at("witness"),
            rotating_server: at("rotation"),
            outdated_servers: &Vec::from_iter(at("outdated")),
        };
        assert_eq!(
            [allowed("server", &seen), allowed("agent", &seen)],
            [on_server, on_agent],
            "{event} on {place}"
        );
    }
}
