//! `sampan token`: a machine that has nothing of ours joins by the printed line.

use std::process::{Command, Stdio};

use crate::support::machine::{Ended, Machine, fails};
use crate::support::netns::{self, Namespace};
use crate::support::process::Sampan;
use crate::support::{Scratch, attempt, eventually, output, run};

/// The server's address on the machine's link.
const ADDRESS: &str = "10.97.0.2";
const OTHER_EXECUTABLE: &str = match cfg!(target_arch = "aarch64") {
    true => "sampan-linux-amd64.gz",
    false => "sampan-linux-arm64.gz",
};

/// A server without a node, in a network namespace of its own.
struct Server {
    process: Sampan,
    namespace: Namespace,
    scratch: Scratch,
}

impl Server {
    fn start(name: &str) -> Self {
        let (scratch, [namespace, _]) = (Scratch::new(name), netns::pair());
        Self {
            process: launch(&scratch, &namespace, "first.test"),
            namespace,
            scratch,
        }
    }

    fn token(&self, arguments: &[&str]) -> Command {
        let mut command = self.namespace.command(env!("CARGO_BIN_EXE_sampan"));
        command.arg("token").args(arguments);
        command.arg("--data-dir").arg(&self.process.data_dir);
        command
    }

    fn kubectl(&self, arguments: &str) -> String {
        run(&mut self.process.kubectl(arguments))
    }

    /// Status code and body. An empty token sends none.
    fn get(&self, token: &str, path: &str) -> (String, String) {
        let mut curl = self.namespace.command("curl");
        curl.args(["-s", "--noproxy", "*", "-w", "%{http_code}", "--cacert"])
            .arg(self.process.data_dir.join("server/tls/server-ca.crt"))
            .arg(format!("https://127.0.0.1:6443{path}"));
        if !token.is_empty() {
            curl.args(["-H", &format!("Authorization: Bearer {token}")]);
        }
        let mut body = run(&mut curl);
        (body.split_off(body.len() - 3), body)
    }
}

fn launch(scratch: &Scratch, namespace: &Namespace, name: &str) -> Sampan {
    let options = [
        "--disable-agent".to_owned(),
        format!("--advertise-address={ADDRESS}"),
        format!("--tls-san={name}"),
        format!("--write-kubeconfig={}/kubeconfig", scratch.path().display()),
    ];
    let server = Sampan::start("server", scratch.path(), Some(namespace), &options);
    eventually("the API is ready", || server.get("/readyz"));
    server
}

#[test]
fn a_token_opens_the_installer_and_little_else_until_it_expires_or_is_deleted() {
    let server = Server::start("tokens");
    let token = run(&mut server.token(&["create", "--description", "for the shed"]));
    let token = token.trim();
    let (id, secret) = token.rsplit(':').next().unwrap().split_once('.').unwrap();
    let listed = run(&mut server.token(&["list"]));
    let row = listed.lines().find(|line| line.starts_with(id));
    assert!(
        row.is_some_and(|row| row.ends_with("for the shed")),
        "{listed}"
    );
    assert!(!listed.contains(secret), "{listed}");

    let (installer, other) = (
        "/sampan/v1/release/install.sh",
        format!("/sampan/v1/release/{OTHER_EXECUTABLE}"),
    );
    for (token, path, code) in [
        ("", installer, "403"),
        (&format!("{id}.0000000000000000"), installer, "401"),
        (token, "/api/v1/secrets", "403"),
        (token, "/api/v1/nodes", "403"),
        (token, "/sampan/v1/encryption", "403"),
        (token, "/sampan/v1/release/..%2Ftoken", "404"),
        (token, "/sampan/v1/release/..%252Ftoken", "404"),
    ] {
        assert_eq!(server.get(token, path).0, code, "{path}");
    }

    let (code, why) = server.get(token, &other);
    assert!(
        code == "404" && why.contains("server/release"),
        "{code} {why}"
    );
    let release = server.process.data_dir.join("server/release");
    std::fs::create_dir(&release).unwrap();
    std::fs::write(release.join(OTHER_EXECUTABLE), "executable").unwrap();
    let sum = run(Command::new("sha256sum")
        .arg(OTHER_EXECUTABLE)
        .current_dir(&release));
    std::fs::write(release.join("SHA256SUMS"), &sum).unwrap();
    assert_eq!(server.get(token, &other).1, "executable");
    let script = server.get(token, installer).1;
    assert!(script.contains(sum.trim()), "{script}");
    assert!(
        script.contains(&format!("release_token='{token}'")),
        "{script}"
    );

    run(&mut server.token(&["delete", token]));
    assert_eq!(server.get(token, installer).0, "401");
    let again = fails(&mut server.token(&["delete", id]));
    assert!(again.contains("no such token"), "{again}");

    let short = run(&mut server.token(&["create", "--ttl=1s"]));
    eventually("the token has expired and is cleaned up", || {
        let code = server.get(short.trim(), installer).0;
        let listed = run(&mut server.token(&["list"]));
        match (code.as_str(), listed.lines().count()) {
            ("401", 1) => Ok(()),
            _ => Err(format!("{code} {listed}")),
        }
    });
}

