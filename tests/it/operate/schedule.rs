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
*) echo "$*" && echo "test result: ok. 1 passed; 0 failed; 0 ignored" ;;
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

    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/tools/schedule");
    // On one core, the order of the tests is certain.
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let cores = status.split("Cpus_allowed_list:\t").nth(1).unwrap();
    let core = cores.split(['-', ',', '\n']).next().unwrap();
    let mut runner = Command::new("taskset");
    runner.args(["--cpu-list", core, script]);
    runner.args([command, "table", "."]).args(arguments);
    runner.env_remove("SAMPAN_TEST_LONG");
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
fn failures_and_missing_or_stale_rows_fail_the_run() {
    let table = "cpu-budget 10\ncore timed 1 4 passes\nall cpu 1 6 fails\n";

    let core = Scratch::new("core");
    let ended = schedule(core.path(), table, "run", &["build", "core"]);
    assert!(ended.status.success(), "{ended:?}");
    assert_eq!(outcomes(core.path()), ["ok passes"]);

    let all = Scratch::new("all");
    let succeeds = |table: &str, command, arguments| {
        let ended = schedule(all.path(), table, command, arguments);
        ended.status.success()
    };
    assert!(!succeeds(table, "run", &["build", "all"]));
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

    let stale = format!("{table}all waits 1 1 renamed\n");
    assert!(!succeeds(&stale, "run", &["build", "core"]));
}

#[test]
fn a_slow_machine_passes_the_budget_and_a_slow_product_does_not() {
    let directory = Scratch::new("budget");
    let path = directory.path();

    // A run measures the fixed job, and the report prints and records its time.
    let table = "fixed-job 1\nall cpu 1 1 passes\nall cpu 1 1 fails\n";
    let ended = schedule(path, table, "run", &["build", "passes"]);
    assert!(ended.status.success(), "{ended:?}");
    let samples = std::fs::read_to_string(path.join("fixed-job")).unwrap();
    let milliseconds: u32 = samples.lines().next().unwrap().parse().unwrap();
    assert!(milliseconds > 0);

    std::fs::write(path.join("fixed-job"), "200\n400\n").unwrap();
    let report = String::from_utf8(schedule(path, table, "report", &[]).stdout).unwrap();
    assert!(report.contains("The fixed job: 300 ms CPU"), "{report}");
    let recorded = std::fs::read_to_string(path.join("schedule.txt")).unwrap();
    assert!(recorded.starts_with("fixed-job 300\n"), "{recorded}");

    let table = "cpu-budget 33\nfixed-job 100\nall cpu 9 10 a\nall cpu 9 10 b\nall cpu 9 10 c\n";
    for (case, [a, b, c], samples, passes) in [
        ("as recorded", [10, 10, 12], "100", true),
        ("a slow machine", [30, 30, 36], "300", true),
        ("slow spells", [30, 30, 36], "100 100 700", true),
        ("noise that the job missed", [14, 14, 16], "60", true),
        ("a slow product", [30, 30, 36], "100", false),
        ("both are slow", [60, 60, 72], "200", false),
        ("no sample", [30, 30, 36], "", false),
        ("one test has grown", [10, 10, 14], "100", false),
        ("and the machine is slow", [20, 20, 28], "200", false),
        ("work has moved to one test", [5, 5, 20], "100", true),
        ("the same on a slow machine", [10, 10, 40], "200", true),
    ] {
        let times = format!("ok 9 s {a} s CPU a\nok 9 s {b} s CPU b\nok 9 s {c} s CPU c\n");
        std::fs::write(path.join("times"), times).unwrap();
        std::fs::write(path.join("fixed-job"), samples).unwrap();
        let ended = schedule(path, table, "report", &[]);
        assert_eq!(ended.status.success(), passes, "{case}: {ended:?}");
        let report = String::from_utf8_lossy(&ended.stdout);
        assert!(report.contains("of a budget of 33 s"), "{case}: {ended:?}");
    }
}

#[test]
fn names_phases_and_a_first_failure_narrow_the_run() {
    let run = |words: &str| {
        let directory = Scratch::new("names");
        std::fs::write(directory.path().join("times"), "").unwrap();
        let table = "all timed 9 9 fails\nall cpu 1 1 passes\n";
        let arguments = Vec::from_iter(["build"].into_iter().chain(words.split(' ')));
        let ended = schedule(directory.path(), table, "run", &arguments);
        (ended.status.success(), directory)
    };
    let read =
        |directory: &Scratch, name| std::fs::read_to_string(directory.path().join(name)).unwrap();

    for (words, succeeds, expected) in [
        ("shared", true, "ok shared::scenario::"),
        ("--phase=early all", true, "ok passes"),
        ("fails passes", false, "FAILED fails, ok passes"),
        ("--fail-fast fails passes", false, "FAILED fails"),
        ("passes typo", false, ""),
    ] {
        let (has_succeeded, directory) = run(words);
        assert_eq!(has_succeeded, succeeds, "{words}");
        assert_eq!(outcomes(directory.path()).join(", "), expected, "{words}");
    }

    assert_eq!(read(&run("all").1, "failed"), "exits_early\nfails\n");
    let log = read(&run("scenario::b").1, "shared::scenario::.log");
    assert!(log.contains("--exact shared::scenario::b\n"), "{log}");
}
