//! The orders and replies of the previous release, and those that 0.5.0 has stored, are read and written again the same,
//! and no CRD drops a field.

use k8s_openapi::api::core::v1::Node;
use sampan_types::crd::{CustomResource as _, pruned_fields};
use sampan_types::inventory::Inventory;
use sampan_types::reboot::{self, RebootPlan, Reply};
use sampan_types::replicated::ReplicatedVolume;
use sampan_types::{backup, certificate, keys, upgrade};
use serde_json::{Value, json};

fn messages(key: &str) -> Vec<(Node, &'static str)> {
    let files = [
        include_str!("../it/data/compat/0.5.0/messages.txt"),
        include_str!("../it/data/compat/0.8.0/messages.txt"),
    ];
    let lines = files.into_iter().flat_map(str::lines);
    let texts = lines.filter_map(|line| line.strip_prefix(key)?.strip_prefix('\t'));
    let found = Vec::from_iter(texts.map(|text| {
        let annotations = json!({keys::REBOOT: text.split(' ').next(), key: text});
        (
            serde_json::from_value(json!({"metadata": {"annotations": annotations}})).unwrap(),
            text,
        )
    }));
    assert!(!found.is_empty(), "{key}");
    found
}

#[test]
fn reboots() {
    for (node, text) in messages(keys::REBOOT) {
        assert_eq!(reboot::Order::on_node(&node).unwrap().to_string(), text);
    }
    for (node, text) in messages(keys::REBOOT_REPLY) {
        let order = reboot::Order::on_node(&node).unwrap();
        let reply = order.reply(&node).unwrap();
        assert_eq!(order.answer(&reply), text);
        assert_eq!(
            matches!(reply, Reply::Failed(_)),
            text.split(' ').count() > 2,
            "{text}"
        );
    }
}

#[test]
fn upgrades_and_volumes() {
    let check = |key: &str, read: fn(&Node, &str) -> Value| {
        for (node, text) in messages(key) {
            assert_eq!(read(&node, text), text.parse::<Value>().unwrap());
        }
    };
    check(keys::UPGRADE, |node, _| {
        json!(upgrade::Order::of(&node.metadata))
    });
    check(keys::UPGRADE_STATUS, |node, _| {
        json!(upgrade::Status::of(&node.metadata))
    });
    check(keys::UNUSED_VOLUMES, |node, _| json!(Inventory::of(node)));
    check(keys::BACKUP_STATUS, |_, text| {
        json!(backup::Status::parse("", Some(text)))
    });
}

#[test]
fn the_schemas_prune_no_field() {
    let mut volume = ReplicatedVolume::default();
    let report = volume
        .status
        .replication
        .get_or_insert_default()
        .reports
        .entry("pi".to_owned())
        .or_default();
    report.device.get_or_insert_default();
    report.assignment.get_or_insert_default();
    let plan = RebootPlan {
        run: Some(reboot::Run::default()),
        ..RebootPlan::default()
    };
    for (mut object, schema) in [
        (json!(volume), ReplicatedVolume::schema()),
        (json!(plan), RebootPlan::schema()),
        (
            json!(certificate::ExpiringCertificate::default()),
            certificate::ExpiringCertificate::schema(),
        ),
    ] {
        object["unknown"] = json!(1);
        assert_eq!(pruned_fields(&object, &schema), ["unknown"]);
    }
}
