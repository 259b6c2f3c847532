//! The apps of release 0.6.0. Each was updated from version 1 to 2, and added a word to its note at each stage.
//!
//! | app | what followed the update | version and note |
//! |---|---|---|
//! | `shop` | nothing. Only `web` was updated, and only `db` has a volume | 2, `first second` |
//! | `diary` | an undo, which set `first second` aside | 1, `first third` |
//! | `ledger` | after the last backup, an undo that was interrupted between the data and the image | 2, `first`, held |

use std::process::Command;

use super::frozen;
use super::node::{kubectl, sampan};
use crate::support::machine::Machine;
use crate::support::{attempt, eventually, output, run};

/// A minute after the node was stopped.
pub(super) const FROZEN_AT: &str = "2027-01-03T11:28:00Z";
/// The claims, each with its snapshot from before the update.
const SNAPSHOTS: [(&str, &str); 3] = [
    ("orders", "fe55bef6"),
    ("diary", "ebd65158"),
    ("ledger", "70b88349"),
];

/// Gives a new machine the apps' images, which no repository holds.
pub(super) fn unpack_images(machine: &Machine) {
    let mut tar = machine.command("tar");
    tar.args(["-C", &machine.data_dir, "-xzf"]);
    run(tar.arg(frozen("0.6.0/node.tar.gz")).arg("./agent/images"));
}

/// Compares the first response, because no version may start on another's data.
fn assert_reads(machine: &Machine, deployment: &str, files: &str, expected: &str) {
    let read = format!("exec deployment/{deployment} -- cat {files}");
    let seen = eventually("the Pod runs", || attempt(&mut kubectl(machine, &read)));
    assert_eq!(seen.trim().replace('\n', " "), expected, "{deployment}");
}

/// For an app whose Deployment and claim have its name.
fn assert_runs(machine: &Machine, app: &str, expected: &str) {
    assert_reads(machine, app, &format!("/version /{app}/note"), expected);
}

fn assert_shop_runs(machine: &Machine, version: &str, note: &str) {
    assert_reads(machine, "web", "/version", version);
    assert_reads(machine, "db", "/orders/note", note);
}

fn printed(command: &mut Command) -> String {
    let ended = output(command);
    String::from_utf8_lossy(&[ended.stdout, ended.stderr].concat()).into_owned()
}

fn assert_snapshots_are_listed(machine: &Machine) {
    for (claim, id) in SNAPSHOTS {
        let list = run(&mut sampan(machine, &format!("volume snapshots {claim}")));
        let is_marked = |line: &str| line.starts_with(id) && line.contains("pre-update");
        assert!(list.lines().any(is_marked), "{id}: {list}");
    }
}

/// Version 2 must not start on the data of version 1, and the command that the Pod's event names finishes the undo.
pub(super) fn the_interrupted_undo_is_finished(machine: &Machine) {
    assert_runs(machine, "diary", "1 first third");
    let why = printed(&mut sampan(machine, "why ledger"));
    assert!(why.contains("sampan app undo"), "{why}");
    let get = "get pods -l app=ledger -o jsonpath={.items[*].status.phase}";
    assert_eq!(run(&mut kubectl(machine, get)), "Pending");

    run(&mut sampan(machine, "app undo ledger --yes"));
    assert_runs(machine, "ledger", "1 first");
}

/// Uses the node's records and copies.
pub(super) fn can_be_undone_and_redone(machine: &Machine) {
    assert_snapshots_are_listed(machine);
    assert_shop_runs(machine, "2", "first second");
    run(&mut sampan(machine, "app undo shop --yes"));
    assert_shop_runs(machine, "1", "first");

    // A second undo must not cost what was written since the first.
    let again = printed(&mut sampan(machine, "app undo diary --yes"));
    assert!(again.contains("--redo"), "{again}");
    assert_runs(machine, "diary", "1 first third");

    for app in ["diary", "ledger"] {
        run(&mut sampan(
            machine,
            &format!("app undo {app} --redo --yes"),
        ));
        assert_runs(machine, app, "2 first second");
    }
}

/// On a restored machine, only the snapshots' tags know of the updates.
pub(super) fn can_be_undone_from_the_repository(machine: &Machine) {
    assert_runs(machine, "diary", "1 first third");
    assert_runs(machine, "ledger", "2 first second");
    assert_shop_runs(machine, "2", "first second");
    assert_snapshots_are_listed(machine);

    run(&mut sampan(machine, "app undo ledger --yes"));
    assert_runs(machine, "ledger", "1 first");
}
