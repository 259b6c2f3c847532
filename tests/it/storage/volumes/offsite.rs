//! The house burns down with its NAS.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use serde_json::json;

use super::home::{Home, provision, wait_for_file};
use super::{claim, destroy, wait_for_text};
use crate::support::cluster::{IMAGE, wait_ready};
use crate::support::machine::{Ended, fails};
use crate::support::process::Sampan;
use crate::support::{attempt, long, run};

/// Starts a Pod with two bind mounts, which says in `html/found` what it finds at its start.
fn start_blog(home: &Home, server: &Sampan) {
    let names = ["html", "inbox"];
    for name in names {
        fs::create_dir(home.path(name)).unwrap();
        fs::write(home.path(name).join("posts"), vec![b'.'; 10_000]).unwrap();
        let annotations = json!({"sampan.io/backup": "true", "sampan.io/node": "a"});
        let source = json!({"path": home.path(name), "type": "DirectoryOrCreate"});
        let spec = json!({"accessModes": ["ReadWriteOnce"], "capacity": {"storage": "1Ti"}, "hostPath": source});
        let metadata = json!({"name": name, "annotations": annotations});
        let volume = json!({"apiVersion": "v1", "kind": "PersistentVolume", "metadata": metadata, "spec": spec});
        server.apply(&volume.to_string());
        let mut claim = claim(name);
        claim["spec"]["storageClassName"] = json!("");
        claim["spec"]["volumeName"] = json!(name);
        server.apply(&claim.to_string());
    }
    let script =
        "ls /html >/found; mv /found /html/.new; mv /html/.new /html/found; exec sleep 9999";
    let mounts = names.map(|name| json!({"name": name, "mountPath": format!("/{name}")}));
    let volumes =
        names.map(|name| json!({"name": name, "persistentVolumeClaim": {"claimName": name}}));
    let container = json!({"name": "main", "image": IMAGE, "command": ["sh", "-c", script], "volumeMounts": mounts});
    let spec =
        json!({"terminationGracePeriodSeconds": 0, "containers": [container], "volumes": volumes});
    let pod =
        json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "blog"}, "spec": spec});
    server.apply(&pod.to_string());
    wait_for_file(home.path("html/found"));
    fs::remove_file(home.path("html/found")).unwrap();
}

/// An inbox that is lost fails only its own backup, and one that is emptied does not.
fn back_up_blog(home: &Home, server: &Sampan) {
    fs::rename(home.path("inbox"), home.path("lost")).unwrap();
    wait_for_text(
        "only the inbox fails",
        "the other volumes of its Pods are backed up",
        || home.command(server, "volume backup html"),
    );
    fs::rename(home.path("lost"), home.path("inbox")).unwrap();
    home.succeed(server, "volume backup html");
    fs::remove_file(home.path("inbox/posts")).unwrap();
    home.succeed(server, "volume backup html");
}

/// The repositories are in the directories `first` and `second`.
fn restore_from_the_second(home: &Home, first: &str, second: &str, options: &str) {
    let mut server = home.start();
    let files = provision(&server, "files", "a");
    fs::write(files.join("note"), "first").unwrap();
    run(&mut server.kubectl("create secret generic kept --from-literal=key=value"));
    let unsaved = provision(&server, "unsaved", "a");
    start_blog(home, &server);
    home.succeed(&server, &format!("backup setup {first}"));
    back_up_blog(home, &server);
    home.succeed(&server, "volume backup files");
    home.succeed(&server, &format!("backup offsite {second} {options}"));
    home.succeed(&server, "backup");
    home.succeed(&server, "backup offsite");
    let may_read = |name| {
        attempt(&mut server.kubectl(&format!(
            "auth can-i get secret/{name} -n kube-system --as=sampan:agent:volume-backup"
        )))
        .is_ok()
    };
    assert_eq!(
        ["sampan-backup", "sampan-backup-offsite"].map(may_read),
        [true, false]
    );
    if long() {
        an_interrupted_copy_keeps_its_progress(home, &server, &files);
        home.succeed(&server, "backup offsite --check");
        let said = fails(&mut home.command(&server, &format!("backup offsite {first}")));
        assert!(said.contains("name another"), "{said}");
    }

    destroy(&mut server);
    for name in ["first", "html", "inbox"] {
        fs::remove_dir_all(home.path(name)).unwrap();
    }
    run(&mut home.command(&server, &format!("restore --from {second}")));
    let server = home.start();
    assert_eq!(wait_for_file(files.join("note")), "first");
    assert_eq!(
        run(&mut server.kubectl("get secret kept -o jsonpath={.data.key}")),
        "dmFsdWU="
    );
    wait_for_text(
        "a claim without a snapshot starts empty",
        "VolumeEmpty",
        || server.kubectl("get events"),
    );
    assert!(unsaved.is_dir());
    assert_eq!(wait_for_file(home.path("html/found")), "posts\n");
    assert!(!home.path("inbox/posts").exists());
    wait_for_text(
        "the lack of a second repository is loud",
        "nodes hold its credentials",
        || home.command(&server, "status"),
    );
}

