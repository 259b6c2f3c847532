//! The test runner, `tests/tools/schedule`, on a script that stands in for a test executable. CI is only as strict as it is.

use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::{Command, Output};

use serde_json::json;

use crate::support::{Scratch, output};

const EXECUTABLE: &str = r#"#!/bin/sh
case $* in
--list*) printf '%s: test\n' passes fails exits_early shared::scenario::a shared::scenario::b ;;
*fails) echo "thread 'fails' panicked at here" && exit 101 ;;
*exits_early) ;;
*) echo "test result: ok. 1 passed; 0 failed; 0 ignored" ;;
esac
"#;

/// Runs `schedule COMMAND TABLE RESULTS ARGUMENTS` in the directory, which also gets the results.
fn schedule(directory: &Path, table: &str, command: &str, arguments: &[&str]) -> Output {
    let executable = directory.join("it");
    if !executable.exists() {
        std::fs::write(&executable, EXECUTABLE).unwrap();
        std::fs::set_permissions(&executable, std::fs::Permissions::from_mode(0o755)).unwrap();
    }
    let build = json!({
        "executable": executable,
        "manifest_path": directory.join("Cargo.toml"),
        "profile": {"test": true},
        "target": {"name": "it"},
    });
    std::fs::write(directory.join("build"), build.to_string()).unwrap();
    std::fs::write(directory.join("table"), table).unwrap();

    let runner = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/tools/schedule");
    let mut runner = Command::new(runner);
    runner.args([command, "table", "."]).args(arguments);
    output(runner.current_dir(directory))
}

/// `STATUS NAME` of each test that has run.
fn outcomes(directory: &Path) -> Vec<String> {
    let times = std::fs::read_to_string(directory.join("times")).unwrap();
    let outcome = |line: &str| {
        let words = Vec::from_iter(line.split_whitespace());
        format!("{} {}", words[0], words[words.len() - 1])
    };
    let mut outcomes = Vec::from_iter(times.lines().map(outcome));
    outcomes.sort();
    outcomes
}

#[test]
fn failures_stale_rows_and_an_exceeded_budget_fail_the_run() {
    let table = "cpu-budget 10\ncore timed 1 4 passes\nall cpu 1 6 fails\n";

    let core = Scratch::new("core");
    let ended = schedule(core.path(), table, "run", &["core", "build"]);
    assert!(ended.status.success(), "{ended:?}");
    assert_eq!(outcomes(core.path()), ["ok passes"]);

    let all = Scratch::new("all");
    let succeeds = |table: &str, command, arguments| {
        let ended = schedule(all.path(), table, command, arguments);
        ended.status.success()
    };
    assert!(!succeeds(table, "run", &["all", "build"]));
    assert_eq!(
        outcomes(all.path()),
        [
            "FAILED exits_early",
            "FAILED fails",
            "ok passes",
            "ok shared::scenario::"
        ]
    );

    assert!(!succeeds(table, "report", &[]), "two tests have no row");
    let table = format!("{table}all waits 1 0 exits_early\nall waits 1 0 shared::scenario::\n");
    assert!(succeeds(&table, "report", &[]));
    let recorded = std::fs::read_to_string(all.path().join("schedule.txt")).unwrap();
    assert!(recorded.contains("  shared::scenario::\n"), "{recorded}");
    let over_budget = table.replace("budget 10", "budget 9");
    assert!(!succeeds(&over_budget, "report", &[]));
    let stale = format!("{table}all waits 1 1 renamed\n");
    assert!(!succeeds(&stale, "run", &["core", "build"]));
}
