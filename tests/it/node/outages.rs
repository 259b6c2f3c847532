//! A node that is left alone: an odd machine, a full disk, a stopped agent, and a reboot without the server.

use std::net::{TcpListener, UdpSocket};
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::support::cluster::{Cluster, IMAGE, wait_ready};
use crate::support::process::{ANY_DISK, Sampan};
use crate::support::{Scratch, attempt, eventually, image, load, netns, run};

const LOOKUP: &str = "nslookup -type=a kubernetes.default.svc.cluster.local.";
const ONLY_NODES_WITH_A_RANGE: &str = "
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata: {name: range}
spec:
  matchConstraints: {resourceRules: [{apiGroups: [''], apiVersions: [v1], resources: [nodes], operations: [CREATE]}]}
  validations: [{expression: 'has(object.spec) && has(object.spec.podCIDR)'}]
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata: {name: range}
spec: {policyName: range, validationActions: [Deny]}
";

fn pod(name: &str, spec: &str, script: &str, container: &str) -> String {
    format!(
        "{{apiVersion: v1, kind: Pod, metadata: {{name: {name}}}, spec: {{terminationGracePeriodSeconds: 3, {spec}, \
         containers: [{{name: main, image: '{IMAGE}', command: [sh, -c, {script:?}], {container}}}]}}}}"
    )
}

fn until_output(what: &str, wanted: &str, mut command: Command) -> String {
    eventually(what, || {
        let got = attempt(&mut command)?;
        if got.contains(wanted) {
            Ok(got)
        } else {
            Err(got)
        }
    })
}

/// A PATH on which this script is found first.
fn with_program(directory: &Path, name: &str, script: &str) -> (String, String) {
    std::fs::write(directory.join(name), format!("#!/bin/sh\n{script}\n")).unwrap();
    std::fs::set_permissions(directory.join(name), PermissionsExt::from_mode(0o755)).unwrap();
    let rest = std::env::var("PATH").unwrap();
    ("PATH".to_owned(), format!("{}:{rest}", directory.display()))
}

/// A small tmpfs with a link to it as the data directory.
pub struct SmallDisk {
    pub disk: PathBuf,
    pub link: PathBuf,
}

impl SmallDisk {
    pub fn new(directory: &Path) -> Self {
        let (disk, link) = (directory.join("disk"), directory.join("d"));
        std::fs::create_dir(&disk).unwrap();
        run(Command::new("mount")
            .args(["-t", "tmpfs", "-o", "size=250m", "disk"])
            .arg(&disk));
        symlink(&disk, &link).unwrap();
        Self { disk, link }
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        let mut uninstall = Command::new(env!("CARGO_BIN_EXE_sampan"));
        let _done = uninstall
            .args(["uninstall", "--data-dir"])
            .arg(&self.link)
            .output();
        let _done = Command::new("umount")
            .arg("--lazy")
            .arg(&self.disk)
            .output();
    }
}

