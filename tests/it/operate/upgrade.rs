//! Drills of `sampan upgrade`. Shell scripts that wrap the real executable stand in for other versions.

mod cluster;
mod floor;
mod previous;
mod runtime;
mod witness;

use std::process::Stdio;

use crate::storage::backup::sampan;
use crate::support::machine::{Ended, Machine, difference, fails};
use crate::support::process::{ANY_DISK, ControlPlane};
use crate::support::{attempt, eventually, run};

const SAMPAN: &str = env!("CARGO_BIN_EXE_sampan");
const KUBECONFIG: &str = "/etc/sampan/sampan.yaml";
const POD: &str = "run p --image=sampan.io/pause:1 --image-pull-policy=Never";
/// Tells executables apart without reading 300 MB.
const INSTALLED: &str = "head -c 4096 /usr/local/bin/sampan | md5sum";

/// Starts the installed executable as an init system would.
fn boot(machine: &Machine) {
    let log = "/var/log/sampan.log";
    machine.shell(&format!(
        "setsid /usr/local/bin/sampan $(cat /etc/sampan/arguments) >{log} 2>&1 & echo $! >/run/sampan.pid"
    ));
    eventually("the node is ready", || {
        attempt(
            machine
                .command("grep")
                .args(["pod network configured", log]),
        )?;
        attempt(&mut machine.sampan(&["status", "--quiet"]))
    });
}

/// Writes a version that runs `at_start` before it starts a server.
fn version(machine: &Machine, name: &str, at_start: &str) -> String {
    let path = format!("/var/lib/versions/{name}");
    machine.shell(&format!(
        "mkdir -p /var/lib/versions && cat >{path} <<'END'\n#!/bin/sh\n\
         case $* in *--check) ;; server*) {at_start} ;; esac\nexec {SAMPAN} \"$@\"\nEND"
    ));
    path
}

