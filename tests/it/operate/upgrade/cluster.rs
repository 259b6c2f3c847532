//! `sampan upgrade --cluster` and signed releases, on three installed servers and two agents.

use std::os::unix::fs::PermissionsExt as _;
use std::process::Command;

use serde_json::json;

use super::{INSTALLED, KUBECONFIG, SAMPAN};
use crate::support::machine::{Machine, WEB_URL, fails};
use crate::support::netns::lan;
use crate::support::process::ANY_DISK;
use crate::support::{Scratch, attempt, eventually, output, run};

const ARCHITECTURES: [&str; 2] = match cfg!(target_arch = "aarch64") {
    true => ["arm64", "amd64"],
    false => ["amd64", "arm64"],
};
const KEY_FILE: &str = "/etc/sampan/release.pub";

/// Keys, and releases whose executables are scripts around the real one.
struct Workshop(Scratch);

impl Workshop {
    fn new() -> Self {
        let workshop = Self(Scratch::new("releases"));
        // Symbols are most of a debug executable, and every machine gets a copy.
        run(Command::new("strip").args(["-o", &workshop.path("sampan"), SAMPAN]));
        for name in ["ours", "other"] {
            let [public, secret] =
                ["pub", "key"].map(|end| workshop.path(&format!("{name}.{end}")));
            run(Command::new("minisign").args(["-G", "-W", "-p", &public, "-s", &secret]));
        }
        workshop
    }

    fn path(&self, name: &str) -> String {
        self.0.path().join(name).display().to_string()
    }

    /// `cases` are arms of a shell `case` on the arguments.
    fn release(&self, name: &str, key: Option<&str>, cases: &str) -> String {
        let (script, directory) = (self.path(&format!("{name}.sh")), self.path(name));
        let real = self.path("sampan");
        let text = format!("#!/bin/sh\ncase $* in *--check) ;; {cases} esac\nexec {real} \"$@\"\n");
        std::fs::write(&script, text).unwrap();
        std::fs::set_permissions(&script, std::fs::Permissions::from_mode(0o755)).unwrap();
        let mut release = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/packaging/release"));
        release.args(["--url", WEB_URL, "--out", &directory]);
        release.args(ARCHITECTURES.map(|arch| format!("--binary={arch}={script}")));
        run(release.args(key.map(|key| format!("--sign={}", self.path(&format!("{key}.key"))))));
        directory
    }
}

/// Runs `sampan upgrade` until it ends as expected, and returns all that it printed. On a loaded machine an election can fail a
/// step, after which the command is meant to be run again.
pub(super) fn upgrade_until(
    machine: &Machine,
    arguments: &[&str],
    expected: &str,
) -> (bool, String) {
    let mut all = String::new();
    for _ in 0..3 {
        let ran = output(machine.sampan(&["upgrade"]).args(arguments));
        let said = String::from_utf8_lossy(&[ran.stdout, ran.stderr].concat()).into_owned();
        println!("{said}");
        all += &said;
        if said.contains(expected) {
            return (ran.status.success(), all);
        }
    }
    panic!("never printed: {expected}");
}

