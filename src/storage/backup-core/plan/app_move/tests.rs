#![allow(clippy::unwrap_used)]

use serde_json::json;

use super::*;
use crate::inventory;
use crate::plan::apps;

/// The project `wiki` on the node `old`, with a directory, a mounted file and a port.
struct Cluster {
    objects: ClusterObjects,
    frequency: Frequency,
    files: Option<ProjectFiles>,
    namespace: Value,
    left_behind: Vec<PathBuf>,
    shared: Vec<PathBuf>,
}

fn node(name: &str, address: &str) -> Value {
    let status = json!({"nodeInfo": {"architecture": "arm64"}, "addresses": [{"type": "InternalIP", "address": address}]});
    json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": name, "labels": {"kubernetes.io/hostname": name}}, "status": status})
}

impl Cluster {
    fn new() -> Self {
        let metadata = |name: &str| json!({"namespace": "wiki", "name": name, "labels": {keys::COMPOSE_PROJECT: "wiki"}});
        let container = json!({"name": "web", "ports": [{"containerPort": 80, "hostPort": 8080, "protocol": "TCP"}], "volumeMounts": []});
        let spec = json!({"nodeSelector": {"kubernetes.io/hostname": "old"}, "containers": [container],
            "volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": "data"}}]});
        let volume = json!({"apiVersion": "v1", "kind": "PersistentVolume",
            "metadata": {"name": "wiki--data", "annotations": {keys::BACKUP: "true", keys::VOLUME_NODE: "old"}},
            "spec": {"hostPath": {"path": "/srv/wiki/data"}, "claimRef": {"namespace": "wiki", "name": "data"}}, "status": {"phase": "Bound"}});
        let mut cluster = Self {
            objects: ClusterObjects {
                workloads: vec![
                    json!({"kind": "StatefulSet", "metadata": metadata("web"), "spec": {"template": {"spec": spec}}}),
                ],
                claims: vec![
                    json!({"kind": "PersistentVolumeClaim", "metadata": metadata("data"), "spec": {"volumeName": "wiki--data"}}),
                ],
                volumes: vec![volume],
                nodes: vec![node("old", "10.0.0.1"), node("new", "10.0.0.2")],
                ..ClusterObjects::default()
            },
            frequency: Frequency::OnSchedule,
            files: Some(ProjectFiles {
                sources: vec!["/srv/wiki/nginx.conf".into()],
                ..ProjectFiles::default()
            }),
            namespace: Value::Null,
            left_behind: Vec::new(),
            shared: Vec::new(),
        };
        cluster.mount("/srv/wiki/nginx.conf", true);
        cluster
    }

    fn spec(&mut self) -> &mut Value {
        &mut self.objects.workloads[0]["spec"]["template"]["spec"]
    }

    fn mount(&mut self, path: &str, is_read_only: bool) {
        let spec = self.spec();
        spec["volumes"]
            .as_array_mut()
            .unwrap()
            .push(json!({"name": path, "hostPath": {"path": path}}));
        let mounts = spec["containers"][0]["volumeMounts"]
            .as_array_mut()
            .unwrap();
        mounts.push(json!({"name": path, "mountPath": path, "readOnly": is_read_only}));
    }

    /// Runs another app's Pod on the destination.
    fn add_pod(&mut self, container: &Value) {
        let spec = json!({"nodeName": "new", "containers": [container], "volumes": [{"name": "v", "hostPath": {"path": "/srv/wiki/data/in"}}]});
        self.objects.workloads.push(json!({"kind": "Pod", "metadata": {"namespace": "home", "name": "other"}, "spec": spec}));
    }

    fn plan(&self) -> Result<AppMove, BTreeSet<Refusal>> {
        let objects = &self.objects;
        let volume = Volume::of(&serde_json::from_value(objects.volumes[0].clone()).unwrap());
        plan(&MoveFacts {
            app: &AppContents::find(apps::of(&objects.workloads, &objects.claims, &[]), "wiki")
                .unwrap(),
            destination: &objects.nodes[1],
            objects,
            volumes: &Vec::from_iter(volume.map(|volume| (volume, self.frequency))),
            home: Some("old"),
            files: self.files.as_ref(),
            coverage: None,
            namespace: &self.namespace,
            left_behind: &self.left_behind,
            shared: &self.shared,
        })
    }
}

#[test]
fn a_directory_that_backups_lack_is_refused_also_while_the_project_is_down() {
    let mut cluster = Cluster::new();
    cluster.mount("/srv/wiki/photos", false);
    let while_up = cluster.plan().unwrap_err();
    assert_eq!(
        while_up,
        [Refusal::LeftOut("/srv/wiki/photos".into())].into()
    );

    let lines = inventory::record_lines("web", &cluster.objects.workloads.remove(0));
    let annotations = json!({inventory::COMPOSE_HOST_PATHS: lines.join("\n")});
    cluster.namespace = json!({"metadata": {"annotations": annotations}});
    assert_eq!(cluster.plan().unwrap_err(), while_up);

    cluster.left_behind.push("/srv/wiki/photos".into());
    assert!(cluster.plan().is_ok());
}

