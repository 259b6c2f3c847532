//! Three servers and an agent: its credentials belong to it, and `sampan node revoke` ends them everywhere.

use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::SystemTime;

use sampan_pki::{Authority, LeafSpec, NodeBinding};

use super::servers::Servers;
use crate::support::machine::Ended;
use crate::support::process::{ANY_DISK, Sampan};
use crate::support::{attempt, eventually, long, run, tools};

const AGENT: usize = 3;
const CERTIFICATES: [&str; 8] = [
    "kubelet",
    "kube-proxy",
    "dns",
    "network",
    "network-policy",
    "servicelb",
    "ingress",
    "local-storage",
];
const WHOAMI: &str = "auth whoami";
const OBJECTS: &str = "
{apiVersion: v1, kind: Secret, metadata: {name: of-pod}, stringData: {word: hidden}}
---
{apiVersion: v1, kind: Secret, metadata: {name: unrelated}, stringData: {word: hidden}}
---
{apiVersion: v1, kind: Secret, metadata: {name: of-route}, type: example.com/private, stringData: {word: hidden}}
---
{apiVersion: networking.k8s.io/v1, kind: Ingress, metadata: {name: web},
 spec: {tls: [{secretName: of-route, hosts: [web.test]}], defaultBackend: {service: {name: web, port: {number: 80}}}}}
---
{apiVersion: rbac.authorization.k8s.io/v1, kind: RoleBinding, metadata: {name: app},
 roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: view}, subjects: [{kind: ServiceAccount, name: default}]}
---
{apiVersion: v1, kind: Pod, metadata: {name: app, finalizers: [example.com/keep]}, spec: {nodeName: b, tolerations: [{operator: Exists}],
 containers: [{name: app, image: absent, imagePullPolicy: Never, env: [{name: WORD, value: hidden}], envFrom: [{secretRef: {name: of-pod}}]}]}}
";

fn start_agent(servers: &Servers, directory: &Path, name: &str, token: &str) -> Sampan {
    let machine = &servers.machines[AGENT];
    let options = [
        format!("--server={}", servers.url(0)),
        format!("--token={token}"),
        format!("--node-name={name}"),
        format!("--node-ip={}", machine.address),
        ANY_DISK.to_owned(),
    ];
    Sampan::start("agent", directory, Some(machine), &options)
}

fn certificate(directory: &Path, name: &str) -> String {
    let path = directory.join(format!("client-{name}"));
    format!(
        "--client-certificate={0}.crt --client-key={0}.key",
        path.display()
    )
}

/// kubectl on the agent's machine, with nothing but these credentials.
fn kubectl(servers: &Servers, server: usize, credentials: &str, arguments: &str) -> Command {
    let mut command =
        servers.machines[AGENT].command(tools().join("bin/kubectl").to_str().unwrap());
    let line = format!(
        "--server={} --insecure-skip-tls-verify {credentials} {arguments}",
        servers.url(server)
    );
    command
        .env("KUBECONFIG", "/dev/null")
        .env("HOME", servers.directory(AGENT))
        .args(line.split_whitespace());
    command
}

fn succeeds(servers: &Servers, server: usize, credentials: &str, arguments: &str) -> String {
    eventually(arguments, || {
        attempt(&mut kubectl(servers, server, credentials, arguments))
    })
}

/// Other failures, such as an election, are retried; a success is not.
fn is_refused(servers: &Servers, server: usize, credentials: &str, arguments: &str, why: &str) {
    eventually(arguments, || {
        match attempt(&mut kubectl(servers, server, credentials, arguments)) {
            Ok(output) => panic!("s{server} accepts {credentials} {arguments}: {output}"),
            Err(error) => error.contains(why).then_some(()).ok_or(error),
        }
    });
}

fn is_unauthorized(servers: &Servers, server: usize, credentials: &str) {
    is_refused(
        servers,
        server,
        credentials,
        "get --raw /api",
        "You must be logged in",
    );
}

fn wait_until(what: &str, wanted: bool, needle: &str, text: impl Fn() -> Result<String, String>) {
    eventually(what, || {
        let text = text()?;
        (text.contains(needle) == wanted).then_some(()).ok_or(text)
    });
}

fn wait_until_bound(servers: &Servers) {
    let bound = r"get node b -o jsonpath={.metadata.annotations.sampan\.io/bound-certificates}";
    servers.wait_for(0, bound, "true");
}

