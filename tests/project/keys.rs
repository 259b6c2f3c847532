//! Each name in the domain `sampan.io` is defined once, so that no writer can change it without its readers.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

pub fn product_files(path: &Path) -> Vec<PathBuf> {
    if path
        .file_stem()
        .is_some_and(|stem| stem == "tests" || stem == "target")
    {
        return Vec::new();
    }
    match std::fs::read_dir(path) {
        Ok(children) => children
            .flat_map(|child| product_files(&child.unwrap().path()))
            .collect(),
        Err(_) => Vec::from_iter(
            path.extension()
                .filter(|extension| *extension == "rs")
                .map(|_| path.to_owned()),
        ),
    }
}

#[test]
fn no_key_is_spelled_twice() {
    let mut places = BTreeMap::<String, Vec<PathBuf>>::new();
    for file in product_files(&Path::new(env!("CARGO_MANIFEST_DIR")).join("src")) {
        let source = std::fs::read_to_string(&file).unwrap();
        let product = source.split("#[cfg(test)]\nmod tests {").next().unwrap();
        for text in product.split('"') {
            if text.contains("sampan.io/")
                && text != "sampan.io/"
                && !text.contains(char::is_whitespace)
            {
                places
                    .entry(text.to_owned())
                    .or_default()
                    .push(file.clone());
            }
        }
    }
    assert!(places.contains_key("sampan.io/hold"));
    places.retain(|_, files| files.len() > 1);
    assert!(places.is_empty(), "use sampan_types::keys: {places:#?}");
}
