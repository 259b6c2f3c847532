//! A node that was off until its certificates expired. The tests sign those anew with other dates.

use std::fs;
use std::time::SystemTime;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use sampan_pki::authority::LEAF_LIFETIME;
use sampan_pki::{
    Authority, CertificateRequest, LeafSpec, PrivateKey, RequestSpec, Usage, node_name,
};
use serde_json::{Value, json};

use super::*;
use crate::support::output;

const ABSENCE: Duration = Duration::from_secs(400 * 86_400);
const CSRS: &str = "/apis/certificates.k8s.io/v1/certificatesigningrequests";
const KUBELET_SIGNER: &str = "kubernetes.io/kube-apiserver-client-kubelet";

fn request_pem(node: &str, key: &PrivateKey) -> String {
    let subject = RequestSpec {
        common_name: format!("system:node:{node}"),
        organizations: vec!["system:nodes".to_owned()],
        ..RequestSpec::default()
    };
    subject.encode(key).unwrap()
}

fn client_ca(server: &Sampan) -> Authority {
    let read = |name| fs::read_to_string(server.data_dir.join("server/tls").join(name)).unwrap();
    Authority::load(&read("client-ca.crt"), &read("client-ca.key")).unwrap()
}

/// A kubelet's client certificate, as the server would have signed it at that time.
fn signed_at(server: &Sampan, node: &str, key: &PrivateKey, time: SystemTime) -> String {
    let ca = client_ca(server);
    let request = CertificateRequest::from_pem(&request_pem(node, key)).unwrap();
    let usages = [Usage::DIGITAL_SIGNATURE, Usage::CLIENT_AUTH];
    ca.sign_request(&request, &usages, time, LEAF_LIFETIME)
        .unwrap()
}

fn sampan(machine: &Sampan, arguments: &str) -> Command {
    let binary = env!("CARGO_BIN_EXE_sampan");
    machine.shell(&format!(
        "{binary} {arguments} --data-dir={}",
        machine.data_dir.display()
    ))
}

fn wait_for_text(command: &mut Command, wanted: &str) -> String {
    eventually(wanted, || {
        let text = String::from_utf8(output(command).stdout).unwrap();
        if text.contains(wanted) {
            Ok(text)
        } else {
            Err(text)
        }
    })
}

/// Registers a Node and pins its key.
fn pin(server: &Sampan, node: &str, key: &PrivateKey) {
    let secret = json!({
        "apiVersion": "v1", "kind": "Secret", "type": node_name::SECRET_TYPE,
        "metadata": {"name": node_name::secret_name(node), "namespace": node_name::NAMESPACE},
        "stringData": {node_name::DATA_KEY: node_name::key_hash(&key.spki())},
    });
    let node = json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": node}});
    server.apply(&json!({"apiVersion": "v1", "kind": "List", "items": [node, secret]}).to_string());
}

