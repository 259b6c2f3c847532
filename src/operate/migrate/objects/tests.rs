#![allow(clippy::unwrap_used)]

use std::io::Write as _;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use sampan_api::{Registry, custom};
use serde_json::json;

use super::*;

/// `kind` is a built-in one, or `GROUP/KIND`. The UID is `KIND NAME`.
fn object(kind: &str, name: &str, mut rest: Value) -> Object {
    let resource = match kind.split_once('/') {
        Some((group, kind)) => {
            let names = json!({"kind": kind, "plural": format!("{}s", kind.to_lowercase())});
            let definition = json!({
                "spec": {"group": group, "names": names, "versions": [{"name": "v1", "served": true, "storage": true}]},
                "status": {"acceptedNames": names, "conditions": [{"type": "Established", "status": "True"}]},
            });
            Arc::new(custom::resource_def(&definition).unwrap())
        }
        None => Registry::builtin()
            .snapshot()
            .resources()
            .iter()
            .find(|one| one.kind == kind)
            .unwrap()
            .clone(),
    };
    let (namespace, own) = name.split_once('/').unwrap_or(("", name));
    meta::set(&mut rest, &["metadata", "namespace"], namespace);
    meta::set(&mut rest, &["metadata", "name"], own);
    meta::set(&mut rest, &["metadata", "uid"], format!("{kind} {own}"));
    Object::new(resource, &rest)
}

fn annotated(annotations: Value) -> Value {
    json!({"metadata": {"annotations": annotations}})
}

fn of_addon(name: &str) -> Value {
    annotated(
        json!({"objectset.rio.cattle.io/owner-gvk": "k3s.cattle.io/v1, Kind=Addon", "objectset.rio.cattle.io/owner-name": name}),
    )
}

fn of_traefik() -> Value {
    annotated(
        json!({"meta.helm.sh/release-name": "traefik", "meta.helm.sh/release-namespace": "kube-system"}),
    )
}

fn owned_by(uid: &str) -> Value {
    json!({"metadata": {"ownerReferences": [{"uid": uid}]}})
}

fn run(objects: Vec<Object>, options: &[(&str, &str)], skipped: &[String]) -> (Plan, String) {
    let options = Options(
        options
            .iter()
            .map(|(name, value)| ((*name).to_owned(), vec![(*value).to_owned()]))
            .collect(),
    );
    let context = Context {
        options: &options,
        k3s_data_dir: Path::new("/k3s"),
        skipped,
        has_helm: true,
    };
    let mut report = Report::default();
    let plan = plan(
        Snapshot {
            objects,
            ..Snapshot::default()
        },
        &context,
        &mut report,
    );
    (plan, report.to_string())
}

fn tree(plan: &Plan, uid: &str) -> Value {
    plan.objects
        .iter()
        .find(|one| one.uid() == uid)
        .unwrap()
        .tree()
}

