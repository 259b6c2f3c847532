//! Updates, undos and restores of a project whose directory other apps use too.

mod library;

use std::fs;
use std::os::unix::fs::symlink;

use serde_json::json;

use super::assert_has;
use super::host::{Host, write_image};
use crate::support::{attempt, eventually, run};

#[test]
fn no_undo_or_restore_strands_or_rolls_back_another_app() {
    let host = &Host::start(|images| {
        for name in ["old", "new"] {
            write_image(images, name, &[], |_| {});
        }
    });
    host.write_file("share/letters/records", "");
    host.write_file("player/data/schema", "1");
    symlink("share/letters", host.scratch.path().join("link")).unwrap();
    host.run("", "sampan backup setup $PWD/share/backups --max-pause=5m");
    set_version(host, "old");
    host.run("player", "sampan compose up");
    start_other_apps(host);
    write_records(host, 1);

    // The migration is a one-off run, before `up`.
    set_version(host, "new");
    let migration = host.run(
        "player",
        "sampan compose run -T web sh -c 'echo 2 >/data/schema'",
    );
    assert_has(&migration, &["there is a snapshot"]);
    assert_has(
        &host.run("player", "sampan compose up"),
        &["may have run on the data before"],
    );
    assert_eq!(
        host.run(
            "",
            "ls .sampan-backup/update-*/data | grep -x '[a-z][a-z]*' | sort -u"
        ),
        "letters"
    );
    write_records(host, 2);

    let undo = host.run("player", "sampan compose undo --yes");
    assert_has(
        &undo,
        &[
            "project archive",
            "Pod/linked",
            &format!("undo --include {}/share", host.scratch.path().display()),
            "rest of the update",
        ],
    );
    assert!(!undo.contains("warning"), "{undo}");
    assert_eq!(read(host, "player/data/schema"), "1");
    write_records(host, 3);
    assert_eq!(read(host, "share/letters/records"), "112233");

    // Once the directory is named, the others go back with it and then write to the restored copy.
    let choices = host.run("player", "sampan compose undo --yes");
    let first = choices
        .lines()
        .find(|line| line.contains("before the update"))
        .unwrap();
    let id = first.split(' ').nth(1).unwrap();
    assert_has(
        &host.refusal("player", "sampan compose undo --yes --include ./typo"),
        &["names no claim"],
    );
    let undo = host.run(
        "player",
        &format!("sampan compose undo --yes --before {id} --include ../share"),
    );
    assert_has(&undo, &["project archive, which is stopped meanwhile"]);
    write_records(host, 4);
    assert_eq!(read(host, "share/letters/records"), "1144");

    a_killed_restore_keeps_the_others_stopped_until_it_is_run_again(host);
    assert!(!host.run("", "sampan replaced").contains("written to after"));

    library::an_update_without_space_for_a_copy_is_undone_whole(host);
}

fn a_killed_restore_keeps_the_others_stopped_until_it_is_run_again(host: &Host) {
    let claims = run(&mut host
        .server
        .kubectl("get pvc -n player -o jsonpath={.items[*].metadata.name}"));
    let claim = claims
        .split(' ')
        .find(|name| name.starts_with("share"))
        .unwrap();
    let restore = format!(
        "exec {} volume restore {claim} -n player --yes",
        env!("CARGO_BIN_EXE_sampan")
    );

    // The command waits for this Pod to end, which takes until the file is removed.
    host.write_file("share/letters/linger", "");
    let mut command = host.shell(&host.node, "", &restore).spawn().unwrap();
    wait_for(
        host,
        "/api/v1/namespaces/default/pods/linked",
        "deletionTimestamp",
    );
    command.kill().unwrap();
    command.wait().unwrap();
    fs::remove_file(host.scratch.path().join("share/letters/linger")).unwrap();
    start_pod(host, "late");
    wait_for(
        host,
        "/api/v1/namespaces/default/events?fieldSelector=involvedObject.name=late",
        "is under way",
    );

    assert_has(&host.run("", &restore), &["project archive"]);
    write_records(host, 5);
    assert_eq!(read(host, "share/letters/records"), "1155");
}

fn set_version(host: &Host, version: &str) {
    let web = json!({"image": format!("sampan.test/{version}:1"), "restart": "always", "volumes": ["./data:/data", "../share:/share"]});
    host.write_file(
        "player/compose.yaml",
        &json!({"services": {"web": web}}).to_string(),
    );
}

/// A service that never restarts, which is a Job, and a bare Pod that reaches the directory through a link.
fn start_other_apps(host: &Host) {
    let web = json!({"image": "sampan.test/old:1", "restart": "no", "volumes": ["../share/letters:/letters"]});
    host.write_file(
        "archive/compose.yaml",
        &json!({"services": {"web": web}}).to_string(),
    );
    host.run("archive", "sampan compose up");
    start_pod(host, "linked");
}

fn start_pod(host: &Host, name: &str) {
    let script =
        "trap 'while [ -e /letters/linger ]; do sleep 1; done; exit' TERM; sleep 9999 & wait";
    let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": {
        "volumes": [{"name": "v", "hostPath": {"path": host.scratch.path().join("link")}}],
        "containers": [{"name": "c", "image": "sampan.test/old:1", "command": ["sh", "-c", script], "volumeMounts": [{"name": "v", "mountPath": "/letters"}]}],
    }});
    host.server.apply(&pod.to_string());
}

/// Each of the other apps appends the digit.
fn write_records(host: &Host, digit: u8) {
    let append = format!("printf {digit} >>/letters/records");
    for (namespace, app) in [("archive", "job/web"), ("default", "linked")] {
        eventually(&format!("{app} writes"), || {
            attempt(
                &mut host
                    .server
                    .kubectl_args(&["exec", "-n", namespace, app, "--", "sh", "-c", &append]),
            )
        });
    }
}

fn read(host: &Host, name: &str) -> String {
    fs::read_to_string(host.scratch.path().join(name)).unwrap()
}

fn wait_for(host: &Host, path: &str, part: &str) {
    eventually(part, || {
        let text = host.server.get(path)?;
        text.contains(part).then_some(()).ok_or(text)
    });
}
