//! Where images come from when a registry or a machine fails, and which Pods are then replaced early.

mod uplink;

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::os::fd::AsFd as _;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use rustix::process::{Pid, Signal, kill_process};
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use serde_json::{Value, json};

use crate::network::addons::lan::Lan;
use crate::support::cluster::{IMAGE, wait_ready};
use crate::support::process::Sampan;
use crate::support::registry::{Login, Registry};
use crate::support::{PATIENCE, attempt, eventually, image, run};

const NEWS: &str = "r.test/news:latest";
const HOMEMADE: &str = "r.test/homemade:1";
const PODS: &str = "/api/v1/namespaces/default/pods";
const UPLOAD_SCRIPT: &str = "#!/bin/sh\ntouch /www/begun; read -r line; printf 'Content-Type: text/plain\\r\\n\\r\\nsaved %s' $line";

/// The server is node `a`, and the agent node `b`.
struct Scene {
    server: Sampan,
    agent: Sampan,
    lan: Lan,
}

impl Scene {
    fn start() -> Self {
        let lan = Lan::new("images", 3).with_image();
        let server = lan.server(
            0,
            &[
                "--kubelet-arg=registry-timeout=3m",
                "--kubelet-arg=image-maximum-gc-age=5s",
                "--kubelet-arg=minimum-image-ttl-duration=5s",
            ],
        );
        let agent = lan.agent(1, &server);
        for node in [&server, &agent] {
            let directory = node.data_dir.join("agent/containerd/certs.d/r.test");
            std::fs::create_dir_all(&directory).unwrap();
            std::fs::write(
                directory.join("hosts.toml"),
                "server = \"http://10.98.0.3:5000\"\n[host]\n",
            )
            .unwrap();
        }
        Self { server, agent, lan }
    }

    fn kubectl(&self, arguments: &str) -> String {
        run(&mut self.server.kubectl(arguments))
    }

    fn sampan(&self, arguments: &str) -> Result<String, String> {
        let (program, data) = (env!("CARGO_BIN_EXE_sampan"), self.server.data_dir.display());
        attempt(
            self.server
                .shell(&format!("{program} {arguments} --data-dir={data}"))
                .env("KUBECONFIG", self.server.kubeconfig()),
        )
    }

    fn archive(&self, name: &str, version: &str) -> PathBuf {
        let path = self.lan.scratch.path().join(format!("{version}.tar"));
        image::write_with(&path, &[name], |root: &Path| {
            std::fs::write(root.join("www/version"), version).unwrap();
            let script = root.join("www/cgi-bin/upload");
            std::fs::create_dir(script.parent().unwrap()).unwrap();
            std::fs::write(&script, UPLOAD_SCRIPT).unwrap();
            std::fs::set_permissions(script, std::fs::Permissions::from_mode(0o755)).unwrap();
        });
        path
    }

    /// Repositories that begin with `private` need the Secret `login`.
    fn registry(&self, version: &str, private: &'static str) -> Registry {
        let login = Login {
            prefix: private,
            user: "reader",
            password: "secret",
        };
        Registry::start(
            self.lan.client(),
            5000,
            &self.archive(NEWS, version),
            vec![login],
        )
    }

