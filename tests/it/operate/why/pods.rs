//! Pods that do not get a node, do not start or do not stay up.

use serde_json::{Value, json};

use super::{IMAGE, Scene, script};
use crate::support::registry::{Login, Registry};
use crate::support::{eventually, image};

fn on_node(name: &str) -> Value {
    json!({"nodeSelector": {"kubernetes.io/hostname": name}})
}

pub fn claim(scene: &Scene<'_>, name: &str, class: &str) {
    let resources = json!({"requests": {"storage": "1Mi"}});
    let spec = json!({"storageClassName": class, "accessModes": ["ReadWriteOnce"], "resources": resources});
    scene.create("v1 PersistentVolumeClaim", name, spec);
}

pub fn with_claim(mut spec: Value, name: &str) -> Value {
    spec["volumes"] = json!([{"name": "data", "persistentVolumeClaim": {"claimName": name}}]);
    spec
}

pub fn liveness(scene: &Scene<'_>) {
    let probe = json!({"httpGet": {"path": "/gone", "port": 8080}, "periodSeconds": 1, "failureThreshold": 1});
    scene.pod("app", json!({}), json!({"livenessProbe": probe}));
    scene.why_with(
        "pod/app",
        "probe",
        &["killed", "liveness", "/gone"],
        "Liveness probe failed",
    );
}

pub fn crash_loop(scene: &Scene<'_>) {
    let line = r"printf 'no database \033[2J\n'; exit 3";
    scene.workload("Deployment", "app", json!({}), script(line));
    scene.service("app", "app", 8080.into());
    for object in ["deployment/app", "svc app"] {
        scene.why_with(
            object,
            "container",
            &["crash loop", "code 3"],
            "log: no database",
        );
    }
    let all = scene.why("", "container", &["code 3"]);
    let problems = all["problems"].as_array().unwrap().iter();
    let kinds: Vec<&Value> = problems.map(|one| &one["object"]["kind"]).collect();
    assert_eq!(kinds[kinds.len() - 2..], ["Deployment", "Service"]);
    let key = format!("deployment/{}/app", scene.namespace);
    let causes = all["causes"].as_array().unwrap().iter();
    let own: Vec<&Value> = causes.filter(|one| one["key"] == key).collect();
    assert!(
        matches!(own[..], [one] if one["severity"] == "critical" && !one.to_string().contains("no database")),
        "{all}"
    );
    let text = eventually("the text has the log", || {
        let text = scene.text("deploy/app");
        text.contains("log: no database")
            .then(|| text.clone())
            .ok_or(text)
    });
    assert!(
        text.contains("layer:    container") && !text.contains('\x1b'),
        "{text}"
    );
    println!("{text}");
}

pub fn oom_kill(scene: &Scene<'_>) {
    let mut container = script("sleep 1; exec dd if=/dev/zero of=/dev/null bs=200M count=1");
    container["resources"] = json!({"limits": {"memory": "24Mi"}});
    scene.pod("app", json!({}), container);
    scene.why("pod/app", "container", &["OOM", "24Mi"]);
}

pub fn never_ready(scene: &Scene<'_>) {
    let probe = json!({"tcpSocket": {"port": 9999}, "periodSeconds": 1});
    scene.workload(
        "StatefulSet",
        "app",
        json!({}),
        json!({"readinessProbe": probe}),
    );
    scene.service("app", "app", 8080.into());
    for object in ["pod/app-0", "statefulset/app", "service/app"] {
        scene.why(object, "probe", &["fails its readiness probe", "9999"]);
    }
}

pub fn init_and_command(scene: &Scene<'_>) {
    let init = json!({"name": "migrate", "image": IMAGE, "command": ["sh", "-c", "echo no schema; exit 1"]});
    scene.pod("init", json!({"initContainers": [init]}), json!({}));
    scene.pod("typo", json!({}), json!({"command": ["/bin/nothing"]}));
    scene.pod("short", json!({}), script("true"));
    scene.why_with(
        "pod/init",
        "container",
        &["Init container migrate", "code 1"],
        "no schema",
    );
    scene.why("pod/typo", "container", &["cannot start", "/bin/nothing"]);
    scene.why("pod/short", "container", &["code 0"]);
}

pub fn insufficient_cpu(scene: &Scene<'_>) {
    scene.pod(
        "app",
        json!({}),
        json!({"resources": {"requests": {"cpu": "900"}}}),
    );
    scene.why(
        "pod/app",
        "scheduler",
        &["Insufficient cpu", "requests 900 cpu"],
    );
}

pub fn no_label(scene: &Scene<'_>) {
    let selector = json!({"nodeSelector": {"disk": "ssd"}});
    scene.pod("app", selector.clone(), json!({}));
    scene.workload("DaemonSet", "app", selector, json!({}));
    let term =
        json!({"matchExpressions": [{"key": "zone", "operator": "In", "values": ["attic"]}]});
    let required =
        json!({"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": [term]}});
    scene.pod(
        "affine",
        json!({"affinity": {"nodeAffinity": required}}),
        json!({}),
    );
    scene.why("pod/app", "scheduler", &["label disk=ssd"]);
    // It has adopted the Pod, so this is no remark about a DaemonSet without nodes.
    scene.why("ds/app", "scheduler", &["disk=ssd"]);
    scene.why("pod/affine", "scheduler", &["zone In (attic)"]);
}

