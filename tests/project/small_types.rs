//! The commands that move data stay functions over a few parts, and do not grow into one type again.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use crate::keys::product_files;

const CRATE: &str = "src/storage/backup-commands";
const MAX_FILES: usize = 5;

/// The type that gets the methods of the `impl` block which this line begins.
fn implemented_type(line: &str) -> Option<&str> {
    let header = line.strip_prefix("impl")?;
    let target = match header.rsplit_once(" for ") {
        Some((_, target)) => target,
        None if header.starts_with('<') => header.split_once("> ")?.1,
        None => header.strip_prefix(' ')?,
    };
    target.split(['<', ' ']).next()?.rsplit("::").next()
}

#[test]
fn no_type_of_the_data_commands_has_methods_in_more_than_five_files() {
    for line in [
        "impl Hold {",
        "impl<'a> super::Hold<'a> {",
        "impl<S: Step> Runner<S> for Hold<'_> {",
    ] {
        assert_eq!(implemented_type(line), Some("Hold"));
    }

    let mut files = BTreeMap::<String, BTreeSet<_>>::new();
    for file in product_files(&Path::new(env!("CARGO_MANIFEST_DIR")).join(CRATE)) {
        let source = std::fs::read_to_string(&file).unwrap();
        for name in source.lines().filter_map(implemented_type) {
            let own = files.entry(name.to_owned()).or_default();
            own.insert(file.clone());
        }
    }
    assert!(files.contains_key("Cluster"), "{CRATE} has moved");
    files.retain(|_, own| own.len() > MAX_FILES);
    assert!(files.is_empty(), "split these types: {files:#?}");
}
