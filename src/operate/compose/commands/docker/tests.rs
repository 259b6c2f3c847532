//! Daemons that cannot be asked, on real files; and exported images.

#![allow(clippy::unwrap_used)]

use std::fs;

use serde_json::json;

use super::*;
use crate::commands::testing::{STACK, planned};

/// The state of a daemon that has sent these lists.
pub fn state(containers: Value, volumes: Value) -> DockerState {
    let containers = serde_json::from_value(containers).unwrap();
    DockerState::new(containers, serde_json::from_value(volumes).unwrap())
}

/// The state of a daemon that has only this image.
pub fn with_image(name: &str, id: &str) -> DockerState {
    DockerState {
        images: vec![json!({"Id": id, "RepoTags": [name]})],
        ..DockerState::default()
    }
}

/// Runs `check` on a new directory with these files, in which `ROOT` stands for the directory.
pub fn with_files<T>(files: &[(&str, &str)], check: impl FnOnce(&Path) -> T) -> T {
    let root = std::env::temp_dir().join(format!("sampan-docker-{:x}", rand::random::<u32>()));
    fs::create_dir(&root).unwrap();
    for (path, text) in files {
        fs::create_dir_all(root.join(path).parent().unwrap()).unwrap();
        fs::write(
            root.join(path),
            text.replace("ROOT", root.to_str().unwrap()),
        )
        .unwrap();
    }
    let result = check(&root);
    fs::remove_dir_all(root).unwrap();
    result
}

#[test]
fn a_docker_that_may_have_the_project_is_not_absent() {
    let user = ("etc/passwd", "pi:x:4321:1::/home/pi:/bin/sh");
    let moved = (
        "etc/docker/daemon.json",
        "\u{feff}{\"data-root\": \"ROOT/ssd\"}",
    );
    let drop_in = (
        "etc/systemd/system/docker.service.d/a.conf",
        "ExecStart=dockerd --data-root=ROOT/ssd",
    );
    let volume = ("ssd/volumes/app_data/_data/rows", "");
    let rootless = (
        "home/pi/.local/share/docker/volumes/app_data/_data/rows",
        "",
    );
    let unrelated = ("var/lib/docker/volumes/metadata.db", "");
    let container = (
        "var/lib/docker/containers/1/config.v2.json",
        r#"{"Config": {"Labels": {"com.docker.compose.project": "app"}}}"#,
    );
    let current = (
        "home/pi/.docker/config.json",
        r#"{"currentContext": "own"}"#,
    );
    let context = (
        "home/pi/.docker/contexts/meta/1/meta.json",
        r#"{"Name": "own", "Endpoints": {"docker": {"Host": "unix://ROOT/gone"}}}"#,
    );

    let errors = |files: &[(&str, &str)], variable: &str| {
        with_files(files, |root| {
            let mut environment = StringMap::from([("SUDO_UID".into(), "4321".into())]);
            environment.insert(variable.into(), format!("unix://{}/gone", root.display()));
            let state = DockerState::read(root, &environment, &planned(STACK).0);
            format!("{:?}", state.errors)
        })
    };
    assert!(errors(&[], "DOCKER_HOST").starts_with("[Unreachable"));
    for (files, expected) in [
        (vec![], "[]"),
        (vec![unrelated], "[]"),
        (vec![user, context], "[]"),
        (vec![unrelated, container], "[Stopped"),
        (vec![moved, volume], "[Stopped"),
        (vec![drop_in, volume], "[Stopped"),
        (vec![user, rootless], "[Stopped"),
        (vec![moved], "[Unreachable"),
        (vec![("var/run/docker.sock", "")], "[Unreachable"),
        (vec![user, current, context], "[Unreachable"),
        (vec![user, rootless, moved, volume], "Ambiguous]"),
    ] {
        assert!(errors(&files, "OTHER").contains(expected), "{files:?}");
    }
}

