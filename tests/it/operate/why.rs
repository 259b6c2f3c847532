//! `sampan why` names the layer and the cause of real faults. How long it takes is printed, not asserted.

mod components;
mod dashboard;
mod disk;
mod network;
mod ordinary;
mod pods;
mod reasons;
mod workloads;

use std::process::Command;
use std::time::Instant;

use serde_json::{Value, json};

use crate::support::cluster::{Cluster, IMAGE};
use crate::support::process::Sampan;
use crate::support::scenarios::{Batch, scenarios};
use crate::support::{eventually, output, run};

const SAMPAN: &str = env!("CARGO_BIN_EXE_sampan");

type Scenario = fn(&Scene<'_>);

scenarios! {
    run with run_scenarios;

    /// Each stays in its own namespace.
    const SIDE_BY_SIDE: [Scenario] = [
        failing_liveness_probe => pods::liveness,
        crash_loop => pods::crash_loop,
        oom_kill => pods::oom_kill,
        never_ready => pods::never_ready,
        failing_init_container_and_bad_command => pods::init_and_command,
        insufficient_cpu => pods::insufficient_cpu,
        no_node_with_the_label => pods::no_label,
        host_port_taken => pods::host_port,
        claim_with_a_wrong_class => pods::wrong_class,
        volume_on_another_node => pods::volume_elsewhere,
        missing_image => pods::missing_image,
        missing_pull_secret => pods::pull_secret,
        missing_config_map_key => pods::missing_configuration,
        stuck_finalizer => pods::finalizer,
        quota_exceeded => workloads::quota,
        webhook_down => workloads::webhook,
        refused_by_admission => workloads::admission,
        failed_job => workloads::failed_job,
        stuck_rollout => workloads::stuck_rollout,
        healthy_objects_give_none => workloads::healthy,
        selector_that_matches_nothing => network::selector,
        wrong_target_port => network::target_port,
        blocked_by_a_network_policy => network::policy,
        ingress_to_a_missing_service => network::ingress,
        web_port_that_does_not_answer => network::web_port,
        requests_and_urls => network::requests,
        other_kinds => workloads::other_kinds,
        restricted_kubeconfig => components::restricted,
    ];

    /// Each disturbs the whole cluster, or needs the processor.
    const ALONE: [Scenario] = [
        dashboard => dashboard::in_a_browser,
        untolerated_taint_and_cordon => components::taint,
        scheduler_stopped => components::scheduler,
        controllers_stopped => components::controllers,
        dns_down => components::dns,
        runtime_stopped => components::runtime,
        kubelet_stopped => components::kubelet,
    ];
}

fn run_scenarios(batch: &Batch) {
    // With a Raft member for the dashboard to show.
    let cluster = Cluster::start_with("why", &["--cluster-init"]);
    let play = |name: &str, scenario: Scenario| {
        let scene = Scene::new(&cluster, name);
        scenario(&scene);
        scene.kubectl(&format!(
            "delete namespace {} --wait=false",
            scene.namespace
        ));
        Ok(scene.verdicts.into_inner().join(", "))
    };
    batch.run(SIDE_BY_SIDE, 4, play);
    batch.run(ALONE, 1, play);
    batch.finish();
}

/// Repeats `sampan why -o json` until it names the layer, with all the words in its cause. The layer of a remark is
/// written `LAYER remark`.
pub fn verdict(command: impl Fn() -> Command, layer: &str, words: &[&str]) -> (Value, String) {
    eventually(&format!("why says {layer} and {words:?}"), || {
        let started = Instant::now();
        let done = output(command().args(["-o", "json"]));
        let took = started.elapsed().as_millis();
        let report: Value =
            serde_json::from_slice(&done.stdout).unwrap_or_else(|_| panic!("{done:?}"));
        let fields = report.as_object().unwrap().keys();
        let fields: Vec<&String> = fields
            .filter(|key| !["causes", "problems", "remark"].contains(&key.as_str()))
            .collect();
        assert_eq!(fields, ["cause", "evidence", "layer", "next"]);
        let is_remark = report["remark"] == true;
        assert_eq!(
            done.status.code(),
            Some(i32::from(report["layer"] != "none" && !is_remark)),
            "{report}"
        );
        let cause = report["cause"].as_str().unwrap();
        let suffix = if is_remark { " remark" } else { "" };
        let found = format!("{}{suffix}", report["layer"].as_str().unwrap());
        if found != layer || !words.iter().all(|word| cause.contains(word)) {
            return Err(format!("{report:#}"));
        }
        assert!(
            report["evidence"][0].is_string() || layer == "none",
            "{report}"
        );
        assert_ne!(report["next"], "");
        Ok((report, format!("{layer} in {took} ms")))
    })
}

/// `sampan SUBCOMMAND` on a server's machine, with its kubeconfig.
pub fn on_server(server: &Sampan, subcommand: &str) -> Command {
    let mut command = server.shell(r#"exec "$0" "$@""#);
    command
        .args([SAMPAN, subcommand, "--data-dir"])
        .arg(&server.data_dir);
    command.env("KUBECONFIG", server.kubeconfig());
    command
}

struct Scene<'a> {
    cluster: &'a Cluster,
    namespace: String,
    verdicts: std::cell::RefCell<Vec<String>>,
}

impl<'a> Scene<'a> {
    fn new(cluster: &'a Cluster, name: &str) -> Self {
        let namespace = name.replace('_', "-");
        cluster.kubectl(&format!("create namespace {namespace}"));
        eventually("the namespace has its ServiceAccount", || {
            crate::support::attempt(
                &mut cluster
                    .server
                    .kubectl(&format!("get sa default -n {namespace}")),
            )
        });
        Self {
            cluster,
            namespace,
            verdicts: Default::default(),
        }
    }

    fn kubectl(&self, arguments: &str) -> String {
        self.cluster
            .kubectl(&format!("-n {} {arguments}", self.namespace))
    }

    fn apply(&self, object: &Value) {
        let file = self
            .cluster
            .server
            .data_dir
            .with_file_name(format!("{}.json", self.namespace));
        std::fs::write(&file, object.to_string()).unwrap();
        self.kubectl(&format!("apply -f {}", file.display()));
    }

    /// `kind` is `API-VERSION KIND`.
    fn create(&self, kind: &str, name: &str, spec: Value) {
        let (version, kind) = kind.split_once(' ').unwrap();
        let metadata = json!({"name": name, "labels": {"app": name}});
        self.apply(
            &json!({"apiVersion": version, "kind": kind, "metadata": metadata, "spec": spec}),
        );
    }

    fn pod(&self, name: &str, spec: Value, container: Value) {
        self.create("v1 Pod", name, pod_spec(spec, container));
    }

    fn workload(&self, kind: &str, name: &str, spec: Value, container: Value) {
        let labels = json!({"app": name});
        let template = json!({"metadata": {"labels": labels}, "spec": pod_spec(spec, container)});
        let spec = json!({"selector": {"matchLabels": labels}, "template": template});
        self.create(&format!("apps/v1 {kind}"), name, spec);
    }

    fn service(&self, name: &str, app: &str, target: Value) {
        self.create(
            "v1 Service",
            name,
            json!({"selector": {"app": app}, "ports": [{"port": 80, "targetPort": target}]}),
        );
    }

    fn command(&self, object: &str) -> Command {
        let mut command = on_server(&self.cluster.server, "why");
        command
            .args(object.split_whitespace())
            .args(["-n", &self.namespace]);
        command
    }

    fn why(&self, object: &str, layer: &str, words: &[&str]) -> Value {
        let (report, summary) = verdict(|| self.command(object), layer, words);
        self.verdicts.borrow_mut().push(summary);
        report
    }

    /// Also waits for these words in the evidence.
    fn why_with(&self, object: &str, layer: &str, words: &[&str], evidence: &str) {
        eventually(&format!("the evidence has {evidence}"), || {
            let (report, _) = verdict(|| self.command(object), layer, words);
            let lines = report["evidence"].to_string();
            lines.contains(evidence).then_some(()).ok_or(lines)
        });
        self.why(object, layer, words);
    }

    fn healthy(&self, object: &str) {
        self.why(object, "none", &["healthy"]);
    }

    fn text(&self, object: &str) -> String {
        String::from_utf8(output(&mut self.command(object)).stdout).unwrap()
    }
}

/// The test image's web server on port 8080, with these fields over it.
fn pod_spec(mut spec: Value, mut container: Value) -> Value {
    container["name"] = "main".into();
    if container["image"].is_null() {
        container["image"] = IMAGE.into();
    }
    spec["containers"] = json!([container]);
    spec["terminationGracePeriodSeconds"] = 1.into();
    spec
}

fn script(line: &str) -> Value {
    json!({"command": ["sh", "-c", line]})
}

fn signal(name: &str, pid: u32) {
    run(Command::new("kill")
        .arg(format!("-{name}"))
        .arg(pid.to_string()));
}
