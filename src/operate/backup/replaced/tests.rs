#![allow(clippy::unwrap_used)]

use std::fs;
use std::os::unix::fs::symlink;

use sampan_data_dir::Scratch;
use sampan_data_dir::replaced::record;
use serde_json::{from_value, json};

use super::*;

const STAMP: &str = "20260701T120000Z-1a2b";

/// A server's data directory with these files, in whose names `@` stands for [`STAMP`].
fn machine(files: &str) -> (Scratch, Settings) {
    let scratch = Scratch::create(&std::env::temp_dir(), "sampan-replaced").unwrap();
    let data_dir = scratch.path.canonicalize().unwrap();
    for name in files.split_whitespace().chain(["server/db/state.db"]) {
        let path = data_dir.join(name.replace('@', STAMP));
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, "data").unwrap();
    }
    (
        scratch,
        Settings {
            data_dir,
            ..Settings::default()
        },
    )
}

fn found(settings: &Settings) -> Vec<ReplacedData> {
    let listing = Listing::take(settings, &[]);
    assert_eq!(listing.errors, BTreeSet::new());
    listing.found
}

/// Asserts why the oldest entry stays; an empty text means that it may go.
fn assert_kept(settings: &Settings, cluster: Option<&ClusterVolumes>, expected: &str) {
    let needs = Needs::observe(settings, cluster).unwrap();
    let reason = needs
        .reason_to_keep(&found(settings)[0])
        .unwrap_or_default();
    assert!(
        reason.contains(expected) && reason.is_empty() == expected.is_empty(),
        "{reason:?}, not {expected:?}"
    );
}

#[test]
fn only_our_names_are_listed_and_removed() {
    let ours = "restore-@/replaced/a server/db.replaced-17/a server/etcd.replaced-17/a server/tls.replaced-0f/a \
        server/db/state.db.damaged-17-wal storage/replaced/pvc-1_a_b-@/c/d storage/replaced/.removing-pvc-2_a_b-@/c \
        server/keys.replaced-17/a storage/replicas/rv-1.replaced-20260701-120000/image";
    let others = "restore-notes/a etcd-export-@/a server/db.replaced-17.mine/a server/db/state.db.rescued \
        storage/pvc-1_a_b/a storage/replaced/pvc-1_a_b-@.keep/a storage/replicas/rv-1/image";
    let (_scratch, settings) = machine(&format!("{ours} {others}"));
    let warning = || describe_on_disk(&settings, &settings.data_dir);
    assert!(warning().unwrap().contains("takes 1 MiB"));

    found(&settings).iter().try_for_each(remove).unwrap();
    let exists = |name: &str| settings.data_dir.join(name.replace('@', STAMP)).exists();
    assert!(!ours.split_whitespace().any(exists));
    assert!(others.split_whitespace().all(exists));
    assert_eq!(warning(), None);
}

#[test]
fn no_link_is_followed() {
    let (_scratch, settings) = machine("storage/replaced/a-@/a mine/replaced/a-@/photo");
    let path = |name: &str| settings.data_dir.join(name.replace('@', STAMP));
    for link in [
        "storage/replaced/a-@/link",
        "storage/replaced/b-@",
        "storage/.sampan-backup",
    ] {
        symlink(path("mine"), path(link)).unwrap();
    }
    let [data] = <[_; 1]>::try_from(found(&settings)).unwrap();
    assert_eq!(data.since.to_string(), "2026-07-01T12:00:00Z");
    remove(&data).unwrap();

    // A parent becomes a link between the listing and the removal.
    fs::rename(path("storage"), path("away")).unwrap();
    symlink(path("mine"), path("storage")).unwrap();
    remove(&data).unwrap_err();
    assert!(path("mine/replaced/a-@/photo").exists());
}

#[test]
fn an_unfinished_restore_or_rejoin_keeps_what_it_replaced() {
    let interrupted = "restore-@/replaced/a restore-@/backup/data/a";
    let repeated = format!("{interrupted} restore-20260702T120000Z-0000/replaced/a");
    for (files, expected) in [
        ("restore-@/replaced/a", ""),
        ("restore-@/replaced/a server/db/restored", "not started"),
        (interrupted, "interrupted"),
        (repeated.as_str(), ""),
        ("server/db.replaced-17/a server/db/raft.db", "not caught up"),
        ("server/db.replaced-17/reported server/db/raft.db", ""),
        ("storage/replaced/a-@/a", "only the cluster knows"),
    ] {
        assert_kept(&machine(files).1, None, expected);
    }

    let (_scratch, settings) = machine("restore-@/backup/data/a");
    fs::remove_dir_all(settings.server_dir()).unwrap();
    assert_kept(&settings, None, "no other store");
    let lock = fs::File::open(&found(&settings)[0].path).unwrap();
    lock.lock().unwrap();
    assert_kept(&settings, None, "is running");
}

#[test]
fn a_volume_stays_while_its_claim_may_need_it() {
    let (_scratch, settings) = machine("storage/replaced/pvc-1_a_b-@/c");
    let aside = found(&settings).remove(0).path;
    let live = settings.storage_dir().join("pvc-2_a_b");
    let claim =
        json!({"metadata": {"namespace": "a", "name": "b"}, "spec": {"volumeName": "pvc-2"}});
    let claims = [from_value(claim).unwrap()];
    for (name, key, path, expected) in [
        ("pvc-2", "other", &live, ""),
        ("pvc-2", "sampan.io/hold", &live, "waits"),
        ("pvc-2", "sampan.io/recover", &live, "waits"),
        ("pvc-3", "other", &live, "waits"),
        ("pvc-2", "other", &aside, "uses it"),
    ] {
        let volume = json!({"metadata": {"name": name, "annotations": {key: "x"}}, "spec": {"local": {"path": path}}});
        let cluster = ClusterVolumes::of(&[from_value(volume).unwrap()], &claims);
        assert_kept(&settings, Some(&cluster), expected);
    }
}

#[test]
fn format_1_is_read_and_written() {
    let (_scratch, settings) = machine("agent/a docker/replaced/_data-@/part");
    let file = settings.agent_dir().join(RECORD_FILE);
    fs::write(&file, r#"{"format":1,"directories":["/0/replaced"]}"#).unwrap();
    record(
        &settings.agent_dir(),
        Path::new(&format!("/1/replaced/a-{STAMP}/part")),
    );
    assert_eq!(
        fs::read_to_string(&file).unwrap(),
        r#"{"format":1,"directories":["/0/replaced","/1/replaced"]}"#
    );

    let directory = settings.data_dir.join("docker/replaced");
    fs::write(
        &file,
        json!({"format": 1, "directories": [directory]}).to_string(),
    )
    .unwrap();
    assert_eq!(found(&settings).len(), 1);
}

#[test]
fn a_copy_that_another_app_depends_on_stays_and_a_late_write_is_noticed() {
    let (_scratch, settings) = machine("storage/replaced/share-@/letters/a");
    let data = &found(&settings)[0];
    let mut cluster = ClusterVolumes::default();

    let file = fs::File::open(data.path.join("letters/a")).unwrap();
    assert_kept(&settings, Some(&cluster), "open");
    assert!(Size::of(data, None).was_written_later(data));
    file.set_modified(data.since.into()).unwrap();
    assert!(!Size::of(data, None).was_written_later(data));
    drop(file);

    cluster.paths.push(settings.data_dir.join("share/letters"));
    assert_kept(&settings, Some(&cluster), "another volume");
    fs::create_dir_all(&cluster.paths[0]).unwrap();
    assert_kept(&settings, Some(&cluster), "");
}