#[test]
fn k3s_s_own_objects_are_left_out_and_the_user_s_stay() {
    let release = |name: &str| json!({"metadata": {"labels": {"owner": "helm", "name": name}}});
    let helm_job = annotated(
        json!({"objectset.rio.cattle.io/owner-gvk": "helm.cattle.io/v1, Kind=HelmChart"}),
    );
    #[rustfmt::skip]
    let rows = [
        (false, "Pod", "kube-system/coredns-1-a", owned_by("ReplicaSet coredns-1")),
        (false, "ReplicaSet", "kube-system/coredns-1", owned_by("Deployment coredns")),
        (false, "Deployment", "kube-system/coredns", of_addon("coredns")),
        (false, "Service", "kube-system/kube-dns", of_addon("coredns")),
        (false, "Endpoints", "kube-system/kube-dns", json!({})),
        (false, "APIService", "v1beta1.metrics.k8s.io", of_addon("metrics-apiservice")),
        (false, "helm.cattle.io/HelmChart", "kube-system/traefik", of_addon("traefik")),
        (false, "IngressClass", "traefik", of_traefik()),
        (false, "Secret", "kube-system/sh.helm.release.v1.traefik.v1", release("traefik")),
        (false, "ClusterRoleBinding", "helm-kube-system-app", helm_job),
        (false, "DaemonSet", "kube-system/svclb-a", json!({"metadata": {"labels": {"svccontroller.k3s.cattle.io/svcname": "a"}}})),
        (false, "Secret", "kube-system/pi.node-password.k3s", json!({})),
        (false, "k3s.cattle.io/Addon", "kube-system/app", json!({})),
        (false, CRD, "helmcharts.helm.cattle.io", json!({})),
        (true, CRD, "middlewares.traefik.io", of_traefik()),
        (true, "traefik.io/Middleware", "kube-system/extra", of_traefik()),
        (true, "PersistentVolumeClaim", "kube-system/acme", of_traefik()),
        (true, "PersistentVolumeClaim", "kube-system/owned", owned_by("Pod coredns-1-a")),
        (true, "RuntimeClass", "nvidia", of_addon("runtimes")),
        (true, "Deployment", "default/app", of_addon("app")),
        (true, "Deployment", "default/traefik", json!({})),
        (true, "Secret", "kube-system/sh.helm.release.v1.app.v1", release("app")),
        (true, "Endpoints", "default/kube-dns", json!({})),
        (true, "example.com/Service", "default/kubernetes", json!({})),
    ];
    let objects = rows
        .iter()
        .map(|(_, kind, name, rest)| object(kind, name, rest.clone()));
    let (plan, report) = run(objects.collect(), &[], &[]);
    let expected = rows.iter().filter(|row| row.0).map(|row| row.2);
    assert_eq!(
        Vec::from_iter(plan.objects.iter().map(Object::full_name)),
        Vec::from_iter(expected)
    );
    assert!(tree(&plan, "PersistentVolumeClaim owned")["metadata"]["ownerReferences"].is_null());
    assert!(
        report.contains("k3s's own kube-system/coredns, kube-system/svclb-a: "),
        "{report}"
    );
}

#[test]
fn the_user_s_own_traefik_and_load_balancer_are_not_touched() {
    let service = json!({"metadata": {"finalizers": ["service.kubernetes.io/load-balancer-cleanup"]}, "status": {"loadBalancer": {"ingress": [{"ip": "192.0.2.1"}]}}});
    let objects = || {
        vec![
            object(
                "helm.cattle.io/HelmChart",
                "kube-system/traefik",
                of_addon("my-traefik"),
            ),
            object("Deployment", "kube-system/traefik", of_traefik()),
            object("traefik.containo.us/Middleware", "default/mqtt", json!({})),
            object("Service", "default/lb", service.clone()),
        ]
    };
    let (plan, report) = run(
        objects(),
        &[("disable", "servicelb")],
        &["traefik".to_owned()],
    );
    assert_eq!(
        (plan.objects.len(), &plan.disabled[..]),
        (4, &["traefik".to_owned()][..])
    );
    assert_eq!(tree(&plan, "Service lb")["status"], service["status"]);
    assert!(!report.contains("mqtt"), "{report}");
    let service = tree(&run(objects(), &[], &[]).0, "Service lb");
    assert!(
        service["metadata"]["finalizers"].is_null()
            && service["status"]["loadBalancer"] == json!({})
    );
}

