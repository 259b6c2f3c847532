//! A sentence that decides what the product does is defined once, so that its writer cannot reword it without its reader.

use std::path::Path;

use crate::keys::product_files;

/// The words that a reader looks for, and the file below `src` that defines their sentence.
const SENTENCES: &[(&str, &str)] = &[
    ("\"cannot reach {}; ", "base/reasons/checks.rs"),
    ("\"CNI plugin\"", "base/reasons/checks.rs"),
    ("until every server runs", "base/reasons/api_server.rs"),
    (
        "Run `sudo sampan install` first, or give",
        "base/reasons/status.rs",
    ),
    (
        "waiting for approval of the certificate",
        "base/reasons/status.rs",
    ),
];

/// How readers have matched a sentence without its definition.
const FRAGMENTS: &[&str] = &[
    "cannot reach",
    "cannot read ",
    "unknown request",
    "approv",
    "health gate",
];

/// The code of each file of the product, without comments and tests.
fn sources() -> Vec<(String, String)> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
    let read = |file: &Path| {
        let source = std::fs::read_to_string(file).unwrap();
        let product = source.split("#[cfg(test)]\nmod tests {").next().unwrap();
        let code = product
            .lines()
            .filter(|line| !line.trim_start().starts_with("//"));
        let name = file.strip_prefix(&root).unwrap().display().to_string();
        (name, code.collect())
    };
    product_files(&root).iter().map(|file| read(file)).collect()
}

#[test]
fn a_sentence_that_is_read_is_spelled_once() {
    let sources = sources();
    let files_with = |words: &str| {
        let found = sources.iter().filter(|(_, code)| code.contains(words));
        Vec::from_iter(found.map(|(name, _)| name.as_str()))
    };
    for (words, definition) in SENTENCES {
        assert_eq!(files_with(words), [*definition], "{words}");
    }
    for fragment in FRAGMENTS {
        for method in ["starts_with", "contains"] {
            let readers = files_with(&format!(".{method}(\"{fragment}\")"));
            assert!(
                readers.is_empty(),
                "use the definition of {fragment:?}: {readers:?}"
            );
        }
    }
}