    fn deploy(&self, app: &str, image: &str, strategy: &str, mut spec: Value) {
        let command = ["sh", "-c", "trap exit TERM; httpd -f -h /www & wait"];
        spec["containers"] = json!([{"name": "app", "image": image, "command": command}]);
        let template = json!({"metadata": {"labels": {"app": app}}, "spec": spec});
        let spec = json!({"strategy": {"type": strategy}, "selector": {"matchLabels": {"app": app}}, "template": template});
        self.server.apply(&json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": app}, "spec": spec}).to_string());
    }

    fn pods(&self, app: &str) -> Vec<Value> {
        let list = eventually("the Pods are listed", || {
            self.server
                .get_json(&format!("{PODS}?labelSelector=app={app}"))
        });
        list["items"].as_array().unwrap().clone()
    }

    /// Waits until the app serves this version on the node, and returns the name of its Pod.
    fn serves(&self, app: &str, node: &str, version: &str) -> String {
        eventually(&format!("{app} serves {version} on {node}"), || {
            let pods = self.pods(app);
            let pod = pods
                .iter()
                .find(|pod| {
                    pod["spec"]["nodeName"] == node
                        && pod["metadata"]["deletionTimestamp"].is_null()
                })
                .ok_or("no Pod")?;
            let name = pod["metadata"]["name"].as_str().unwrap();
            let served = self.server.get(&format!("{PODS}/{name}:80/proxy/version"));
            (served.as_deref() == Ok(version))
                .then(|| name.to_owned())
                .ok_or(format!("{served:?} {}", pod["status"]))
        })
    }

    fn shows(&self, path: &str, expected: &str) {
        eventually(&format!("{path} shows {expected}"), || {
            let text = self.server.get(path)?;
            text.contains(expected).then_some(()).ok_or(text)
        });
    }

    fn warns(&self, reason: &str, expected: &str) {
        self.shows(
            &format!("/api/v1/events?fieldSelector=type=Warning,reason={reason}"),
            expected,
        );
    }

    /// The session may end together with the container.
    fn end_container(&self, pod: &str) {
        drop(attempt(
            &mut self.server.kubectl(&format!("exec {pod} -- kill 1")),
        ));
    }
}

#[test]
fn apps_outlast_their_registry_and_their_machine() {
    let scene = Scene::start();
    scene.kubectl("cordon a");
    update_twice_and_stop(&scene);
    an_import_serves_the_agent(&scene);
    an_import_starts_by_its_digest(&scene);
    a_private_image_goes_only_to_pods_with_its_secret(&scene);
    deploy_on_the_agent(&scene);
    only_an_outage_starts_the_cached_image(&scene);
    only_what_can_run_elsewhere_is_replaced(&scene);
    only_the_oldest_version_has_expired(&scene);
    a_running_request_outlasts_a_stop(&scene);
}

/// The images age during the other steps.
fn update_twice_and_stop(scene: &Scene) {
    for version in ["1", "2", "3"] {
        let _registry = scene.registry(version, "private");
        let image = format!("r.test/aging:{version}");
        scene.deploy("aging", &image, "Recreate", json!({"nodeName": "a"}));
        scene.serves("aging", "a", version);
    }
    scene.kubectl("scale deployment aging --replicas=0");
}

fn only_the_oldest_version_has_expired(scene: &Scene) {
    eventually("the current and the previous image are left", || {
        let images = scene.server.get("/api/v1/nodes/a/proxy/images")?;
        let left = [1, 2, 3].map(|version| images.contains(&format!("r.test/aging:{version}")));
        (left == [false, true, true]).then_some(()).ok_or(images)
    });
}

/// A kubeconfig with only the permissions that the manual lists for an import.
fn importer_kubeconfig(scene: &Scene) -> PathBuf {
    scene.server.apply(
        "---
{apiVersion: rbac.authorization.k8s.io/v1, kind: ClusterRole, metadata: {name: importer}, rules: [
  {nonResourceURLs: ['/sampan/v1/image-imports/*'], verbs: [post, put]},
  {apiGroups: [''], resources: [nodes], verbs: [list]},
  {apiGroups: [images.sampan.io], resources: [importedimages], verbs: ['*']}]}",
    );
    scene.kubectl("create serviceaccount importer");
    scene.kubectl(
        "create clusterrolebinding importer --clusterrole=importer --serviceaccount=default:importer",
    );
    let token = scene.kubectl("create token importer");

    let path = scene.server.kubeconfig().with_file_name("importer");
    std::fs::copy(scene.server.kubeconfig(), &path).unwrap();
    let config = format!("config --kubeconfig={}", path.display());
    scene.kubectl(&format!(
        "{config} set-credentials importer --token={token}"
    ));
    scene.kubectl(&format!("{config} set-context --current --user=importer"));
    path
}

fn an_import_serves_the_agent(scene: &Scene) {
    let remote = format!("--kubeconfig={}", importer_kubeconfig(scene).display());
    let import = |version, option: &str| {
        let archive = scene.archive("r.test/own", version);
        scene
            .sampan(&format!("image import {option} - <{}", archive.display()))
            .unwrap()
    };
    assert!(import("first", &remote).starts_with("imported r.test/own:latest"));
    scene.deploy("own", "r.test/own", "RollingUpdate", json!({}));
    scene.serves("own", "b", "first");
    assert!(import("second", "").starts_with("imported r.test/own:latest"));
    scene.kubectl("delete pod -l app=own");
    scene.serves("own", "b", "second");

    eventually("the import is listed", || {
        let listed = scene.sampan("image list")?;
        let is_row = |line: &str| {
            line.starts_with("r.test/own:latest") && line.contains(" a ") && line.ends_with(" b")
        };
        listed.lines().any(is_row).then_some(()).ok_or(listed)
    });
    for option in ["", &remote] {
        let refusal = scene
            .sampan(&format!("image import {option} - </etc/passwd"))
            .unwrap_err();
        assert!(refusal.contains("malformed image archive"), "{refusal}");
        let refusal = scene
            .sampan(&format!("image remove {option} r.test/none"))
            .unwrap_err();
        assert!(refusal.contains("was not imported"), "{refusal}");
    }
    let stored = scene.server.data_dir.join("agent/image-imports.v1");
    assert_eq!(
        stored.read_dir().unwrap().count(),
        3,
        "the blobs of one version"
    );
}

fn an_import_starts_by_its_digest(scene: &Scene) {
    let name = "r.test/chart:1";
    let archive = scene.archive(name, "chart");
    let [index, manifest] = image::convert_to_oci(&archive, name);
    scene
        .sampan(&format!("image import - <{}", archive.display()))
        .unwrap();
    scene.deploy(
        "chart",
        &format!("{name}@{index}"),
        "Recreate",
        json!({"nodeName": "b"}),
    );
    scene.serves("chart", "b", "chart");
    scene.kubectl("delete deployment chart");

    scene.sampan(&format!("image remove {name}")).unwrap();
    let records = scene
        .server
        .get("/apis/images.sampan.io/v1/importedimages")
        .unwrap();
    assert!(!records.contains("r.test/chart"), "{records}");

    std::fs::rename(archive, scene.agent.data_dir.join("agent/images/chart.tar")).unwrap();
    scene.shows(
        "/api/v1/nodes/b/proxy/images",
        &format!("r.test/chart@{manifest}"),
    );
}

fn a_private_image_goes_only_to_pods_with_its_secret(scene: &Scene) {
    let (registry, image) = (scene.registry("secret", "private"), "r.test/private:1");
    scene.kubectl("create secret docker-registry login --docker-server=r.test --docker-username=reader --docker-password=secret");
    let with_secret = |node| json!({"nodeName": node, "imagePullSecrets": [{"name": "login"}]});
    scene.deploy("source", image, "Recreate", with_secret("a"));
    scene.serves("source", "a", "secret");
    drop(registry);

    scene.deploy("stranger", image, "Recreate", json!({}));
    scene.warns("Failed", "stranger-");
    scene.deploy("member", image, "Recreate", with_secret("b"));
    scene.serves("member", "b", "secret");
    scene.deploy("latecomer", image, "Recreate", json!({}));
    scene.warns("Failed", "latecomer-");
    scene.kubectl("delete deployment source stranger member latecomer");
}

fn deploy_on_the_agent(scene: &Scene) {
    std::fs::rename(
        scene.archive(HOMEMADE, "homemade"),
        scene.agent.data_dir.join("agent/images/homemade.tar"),
    )
    .unwrap();
    scene.shows("/api/v1/nodes/b/proxy/images", HOMEMADE);
    let registry = scene.registry("old", "private");
    scene.deploy("news", NEWS, "RollingUpdate", json!({}));
    scene.deploy("homemade", HOMEMADE, "RollingUpdate", json!({}));
    scene.deploy("single", "r.test/own", "Recreate", json!({}));
    scene.deploy("pinned", IMAGE, "RollingUpdate", json!({"nodeName": "b"}));
    scene.serves("news", "b", "old");
    scene.serves("homemade", "b", "homemade");
    scene.serves("single", "b", "second");

    scene.kubectl("uncordon a");
    for image in ["r.test/news@", "r.test/own:latest"] {
        scene.shows("/api/v1/nodes/a/proxy/images", image);
    }
    scene.warns("StandbyImageFailed", HOMEMADE);
    assert_eq!(registry.asked("homemade"), 0);
    // A peer that a busy machine delays is skipped, so `tests/bench/cluster/images` checks this number.
    println!(
        "two nodes took {} blobs from the registry; the image has 2",
        registry.asked("news/blobs")
    );
}

fn only_an_outage_starts_the_cached_image(scene: &Scene) {
    // On the server, the tag now names a version that `news` has never run.
    let registry = scene.registry("new", "private");
    scene.deploy("other", NEWS, "Recreate", json!({"nodeName": "a"}));
    let pod = scene.serves("other", "a", "new");
    drop(registry);

    let refusing = scene.registry("new", "news");
    scene.end_container(&pod);
    eventually("`why` names the refused pull", || {
        let (Ok(text) | Err(text)) = scene.sampan(&format!("why pod/{pod} --timeout=30s"));
        text.lines()
            .any(|line| line.contains("cause:") && line.contains("pull"))
            .then_some(())
            .ok_or(text)
    });
    drop(refusing);
    scene.serves("other", "a", "new");
    scene.warns("UsingCachedImage", &pod);

    // A restart asks for the newest image, and the old Pod serves meanwhile.
    let old = scene.serves("news", "b", "old");
    scene.kubectl("rollout restart deployment/news");
    scene.warns("Failed", "the restart waits for the registry");
    scene.kubectl("rollout undo deployment/news");
    assert_eq!(scene.serves("news", "b", "old"), old);
}

fn only_what_can_run_elsewhere_is_replaced(scene: &Scene) {
    scene.lan.connect(1, false);
    let impatient = json!([{"operator": "Exists", "effect": "NoExecute", "tolerationSeconds": 1}]);
    scene.deploy(
        "impatient",
        IMAGE,
        "RollingUpdate",
        json!({"nodeName": "b", "tolerations": impatient}),
    );
    scene.serves("news", "a", "old");
    scene.serves("own", "a", "second");
    scene.warns("FailoverDeferred", "homemade-");
    for app in ["homemade", "single", "pinned", "impatient"] {
        let pods = scene.pods(app);
        assert!(
            pods.len() == 1 && pods[0]["metadata"]["deletionTimestamp"].is_null(),
            "{app}: {pods:?}"
        );
    }

    scene.kubectl("delete deployment impatient");
    scene.lan.connect(1, true);
    wait_ready(&scene.server, "b");
    scene.serves("homemade", "b", "homemade");
}

fn a_running_request_outlasts_a_stop(scene: &Scene) {
    scene.kubectl("expose deployment own --port=80");
    scene.kubectl("create ingress own --rule=/*=own:80");
    let get = |path| {
        eventually(path, || {
            scene
                .lan
                .on_client(&format!("curl -fsS -m 5 http://10.98.0.1/{path}"))
        })
    };
    get("version");

    let upload = || {
        let network = std::fs::File::open(scene.lan.client().path()).unwrap();
        move_into_link_name_space(network.as_fd(), Some(LinkNameSpaceType::Network)).unwrap();
        let connect = || TcpStream::connect("10.98.0.1:80");
        let mut request = connect().unwrap();
        request.set_read_timeout(Some(PATIENCE)).unwrap();
        request
            .write_all(b"POST /cgi-bin/upload HTTP/1.1\r\nHost: own\r\nContent-Length: 5\r\n\r\nda")
            .unwrap();
        get("begun");

        kill_process(
            Pid::from_raw(scene.server.pid() as i32).unwrap(),
            Signal::TERM,
        )
        .unwrap();
        eventually("the port is closed", || {
            connect().err().ok_or("it is open".into())
        });
        // Without a drain, the process is gone by then.
        std::thread::sleep(std::time::Duration::from_millis(700));
        request.write_all(b"ta\n").unwrap();
        let mut response = String::new();
        request.read_to_string(&mut response).unwrap();
        assert!(response.contains("saved data"), "{response}");
    };
    std::thread::scope(|scope| drop(scope.spawn(upload)));
}
