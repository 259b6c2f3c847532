//! The layer table of the architecture page, held by `cargo metadata`: a crate reaches only what its row allows.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use serde_json::Value;

use crate::support::cargo_metadata;

/// Below every layer: any crate may use these.
const SHARED: [&str; 6] = ["duration", "encoding", "yaml", "reasons", "lock", "message"];

/// Actors: never each other, never the store, never the API server.
const ACTOR: &str = "client netlink cri host";

/// Crate, then the crates that it may use, each with all that those may use.
const LAYERS: &[(&str, &str)] = &[
    ("duration", ""),
    ("encoding", ""),
    ("yaml", ""),
    ("reasons", ""),
    ("lock", ""),
    ("api", ""),
    ("util", ""),
    ("message", "util"),
    ("types", "api util"),
    ("config", "util"),
    ("pki", "util"),
    ("netlink", "util"),
    ("cri", "util"),
    ("host", "util"),
    ("data-dir", "api config pki"),
    ("installer", "config host"),
    ("net", "pki"),
    ("store", "util"),
    ("etcd", "net store"),
    ("client", "types net"),
    ("apiserver", "client store"),
    ("controllers", ACTOR),
    ("scheduler", ACTOR),
    ("kubelet", "client netlink cri host data-dir"),
    ("proxy", ACTOR),
    ("network", ACTOR),
    ("dns", ACTOR),
    ("ingress", ACTOR),
    ("addons", ACTOR),
    ("replication", ACTOR),
    ("issuer", "ingress"),
    ("updates", "client"),
    ("images", "apiserver kubelet updates"),
    ("failover", "images scheduler"),
    ("sites", "images scheduler"),
    ("volumes", "client config host"),
    ("volumes-replicated", "volumes replication scheduler store"),
    ("volumes-backup-core", "volumes-replicated cri data-dir"),
    ("volumes-backup-repository", "volumes-backup-core kubelet"),
    ("volumes-backup-node", "volumes-backup-repository"),
    ("volumes-backup-controller", "volumes-backup-repository"),
    ("volumes-backup-commands", "volumes-backup-node"),
    ("cluster", "client etcd installer"),
    ("maintenance", "cluster data-dir kubelet"),
    ("backup", "cluster data-dir apiserver network replication"),
    ("check", "backup dns kubelet"),
    ("upgrade", "backup maintenance kubelet"),
    ("reboot", "maintenance scheduler"),
    (
        "uninstall",
        "data-dir installer kubelet network replication",
    ),
    ("migrate", "apiserver data-dir installer network volumes"),
    ("diagnose", "ingress network scheduler updates"),
    ("notify", "diagnose"),
    ("dashboard", "diagnose"),
];

fn may_use(name: &str, used: &str) -> bool {
    let (_, direct) = LAYERS.iter().find(|(layer, _)| *layer == name).unwrap();
    direct
        .split_whitespace()
        .any(|lower| lower == used || may_use(lower, used))
}

/// What a pure crate must not reach, by any way.
const IMPURE: &[&str] = &[
    "tokio",
    "async-trait",
    "rand",
    "hyper",
    "rusqlite",
    "futures-executor",
    "reqwest",
];

struct Graph {
    /// Package name, then the names it depends on (without build and test dependencies).
    edges: BTreeMap<String, BTreeSet<String>>,
}

impl Graph {
    fn read() -> Self {
        let metadata = cargo_metadata();
        let names: BTreeMap<&str, &str> = list(&metadata["packages"])
            .map(|package| (text(&package["id"]), text(&package["name"])))
            .collect();
        let edges = list(&metadata["resolve"]["nodes"])
            .map(|node| {
                let used = list(&node["deps"])
                    .filter(|dep| list(&dep["dep_kinds"]).any(|kind| kind["kind"].is_null()))
                    .map(|dep| names[text(&dep["pkg"])].to_owned())
                    .collect();
                (names[text(&node["id"])].to_owned(), used)
            })
            .collect();
        Self { edges }
    }

    fn reachable(&self, from: &str) -> BTreeSet<String> {
        let mut seen = BTreeSet::new();
        let mut open = vec![from.to_owned()];
        while let Some(name) = open.pop() {
            for used in self.edges.get(&name).into_iter().flatten() {
                if seen.insert(used.clone()) {
                    open.push(used.clone());
                }
            }
        }
        seen
    }
}

fn list(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}

fn text(value: &Value) -> &str {
    value.as_str().expect("a string")
}

