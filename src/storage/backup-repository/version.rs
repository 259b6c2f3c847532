//! Recognises a restic that is too old. Plain backups work with it, so it is named but not refused.

use std::process::Command;

const OLDEST: (u32, u32) = (0, 14);

/// What to tell the owner, if this machine's restic is too old.
pub fn warning() -> Option<String> {
    let program = sampan_host::programs::find("restic", None)?;
    let output = Command::new(program).arg("version").output().ok()?;
    let output = String::from_utf8_lossy(&output.stdout);
    let version = outdated(&output)?;
    let (major, minor) = OLDEST;
    Some(format!(
        "restic {version} is too old for off-site copies and slow links; install {major}.{minor} or newer on every node"
    ))
}

/// The version in the output of `restic version`, if that is too old.
fn outdated(output: &str) -> Option<&str> {
    let version = output.split_whitespace().nth(1)?;
    let mut numbers = version
        .split('.')
        .map_while(|number| number.parse::<u32>().ok());
    ((numbers.next()?, numbers.next()?) < OLDEST).then_some(version)
}

#[cfg(test)]
mod tests {
    #[test]
    fn only_a_version_before_0_14_is_named() {
        for (output, named) in [
            (
                "restic 0.9.6 compiled with go1.12.12 on linux/amd64",
                Some("0.9.6"),
            ),
            (
                "restic 0.12.1 compiled with go1.18.1 on linux/amd64",
                Some("0.12.1"),
            ),
            ("restic 0.14.0 compiled with go1.19.8 on linux/arm64", None),
            ("restic 0.18.0-dev (compiled manually)", None),
            ("", None),
        ] {
            assert_eq!(super::outdated(output), named);
        }
    }
}