/// One server, to save CI's time: no address at boot, umask 027, its data behind a link, a resolver that starts later, a new Pod CIDR, and
/// a Pod that fills the disk.
#[test]
fn a_node_on_an_odd_machine_looks_after_itself() {
    let scratch = Scratch::new("odd");
    let [machine, _outside] = netns::pair();
    let disk = SmallDisk::new(scratch.path());
    image::write(&disk.link.join("agent/images/web.tar"), &[IMAGE]);
    run(machine.command("ip").args(["link", "set", "eth0", "down"]));
    let options = [
        "--node-name=pi".to_owned(),
        "--kubelet-arg=eviction-hard=nodefs.available<20%".to_owned(),
        "--kubelet-arg=node-status-update-frequency=1s".to_owned(),
        format!(
            "--write-kubeconfig={}",
            scratch.path().join("kubeconfig").display()
        ),
    ];
    let path = with_program(
        scratch.path(),
        "nsenter",
        "umask 027; PATH=${PATH#*:}; exec nsenter \"$@\"",
    );
    let server = Sampan::start_with("server", scratch.path(), Some(&machine), &options, &[path]);
    wait_ready(&server, "pi");
    run(machine.command("ip").args(["link", "set", "eth0", "up"]));
    until_output(
        "the node takes its address",
        &machine.address,
        server.kubectl("get node pi -o wide"),
    );

    let node = scratch.path().join("node.yaml");
    std::fs::write(&node, "{apiVersion: v1, kind: Node, metadata: {name: pi}, spec: {podCIDR: 10.42.7.0/24, podCIDRs: [10.42.7.0/24]}}").unwrap();
    // Otherwise the kubelet registers again between the deletion and the creation, on a busy machine every time.
    server.apply(ONLY_NODES_WITH_A_RANGE);
    eventually("the Node is replaced", || {
        attempt(&mut server.kubectl(&format!("replace --force -f {}", node.display())))
    });
    run(&mut server.kubectl("delete validatingadmissionpolicybinding range"));
    until_output(
        "DNS moves",
        "10.42.7.1",
        server.kubectl("get endpointslices -n kube-system"),
    );
    let namespace = machine.path();
    let resolver = move || {
        load::enter(namespace.as_ref());
        (
            UdpSocket::bind("0.0.0.0:53").unwrap(),
            TcpListener::bind("0.0.0.0:53").unwrap(),
        )
    };
    let _resolver = std::thread::spawn(resolver).join().unwrap();

    run(&mut server.kubectl("create secret generic word --from-literal=word=one"));
    let volume = "nodeName: pi, securityContext: {runAsUser: 1000, runAsGroup: 1000}, tolerations: [{operator: Exists}], volumes: [{name: v, secret: {secretName: word}}]";
    server.apply(&pod(
        "quiet",
        volume,
        "exec sleep 999",
        "volumeMounts: [{name: v, mountPath: /v}]",
    ));
    let in_quiet = |line| server.kubectl_args(&["exec", "quiet", "--", "sh", "-c", line]);
    until_output("names resolve", "10.43.0.1\n", in_quiet(LOOKUP));
    run(&mut server.kubectl_args(&[
        "patch",
        "secret",
        "word",
        "-p",
        r#"{"stringData": {"word": "two"}}"#,
    ]));
    until_output("the Secret changes", "two", in_quiet("cat /v/word"));

    let space = rustix::fs::statvfs(&disk.disk).unwrap();
    let fill = format!(
        "head -c {} /dev/zero >/file; exec sleep 999",
        space.f_bavail * space.f_frsize - (30 << 20)
    );
    server.apply(&pod("hog", "nodeName: pi", &fill, ""));
    let hog = until_output(
        "the hog is evicted",
        "reason: Evicted",
        server.kubectl("get pod hog -o yaml"),
    );
    assert!(hog.contains("TerminationByKubelet"), "{hog}");
    until_output(
        "the event",
        "Largest consumers: default/hog",
        server.kubectl("get events"),
    );
    eventually("the space is back", || {
        let free = rustix::fs::statvfs(&disk.disk).unwrap().f_bavail;
        (free * 5 > space.f_blocks)
            .then_some(())
            .ok_or(free.to_string())
    });
    server.apply(&pod("late", "nodeName: pi", "true", ""));
    until_output(
        "admission",
        "had condition: [DiskPressure]",
        server.kubectl("get pod late -o jsonpath={.status.message}"),
    );
    assert_eq!(
        run(&mut server.kubectl("get pod quiet -o jsonpath={.status.phase}")),
        "Running"
    );
    run(&mut server.kubectl("delete pod quiet --timeout=90s"));
}

