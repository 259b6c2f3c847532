//! `sampan check`, `sampan status` and the node condition on a broken node; a node beside Docker.

use std::io::Write;
use std::process::{Command, Stdio};

use crate::node::kubelet::{IMAGE, Node};
use crate::support::netns::{self, Namespace};
use crate::support::process::ANY_DISK;
use crate::support::{Scratch, attempt, eventually, image, output, run};

/// Starts a node after `prepare` has changed its machine.
fn start_after<T>(name: &str, prepare: impl FnOnce(&Namespace) -> T) -> (Node, T) {
    let scratch = Scratch::new(name);
    let [itself, outside] = netns::pair();
    image::write(&scratch.path().join("d/agent/images/node.tar"), &[IMAGE]);
    // Nothing listens there.
    let resolvers = scratch.path().join("resolv.conf");
    std::fs::write(&resolvers, format!("nameserver {}\n", outside.address)).unwrap();
    let prepared = prepare(&itself);
    let option = format!("--resolv-conf={}", resolvers.display());
    let server = Node::launch(&scratch, &itself, &[&option]);
    let node = Node {
        server,
        itself,
        outside,
        scratch,
    };
    node.wait_ready();
    (node, prepared)
}

fn shell(namespace: &Namespace, script: &str) -> String {
    run(namespace.command("sh").args(["-ec", script]))
}

fn sampan(node: &Node, subcommand: &str) -> Command {
    let mut command = node.itself.command(env!("CARGO_BIN_EXE_sampan"));
    // The node is not installed, so the commands know only the options that they are given.
    command
        .args([subcommand, ANY_DISK, "--data-dir"])
        .arg(&node.server.data_dir);
    command
        .arg("--resolv-conf")
        .arg(node.scratch.path().join("resolv.conf"));
    command
}

/// Whether the command succeeded, and its problems and warnings.
fn findings(command: &mut Command) -> (bool, String) {
    let result = output(command);
    let text = String::from_utf8_lossy(&result.stdout);
    let is_finding = |line: &&str| line.starts_with("problem: ") || line.starts_with("warning: ");
    let lines: Vec<&str> = text.lines().filter(is_finding).collect();
    (result.status.success(), lines.join("\n"))
}

/// Ends with the test.
struct OwnRuntime(std::process::Child);

impl Drop for OwnRuntime {
    fn drop(&mut self) {
        drop(self.0.kill());
        drop(self.0.wait());
    }
}

#[test]
fn check_names_the_cni_directories_that_an_external_runtime_lacks() {
    let scratch = Scratch::new("own");
    let [itself, outside] = netns::pair();
    let dir = scratch.path().to_owned();
    let start = |cni: &str| {
        let config = format!(
            "version = 2\nroot = '{0}/root'\nstate = '{0}/state'\ngrpc.address = '{0}/sock'\n\
             [plugins.'io.containerd.internal.v1.opt']\npath = '{0}/opt'\n[plugins.'io.containerd.grpc.v1.cri'.cni]\n{1}",
            dir.display(),
            cni
        );
        std::fs::write(dir.join("config.toml"), config).unwrap();
        let mut command = itself.command("containerd");
        command.arg("-c").arg(dir.join("config.toml"));
        OwnRuntime(command.stderr(Stdio::null()).spawn().unwrap())
    };
    let runtime = start(&format!("conf_dir = '{}/net.d'", dir.display()));
    let option = format!("--container-runtime-endpoint={}/sock", dir.display());
    let server = Node::launch(&scratch, &itself, &[&option]);
    let check = || {
        let mut command = itself.command(env!("CARGO_BIN_EXE_sampan"));
        command.args(["check", "--resolv-conf=/dev/null", "--data-dir"]);
        findings(command.arg(&server.data_dir))
    };
    let (conf, bin) = eventually("check names the directories", || {
        let (passes, text) = check();
        let mut paths = text.split(' ').filter(|word| word.contains("agent/cni/"));
        let paths = paths
            .next()
            .map(str::to_owned)
            .zip(paths.next().map(str::to_owned));
        paths.filter(|_| !passes).ok_or(text)
    });

    drop(runtime);
    let runtime = start(&format!("conf_dir = '{conf}'\nbin_dir = '{bin}'"));
    eventually("the finding is gone", || {
        let (_, text) = check();
        (!text.contains("agent/cni/")).then_some(()).ok_or(text)
    });
    let node = Node {
        server,
        itself,
        outside,
        scratch,
    };
    node.wait_ready();
    drop(runtime);
}

/// Waits until all three show the same findings and this verdict, and returns the findings.
fn agreed(node: &Node, passes: bool) -> String {
    eventually("check, status and the condition agree", || {
        let path =
            r#"jsonpath={.status.conditions[?(@.type=="NodeCheckFailed")]['status','message']}"#;
        let shown = attempt(&mut node.server.kubectl(&format!("get node n -o {path}")))?;
        let (status, message) = shown.split_once(' ').ok_or("no condition")?;
        let condition = (status == "False", message.trim().to_owned());
        let [check, status] = ["check", "status"].map(|name| findings(&mut sampan(node, name)));
        match condition.0 == passes && check == condition && status == condition {
            true => Ok(condition.1),
            false => Err(format!("{condition:?}\n{check:?}\n{status:?}")),
        }
    })
}

#[track_caller]
fn assert_has(text: &str, parts: &[&str]) {
    for part in parts {
        assert!(text.contains(part), "{part:?} is not in:\n{text}");
    }
}

