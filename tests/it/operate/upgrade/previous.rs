//! The real previous release beside this one, as agent, Raft peer and witness. This is the slice `skew` of `tests/run --long`.

use std::process::Command;

use serde_json::json;

use super::cluster::upgrade_until;
use super::{KUBECONFIG, SAMPAN};
use crate::support::machine::{Machine, fails};
use crate::support::netns::lan;
use crate::support::process::ANY_DISK;
use crate::support::{Scratch, attempt, eventually, run, tools};

const ROOT: &str = env!("CARGO_MANIFEST_DIR");
const CURRENT: &str = env!("CARGO_PKG_VERSION");

fn version_on(machine: &Machine) -> String {
    let line = run(&mut machine.sampan(&["version"]));
    line.split(' ').nth(1).unwrap().to_owned()
}

fn stop(machine: &Machine) {
    let data_dir = &machine.data_dir;
    machine.shell(&format!(
        "kill $(cat /run/sampan.pid); flock {data_dir}/lock true"
    ));
}

fn start(machine: &Machine) {
    machine.shell(
        "set -a; . /etc/sampan/sampan.env; \
         setsid /usr/local/bin/sampan $(cat /etc/sampan/arguments) >/var/log/sampan.log 2>&1 & echo $! >/run/sampan.pid",
    );
}