#[test]
fn crates_reach_only_what_their_layer_allows() {
    let graph = Graph::read();
    let mut wrong = Vec::new();
    for name in graph
        .edges
        .keys()
        .filter_map(|name| name.strip_prefix("sampan-"))
    {
        if LAYERS.iter().all(|(layer, _)| *layer != name) {
            if !["compose", "daemon", "cli", "bench"].contains(&name) {
                wrong.push(format!("{name} is in no row of the layer table"));
            }
            continue;
        }
        for used in graph.reachable(&format!("sampan-{name}")) {
            if let Some(used) = used.strip_prefix("sampan-")
                && !SHARED.contains(&used)
                && !may_use(name, used)
            {
                wrong.push(format!("{name} reaches {used}"));
            }
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}

#[test]
fn builtin_and_storage_use_nothing_of_operate() {
    let metadata = cargo_metadata();
    let crates = |folder: &str| {
        let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join(folder);
        let names: Vec<&str> = list(&metadata["packages"])
            .filter(|package| Path::new(text(&package["manifest_path"])).starts_with(&folder))
            .map(|package| text(&package["name"]).trim_start_matches("sampan-"))
            .collect();
        assert!(!names.is_empty(), "{} has no crates", folder.display());
        names
    };
    for lower in [crates("src/builtin"), crates("src/storage")].concat() {
        for operate in crates("src/operate") {
            assert!(!may_use(lower, operate), "{lower} may use {operate}");
        }
    }
}

/// It is the largest dependency, and the API server's build script uses it too.
#[test]
fn the_tests_build_compiles_k8s_openapi_once() {
    let arguments = [
        "tree",
        "--locked",
        "--workspace",
        "--duplicates",
        "--depth=0",
    ];
    let duplicates = crate::support::run(crate::support::cargo().args(arguments));
    assert!(
        !duplicates.contains("k8s-openapi"),
        "see [build-dependencies] in src/control-plane/apiserver/Cargo.toml:\n{duplicates}"
    );
}

#[test]
fn the_vocabulary_is_pure() {
    let reached = Graph::read().reachable("sampan-api");
    let impure: Vec<&&str> = IMPURE
        .iter()
        .filter(|name| reached.contains(**name))
        .collect();
    assert!(impure.is_empty(), "api reaches {impure:?}");
}

/// `cargo build` enables the features of normal dependencies and the default ones, but not those of dev-dependencies.
#[test]
fn the_fake_api_server_is_only_in_tests() {
    let metadata = cargo_metadata();
    for package in list(&metadata["packages"]) {
        let name = text(&package["name"]);
        let features = package["features"].as_object().unwrap();
        let forwarded = features.values().flat_map(list).any(|feature| {
            feature == "sampan-client/testing" || (name == "sampan-client" && feature == "testing")
        });
        let requested = list(&package["dependencies"])
            .filter(|used| used["name"] == "sampan-client" && used["kind"] != "dev")
            .any(|used| list(&used["features"]).any(|feature| feature == "testing"));
        assert!(
            !forwarded && !requested,
            "{name} enables sampan-client/testing"
        );
    }
}

/// The top-level modules of the API server, lowest first. Each may import only those before it.
const APISERVER_MODULES: &[&str] = &[
    "retry_set",
    "content",
    "limits",
    "metadata",
    "uid",
    "url",
    "version",
    "yaml",
    "configuration",
    "auth",
    "audit",
    "metrics",
    "request",
    "inprocess",
    "encryption",
    "webhook",
    "conversion",
    "registry",
    "admission",
    "allocate",
    "bootstrap",
    "conditions",
    "custom",
    "fairness",
    "rotation",
    "egress",
    "services",
    "aggregation",
    "streams",
    "discovery",
    "openapi",
    "subresources",
    "http",
    "server",
];

/// The source files of a module, without those of its tests.
fn source_files(file: &Path) -> Vec<PathBuf> {
    let children = std::fs::read_dir(file.with_extension("")).into_iter();
    let children = children.flatten().map(|entry| entry.unwrap().path());
    children
        .filter(|child| child.extension().is_some_and(|extension| extension == "rs"))
        .filter(|child| !child.ends_with("tests.rs"))
        .flat_map(|child| source_files(&child))
        .chain([file.to_owned()])
        .collect()
}

/// The top-level modules that a file names outside comments and its test module. `depth` is 1 for a top-level module.
fn imported_modules(source: &str, depth: usize) -> BTreeSet<String> {
    let source = source.split("#[cfg(test)]\nmod tests {").next().unwrap();
    let lines = source.lines().map(str::trim);
    let code: String = lines.filter(|line| !line.starts_with("//")).collect();
    let code = code.replace(&"super::".repeat(depth), "crate::");
    let mut modules = BTreeSet::new();
    for path in code.split("crate::").skip(1) {
        // One name, or the first name of each item in `{a, b::{c, d}}`.
        let (mut braces, mut starts_item) = (0, true);
        for (at, character) in path.char_indices() {
            match character {
                '{' => braces += 1,
                '}' => braces -= 1,
                ',' => starts_item = braces == 1,
                ' ' => {}
                _ if std::mem::take(&mut starts_item) => {
                    let mut words = path[at..].split(|c: char| !c.is_alphanumeric() && c != '_');
                    modules.extend(words.next().map(str::to_owned));
                }
                _ => {}
            }
            if braces == 0 {
                break;
            }
        }
    }
    modules
}

#[test]
fn imports_are_found_however_they_are_written() {
    let source = "//! [`crate::no`]\nuse crate::{a, b::{no, no},\n c};\nuse super::no;\n\
        use super::super::d::no;\nfn f() { crate::e::no(); }\n#[cfg(test)]\nmod tests { use crate::no; }";
    let found = Vec::from_iter(imported_modules(source, 2));
    assert_eq!(found, ["a", "b", "c", "d", "e"]);
}

#[test]
fn imports_inside_the_api_server_run_one_way() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("src/control-plane/apiserver");
    let lib = std::fs::read_to_string(root.join("lib.rs")).unwrap();
    let declared: BTreeSet<&str> = lib
        .lines()
        .filter_map(|line| line.split_once("mod ")?.1.strip_suffix(';'))
        .collect();
    assert_eq!(declared, APISERVER_MODULES.iter().copied().collect());
    let mut wrong = Vec::new();
    for (index, module) in APISERVER_MODULES.iter().enumerate() {
        for file in source_files(&root.join(format!("{module}.rs"))) {
            let name = file.strip_prefix(&root).unwrap();
            let source = std::fs::read_to_string(&file).unwrap();
            for used in imported_modules(&source, name.components().count()) {
                if !APISERVER_MODULES[..=index].contains(&used.as_str()) {
                    wrong.push(format!("{} imports {used}", name.display()));
                }
            }
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}