#[test]
fn volumes_are_adopted_unless_that_would_change_or_delete_their_data() {
    let volume = |name: &str, source: &str, namespace: &str, phase: &str, directory: &str| {
        let on_node =
            json!({"key": "kubernetes.io/hostname", "operator": "In", "values": ["host"]});
        let rest = json!({
            "metadata": {"annotations": {"pv.kubernetes.io/provisioned-by": "rancher.io/local-path"}},
            "spec": {
                source: {"path": directory}, "claimRef": {"namespace": namespace}, "persistentVolumeReclaimPolicy": "Delete",
                "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [on_node]}]}},
            },
            "status": {"phase": phase},
        });
        object("PersistentVolume", name, rest)
    };
    let objects = |class_addon: &str| {
        let mut config = of_addon("local-storage");
        config["data"] = json!({"config.json": r#"["/k3s/storage", "/k3s/storage2"]"#});
        vec![
            object(
                "Node",
                "pi",
                json!({"metadata": {"labels": {"kubernetes.io/hostname": "host"}}}),
            ),
            object("StorageClass", "local-path", of_addon(class_addon)),
            object("ConfigMap", "kube-system/local-path-config", config),
            object(
                "StatefulSet",
                "db/db",
                json!({"spec": {"template": {"spec": {"securityContext": {"fsGroup": 5}}}}}),
            ),
            volume("pvc-1", "local", "db", "Bound", "/k3s/storage/pvc-1_db_a"),
            volume("pvc-2", "hostPath", "web", "Bound", "/ssd/pvc-2_web_a"),
            volume(
                "pvc-3",
                "local",
                "web",
                "Released",
                "/k3s/storage/pvc-3_web_a",
            ),
            volume(
                "pvc-4",
                "hostPath",
                "db",
                "Bound",
                "/k3s/storage/pvc-4_db_b",
            ),
            volume("pvc-5", "local", "web", "Bound", "/k3s/storage"),
        ]
    };
    let volumes = |plan: &Plan| {
        let all = plan
            .objects
            .iter()
            .filter(|one| one.kind() == "PersistentVolume");
        let typed = all.map(|one| serde_json::from_value(one.tree()).unwrap());
        Vec::from_iter(typed.map(|one| sampan_volumes::local_storage::is_ours(&one)))
    };
    let (plan, report) = run(objects("local-storage"), &[], &[]);
    assert_eq!(
        (volumes(&plan), plan.endangered_volumes),
        (vec![true, true, true, false, false], 4)
    );
    let converted = tree(&plan, "PersistentVolume pvc-2");
    assert_eq!(converted["spec"]["local"]["path"], "/ssd/pvc-2_web_a");
    assert_eq!(converted["metadata"]["annotations"]["sampan.io/node"], "pi");
    assert_eq!(
        tree(&plan, "PersistentVolume pvc-3")["spec"]["persistentVolumeReclaimPolicy"],
        "Retain"
    );
    assert_eq!(
        tree(&plan, "ConfigMap local-path-config")["data"]["config.json"],
        r#"["%{DEFAULT_LOCAL_STORAGE_PATH}%", "/k3s/storage2"]"#
    );
    assert!(
        report.contains("volumes pvc-4, pvc-5: ") && report.contains("unbound volumes pvc-3: "),
        "{report}"
    );
    assert_eq!(
        volumes(&run(objects("my-provisioner"), &[], &[]).0),
        [false; 5]
    );
}

#[test]
fn a_chart_without_a_version_keeps_the_installed_one() {
    let release = |revision: u32, status: &str, version: &str| {
        let mut packed = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
        write!(
            packed,
            "{}",
            json!({"chart": {"metadata": {"version": version}}})
        )
        .unwrap();
        let data = STANDARD.encode(STANDARD.encode(packed.finish().unwrap()));
        let rest = json!({"metadata": {"labels": {"owner": "helm", "name": "app", "status": status}}, "data": {"release": data}});
        object(
            "Secret",
            &format!("apps/sh.helm.release.v1.app.v{revision}"),
            rest,
        )
    };
    let chart = json!({
        "metadata": {"finalizers": ["wrangler.cattle.io/on-helm-chart-remove"]},
        "spec": {"chart": "app", "targetNamespace": "apps"}, "status": {"jobName": "helm-install-app"},
    });
    let objects = vec![
        release(1, "superseded", "1.0.0"),
        release(2, "deployed", "1.2.3"),
        object("helm.cattle.io/HelmChart", "kube-system/app", chart),
        object("helm.cattle.io/HelmChart", "apps/other", json!({})),
    ];
    let (plan, report) = run(objects, &[], &[]);
    let chart = tree(&plan, "helm.cattle.io/HelmChart app");
    assert_eq!(chart["spec"]["version"], "1.2.3");
    assert!(chart["status"].is_null() && chart["metadata"]["finalizers"].is_null());
    assert!(
        report.contains("kube-system/app (1.2.3): ") && report.contains("HelmCharts apps/other: "),
        "{report}"
    );
}

#[test]
fn what_stops_working_is_named() {
    let volumes = json!([{"hostPath": {"path": "/var/lib/kubelet/plugins"}}, {"hostPath": {"path": "/var/lib/kubelet/pods"}}]);
    let objects = vec![
        object(
            "helm.cattle.io/HelmChart",
            "kube-system/traefik",
            of_addon("traefik"),
        ),
        object("APIService", "v1beta1.metrics.k8s.io", json!({})),
        object("ConfigMap", "kube-system/coredns-custom", json!({})),
        object(
            "upgrade.cattle.io/Plan",
            "default/stable",
            json!({"spec": {"upgrade": {"image": "rancher/k3s-upgrade"}}}),
        ),
        object(
            "upgrade.cattle.io/Plan",
            "default/apt",
            json!({"spec": {"upgrade": {"image": "debian"}}}),
        ),
        object(
            "Pod",
            "default/cilium",
            json!({"spec": {"containers": [{"env": [{"value": "127.0.0.1"}, {"value": "6444"}]}]}}),
        ),
        object(
            "Secret",
            "default/shop",
            annotated(json!({"cert-manager.io/certificate-name": "shop"})),
        ),
        object("traefik.io/IngressRouteTCP", "default/mqtt", json!({})),
        object("traefik.containo.us/Middleware", "default/old", json!({})),
        object(
            "DaemonSet",
            "storage/csi",
            json!({"spec": {"template": {"spec": {"volumes": volumes}}}}),
        ),
    ];
    let (_, report) = run(objects, &[], &["traefik".to_owned()]);
    for part in [
        "coredns-custom: ",
        "Plans default/stable: ",
        "6444 for default/cilium: ",
        "Secrets default/shop: keep cert-manager, or have Sampan renew them with `sudo sampan certificate adopt`",
        "APIService v1beta1.metrics.k8s.io: ",
        "objects default/old: ",
        "/var/lib/kubelet of storage/csi: ",
        "your changes to k3s's traefik",
    ] {
        assert!(report.contains(part), "{part}: {report}");
    }
    assert!(!report.contains("mqtt"), "{report}");
}

#[test]
fn a_tainted_node_without_load_balancers_stays_without() {
    let tainted = json!({"spec": {"taints": [{"key": "edge", "effect": "NoSchedule"}]}});
    let labelled = json!({"metadata": {"labels": {"svccontroller.k3s.cattle.io/svcname": "a"}}});
    let mut pod = owned_by("DaemonSet svclb-a");
    pod["metadata"]["labels"] = labelled["metadata"]["labels"].clone();
    pod["spec"] = json!({"nodeName": "serving", "containers": []});
    let objects = vec![
        object("Node", "closed", tainted.clone()),
        object("Node", "serving", tainted),
        object("Node", "plain", json!({})),
        object("DaemonSet", "kube-system/svclb-a", labelled),
        object("Pod", "kube-system/svclb-a-1", pod),
    ];
    let (plan, _) = run(objects, &[], &[]);
    let enforces = ["closed", "serving", "plain"].map(|name| {
        let node = tree(&plan, &format!("Node {name}"));
        node["metadata"]["annotations"]["sampan.io/enforce-load-balancer-taints"] != "false"
    });
    assert_eq!(enforces, [true, false, true]);
}
