//! Stopped components, nodes that take no Pods, and callers who may not see everything.

use serde_json::json;

use super::{Scene, on_server, script, signal, verdict};
use crate::support::process::Sampan;
use crate::support::{eventually, output};

/// Ends a fault, also if the scenario fails: others follow on this cluster.
struct Undo<F: FnMut()>(F);

impl<F: FnMut()> Drop for Undo<F> {
    fn drop(&mut self) {
        self.0();
    }
}

fn stop<'a>(process: &'a Sampan, component: &'a str) -> impl Drop + 'a {
    process.fail(component);
    Undo(move || process.heal(component))
}

pub fn taint(scene: &Scene<'_>) {
    let on_b = json!({"nodeSelector": {"kubernetes.io/hostname": "b"}});
    scene.kubectl("taint node b gpu=true:NoSchedule");
    let tainted = Undo(|| drop(scene.kubectl("taint node b gpu-")));
    scene.pod("app", on_b.clone(), json!({}));
    scene.why(
        "pod/app",
        "scheduler",
        &["untolerated taint", "gpu=true:NoSchedule on b"],
    );
    drop(tainted);
    scene.kubectl("cordon b");
    let _cordoned = Undo(|| drop(scene.kubectl("uncordon b")));
    scene.pod("late", on_b, json!({}));
    scene.why("pod/late", "scheduler", &["cordoned: b"]);
    scene.why("node/b", "node remark", &["cordoned"]);
}

pub fn scheduler(scene: &Scene<'_>) {
    let stopped = stop(&scene.cluster.server, "kube-scheduler");
    scene.why("", "scheduler", &["scheduler is not running"]);
    scene.workload("Deployment", "app", json!({}), json!({}));
    scene.why("deployment/app", "scheduler", &["scheduler is not running"]);
    drop(stopped);
    scene.healthy("deployment/app");
}

pub fn controllers(scene: &Scene<'_>) {
    let words = ["controller manager is not running"];
    let stopped = stop(&scene.cluster.server, "kube-controller-manager");
    scene.why("", "controller", &words);
    scene.workload("Deployment", "app", json!({}), json!({}));
    scene.pod("web", json!({}), json!({}));
    scene.service("web", "web", 8080.into());
    scene.why("deployment/app", "controller", &words);
    scene.why("service/web", "controller", &words);
    drop(stopped);
    scene.healthy("deployment/app");
}

fn web_on_b(scene: &Scene<'_>) {
    scene.pod("web", json!({"nodeName": "b"}), json!({}));
    scene.service("web", "web", 8080.into());
    scene.healthy("service/web");
}

pub fn dns(scene: &Scene<'_>) {
    web_on_b(scene);
    let stopped = stop(&scene.cluster.agent, "dns");
    for object in ["service/web", "pod/web", "node/b"] {
        scene.why(object, "dns", &["DNS is down on node b"]);
    }
    drop(stopped);
    let stopped = stop(&scene.cluster.agent, "kube-proxy");
    scene.why("service/web", "service", &["proxy", "node b"]);
    drop(stopped);
    scene.healthy("service/web");
}

pub fn runtime(scene: &Scene<'_>) {
    web_on_b(scene);
    let file = scene
        .cluster
        .agent
        .data_dir
        .join("agent/containerd/containerd.pid");
    let text = std::fs::read_to_string(file).unwrap();
    let pid = text.split_whitespace().next().unwrap().parse().unwrap();
    // One that is killed is back at once.
    signal("STOP", pid);
    let stopped = Undo(|| signal("CONT", pid));
    for object in ["node/b", "pod/web"] {
        scene.why(object, "node", &["container runtime of node b is down"]);
    }
    drop(stopped);
    scene.healthy("node/b");
}

pub fn kubelet(scene: &Scene<'_>) {
    web_on_b(scene);
    let stopped = stop(&scene.cluster.agent, "kubelet");
    for object in ["node/b", "pod/web", "service/web"] {
        scene.why(object, "node", &["kubelet of node b"]);
    }
    for command in ["status", "check"] {
        eventually(
            &format!("{command} lists the node once, with its Pod"),
            || {
                let said = output(&mut on_server(&scene.cluster.server, command)).stdout;
                let said = String::from_utf8_lossy(&said).into_owned();
                let is_listed = said.matches("  critical: The kubelet of node b").count() == 1
                    && said.contains(&format!("pod/web -n {}", scene.namespace))
                    && !said.lines().any(|line| line.ends_with(": ready"));
                is_listed.then_some(()).ok_or(said)
            },
        );
    }
    drop(stopped);
    scene.healthy("pod/web");
    // As a machine that has lost its power: connections neither open nor fail.
    let pid = scene.cluster.agent.pid();
    signal("STOP", pid);
    let _frozen = Undo(|| signal("CONT", pid));
    scene.why("pod/web", "node", &["kubelet of node b"]);
}

pub fn restricted(scene: &Scene<'_>) {
    scene.pod("web", json!({}), json!({}));
    scene.pod("crash", json!({}), script("echo private; exit 1"));
    scene.service("web", "web", 8080.into());
    scene.healthy("service/web");
    let namespace = &scene.namespace;
    let mut config: serde_json::Value =
        serde_json::from_str(&scene.kubectl("config view --raw -o json")).unwrap();
    config["users"][0]["user"] = json!({"token": scene.kubectl("create token default").trim()});
    let path = scene.cluster.server.data_dir.with_file_name("restricted");
    std::fs::write(&path, config.to_string()).unwrap();
    let why = |object: &str, layer: &str, words: &[&str]| {
        let command = || {
            let mut command = scene.command(object);
            command.arg("--kubeconfig").arg(&path);
            command
        };
        let (report, summary) = verdict(command, layer, words);
        scene.verdicts.borrow_mut().push(summary);
        report["evidence"].to_string()
    };
    why("pod/web", "api", &["forbidden to read Pod web"]);
    scene.kubectl("create role reader --verb=get,list --resource=pods,services");
    scene.kubectl(&format!(
        "create rolebinding reader --role=reader --serviceaccount={namespace}:default"
    ));
    let evidence = why("pod/crash", "container", &["code 1"]);
    assert!(
        evidence.contains("not seen: the log of crash/main") && !evidence.contains("private"),
        "{evidence}"
    );
    why("service/web", "api", &["forbidden to read endpointslices"]);
    scene.kubectl(&format!(
        "create rolebinding view --clusterrole=view --serviceaccount={namespace}:default"
    ));
    why(
        "pod/web",
        "none",
        &["what could be checked", "leaves out Node"],
    );
    config["users"][0]["user"]["token"] = "expired".into();
    std::fs::write(&path, config.to_string()).unwrap();
    why("pod/web", "api", &["rejects the credentials"]);
    std::fs::write(&path, "{ not yaml").unwrap();
    why("pod/web", "api", &["not a kubeconfig"]);
}