#[test]
fn check_status_and_condition_agree_on_a_broken_node() {
    // While this process owns the proxy's table, the kernel refuses all changes by others.
    let (node, mut owner) = start_after("broken", |machine| {
        let mut nft = machine.command("nft");
        let mut owner = nft
            .arg("-i")
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .spawn()
            .unwrap();
        let input = owner.stdin.as_mut().unwrap();
        input
            .write_all(b"add table ip sampan-proxy { flags owner; }\n")
            .unwrap();
        eventually("the table is taken", || {
            attempt(machine.command("nft").arg("list table ip sampan-proxy"))
        });
        owner
    });
    // The skeleton of ufw, with the Pod range allowed.
    shell(
        &node.itself,
        "sysctl -w net.ipv4.ip_forward=0
         iptables -N ufw-user-input
         iptables -A INPUT -i lo -j ACCEPT
         iptables -A INPUT -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT
         iptables -A INPUT -j ufw-user-input
         iptables -A ufw-user-input -p tcp -m multiport --dports 22,6500:6600 -j ACCEPT
         iptables -A ufw-user-input -p udp --dport 6443 -j ACCEPT
         iptables -P INPUT DROP
         iptables-legacy -P FORWARD DROP",
    );
    let found = agreed(&node, false);
    assert_has(
        &found,
        &[
            "problem: components: kube-proxy: failed to load the Service rules",
            "problem: IP forwarding: net.ipv4.ip_forward is 0",
            "run: iptables-legacy -I FORWARD -s 10.42.0.0/16 -j ACCEPT",
            "run: ufw allow from 10.42.0.0/16",
            "warning: firewall: chain ip filter INPUT blocks 6443/tcp for other nodes; run: ufw allow 6443/tcp",
            "warning: upstream DNS: no name server",
        ],
    );

    shell(
        &node.itself,
        "sysctl -w net.ipv4.ip_forward=1
         iptables-legacy -I FORWARD -s 10.42.0.0/16 -j ACCEPT
         iptables-legacy -I FORWARD -d 10.42.0.0/16 -j ACCEPT
         iptables -A ufw-user-input -p tcp -m multiport --dports 6400:6500 -j ACCEPT
         iptables -A ufw-user-input -s 10.42.0.0/16 -j ACCEPT",
    );
    drop(owner.stdin.take());
    owner.wait().unwrap();
    let left = agreed(&node, true);
    assert!(
        left.contains("upstream DNS") && !left.contains("firewall"),
        "{left}"
    );

    let (library, offset) = (
        node.scratch.path().join("clock.so"),
        node.scratch.path().join("clock"),
    );
    let source = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/tests/it/cluster/faults/clock.c"
    );
    run(Command::new("cc")
        .args(["-shared", "-fPIC", source, "-o"])
        .arg(&library));
    std::fs::write(&offset, (-86_400_i64).to_ne_bytes()).unwrap();
    for name in ["check", "status"] {
        let mut command = sampan(&node, name);
        let (passes, found) = findings(
            command
                .env("LD_PRELOAD", &library)
                .env("SAMPAN_TEST_CLOCK", &offset),
        );
        assert!(
            !passes && found.contains("problem: clock: "),
            "{name}: {found}"
        );
    }
}

#[test]
fn pods_work_beside_docker_and_after_an_image_prune() {
    const DOCKER: &str =
        "iptables -N DOCKER-USER; iptables -A FORWARD -j DOCKER-USER; iptables -P FORWARD DROP";
    let (node, _) = start_after("docker", |machine| shell(machine, DOCKER));
    let ctr = |arguments: &str| {
        let mut command = Command::new("ctr");
        command.args(["-a", &node.containerd_socket(), "-n", "k8s.io"]);
        run(command.args(arguments.split(' ')))
    };
    ctr("images rm --sync localhost/sampan/pause:1");
    let kubectl = |arguments: &str| run(&mut node.server.kubectl(arguments));
    kubectl(&format!("run web --image={IMAGE}"));
    kubectl("wait --for=condition=Ready pod/web --timeout=180s");
    assert_has(&ctr("images ls -q"), &["localhost/sampan/pause:1"]);

    kubectl("expose pod web --type=NodePort --port=8080");
    let port = kubectl("get service web -o jsonpath={.spec.ports[0].nodePort}");
    let url = format!("http://{}:{port}/", node.itself.address);
    let forwards = |when: &str| {
        eventually(when, || {
            attempt(node.outside.command("curl").args(["-sS", "-m", "1", &url]))
        });
        let rules = shell(&node.itself, "iptables -S FORWARD");
        assert!(rules.starts_with("-P FORWARD DROP"), "{rules}");
        assert_eq!(
            rules.matches("sampan pod traffic").count(),
            2,
            "{when}: {rules}"
        );
    };
    forwards("Docker started first");
    shell(&node.itself, "iptables -F FORWARD");
    forwards("the chain was flushed");
    shell(
        &node.itself,
        &format!("nft delete table ip filter; {DOCKER}"),
    );
    forwards("Docker started later");
    let (passes, found) = findings(&mut sampan(&node, "check"));
    assert!(passes, "{found}");
}

#[test]
fn check_fails_while_no_sandbox_can_start() {
    let scratch = Scratch::new("no-runc");
    let [itself, outside] = netns::pair();
    let runc = scratch.path().join("d/agent/bin/runc");
    run(Command::new("install")
        .args(["-D", "/bin/false"])
        .arg(&runc));
    let server = Node::launch(&scratch, &itself, &[]);
    let node = Node {
        server,
        itself,
        outside,
        scratch,
    };
    let until_check = |is_broken: bool| {
        eventually("check follows the runtime", || {
            let (passes, text) = findings(&mut sampan(&node, "check"));
            (passes != is_broken && text.contains("no Pod can start") == is_broken)
                .then_some(())
                .ok_or(text)
        })
    };
    until_check(true);
    std::fs::remove_file(runc).unwrap();
    until_check(false);
}