#[test]
fn a_cluster_is_upgraded_one_by_one_and_no_further_than_the_first_failure() {
    let workshop = Workshop::new();
    let crash = "{ echo 'sampan: out of luck'; exit 1; }";
    let fussy = format!("server*|agent*) [ ! -e /run/unlucky ] || {crash} ;;");
    let good = workshop.release("good", Some("ours"), &fussy);
    let bad = workshop.release("bad", Some("ours"), &format!("server*|agent*) {crash} ;;"));

    let (switch, _) = lan(0);
    let names = ["s1", "s2", "s3", "a1", "a2"];
    let machines = names.map(|name| Machine::new(&format!("rollout-{name}")));
    let addresses: Vec<String> = (1..)
        .zip(&machines)
        .map(|(host, machine)| machine.plug_into(&switch, host))
        .collect();
    let [s1, s2, s3, a1, a2] = &machines;
    let options = |index: usize| {
        let (name, data_dir) = (names[index], &machines[index].data_dir);
        format!("--node-name={name} --data-dir={data_dir} '{ANY_DISK}'")
    };
    let real = workshop.path("sampan");
    let joining = format!("--server=https://{}:6443 --token=t", addresses[0]);
    let kubectl = |line: &str| eventually(line, || attempt(&mut s1.kubectl(KUBECONFIG, line)));
    let apply = |object: serde_json::Value| {
        std::fs::write(workshop.path("object"), object.to_string()).unwrap();
        kubectl(&format!("apply -f {}", workshop.path("object")));
    };

    // s1 has its key from the release's installer and a1 from s1's. The others have none.
    s1.shell(&format!(
        "SAMPAN_BINARY={real} sh {good}/install.sh server --cluster-init --token=t {}",
        options(0)
    ));
    s2.shell(&format!("{real} install server {joining} {}", options(1)));
    s3.shell(&format!(
        "{real} install server --disable-agent {joining} {}",
        options(2)
    ));
    let join = ["token", "create", "--print-join-command"];
    let join = eventually("a token is created", || attempt(&mut s1.sampan(&join)));
    a1.shell(&format!("{} {}", join.trim(), options(3)));
    let token = s1.shell(&format!("cat {}/server/node-token", s1.data_dir));
    let joining = joining.replace("=t", &format!("={}", token.trim()));
    a2.shell(&format!("{real} install agent {joining} {}", options(4)));
    for machine in [s1, a1] {
        machine.shell(&format!(
            "tail -n 1 {} | cmp - {KEY_FILE}",
            workshop.path("ours.pub")
        ));
    }
    eventually("all servers vote", || {
        let list = attempt(&mut s1.sampan(&["member", "list"]))?;
        list.contains("3 of 3 voters up").then_some(()).ok_or(list)
    });
    for node in ["s1", "s2", "a1", "a2"] {
        let container =
            json!({"name": "p", "image": "sampan.io/pause:1", "imagePullPolicy": "Never"});
        let spec = json!({"nodeName": node, "tolerations": [{"operator": "Exists"}], "containers": [container]});
        apply(json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": node}, "spec": spec}));
    }
    let containers = || {
        kubectl("wait --for=condition=Ready pods --all --timeout=20s");
        kubectl(
            "get pods -o jsonpath={.items[*].status.containerStatuses[0]['containerID','state']}",
        )
    };
    let running = containers();
    assert_eq!(running.matches("containerd://").count(), 4, "{running}");
    let (old, new) = (s1.shell(INSTALLED), s1.shell(&format!("md5sum <{good}.sh")));
    let upgraded = || {
        let has_new = |machine: &Machine| {
            let installed = machine.shell(INSTALLED);
            assert!(installed == old || installed == new);
            installed == new
        };
        let all = names.iter().zip(&machines);
        Vec::from_iter(
            all.filter(|(_, machine)| has_new(machine))
                .map(|(name, _)| *name),
        )
    };

    only_what_is_signed_and_not_older_is_run(&workshop, s1, &good);

    // A node of the other architecture, and then of a release that takes no orders.
    let version = env!("CARGO_PKG_VERSION");
    let status = json!({"format": 1, "version": version, "architecture": ARCHITECTURES[1]});
    apply(json!({
        "apiVersion": "v1", "kind": "Node",
        "metadata": {"name": "far", "annotations": {"sampan.io/upgrade-status": status.to_string()}},
        "status": {"nodeInfo": {"kubeletVersion": format!("v1.36.2+sampan{version}")}},
    }));
    let lone = format!("{good}.sh");
    let said = fails(&mut s1.sampan(&["upgrade", "--cluster", &lone, "--allow-unsigned"]));
    let expected = format!("no executable for far ({})", ARCHITECTURES[1]);
    assert!(said.contains(&expected), "{said}");
    kubectl("annotate node far sampan.io/upgrade-status-");

    let services = || [s2, s3, a1, a2].map(|machine| machine.shell("cat /run/sampan.pid"));
    let untouched = services();
    let rolled_back = "the upgrade was rolled back: the service exited: out of luck";
    let stop = |release: &str, at: &str| {
        let (is_success, said) =
            upgrade_until(s1, &["--cluster", release], &format!("stopped at {at}"));
        assert!(!is_success);
        said
    };
    stop(&bad, &format!("s1: {rolled_back}"));

    // The API alone starts no upgrade, not even to a release that a server has.
    s1.shell(&format!("cp -r {bad} {}/server/release", s1.data_dir));
    let id = s1.shell(&format!("sha256sum <{bad}/SHA256SUMS"));
    let order = json!({"format": 1, "id": "forged", "release": id[..64], "timeoutSeconds": 60});
    kubectl(&format!(
        "annotate --overwrite node a2 sampan.io/upgrade={order}"
    ));
    let a2_reports = |state: &str| {
        eventually(state, || {
            let status = kubectl(
                r"get node a2 -o jsonpath={.metadata.annotations.sampan\.io/upgrade-status}",
            );
            match status.contains(&format!(r#""state":"{state}""#)) {
                true => Ok(status),
                false => Err(status),
            }
        })
    };
    let status = a2_reports("failed");
    assert!(
        status.contains("no server provides the release"),
        "{status}"
    );
    assert_eq!((upgraded(), services()), (vec![], untouched.clone()));

    // A node judges the signature by its own key.
    a1.shell(&format!("cp {} {KEY_FILE}", workshop.path("other.pub")));
    let said = stop(
        &good,
        "a1: nothing was done: the release cannot be verified",
    );
    let progress = "s2: health gate passed: API, scheduling, Pod start, Pod to Service, DNS";
    assert!(said.contains(progress), "{said}");
    assert_eq!(upgraded(), ["s1", "s2", "s3"]);
    let foreign = format!("sampan-linux-{}.gz", ARCHITECTURES[1]);
    s3.shell(&format!(
        "cmp {good}/{foreign} {}/server/release/{foreign}",
        s3.data_dir
    ));

    a1.shell(&format!(
        "cat {} >>{KEY_FILE}; touch /run/unlucky",
        workshop.path("ours.pub")
    ));
    // The first agent goes alone, whatever the size of a batch.
    let batched = ["--cluster", &good, "--batch=2"];
    let (is_success, _) = upgrade_until(s1, &batched, &format!("stopped at a1: {rolled_back}"));
    assert!(!is_success);
    assert_eq!(upgraded(), ["s1", "s2", "s3"]);
    assert_eq!(services()[3], untouched[3]);

    a1.shell("rm /run/unlucky");
    a2.shell(&format!(
        "kill $(cat /run/sampan.pid); flock {}/lock true",
        a2.data_dir
    ));
    // Instead of waiting for the node controller.
    let lost = json!({"status": {"conditions": [{"type": "Ready", "status": "Unknown"}]}});
    kubectl(&format!("patch node a2 --subresource=status -p {lost}"));
    let (is_success, said) =
        upgrade_until(s1, &["--cluster", &good], "4 of 6 machines run the release");
    assert!(is_success && said.contains("a2 is offline"), "{said}");
    let left_out = said.lines().find(|line| line.contains("far is left out"));
    assert!(
        left_out
            .unwrap()
            .ends_with("Run there: sudo sampan upgrade")
    );
    assert_eq!(upgraded(), ["s1", "s2", "s3", "a1"]);
    a2.shell(
        "set -a; . /etc/sampan/sampan.env; \
         setsid /usr/local/bin/sampan $(cat /etc/sampan/arguments) >>/var/log/sampan.log 2>&1 & echo $! >/run/sampan.pid",
    );
    a2_reports("succeeded");
    assert_eq!(upgraded(), names);
    assert_eq!(containers(), running);

    // Without a key, a checksum is all that there is.
    let zeros = format!("--sha256={}", "0".repeat(64));
    upgrade_until(a2, &[&zeros], "does not match its SHA-256 checksum");
    for (machine, is_warned) in [(a1, false), (a2, true)] {
        let _web = machine.serve(good.as_ref());
        let (_, said) = upgrade_until(machine, &[WEB_URL], "installed already");
        assert_eq!(said.contains("warning: plain http://"), is_warned, "{said}");
    }
    // With a checksum, a URL without a closing slash can be a file or a directory.
    let _web = a1.serve(workshop.path("").as_ref());
    let sum = a1.shell(&format!(
        "sha256sum <{good}/sampan-linux-{}.gz",
        ARCHITECTURES[0]
    ));
    let (url, sha256) = (
        format!("{WEB_URL}/good"),
        format!("--sha256={}", &sum[..64]),
    );
    upgrade_until(a1, &[&url, &sha256], "installed already");
}

fn only_what_is_signed_and_not_older_is_run(workshop: &Workshop, machine: &Machine, good: &str) {
    let telltale = format!("*) touch {}; exit 1 ;;", workshop.path("ran"));
    let unsigned = workshop.release("unsigned", None, &telltale);
    let foreign = workshop.release("foreign", Some("other"), &telltale);
    let older = workshop.release(
        "older",
        Some("ours"),
        "version) echo 'sampan 0.8.0'; exit ;;",
    );
    let [swapped, relisted] = ["swapped", "relisted"].map(|name| workshop.path(name));
    let own = format!("sampan-linux-{}.gz", ARCHITECTURES[0]);
    machine.shell(&format!(
        "cp -r {good} {swapped} && cp {unsigned}/{own} {swapped} && cp {unsigned}.sh {swapped}/lone && \
         cp -r {unsigned} {relisted} && cp {good}/SHA256SUMS.minisig {relisted} && rm {}",
        workshop.path("ran")
    ));
    let sum = machine.shell(&format!("sha256sum <{unsigned}/{own}"));
    let (sha256, lone) = (
        format!("--sha256={}", &sum[..64]),
        format!("{swapped}/lone"),
    );
    let older_script = format!("{older}.sh");
    for (arguments, expected) in [
        (&[&*unsigned][..], "is not signed"),
        (&[&unsigned, "--cluster"], "is not signed"),
        (&[&unsigned, &sha256], "is not signed"),
        (&["/no/such/release"], "cannot get /no/such/release"),
        (&[&foreign], "signed with a key that is not in"),
        (&[&relisted], "does not match the signature"),
        (&[&swapped], "does not match its SHA-256 checksum"),
        (&[&swapped, &sha256], "those of other files"),
        (&[&lone], "those of other files"),
        (&[good, &sha256], "does not match its SHA-256 checksum"),
        (&[&older], "0.8.0 is older than the installed"),
        (
            &[&older_script, "--allow-unsigned"],
            "0.8.0 is older than the installed",
        ),
    ] {
        let said = fails(machine.sampan(&["upgrade"]).args(arguments));
        assert!(
            said.contains(expected) && said.contains("nothing was done"),
            "{arguments:?}: {said}"
        );
    }
    machine.shell(&format!("test ! -e {}", workshop.path("ran")));
    let check = [
        &older_script,
        "--allow-unsigned",
        "--allow-downgrade",
        "--check",
    ];
    upgrade_until(machine, &check, "ready to upgrade");

    // No flag takes a member of a cluster two releases back.
    machine.shell(&format!("sed -i s/0.8.0/0.7.0/ {older_script}"));
    let said = fails(machine.sampan(&["upgrade"]).args(check));
    assert!(said.contains("Sampan 0.7 cannot run beside"), "{said}");
}
