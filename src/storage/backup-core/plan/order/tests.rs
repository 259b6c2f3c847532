#![allow(clippy::unwrap_used)]

use jiff::Timestamp;
use sampan_types::backup::Consistency;
use sampan_types::keys;

use super::*;
use crate::plan::history;
use crate::plan::selection::Selection;
use crate::plan::source::Source;
use crate::plan::wiped::Remains;
use crate::snapshot::CLUSTER;
use crate::tests::volume;

/// Snapshots, each as its lineage and its number.
type History<'a> = &'a [(&'a str, u64)];

const VOLUME: &str = "pvc-photos";
const CLAIM: &str = "home/photos";

fn at(lineage: &str, sequence: u64) -> DirectoryPosition {
    DirectoryPosition {
        lineage: lineage.to_owned(),
        sequence,
        behind: String::new(),
    }
}

/// The repository as `cluster` sees it. Each snapshot is given as its lineage and its number, which is also its ID and its run.
/// Their dates run backwards.
fn repository(cluster: &str, snapshots: &[(&str, u64)]) -> Copies {
    let mut all: Vec<Snapshot> = Vec::new();
    for (lineage, sequence) in snapshots {
        all.push(Snapshot {
            id: sequence.to_string(),
            run: sequence.to_string(),
            host: CLAIM.to_owned(),
            volume: VOLUME.to_owned(),
            node: "pi".to_owned(),
            cluster: (*lineage).to_owned(),
            time: Timestamp::from_second(1000 - sequence.cast_signed()).unwrap(),
            consistency: Consistency::Frozen,
            is_tracked: true,
            order: history::next(&all, lineage, *sequence),
            ..Snapshot::default()
        });
        history::sort(&mut all);
    }
    Copies {
        snapshots: all,
        cluster: cluster.to_owned(),
        ..Copies::default()
    }
}

fn newer(copies: &Copies, position: Option<DirectoryPosition>) -> String {
    let newer = copies.newer_than(&volume("photos"), position.as_ref());
    newer.map(|newer| newer.run).unwrap_or_default()
}

fn orphan(node: &str, position: Option<DirectoryPosition>) -> UnusedVolume {
    UnusedVolume {
        id: format!("unclaimed-{node}"),
        claim: CLAIM.to_owned(),
        volume: VOLUME.to_owned(),
        path: "/storage/pvc-photos_home_photos".into(),
        reason: Reason::Orphaned,
        since: Timestamp::MAX,
        to_claim: None,
        position,
        node: node.to_owned(),
    }
}

fn name(source: &Source) -> String {
    match source {
        Source::Snapshot(snapshot, _) => snapshot.id.clone(),
        Source::Trash(entry) => entry.volume.clone(),
        Source::BeforeUpdate(id) => id.clone(),
        Source::Empty(_) => "empty".to_owned(),
    }
}

/// What a restore proposes, and then the copies that it asks about.
fn choice(copies: &Copies, present: Option<&Volume>) -> String {
    let claim = volume("photos").claim;
    let source = copies.choose_for(&claim, &Selection::default(), present);
    let source = source.unwrap();
    let rivals = copies.rivals_of(&claim, &source).into_iter();
    let all = [source].into_iter().chain(rivals.filter_map(Source::of));
    Vec::from_iter(all.map(|source| name(&source))).join(" or ")
}

#[test]
fn a_directory_is_behind_a_snapshot_that_it_has_not_seen() {
    let restored = [("a", 10), ("a/b", 20)];
    let twins = [("a", 10), ("a/b", 20), ("a", 30)];
    #[rustfmt::skip]
    let cases: [(&str, History, _, &str); 14] = [
        ("a", &[], None, ""),
        ("a", &[("a", 10), ("a", 20)], Some(at("a", 20)), ""),
        ("a", &[("a", 10), ("a", 20)], Some(at("a", 10)), "20"),
        // The image is from before the first record.
        ("a", &[("a", 10)], None, "10"),
        ("a/b", &[("a", 10)], Some(at("a", 10)), ""),
        ("a/b/c", &restored, Some(at("a", 10)), "20"),
        // The first machine starts its old service again.
        ("a", &restored, Some(at("a", 10)), "20"),
        // Its card is also from before its last snapshot.
        ("a", &restored, Some(at("a", 5)), "20"),
        ("a", &twins, Some(at("a", 5)), "30"),
        // Both run, and each has gone on by itself.
        ("a", &twins, Some(at("a", 30)), ""),
        ("a/b", &twins, Some(at("a/b", 20)), ""),
        // The owner has restored the other one of the two.
        ("a/b/c", &twins, Some(at("a", 30)), "20"),
        ("a/c", &twins, Some(at("a/b", 20)), "30"),
        ("a/c", &restored, Some(at("a/b", 20)), ""),
    ];
    for (cluster, snapshots, position, expected) in cases {
        let copies = repository(cluster, snapshots);
        assert_eq!(
            newer(&copies, position.clone()),
            expected,
            "{cluster} {snapshots:?} {position:?}"
        );
    }
}

#[test]
fn a_volume_of_an_earlier_release_raises_no_alarm() {
    for node in ["pi", "former"] {
        let mut copies = repository("a/b", &[("", 1), ("a", 10), ("a/b", 20), ("a/b/twin", 30)]);
        for snapshot in &mut copies.snapshots {
            snapshot.is_tracked = false;
            node.clone_into(&mut snapshot.node);
        }
        assert_eq!(newer(&copies, None), "");
    }

    // The node has run an earlier release for a while.
    let mut copies = repository("a", &[("a", 10), ("a", 20)]);
    copies.snapshots[1].is_tracked = false;
    assert_eq!(newer(&copies, Some(at("a", 10))), "");

    // The name of a static volume now stands for another directory.
    let mut copies = repository("a", &[("a", 10)]);
    copies.snapshots[0].static_uid = "former".to_owned();
    assert_eq!(newer(&copies, None), "");
}

#[test]
fn a_failover_from_a_node_of_an_earlier_release_raises_no_alarm() {
    let mut copies = repository("a", &[("a", 10), ("a", 20)]);
    copies.snapshots[1].is_tracked = false;
    copies.snapshots[1].node = "former".to_owned();
    let position = at("a", 10);
    assert_eq!(newer(&copies, Some(position.clone())), "20");

    let path = sampan_replication::host::data_path("replicated-1");
    let annotations = serde_json::json!({sampan_volumes::local_storage::PROVISIONED_BY: keys::REPLICATED_PROVISIONER});
    let object = serde_json::json!({"metadata": {"annotations": annotations}, "spec": {"local": {"path": path}}});
    let mut replicated = volume("photos");
    replicated.object = serde_json::from_value(object).unwrap();
    assert_eq!(copies.newer_than(&replicated, Some(&position)), None);
}

#[test]
fn a_volume_stays_on_its_branch_until_the_owner_chooses() {
    let mut copies = repository("a", &[("a", 10), ("a", 20), ("a", 30), ("a", 40)]);
    for snapshot in &mut copies.snapshots[2..] {
        snapshot.behind = "20".to_owned();
    }
    let position = copies.snapshots[3].directory_position();
    assert_eq!(newer(&copies, Some(position)), "20");
    assert_eq!(
        Vec::from_iter(contested(&copies.snapshots, "a")),
        ["10", "20"]
    );
    assert_eq!(choice(&copies, Some(&volume("photos"))), "20 or 40");
    assert_eq!(choice(&copies, None), "40 or 20");

    assert_eq!(newer(&copies, Some(at("a", 41))), "");
    copies.snapshots[3].behind.clear();
    assert!(contested(&copies.snapshots, "a").is_empty());
    assert_eq!(choice(&copies, Some(&volume("photos"))), "40");
}

#[test]
fn a_card_from_before_a_restore_of_the_cluster_gets_what_that_has_written() {
    let mut copies = repository("a", &[("a", 10), ("a/b", 20), ("a", 30)]);
    let own_branch = copies
        .snapshots
        .iter_mut()
        .find(|snapshot| snapshot.id == "30");
    own_branch.unwrap().behind = "20".to_owned();
    assert_eq!(choice(&copies, Some(&volume("photos"))), "20 or 30");
}

#[test]
fn a_restore_takes_the_newest_copy_and_asks_where_there_is_none() {
    let stale = || orphan("old", Some(at("a", 10)));
    let fresh = || orphan("pi", Some(at("a", 20)));
    for (unclaimed, trashed, expected) in [
        (stale(), None, "20"),
        (stale(), Some(Some(at("a", 20))), VOLUME),
        (fresh(), None, "unclaimed-pi"),
        (fresh(), Some(Some(at("a", 21))), VOLUME),
        (orphan("old", None), None, "20 or unclaimed-old"),
        (stale(), Some(None), "20 or pvc-photos"),
        (stale(), Some(Some(at("a", 11))), "20 or pvc-photos"),
        (
            orphan("twin", Some(at("b", 30))),
            None,
            "20 or unclaimed-twin",
        ),
    ] {
        let mut copies = repository("a", &[("a", 10), ("a", 20)]);
        copies.unclaimed.push(unclaimed);
        copies.trash.extend(trashed.map(|position| TrashedVolume {
            volume: VOLUME.to_owned(),
            claim: CLAIM.to_owned(),
            position,
            ..TrashedVolume::default()
        }));
        assert_eq!(choice(&copies, None), expected);
        let of_namespace = copies.choose_volume(&volume("photos").claim, VOLUME);
        assert!(
            expected.starts_with(&name(&of_namespace.unwrap())),
            "{expected}"
        );
    }

    let twins = repository("a", &[("a", 10), ("a/b", 20), ("a", 30)]);
    assert_eq!(choice(&twins, None), "30 or 20");
}

#[test]
fn a_directory_that_is_out_of_reach_is_named_and_a_replaced_one_is_not() {
    let mut copies = repository("a", &[("a", 10)]);
    copies.unclaimed = vec![
        orphan("other", Some(at("a", 11))),
        UnusedVolume {
            reason: Reason::Replaced,
            ..orphan("pi", None)
        },
    ];
    assert_eq!(
        choice(&copies, Some(&volume("photos"))),
        "10 or unclaimed-other"
    );
}

#[test]
fn a_lost_claim_without_backups_gets_its_own_directory() {
    let copies = Copies {
        snapshots: vec![Snapshot {
            host: CLUSTER.to_owned(),
            ..Snapshot::default()
        }],
        unclaimed: vec![orphan("pi", None)],
        ..Copies::default()
    };
    let chosen = |name| copies.choose_volume(&volume("photos").claim, name);
    assert_eq!(name(&chosen(VOLUME).unwrap()), "unclaimed-pi");
    assert!(chosen("pvc-other").is_none());
}

#[test]
fn a_standby_is_older_than_a_snapshot_from_after_it_fell_behind() {
    let copies = repository("a", &[("a", 10), ("a", 20)]);
    let last = DataCopy::Snapshot(&copies.snapshots[1]);
    for (lag, expected) in [
        (Lag::None, Some(Ordering::Greater)),
        (Lag::Since(21), Some(Ordering::Greater)),
        (Lag::Since(15), Some(Ordering::Less)),
        (Lag::Unknown, None),
    ] {
        assert_eq!(
            copies.compare(DataCopy::Replica(VOLUME, lag), last),
            expected
        );
    }
}

/// The volume of a project's directory, whose PersistentVolume is newer than all snapshots.
fn bind_mount() -> Volume {
    let mut volume = volume("photos");
    volume.is_static = true;
    volume.object.metadata.uid = Some("new".to_owned());
    volume.object.metadata.labels =
        Some([(keys::COMPOSE_PROJECT.to_owned(), "home".to_owned())].into());
    volume
}

#[test]
fn a_projects_directory_finds_the_snapshots_of_its_earlier_volume() {
    for (bytes, position, is_empty, expected) in [
        (100, Some(at("a", 20)), false, ""),
        // A move has left it behind.
        (100, Some(at("a", 10)), false, "20"),
        // It was wiped, and its record has stayed.
        (100, Some(at("a", 20)), true, "20"),
        (100, None, true, "20"),
        (0, None, true, ""),
    ] {
        let mut copies = repository("a", &[("a", 10), ("a", 20)]);
        for snapshot in &mut copies.snapshots {
            snapshot.static_uid = "former".to_owned();
            snapshot.bytes = bytes;
        }
        let missed = copies.missed_by_start(&bind_mount(), position.as_ref(), is_empty);
        let run = missed.map(|missed| missed.run).unwrap_or_default();
        assert_eq!(run, expected, "{bytes} {position:?} {is_empty}");
    }
}

#[test]
fn the_backup_of_a_wiped_directory_is_not_the_newest_data() {
    for (saved, remains, sequence, failures, is_missed) in [
        (100, Remains::Nothing(0), 20, 0, true),
        (100, Remains::Nothing(60), 20, 0, true),
        (100, Remains::NewFiles(49), 20, 0, true),
        (100, Remains::NewFiles(99), 20, 0, false),
        (100, Remains::Checkout(99), 20, 0, true),
        (100, Remains::Checkout(100), 20, 0, false),
        (100, Remains::Data, 20, 0, false),
        // It has never had more than its `.gitignore`.
        (14, Remains::Nothing(14), 20, 0, false),
        // An undo has emptied it.
        (100, Remains::Nothing(0), 21, 0, false),
        (100, Remains::Nothing(0), 21, 1, true),
    ] {
        let mut copies = repository("a", &[("a", 10), ("a", 20)]);
        copies.snapshots[1].bytes = saved;
        let mut project = bind_mount();
        let status = format!(r#"{{"failures":{failures}}}"#);
        project.object.metadata.annotations =
            Some([(keys::BACKUP_STATUS.to_owned(), status)].into());
        let missed = |volume: &Volume| {
            let missed = copies.missed_by_backup(volume, Some(&at("a", sequence)), remains);
            missed.map(|missed| missed.run)
        };
        let expected = is_missed.then(|| "20".to_owned());
        assert_eq!(missed(&project), expected, "{remains:?} {sequence}");
        assert_eq!(missed(&volume("photos")), None);
    }
}

#[test]
fn a_restore_after_a_fresh_start_names_both_lines() {
    let mut copies = repository("a", &[("a", 10), ("a", 20)]);
    copies.snapshots[0].static_uid = "former".to_owned();
    copies.snapshots[1].static_uid = "new".to_owned();
    copies.snapshots[1].behind = "10".to_owned();
    let volume = bind_mount();
    assert_eq!(choice(&copies, Some(&volume)), "10 or 20");

    // The owner has chosen the fresh data.
    copies.snapshots[1].behind.clear();
    assert_eq!(choice(&copies, Some(&volume)), "20");
    let chosen = Source::whole(copies.snapshots[1].clone());
    let others = copies.alternatives(&volume.claim, Some(&chosen));
    assert!(
        matches!(&others[..], [line] if line.ends_with("--snapshot 10")),
        "{others:?}"
    );
}
