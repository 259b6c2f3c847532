//! The projected volumes `podCertificate` and `clusterTrustBundle`, with this test as the signer.

use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, SystemTime};

use k8s_openapi::List;
use k8s_openapi::api::certificates::v1::PodCertificateRequest;
use k8s_openapi::jiff::Timestamp;
use sampan_pki::{Authority, CertificateInfo, CertificateRequest, Usage};
use serde_json::{Value, json};

use super::prints;
use crate::support::cluster::{Cluster, IMAGE};
use crate::support::{eventually, run};

const SIGNER: &str = "home.test/pods";
const KEY_TYPES: [&str; 6] = [
    "ED25519",
    "ECDSAP256",
    "ECDSAP384",
    "ECDSAP521",
    "RSA3072",
    "RSA4096",
];
const HOUR: Duration = Duration::from_secs(3600);

/// A Pod on the agent that keeps copying the files of its volume to `out`.
fn pod(out: &Path) -> Value {
    let mut sources = Vec::from(KEY_TYPES.map(|key_type| {
        json!({"podCertificate": {"signerName": SIGNER, "keyType": key_type, "credentialBundlePath": key_type}})
    }));
    sources.push(
        json!({"clusterTrustBundle": {"signerName": SIGNER, "labelSelector": {}, "path": "ca"}}),
    );
    let script = "cd /tls; while :; do for f in *; do cat $f >/out/new; mv /out/new /out/$f; done; sleep 1; done";
    json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "app"}, "spec": {
        "nodeName": "b", "terminationGracePeriodSeconds": 1,
        "containers": [{"name": "main", "image": IMAGE, "command": ["sh", "-c", script],
            "volumeMounts": [{"name": "tls", "mountPath": "/tls"}, {"name": "out", "mountPath": "/out"}]}],
        "volumes": [{"name": "tls", "projected": {"sources": sources}}, {"name": "out", "hostPath": {"path": out}}]}})
}

fn publish(cluster: &Cluster, ca: &Authority) {
    let bundle = json!({"apiVersion": "certificates.k8s.io/v1", "kind": "ClusterTrustBundle",
        "metadata": {"name": "home.test:pods:ca"}, "spec": {"signerName": SIGNER, "trustBundle": ca.certificate_pem()}});
    cluster.server.apply(&bundle.to_string());
}

/// Waits until the node has made exactly `total` requests, and signs those that are open.
fn sign(cluster: &Cluster, ca: &Authority, total: usize) {
    let requests = eventually("the node requests its certificates", || {
        let list = cluster
            .server
            .get("/apis/certificates.k8s.io/v1/podcertificaterequests")?;
        let requests: List<PodCertificateRequest> = serde_json::from_str(&list).unwrap();
        (requests.items.len() == total)
            .then_some(requests.items)
            .ok_or(list)
    });
    for request in requests {
        if request
            .status
            .is_some_and(|status| status.conditions.is_some())
        {
            continue;
        }
        let stub = CertificateRequest::from_der(&request.spec.stub_pkc_s10_request.0).unwrap();
        // Our CA backdates by five minutes, which is just more than the API accepts.
        let start = SystemTime::now() + Duration::from_mins(4);
        let chain = ca
            .sign_request(&stub, &[Usage::DIGITAL_SIGNATURE], start, 2 * HOUR)
            .unwrap();

        let info = CertificateInfo::from_pem(&chain).unwrap();
        let [not_before, not_after] =
            [info.not_before, info.not_after].map(|time| Timestamp::try_from(time).unwrap());
        let patch = json!({"status": {"certificateChain": chain,
            "notBefore": not_before, "beginRefreshAt": not_before + HOUR, "notAfter": not_after,
            "conditions": [{"type": "Issued", "status": "True", "reason": "Signed", "message": "", "lastTransitionTime": not_before}]}});
        let object = format!("podcertificaterequest/{}", request.metadata.name.unwrap());
        run(&mut cluster.server.kubectl_args(&[
            "patch",
            &object,
            "--subresource=status",
            "--type=merge",
            "-p",
            &patch.to_string(),
        ]));
    }
}

/// Waits until the Pod has copied a file that satisfies `is_wanted`.
fn copied(file: &Path, is_wanted: impl Fn(&str) -> bool) -> String {
    eventually(&format!("the Pod writes {}", file.display()), || {
        let text = std::fs::read_to_string(file).map_err(|error| error.to_string())?;
        if is_wanted(&text) {
            Ok(text)
        } else {
            Err(text)
        }
    })
}

