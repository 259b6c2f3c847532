//! What `sampan compose` needs from a node: the Docker annotations, and pulls without a Pod.

use std::fs;
use std::os::unix::fs::{lchown, symlink};
use std::path::Path;

use serde_json::{Value, json};

use super::scene::Scene;
use super::{Node, pulls};
use crate::support::{image, run};

const APP: &str = "sampan.test/app:1";

#[test]
fn a_node_describes_images_and_runs_them_as_docker_does() {
    let node = Node::start("docker", &[]);
    let scene = Scene::new(&node, "docker");
    let archive = node.scratch.path().join("app.tar");
    let check = json!({"Test": ["CMD", "true"]});
    image::write_configured(&archive, &[APP], &[("Healthcheck", check)], add_app);
    run(&mut node.server.shell(&format!(
        "{} image import {} --data-dir={}",
        env!("CARGO_BIN_EXE_sampan"),
        archive.display(),
        node.server.data_dir.display()
    )));

    let imported = pull(&scene, APP, "always");
    assert_eq!(
        imported["image"]["healthcheck"]["test"][1], "true",
        "{imported}"
    );
    pull_policies(&scene);
    fill_in_memory(&scene);
    annotations(&scene);
}

fn add_app(root: &Path) {
    fs::write(root.join("etc/passwd"), "www:x:33:34::/:/bin/sh\n").unwrap();
    fs::write(root.join("etc/group"), "video:x:44:\nown:x:45:www\n").unwrap();
    fs::write(root.join("www/page"), "hello").unwrap();
    symlink("page", root.join("www/link")).unwrap();
    symlink("/www", root.join("site")).unwrap();
    fs::create_dir(root.join("empty")).unwrap();
    fs::create_dir(root.join("large")).unwrap();
    fs::write(root.join("large/zeros"), vec![0; 10 << 20]).unwrap();
    for (path, owner) in [("www", 1), ("www/page", 2), ("www/link", 3), ("empty", 33)] {
        lchown(root.join(path), Some(owner), Some(owner)).unwrap();
    }
}

/// Repeats the request until the pull has ended.
fn pull(scene: &Scene<'_>, image: &str, policy: &str) -> Value {
    let file = scene.node.scratch.path().join("request.json");
    let request = json!({"image": image, "policy": policy, "requestId": "1"});
    fs::write(&file, request.to_string()).unwrap();
    let line = format!(
        "create --raw /api/v1/nodes/n/proxy/images/pull -f {}",
        file.display()
    );

    let mut response = Value::Null;
    scene.until("the pull ends", || {
        response = serde_json::from_str(&scene.attempt(&line)?).unwrap();
        if response["state"] == "pulling" {
            Err(response.to_string())
        } else {
            Ok(())
        }
    });
    response
}

fn pull_policies(scene: &Scene<'_>) {
    let registry = pulls::registry(scene, 5000);
    let [plain, missing] = ["plain", "missing"].map(|name| format!("{}/{name}", registry.address));
    assert_eq!(pull(scene, &plain, "never")["state"], "absent");
    assert_eq!(pull(scene, &missing, "missing")["isTransient"], false);
    assert_eq!(pull(scene, "NOT A NAME", "missing")["isTransient"], false);

    let pulled = pull(scene, &plain, "missing");
    assert_eq!(pulled["state"], "ready", "{pulled}");
    let pinned = format!(
        "{plain}:latest@{}",
        pulled["image"]["digest"].as_str().unwrap()
    );
    assert_eq!(pull(scene, &pinned, "never"), pulled);

    let requests = registry.asked("plain");
    for policy in ["never", "missing", "always"] {
        assert_eq!(pull(scene, &plain, policy), pulled);
        assert_eq!(registry.asked("plain") > requests, policy == "always");
    }

    drop(registry);
    let cached = pull(scene, &plain, "always");
    assert!(cached["warning"].is_string(), "{cached}");
    assert_eq!(cached["image"], pulled["image"]);
    assert_eq!(pull(scene, &missing, "missing")["isTransient"], true);
}

