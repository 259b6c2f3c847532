//! The editor's objects before they are filled. Each has a fault, because only a fault makes us quote its fields.

use serde_json::{Value, json};

use crate::support::cluster::IMAGE;

/// Gets an odd value in every pass.
pub const ODD: &str = "ODD";

/// Starts of the paths of the fields to fill. An odd value in others would hide the scene's own fault.
const METADATA: &[&str] = &[".metadata.labels.", ".metadata.annotations."];
const EVERYTHING: &[&str] = &["."];

pub struct Scene {
    pub object: Value,
    filled: &'static [&'static str],
}

impl Scene {
    fn new(version: &str, kind: &str, name: &str, mut object: Value) -> Self {
        object["apiVersion"] = version.into();
        object["kind"] = kind.into();
        object["metadata"]["name"] = name.into();
        Self {
            object,
            filled: EVERYTHING,
        }
    }

    fn only(self, filled: &'static [&'static str]) -> Self {
        Self { filled, ..self }
    }

    fn with(mut self, map: &str, key: &str, value: &str) -> Self {
        self.object["metadata"][map][key] = value.into();
        self
    }

    pub fn kind(&self) -> &str {
        self.object["kind"].as_str().unwrap()
    }

    /// `KIND/NAME`
    pub fn title(&self) -> String {
        let name = self.object["metadata"]["name"].as_str().unwrap();
        format!("{}/{name}", self.kind().to_lowercase())
    }

    pub fn fills(&self, field: &str) -> bool {
        // Only the keys of labels and annotations have a slash, and we read none on an Event.
        let is_idle = self.kind() == "Event" && field.contains('/');
        !is_idle && self.filled.iter().any(|start| field.starts_with(start))
    }

    /// Differs between scenes, so that one pass has other fields in each.
    pub fn offset(&self, seed: u64) -> usize {
        usize::from(seed as u16) + self.title().bytes().map(usize::from).sum::<usize>()
    }
}

fn pod(container: &Value, mut spec: Value) -> Value {
    spec["containers"] = json!([{"name": "app", "image": IMAGE}]);
    for (key, value) in container.as_object().unwrap() {
        spec["containers"][0][key] = value.clone();
    }
    spec["terminationGracePeriodSeconds"] = 0.into();
    spec
}

fn workload(kind: &str, name: &str, pod: &Value) -> Scene {
    let labels = json!({"run": name});
    let spec = json!({"selector": {"matchLabels": labels}, "template": {"metadata": {"labels": labels}, "spec": pod}});
    Scene::new("apps/v1", kind, name, json!({"spec": spec}))
}

fn claim(name: &str, mut spec: Value) -> Scene {
    spec["accessModes"] = json!(["ReadWriteOnce"]);
    spec["resources"] = json!({"requests": {"storage": "1Gi"}});
    Scene::new("v1", "PersistentVolumeClaim", name, json!({"spec": spec}))
}

fn mounting(container: &Value, claims: &[&str]) -> Value {
    let (mut container, mut volumes, mut mounts) = (container.clone(), Vec::new(), Vec::new());
    for (index, claim) in claims.iter().enumerate() {
        let name = format!("v{index}");
        volumes.push(json!({"name": name, "persistentVolumeClaim": {"claimName": claim}}));
        mounts.push(json!({"name": name, "mountPath": format!("/{name}")}));
    }
    container["volumeMounts"] = mounts.into();
    pod(&container, json!({"volumes": volumes}))
}

/// The names are words of our messages, or those of the owner's apps.
pub fn all(namespace: &str) -> Vec<Scene> {
    let mut scenes = with_data(namespace);
    scenes.extend(workloads());
    scenes.extend(routes());
    scenes.extend(events(namespace));
    scenes
}

/// A Compose project that crashes on its volume, and the app `blog`, whose claims are pending or missing.
fn with_data(namespace: &str) -> Vec<Scene> {
    const SOURCE: &str = "compose.sampan.io/source";
    let in_project = |scene: Scene| scene.with("labels", "compose.sampan.io/project", namespace);
    let in_blog = |scene: Scene| scene.with("labels", "app.kubernetes.io/instance", "blog");
    let script = r#"echo "error: $TEXT" | tee /dev/termination-log; exit 1"#;
    let crash = json!({"command": ["sh", "-c", script], "env": [{"name": "TEXT", "value": ODD}]});
    let service = |name: &str, pod: &Value| {
        let mut scene = in_project(workload("Deployment", name, pod)).with(
            "labels",
            "compose.sampan.io/service",
            name,
        );
        let mut labels = scene.object["metadata"]["labels"].clone();
        labels["run"] = name.into();
        scene.object["spec"]["template"]["metadata"]["labels"] = labels;
        scene.only(METADATA)
    };
    let mount = json!({"volumeMounts": [{"name": "v", "mountPath": "/v"}]});
    let host_path = pod(
        &mount,
        json!({"volumes": [{"name": "v", "hostPath": {"path": "/srv/ODD"}}]}),
    );
    vec![
        // Pod Security refuses its Pods.
        in_blog(workload("Deployment", "host", &host_path)).only(METADATA),
        in_project(claim("app", json!({})))
            .with("annotations", SOURCE, ODD)
            .only(&[]),
        claim("up", json!({})).only(METADATA),
        service("photos", &mounting(&crash, &["app"])),
        service("next", &mounting(&json!({"image": "xODDx"}), &[ODD])),
        in_blog(claim("sampan", json!({"volumeName": ODD}))).with("annotations", SOURCE, ODD),
        in_blog(claim("default", json!({"storageClassName": "absent"}))),
        in_blog(workload(
            "Deployment",
            "sampan",
            &mounting(&json!({}), &[ODD, "sampan", "default"]),
        ))
        .only(METADATA),
    ]
}