/// Copies the agent's certificates, as a thief would.
fn steal(servers: &Servers, agent: &Sampan) -> PathBuf {
    let (tls, stolen) = (
        agent.data_dir.join("agent/tls"),
        servers.directory(AGENT).join("stolen"),
    );
    for name in CERTIFICATES {
        let pem = eventually("the certificate is issued", || {
            std::fs::read_to_string(tls.join(format!("client-{name}.crt")))
                .map_err(|error| error.to_string())
        });
        assert_eq!(NodeBinding::from_pem(&pem).unwrap().node, "b", "{name}");
    }
    run(Command::new("cp").arg("-r").arg(&tls).arg(&stolen));
    stolen
}

fn reads_and_writes_only_what_it_needs(servers: &Servers, stolen: &Path) {
    let pods = "get --raw /api/v1/namespaces/default/pods";
    for pods in [pods, &format!("{pods}?watch=1&timeoutSeconds=1")] {
        let pods = eventually("the Pod is listed", || {
            let pods = succeeds(servers, 1, &certificate(stolen, "network-policy"), pods);
            pods.contains(r#""nodeName":"b""#)
                .then(|| pods.clone())
                .ok_or(pods)
        });
        assert!(!pods.contains("hidden"), "{pods}");
    }
    let secret =
        "get --raw /api/v1/namespaces/default/secrets?fieldSelector=metadata.name=of-route";
    let secret = succeeds(servers, 1, &certificate(stolen, "ingress"), secret);
    assert!(
        secret.contains("example.com/private") && !secret.contains("word"),
        "{secret}"
    );

    let slice =
        "-n kube-system get endpointslice kube-dns-b -o jsonpath={.endpoints[0].conditions.ready}";
    servers.wait_for(0, slice, "true");
    let file = servers.directory(AGENT).join("object.json");
    let own = servers.kubectl(0, "-n kube-system get endpointslice kube-dns-b -o json");
    std::fs::write(&file, own).unwrap();
    let replace = format!("replace --validate=false -f {}", file.display());
    is_refused(
        servers,
        1,
        &certificate(stolen, "dns"),
        &replace,
        r#"cannot update resource "endpointslices""#,
    );
    let event = r#"{"apiVersion": "v1", "kind": "Event", "metadata": {"name": "e"}, "source": {"host": "s0"},
        "involvedObject": {"kind": "Node", "name": "s0"}}"#;
    std::fs::write(&file, event).unwrap();
    let create = format!(
        "create --raw /api/v1/namespaces/default/events -f {}",
        file.display()
    );
    is_refused(
        servers,
        1,
        &certificate(stolen, "ingress"),
        &create,
        "can only write Events",
    );
}

/// As 0.1 issued it.
fn a_certificate_that_names_no_node_is_refused(servers: &Servers, stolen: &Path) {
    let read = |name: &str| std::fs::read_to_string(servers.file(0, name)).unwrap();
    let authority =
        Authority::load(&read("tls/client-ca.crt"), &read("tls/client-ca.key")).unwrap();
    let spec = LeafSpec::client("sampan:agent:network", &[]);
    authority
        .ensure_leaf(stolen, "client-shared", &spec, SystemTime::now())
        .unwrap();
    let shared = certificate(stolen, "shared");
    for server in 0..3 {
        is_unauthorized(servers, server, &shared);
    }
}

fn apply(servers: &Servers, objects: &str) {
    let file = servers.directory(0).join("objects.yaml");
    std::fs::write(&file, objects).unwrap();
    servers.kubectl(0, &format!("apply --validate=false -f {}", file.display()));
}

/// Returns once the first event has arrived. Its timeout is far beyond the test's.
fn watch(servers: &Servers, server: usize, credentials: &str) -> Ended {
    let path = "get --raw /api/v1/namespaces/default/services?watch=1&timeoutSeconds=3600";
    eventually("the watch is open", || {
        let mut command = kubectl(servers, server, credentials, path);
        let mut child = Ended(command.stdout(Stdio::piped()).spawn().unwrap());
        let first = child.0.stdout.as_mut().unwrap().read_exact(&mut [0]);
        first.map(|()| child).map_err(|error| error.to_string())
    })
}