/// Each volume is smaller than the limit, and all of them together are larger.
fn fill_in_memory(scene: &Scene<'_>) {
    let container = |name: &str| {
        let mount = json!({"name": name, "mountPath": "/large"});
        json!({"name": name, "image": APP, "command": ["sleep", "1000"], "volumeMounts": [mount]})
    };
    let volume = |name: &str| json!({"name": name, "emptyDir": {"medium": "Memory"}});
    let apply = |name: &str, volumes: &[&str]| {
        let annotations = json!({"docker.sampan.io/fill-volumes": volumes.join(",")});
        let spec = json!({
            "resources": {"limits": {"memory": "32Mi"}},
            "terminationGracePeriodSeconds": 0,
            "containers": Vec::from_iter(volumes.iter().copied().map(container)),
            "volumes": Vec::from_iter(volumes.iter().copied().map(volume)),
        });
        let metadata = json!({"name": name, "annotations": annotations});
        let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec});
        scene.apply(&pod.to_string());
    };
    apply("fits", &["a"]);
    apply("exceeds", &["a", "b", "c", "d"]);

    scene.ready("pod/fits");
    scene.answers("fits", &[("stat -c %s /large/zeros", "10485760")]);
    scene.event("exceeds", "Failed", "count against the Pod's memory");
    scene.kubectl("delete pod fits exceeds");
}

fn annotations(scene: &Scene<'_>) {
    scene.apply(
        "{apiVersion: v1, kind: Service, metadata: {name: app, annotations: {sampan.io/dns-aliases: My_App.test}}, \
         spec: {clusterIP: None, selector: {app: app}}}",
    );
    let metadata = ", labels: {app: app}, annotations: {docker.sampan.io/fill-volumes: 'a,b', docker.sampan.io/user: main=www, \
        docker.sampan.io/group-add: main=video, docker.sampan.io/sysctls: 'true'}";
    let spec = format!(
        "hostnameOverride: box.test, shareProcessNamespace: true, volumes: [{{name: a, emptyDir: {{}}}}, {{name: b, emptyDir: {{}}}}], \
         securityContext: {{runAsNonRoot: true, sysctls: [{{name: net.ipv4.conf.all.src_valid_mark, value: '1'}}]}}, \
         containers: [{{name: main, image: '{APP}', command: [sh, -c, '(sleep 0.1 &); exec httpd -f -h /www -p 80'], \
         volumeMounts: [{{name: a, mountPath: /site, subPath: x/y, readOnly: true}}, {{name: b, mountPath: /empty}}]}}]"
    );
    scene.pod_with("app", metadata, &spec);
    scene.ready("pod/app");
    scene.until("the alias resolves", || {
        scene
            .try_exec("app", "curl -fsS -m 5 http://my_app.test/page")
            .map(drop)
    });
    scene.answers(
        "app",
        &[
            ("echo $(hostname) $(id -u) $(id -G)", "box.test 33 34 44 45"),
            ("grep -c ' /www ' /proc/mounts; cat /www/link", "1\nhello"),
            ("echo $(stat -c %u:%g /www /www/page /www/link /empty)", "1:1 2:2 3:3 33:33"),
            ("ls -A /empty", ""),
            ("cd /proc/sys/net/ipv4; echo $(cat conf/all/src_valid_mark ip_unprivileged_port_start ping_group_range)", "1 0 0 2147483647"),
        ],
    );
    scene.until("the orphan is reaped", || {
        scene
            .try_exec("app", "! grep -x sleep /proc/[0-9]*/comm")
            .map(drop)
    });
    scene.kubectl("delete pod app");

    let label = "pod-security.kubernetes.io/enforce=baseline";
    scene.kubectl(&format!("label namespace {} {label}", scene.namespace()));
    let pod = format!(
        "{{apiVersion: v1, kind: Pod, metadata: {{name: app{metadata}}}, spec: {{{spec}}}}}"
    );
    scene.has(
        "refusal",
        &scene.try_apply(&pod).unwrap_err(),
        "forbidden sysctls",
    );
}
