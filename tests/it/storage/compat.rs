//! What users of each release have keeps working: their data directories, backups and options. The inputs are frozen in
//! `data/compat`.

mod apps;
mod compose;
mod ha;
mod history;
mod migrations;
mod node;
mod options;
mod projects;
mod shop;
mod updates;
mod volumes;

use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::{Value, json};

use crate::support::process::{ADMIN_TOKEN, ControlPlane};
use crate::support::{attempt, eventually, run};

/// Replacing one of these would lock out the cluster's nodes, users or Pods.
const IDENTITY_FILES: &[&str] = &[
    "server/node-token",
    "server/tls/server-ca.crt",
    "server/tls/client-ca.crt",
    "server/tls/kubelet-ca.crt",
    "server/tls/service.key",
];

fn frozen(name: &str) -> PathBuf {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/it/data/compat");
    directory.join(name)
}

/// A file of the released data directory.
fn released_file(path: &str) -> String {
    let mut tar = Command::new("tar");
    tar.arg("-xzOf").arg(frozen("data-dir.tar.gz"));
    run(tar.arg(format!("./{path}")))
}

/// Authenticates by token and does not verify the server, so the test outlives the archive's certificates.
fn get(plane: &ControlPlane, path: &str) -> Result<String, String> {
    attempt(&mut plane.kubectl_as(ADMIN_TOKEN, &format!("get --raw {path}")))
}

pub fn unpack(archive: &str, data_dir: &Path) {
    std::fs::create_dir_all(data_dir).unwrap();
    let mut tar = Command::new("tar");
    tar.arg("-xzf").arg(frozen(archive));
    run(tar.args(["--no-same-owner", "-C"]).arg(data_dir));
}

/// Compares every recorded list with what `get` returns for its path, and counts the objects.
pub fn assert_serves_the_dump(get: impl Fn(&str) -> Result<String, String>) -> usize {
    assert_serves("dump.jsonl", get)
}

fn assert_serves(dump: &str, get: impl Fn(&str) -> Result<String, String>) -> usize {
    eventually("the API server is ready", || get("/readyz"));
    let dump = std::fs::read_to_string(frozen(dump)).unwrap();
    let compare = |line: &str| {
        let recorded: Value = serde_json::from_str(line).unwrap();
        let path = recorded["path"].as_str().unwrap();
        let served: Value = serde_json::from_str(&eventually(path, || get(path))).unwrap();
        if path.ends_with("/rebootplans") {
            assert_eq!(schedule_and_run(&served), schedule_and_run(&recorded));
        } else {
            assert_eq!(served["items"], recorded["items"], "{path}");
        }
        recorded["items"].as_array().unwrap().len()
    };
    dump.lines().map(compare).sum()
}

/// The stable fields of the RebootPlan in a list. Its controller cannot be disabled, and records in the window that it was
/// restored, or why it did not run.
fn schedule_and_run(list: &Value) -> Value {
    let plan = &list["items"][0];
    let schedule = ["day", "time", "remoteSites", "timeoutSeconds"].map(|key| &plan["window"][key]);
    json!([schedule, plan["run"]])
}

#[test]
fn the_released_data_directory_reads_back_whole() {
    // Controllers would update the objects while they are compared.
    let options = ["--disable-scheduler", "--disable-controller-manager"];
    let mut plane = ControlPlane::spawn_on(&options, |data_dir| {
        unpack("data-dir.tar.gz", data_dir);
        Vec::new()
    });
    assert_eq!(assert_serves_the_dump(|path| get(&plane, path)), 18);

    // Whatever this version migrates or writes must open again.
    let create = "-n default create secret generic new --from-literal=a=b";
    run(&mut plane.kubectl_as(ADMIN_TOKEN, create));
    plane.sampan.terminate();
    plane.start_again();
    assert_eq!(assert_serves_the_dump(|path| get(&plane, path)), 18);
    get(&plane, "/api/v1/namespaces/default/secrets/new").unwrap();

    for path in IDENTITY_FILES {
        let now = std::fs::read_to_string(plane.sampan.data_dir.join(path)).unwrap();
        assert_eq!(now, released_file(path), "{path}");
    }
}
