//! Python's `kubernetes` package: `python.py` beside this file does what programs do with it.

use std::io::{BufRead, BufReader, Write};
use std::process::{Command, Stdio};

use crate::support::cluster::Cluster;
use crate::support::process::ControlPlane;
use crate::support::{run, tools};

const SCRIPT: &str = concat!(
    env!("CARGO_MANIFEST_DIR"),
    "/tests/it/api/clients/python.py"
);

fn interpreter() -> String {
    tools().join("python/bin/python").display().to_string()
}

#[test]
fn the_python_client_works_and_its_watches_survive_a_restart() {
    let mut plane = ControlPlane::start(&[]);
    let mut script = Command::new(interpreter())
        .arg(SCRIPT)
        .arg(plane.sampan.kubeconfig())
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut told = String::new();
    for line in BufReader::new(script.stdout.take().unwrap()).lines() {
        told = line.unwrap();
        if told == "restart" {
            plane.sampan.kill();
            plane.start_again();
            plane.wait_ready();
            script.stdin.take().unwrap().write_all(b"ready\n").unwrap();
        }
    }
    assert!(script.wait().unwrap().success(), "last line: {told}");
    println!("kubernetes package: {told}");
}

/// Called by the Helm test, which has a cluster with Pods.
pub fn streams_work(cluster: &Cluster, pod: &str) -> String {
    let mut script = cluster.nodes[0].command(&interpreter());
    let kubeconfig = cluster.server.kubeconfig();
    run(script.arg(SCRIPT).arg(kubeconfig).arg(pod))
        .trim()
        .to_owned()
}
