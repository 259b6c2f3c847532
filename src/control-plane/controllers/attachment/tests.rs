use serde_json::Value;

use super::*;
use crate::fixtures::{at, object, pod};

const UNIQUE: &str = "kubernetes.io/csi/b^a";

/// Wanted by a pod; with a status it has an attachment.
fn wanted(status: Option<Value>) -> Volume {
    let attachment = |status| json!({"metadata": {"name": "it"}, "status": status});
    Volume {
        name: "disk".to_owned(),
        driver: "b".to_owned(),
        handle: "a".to_owned(),
        users: vec![Arc::new(pod("ns", "web"))],
        attachment: status.map(|status| Arc::new(object(attachment(status)))),
        ..Volume::default()
    }
}

fn plan(volume: Volume, mut node: Value, now: i64) -> Plan {
    node["metadata"] = json!({"name": "c"});
    let observed = Observed {
        name: "c".to_owned(),
        node: Some(Arc::new(object(node))),
        volumes: vec![volume],
    };
    AttachmentController::reconcile(&observed, at(now))
}

#[test]
fn a_volume_is_asked_for_and_reported_when_it_is_there() {
    let step = |status| plan(wanted(status), json!({}), 0);
    // SHA-256 of "abc".
    let name = "csi-ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad";
    assert_eq!(
        step(None).lines(),
        [format!("create volumeattachments {name}")]
    );
    assert!(step(Some(json!({"attached": false}))).is_nothing());
    let failed = step(Some(json!({"attachError": {"message": "no slot"}})));
    assert!(failed.events[0].message.ends_with("\"disk\" : no slot"));
    let done = step(Some(json!({"attached": true})));
    assert!(done.lines()[0].contains(UNIQUE));
    assert_eq!(done.events[0].reason, "SuccessfulAttachVolume");
}

#[test]
fn what_another_node_has_is_waited_for() {
    let plan = plan(
        Volume {
            taken: true,
            ..wanted(None)
        },
        json!({}),
        0,
    );
    assert!(plan.actions.is_empty());
    assert!(plan.events[0].message.starts_with("Multi-Attach error"));
}

#[test]
fn what_is_mounted_is_only_taken_from_nodes_that_are_lost() {
    let step = |in_use: &[&str], ready: &str, taint: &str, now| {
        let idle = Volume {
            users: Vec::new(),
            idle_since: Some(at(0)),
            ..wanted(Some(json!({"attached": true})))
        };
        let node = json!({"spec": {"taints": [{"key": taint}]}, "status": {"volumesInUse": in_use,
            "volumesAttached": [{"name": UNIQUE}], "conditions": [{"type": "Ready", "status": ready}]}});
        plan(idle, node, now).to_string()
    };
    let detached =
        r#"write nodes/status c {"status":{"volumesAttached":[]}}; delete volumeattachments it"#;
    assert_eq!(step(&[], "True", "", 0), detached);
    assert_eq!(step(&[UNIQUE], "True", "", 1000), "");
    assert_eq!(step(&[UNIQUE], "Unknown", "", 60), "; again in 300s");
    assert_eq!(step(&[UNIQUE], "Unknown", "", 360), detached);
    assert_eq!(
        step(&[UNIQUE], "Unknown", "node.kubernetes.io/out-of-service", 0),
        detached
    );
}