#[test]
fn a_node_joins_by_the_printed_line_waits_for_approval_and_outlives_its_token() {
    let mut server = Server::start("joinline");
    let machine = Machine::new("joiner");
    machine.shell(&format!("ip link set eth0p netns {}", server.process.pid()));
    let link = format!("ip addr add {ADDRESS}/24 dev eth0p && ip link set eth0p up");
    run(&mut server.process.shell(&link));
    let manual = r#"{"metadata":{"annotations":{"rbac.authorization.kubernetes.io/autoupdate":"false"}},"subjects":null}"#;
    server.kubectl(&format!(
        "patch clusterrolebinding sampan:node-autoapprove-bootstrap --type merge -p {manual}"
    ));
    let line = run(&mut server.token(&["create", "--print-join-command"]));
    assert_eq!(line.trim().lines().count(), 1, "{line}");
    let line = format!(
        "{} --data-dir={} --node-name=b",
        line.trim(),
        machine.data_dir
    );
    let paste = |line: &str| {
        let mut shell = machine.command("sh");
        shell.args(["-c", line]).stdin(Stdio::null());
        shell
    };
    let curl_error = |line: &str| {
        let refused = output(&mut paste(line));
        assert!(!refused.status.success(), "{line}");
        String::from_utf8(refused.stderr).unwrap()
    };

    let refused = curl_error(&line.replace("sha256//", "sha256//A"));
    assert!(refused.contains("pinned public key"), "{refused}");
    machine.shell("test ! -e /usr/local/bin/sampan");

    // Another name makes the server issue a new certificate; the line still holds.
    let certificate = server
        .process
        .data_dir
        .join("server/tls/serving-kube-apiserver.crt");
    let before = std::fs::read(&certificate).unwrap();
    server.process.terminate();
    server.process = launch(&server.scratch, &server.namespace, "second.test");
    assert_ne!(std::fs::read(&certificate).unwrap(), before);

    let mut installer = Ended(paste(&line).spawn().unwrap());
    let says = |subcommand: &str, other_than: &str| {
        eventually(
            &format!("`sampan {subcommand}` names the request to approve"),
            || {
                let said = output(&mut machine.sampan(&[subcommand]));
                let text = String::from_utf8([said.stdout, said.stderr].concat()).unwrap();
                let rest = text.split_once("kubectl certificate approve ");
                let name = rest.and_then(|(_, rest)| rest.split('`').next());
                let name = name.filter(|name| *name != other_than && !said.status.success());
                name.map(str::to_owned).ok_or(text.clone())
            },
        )
    };
    let first = says("status", "");
    assert_eq!(says("check", ""), first);
    machine.shell(&format!("grep -r 'certificate approve {first}' /var/log"));
    server.kubectl(&format!("delete csr {first}"));
    server.kubectl(&format!("certificate approve {}", says("status", &first)));
    assert!(installer.0.wait().unwrap().success());
    server.kubectl("wait --for=condition=Ready node/b --timeout=60s");

    let listed = run(&mut server.token(&["list"]));
    run(&mut server.token(&["delete", &listed.lines().nth(1).unwrap()[..6]]));
    let refused = curl_error(&line);
    assert!(refused.contains("401"), "{refused}");

    // The node restarts with the dead token among its options, and gets new certificates as itself.
    let tls = format!("{}/agent/tls", machine.data_dir);
    machine.shell(&format!(
        "rm {tls}/client-kube-proxy.crt {tls}/serving-kubelet.crt"
    ));
    run(&mut machine.install(&[]));
    eventually("the node has new certificates", || {
        attempt(&mut paste(&format!(
            "ls {tls}/client-kube-proxy.crt {tls}/serving-kubelet.crt"
        )))
    });
    run(&mut machine.sampan(&["status"]));
}
