//! Two servers and a witness.

use std::process::Command;

use super::servers::Servers;
use crate::support::machine::fails;
use crate::support::{attempt, eventually, run};

const WITNESS: usize = 2;
const NOBODY: &str = "65534";

fn assert_contains(text: &str, expected: &str) {
    assert!(text.contains(expected), "expected {expected:?} in: {text}");
}

fn wait_until_whole(servers: &Servers) {
    (0..2).for_each(|server| servers.wait_ready(server));
    eventually("a server leads three voters", || {
        let status = attempt(&mut servers.sampan(WITNESS, "status"))?;
        let is_whole =
            status.contains("3 of 3 voters up") && status.contains("member s2: witness, up");
        is_whole.then_some(()).ok_or(status)
    });
}

#[test]
fn two_servers_and_a_witness_survive_the_loss_of_each() {
    let mut servers = Servers::with_default_timers("hawit", &[]);
    servers.start(0, &["--disable-agent", "--cluster-init"]);
    servers.wait_ready(0);
    let (url, token) = (
        format!("--server={}", servers.url(0)),
        format!("--token={}", servers.token(0, "token")),
    );
    servers.start(1, &["--disable-agent", &url, &token]);
    let line = servers
        .with_leader(0, "member join-command --witness")
        .unwrap();
    assert!(
        line.trim().ends_with("| sh -s - server --witness"),
        "{line}"
    );
    assert_contains(&servers.refusal(WITNESS, &["--witness"]), "needs --server");
    // Options of the servers mean nothing to it.
    let options = [
        "--witness",
        &url,
        &token,
        "--api-vip=192.0.2.9",
        "--cluster-domain=other",
    ];
    let start = |servers: &mut Servers, machine| match machine {
        WITNESS => servers.start(WITNESS, &options),
        server => servers.start(server, &["--disable-agent"]),
    };
    start(&mut servers, WITNESS);
    wait_until_whole(&servers);

    servers.kubectl(0, "create secret generic word --from-literal=a=b");
    servers
        .with_leader(1, "secrets-encrypt rotate-keys")
        .unwrap();
    let keys = run(Command::new("ls").arg(servers.file(WITNESS, "tls")));
    assert_eq!(keys.trim(), "peer-ca.crt\npeer-ca.key");
    let old_key = servers.token(WITNESS, "tls/peer-ca.key");
    servers
        .with_leader(1, "certificate rotate-ca --grace=0s")
        .unwrap();
    assert_ne!(servers.token(WITNESS, "tls/peer-ca.key"), old_key);
    let keys = run(Command::new("ls").arg(servers.file(WITNESS, "tls")));
    assert_eq!(keys.trim(), "ca-rotation.json\npeer-ca.crt\npeer-ca.key");
    assert!(!servers.file(WITNESS, "cred").exists() && !servers.file(WITNESS, "token").exists());
    for command in ["backup", "token list", "secrets-encrypt status"] {
        assert_contains(
            &fails(&mut servers.sampan(WITNESS, command)),
            "is a witness",
        );
    }
    for (path, code) in [
        ("/readyz", "200"),
        ("/sampan/v1/members", "401"),
        ("/api/v1/secrets", "503"),
    ] {
        let mut curl = servers.hub.command("curl");
        curl.args([
            "-sk",
            "--noproxy",
            "*",
            "-o",
            "/dev/null",
            "-w",
            "%{http_code}",
        ]);
        assert_eq!(run(curl.arg(servers.url(WITNESS) + path)), code, "{path}");
    }
    let endpoints = "get endpointslice kubernetes -o jsonpath={.endpoints[*].addresses[0]}";
    let both = format!(
        "{} {}",
        servers.machines[0].address, servers.machines[1].address
    );
    servers.wait_for(0, endpoints, &both);

    for victim in 0..3 {
        let survivor = usize::from(victim == 0);
        servers.process_mut(victim).kill();
        // Takes a write, and controllers to follow it up.
        eventually("the cluster works", || {
            drop(servers.try_kubectl(survivor, &format!("create namespace without-{victim}")));
            servers.try_kubectl(
                survivor,
                &format!("-n without-{victim} get serviceaccount default"),
            )
        });
        start(&mut servers, victim);
        wait_until_whole(&servers);
    }

    // Only the witness has the last write, so only it can be elected.
    servers.process_mut(1).kill();
    servers.kubectl(0, "create configmap last");
    servers.process_mut(0).kill();
    start(&mut servers, 1);
    servers.wait_ready(1);
    servers.kubectl(1, "get configmap last");
    servers.wait_for(1, endpoints, &servers.machines[1].address);
    assert_contains(&servers.log(WITNESS), "handing leadership over");
    start(&mut servers, 0);
    wait_until_whole(&servers);

    // It comes back as a new member, and needs no root.
    servers.process_mut(WITNESS).terminate();
    assert_contains(&servers.refusal(WITNESS, &[]), "add --witness");
    run(&mut servers.sampan(WITNESS, "member rejoin"));
    // A token names the server CA, which has been rotated.
    let token = format!("--token={}", servers.token(0, "token"));
    let directory = servers.directory(WITNESS);
    let copy = directory.join("sampan");
    std::fs::copy(env!("CARGO_BIN_EXE_sampan"), &copy).unwrap();
    run(Command::new("chown").args(["-R", NOBODY]).arg(&directory));
    let mut unprivileged = servers.machines[WITNESS].command("setpriv");
    unprivileged
        .args(["--reuid", NOBODY, "--regid", NOBODY, "--clear-groups"])
        .arg(copy);
    unprivileged
        .args([
            "server",
            "--node-name=s2",
            "--witness",
            &token,
            "--data-dir",
        ])
        .arg(directory.join("d"));
    let _running = crate::support::machine::Ended(unprivileged.spawn().unwrap());
    wait_until_whole(&servers);
    assert_eq!(
        servers.kubectl(1, "get secret word -o jsonpath={.data.a}"),
        "Yg=="
    );

    servers.with_leader(0, "member remove s1").unwrap();
    eventually("the last server stays", || {
        let refusal = fails(&mut servers.sampan(0, "member remove s0"));
        refusal
            .contains("the only server that votes")
            .then_some(())
            .ok_or(refusal)
    });
}
