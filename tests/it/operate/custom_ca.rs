//! A single server with the user's own CAs: from its first start, through a rotation to others, and after a restore.

use std::fs;
use std::io::{BufRead as _, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};

use crate::support::machine::{Ended, fails};
use crate::support::process::ControlPlane;
use crate::support::{Scratch, attempt, run};

/// The commands of `docs/security.md`, with an RSA root.
const ROOT: &str = "openssl req -x509 -newkey rsa:2048 -noenc -days 3650 -subj /CN=$NAME-root -keyout root.key -out root.crt";
const INTERMEDIATES: &str = r#"for ca in server-ca client-ca; do
  openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -noenc -days 1825 -subj "/CN=$NAME-$ca" \
    -CA root.crt -CAkey root.key -addext keyUsage=critical,keyCertSign -keyout $ca.key -out $ca.crt
  cat root.crt >>$ca.crt
done"#;
/// An administrator by its subject, but of the root and not of the client CA.
const OUTSIDER: &str = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -noenc -subj /O=system:masters/CN=outsider \
    -CA root.crt -CAkey root.key -addext basicConstraints=CA:FALSE -keyout outsider.key -out outsider.crt";

const UPGRADE_LEASE: &str = "{apiVersion: coordination.k8s.io/v1, kind: Lease,
    metadata: {name: sampan-upgrade, namespace: kube-system}, spec: {holderIdentity: other}}";

fn make_cas(dir: &Path, name: &str) {
    fs::create_dir_all(dir).unwrap();
    let script = [ROOT, INTERMEDIATES, OUTSIDER].join("\n");
    run(Command::new("sh")
        .args(["-ec", &script])
        .env("NAME", name)
        .current_dir(dir));
}

fn sampan(plane: &ControlPlane, arguments: &str) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_sampan"));
    let port = plane.url.rsplit(':').next().unwrap();
    command.args(arguments.split_whitespace());
    command.arg("--data-dir").arg(&plane.sampan.data_dir);
    command.arg(format!("--https-listen-port={port}"));
    command
}

/// A client that knows only the root verifies the server; the root's other certificates do not authenticate.
fn assert_under_root(plane: &ControlPlane, dir: &Path) {
    let mut curl = Command::new("curl");
    curl.current_dir(dir)
        .args(["-sS", "-o/dev/null", "-w%{http_code}", "--noproxy", "*"]);
    curl.args([
        "--cacert",
        "root.crt",
        "--cert",
        "outsider.crt",
        "--key",
        "outsider.key",
    ]);
    assert_eq!(run(curl.arg(format!("{}/api", plane.url))), "401");
    assert_eq!(plane.ca(), fs::read(dir.join("server-ca.crt")).unwrap());
    run(&mut plane.sampan.kubectl("get namespaces"));
}

#[test]
fn a_server_starts_with_intermediates_and_rotates_to_others() {
    let scratch = Scratch::new("ownca");
    let [first, second, leaked, backup] =
        ["first", "second", "leaked", "backup.tar.gz"].map(|name| scratch.path().join(name));
    make_cas(&first, "first");
    make_cas(&second, "second");
    let mut plane = ControlPlane::spawn_on(&[], |data_dir| {
        let tls = data_dir.join("server/tls");
        fs::create_dir_all(&tls).unwrap();
        for name in [
            "server-ca.crt",
            "server-ca.key",
            "client-ca.crt",
            "client-ca.key",
        ] {
            fs::copy(first.join(name), tls.join(name)).unwrap();
        }
        Vec::new()
    });
    plane.wait_ready();
    assert_under_root(&plane, &first);
    fs::copy(plane.sampan.kubeconfig(), &leaked).unwrap();
    run(&mut sampan(
        &plane,
        &format!("backup --output={}", backup.display()),
    ));

    let rotate = |dir: &Path, more: &str| {
        let arguments = format!(
            "certificate rotate-ca --grace=0s --path={} {more}",
            dir.display()
        );
        sampan(&plane, &arguments)
    };
    let error = fails(&mut rotate(&first, ""));
    assert!(error.contains("needs a new key"), "{error}");

    // A new rotation waits for an upgrade, and begins when that has ended.
    plane.sampan.apply(UPGRADE_LEASE);
    let error = fails(&mut rotate(&second, "--timeout=0s"));
    assert!(error.contains("server other is being upgraded"), "{error}");
    // This node is Ready and never reports.
    let node = "{apiVersion: v1, kind: Node, metadata: {name: old}, status: {conditions: [{type: Ready, status: 'True'}]}}";
    plane.sampan.apply(node);
    let mut waiting = Ended(rotate(&second, "").stdout(Stdio::piped()).spawn().unwrap());
    let mut lines = BufReader::new(waiting.0.stdout.take().unwrap()).lines();
    assert!(
        lines
            .next()
            .unwrap()
            .unwrap()
            .starts_with("waiting to begin: ")
    );
    run(&mut plane
        .sampan
        .kubectl("-n kube-system delete lease sampan-upgrade"));
    assert!(lines.any(|line| line.unwrap().contains("waiting for node old: ")));
    drop(waiting);

    // An interrupted one continues, whatever else runs.
    plane.sampan.apply(UPGRADE_LEASE);
    let error = fails(&mut rotate(&second, "--timeout=0s"));
    assert!(error.contains("node old: "), "{error}");
    let with_leaked = format!("--kubeconfig={} get --raw /api", leaked.display());
    run(&mut plane.sampan.kubectl(&with_leaked));
    let error = fails(&mut rotate(&first, ""));
    assert!(
        error.contains("a rotation to other keys is under way"),
        "{error}"
    );
    let mut finish = rotate(&second, "--without=old");
    plane.sampan.kill();
    plane.start_again();
    plane.wait_ready();
    println!("{}", run(&mut finish));

    for is_restored in [false, true] {
        if is_restored {
            plane.sampan.terminate();
            let said = run(&mut sampan(
                &plane,
                &format!("restore {}", backup.display()),
            ));
            assert!(
                said.contains("the CAs were rotated after this backup"),
                "{said}"
            );
            plane.start_again();
            plane.wait_ready();
        }
        assert_under_root(&plane, &second);
        let error = attempt(&mut plane.sampan.kubectl(&with_leaked)).unwrap_err();
        assert!(error.contains("must be logged in"), "{error}");
    }
}
