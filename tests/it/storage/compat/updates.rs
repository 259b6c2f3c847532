//! The Deployment `diary` of release 0.5.0. It was updated from version 1 to 2, undone, and updated to 3, and added a word to its
//! note at each stage.

use k8s_openapi::jiff::Timestamp;

use super::node::{kubectl, sampan};
use crate::support::clock::Clock;
use crate::support::machine::Machine;
use crate::support::{attempt, eventually, run};

/// A minute after the node was stopped.
pub(super) const FROZEN_AT: &str = "2027-01-02T14:16:00Z";
/// The update to version 2.
const FIRST_UPDATE: &str = "ece2c66e";
/// From before that update, its undo, and the update to version 3.
const SNAPSHOTS: [&str; 3] = ["b1460d9c", "c83dce6d", "5bb9d286"];

/// Gives the machine a clock that shows the time of the updates, because their snapshots expire after 30 days.
pub(super) fn turn_back_clock(machine: &Machine, time: &str) -> Clock {
    let clock = Clock::new();
    clock.set_offset(Timestamp::now().duration_until(time.parse().unwrap()));
    use_clock(machine, &clock);
    clock
}

pub(super) fn use_clock(machine: &Machine, clock: &Clock) {
    let library = clock.library();
    machine.shell(&format!("echo {} >/etc/ld.so.preload", library.display()));
}

/// Compares the image's version and the words of the note.
fn assert_runs(machine: &Machine, expected: &str) {
    let read = "exec deployment/diary -- cat /version /diary/note";
    let seen = eventually("the Pod runs", || attempt(&mut kubectl(machine, read)));
    assert_eq!(seen.trim().replace('\n', " "), expected);
}

/// The release's undo has set data aside, which `sampan status` reports until it is removed.
pub(super) fn the_replaced_data_can_be_removed(machine: &Machine) {
    let list = run(&mut sampan(machine, "replaced"));
    assert!(list.contains("_default_diary-"), "{list}");
    run(&mut sampan(machine, "replaced --remove --yes"));
}

pub(super) fn can_be_undone(machine: &Machine) {
    assert_runs(machine, "3 first second third");
    let list = run(&mut sampan(machine, "volume snapshots diary"));
    for id in SNAPSHOTS {
        let is_marked = |line: &str| line.starts_with(id) && line.contains("pre-update");
        assert!(list.lines().any(is_marked), "{id}: {list}");
    }

    let undo = "undo deployment/diary --yes";
    run(&mut sampan(machine, undo));
    assert_runs(machine, "1 first second");

    // Without the node's copy, the data has to come from the repository.
    let copies = format!("{}/storage/.sampan-backup", machine.data_dir);
    machine.shell(&format!("rm -r {copies}/update-{FIRST_UPDATE}*"));
    let undo_first = format!("{undo} --before={FIRST_UPDATE}");
    run(&mut sampan(machine, &undo_first));
    assert_runs(machine, "1 first");
}