fn workloads() -> Vec<Scene> {
    let single = |name, container: Value, spec: Value| {
        Scene::new("v1", "Pod", name, json!({"spec": pod(&container, spec)}))
    };
    let no_image = pod(&json!({"image": "xODDx"}), json!({}));
    let failing = pod(
        &json!({"command": [ODD]}),
        json!({"restartPolicy": "Never"}),
    );
    let job = json!({"backoffLimit": 0, "template": {"spec": failing}});
    let cron = json!({"schedule": "* * * * *", "jobTemplate": {"spec": job}});
    let secret = json!({"volumes": [{"name": "v", "secret": {"secretName": ODD}}], "imagePullSecrets": [{"name": ODD}]});
    let volume = json!({"volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": "up"}}]});
    let probe = json!({"readinessProbe": {"httpGet": {"port": 8080, "path": "/ODD"}}});
    vec![
        workload("Deployment", "wiki", &no_image)
            .with("labels", "app.kubernetes.io/instance", "photos")
            .only(METADATA),
        single(
            "secret",
            json!({"volumeMounts": [{"name": "v", "mountPath": "/v"}]}),
            secret,
        )
        .only(METADATA),
        single("probe", probe, volume)
            .with("labels", "run", "probe")
            .only(METADATA),
        single("scheduler", json!({}), json!({"schedulerName": ODD})).only(METADATA),
        Scene::new("batch/v1", "Job", "command", json!({"spec": job})).only(METADATA),
        single("up", json!({"image": "xODDx"}), json!({})),
        workload("Deployment", "stopped", &no_image),
        workload("StatefulSet", "app", &no_image),
        workload("DaemonSet", "default", &no_image),
        Scene::new("batch/v1", "Job", "undo", json!({"spec": job})),
        Scene::new("batch/v1", "CronJob", "backup", json!({"spec": cron})),
    ]
}

fn routes() -> Vec<Scene> {
    let service = json!({"type": "LoadBalancer", "selector": {"run": "probe"}, "ports": [{"port": 8096, "targetPort": 8080}]});
    let backend = json!({"service": {"name": "absent", "port": {"number": 80}}});
    let paths = json!([{"path": "/ODD", "pathType": "ImplementationSpecific", "backend": backend}]);
    let ingress = json!({"rules": [{"host": "blog.local", "http": {"paths": paths}}]});
    let traefik = json!({"routes": [{"match": "Host(`shop.local`)", "services": [{"name": ODD, "port": 80}]}, {"match": ODD}]});
    // The test's definitions of these kinds have no schema, so they accept more than the real ones do.
    let reference = json!({"name": ODD, "sectionName": ODD, "port": 80});
    let rule = json!({"matches": [{"path": {"value": "/ODD"}}], "backendRefs": [reference]});
    let route = json!({"spec": {"hostnames": [ODD], "parentRefs": [reference], "rules": [rule]}});
    vec![
        Scene::new("v1", "Service", "photos", json!({"spec": service})),
        Scene::new(
            "networking.k8s.io/v1",
            "Ingress",
            "photos",
            json!({"spec": ingress}),
        ),
        Scene::new(
            "traefik.io/v1alpha1",
            "IngressRoute",
            "photos",
            json!({"spec": traefik}),
        ),
        Scene::new(
            "gateway.networking.k8s.io/v1",
            "HTTPRoute",
            "photos",
            route.clone(),
        ),
        Scene::new(
            "gateway.networking.k8s.io/v1alpha2",
            "TLSRoute",
            "photos",
            route,
        ),
    ]
}

/// Warnings that pass for those of our components.
fn events(namespace: &str) -> Vec<Scene> {
    let about = [
        ("PersistentVolumeClaim", "default", "ProvisioningFailed"),
        ("Pod", "secret", "FailedMount"),
        ("Pod", "probe", "Unhealthy"),
        ("Pod", "up", "Failed"),
        ("StatefulSet", "app", "FailedCreate"),
        ("Ingress", "photos", ODD),
        ("Deployment", "wiki", "FailedCreate"),
        ("Node", "a", "Rebooted"),
    ];
    let event = |(kind, name, reason): (&str, &str, &str)| {
        let object = json!({"kind": kind, "name": name, "namespace": namespace});
        let event = json!({"type": "Warning", "involvedObject": object, "reason": reason, "message": ODD, "lastTimestamp": "2099-01-01T00:00:00Z"});
        Scene::new("v1", "Event", &format!("{name}.1"), event)
    };
    about.map(event).into()
}
