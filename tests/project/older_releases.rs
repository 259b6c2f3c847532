//! The manual describes today's product. Only one page, and the decision records, name a release before 0.8.0.

use std::ops::Range;
use std::path::Path;

use sampan_types::release::Release;

use crate::manual::pages_below;

const OLDER_VERSIONS: &str = "docs/upgrading/older-versions.md";
const DECISIONS: &str = "docs/decisions";
const OLDER_RELEASES: Range<Release> = Release::new(0, 1)..Release::new(0, 8);
/// After one of these, two numbers are a release. Elsewhere they are a figure, such as `0.7 %`.
const INTRODUCERS: [&str; 5] = ["sampan", "version", "versions", "release", "releases"];

/// The older releases that a line names.
fn older_releases(line: &str) -> Vec<&str> {
    let mut found = Vec::new();
    for (start, _) in line.match_indices("0.") {
        let (before, rest) = line.split_at(start);
        let is_in_number = |character: char| character.is_ascii_digit() || character == '.';
        if before.ends_with(is_in_number) {
            continue;
        }
        let end = rest.find(|character| !is_in_number(character));
        let number = rest[..end.unwrap_or(rest.len())].trim_end_matches('.');

        let before = before.trim_end().to_lowercase();
        let is_release = match number.split('.').count() {
            2 => INTRODUCERS.iter().any(|word| before.ends_with(word)),
            3 => true,
            _ => false,
        };
        if is_release
            && Release::parse(number).is_some_and(|release| OLDER_RELEASES.contains(&release))
        {
            found.push(number);
        }
    }
    found
}

#[test]
fn a_release_is_told_from_figures_and_addresses() {
    for (line, expected) in [
        ("From 0.6.0 or 0.7.1.", &["0.6.0", "0.7.1"][..]),
        ("`v1.37.2+sampan0.6.0`", &["0.6.0"]),
        ("Sampan 0.4, or release 0.5.", &["0.4", "0.5"]),
        ("0.8.0, version 0.9 and others' 0.14.0 or 0.0.12", &[]),
        ("0.7 % of 10.0.1.2, 0.0.0.0/0 and 1.0.3", &[]),
    ] {
        assert_eq!(older_releases(line), expected, "{line}");
    }
}

#[test]
fn only_one_page_names_older_releases() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let mut pages = pages_below(&root.join("docs"));
    pages.push(root.join("README.md"));
    assert!(pages.contains(&root.join(OLDER_VERSIONS)));

    let mut mentions = Vec::new();
    for page in &pages {
        let name = page.strip_prefix(root).unwrap();
        if name == Path::new(OLDER_VERSIONS) || name.starts_with(DECISIONS) {
            continue;
        }
        for (number, line) in (1..).zip(std::fs::read_to_string(page).unwrap().lines()) {
            for release in older_releases(line) {
                mentions.push(format!("{}:{number}: {release}", name.display()));
            }
        }
    }
    assert!(
        mentions.is_empty(),
        "move these to {OLDER_VERSIONS}: {mentions:#?}"
    );
}
