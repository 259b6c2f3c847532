//! What the releases with HA stored: a single server, the members of a cluster, a backup, and the keys in etcd.

use std::path::Path;

use super::{assert_serves, frozen, unpack};
use crate::support::etcd::Etcd;
use crate::support::netns::{self, Namespace};
use crate::support::process::{ADMIN_TOKEN, Sampan, token_file};
use crate::support::{Scratch, attempt, eventually, long, run};

/// The members were at these addresses of one machine.
fn address(server: usize) -> String {
    format!("127.0.0.{}", server + 1)
}

fn start(directory: &Path, machine: &Namespace, server: usize, more: &[String]) -> Sampan {
    // Controllers would update the objects while they are compared.
    let options = format!(
        "--disable-agent --disable-scheduler --disable-controller-manager --node-name=s{server} --bind-address={address} \
         --advertise-address={address} --write-kubeconfig={} --kube-apiserver-arg=token-auth-file={}",
        directory.join("kubeconfig").display(),
        token_file(directory).display(),
        address = address(server),
    );
    let options: Vec<String> = options.split(' ').map(str::to_owned).collect();
    Sampan::start(
        "server",
        directory,
        Some(machine),
        &[&options, more].concat(),
    )
}

fn kubectl(process: &Sampan, server: usize, arguments: &str) -> Result<String, String> {
    attempt(&mut process.kubectl(&format!(
        "--kubeconfig=/dev/null --insecure-skip-tls-verify --server=https://{}:6443 --token={ADMIN_TOKEN} {arguments}",
        address(server)
    )))
}

fn has_reboot_plan(release: &str) -> bool {
    ["0.5.0", "0.6.0", "0.7.0", "0.8.0"].contains(&release)
}

fn assert_is_whole(release: &str, process: &Sampan, server: usize) {
    let get = |path: &str| kubectl(process, server, &format!("get --raw {path}"));
    let count = if has_reboot_plan(release) { 19 } else { 18 };
    assert_eq!(assert_serves(&format!("{release}/dump.jsonl"), get), count);
}

fn assert_has_secret(process: &Sampan, server: usize, name: &str) {
    let get = format!("get secret {name} -o jsonpath={{.data.a}}");
    assert_eq!(eventually(&get, || kubectl(process, server, &get)), "Yg==");
}

/// Repeats until there is a leader.
fn assert_takes_a_write(process: &Sampan, round: usize) {
    let write = format!("annotate --overwrite namespace default round={round}");
    eventually(&write, || kubectl(process, 0, &write));
}

/// For this, the controller has to parse the release's plan and write it back.
fn assert_reboot_window_is_suspended(process: &Sampan) {
    let wait = "wait rebootplan/cluster --for=jsonpath={.window.failure.node}=s0";
    eventually(wait, || kubectl(process, 0, wait));
}

fn member_id(directory: &Path) -> u64 {
    let record = std::fs::read(directory.join("d/server/member.json")).unwrap();
    serde_json::from_slice::<serde_json::Value>(&record).unwrap()["id"]
        .as_u64()
        .unwrap()
}

#[test]
fn a_single_server_and_a_backup_read_back_whole() {
    open_single_server_and_backup("ha");
    open_single_server_and_backup("0.5.0");
    open_single_server_and_backup("0.6.0");
    open_single_server_and_backup("0.7.0");
    open_single_server_and_backup("0.8.0");
    // These have the same formats as `ha`.
    if long() {
        open_single_server_and_backup("0.2.0");
        open_single_server_and_backup("0.3.0");
        open_single_server_and_backup("0.4.0");
    }
}

fn open_single_server_and_backup(release: &str) {
    let (scratch, [machine, _]) = (Scratch::new("frozen"), netns::pair());
    let [single, restored] = ["single", "restored"].map(|name| scratch.path().join(name));
    unpack(&format!("{release}/single.tar.gz"), &single.join("d"));
    let mut restore = machine.command(env!("CARGO_BIN_EXE_sampan"));
    restore.args(["restore", "--skip-config", "--no-start", "--data-dir"]);
    run(restore
        .arg(restored.join("d"))
        .arg(frozen(&format!("{release}/backup.tar.gz"))));
    for directory in [single, restored] {
        let mut process = start(&directory, &machine, 0, &[]);
        assert_is_whole(release, &process, 0);
        if has_reboot_plan(release) && directory.ends_with("restored") {
            assert_reboot_window_is_suspended(&process);
            assert_is_whole(release, &process, 0);
        }
        process.terminate();
    }
}

