//! Who may write ClusterTrustBundles and PodCertificateRequests, and with what content.

use std::time::{Duration, SystemTime};

use sampan_pki::{Authority, CertificateInfo, CertificateRequest, LeafSpec};

use super::*;

const GROUP: &str = "certificates.k8s.io";
const SIGNER: &str = "mesh.test/pods";
const OTHER_NODE: &[&str] = &[
    "Impersonate-User: system:node:two",
    "Impersonate-Group: system:nodes",
];

fn allow(api: &Api, verb: &str, resource: &str, names: &[&str]) {
    let rule = json!({"apiGroups": [GROUP], "verbs": [verb], "resources": [resource], "resourceNames": names});
    api.allow_bob(&format!("mesh-{verb}"), &rule);
}

pub(super) fn trust_bundles(api: &Api) {
    let now = SystemTime::now();
    let ca = Authority::create("mesh", now).unwrap();
    let pem = ca.certificate_pem();
    let bundle = |pem: &str| json!({"metadata": {"name": "mesh.test:pods:a"}, "spec": {"signerName": SIGNER, "trustBundle": pem}});
    let create = format!("POST /apis/{GROUP}/v1beta1/clustertrustbundles");

    let leaf = ca.issue(&LeafSpec::client("leaf", &[]), now).unwrap();
    api.ask(
        ADMIN,
        &create,
        &bundle(&leaf.certificate_pem),
        (422, "CA bit"),
    );
    api.ask(
        ADMIN,
        &create,
        &bundle(&leaf.key_pem),
        (422, "bad block type"),
    );
    api.ask(ADMIN, &create, &bundle(&pem.repeat(2)), (422, "duplicate"));

    allow(api, "create", "clustertrustbundles", &[]);
    api.ask(BOB, &create, &bundle(pem), (403, "not permitted to attest"));
    allow(api, "attest", "signers", &["mesh.test/*"]);
    api.ask(BOB, &create, &bundle(pem), (201, "v1beta1"));

    let list =
        format!("GET /apis/{GROUP}/v1/clustertrustbundles?fieldSelector=spec.signerName={SIGNER}");
    api.ask(NODE, &list, &Value::Null, (200, "mesh.test:pods:a"));
}

pub(super) fn pod_certificates(api: &Api) {
    let source =
        json!({"podCertificate": {"signerName": SIGNER, "keyType": "ED25519", "keyPath": "key"}});
    let spec =
        json!({"nodeName": "one", "volumes": [{"name": "v", "projected": {"sources": [source]}}]});
    api.ask(
        ADMIN,
        &format!("POST {HERE}/pods"),
        &pod("mesh", spec),
        (201, "ED25519"),
    );
    let uid = |path: &str| {
        let (_, object) = api.ask(ADMIN, &format!("GET {path}"), &Value::Null, (200, ""));
        object["metadata"]["uid"].clone()
    };
    let stub = &crate::api::rows::objects()["PodCertificateRequest"]["spec"]["stubPKCS10Request"];
    let request = json!({"metadata": {"name": "mesh"}, "spec": {
        "signerName": SIGNER, "stubPKCS10Request": stub,
        "nodeName": "one", "nodeUID": uid("/api/v1/nodes/one"),
        "podName": "mesh", "podUID": uid(&format!("{HERE}/pods/mesh")),
        "serviceAccountName": "default", "serviceAccountUID": uid(&format!("{HERE}/serviceaccounts/default"))}});

    let path = format!("/apis/{GROUP}/v1/namespaces/default/podcertificaterequests");
    let create = format!("POST {path}");
    for field in [
        "signerName",
        "nodeName",
        "nodeUID",
        "podName",
        "podUID",
        "serviceAccountName",
        "serviceAccountUID",
    ] {
        let mut wrong = request.clone();
        wrong["spec"][field] = "other".into();
        api.ask(NODE, &create, &wrong, (403, "other"));
    }
    let mut foreign = request.clone();
    foreign["spec"]["nodeName"] = "two".into();
    foreign["spec"]["nodeUID"] = uid("/api/v1/nodes/two");
    api.ask(
        OTHER_NODE,
        &create,
        &foreign,
        (403, "is not running on node"),
    );
    api.ask(NODE, &create, &request, (201, ""));

    for suffix in ["/mesh", "?fieldSelector=spec.nodeName=one"] {
        let read = format!("GET {path}{suffix}");
        api.ask(NODE, &read, &Value::Null, (200, SIGNER));
        api.ask(OTHER_NODE, &read, &Value::Null, (403, ""));
    }
    signing(api, &STANDARD.decode(stub.as_str().unwrap()).unwrap());
}

fn signing(api: &Api, stub: &[u8]) {
    let now = SystemTime::now();
    let ca = Authority::create("mesh", now).unwrap();
    let request = CertificateRequest::from_der(stub).unwrap();
    // Our CA backdates by five minutes, which is more than the API accepts.
    let start = now + Duration::from_mins(5);
    let sign = |hours| {
        ca.sign_request(&request, &[], start, Duration::from_hours(hours))
            .unwrap()
    };
    let issued = |chain: &str| {
        let leaf = CertificateInfo::from_pem(chain).unwrap();
        let time = |time: SystemTime| sampan_api::time::format(time.try_into().unwrap());
        json!({"status": {"certificateChain": chain, "notBefore": time(leaf.not_before), "notAfter": time(leaf.not_after),
            "beginRefreshAt": time(now + Duration::from_hours(1)),
            "conditions": [{"type": "Issued", "status": "True", "reason": "Signed", "lastTransitionTime": time(now)}]}})
    };
    let patch = format!(
        "PATCH /apis/{GROUP}/v1beta1/namespaces/default/podcertificaterequests/mesh/status"
    );

    let good = issued(&sign(2));
    api.ask(NODE, &patch, &good, (403, ""));
    allow(api, "patch", "podcertificaterequests/status", &[]);
    api.ask(BOB, &patch, &good, (422, "is not permitted to"));
    allow(api, "sign", "signers", &[SIGNER]);
    api.ask(
        BOB,
        &patch,
        &issued(ca.certificate_pem()),
        (422, "requested public key"),
    );
    api.ask(
        BOB,
        &patch,
        &issued(&sign(25)),
        (422, "maxExpirationSeconds"),
    );
    api.ask(BOB, &patch, &good, (200, "Issued"));
    api.ask(BOB, &patch, &issued(&sign(3)), (422, "immutable after"));
}
