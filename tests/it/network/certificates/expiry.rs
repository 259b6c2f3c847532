//! What nothing renews becomes a problem, and the command that the problem names ends it.

use std::process::Command;
use std::time::{Duration, SystemTime};

use sampan_pki::{Authority, Credentials, Identity, Kubeconfig, LeafSpec};
use serde_json::{Value, json};

use super::{apply, ingress, kubectl, prints, status};
use crate::support::process::{ControlPlane, Sampan};
use crate::support::{attempt, eventually, run};

fn sampan(plane: &ControlPlane, arguments: &str) -> Command {
    let mut command = crate::storage::backup::sampan(&plane.sampan, arguments);
    command.env(
        "SAMPAN_HTTPS_LISTEN_PORT",
        plane.url.rsplit(':').next().unwrap(),
    );
    command
}

fn days_ago(days: u64) -> SystemTime {
    SystemTime::now() - Duration::from_secs(days * 86_400)
}

fn tls_secret(namespace: &str, name: &str, identity: &Identity) -> Value {
    json!({
        "apiVersion": "v1", "kind": "Secret", "type": "kubernetes.io/tls", "metadata": {"namespace": namespace, "name": name},
        "stringData": {"tls.crt": identity.certificate_pem, "tls.key": identity.key_pem},
    })
}

fn wait_until_unlisted(server: &Sampan, words: &str) {
    eventually(&format!("no notice has {words:?}"), || {
        let listed = kubectl(server, "get expiringcertificates");
        (!listed.contains(words)).then_some(()).ok_or(listed)
    });
}

#[test]
fn each_end_is_announced_with_the_command_that_averts_it() {
    let mut client_ca = None;
    let plane = ControlPlane::spawn_on(&[], |data| {
        client_ca =
            Authority::ensure(&data.join("server/tls"), "client-ca", "old", days_ago(3700)).ok();
        Vec::new()
    });
    plane.wait_ready();
    let server = &plane.sampan;
    let client_ca = client_ca.unwrap();

    prints(server, "why", &["The cluster's CA old expired on "]);
    prints(server, "why", &["sudo sampan certificate rotate-ca"]);
    copied_kubeconfig(&plane, &client_ca);
    mounted_secret(server, &client_ca);
    home_ca(&plane);

    // Format v1, left by a server that is long gone.
    let spec = json!({"source": "server/gone", "message": "It expired", "command": "true", "expired": true, "lastSeen": 1});
    apply(
        server,
        &json!({"apiVersion": "certificates.sampan.io/v1", "kind": "ExpiringCertificate", "metadata": {"name": "gone"}, "spec": spec}),
    );
    run(&mut sampan(&plane, "certificate rotate-ca --grace=0s"));
    wait_until_unlisted(server, "expire");
}

fn copied_kubeconfig(plane: &ControlPlane, client_ca: &Authority) {
    let server = &plane.sampan;
    let why_with_copy = |age_in_days| {
        let admin = LeafSpec::client("system:admin", &["system:masters"]);
        let identity = client_ca.issue(&admin, days_ago(age_in_days)).unwrap();
        let copy = Kubeconfig {
            name: "laptop",
            server: &plane.url,
            authority_pem: &String::from_utf8(plane.ca()).unwrap(),
            credentials: Credentials::Certificate(&identity),
        };
        let path = server.data_dir.with_file_name("laptop");
        std::fs::write(&path, copy.render()).unwrap();
        format!("why --kubeconfig={}", path.display())
    };

    prints(
        server,
        &why_with_copy(400),
        &["this kubeconfig expired on "],
    );
    prints(server, &why_with_copy(400), &["sudo sampan kubeconfig"]);
    prints(
        server,
        &why_with_copy(340),
        &["a kubeconfig of system:admin, used from 127.0.0.1, expires on "],
    );
    run(&mut sampan(
        plane,
        &format!("kubeconfig --address={}", plane.url),
    ));
    wait_until_unlisted(server, "kubeconfig");
}

fn mounted_secret(server: &Sampan, ca: &Authority) {
    let store = |name, age_in_days| {
        let identity = ca.issue(&LeafSpec::client(name, &[]), days_ago(age_in_days));
        apply(server, &tls_secret("default", name, &identity.unwrap()));
    };
    let spec = json!({"containers": [{"name": "main", "image": "mqtt"}], "volumes": [{"name": "tls", "secret": {"secretName": "mqtt"}}]});
    apply(
        server,
        &json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "mqtt"}, "spec": spec}),
    );
    store("unused", 340);
    store("mqtt", 340);
    prints(
        server,
        "why",
        &["kubectl -n default create secret tls mqtt "],
    );
    store("mqtt", 0);
    wait_until_unlisted(server, "Secret");
}

fn home_ca(plane: &ControlPlane) {
    let server = &plane.sampan;
    let directory = server.data_dir.with_file_name("home");
    let old = Authority::ensure(&directory, "ca", "old", days_ago(3700)).unwrap();
    let old = Identity {
        certificate_pem: old.certificate_pem().to_owned(),
        key_pem: std::fs::read_to_string(directory.join("ca.key")).unwrap(),
    };
    apply(server, &tls_secret("kube-system", "sampan-home-ca", &old));
    apply(server, &ingress("web", &["web.lan"], ""));
    prints(server, "why", &["The home CA expired on "]);
    let refusal = attempt(&mut sampan(plane, "certificate home-ca")).unwrap_err();
    assert!(refusal.contains("rotate-home-ca"), "{refusal}");

    attempt(&mut sampan(plane, "certificate rotate-home-ca")).unwrap_err();
    let new = run(&mut sampan(plane, "certificate rotate-home-ca --yes"));
    assert_eq!(run(&mut sampan(plane, "certificate home-ca")), new);
    status(server, "web.lan", "Valid");
    wait_until_unlisted(server, "home CA");
}