/// A copy that is killed leaves its data without an index or a snapshot.
fn an_interrupted_copy_keeps_its_progress(home: &Home, server: &Sampan, volume: &Path) {
    let list = |name| {
        fs::read_dir(home.path("second").join::<PathBuf>(name))
            .unwrap()
            .map(|entry| entry.unwrap().path())
    };
    let records = || {
        ["index", "snapshots"]
            .map(PathBuf::from)
            .into_iter()
            .flat_map(list)
    };
    let before = Vec::from_iter(records());
    fs::write(
        volume.join("photo"),
        Vec::from_iter(rand::random_iter::<u8>().take(4 << 20)),
    )
    .unwrap();
    home.succeed(server, "volume backup files");
    home.succeed(server, "backup offsite");
    records()
        .filter(|path| !before.contains(path))
        .for_each(|path| fs::remove_file(path).unwrap());
    run(&mut server.kubectl(
        r#"patch -n kube-system configmap sampan-backup -p {"data":{"offsite-unfinished":"true"}}"#,
    ));

    home.succeed(server, "backup offsite");
    let bytes: u64 = list("data".into())
        .flat_map(list)
        .map(|pack| pack.metadata().unwrap().len())
        .sum();
    assert!((4 << 20..6 << 20).contains(&bytes), "{bytes}");
}

#[test]
fn a_cluster_is_restored_from_the_second_repository_alone() {
    let home = Home::new("offsite");
    let [first, second] = ["first", "second"].map(|name| home.path(name).display().to_string());
    restore_from_the_second(&home, &first, &second, "");
}

/// OpenSSH's SFTP server runs in place of `ssh`, which would read root's own configuration.
fn sftp(home: &Home, name: &str) -> String {
    const SERVER: &str = "/usr/lib/openssh/sftp-server";
    assert!(
        Path::new(SERVER).exists(),
        "{SERVER} is missing: run tests/run --long"
    );
    fs::create_dir(home.path("bin")).unwrap();
    fs::write(home.path("bin/ssh"), format!("#!/bin/sh\nexec {SERVER}\n")).unwrap();
    fs::set_permissions(home.path("bin/ssh"), fs::Permissions::from_mode(0o755)).unwrap();
    format!(
        "sftp:me@{}:{}",
        home.machines[1].address,
        home.path(name).display()
    )
}

fn rest(home: &Home, name: &str, options: &[&str]) -> (Ended, String) {
    let address = format!("{}:8000", home.machines[1].address);
    let mut command = home.machines[1].command("rclone");
    command
        .args([
            "serve",
            "restic",
            "--quiet",
            "--config=",
            "--user=me",
            "--pass=p@ss/word",
            "--addr",
            &address,
        ])
        .args(options)
        .arg(home.path(name));
    (
        Ended(command.spawn().unwrap()),
        format!("rest:http://{address}/"),
    )
}

#[test]
#[ignore = "runs with --long"]
fn sftp_is_copied_to_an_append_only_rest_server() {
    let home = Home::new("sftp");
    let (_server, second) = rest(&home, "second", &["--append-only"]);
    restore_from_the_second(&home, &sftp(&home, "first"), &second, "--append-only");
}

#[test]
#[ignore = "runs with --long"]
fn rest_is_copied_to_sftp() {
    let home = Home::new("rest");
    let (_server, first) = rest(&home, "first", &[]);
    restore_from_the_second(&home, &first, &sftp(&home, "second"), "");
}

#[test]
#[ignore = "runs with --long"]
fn the_owner_chooses_which_server_comes_back() {
    let (home, token) = (Home::new("choose"), "--token=the-token-of-this-test");
    let mut a = home.start_on(0, &["--node-name=a", "--cluster-init", token]);
    wait_ready(&a, "a");
    let join = format!("--server=https://{}:6443", home.machines[0].address);
    let mut b = home.start_on(1, &["--node-name=b", &join, token]);
    wait_ready(&a, "b");
    let note = provision(&a, "files", "b").join("note");
    fs::write(&note, "first").unwrap();
    let repository = home.path("first").display().to_string();
    home.succeed(&a, &format!("backup setup {repository}"));
    home.succeed(&a, "volume backup");
    destroy(&mut b);
    destroy(&mut a);

    let restore = |name| {
        home.command(
            &b,
            &format!("restore --from {repository} --as-server {name}"),
        )
    };
    let said = fails(&mut restore("c"));
    assert!(said.contains("no server c, only a, b"), "{said}");
    run(&mut restore("b"));
    let _restored = home.start_on(1, &[]);
    assert_eq!(wait_for_file(note), "first");
}
