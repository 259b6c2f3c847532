//! The selection of `tests/run --changed`, by `tests/tools/changed` on this workspace and its table.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::{Command, Output};

use crate::support::{Scratch, output};

const ROOT: &str = env!("CARGO_MANIFEST_DIR");

fn changed(directory: &Path, arguments: &[&str]) -> Output {
    let mut command = Command::new(format!("{ROOT}/tests/tools/changed"));
    output(command.args(arguments).current_dir(directory))
}

/// The plan's line with this label, without the label. It is empty if there is none.
fn line(plan: &Output, label: &str) -> String {
    assert!(plan.status.success(), "{plan:?}");
    let text = String::from_utf8_lossy(&plan.stdout);
    let found = text.lines().find_map(|line| line.strip_prefix(label));
    found.unwrap_or_default().to_owned()
}

/// Checks that the plan runs each of the names in `wanted`, and none in `unwanted`.
#[track_caller]
fn assert_runs(plan: &Output, wanted: &str, unwanted: &str) {
    let runs = line(plan, "Runs: ");
    let names = BTreeSet::from_iter(runs.split(' '));
    for name in wanted.split_whitespace() {
        assert!(names.contains(name), "{name} does not run: {plan:?}");
    }
    for name in unwanted.split_whitespace() {
        assert!(!names.contains(name), "{name} runs: {plan:?}");
    }
}

#[test]
fn a_path_selects_its_crate_the_users_and_its_groups_or_else_everything() {
    let plan = |paths: &[&str]| changed(Path::new(ROOT), &[&["paths"], paths].concat());

    let kubelet = plan(&["src/node/kubelet/lib.rs"]);
    assert_runs(
        &kubelet,
        // The top crate uses the kubelet only through `cli`.
        "core test/project node lib/sampan_kubelet test/runtime lib/sampan_cli lib/sampan",
        "all storage lib/sampan_store",
    );
    let left_out = line(&kubelet, "Left out: ");
    assert!(left_out.contains("storage ("), "{left_out}");
    assert!(!left_out.contains("node ("), "{left_out}");

    let two = plan(&["src/operate/compose/lib.rs", "tests/it/api/audit.rs"]);
    assert_runs(
        &two,
        "core lib/sampan_compose apps::compose:: api",
        "all lib/sampan_kubelet",
    );
    assert_runs(
        &plan(&["docs/tutorial.md"]),
        "test/project lib/sampan_cli operate::tutorial::",
        "all",
    );
    assert_runs(&plan(&["src/storage/backup-new/lib.rs"]), "storage", "all");

    for unlisted in [
        "Cargo.lock",
        "tests/it/support.rs",
        "src/operate/new/lib.rs",
        "src/node/kubelet-new/lib.rs",
    ] {
        assert_runs(&plan(&["README.md", unlisted]), "all", "core");
    }
}

#[test]
fn commits_edits_renames_deletions_and_new_files_are_changes() {
    let scratch = Scratch::new("changed");
    let shell = |script: &str| {
        let identity =
            "git() { command git -c user.name=test -c user.email=test@localhost \"$@\"; }";
        let mut command = Command::new("sh");
        command.args(["-ec", &format!("{identity}\n{script}")]);
        command.env("GIT_CONFIG_GLOBAL", "/dev/null");
        let ended = output(command.current_dir(scratch.path()));
        assert!(ended.status.success(), "{script}: {ended:?}");
    };
    let since = |revision: &[&str]| changed(scratch.path(), &[&["since"], revision].concat());

    shell(
        "git init -b main
        for group in api apps cluster network node operate storage; do
            mkdir -p tests/it/$group && echo $group >tests/it/$group/a.rs
        done
        git add . && git commit -m first && git branch pushed",
    );
    assert_eq!(line(&since(&["HEAD"]), "Runs: "), "");
    for revision in ["typo", "--all", ""] {
        let refusal = since(&[revision]);
        assert!(!refusal.status.success(), "{refusal:?}");
        assert!(String::from_utf8_lossy(&refusal.stderr).contains("names no commit"));
    }

    // The default is the last commit, or the commits that the upstream branch lacks, or those that `main` lacks.
    shell("for group in api apps; do echo >>tests/it/$group/a.rs && git commit -am $group; done");
    assert_runs(&since(&[]), "apps", "api");
    shell("echo >>tests/it/node/a.rs");
    assert_runs(&since(&[]), "node", "api apps");
    shell("git checkout tests/it/node/a.rs");
    shell("git branch --set-upstream-to=pushed");
    assert_runs(&since(&[]), "api apps", "node");
    shell(
        "git checkout -b topic
        for group in node storage; do echo >>tests/it/$group/a.rs && git commit -am $group; done",
    );
    assert_runs(&since(&[]), "node storage", "api apps");

    shell(
        "git mv tests/it/api/a.rs tests/it/apps/b.rs
        rm tests/it/cluster/a.rs
        echo >>tests/it/network/a.rs
        echo >'tests/it/operate/né w.rs'",
    );
    assert_runs(
        &since(&["HEAD"]),
        "api apps cluster network operate",
        "all node storage",
    );
}
