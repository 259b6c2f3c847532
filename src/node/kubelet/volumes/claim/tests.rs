#![allow(clippy::unwrap_used)]

use serde_json::{Value, from_value, json};

use super::*;
use crate::fixture::pod_of;

fn persistent(annotations: Value, spec: Value) -> PersistentVolume {
    from_value(json!({"metadata": {"name": "pv", "annotations": annotations}, "spec": spec}))
        .unwrap()
}

#[test]
fn a_directory_obeys_the_option_ro_and_reports_the_others() {
    for kind in ["local", "hostPath"] {
        for (options, is_read_only, ignored) in [
            (json!([]), false, vec![]),
            (json!(["ro"]), true, vec![]),
            (json!(["noatime, ro"]), true, vec!["noatime"]),
            (
                json!(["rw", "errors=remount-ro"]),
                false,
                vec!["errors=remount-ro"],
            ),
        ] {
            let volume = persistent(
                json!({}),
                json!({kind: {"path": "/srv"}, "mountOptions": options}),
            );
            let options = mount_options(&volume);
            let setup = setup(volume.spec.unwrap(), &options, false, false).unwrap();
            let (VolumeSetup::Existing { read_only, .. } | VolumeSetup::HostPath { read_only, .. }) =
                setup
            else {
                panic!("{setup:?}");
            };
            assert_eq!(read_only, is_read_only, "{kind} {options:?}");
            let mut terms = ClaimTerms::default();
            terms.add_options(&setup, &options);
            assert_eq!(terms.ignored_options, ignored);
        }
    }
}

#[test]
fn a_local_directory_is_restricted_as_its_options_say() {
    let setup = VolumeSetup::Existing {
        path: "/srv".into(),
        read_only: false,
    };
    let mut terms = ClaimTerms::default();
    terms.add_options(&setup, &["noexec,nodev".to_owned(), "noatime".to_owned()]);
    assert_eq!(
        terms.restrictions,
        Some(MountFlags::NOEXEC | MountFlags::NODEV)
    );
    assert_eq!(terms.ignored_options, ["noatime"]);
}

#[test]
fn annotations_and_access_modes_of_the_volume_count() {
    let spec = json!({"accessModes": ["ReadWriteOncePod"], "mountOptions": ["hard"]});
    let volume = persistent(json!({GID: "1234", MOUNT_OPTIONS: "soft,nolock"}), spec);
    assert_eq!(mount_options(&volume), ["soft,nolock"]);
    assert_eq!(terms(&volume).exclusive.as_deref(), Some("pv"));
    assert_eq!(terms(&volume).group, Some(1234));

    let plain = persistent(
        json!({GID: "-1"}),
        json!({"accessModes": ["ReadWriteOnce"]}),
    );
    assert_eq!(terms(&plain), ClaimTerms::default());
}

#[test]
fn a_pod_gets_no_claim_or_volume_of_another() {
    let pod = pod_of(json!({"containers": []}));
    for (kind, owner, bound_to, expected) in [
        ("ephemeral", "u-1", "claim", "Ok(())"),
        ("ephemeral", "u-2", "claim", "Err(NotOwned)"),
        ("persistentVolumeClaim", "u-2", "claim", "Ok(())"),
        ("persistentVolumeClaim", "u-2", "", "Ok(())"),
        ("persistentVolumeClaim", "u-2", "earlier", "Err(Misbound)"),
    ] {
        let volume = from_value(json!({"name": "v", kind: {}})).unwrap();
        let owners = json!([{"uid": owner, "controller": true}]);
        let claim =
            from_value(json!({"metadata": {"uid": "claim", "ownerReferences": owners}})).unwrap();
        let spec = from_value(json!({"claimRef": {"uid": bound_to}})).unwrap();
        let result = check_binding(&pod, &volume, &claim, &spec);
        assert_eq!(format!("{result:?}"), expected, "{kind} {owner} {bound_to}");
    }
}

#[test]
fn a_volume_stays_on_the_nodes_that_it_names() {
    let on_pi = json!({"matchExpressions": [{"key": "host", "operator": "In", "values": ["pi"]}]});
    let spec = json!({"nodeAffinity": {"required": {"nodeSelectorTerms": [on_pi]}}});
    let pinned = terms(&persistent(json!({}), spec));
    for (host, expected) in [("pi", true), ("nas", false)] {
        let node = from_value(json!({"metadata": {"labels": {"host": host}}})).unwrap();
        assert_eq!(pinned.allow(&node), expected);
        assert!(ClaimTerms::default().allow(&node));
    }
}
