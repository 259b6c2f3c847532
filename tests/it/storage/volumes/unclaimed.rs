//! Data that has lost its claim is listed with a command that brings it back, and commands that destroy ask first.

use std::fs;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use serde_json::{Value, json};

use super::home::{Home, provision, wait_for_file};
use super::{claim, exec, json_of, path_of, sampan, start_files_pod, succeed, wait_for_text};
use crate::support::cluster::{Cluster, wait_ready};
use crate::support::process::Sampan;
use crate::support::{eventually, run};

/// Runs `sampan ARGUMENTS` on a pseudo-terminal and types `answer`. Returns whether it succeeded, and the screen.
fn on_terminal(server: &Sampan, arguments: &str, answer: &str) -> (bool, String) {
    let line = format!(
        "exec script -qec '{} {arguments} --data-dir={}' /dev/null",
        env!("CARGO_BIN_EXE_sampan"),
        server.data_dir.display()
    );
    let mut command = server.shell(&line);
    command.stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut child = command.spawn().unwrap();
    let mut keyboard = child.stdin.take().unwrap();
    keyboard.write_all(answer.as_bytes()).unwrap();
    let output = child.wait_with_output().unwrap();
    let screen = String::from_utf8_lossy(&output.stdout).into_owned();
    (output.status.success(), screen)
}

fn wait_for_unclaimed(server: &Sampan, path: &Path) -> Value {
    eventually("the directory is listed", || {
        let all = json_of(server, "volume unclaimed");
        let mut entries = all.as_array().unwrap().iter();
        let found = entries.find(|entry| entry["path"] == json!(path));
        found.cloned().ok_or(all.to_string())
    })
}

/// Runs the command that is listed for a directory, and returns its result.
fn bring_back(server: &Sampan, path: &Path, reason: &str) -> Value {
    let entry = wait_for_unclaimed(server, path);
    assert_eq!(entry["reason"], reason);
    let command = entry["command"].as_str().unwrap();
    let arguments = format!("{} --yes -o json", command.strip_prefix("sampan ").unwrap());
    serde_json::from_str::<Value>(&run(&mut sampan(server, &arguments))).unwrap()[0].take()
}

fn note(server: &Sampan, claim: &str) -> String {
    wait_for_text("the claim is bound", "Bound", || {
        server.kubectl(&format!("get pvc {claim} -o jsonpath={{.status.phase}}"))
    });
    wait_for_file(path_of(server, claim).join("note"))
}

fn provision_with_note(server: &Sampan, name: &str) -> PathBuf {
    let path = provision(server, name, "a");
    fs::write(path.join("note"), name).unwrap();
    assert_eq!(note(server, name), name);
    path
}

#[test]
fn no_data_is_left_without_a_name() {
    let home = Home::new("unclaimed");
    let mut server = home.start();
    provision_with_note(&server, "files");
    let backup = home.path("backup").display().to_string();
    succeed(&server, &format!("backup -o {backup}"));

    // The trash gives the data a new directory, of which the backup knows nothing.
    run(&mut server.kubectl("delete pvc files"));
    succeed(&server, "volume restore files");
    let renamed = path_of(&server, "files");
    let later = provision_with_note(&server, "later");
    server.terminate();
    a_restore_asks_on_a_terminal(&server, &backup);
    let mut server = home.start();

    let command = wait_for_unclaimed(&server, &renamed)["command"].take();
    for asked in ["why pvc/files", "volume restore files"] {
        wait_for_text(asked, command.as_str().unwrap(), || sampan(&server, asked));
    }
    bring_back(&server, &renamed, "orphaned");
    assert_eq!(note(&server, "files"), "files");
    wait_for_text("a missing claim", later.to_str().unwrap(), || {
        sampan(&server, "why pvc/later")
    });
    bring_back(&server, &later, "orphaned");
    assert_eq!(note(&server, "later"), "later");

    a_retained_volume_comes_back(&server);
    a_lost_claim_gets_its_directory(&server);
    a_namespace_is_applied_again(&home, &server);
    eventually("nothing is left", || {
        let all = json_of(&server, "volume unclaimed");
        (all == json!([])).then_some(()).ok_or(all.to_string())
    });
    a_purge_asks_on_a_terminal(&mut server);
}

fn a_restore_asks_on_a_terminal(server: &Sampan, backup: &str) {
    let arguments = format!("restore --skip-config --no-start {backup}");
    let (has_succeeded, screen) = on_terminal(server, &arguments, "\n");
    assert!(
        !has_succeeded
            && screen.contains("persistentvolumeclaims: default/later;")
            && screen.contains("nothing was changed"),
        "{screen}"
    );
    // It still has the claim to lose.
    let (has_succeeded, screen) = on_terminal(server, &arguments, "y\n");
    assert!(
        has_succeeded && screen.contains("default/later"),
        "{screen}"
    );
}

