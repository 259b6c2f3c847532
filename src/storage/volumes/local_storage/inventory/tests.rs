#![allow(clippy::unwrap_used)]

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::{PermissionsExt as _, symlink};

use sampan_types::keys::UNUSED_VOLUMES;
use serde_json::json;

use super::*;
use crate::local_storage::testing::{object, scratch};

#[test]
fn every_directory_is_in_use_in_the_trash_or_unclaimed() {
    let scratch = scratch("inventory");
    let (root, trash) = (scratch.path.join("storage"), Trash::new(&scratch.path));
    let known =
        |name: &str, directory: &str, node: Option<&str>, claim: Option<&str>| KnownVolume {
            name: name.to_owned(),
            path: root.join(directory),
            node: node.map(str::to_owned),
            claim: claim.map(str::to_owned),
            is_reclaimed: false,
        };
    // The second root is the first one under another name.
    symlink(&root, scratch.path.join("view")).unwrap();
    let survey = Survey {
        node: "pi".to_owned(),
        roots: [root.clone(), scratch.path.join("view"), "/nowhere".into()].into(),
        default_root: root.clone(),
        volumes: vec![
            known("pvc-1", "pvc-1_a_used", Some("pi"), Some("a/used")),
            known("pvc-2", "pvc-2_a_moved", Some("other"), Some("a/moved")),
            known("pvc-3", "pvc-3_a_kept", Some("pi"), None),
            known("static", "pvc-4_a_adopted/sub", None, Some("a/static")),
        ],
        pending: vec!["pvc-5".to_owned()],
    };
    #[rustfmt::skip]
    let cases = [
        ("pvc-1_a_used", ""),
        ("pvc-2_a_moved", "replaced a/moved"),
        ("pvc-3_a_kept", "released a/kept"),
        ("pvc-4_a_adopted", ""),
        ("pvc-5_a_new", ""),
        ("pvc-6_a_used", "orphaned a/used"),
        ("pvc-7_a_static", "orphaned a/static into another"),
        ("pvc-8_a_db (old; rm)", "orphaned a/db"),
        ("replaced/pvc-1_a_used-20260701T120000Z-0a1b", "replaced a/used"),
        ("replaced/pvc-1_a_used-20260701T120000Z-cafe", "replaced a/used into another"),
        (".sampan-trash/pvc-9_a_v1.2", "orphaned a/v1.2"),
        (".sampan-trash/pvc-9_a_v1.2.1782907200", "orphaned a/v1.2"),
        (".sampan-trash/pvc-10_a_deleted", "trashed a/deleted"),
        ("replicas", ""),
    ];
    let deleted = TrashedVolume {
        format: 1,
        volume: "pvc-10".to_owned(),
        claim: "a/deleted".to_owned(),
        origin: root.join("pvc-10_a_deleted"),
        ..TrashedVolume::default()
    };
    fs::create_dir_all(&deleted.origin).unwrap();
    trash.put(&deleted).unwrap();
    for (name, _) in cases {
        let mode = if name.ends_with("cafe") { 0o700 } else { 0o777 };
        fs::create_dir_all(root.join(name)).unwrap();
        fs::set_permissions(root.join(name), fs::Permissions::from_mode(mode)).unwrap();
    }

    let inventory = take(&survey, &trash);
    for (name, expected) in cases {
        let mut volumes = inventory.volumes.iter();
        let found = volumes.find(|volume| volume.path == root.join(name));
        let found = found.map(|volume| {
            let target = volume.to_claim.as_ref().map_or("", |_| " into another");
            format!("{} {}{target}", volume.reason.name(), volume.claim)
        });
        assert_eq!(found.unwrap_or_default(), expected, "{name}");
    }
    let ids = BTreeSet::from_iter(inventory.volumes.iter().map(|volume| &volume.id));
    assert_eq!([ids.len(), inventory.volumes.len()], [10, 10]);
    assert!(inventory.volumes.iter().all(UnusedVolume::is_well_formed));
    assert!(inventory.unreadable.is_empty());
}

#[test]
fn another_nodes_volume_on_a_shared_disk_is_in_use() {
    let path = PathBuf::from("/nas/pvc-1_a_b");
    let survey = Survey {
        volumes: vec![KnownVolume {
            path: path.clone(),
            node: Some("other".to_owned()),
            claim: Some("a/b".to_owned()),
            ..KnownVolume::default()
        }],
        ..Survey::default()
    };
    let count = |is_on_network| {
        let found = plan::FoundDirectory {
            path: path.clone(),
            is_on_network,
            ..plan::FoundDirectory::default()
        };
        plan::unused(&survey, &[found], &[], &[]).len()
    };
    assert_eq!([true, false].map(count), [0, 1]);
}

/// `sampan why` reads these fields too.
#[test]
fn a_report_outlasts_a_disk_that_cannot_be_read() {
    let entry = |claim: &str| {
        json!({"id": "unclaimed-1", "claim": claim, "volume": "pvc-1", "path": "/usb/replaced/pvc-1_a_b", "reason": "replaced",
            "since": "2026-07-01T00:00:00Z", "toClaim": "b-1"})
    };
    let stored = json!({"volumes": [entry("a/b"), entry("a/$(reboot)")]}).to_string();
    let node = object(json!({"metadata": {"name": "pi", "annotations": {UNUSED_VOLUMES: stored}}}));
    let after = |unreadable: &str| {
        let now = Inventory {
            unreadable: [unreadable.into()].into(),
            ..Inventory::default()
        };
        for_report(now, Inventory::of(&node)).volumes
    };
    assert_eq!(json!(after("/usb")), json!([entry("a/b")]));
    assert_eq!(
        after("/usb")[0].command().to_string(),
        "sampan volume restore b -n a --from-trash unclaimed-1 --to-claim b-1"
    );
    assert_eq!(after("/other"), []);
}
