//! `diagnose` and `compose` read JSON by string paths, where a typo reads as empty. These tests hold each against the schemas.
//!
//! The type of the value that a path starts from is not known here, so a path may start at any type. That notices a
//! misspelt field and a wrong nesting, but not a real field of another type. Paths that are built at run time are not seen.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use sampan_api::registry::KindLocation;

const READERS: [&str; 2] = ["src/operate/diagnose", "src/operate/compose"];
const TYPES: &str = "src/base/api/data/types.txt";
const OTHER_PATHS: &str = "tests/it/data/json-paths.txt";
/// The methods of `sampan_api::json::Json` that take a path.
const ACCESSORS: [&str; 6] = [".at(", ".text(", ".int(", ".list(", ".has(", ".time("];
/// A literal that begins like this is a path wherever it stands, as in a table.
const ROOTS: [&str; 3] = ["metadata.", "spec.", "status."];

/// For each Kubernetes type, the types of its fields.
struct Schemas<'a>(BTreeMap<&'a str, BTreeMap<&'a str, &'a str>>);

impl<'a> Schemas<'a> {
    fn parse(table: &'a str) -> Self {
        let mut types: BTreeMap<&str, BTreeMap<&str, &str>> = BTreeMap::new();
        let mut current = "";
        for line in rows(table) {
            let words: Vec<&str> = line.split_whitespace().collect();
            if line.starts_with(' ') {
                types.entry(current).or_default().insert(words[0], words[1]);
            } else {
                current = words[0];
            }
        }
        Self(types)
    }

    fn has(&self, path: &str) -> bool {
        self.0.keys().any(|root| self.has_below(root, path))
    }

    fn has_below(&self, parent: &str, path: &str) -> bool {
        // The key of a map is free, and may contain dots.
        if path.is_empty() || parent.starts_with("{}") {
            return true;
        }
        let (field, rest) = path.split_once('.').unwrap_or((path, ""));
        let child = self.0.get(parent).and_then(|fields| fields.get(field));
        child.is_some_and(|child| self.has_below(child, rest))
    }
}

fn rows(table: &str) -> impl Iterator<Item = &str> {
    table
        .lines()
        .filter(|line| !line.is_empty() && !line.starts_with('#'))
}

fn in_repository(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(path)
}

/// The Rust files at or below a path, with their code, leaving out tests.
fn sources(path: &Path) -> Vec<(PathBuf, String)> {
    if path.ends_with("tests") || path.ends_with("tests.rs") {
        return Vec::new();
    }
    if path.is_dir() {
        let entries = fs::read_dir(path).unwrap();
        return entries
            .flat_map(|entry| sources(&entry.unwrap().path()))
            .collect();
    }
    if path.extension().is_none_or(|extension| extension != "rs") {
        return Vec::new();
    }
    let text = fs::read_to_string(path).unwrap();
    let code = text.split("#[cfg(test)]\nmod tests {").next().unwrap();
    vec![(path.to_owned(), code.to_owned())]
}

/// The literal paths in Rust code. A chain of indexes, `a["b"]["c"]`, counts as `b.c`.
fn paths_in(code: &str) -> Vec<String> {
    let code = code.replace("\"][\"", ".");
    let pieces: Vec<&str> = code.split('"').collect();
    let mut paths = Vec::new();
    for pair in pieces.windows(2) {
        let before = pair[0].trim_end();
        let literal = pair[1];

        let is_argument = ACCESSORS.iter().any(|call| before.ends_with(*call));
        let is_index = before.strip_suffix('[').is_some_and(|value| {
            value.ends_with(|last: char| last.is_alphanumeric() || ")]?".contains(last))
        });
        let is_rooted = ROOTS.iter().any(|root| literal.starts_with(*root));
        // Not a sentence, a format string or the key of a label.
        let is_plain = literal
            .chars()
            .all(|letter| letter.is_alphanumeric() || "._-:".contains(letter));
        if is_plain && (is_argument || is_index || is_rooted) {
            paths.push(literal.to_owned());
        }
    }
    paths
}

/// Whether the code has this key as a literal, or as a field that serde writes in camel case.
fn declares(code: &str, key: &str) -> bool {
    let mut field = String::new();
    for letter in key.chars() {
        if letter.is_ascii_uppercase() {
            field.push('_');
        }
        field.push(letter.to_ascii_lowercase());
    }
    code.contains(&format!("\"{key}\"")) || code.contains(&format!(" {field}: "))
}

#[test]
fn every_path_is_in_a_schema() {
    let types = fs::read_to_string(in_repository(TYPES)).unwrap();
    let schemas = Schemas::parse(&types);
    let mut failures = BTreeSet::new();

    let table = fs::read_to_string(in_repository(OTHER_PATHS)).unwrap();
    let mut listed = BTreeSet::new();
    for row in rows(&table) {
        let (origin, paths) = row.split_once(": ").unwrap();
        listed.extend(paths.split(' '));
        if !origin.starts_with("src/") {
            continue;
        }
        let files = sources(&in_repository(origin));
        for key in paths.split([' ', '.']) {
            if !schemas.has(key) && !files.iter().any(|(_, code)| declares(code, key)) {
                failures.insert(format!("{origin} does not declare {key}"));
            }
        }
    }

    let mut count = 0;
    for reader in READERS {
        for (file, code) in sources(&in_repository(reader)) {
            for path in paths_in(&code) {
                count += 1;
                // Compose also has a `list` that takes a kind.
                let is_kind = KindLocation::of(&path).is_some();
                if !is_kind && !listed.contains(path.as_str()) && !schemas.has(&path) {
                    failures.insert(format!("{}: {path}", file.display()));
                }
            }
        }
    }
    println!("json_paths: {count} paths");
    assert!(count > 1000, "most paths were not found");
    assert!(
        failures.is_empty(),
        "misspelt, or missing from {OTHER_PATHS}: {failures:#?}"
    );
}

#[test]
fn a_typo_is_noticed_wherever_it_stands() {
    let types = fs::read_to_string(in_repository(TYPES)).unwrap();
    let schemas = Schemas::parse(&types);
    for (code, is_right) in [
        (r#"pod.text("spec.nodeName")"#, true),
        (r#"pod.text("spec.nodename")"#, false),
        (r#"pod.list("status.containers")"#, false),
        (r#"pod.text("spec.containers.name")"#, false),
        (r#"status.int("restartcount")"#, false),
        (r#"pod["metadata"]["labels"]["app"]"#, true),
        (r#"pod["metadata"]["phase"]"#, false),
        (r#"for path in ["spec.initContainer", "x"]"#, false),
    ] {
        let verdicts = Vec::from_iter(paths_in(code).iter().map(|path| schemas.has(path)));
        assert_eq!(verdicts, [is_right], "{code}");
    }
}
