//! Restores after something else has gone wrong: a deleted claim, a failed backup, a damaged repository.

use std::fs;
use std::os::unix::fs::{FileExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use serde_json::json;

use super::{claim, json_of, path_of, restic, sampan, set_up, succeed, wait_for_text};
use crate::support::cluster::{IMAGE, wait_ready};
use crate::support::machine::fails;
use crate::support::process::{ANY_DISK, Sampan};
use crate::support::{Scratch, eventually, image, netns, run};

/// Root can read any file, so this stands in for a dying disk: restic stores a snapshot without the file, and exits with 3. The
/// node then cannot retract that snapshot either.
const FAILING_RESTIC: &str = r#"#!/bin/sh
PATH=${PATH#*:}
case " $* " in *" tag "*) exit 0 ;; esac
[ -e data/unreadable ] || exec restic "$@"
restic "$@" --exclude=note
exit 3
"#;

/// Gives the snapshots of the cluster new IDs just before they are first read, as a node does with those of a failed attempt.
const RETAGGING_RESTIC: &str = r#"#!/bin/sh -e
PATH=${PATH#*:}
case " $* " in *" snapshots --json "*) [ -e "$0.done" ] || { : >"$0.done"; restic tag --no-cache --host=cluster --add=retagged >/dev/null; } ;; esac
exec restic "$@"
"#;

/// Returns a `PATH` on which `script` is restic.
fn wrap_restic(directory: &Path, script: &str) -> String {
    let wrapper = directory.join("restic");
    fs::write(&wrapper, script).unwrap();
    fs::set_permissions(wrapper, fs::Permissions::from_mode(0o755)).unwrap();
    format!("{}:{}", directory.display(), std::env::var("PATH").unwrap())
}

#[test]
fn accidents_lose_no_data() {
    let (scratch, [machine, _peer]) = (Scratch::new("vacc"), netns::pair());
    let (directory, repository) = (scratch.path().join("a"), scratch.path().join("repository"));
    image::write(&directory.join("d/agent/images/web.tar"), &[IMAGE]);
    let path = wrap_restic(scratch.path(), FAILING_RESTIC);
    let options = [
        "--node-name=a".to_owned(),
        ANY_DISK.to_owned(),
        format!("--node-ip={}", machine.address),
        format!(
            "--write-kubeconfig={}",
            directory.join("kubeconfig").display()
        ),
    ];
    let server = &Sampan::start_with(
        "server",
        &directory,
        Some(&machine),
        &options,
        &[("PATH".to_owned(), path)],
    );
    wait_ready(server, "a");

    the_trash_needs_no_repository(server);
    replaced_data_goes_only_when_asked(server);
    white_space_is_no_part_of_a_passphrase(server);
    let password = set_up(server, &repository);
    let snapshot = a_failed_backup_is_not_restored(server);
    a_terminating_claim_keeps_its_pod(server);
    a_snapshot_brings_the_labels_back(server, &snapshot);
    succeed(server, "volume backup");
    succeed(server, &format!("backup rehearse {password}"));
    a_snapshot_that_is_replaced_during_a_listing_is_no_damage(server, &repository);
    a_damaged_index_fails_the_check(server, &repository);
    a_damaged_pack_withholds_only_its_file(server, &repository);
}

#[test]
fn a_restore_of_the_cluster_takes_its_volumes_out_of_the_trash() {
    let (scratch, [machine, _peer]) = (Scratch::new("untrash"), netns::pair());
    let options = [
        "--node-name=a".to_owned(),
        ANY_DISK.to_owned(),
        format!("--node-ip={}", machine.address),
        format!("--write-kubeconfig={}/kubeconfig", scratch.path().display()),
    ];
    let start = || Sampan::start("server", scratch.path(), Some(&machine), &options);
    let mut server = start();
    wait_ready(&server, "a");
    let note = provision(&server, "files").join("note");
    fs::write(&note, "first").unwrap();
    let backup = scratch.path().join("backup").display().to_string();
    succeed(&server, &format!("backup -o {backup}"));

    run(&mut server.kubectl("delete pvc files"));
    let read = || fs::read_to_string(&note).map_err(|error| error.to_string());
    eventually("the volume is reclaimed", || {
        read().err().ok_or(String::new())
    });
    server.terminate();

    succeed(
        &server,
        &format!("restore --skip-config --no-start {backup}"),
    );
    let _restored = start();
    assert_eq!(eventually("the volume is back", read), "first");
}

/// Returns the directory of a new claim that has a label and an annotation.
fn provision(server: &Sampan, name: &str) -> PathBuf {
    let mut claim = claim(name);
    claim["metadata"]["labels"] = json!({"owner": "Helm"});
    claim["metadata"]["annotations"] =
        json!({"release": "a, b", "volume.kubernetes.io/selected-node": "a"});
    server.apply(&claim.to_string());
    bound_path(server, name)
}

fn bound_path(server: &Sampan, name: &str) -> PathBuf {
    wait_for_text(
        "the claim is bound, with its metadata",
        "Bound/Helm/a, b",
        || {
            server.kubectl(&format!("get pvc {name} -o jsonpath={{.status.phase}}/{{.metadata.labels.owner}}/{{.metadata.annotations.release}}"))
        },
    );
    path_of(server, name)
}

fn note(server: &Sampan) -> String {
    fs::read_to_string(bound_path(server, "files").join("note")).unwrap()
}

fn the_trash_needs_no_repository(server: &Sampan) {
    fs::write(provision(server, "files").join("note"), "first").unwrap();
    run(&mut server.kubectl("delete pvc files"));
    let said = fails(&mut sampan(server, "volume restore files --to-claim peek"));
    assert!(said.contains("would move the data in the trash"), "{said}");
    succeed(server, "volume restore files");
    assert_eq!(note(server), "first");

    // GitOps creates the claim again, empty.
    provision(server, "other");
    run(&mut server.kubectl("delete pvc files other"));
    provision(server, "files");
    succeed(server, "volume restore files --yes");
    assert_eq!(note(server), "first");

    let trashed = json_of(server, "volume trash other");
    let path = Path::new(trashed[0]["path"].as_str().unwrap());
    fails(&mut sampan(server, "volume trash --empty"));
    assert!(path.exists());
    succeed(server, "volume trash other --empty --yes");
    assert!(!path.exists());
    assert_eq!(json_of(server, "volume trash"), json!([]));
}

fn replaced_data_goes_only_when_asked(server: &Sampan) {
    let directory = server.data_dir.join("storage/replaced");
    let aside = directory
        .read_dir()
        .unwrap()
        .next()
        .unwrap()
        .unwrap()
        .path();
    let refuses = |arguments: &str, expected: &str| {
        let said = fails(&mut sampan(
            server,
            &format!("replaced --remove {arguments}"),
        ));
        assert!(said.contains(expected) && aside.exists(), "{said}");
    };
    assert!(succeed(server, "replaced").contains(aside.to_str().unwrap()));
    refuses(aside.to_str().unwrap(), "add --yes");
    refuses(
        &format!("--yes {}", path_of(server, "files").display()),
        "is not in the list",
    );
    let volume = run(&mut server.kubectl("get pvc files -o jsonpath={.spec.volumeName}"));
    run(&mut server.kubectl(&format!("annotate pv {volume} sampan.io/hold=restore")));
    refuses("--yes", "still needed");
    run(&mut server.kubectl(&format!("annotate pv {volume} sampan.io/hold-")));

    succeed(server, "replaced --remove --yes");
    assert_eq!(directory.read_dir().unwrap().count(), 0);
    assert_eq!(note(server), "first");
    eventually("the node no longer offers it", || {
        let listed = json_of(server, "volume unclaimed");
        (listed == json!([]))
            .then_some(())
            .ok_or(listed.to_string())
    });
}

fn white_space_is_no_part_of_a_passphrase(server: &Sampan) {
    let [backup, passphrase] =
        ["backup", "passphrase"].map(|name| server.data_dir.with_file_name(name));
    let arguments = format!(
        "{} --passphrase-file {}",
        backup.display(),
        passphrase.display()
    );
    fs::write(&passphrase, "two words \n").unwrap();
    succeed(server, &format!("backup -o {arguments}"));
    fs::write(&passphrase, "two words\r").unwrap();
    run(&mut server.shell(&format!(
        "{} backup verify {arguments}",
        env!("CARGO_BIN_EXE_sampan")
    )));
}

/// Returns the ID of the good snapshot.
fn a_failed_backup_is_not_restored(server: &Sampan) -> String {
    let path = path_of(server, "files");
    fs::write(
        path.join("photo"),
        Vec::from_iter((0..1 << 20).map(|_| rand::random::<u8>())),
    )
    .unwrap();
    fs::create_dir(path.join("album")).unwrap();
    fs::write(path.join("album/a, [1]*"), "odd").unwrap();
    let good = json_of(server, "volume backup files");
    fs::write(path.join("unreadable"), "").unwrap();
    wait_for_text("the backup fails", "could not read all files", || {
        sampan(server, "volume backup files")
    });

    // The claim without a snapshot fails the command, but not the other's restore.
    let said = fails(&mut sampan(server, "volume restore files absent --yes"));
    assert!(
        said.contains("is incomplete, and is skipped")
            && said.contains("no snapshot of claim default/absent"),
        "{said}"
    );
    assert!(note(server) == "first" && !path.join("unreadable").exists());
    assert_eq!(
        json_of(server, "volume list files")[0]["backup"]["failures"],
        0,
        "a snapshot follows"
    );
    good[0]["id"].as_str().unwrap().to_owned()
}

fn a_terminating_claim_keeps_its_pod(server: &Sampan) {
    provision(server, "other");
    let volumes = json!([
        {"name": "a", "persistentVolumeClaim": {"claimName": "files"}},
        {"name": "b", "persistentVolumeClaim": {"claimName": "other"}},
        {"name": "c", "hostPath": {"path": server.data_dir.with_file_name("photos"), "type": "DirectoryOrCreate"}},
    ]);
    let container =
        json!({"name": "main", "image": IMAGE, "volumeMounts": [{"name": "c", "mountPath": "/c"}]});
    let spec = json!({"nodeName": "a", "terminationGracePeriodSeconds": 0, "containers": [container], "volumes": volumes});
    server.apply(
        &json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "album"}, "spec": spec})
            .to_string(),
    );
    wait_for_text("the hostPath is named", "photos on node a", || {
        sampan(server, "status")
    });

    let uid = || run(&mut server.kubectl("get pod album -o jsonpath={.metadata.uid}"));
    let before = uid();
    for name in ["other", "files"] {
        run(&mut server.kubectl(&format!("delete pvc {name} --wait=false")));
        wait_for_text(
            "the refusal",
            &format!("claim {name} is being deleted"),
            || sampan(server, "volume restore files --yes"),
        );
    }
    assert_eq!(uid(), before);
}

