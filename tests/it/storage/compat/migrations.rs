//! The servers' migrations, each on the data of a release that needs it.

use serde_json::{Value, json};

use super::{get, unpack};
use crate::support::process::{ADMIN_TOKEN, ControlPlane};
use crate::support::{attempt, eventually, run};

const RBAC: &str = "/apis/rbac.authorization.k8s.io/v1";
/// The objects that held the grants, each with a subject or rule of it that must stay.
const EDITED: [(&str, &str); 3] = [
    ("clusterrolebindings/sampan:dns", r#""sampan-dns""#),
    (
        "namespaces/kube-system/rolebindings/sampan:dns",
        r#""sampan-dns""#,
    ),
    (
        "namespaces/kube-system/roles/sampan:agent:dns",
        r#""configmaps""#,
    ),
];

fn may(plane: &ControlPlane, user: &str, action: &str) -> bool {
    let query = format!("-n kube-system auth can-i {action} --as={user}");
    eventually(&query, || {
        // kubectl also fails if the answer is no.
        let output = attempt(&mut plane.kubectl_as(ADMIN_TOKEN, &query));
        match output {
            Ok(_) => Ok(true),
            Err(text) if text.split_whitespace().any(|word| word == "no") => Ok(false),
            Err(text) => Err(text),
        }
    })
}

fn edited_objects(plane: &ControlPlane) -> [String; 3] {
    eventually("the API server is ready", || get(plane, "/readyz"));
    EDITED.map(|(path, retained)| {
        let object = get(plane, &format!("{RBAC}/{path}")).unwrap();
        assert!(object.contains(retained), "{object}");
        object
    })
}

/// No release's archive has a tainted Node, so this adds one as 0.8 has left it, with two that must not ignore taints.
fn add_tainted_nodes(plane: &ControlPlane) {
    let node = |name: &str, release: &str, taints: Value| {
        json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": name}, "spec": {"taints": taints},
            "status": {"nodeInfo": {"kubeletVersion": format!("v1.37.2+sampan{release}")}}})
    };
    let taints = json!([{"key": "edge", "effect": "NoSchedule"}]);
    let list = json!({"apiVersion": "v1", "kind": "List", "items": [
        node("old", "0.8.0", taints.clone()),
        node("old-untainted", "0.8.0", json!([])),
        node("new", "0.9.0", taints),
        {"apiVersion": "v1", "kind": "Service", "metadata": {"namespace": "default", "name": "exposed"},
            "spec": {"type": "LoadBalancer", "ports": [{"port": 8000}]}},
    ]});
    let file = plane.sampan.data_dir.with_file_name("tainted.json");
    std::fs::write(&file, list.to_string()).unwrap();
    // kubectl would ask for all fields of `nodeInfo`.
    run(&mut plane.kubectl_as(
        ADMIN_TOKEN,
        &format!("create --validate=false -f {}", file.display()),
    ));
}

fn assert_only_the_old_node_ignores_its_taint(plane: &ControlPlane) {
    let annotations = ["old", "old-untainted", "new"].map(|name| {
        let node = get(plane, &format!("/api/v1/nodes/{name}")).unwrap();
        let node: Value = serde_json::from_str(&node).unwrap();
        node["metadata"]["annotations"]["sampan.io/enforce-load-balancer-taints"].clone()
    });
    assert_eq!(annotations, [json!("false"), json!("true"), Value::Null]);
}

#[test]
fn the_nodes_of_the_first_release_lose_their_dns_grants_once() {
    // The first has the grants of the proxy, and the second also that of DNS.
    for archive in ["data-dir.tar.gz", "ha/single.tar.gz"] {
        let mut plane = ControlPlane::spawn_on(&[], |data_dir| {
            unpack(archive, data_dir);
            Vec::new()
        });
        let migrated = edited_objects(&plane);
        for user in ["system:kube-proxy", "sampan:agent:dns"] {
            assert!(
                may(&plane, user, "list endpointslices"),
                "{archive}: {user}"
            );
            for action in [
                "create endpointslices",
                "delete endpointslices",
                "list pods",
            ] {
                assert!(!may(&plane, user, action), "{archive}: {user} may {action}");
            }
        }

        add_tainted_nodes(&plane);
        plane.sampan.terminate();
        plane.start_again();
        assert_eq!(edited_objects(&plane), migrated, "{archive}");
        assert_only_the_old_node_ignores_its_taint(&plane);
    }
}