#[test]
fn a_stopped_docker_shows_the_anonymous_volumes_of_its_containers() {
    let labels = json!({"com.docker.compose.project": "app", "com.docker.compose.service": "db"});
    let mounts = json!({"/data": {"Source": "", "Destination": "/data", "Name": "a1", "RW": true}});
    let config = json!({"Config": {"Labels": labels}, "MountPoints": mounts}).to_string();
    let files = [
        ("var/lib/docker/volumes/a1/_data/rows", ""),
        (
            "var/lib/docker/containers/1/config.v2.json",
            config.as_str(),
        ),
    ];
    with_files(&files, |root| {
        let state = DockerState::read(root, &StringMap::new(), &planned(STACK).0);
        let source = ClaimSource::Anonymous {
            service: "db".to_owned(),
            target: "/data".to_owned(),
        };
        let expected = DockerVolume {
            name: "a1".to_owned(),
            path: root.join("var/lib/docker/volumes/a1/_data"),
            is_plain: true,
        };
        assert_eq!(state.user_of(&expected.path), None);
        assert_eq!(state.volumes_for("app", &source), [expected]);
    });
}

#[test]
fn a_stopped_docker_shows_its_internal_networks() {
    let record = |name: &str, is_internal: bool, project: &str| {
        format!(
            r#"{{"addrSpace":"LocalDefault","generic":{{}},"internal":{is_internal},"labels":{{"com.docker.compose.project":"{project}"}},"name":"{name}"}}docker/network/v1.0/network/7f28/"#
        )
    };
    let store = [
        record("vault", true, "edge"),
        record("proxy", false, "edge"),
        record("own", true, "app"),
        r#"{"addrSpace":"cut"#.to_owned(),
    ];
    let store = store.join("\0\0");
    with_files(
        &[("var/lib/docker/network/files/local-kv.db", store.as_str())],
        |root| {
            let state = DockerState::read(root, &StringMap::new(), &planned(STACK).0);
            assert!(state.internal_networks("app").eq(["vault"]));
        },
    );
}

#[test]
fn an_exported_image_is_imported_under_its_new_name_or_not_at_all() {
    let config = json!({"rootfs": {"diff_ids": ["sha256:1"]}}).to_string();
    let manifest = json!([{"Config": "config", "Layers": ["layer"], "RepoTags": null}]).to_string();
    let mut archive = tar::Builder::new(Vec::new());
    for (path, text) in [
        ("manifest.json", &*manifest),
        ("config", &config),
        ("layer", "files"),
    ] {
        let mut header = tar::Header::new_gnu();
        header.set_size(text.len() as u64);
        archive
            .append_data(&mut header, path, text.as_bytes())
            .unwrap();
    }
    let archive = archive.into_inner().unwrap();

    let import = |bytes: &[u8]| {
        with_files(&[], |root| {
            let path = root.join("named");
            let written =
                api::write_named(bytes, "app@sha256:12", fs::File::create(&path).unwrap());
            let bundle = sampan_cri::import::layout::read(&path, root).ok();
            assert_eq!(written.is_ok(), bundle.is_some());
            Some(bundle?.images[0].name.clone())
        })
    };
    assert_eq!(import(&archive).unwrap(), "docker.io/library/app@sha256:12");
    assert_eq!(import(&archive[..5 * 512 + 2]), None);
}

#[test]
fn dockers_internal_networks_count_unless_the_project_declared_them() {
    let networks = vec![
        json!({"Name": "vault", "Internal": true, "Labels": {}}),
        json!({"Name": "proxy", "Internal": false}),
        json!({"Name": "app_back", "Internal": true, "Labels": {"com.docker.compose.project": "app"}}),
    ];
    let state = DockerState {
        networks,
        ..DockerState::default()
    };
    assert_eq!(Vec::from_iter(state.internal_networks("app")), ["vault"]);
    assert!(state.has_network("proxy") && !state.has_network("porxy"));
}

#[test]
fn a_digest_that_is_the_id_does_not_tell_a_pull_from_a_build() {
    for (digest, parent, built_for, expected) in [
        (None, "", "", Origin::Built),
        (Some("web@sha256:2"), "", "app", Origin::Pulled),
        (Some("web@sha256:1"), "", "", Origin::Unknown),
        (Some("web@sha256:1"), "", "other", Origin::Unknown),
        (Some("web@sha256:1"), "", "app", Origin::Built),
        (Some("web@sha256:1"), "sha256:3", "", Origin::Built),
    ] {
        let labels = json!({"com.docker.compose.project": built_for});
        let image = json!({"Id": "sha256:1", "RepoDigests": Vec::from_iter(digest),
            "ParentId": parent, "Labels": labels});
        assert_eq!(origin(&image, "app"), expected, "{image}");
    }
}