#[test]
fn a_failed_or_interrupted_upgrade_rolls_back_with_containers_untouched() {
    let machine = Machine::new("upgrade");
    let empty = machine.picture();
    let kubectl = |line: &str| run(&mut machine.kubectl(KUBECONFIG, line));
    let data = format!("--data-dir={}", machine.data_dir);
    run(&mut machine.install(&["server", &data, "--node-name=u", ANY_DISK]));
    eventually("the Pod is created", || {
        attempt(&mut machine.kubectl(KUBECONFIG, POD))
    });
    kubectl("wait --for=condition=Ready pod/p --timeout=180s");
    let container =
        || kubectl("get pod p -o jsonpath={.status.containerStatuses[0]['containerID','state']}");
    let (old, running) = (machine.shell(INSTALLED), container());
    let is_as_before = || {
        assert_eq!(machine.shell(INSTALLED), old);
        assert_eq!(container(), running);
    };
    let upgrade = |arguments: &[&str]| machine.sampan(&[&["upgrade"], arguments].concat());

    let good = version(&machine, "good", ":");
    let service = machine.shell("cat /run/sampan.pid");
    let zeros = format!("--sha256={}", "0".repeat(64));
    for (arguments, expected) in [
        (&["/bin/true"][..], "not a sampan executable"),
        (&["/var/lib/missing"], "cannot get /var/lib/missing"),
        (&[&good, &zeros], "does not match its SHA-256 checksum"),
    ] {
        let said = fails(&mut upgrade(arguments));
        assert!(
            said.contains(expected) && said.contains("nothing was done"),
            "{said}"
        );
    }
    let said = run(&mut upgrade(&[&good, "--check"]));
    let checks = "passed: API, scheduling, Pod start, Pod to Service, DNS";
    assert!(said.contains(checks), "{said}");
    assert_eq!(machine.shell("cat /run/sampan.pid"), service);

    let unscheduled = version(&machine, "a", r#"set -- "$@" --disable-scheduler"#);
    let said = fails(&mut upgrade(&[&unscheduled, "--timeout=8s"]));
    let expected = r#"rolled back: the check "scheduling" failed"#;
    assert!(said.contains(expected), "{said}");
    is_as_before();
    let crashing = version(&machine, "b", "echo 'sampan: out of luck'; exit 1");
    let said = fails(&mut upgrade(&[&crashing]));
    assert!(
        said.contains("rolled back: the service exited: out of luck"),
        "{said}"
    );
    is_as_before();

    // A power cut: the upgrade and a version that never comes up both die, and the service starts as it would at boot.
    let hanging = version(&machine, "c", "echo $$ >/run/hanging; exec sleep 600");
    let interrupted = Ended(upgrade(&[&hanging]).stdout(Stdio::null()).spawn().unwrap());
    eventually("the new version is started", || {
        attempt(machine.command("test").args(["-s", "/run/hanging"]))
    });
    drop(interrupted);
    machine.shell("kill -9 $(cat /run/hanging); rm /run/hanging");
    boot(&machine);
    is_as_before();

    machine.shell(
        "cd /var/lib/versions && arch=$(uname -m | sed 's/x86_64/amd64/; s/aarch64/arm64/') && \
         gzip <good >sampan-linux-$arch.gz && sha256sum sampan-linux-* >SHA256SUMS",
    );
    let web = machine.serve("/var/lib/versions".as_ref());
    let said = run(&mut upgrade(&[crate::support::machine::WEB_URL]));
    drop(web);
    assert!(said.contains("upgraded to sampan "), "{said}");
    machine.shell(&format!("cmp {good} /usr/local/bin/sampan"));
    assert_eq!(container(), running);
    assert!(run(&mut upgrade(&[&good])).contains("installed already"));
    let backups = run(&mut machine.sampan(&["backup", "list"]));
    assert_eq!(backups.matches("/upgrade-u-").count(), 3, "{backups}");
    eventually("the test Pods are gone", || {
        let pods = kubectl("get pods -n kube-system -o name");
        pods.is_empty().then_some(()).ok_or(pods)
    });

    run(&mut machine.sampan(&["uninstall", "--purge"]));
    machine.shell("rm -rf /var/lib/.kube /var/lib/versions");
    let left = difference(&empty, &machine.picture());
    assert!(left.is_empty(), "left after a purge: {left:#?}");
}

#[test]
fn an_agent_takes_the_executable_of_its_server() {
    let machine = Machine::new("upgrade-agent");
    let mut server = machine.command(SAMPAN);
    server.args([
        "server",
        "--disable-agent",
        "--data-dir=/var/lib/server",
        "--token=t",
    ]);
    server.args([
        "--write-kubeconfig=/var/lib/kubeconfig",
        "--advertise-address=10.97.0.1",
    ]);
    let _server = Ended(server.stderr(Stdio::null()).spawn().unwrap());
    let old = version(&machine, "old", ":");
    let data = format!("--data-dir={}", machine.data_dir);
    let agent = [
        "agent",
        &data,
        "--server=https://10.97.0.1:6443",
        "--token=t",
        ANY_DISK,
    ];
    run(&mut machine.install(&agent));
    machine.shell(&format!(
        "kill $(cat /run/sampan.pid); flock {}/lock install {old} /usr/local/bin/sampan",
        machine.data_dir
    ));
    boot(&machine);

    let said = run(&mut machine.sampan(&["upgrade"]));
    assert!(
        said.contains("passed: API, Pod start, Pod to Service, DNS"),
        "{said}"
    );
    machine.shell(&format!("cmp {SAMPAN} /usr/local/bin/sampan"));
    // Pods still start: the CNI plugin's links have survived the end of the trial.
    run(&mut machine.sampan(&["upgrade", "--check", &old]));
    run(&mut machine.sampan(&["inspect", "--output=/var/lib/bundle"]));
    let bundle = machine.shell("tar xzOf /var/lib/bundle");
    assert!(bundle.contains("agent/tls/client-kubelet.crt"));
    let manifests = format!("ls -A {}/agent/pod-manifests", machine.data_dir);
    assert_eq!(machine.shell(&manifests), "");
}

#[test]
fn one_of_three_servers_is_upgraded_only_while_the_others_have_a_quorum() {
    let machine = Machine::new("upgrade-ha");
    let options = |n: u8| {
        let line =
            format!("server --disable-agent --token=t --node-name=s{n} --bind-address=127.0.0.{n}");
        Vec::from_iter(line.split(' ').map(str::to_owned))
    };
    let data = format!("--data-dir={}", machine.data_dir);
    run(machine
        .install(&[])
        .args(options(1))
        .args(["--cluster-init", &data]));
    let join = |n: u8| {
        let mut server = machine.command(SAMPAN);
        server
            .args(options(n))
            .arg("--server=https://127.0.0.1:6443");
        server.arg(format!("--data-dir=/var/lib/s{n}"));
        server.arg(format!("--write-kubeconfig=/var/lib/s{n}.yaml"));
        Ended(server.stderr(Stdio::null()).spawn().unwrap())
    };
    let wait_for = |voters: &str| {
        eventually(voters, || {
            let list = attempt(&mut machine.sampan(&["member", "list"]))?;
            list.contains(voters).then_some(()).ok_or(list)
        });
    };
    let (_second, third) = (join(2), join(3));
    wait_for("3 of 3 voters up");
    let new = version(&machine, "new", ":");

    let lease = "{apiVersion: coordination.k8s.io/v1, kind: Lease, \
        metadata: {name: sampan-upgrade, namespace: kube-system}, spec: {holderIdentity: s2}}";
    machine.shell(&format!("echo '{lease}' >/var/lib/lease.yaml"));
    run(&mut machine.kubectl(KUBECONFIG, "create -f /var/lib/lease.yaml"));
    let said = fails(&mut machine.sampan(&["upgrade", &new]));
    assert!(said.contains("server s2 is being upgraded"), "{said}");
    run(&mut machine.kubectl(KUBECONFIG, "delete -f /var/lib/lease.yaml"));

    eventually("each server has recorded its version", || {
        let line = "get leases -n kube-system -l sampan.io/kubernetes-minor -o name";
        let names = run(&mut machine.kubectl(KUBECONFIG, line));
        (names.lines().count() == 3).then_some(()).ok_or(names)
    });

    drop(third);
    wait_for("2 of 3 voters up");
    let said = fails(&mut machine.sampan(&["upgrade", &new]));
    assert!(said.contains("would lose its quorum"), "{said}");

    let _third = join(3);
    wait_for("3 of 3 voters up");

    let said = run(&mut machine.sampan(&["upgrade", &new]));
    assert!(said.contains("upgraded to"), "{said}");
    let leases = run(&mut machine.kubectl(KUBECONFIG, "get leases -n kube-system"));
    assert!(!leases.contains("sampan-upgrade"), "{leases}");
}

/// What the old executable finds when it starts after a trial.
#[test]
fn data_rolls_back_only_if_its_format_changed_and_never_on_a_member() {
    for (options, format, expected) in [
        (&[][..], None, Some("secret/after\nsecret/before\n")),
        (&[], Some(99), Some("secret/before\n")),
        (&["--cluster-init"], Some(99), None),
    ] {
        let mut plane = ControlPlane::start(options);
        let data = plane.sampan.data_dir.clone();
        let backup = data.with_file_name("backup");
        run(&mut plane.sampan.kubectl("create secret generic before"));
        let port = plane.url.rsplit(':').next().unwrap();
        let command = format!("backup --https-listen-port={port} -o {}", backup.display());
        run(&mut sampan(&plane.sampan, &command));
        run(&mut plane.sampan.kubectl("create secret generic after"));
        plane.sampan.terminate();
        let record = serde_json::json!({"trialMarker": data.join("gone"), "backup": backup});
        std::fs::write(data.join("upgrade.json"), record.to_string()).unwrap();
        if let Some(format) = format {
            let database = rusqlite::Connection::open(data.join("server/db/state.db")).unwrap();
            let update = "UPDATE meta SET value=?1 WHERE name='format'";
            database.execute(update, [format]).unwrap();
        }

        plane.start_again();
        let Some(expected) = expected else {
            assert!(!plane.sampan.wait());
            assert!(plane.sampan.tail().contains("has format 99"));
            continue;
        };
        plane.wait_ready();
        assert_eq!(
            run(&mut plane.sampan.kubectl("get secrets -o name")),
            expected
        );
        assert!(!data.join("upgrade.json").exists());
        let kept = format!(
            "ls {}/restore-*/replaced/server/db/state.db",
            data.display()
        );
        assert_eq!(
            attempt(&mut plane.sampan.shell(&kept)).is_ok(),
            format.is_some()
        );
    }
}