/// The public key of a credential bundle, on which OpenSSL must agree for its private key and its certificate.
fn public_key(file: &Path) -> String {
    let of_key = run(Command::new("openssl")
        .args(["pkey", "-pubout", "-in"])
        .arg(file));
    let of_certificate = run(Command::new("openssl")
        .args(["x509", "-noout", "-pubkey", "-in"])
        .arg(file));
    assert_eq!(of_key, of_certificate);
    of_key
}

/// Moves times of a stored credential, since the API allows no renewal within five minutes and no expiry within an hour.
fn set_times(file: &Path, fields: &[&str], time: Timestamp) {
    let mut stored: Value = serde_json::from_slice(&std::fs::read(file).unwrap()).unwrap();
    for field in fields {
        stored["credential"][field] = json!(time);
    }
    std::fs::write(file, stored.to_string()).unwrap();
}

#[test]
fn a_pod_keeps_and_renews_its_certificates_over_a_restart_and_an_offline_boot() {
    let mut cluster = Cluster::start("podcert");
    let declared = cluster.kubectl("get node b -o jsonpath={.status.declaredFeatures}");
    assert_eq!(
        declared,
        json!(sampan_api::node_features::DECLARED).to_string()
    );
    let [ca, next_ca] =
        ["ca", "next"].map(|name| Authority::create(name, SystemTime::now()).unwrap());
    let out = cluster.agent.data_dir.with_file_name("out");
    std::fs::create_dir(&out).unwrap();

    // The Pod waits for its signer, then for its bundle.
    cluster.server.apply(&pod(&out).to_string());
    prints(
        &cluster.server,
        "why pod/app",
        &["waits for a certificate", SIGNER],
    );
    sign(&cluster, &ca, 6);
    prints(
        &cluster.server,
        "why pod/app",
        &["waits for a trust bundle"],
    );
    publish(&cluster, &ca);
    let bundles = || {
        KEY_TYPES.map(|name| {
            copied(&out.join(name), |text| {
                text.starts_with("-----BEGIN PRIVATE KEY-----")
            })
        })
    };
    let first = bundles();
    let first_keys = KEY_TYPES.map(|name| public_key(&out.join(name)));
    publish(&cluster, &next_ca);
    copied(&out.join("ca"), |text| text == next_ca.certificate_pem());

    // After a restart, only the certificate that becomes due is renewed.
    let uid = cluster.kubectl("get pod app -o jsonpath={.metadata.uid}");
    let stored = format!("agent/pods/{uid}/volumes/pod-certificates/tls.0/credential.json");
    let stored = cluster.agent.data_dir.join(stored);
    assert_eq!(
        stored.metadata().unwrap().permissions().mode() & 0o777,
        0o600
    );
    cluster.agent.terminate();
    set_times(
        &stored,
        &["beginRefreshAt"],
        Timestamp::now() + Duration::from_secs(10),
    );
    cluster.start_agent();
    sign(&cluster, &next_ca, 7);
    let renewed = out.join(KEY_TYPES[0]);
    copied(&renewed, |text| text != first[0]);
    assert_ne!(public_key(&renewed), first_keys[0]);
    let second = bundles();
    assert_eq!(second[1..], first[1..]);

    // `uninstall` takes away what a reboot does. The Pod starts without a server, though a certificate has expired.
    cluster.agent.terminate();
    cluster.server.terminate();
    let mut uninstall = cluster.nodes[1].command(env!("CARGO_BIN_EXE_sampan"));
    run(uninstall
        .args(["uninstall", "--data-dir"])
        .arg(&cluster.agent.data_dir));
    std::fs::remove_dir_all(&out).unwrap();
    std::fs::create_dir(&out).unwrap();
    set_times(&stored, &["beginRefreshAt", "notAfter"], Timestamp::now());
    cluster.start_agent();
    assert_eq!(bundles(), second);
    copied(&out.join("ca"), |text| text == next_ca.certificate_pem());

    cluster.start_server();
    sign(&cluster, &next_ca, 8);
    copied(&renewed, |text| text != second[0]);
    cluster.kubectl("delete pod app --timeout=120s");
    assert!(!stored.exists());
}