#[test]
fn the_destination_needs_its_own_devices_and_what_is_left_behind() {
    let mut cluster = Cluster::new();
    for (path, is_read_only) in [
        ("/dev/ttyUSB0", false),
        ("/etc/localtime", true),
        ("/etc/ssl", true),
        ("/mnt/films", true),
    ] {
        cluster.mount(path, is_read_only);
    }
    cluster.left_behind.push("/mnt/films".into());
    let plan = cluster.plan().unwrap();
    assert_eq!(crate::names(&plan.volumes), ["wiki--data"]);
    assert_eq!(
        plan.host_paths,
        ["/dev/ttyUSB0", "/etc/ssl", "/mnt/films"]
            .map(PathBuf::from)
            .into()
    );
}

#[test]
fn a_shared_directory_is_not_copied() {
    let mut cluster = Cluster::new();
    cluster.shared.push("/srv/wiki/data".into());
    let plan = cluster.plan().unwrap();
    assert!(plan.volumes.is_empty() && plan.host_paths.contains(&cluster.shared[0]));
    assert_eq!(crate::names(&plan.shared), ["wiki--data"]);
}

#[test]
fn each_obstacle_is_refused_by_itself() {
    type Change = fn(&mut Cluster);
    let cases: [(Change, &str); 17] = [
        (
            |cluster| cluster.shared.push("/mnt/typo".into()),
            "NothingShared",
        ),
        (
            |cluster| {
                cluster
                    .files
                    .as_mut()
                    .unwrap()
                    .skipped
                    .push("/srv/wiki/nginx.conf/keys".into())
            },
            "LeftOut",
        ),
        (|cluster| cluster.mount("/mnt/films", true), "LeftOut"),
        (|cluster| cluster.mount("/etc/wiki", false), "LeftOut"),
        (|cluster| cluster.mount("/run/media/usb", true), "LeftOut"),
        (|cluster| cluster.files = None, "UnsavedFile"),
        (|cluster| cluster.frequency = Frequency::Never, "OptedOut"),
        (
            |cluster| {
                cluster.objects.volumes[0]["metadata"]["annotations"][keys::BACKUP_EXCLUDE] =
                    "/cache".into()
            },
            "PartlyLeftOut",
        ),
        (
            |cluster| {
                cluster.objects.volumes[0]["metadata"]["annotations"][keys::BACKUP] = "false".into()
            },
            "NotCovered",
        ),
        (
            |cluster| cluster.left_behind.push("/mnt/typo".into()),
            "NothingLeftBehind",
        ),
        (
            |cluster| cluster.objects.nodes[1]["status"]["nodeInfo"]["architecture"] = "arm".into(),
            "WordSize",
        ),
        (
            |cluster| cluster.objects.nodes[1]["spec"] = json!({"unschedulable": true}),
            "Cordoned",
        ),
        (
            |cluster| {
                cluster.objects.nodes[1]["spec"] =
                    json!({"taints": [{"key": "shed", "effect": "NoSchedule"}]})
            },
            "Tainted",
        ),
        (
            |cluster| cluster.spec()["nodeSelector"]["disk"] = "ssd".into(),
            "NotSelected",
        ),
        (
            |cluster| cluster.spec()["containers"][0]["ports"][0]["hostIP"] = "10.0.0.1".into(),
            "ForeignAddress",
        ),
        (
            |cluster| cluster.add_pod(&json!({"ports": [{"hostPort": 8080, "protocol": "TCP"}]})),
            "PortTaken",
        ),
        (
            |cluster| cluster.add_pod(&json!({"volumeMounts": [{"name": "v"}]})),
            "OtherWriter",
        ),
    ];
    for (change, expected) in cases {
        let mut cluster = Cluster::new();
        change(&mut cluster);
        let refusals = Vec::from_iter(cluster.plan().unwrap_err());
        assert!(
            refusals.len() == 1 && format!("{:?}", refusals[0]).starts_with(expected),
            "{expected}: {refusals:?}"
        );
    }
}

#[test]
fn a_template_names_the_new_node_wherever_it_named_the_old_one() {
    let template = |home: &str, address: &str, avoided: &[&str]| {
        let rule = |operator: &str, values: &[&str]| json!({"key": "kubernetes.io/hostname", "operator": operator, "values": values});
        json!({"kind": "Deployment", "spec": {"template": {"spec": {
            "hostAliases": [{"ip": address, "hostnames": ["host.docker.internal"]}, {"ip": "10.0.0.9", "hostnames": ["nas"]}],
            "affinity": {"nodeAffinity": {
                "preferredDuringSchedulingIgnoredDuringExecution": [{"weight": 100, "preference": {"matchExpressions": [rule("In", &[home])]}}],
                "requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": [{"matchExpressions": [rule("NotIn", avoided)]}]},
            }},
        }}}})
    };
    let new_home = NewHome::of(&node("new", "10.0.0.2"), Some(&node("old", "10.0.0.1")));
    let moved = template("new", "10.0.0.2", &["vps"]);
    assert_eq!(
        new_home.apply(&template("old", "10.0.0.1", &["new", "vps"])),
        *pod_spec(&moved)
    );
    assert!(!new_home.changes(&moved));
}
