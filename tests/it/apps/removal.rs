//! `sampan app remove` of a StatefulSet that deletes its claim, on a disk that fills.

use std::fs;

use serde_json::{Value, json};

use crate::network::addons::lan::Lan;
use crate::node::outages::SmallDisk;
use crate::support::cluster::IMAGE;
use crate::support::process::Sampan;
use crate::support::{Scratch, attempt, eventually, run};

const CLAIM: &str = "/api/v1/namespaces/default/persistentvolumeclaims/data-db-0";
const SET: &str = "/apis/apps/v1/namespaces/default/statefulsets/db";
const REMOVE: &str = "sampan app remove db --yes";

#[test]
fn a_removal_never_loses_the_only_copy() {
    let scratch = Scratch::new("disk");
    let disk = SmallDisk::new(scratch.path());
    let lan = Lan::new("removal", 2).with_image();
    let storage = format!("--default-local-storage-path={}", disk.disk.display());
    let server = &lan.server(0, &[&storage]);
    deploy(server);
    let fill =
        || run(&mut server.shell(&format!("fallocate -l 240M {}/filler", disk.disk.display())));

    fill();
    assert_refused(server, REMOVE, "`sudo sampan backup setup DIRECTORY`");
    let repository = lan.scratch.path().join("repository");
    shell(
        server,
        &format!(
            "sampan backup setup {} --max-pause=5m",
            repository.display()
        ),
    )
    .unwrap();
    assert_refused(
        server,
        &format!("{REMOVE} --no-backup"),
        "leave out --no-backup",
    );
    run(&mut server.kubectl("annotate pvc data-db-0 sampan.io/backup=false"));
    assert_refused(server, REMOVE, "take the annotation");
    run(&mut server.kubectl("annotate pvc data-db-0 sampan.io/backup-"));

    // Only the snapshot from after the Pod's end has its last record.
    let said = shell(server, REMOVE).unwrap();
    assert!(
        said.contains("DELETED at once")
            && said.contains("only from a snapshot")
            && !said.contains("The trash keeps"),
        "{said}"
    );
    wait_for_an_empty_trash(server);
    fs::remove_file(disk.disk.join("filler")).unwrap();
    bring_back(server, &said);
    expect_records(server, "start stop start");

    let said = shell(server, &format!("{REMOVE} --no-backup")).unwrap();
    assert!(
        said.contains("The trash keeps data-db-0") && !said.contains("The repository keeps"),
        "{said}"
    );
    let replaced = shell(server, "sampan replaced").unwrap();
    assert!(
        replaced.contains("  sudo sampan volume restore data-db-0 "),
        "{replaced}"
    );
    bring_back(server, &said);
    expect_records(server, "start stop start stop start");

    fill();
    shell(server, &format!("{REMOVE} --no-backup --allow-data-loss")).unwrap();
    assert!(server.get(CLAIM).is_err());
    wait_for_an_empty_trash(server);

    let file = scratch.path().join("compose.yaml");
    let service = json!({"image": IMAGE, "restart": "always", "stop_grace_period": "1s", "volumes": ["data:/data"]});
    let project = json!({"name": "notes", "services": {"web": service}, "volumes": {"data": {}}});
    fs::write(&file, project.to_string()).unwrap();
    let compose = |words: &str| {
        let (file, access) = (file.display(), server.kubeconfig());
        let line = format!(
            "sampan compose --kubeconfig {} -f {file} {words}",
            access.display()
        );
        shell(server, &line)
    };
    compose("up --no-docker-check").unwrap();
    let refusal = compose("down -v").unwrap_err();
    assert!(refusal.contains("the trash cannot keep"), "{refusal}");
    let said = compose("down -v --yes").unwrap();
    assert!(
        said.contains("Volumes deleted for good") && !said.contains("brings them back"),
        "{said}"
    );
}

/// A line as under sudo, with both output streams in one.
fn shell(server: &Sampan, line: &str) -> Result<String, String> {
    let sampan = env!("CARGO_BIN_EXE_sampan");
    let mut command = server.shell(&format!(
        "exec 2>&1; sudo() {{ \"$@\"; }}; sampan() {{ {sampan} \"$@\"; }}; {line}"
    ));
    let result = attempt(
        command
            .env("SAMPAN_DATA_DIR", &server.data_dir)
            .env("SUDO_USER", "root"),
    );
    let (Ok(text) | Err(text)) = &result;
    println!("$ {line}\n{text}");
    result
}

/// The Pod writes a record when it starts, and another when it stops.
fn deploy(server: &Sampan) {
    let script = "trap 'echo stop >>/data/records; exit' TERM; echo start >>/data/records; sleep 9999 & wait";
    let container = json!({"name": "db", "image": IMAGE, "command": ["sh", "-c", script], "volumeMounts": [{"name": "data", "mountPath": "/data"}]});
    let labels = json!({"app": "db"});
    let set = json!({"apiVersion": "apps/v1", "kind": "StatefulSet", "metadata": {"name": "db"}, "spec": {
        "persistentVolumeClaimRetentionPolicy": {"whenDeleted": "Delete"},
        "selector": {"matchLabels": labels},
        "template": {"metadata": {"labels": labels}, "spec": {"containers": [container]}},
        "volumeClaimTemplates": [{"metadata": {"name": "data"}, "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Mi"}}}}],
    }});
    server.apply(&set.to_string());
    expect_records(server, "start");
}

/// Also waits until the claim would go with its StatefulSet.
fn expect_records(server: &Sampan, expected: &str) {
    let records = eventually("the Pod runs, and its set owns the claim", || {
        let (claim, set): (Value, Value) = (server.get_json(CLAIM)?, server.get_json(SET)?);
        if claim["metadata"]["ownerReferences"][0]["uid"] != set["metadata"]["uid"] {
            return Err(claim.to_string());
        }
        let text = attempt(&mut server.kubectl("exec db-0 -- cat /data/records"))?;
        text.ends_with("start\n").then(|| text.clone()).ok_or(text)
    });
    assert_eq!(records.trim().replace('\n', " "), expected);
}

fn assert_refused(server: &Sampan, line: &str, advice: &str) {
    let said = shell(server, line).unwrap_err();
    for part in [
        "nothing was changed",
        "its disk on node a is nearly full",
        advice,
    ] {
        assert!(said.contains(part), "no {part:?} in: {said}");
    }
    expect_records(server, "start");
}

fn wait_for_an_empty_trash(server: &Sampan) {
    eventually("the trash has deleted the volume", || {
        let trash = shell(server, "sampan volume trash")?;
        (!trash.contains("data-db-0")).then_some(()).ok_or(trash)
    });
}

fn bring_back(server: &Sampan, said: &str) {
    let command = said
        .lines()
        .find(|line| line.starts_with("  sudo sampan restore "));
    shell(server, &format!("echo y | {}", command.unwrap())).unwrap();
}