#[test]
fn pods_outlast_a_stopped_agent_and_a_reboot_without_the_server() {
    let mut cluster = Cluster::start("outage");
    let directory = cluster.agent.data_dir.parent().unwrap().to_owned();
    let out = directory.join("out");
    std::fs::create_dir(&out).unwrap();
    cluster.kubectl("create secret generic word --from-literal=word=one");
    cluster.server.apply(
        r#"{apiVersion: v1, kind: List, items: [
          {apiVersion: v1, kind: ConfigMap, metadata: {name: coredns-custom, namespace: kube-system}},
          {apiVersion: v1, kind: ConfigMap, metadata: {name: sampan-dns, namespace: kube-system},
           data: {hosts: "\uFEFFprinter\r\n192.0.2.5 NAS.home.test\r\n"}}]}"#,
    );
    for warning in ["hosts, line 1, is ignored", "does not read this ConfigMap"] {
        let events = cluster.server.kubectl("get events -n kube-system");
        until_output("DNS reports what it ignores", warning, events);
    }
    let spec = format!(
        "nodeName: b, volumes: [{{name: out, hostPath: {{path: '{}'}}}}]",
        out.display()
    );
    // More than a pipe holds in every round.
    let script = format!(
        "trap exit TERM; echo $word >>/out/starts; while :; do seq 15000; timeout 2 {LOOKUP} && \
         timeout 2 nslookup -type=a nas.home.test. | grep 192.0.2.5 && echo >>/out/rounds; sleep 0.3; done"
    );
    let container = "envFrom: [{secretRef: {name: word}}], volumeMounts: [{name: out, mountPath: /out}], \
                     lifecycle: {preStop: {exec: {command: [sh, -c, 'echo >>/out/hooks']}}}";
    cluster.server.apply(&pod("app", &spec, &script, container));
    let read = |file: &str| std::fs::read_to_string(out.join(file)).unwrap_or_default();
    let until_more = |what: &str, file: &str, more: usize| {
        let wanted = read(file).len() + more;
        eventually(what, || {
            (read(file).len() >= wanted).then_some(()).ok_or(read(file))
        });
    };
    until_more("the Pod runs", "rounds", 1);
    cluster.agent.terminate();
    until_more(
        "it logs and resolves names while its agent is stopped",
        "rounds",
        5,
    );

    // An agent under a systemd that is shutting the machine down; its token file is gone.
    let environment = [
        with_program(&directory, "systemctl", "echo stopping"),
        (
            "NOTIFY_SOCKET".to_owned(),
            directory.join("notify").display().to_string(),
        ),
    ];
    let options = [
        format!("--server=https://{}:6443", cluster.nodes[0].address),
        format!("--token-file={}", directory.join("deleted").display()),
        format!("--node-ip={}", cluster.nodes[1].address),
        ANY_DISK.to_owned(),
    ];
    cluster.agent = Sampan::start_with(
        "agent",
        &directory,
        Some(&cluster.nodes[1]),
        &options,
        &environment,
    );
    eventually("the agent is back", || cluster.in_pod("app", "true"));
    assert_eq!(read("hooks"), "");
    cluster.agent.terminate();
    assert_eq!(
        (read("hooks").as_str(), read("starts").as_str()),
        ("\n", "one\n")
    );

    cluster.server.terminate();
    // What a reboot takes away: mounts, links, rules and the runtime's state. The token file is empty now.
    let mut uninstall = cluster.nodes[1].command(env!("CARGO_BIN_EXE_sampan"));
    run(uninstall
        .args(["uninstall", "--data-dir"])
        .arg(&cluster.agent.data_dir));
    std::fs::write(directory.join("deleted"), "").unwrap();
    cluster.agent = Sampan::start("agent", &directory, Some(&cluster.nodes[1]), &options);
    until_more(
        "the Pod starts and resolves names without the server",
        "rounds",
        1,
    );
    assert_eq!(read("starts"), "one\none\n");
    cluster.start_server();
    eventually("the agent follows its server again", || {
        attempt(
            &mut cluster
                .server
                .kubectl("delete pod app --ignore-not-found --timeout=60s"),
        )
    });
    let cache = cluster.agent.data_dir.join("agent/offline-cache");
    eventually("the Secret leaves the disk", || {
        let names = run(Command::new("ls").arg(&cache));
        (!names.contains("secrets_") && !names.contains("tokens_"))
            .then_some(())
            .ok_or(names)
    });
}
