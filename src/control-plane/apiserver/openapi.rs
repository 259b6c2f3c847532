//! OpenAPI documents, generated on request from the resource definitions and their schemas.
//!
//! Version 3 has one document per group version and version 2 a single one, each as JSON and as the protobuf that
//! client-go prefers. A document exists only while it is being read, and only compressed: clients cache by the hash in
//! the index, and few of them request the documents at all. The documents of extension API servers are proxied
//! (version 3) or merged in (version 2).

use std::collections::BTreeMap;

use sampan_api::registry::{ServedVersion, Snapshot};
use serde_json::{Value, json};

use crate::aggregation::AggregationSnapshot;
use crate::aggregation::openapi::Swagger;
use crate::discovery;
use crate::url::root;

mod binary;
mod blocks;
mod custom;
mod definitions;
mod descriptions;
mod document;
mod downloads;
mod information;
mod operation;
mod others;
mod parameters;
mod paths;

use blocks::Blocks;
use definitions::Definitions;
pub(crate) use document::DocumentFormat;
use document::Section;
pub(crate) use downloads::{DocumentId, Download, Downloads};

/// Which version of OpenAPI a document is written in.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Flavor {
    V2,
    V3,
}

/// The hash of each v3 document, by its key in the index. It changes whenever the document would.
pub(crate) fn tags(rows: &Snapshot) -> BTreeMap<String, String> {
    let mut all: BTreeMap<String, String> = information::always()
        .map(|key| (key.to_owned(), hash(key)))
        .collect();
    for served in versions(rows) {
        let (group, version) = (&*served.group, &*served.version);
        let key = root(group, version)[1..].to_owned();
        if !group.is_empty() {
            let key = format!("apis/{group}");
            all.entry(key.clone()).or_insert_with(|| hash(&key));
        }
        if let Some(resources) = discovery::resource_list(rows, group, version) {
            let schemas: Vec<String> = of_version(rows, group, version)
                .filter_map(|(row, _)| row.custom.as_ref())
                .map(|custom| format!("{} {}", custom.uid, custom.generation))
                .collect();
            all.insert(key, hash(&format!("{resources} {schemas:?}")));
        }
    }
    all
}

/// All locally served versions, deduplicated.
fn versions(rows: &Snapshot) -> Vec<&ServedVersion> {
    let all = rows.resources().iter().flat_map(|row| &row.versions);
    let mut found: Vec<&ServedVersion> = all.filter(|version| version.served).collect();
    found.sort_by_key(|served| (&served.group, &served.version));
    found.dedup();
    found
}

fn of_version<'a>(
    rows: &'a Snapshot,
    group: &'a str,
    version: &'a str,
) -> impl Iterator<Item = (&'a sampan_api::ResourceDef, &'a ServedVersion)> {
    rows.resources().iter().filter_map(move |row| {
        let served = row.version(group, version)?;
        served.served.then_some((row.for_version(served), served))
    })
}

pub(crate) fn url(key: &str, tag: &str) -> String {
    format!("/openapi/v3/{key}?hash={tag}")
}

/// The v3 index: the URL of each document, including its hash.
pub(crate) fn index(rows: &Snapshot, others: &AggregationSnapshot) -> Value {
    let own = tags(rows).into_iter();
    let mut paths: BTreeMap<String, String> = own
        .map(|(key, tag)| {
            let url = url(&key, &tag);
            (key, url)
        })
        .collect();
    for one in others.table.delegated() {
        let found = others.found.get(&one.name);
        for (key, url) in found.into_iter().flat_map(|found| &found.schemas) {
            paths.insert(key.clone(), url.clone());
        }
    }
    let entry = |(key, url)| (key, json!({"serverRelativeURL": url}));
    let paths: serde_json::Map<String, Value> = paths.into_iter().map(entry).collect();
    json!({ "paths": paths })
}

pub(crate) fn hash(text: &str) -> String {
    let text = format!("{} {text}", env!("CARGO_PKG_VERSION"));
    let digest = ring::digest::digest(&ring::digest::SHA256, text.as_bytes());
    sampan_pki::certificate::hex(digest.as_ref()).to_uppercase()
}

/// The v3 document for a key of the index.
pub(crate) fn document_v3(rows: &Snapshot, key: &str, form: DocumentFormat) -> Option<Blocks> {
    let parts: Vec<&str> = key.split('/').collect();
    let served = match parts.as_slice() {
        ["api", version] => Some(("", *version)),
        ["apis", group, version] => Some((*group, *version)),
        _ => None,
    };
    let mut versions = vec![(String::new(), "v1".to_owned())];
    versions.extend(served.map(|(group, version)| (group.to_owned(), version.to_owned())));
    versions.dedup();
    let mut definitions = Definitions::new(Flavor::V3, form, versions);
    let mut all = Section::of_paths(Flavor::V3, form);
    if let Some((group, version)) = served {
        let mut resources = of_version(rows, group, version).peekable();
        let (_, first) = resources.peek()?;
        let (path, item) = information::of_version(first, &mut definitions);
        all.add(&path, &item);
        for (row, served) in resources {
            for (path, item) in paths::of_resource(row, served, &mut definitions) {
                all.add(&path, &item);
            }
        }
    } else {
        let (path, item) = match parts.as_slice() {
            ["apis", group] => information::of_group(group, &mut definitions),
            _ => information::of_key(key, &mut definitions)?,
        };
        all.add(&path, &item);
    }
    Some(document::assemble(Flavor::V3, all, definitions.finish()))
}

pub(crate) fn document_v2(rows: &Snapshot, form: DocumentFormat, others: &[Swagger]) -> Blocks {
    let served = versions(rows);
    let names = served.iter();
    let names = names.map(|one| (one.group.to_string(), one.version.to_string()));
    let mut definitions = Definitions::new(Flavor::V2, form, names.collect());
    let mut all = Section::of_paths(Flavor::V2, form);
    let add = |(path, item): (String, Value), all: &mut Section| all.add(&path, &item);
    for key in information::always() {
        if let Some(item) = information::of_key(key, &mut definitions) {
            add(item, &mut all);
        }
    }
    let mut last = "";
    for served in served {
        if served.group != last {
            last = &served.group;
            add(information::of_group(last, &mut definitions), &mut all);
        }
        add(information::of_version(served, &mut definitions), &mut all);
        for (row, served) in of_version(rows, &served.group, &served.version) {
            for item in paths::of_resource(row, served, &mut definitions) {
                add(item, &mut all);
            }
        }
    }
    for other in others {
        definitions.add_others(other, &mut all);
    }
    document::assemble(Flavor::V2, all, definitions.finish())
}

#[cfg(test)]
mod tests;