fn a_snapshot_brings_the_labels_back(server: &Sampan, snapshot: &str) {
    run(&mut server.kubectl("annotate storageclass local-path sampan.io/trash=false"));
    run(&mut server.kubectl("delete pod/album pvc/files pvc/other --ignore-not-found"));
    assert_eq!(json_of(server, "volume trash files other"), json!([]));
    succeed(
        server,
        &format!("volume restore files --snapshot {snapshot}"),
    );
    assert_eq!(note(server), "first");
}

/// Doing it again repairs the file.
fn flip_a_byte(path: &Path) {
    let content = fs::read(path).unwrap();
    let (file, middle) = (
        fs::File::options().write(true).open(path).unwrap(),
        content.len() / 2,
    );
    file.write_all_at(&[!content[middle]], middle as u64)
        .unwrap();
}

fn files_in(directory: PathBuf) -> impl Iterator<Item = PathBuf> {
    fs::read_dir(directory)
        .unwrap()
        .map(|entry| entry.unwrap().path())
}

fn a_snapshot_that_is_replaced_during_a_listing_is_no_damage(server: &Sampan, repository: &Path) {
    let scratch = Scratch::new("retag");
    let path = wrap_restic(scratch.path(), RETAGGING_RESTIC);
    run(sampan(server, "backup prune").env("PATH", path));
    let stored = run(restic(repository).args(["snapshots", "--json", "--no-lock"]));
    assert!(stored.contains("retagged"), "{stored}");
}

