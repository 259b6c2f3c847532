//! Gives `sampan version` the commit, if the source is a Git checkout. Only this crate is rebuilt when the commit changes.

use std::path::Path;
use std::process::Command;

fn git(arguments: &[&str]) -> Option<String> {
    let output = Command::new("git").args(arguments).output().ok()?;
    let text = String::from_utf8(output.stdout).ok()?;
    output.status.success().then(|| text.trim().to_owned())
}

fn commit() -> Option<String> {
    // An unpacked source archive may lie inside some other repository.
    git(&["ls-files", "--error-unmatch", "Cargo.toml"])?;
    let branch = git(&["symbolic-ref", "HEAD"]);
    // The reflog changes with every commit, also where the branch has no file of its own.
    for name in ["HEAD", "logs/HEAD"].into_iter().chain(branch.as_deref()) {
        let path = git(&["rev-parse", "--git-path", name])?;
        // Cargo would take a missing file for a change, at every build.
        if Path::new(&path).exists() {
            println!("cargo::rerun-if-changed={path}");
        }
    }
    git(&["rev-parse", "--short", "HEAD"])
}

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    let suffix = commit().map(|commit| format!(" commit {commit}"));
    println!(
        "cargo::rustc-env=COMMIT_SUFFIX={}",
        suffix.unwrap_or_default()
    );
}
