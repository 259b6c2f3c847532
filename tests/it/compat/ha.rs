//! What the first release with HA stored: a single server, the three members of a cluster, and a backup.

use std::path::Path;

use super::{assert_serves, frozen, unpack};
use crate::support::netns::{self, Namespace};
use crate::support::process::{ADMIN_TOKEN, Sampan, token_file};
use crate::support::{Scratch, attempt, eventually, run};

/// The members were at these addresses of one machine.
fn address(server: usize) -> String {
    format!("127.0.0.{}", server + 1)
}

fn start(directory: &Path, machine: &Namespace, server: usize) -> Sampan {
    // Controllers would update the objects while they are compared.
    let options = format!(
        "--disable-agent --disable-scheduler --disable-controller-manager --node-name=s{server} --bind-address={address} \
         --advertise-address={address} --write-kubeconfig={} --kube-apiserver-arg=token-auth-file={}",
        directory.join("kubeconfig").display(),
        token_file(directory).display(),
        address = address(server),
    );
    let options: Vec<String> = options.split(' ').map(str::to_owned).collect();
    Sampan::start("server", directory, Some(machine), &options)
}

fn kubectl(process: &Sampan, server: usize, arguments: &str) -> Result<String, String> {
    attempt(&mut process.kubectl(&format!(
        "--kubeconfig=/dev/null --insecure-skip-tls-verify --server=https://{}:6443 --token={ADMIN_TOKEN} {arguments}",
        address(server)
    )))
}

fn assert_is_whole(process: &Sampan, server: usize) {
    let get = |path: &str| kubectl(process, server, &format!("get --raw {path}"));
    assert_eq!(assert_serves("ha/dump.jsonl", get), 18);
}

#[test]
fn a_single_server_and_a_backup_read_back_whole() {
    let (scratch, [machine, _]) = (Scratch::new("frozen"), netns::pair());
    let [single, restored] = ["single", "restored"].map(|name| scratch.path().join(name));
    unpack("ha/single.tar.gz", &single.join("d"));
    let mut restore = machine.command(env!("CARGO_BIN_EXE_sampan"));
    restore.args(["restore", "--skip-config", "--no-start", "--data-dir"]);
    run(restore
        .arg(restored.join("d"))
        .arg(frozen("ha/backup.tar.gz")));
    for directory in [single, restored] {
        let mut process = start(&directory, &machine, 0);
        assert_is_whole(&process, 0);
        process.terminate();
    }
}

#[test]
fn three_members_resume_as_they_were() {
    let (scratch, [machine, _]) = (Scratch::new("frozen"), netns::pair());
    let directory = |server| scratch.path().join(format!("s{server}"));
    let id = |server| {
        let record = std::fs::read(directory(server).join("d/server/member.json")).unwrap();
        serde_json::from_slice::<serde_json::Value>(&record).unwrap()["id"]
            .as_u64()
            .unwrap()
    };
    for server in 0..3 {
        unpack(
            &format!("ha/s{server}.tar.gz"),
            &directory(server).join("d"),
        );
    }
    let ids = [0, 1, 2].map(id);
    // The second round opens what this version has migrated or written.
    for _ in 0..2 {
        let mut processes = [0, 1, 2].map(|server| start(&directory(server), &machine, server));
        for (server, process) in processes.iter().enumerate() {
            assert_is_whole(process, server);
            let get = "get secret in-the-log -o jsonpath={.data.a}";
            assert_eq!(eventually(get, || kubectl(process, server, get)), "Yg==");
        }
        // None has had to join again.
        let members = eventually("the members", || {
            kubectl(&processes[0], 0, "get --raw /sampan/v1/members")
        });
        assert!(
            ids.iter().all(|id| members.contains(&format!("{id:016x}"))),
            "{members}"
        );
        processes.iter_mut().for_each(Sampan::terminate);
    }
}