fn a_damaged_index_fails_the_check(server: &Sampan, repository: &Path) {
    succeed(server, "backup check");
    // The oldest is certain to be in the cache.
    let index = files_in(repository.join("index"))
        .min_by_key(|path| path.metadata().unwrap().modified().unwrap())
        .unwrap();
    flip_a_byte(&index);
    let said = fails(&mut sampan(server, "backup check"));
    assert!(said.contains("restic failed"), "{said}");
    flip_a_byte(&index);
    let said = fails(&mut sampan(server, "backup check --quick"));
    assert!(said.contains("after a repair"), "{said}");
}

fn a_damaged_pack_withholds_only_its_file(server: &Sampan, repository: &Path) {
    let packs = files_in(repository.join("data")).flat_map(files_in);
    flip_a_byte(
        &packs
            .max_by_key(|path| path.metadata().map_or(0, |found| found.len()))
            .unwrap(),
    );
    wait_for_text(
        "the rehearsal fails",
        "1 of 2 backups cannot be restored",
        || sampan(server, "backup rehearse"),
    );
    wait_for_text("the restore fails", "restores the rest", || {
        sampan(server, "volume restore files --yes")
    });

    let path = path_of(server, "files");
    fs::write(path.join("note"), "second").unwrap();
    fs::write(path.join("album/a, [1]*"), "spoilt").unwrap();
    let restored = json_of(
        server,
        "volume restore files --yes --partial --path '/album/a, [1]*'",
    );
    let replaced = restored[0]["replaced"]
        .as_str()
        .unwrap()
        .strip_prefix("a:")
        .unwrap();
    assert_eq!(fs::read_to_string(replaced).unwrap(), "spoilt");
    assert_eq!(
        fs::read_to_string(path.join("album/a, [1]*")).unwrap(),
        "odd"
    );
    assert_eq!(note(server), "second");

    // A new snapshot would hide the other lost files from the next restore.
    let snapshots = json_of(server, "volume snapshots files");
    succeed(server, "volume restore files --yes --path note");
    assert_eq!(note(server), "first");
    assert_eq!(json_of(server, "volume snapshots files"), snapshots);
    fs::write(path.join("note"), "second").unwrap();

    let restored = json_of(server, "volume restore files --yes --partial");
    assert_eq!(restored[0]["damage"]["files"], json!(["photo"]));
    assert_eq!(note(server), "first");
}