fn volume_of(server: &Sampan, claim: &str) -> String {
    run(&mut server.kubectl(&format!("get pvc {claim} -o jsonpath={{.spec.volumeName}}")))
}

fn a_retained_volume_comes_back(server: &Sampan) {
    let path = path_of(server, "later");
    run(&mut server.kubectl(&format!(
        r#"patch pv {} -p {{"spec":{{"persistentVolumeReclaimPolicy":"Retain"}}}}"#,
        volume_of(server, "later")
    )));
    run(&mut server.kubectl("delete pvc later"));
    bring_back(server, &path, "released");
    assert_eq!(note(server, "later"), "later");
    let policies = "get pv -o jsonpath={.items[?(@.spec.claimRef.name==\"later\")].spec.persistentVolumeReclaimPolicy}";
    eventually("one retained volume", || {
        let found = run(&mut server.kubectl(policies));
        (found == "Retain").then_some(()).ok_or(found)
    });
}

fn a_lost_claim_gets_its_directory(server: &Sampan) {
    let (path, volume) = (path_of(server, "files"), volume_of(server, "files"));
    run(&mut server.kubectl(&format!("delete pv {volume} --wait=false")));
    run(&mut server.kubectl(&format!(
        r#"patch pv {volume} -p {{"metadata":{{"finalizers":null}}}}"#
    )));
    bring_back(server, &path, "orphaned");
    assert_eq!(note(server, "files"), "files");
}

fn a_namespace_is_applied_again(home: &Home, server: &Sampan) {
    let apply = |annotations: Value| {
        run(&mut server.kubectl("create namespace home"));
        let mut photos = claim("photos");
        photos["metadata"]["namespace"] = json!("home");
        photos["metadata"]["annotations"] = annotations;
        server.apply(&photos.to_string());
    };
    apply(json!({"volume.kubernetes.io/selected-node": "a"}));
    fs::write(path_of(server, "photos -n home").join("note"), "photos").unwrap();
    assert_eq!(note(server, "photos -n home"), "photos");
    run(&mut server.kubectl("delete namespace home"));
    // The new claim still waits for its first Pod.
    apply(json!({}));
    let restore = "sampan volume restore photos -n home --from-trash";
    wait_for_text("why", restore, || sampan(server, "why pvc/photos -n home"));

    let backup = home.path("after").display().to_string();
    succeed(server, &format!("backup -o {backup}"));
    let said = succeed(server, &format!("restore --namespace home {backup}"));
    assert!(!said.contains("No object of"), "{said}");
    let mut parts = said.split('`').map(|part| part.trim_start_matches("sudo "));
    let command = parts.find(|part| part.starts_with(restore));
    run(&mut sampan(server, &command.unwrap()["sampan ".len()..]));
    assert_eq!(note(server, "photos -n home"), "photos");
}

fn a_purge_asks_on_a_terminal(server: &mut Sampan) {
    let path = path_of(server, "files");
    let (has_succeeded, screen) = on_terminal(server, "uninstall --purge", "no\n");
    assert!(
        !has_succeeded && screen.contains(path.to_str().unwrap()),
        "{screen}"
    );
    assert!(server.is_running() && path.exists());

    server.kill();
    let (has_succeeded, screen) = on_terminal(server, "uninstall --purge", "yes\n");
    assert!(has_succeeded && !server.data_dir.exists(), "{screen}");
}

#[test]
#[ignore = "runs with --long"]
fn a_claim_follows_its_earlier_data_to_another_node() {
    let cluster = Cluster::start("follow");
    let server = &cluster.server;
    wait_ready(server, "b");
    fs::write(provision(server, "files", "b").join("note"), "first").unwrap();
    assert_eq!(note(server, "files"), "first");
    let volume = volume_of(server, "files");
    cluster.kubectl("delete pvc files");
    wait_for_text("the trash", &volume, || sampan(server, "why pvc/files"));

    cluster.kubectl("cordon b");
    start_files_pod(server, "sleep 9999");
    cluster.kubectl("uncordon b");
    exec(server, "files", "printf second >/files/note").unwrap();
    wait_for_text("the event", "VolumeInTrash", || {
        server.kubectl("get events")
    });
    let read = || eventually("the Pod runs", || exec(server, "files", "cat /files/note"));
    run(&mut sampan(
        server,
        &format!("volume restore files --from-trash {volume} --yes"),
    ));
    assert_eq!(read(), "first");

    let aside = eventually("the other node sets its data aside", || {
        let mut entries = fs::read_dir(server.data_dir.join("storage/replaced"))
            .map_err(|error| error.to_string())?;
        Ok(entries.next().ok_or("none")?.unwrap().path())
    });
    assert_eq!(bring_back(server, &aside, "replaced")["node"], "a");
    assert_eq!(read(), "second");
}
