#![allow(clippy::unwrap_used)]

use serde_json::json;

use super::expiry::{Removal, TrashClock, sweep};
use super::*;
use crate::local_storage::testing::{Scratch, scratch};

/// From a record of format 1.
fn trashed(scratch: &Scratch, day: u8) -> TrashedVolume {
    let stored = json!({"format": 1, "volume": format!("pvc-{day}"), "claim": "a/b", "node": "pi", "origin": scratch.path.join(format!("pvc-{day}_a_b")),
        "deleted": format!("2026-07-0{day}T00:00:00Z"), "storageClass": "local-path", "capacity": "1Gi", "template": null, "restoredTo": null});
    let entry: TrashedVolume = serde_json::from_value(stored.clone()).unwrap();
    assert_eq!(json!(entry), stored);
    fs::create_dir_all(entry.origin.join("photos")).unwrap();
    let trash = Trash::new(&scratch.path);
    assert!(trash.put(&entry).unwrap() && !trash.put(&entry).unwrap());
    entry
}

#[test]
fn the_oldest_volumes_give_way_and_no_more_than_needed() {
    let scratch = scratch("expiry");
    let (trash, [new, expired, old]) = (
        Trash::new(&scratch.path),
        [3, 1, 2].map(|day| trashed(&scratch, day)),
    );
    let time = "2026-07-08T12:00:00Z".parse().unwrap();
    let clock = |started, hours| TrashClock {
        now: time,
        started,
        elapsed: std::time::Duration::from_hours(hours),
    };
    for wrong in [clock(new.deleted, 1), clock(time, 100)] {
        assert_eq!(sweep(&trash, wrong, &|_| false), []);
    }
    let now = clock(new.deleted, 132);
    assert_eq!(
        sweep(&trash, now, &|_| false),
        [(expired, Removal::Expired)]
    );
    let removed = sweep(&trash, now, &|_| old.path().exists());
    assert_eq!(removed, [(old, Removal::Evicted)]);
    assert!(new.path().join("photos").exists());

    // A crash interrupts a deletion.
    fs::rename(trash.record(&new, KEPT), trash.record(&new, CONDEMNED)).unwrap();
    assert!(trash.restore(&new.volume, &new.origin, || Ok(())).is_err());
    sweep(&trash, now, &|_| false);
    assert!(!new.path().exists());
}

#[test]
fn a_restore_can_be_repeated_and_outlives_the_record() {
    let scratch = scratch("untrash");
    let (trash, entry, target) = (
        Trash::new(&scratch.path),
        trashed(&scratch, 1),
        scratch.path.join("pvc-9_a_b"),
    );
    trash.restore("pvc-1", &target, || Ok(())).unwrap();
    trash
        .restore("pvc-1", &target, || panic!("it is in place"))
        .unwrap();
    assert!(trash.restore("pvc-1", &scratch.path, || Ok(())).is_err());
    trash.delete(&entry).unwrap();
    assert!(target.join("photos").exists() && trash.list().is_empty());
}

#[test]
fn two_copies_of_a_volume_never_replace_each_other() {
    let scratch = scratch("twice");
    let (trash, entry) = (Trash::new(&scratch.path), trashed(&scratch, 1));
    fs::create_dir_all(entry.origin.join("newer")).unwrap();
    trash.put_back("pvc-1").unwrap();
    assert!(trash.put(&entry).unwrap());
    trash.put_back("pvc-1").unwrap();
    assert!(entry.origin.join("newer").exists() && trash.list().is_empty());
    let aside = fs::read_dir(scratch.path.join(DIRECTORY)).unwrap().next();
    assert!(aside.unwrap().unwrap().path().join("photos").exists());
}

#[test]
fn records_that_cannot_be_read_are_not_an_empty_trash() {
    let scratch = scratch("unreadable-records");
    let trash = Trash::new(&scratch.path);
    trash.check_readable().unwrap();

    fs::write(&trash.records, "").unwrap();
    assert!(trash.list().is_empty());
    let error = trash.check_readable().unwrap_err().to_string();
    assert!(error.contains("volume-trash"), "{error}");
}

#[test]
fn a_damaged_or_newer_record_is_named_and_its_data_stays() {
    let scratch = scratch("damaged-record");
    let (trash, entry) = (Trash::new(&scratch.path), trashed(&scratch, 1));
    let clock = TrashClock {
        now: Timestamp::MAX,
        started: entry.deleted,
        elapsed: std::time::Duration::MAX,
    };
    for text in [r#"{"format":1,"vol"#, "", "{}", r#"{"format":2}"#] {
        fs::write(trash.record(&entry, KEPT), text).unwrap();
        for result in [trash.check_readable(), trash.put_back("pvc-1")] {
            let error = result.unwrap_err().to_string();
            assert!(error.contains("pvc-1.json"), "{error}");
        }
        trash.put_back("pvc-2").unwrap();
        assert_eq!(sweep(&trash, clock, &|_| true), []);
        assert!(entry.path().join("photos").exists());
    }
}