#[test]
fn a_revoked_node_is_locked_out_of_every_server() {
    let mut servers = Servers::new("revoke", &[]);
    servers.start(0, &["--cluster-init"]);
    servers.wait_ready(0);
    let server_token = format!("--token={}", servers.token(0, "token"));
    for server in [1, 2] {
        let url = format!("--server={}", servers.url(0));
        servers.start(server, &[&url, &server_token, "--disable-agent"]);
    }
    servers.wait_healthy();
    let (directory, node_token) = (servers.directory(AGENT), servers.token(0, "node-token"));
    let mut agent = start_agent(&servers, &directory, "b", &node_token);
    wait_until_bound(&servers);
    servers.poll(0, "get serviceaccount default");
    apply(&servers, OBJECTS);
    let stolen = steal(&servers, &agent);
    reads_and_writes_only_what_it_needs(&servers, &stolen);
    a_certificate_that_names_no_node_is_refused(&servers, &stolen);

    let new_token = || {
        servers
            .with_leader(0, "token create")
            .unwrap()
            .trim()
            .to_owned()
    };
    let pod_token = servers.kubectl(
        0,
        "create token default --bound-object-kind=Pod --bound-object-name=app",
    );
    let tokens =
        [pod_token.trim(), &node_token, &new_token()].map(|token| format!("--token={token}"));
    for token in &tokens {
        succeeds(&servers, 2, token, WHOAMI);
    }
    let certificates = CERTIFICATES.map(|name| certificate(&stolen, name));
    let tunnels = |server| servers.try_kubectl(server, "get --raw /sampan/v1/tunnels");
    let mut watches = Vec::new();
    for (server, credentials) in [&certificates[0], &certificates[1], &tokens[0]]
        .into_iter()
        .enumerate()
    {
        watches.push(watch(&servers, server, credentials));
        wait_until("b has a tunnel", true, r#""b""#, || tunnels(server));
    }
    let pod_cidr = servers.kubectl(0, "get node b -o jsonpath={.spec.podCIDR}");
    let routes = || attempt(servers.machines[0].command("ip").arg("route"));
    wait_until("s0 has a route to b", true, &pod_cidr, routes);

    let refusal = servers.with_leader(1, "node revoke typo").unwrap_err();
    assert!(
        refusal.contains("the cluster has no node typo"),
        "{refusal}"
    );
    // A run that an election interrupts may have printed the lists already.
    let mut said = String::new();
    eventually("b is revoked", || {
        let outcome = attempt(&mut servers.sampan(1, "node revoke b"));
        said.push_str(outcome.as_ref().unwrap_or_else(|text| text));
        outcome
    });
    assert!(
        said.contains("  default/of-pod\n") && said.contains("  default/default\n"),
        "{said}"
    );
    assert!(
        !said.contains("unrelated") && !said.contains("of-route"),
        "{said}"
    );

    for server in 0..3 {
        for credentials in certificates.iter().chain(&tokens) {
            is_unauthorized(&servers, server, credentials);
        }
        wait_until("the tunnel ends", false, r#""b""#, || tunnels(server));
    }
    for watch in &mut watches {
        eventually("the watch ends", || {
            watch.0.try_wait().unwrap().ok_or("open".to_owned())
        });
    }
    wait_until("s0 drops the route", false, &pod_cidr, routes);
    servers.wait_for(0, "get node b --ignore-not-found -o name", "");
    succeeds(&servers, 2, &server_token, WHOAMI);

    // Running it again points to the list, and spares newer tokens.
    let newer = format!("--token={}", new_token());
    let again = eventually("the second run", || {
        attempt(&mut servers.sampan(1, "node revoke b"))
    });
    assert!(again.contains("b is revoked already"), "{again}");
    let saved = std::fs::read_to_string(servers.file(1, "revoked-b.txt")).unwrap();
    assert!(saved.contains("  default/of-pod\n"), "{saved}");
    succeeds(&servers, 2, &newer, WHOAMI);

    agent.terminate();
    let mut renamed = start_agent(&servers, &directory.join("renamed"), "c", &node_token);
    assert!(!renamed.wait());
    assert!(
        renamed.tail().contains("does not accept the token"),
        "{}",
        renamed.tail()
    );

    if long() {
        // The name stays reserved for 30 s after the last Lease renewal.
        let _agent = start_agent(&servers, &directory, "b", &new_token());
        wait_until_bound(&servers);
        servers.poll(0, "wait --for=condition=Ready node/b --timeout=10s");
        (0..3).for_each(|server| {
            wait_until("b has a tunnel again", true, r#""b""#, || tunnels(server))
        });
        let key = |directory: &Path| std::fs::read(directory.join("client-kubelet.key")).unwrap();
        assert_ne!(key(&stolen), key(&directory.join("d/agent/tls")));
        for credentials in &certificates {
            is_unauthorized(&servers, 0, credentials);
        }
    }
}