#[test]
fn an_expired_certificate_renews_only_itself_and_only_while_its_node_is_trusted() {
    let scratch = Scratch::new("expired");
    let [machine, _] = netns::pair();
    let mut server = start_server(scratch.path(), &machine, &["--disable-agent"]);
    let [key, other_key] = [(); 2].map(|()| PrivateKey::generate().unwrap());
    let past = SystemTime::now() - ABSENCE;
    let [shed, deleted, deleting, unpinned, revoked] =
        ["shed", "deleted", "deleting", "unpinned", "revoked"].map(|node| {
            pin(&server, node, &key);
            signed_at(&server, node, &key, past) + key.pem()
        });
    let send = |identity: &str, path: &str, more: &[&str]| {
        let file = scratch.path().join("identity.pem");
        fs::write(&file, identity).unwrap();
        let options = [&["--cert", file.to_str().unwrap()], more].concat();
        ask(&machine, &format!("https://127.0.0.1:6443{path}"), &options).unwrap()
    };
    let code = |identity: &str| send(identity, CSRS, &[]).0;

    for path in [
        "/api",
        "/api/v1/nodes/shed",
        "/sampan/v1/release/install.sh",
    ] {
        assert_eq!(send(&shed, path, &[]).0, "401", "{path}");
    }
    assert_eq!(
        code(&(signed_at(&server, "shed", &other_key, past) + other_key.pem())),
        "401"
    );
    let future = SystemTime::now() + ABSENCE;
    assert_eq!(
        code(&(signed_at(&server, "shed", &key, future) + key.pem())),
        "200"
    );

    let submit = |node: &str, key: &PrivateKey, signer: &str| {
        let request = json!({"metadata": {"generateName": "csr-"}, "spec": {
            "request": STANDARD.encode(request_pem(node, key)),
            "signerName": signer, "usages": ["digital signature", "client auth"],
        }});
        let body = request.to_string();
        send(
            &shed,
            CSRS,
            &["-H", "Content-Type: application/json", "-d", &body],
        )
    };
    assert_eq!(
        submit("shed", &key, "kubernetes.io/kube-apiserver-client").0,
        "401"
    );
    for (node, key, expected) in [
        ("shed", &key, "Approved,Issued"),
        ("shed", &other_key, "Denied"),
        ("deleted", &key, "Denied"),
        ("free", &key, "Denied"),
    ] {
        let (code, body) = submit(node, key, KUBELET_SIGNER);
        assert_eq!(code, "201", "{body}");
        let created: Value = serde_json::from_str(&body).unwrap();
        let name = created["metadata"]["name"].as_str().unwrap();
        wait_for_text(&mut server.kubectl(&format!("get csr {name}")), expected);
    }

    run(&mut server
        .kubectl(r#"patch node deleting -p {"metadata":{"finalizers":["sampan.test/hold"]}}"#));
    for (identity, mut command) in [
        (
            &deleted,
            server.kubectl("delete node deleted --cascade=orphan"),
        ),
        (
            &deleting,
            server.kubectl("delete node deleting --wait=false"),
        ),
        (
            &unpinned,
            server.kubectl("-n kube-system delete secret unpinned.node-password.sampan"),
        ),
        (&revoked, sampan(&server, "node revoke revoked")),
    ] {
        assert_eq!(code(identity), "200", "{command:?}");
        run(&mut command);
        assert_eq!(code(identity), "401", "{command:?}");
    }
    pin(&server, "revoked", &key);
    assert_eq!(code(&revoked), "401");

    // With the switch off, the stored settings are those of an older cluster.
    for (options, expected) in [
        (
            &["--disable-agent", "--renew-expired-nodes=false"][..],
            "401",
        ),
        (&["--disable-agent"], "401"),
        (&["--disable-agent", "--renew-expired-nodes"], "200"),
    ] {
        server.terminate();
        server = start_server(scratch.path(), &machine, options);
        assert_eq!(code(&shed), expected, "{options:?}");
    }

    let without = "--without=shed --without=deleting --without=unpinned --without=revoked";
    run(&mut sampan(
        &server,
        &format!("certificate rotate-ca --grace=0s {without}"),
    ));
    assert_eq!(code(&shed), "401");
}

impl Cluster {
    /// Stops the agent, and replaces the certificates that it starts with by expired ones.
    fn expire_agent(&mut self) {
        self.agent.terminate();
        let tls = self.agent.data_dir.join("agent/tls");
        let key = node_name::load_key(&tls.join("client-kubelet.key"))
            .unwrap()
            .unwrap();
        let expired = signed_at(&self.server, "b", &key, SystemTime::now() - ABSENCE);
        fs::write(tls.join("client-kubelet.crt"), expired).unwrap();

        let spec = LeafSpec::client("system:kube-proxy", &[]);
        let proxy = client_ca(&self.server)
            .issue(&spec, SystemTime::now() - ABSENCE)
            .unwrap();
        fs::write(tls.join("client-kube-proxy.crt"), &proxy.certificate_pem).unwrap();
        fs::write(tls.join("client-kube-proxy.key"), &proxy.key_pem).unwrap();
    }

    fn start_agent_without_token(&mut self) {
        let server = format!("--server=https://{}:6443", self.nodes[0].address);
        let options = ["--node-name=b".to_owned(), server];
        self.agent = Sampan::start(
            "agent",
            &self.scratch.path().join("b"),
            Some(&self.nodes[1]),
            &options,
        );
    }

    fn check_says(&self, wanted: &str) -> String {
        wait_for_text(
            &mut sampan(&self.agent, "check --resolv-conf=/dev/null"),
            wanted,
        )
    }
}

#[test]
fn an_agent_returns_without_a_token_and_check_names_what_keeps_it_out() {
    let mut cluster = Cluster::start("return", &["--disable-agent"], &[]);
    // Nothing listens there, so the messages stay in the outbox.
    cluster.kubectl("-n kube-system create secret generic sampan-notify --from-literal=webhook=http://127.0.0.1:9/");
    cluster.expire_agent();
    cluster.check_says("lets the agent renew it");
    cluster.start_agent_without_token();
    cluster.check_says("ok: server");
    let outbox = "get notificationstate cluster -o jsonpath={.status.outbox[*].problem.cause}";
    wait_for_text(&mut cluster.server.kubectl(outbox), "Node b is back");

    let manual = r#"{"subjects":null}"#;
    cluster.kubectl(&format!(
        "patch clusterrolebinding sampan:node-autoapprove-bootstrap --type merge -p {manual}"
    ));
    cluster.expire_agent();
    cluster.start_agent_without_token();
    wait_for_text(
        Command::new("cat").arg(&cluster.agent.log),
        "starting anyway",
    );
    let said = cluster.check_says("kubectl certificate approve ");
    let (_, approve) = said.split_once("run `sudo sampan kubectl ").unwrap();
    assert_eq!(cluster.kubectl("get csr").matches("Pending").count(), 1);
    assert_eq!(cluster.kubectl(outbox).matches("Node b is back").count(), 1);
    cluster.kubectl(approve.split('`').next().unwrap());
    cluster.check_says("ok: cluster membership\nok: server");
    cluster.pod("after", "b");
    assert!(!cluster.kubectl("get csr").contains("Denied"));
    eventually("each return has one message", || {
        let causes = cluster.kubectl(outbox);
        (causes.matches("Node b is back").count() == 2)
            .then_some(())
            .ok_or(causes)
    });

    run(&mut sampan(&cluster.server, "node revoke b"));
    let url = format!("https://{}:6443", cluster.nodes[0].address);
    cluster.check_says(&format!(
        "problem: server: {url} refuses this node's certificate: the node was revoked"
    ));
    cluster.expire_agent();
    cluster.check_says("refuses this node's certificate, which expired at");

    cluster.server.terminate();
    let _portal = take_port(&cluster.nodes[0], 6443);
    cluster.check_says("captive portal");
}
