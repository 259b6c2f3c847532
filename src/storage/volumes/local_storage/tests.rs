#![allow(clippy::unwrap_used)]

use std::fs;
use std::os::unix::fs::symlink;

use sampan_client::testing::FakeServer;
use sampan_types::keys::{LOCAL_PATH_PROVISIONER, READ_WRITE_MANY};

use super::*;
use crate::local_storage::testing::{object, scratch};

#[test]
fn deletion_follows_no_link() {
    let scratch = scratch("links");
    let (outside, volume) = (scratch.path.join("outside"), scratch.path.join("pvc-1_a_b"));
    directory::create(&volume).unwrap();
    fs::create_dir_all(volume.join("deep/er")).unwrap();
    fs::create_dir(&outside).unwrap();
    fs::write(outside.join("photo"), "").unwrap();
    symlink(&outside, volume.join("deep/link")).unwrap();
    directory::delete(&volume).unwrap();
    assert!(!volume.exists());
    // The volume's directory itself is a link.
    symlink(&outside, &volume).unwrap();
    assert!(directory::create(&volume).is_err());
    directory::delete(&volume).unwrap();
    directory::delete(&volume).unwrap();
    assert!(outside.join("photo").exists() && !volume.is_symlink());
}

#[test]
fn deletion_stops_at_its_depth_limit() {
    let scratch = scratch("deep");
    fs::create_dir_all(scratch.path.join("v").join("d/".repeat(600))).unwrap();
    let error = directory::delete(&scratch.path.join("v")).unwrap_err();
    assert!(error.to_string().contains("nested deeper"), "{error}");
}

#[test]
fn only_a_volumes_own_directory_belongs_to_it() {
    assert!(directory::belongs_to(Path::new("/data/pvc-1_a_b"), "pvc-1"));
    assert!(directory::belongs_to(
        Path::new("/data/pvc-photos_a_b"),
        "photos"
    ));
    assert!(!directory::belongs_to(
        Path::new("/data/photos_a_b"),
        "photos"
    ));
    for path in [
        "",
        "/",
        "/data",
        "data/pvc-1_a_b",
        "/data/pvc-12_a_b",
        "/data/pvc-1_a_b/..",
        "/data/../pvc-1_a_b",
    ] {
        assert!(!directory::belongs_to(Path::new(path), "pvc-1"), "{path}");
    }
}

#[test]
fn claims_that_a_directory_cannot_serve_are_refused() {
    for (spec, expected) in [
        (json!({"accessModes": ["ReadWriteOncePod"]}), Ok("a")),
        (
            json!({"accessModes": ["ReadWriteMany"]}),
            Err(Unsupported::AccessMode),
        ),
        (json!({"volumeMode": "Block"}), Err(Unsupported::Block)),
        (
            json!({"dataSource": {"kind": "PersistentVolumeClaim", "name": "x"}}),
            Err(Unsupported::Source),
        ),
    ] {
        let claim =
            object(json!({"metadata": {"annotations": {SELECTED_NODE: "a"}}, "spec": spec}));
        let class = Arc::default();
        assert_eq!(UnprovisionedClaim { claim, class }.node(), expected);
    }
}

#[test]
fn a_class_opts_in_to_shared_claims() {
    for (setting, expected) in [
        ("true", Ok("a")),
        (" True", Ok("a")),
        ("false", Err(Unsupported::AccessMode)),
    ] {
        let claim = object(json!({
            "metadata": {"annotations": {SELECTED_NODE: "a"}}, "spec": {"accessModes": ["ReadWriteMany"]},
        }));
        let class = object(
            json!({"metadata": {"annotations": {READ_WRITE_MANY: setting}}, "provisioner": ""}),
        );
        assert_eq!(UnprovisionedClaim { claim, class }.node(), expected);
    }
}

#[tokio::test]
async fn an_upgrade_leaves_the_users_classes_alone() {
    for (theirs, expected) in [
        ("local-path", vec![("example.test/x", "true")]),
        (
            "fast",
            vec![
                ("example.test/x", "true"),
                (LOCAL_PATH_PROVISIONER, "false"),
            ],
        ),
    ] {
        let server = FakeServer::new();
        let class = json!({"metadata": {"name": theirs, "annotations": {IS_DEFAULT[0]: "true"}}, "provisioner": "example.test/x"});
        server
            .client()
            .create(&*object::<StorageClass>(class))
            .await
            .unwrap();
        bootstrap(&server.client(), None).await.unwrap();
        let classes = server.all::<StorageClass>();
        let found = classes.iter().map(|one| {
            (
                one.provisioner.as_str(),
                annotation(&one.metadata, IS_DEFAULT[0]).unwrap(),
            )
        });
        assert_eq!(found.collect::<Vec<_>>(), expected);
        remove_class(&server.client()).await.unwrap();
        assert_eq!(server.all::<StorageClass>(), classes[..1]);
    }
}