pub fn host_port(scene: &Scene<'_>) {
    let ports = json!({"ports": [{"containerPort": 8080, "hostPort": 8099}]});
    scene.pod("first", on_node("a"), ports.clone());
    scene.kubectl("wait --for=condition=PodScheduled pod/first --timeout=180s");
    scene.pod("second", on_node("a"), ports);
    scene.why("pod/second", "scheduler", &["hostPort 8099"]);
}

pub fn wrong_class(scene: &Scene<'_>) {
    claim(scene, "data", "longhorn");
    scene.pod("app", with_claim(json!({}), "data"), json!({}));
    scene.pod("typo", with_claim(json!({}), "dtaa"), json!({}));
    for object in ["pvc/data", "pod/app"] {
        scene.why(
            object,
            "storage",
            &["StorageClass longhorn", "does not exist"],
        );
    }
    scene.why("pod/typo", "storage", &["dtaa", "does not exist"]);
}

pub fn volume_elsewhere(scene: &Scene<'_>) {
    claim(scene, "data", "local-path");
    scene.pod("first", with_claim(on_node("a"), "data"), json!({}));
    scene.healthy("pod/first");
    scene.healthy("pvc/data");
    scene.pod("second", with_claim(on_node("b"), "data"), json!({}));
    scene.why("pod/second", "storage", &["claim data", "is on node a"]);
}

/// A registry on node `a`'s own address, whose `private/` repositories need a login.
fn registry(scene: &Scene<'_>, port: u16) -> Registry {
    let data_dir = &scene.cluster.server.data_dir;
    let archive = data_dir.with_file_name(format!("registry-{port}.tar"));
    image::write(&archive, &["any:1"]);
    let login = Login {
        prefix: "private/",
        user: "reader",
        password: "secret",
    };
    let registry = Registry::start(&scene.cluster.nodes[0], port, &archive, vec![login]);
    let hosts = data_dir
        .join("agent/containerd/certs.d")
        .join(&registry.address);
    std::fs::create_dir_all(&hosts).unwrap();
    let text = format!(
        "server = \"http://{0}\"\n[host.\"http://{0}\"]\n",
        registry.address
    );
    std::fs::write(hosts.join("hosts.toml"), text).unwrap();
    registry
}

pub fn missing_image(scene: &Scene<'_>) {
    let registry = registry(scene, 5000);
    scene.pod(
        "app",
        on_node("a"),
        json!({"image": format!("{}/missing:1", registry.address)}),
    );
    scene.pod(
        "never",
        json!({}),
        json!({"image": "sampan.test/other:1", "imagePullPolicy": "Never"}),
    );
    scene.why("pod/app", "image", &["missing:1", "not found"]);
    scene.why("pod/never", "image", &["other:1", "Never"]);
}

pub fn pull_secret(scene: &Scene<'_>) {
    let registry = registry(scene, 5001);
    let container = json!({"image": format!("{}/private/app:1", registry.address)});
    let mut spec = on_node("a");
    scene.pod("anonymous", spec.clone(), container.clone());
    spec["imagePullSecrets"] = json!([{"name": "login"}]);
    scene.pod("app", spec, container);
    scene.why("pod/app", "config", &["pull secret login does not exist"]);
    scene.why("pod/anonymous", "image", &["pull secret"]);
}

pub fn missing_configuration(scene: &Scene<'_>) {
    scene.kubectl("create configmap settings --from-literal=colour=red");
    let source = json!({"configMapKeyRef": {"name": "settings", "key": "size"}});
    scene.pod(
        "key",
        json!({}),
        json!({"env": [{"name": "SIZE", "valueFrom": source}]}),
    );
    let mount = json!({"volumeMounts": [{"name": "v", "mountPath": "/v"}]});
    let volume = |source: &str, value: Value| json!({"volumes": [{"name": "v", source: value}]});
    scene.pod(
        "secret",
        volume("secret", json!({"secretName": "password"})),
        mount.clone(),
    );
    scene.pod(
        "path",
        volume("hostPath", json!({"path": "/nowhere", "type": "Directory"})),
        mount,
    );
    scene.why("pod/key", "config", &["key size", "settings"]);
    scene.why(
        "pod/secret",
        "config",
        &["Secret password", "does not exist"],
    );
    scene.why("pod/path", "storage", &["/nowhere"]);
}

pub fn finalizer(scene: &Scene<'_>) {
    scene.pod("app", json!({}), json!({}));
    scene.kubectl(r#"patch pod app -p {"metadata":{"finalizers":["example.com/hold"]}}"#);
    scene.kubectl("delete pod app --wait=false");
    scene.why("pod/app", "controller", &["finalizer example.com/hold"]);
    scene.kubectl(r#"patch pod app --type=merge -p {"metadata":{"finalizers":null}}"#);
    scene.why("pod/app", "api", &["does not exist"]);
}
