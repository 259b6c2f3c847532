//! The Compose project `shop` of release 0.8.0. Its service `db` writes to a named volume, a directory and a single file.
//!
//! They said `first` in the backup, `second` before the update from version 1 to 2, and say `third` since.

use super::node::{kubectl, sampan, start_server, unpack};
use super::updates::turn_back_clock;
use crate::support::machine::Machine;
use crate::support::{attempt, eventually, run};

/// A minute after the node was stopped.
const FROZEN_AT: &str = "2027-01-08T00:09:15Z";
const POD_UID: &str = "445c97ad-fed9-4a96-9eec-e226b534037c";

#[test]
fn a_project_with_a_single_file_is_kept_undone_and_restored() {
    let mut machine = Machine::new("shop");
    "/var/lib/sampan-project".clone_into(&mut machine.data_dir);
    unpack(&machine, "0.8.0/node.tar.gz", "/var/lib");
    let _clock = turn_back_clock(&machine, FROZEN_AT);
    let _server = start_server(&machine);
    assert_runs(&machine, "2 third third third");

    // Only the release's record has the file.
    machine.shell("rm /var/lib/shop/prod.yaml");
    run(&mut sampan(&machine, "app restore shop --files --yes"));
    run(&mut sampan(
        &machine,
        "compose --file=/var/lib/shop/prod.yaml up",
    ));
    let uid = "-n shop get pod/db-0 -o jsonpath={.metadata.uid}";
    assert_eq!(run(&mut kubectl(&machine, uid)), POD_UID);

    run(&mut sampan(&machine, "app undo shop --yes"));
    assert_runs(&machine, "1 second second second");

    run(&mut sampan(
        &machine,
        "app restore shop --at=2027-01-08T00:07:21Z --yes",
    ));
    assert_runs(&machine, "1 first first first");
}

/// Compares the image's version and the three notes.
fn assert_runs(machine: &Machine, expected: &str) {
    let read = "-n shop exec db-0 -- cat /version /state/note /data/note /count";
    let seen = eventually("the Pod runs", || attempt(&mut kubectl(machine, read)));
    assert_eq!(seen.trim().replace('\n', " "), expected);
}