#[test]
fn three_members_resume_as_they_were() {
    let (scratch, [machine, _]) = (Scratch::new("frozen"), netns::pair());
    let directory = |server| scratch.path().join(format!("s{server}"));
    for server in 0..3 {
        unpack(
            &format!("ha/s{server}.tar.gz"),
            &directory(server).join("d"),
        );
    }
    let ids = [0, 1, 2].map(|server| member_id(&directory(server)));
    // The second round opens what this version has migrated or written.
    for _ in 0..2 {
        let mut processes =
            [0, 1, 2].map(|server| start(&directory(server), &machine, server, &[]));
        for (server, process) in processes.iter().enumerate() {
            assert_is_whole("ha", process, server);
            assert_has_secret(process, server, "in-the-log");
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

#[test]
fn two_servers_and_a_witness_resume_as_they_were() {
    resume_two_servers_and_a_witness("0.5.0");
    resume_two_servers_and_a_witness("0.6.0");
    resume_two_servers_and_a_witness("0.7.0");
    resume_two_servers_and_a_witness("0.8.0");
    // The witnesses of these have the formats of 0.5.0's, and so do the servers since 0.3.0. Those of 0.2.0 have the log of `ha`.
    if long() {
        resume_two_servers_and_a_witness("0.2.0");
        resume_two_servers_and_a_witness("0.3.0");
        resume_two_servers_and_a_witness("0.4.0");
    }
}

fn resume_two_servers_and_a_witness(release: &str) {
    let (scratch, [machine, _]) = (Scratch::new("frozen"), netns::pair());
    let directories = ["s0", "s1", "s2"].map(|name| {
        let directory = scratch.path().join(name);
        unpack(&format!("{release}/{name}.tar.gz"), &directory.join("d"));
        directory
    });
    let ids = || directories.each_ref().map(|directory| member_id(directory));
    let released_ids = ids();
    let witness_options = [
        "--witness".to_owned(),
        "--node-name=s2".to_owned(),
        format!("--server=https://{}:6443", address(0)),
        format!("--bind-address={}", address(2)),
        format!("--advertise-address={}", address(2)),
    ];

    // The second round opens what this version has migrated or written.
    for round in 0..2 {
        let mut witness =
            Sampan::start("server", &directories[2], Some(&machine), &witness_options);
        let mut servers = [0, 1].map(|server| start(&directories[server], &machine, server, &[]));
        for (server, process) in servers.iter().enumerate() {
            assert_is_whole(release, process, server);
            assert_has_secret(process, server, "in-the-log");
        }

        // Now the quorum needs the witness.
        servers[1].terminate();
        assert_takes_a_write(&servers[0], round);
        servers[0].terminate();
        witness.terminate();
    }
    assert_eq!(ids(), released_ids);
}

#[test]
fn the_keys_in_etcd_read_back_whole() {
    let (scratch, machines) = (Scratch::new("frozen"), netns::pair());
    let mut etcd = Etcd::cluster(&scratch.path().join("etcd"), &machines[..1], &[]).remove(0);
    unpack("0.2.0/etcd/snapshot.tar.gz", scratch.path());
    etcd.restore_snapshot(&scratch.path().join("etcd.snapshot"));
    etcd.start();
    etcd.wait_healthy();
    let directory = scratch.path().join("s0");
    unpack("0.2.0/etcd/server.tar.gz", &directory.join("d"));

    for round in 0..2 {
        let mut process = start(&directory, &machines[0], 0, &Etcd::sampan_options(&[&etcd]));
        assert_is_whole("0.2.0/etcd", &process, 0);
        assert_has_secret(&process, 0, "in-etcd");
        assert_takes_a_write(&process, round);
        process.terminate();
    }
}
