//! Code that only the previous release needs says when it goes, as `Expires in 0.10:` in a comment.

use std::path::Path;

use sampan_types::release::Release;

use crate::keys::product_files;

const MARK: &str = "Expires in ";

/// Whether the line marks code that `current` must no longer have. A mark without a release is wrong too.
fn is_overdue(line: &str, current: Release) -> bool {
    let Some((_, rest)) = line
        .split_once("//")
        .and_then(|(_, comment)| comment.split_once(MARK))
    else {
        return false;
    };
    let release = rest
        .split_once(':')
        .and_then(|(version, _)| Release::parse(version));
    release.is_none_or(|release| release <= current)
}

#[test]
fn no_code_for_an_older_release_outlasts_its_expiry() {
    let line = "    // Expires in 0.10: 0.8 reads this.";
    assert!(!is_overdue(line, Release::new(0, 9)));
    assert!(is_overdue(line, Release::new(0, 10)));
    assert!(is_overdue("/// Expires in a while.", Release::new(0, 9)));

    let mut overdue = Vec::new();
    for file in product_files(&Path::new(env!("CARGO_MANIFEST_DIR")).join("src")) {
        let source = std::fs::read_to_string(&file).unwrap();
        for (number, line) in (1..).zip(source.lines()) {
            if is_overdue(line, Release::CURRENT) {
                overdue.push(format!("{}:{number}", file.display()));
            }
        }
    }
    assert!(
        overdue.is_empty(),
        "delete this code, or correct its mark: {overdue:#?}"
    );
}