#[test]
#[ignore = "runs with --long"]
fn the_previous_release_runs_beside_this_one_and_an_older_one_does_not() {
    let clone = run(&mut Command::new(format!(
        "{ROOT}/tests/tools/previous-release"
    )));
    let previous = format!("{}/target/debug/sampan", clone.trim());
    let shared = Scratch::new("skew");
    let path = |name: &str| shared.path().join(name).display().to_string();

    let (switch, _) = lan(0);
    let names = ["s1", "s2", "w", "a1", "old"];
    let machines = names.map(|name| Machine::new(&format!("skew-{name}")));
    let addresses: Vec<String> = (1..)
        .zip(&machines)
        .map(|(host, machine)| machine.plug_into(&switch, host))
        .collect();
    let [s1, s2, witness, a1, old] = &machines;
    let kubectl = |line: &str| eventually(line, || attempt(&mut s1.kubectl(KUBECONFIG, line)));
    let all_vote = || {
        eventually("all servers vote", || {
            let list = attempt(&mut s1.sampan(&["member", "list"]))?;
            list.contains("3 of 3 voters up").then_some(()).ok_or(list)
        });
    };

    // The release before the previous one is played by the previous one, under another number.
    let printed = run(Command::new(&previous).arg("version"));
    let number = printed.split(' ').nth(1).unwrap();
    let too_old = path("too-old");
    s1.shell(&format!(
        "LC_ALL=C sed 's,+sampan{number},+sampan0.7.0,g; s,sampan-agent/{number},sampan-agent/0.7.0,g' {previous} >{too_old} && chmod +x {too_old}"
    ));
    let joining = format!("--server=https://{}:6443 --token=t", addresses[0]);
    let installs = [
        format!("{previous} install server --cluster-init --token=t '{ANY_DISK}'"),
        format!("{previous} install server {joining} '{ANY_DISK}'"),
        format!("{previous} install server --witness {joining}"),
        format!("{previous} install agent {joining} '{ANY_DISK}'"),
        format!("{too_old} install agent {joining} '{ANY_DISK}'"),
    ];
    for ((machine, name), install) in machines.iter().zip(names).zip(installs) {
        let slow = if install.contains(" server") {
            "--raft-profile=slow"
        } else {
            ""
        };
        machine.shell(&format!(
            "{install} {slow} --node-name={name} --data-dir={}",
            machine.data_dir
        ));
    }
    all_vote();

    // An app with a volume on the agent, and a Pod on the machine that is too old.
    let busybox = tools().join("busybox/bin/busybox");
    for tag in ["1", "2"] {
        s1.shell(&format!(
            "BUSYBOX={} {ROOT}/packaging/web-image.sh diary:{tag} | sampan image import -",
            busybox.display()
        ));
    }
    let claim = json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": "diary"},
        "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Mi"}}}});
    let diary = json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "diary"}, "spec": {
        "strategy": {"type": "Recreate"}, "selector": {"matchLabels": {"app": "diary"}},
        "template": {"metadata": {"labels": {"app": "diary"}}, "spec": {
            "nodeSelector": {"kubernetes.io/hostname": "a1"}, "terminationGracePeriodSeconds": 0,
            "volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": "diary"}}],
            "containers": [{"name": "app", "image": "diary:1", "command": ["sleep", "86400"],
                "volumeMounts": [{"name": "data", "mountPath": "/data"}]}]}}}});
    let stranded = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "stranded"}, "spec": {
        "nodeName": "old", "tolerations": [{"operator": "Exists", "effect": "NoExecute", "tolerationSeconds": 3600}],
        "containers": [{"name": "p", "image": "sampan.io/pause:1", "imagePullPolicy": "Never"}]}});
    std::fs::write(path("objects"), format!("{claim}\n{diary}\n{stranded}\n")).unwrap();
    kubectl(&format!("apply -f {}", path("objects")));
    kubectl("rollout status deploy/diary --timeout=20s");
    kubectl("wait --for=condition=Ready pod/stranded --timeout=20s");
    let container = || {
        kubectl(
            "get pod stranded -o jsonpath={.status.containerStatuses[0]['containerID','state']}",
        )
    };
    let running = container();
    std::fs::create_dir(path("repository")).unwrap();
    run(&mut s1.sampan(&["backup", "setup", &path("repository")]));

    // The previous release's own command is refused by the new executable.
    let said = fails(&mut s1.sampan(&["upgrade", "--cluster", SAMPAN]));
    assert!(said.contains("leaves out old (0.7)"), "{said}");
    assert_eq!(version_on(s1), number);

    stop(old);
    eventually("the stopped agent is not Ready", || {
        attempt(&mut s1.kubectl(
            KUBECONFIG,
            "wait --for=condition=Ready=Unknown node/old --timeout=20s",
        ))
    });
    let wait_for_eviction_taint = |is_wanted: bool| {
        eventually("the eviction taint changes", || {
            let effects = kubectl("get node old -o jsonpath={.spec.taints[*].effect}");
            (effects.contains("NoExecute") == is_wanted)
                .then_some(())
                .ok_or(effects)
        });
    };
    wait_for_eviction_taint(true);
    let (is_success, _) = upgrade_until(s1, &[SAMPAN], "upgraded to");
    assert!(is_success);
    all_vote();

    // A backup and an undo on an agent of the previous release, under a leader of each release.
    let exec = |line: &str| {
        eventually(line, || {
            attempt(
                s1.kubectl(KUBECONFIG, "exec deploy/diary -- sh -c")
                    .arg(line),
            )
        })
    };
    let update_and_undo = |text: &str| {
        exec(&format!("echo {text} >/data/page"));
        run(&mut s1.sampan(&["backup", "now"]));
        kubectl("set image deploy/diary app=diary:2");
        kubectl("rollout status deploy/diary --timeout=20s");
        exec("echo migrated >/data/page");
        run(&mut s1.sampan(&["undo", "deployment/diary", "--yes"]));
        kubectl("rollout status deploy/diary --timeout=20s");
        assert_eq!(kubectl("get deploy/diary -o jsonpath={..image}"), "diary:1");
        assert_eq!(exec("cat /data/page").trim(), text);
    };
    update_and_undo("first");

    // An agent whose new executable fails goes back by itself.
    let failing = path("failing");
    s1.shell(&format!(
        "printf '#!/bin/sh\\ncase $* in *--check) ;; agent*) echo \"sampan: out of luck\"; exit 1 ;; esac\\nexec {SAMPAN} \"$@\"\\n' >{failing}"
    ));
    let (is_success, _) = upgrade_until(
        s1,
        &["--cluster", &failing],
        "stopped at a1: the upgrade was rolled back",
    );
    assert!(!is_success);
    assert_eq!(
        [s1, s2, witness, a1].map(version_on),
        [CURRENT, CURRENT, number, number]
    );
    all_vote();
    update_and_undo("second");

    // No server of the previous release is left to take the old agent.
    wait_for_eviction_taint(false);
    start(old);
    eventually("the old agent is told why it is refused", || {
        let log = old.shell("cat /var/log/sampan.log");
        let is_told = log.contains("is too old for this cluster");
        is_told.then_some(()).ok_or(log)
    });
    let status = run(&mut s1.sampan(&["status"]));
    assert!(
        status.contains("upgrade old: Sampan 0.7 is too old"),
        "{status}"
    );
    assert!(status.contains("sudo ./sampan install"), "{status}");
    old.shell(&format!("{SAMPAN} install"));
    kubectl("wait --for=condition=Ready node/old pod/stranded --timeout=20s");
    assert_eq!(container(), running);

    let (is_success, said) = upgrade_until(
        s1,
        &["--cluster", SAMPAN],
        "4 of 5 machines run the release",
    );
    assert!(is_success && said.contains("w is left out"), "{said}");
    upgrade_until(witness, &[SAMPAN], "upgraded to");
    assert_eq!(machines.each_ref().map(version_on), [CURRENT; 5]);

    // The previous release opens what this one has left, in every role.
    for machine in [a1, witness, s2] {
        let (is_success, _) = upgrade_until(machine, &[&previous], "upgraded to");
        assert!(is_success);
        assert_eq!(version_on(machine), number);
        all_vote();
    }
    assert_eq!(exec("cat /data/page").trim(), "second");
    run(&mut s2.sampan(&["backup", "now"]));
    assert_eq!(container(), running);
}
