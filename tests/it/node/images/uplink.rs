//! What an image costs a site behind a slow uplink that drops.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use serde_json::json;

use crate::support::cluster::wait_ready;
use crate::support::netns::{Namespace, lan};
use crate::support::process::{ANY_DISK, Sampan};
use crate::support::registry::Registry;
use crate::support::site::Site;
use crate::support::{Scratch, eventually, image, run, tools};

const REGISTRY_PORT: u16 = 5000;
/// Ends every connection that the site uses meanwhile, as a new address of the router does.
const RESET_RULES: &str = "table ip reset_all {
    chain forward { type filter hook forward priority -1; oifname wan meta l4proto tcp reject with tcp reset; }
}";

/// The server is node `home`. The agents `a` and `b` are at the site.
struct Scene {
    server: Sampan,
    _agents: Vec<Sampan>,
    machines: Vec<Namespace>,
    site: Site,
    _home: Vec<Namespace>,
    internet: Namespace,
    scratch: Scratch,
}

impl Scene {
    fn start() -> Self {
        let scratch = Scratch::new("uplink");
        let (internet, home) = lan(1);
        let site = Site::new(&internet, 1);
        let machines = vec![site.machine(10), site.machine(11)];

        let registries = scratch.path().join("registries.yaml");
        let endpoint = format!("http://{}:{REGISTRY_PORT}", internet.address);
        let mirrors = json!({"mirrors": {"r.test": {"endpoint": [endpoint]}}});
        std::fs::write(&registries, mirrors.to_string()).unwrap();
        let start = |role: &str, name: &str, machine: &Namespace, own: &[String]| {
            let common = [
                format!("--node-name={name}"),
                format!("--private-registry={}", registries.display()),
                ANY_DISK.to_owned(),
            ];
            Sampan::start(
                role,
                &scratch.path().join(name),
                Some(machine),
                &[&common, own].concat(),
            )
        };

        let kubeconfig = scratch.path().join("home/kubeconfig");
        let options = [format!("--write-kubeconfig={}", kubeconfig.display())];
        let server = start("server", "home", &home[0], &options);
        wait_ready(&server, "home");
        let join = [
            format!("--server=https://{}:6443", home[0].address),
            format!(
                "--token-file={}",
                server.data_dir.join("server/node-token").display()
            ),
        ];
        let agents = vec![
            start("agent", "a", &machines[0], &join),
            start("agent", "b", &machines[1], &join),
        ];
        wait_ready(&server, "a");
        wait_ready(&server, "b");
        run(&mut server.kubectl("annotate --overwrite node a b sampan.io/site=x"));
        run(&mut server.kubectl("annotate --overwrite node home sampan.io/site=y"));

        Self {
            server,
            _agents: agents,
            machines,
            site,
            _home: home,
            internet,
            scratch,
        }
    }

    /// An archive of a few megabytes, and its size.
    fn archive(&self, app: &str) -> (PathBuf, u64) {
        let path = self.scratch.path().join(format!("{app}.tar"));
        image::write_with(&path, &[&format!("r.test/{app}:1")], |root| {
            // The libraries of curl would take minutes at the lowest rate.
            std::fs::remove_dir_all(root.join("lib")).unwrap();
            image::add_program(root, &tools().join("busybox/bin/busybox"));
            std::fs::write(root.join("app"), app).unwrap();
        });
        let size = path.metadata().unwrap().len();
        (path, size)
    }

    fn import(&self, app: &str) -> u64 {
        let (archive, size) = self.archive(app);
        run(&mut self.server.shell(&format!(
            "{} image import {} --data-dir={}",
            env!("CARGO_BIN_EXE_sampan"),
            archive.display(),
            self.server.data_dir.display()
        )));
        size
    }

    fn create(&self, app: &str, nodes: &[&str]) {
        let pod = |node: &&str| {
            let container = json!({"name": "app", "image": format!("r.test/{app}:1"), "command": ["sleep", "3600"]});
            let spec = json!({"nodeName": node, "containers": [container], "terminationGracePeriodSeconds": 0});
            json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": format!("{app}-{node}")}, "spec": spec})
        };
        let list = json!({"apiVersion": "v1", "kind": "List", "items": Vec::from_iter(nodes.iter().map(pod))});
        self.server.apply(&list.to_string());
    }

    fn is_running(&self, app: &str, node: &str) -> Result<(), String> {
        let pod = self
            .server
            .get_json(&format!("/api/v1/namespaces/default/pods/{app}-{node}"))?;
        let status = &pod["status"];
        (status["phase"] == "Running")
            .then_some(())
            .ok_or(status.to_string())
    }

    fn reset_connections(&self, duration: Duration) {
        run(self.site.router.command("nft").arg(RESET_RULES));
        std::thread::sleep(duration);
        run(self
            .site
            .router
            .command("nft")
            .arg("delete table ip reset_all"));
    }

    /// Starts the app on both agents at once, and resets their connections when most of its image has arrived.
    fn arrives_once(&self, app: &str, size: u64) {
        let uplink = &self.site.uplink;
        let before = uplink.bytes().received;
        uplink.set_rate(Some(4_000_000));
        self.create(app, &["a", "b"]);
        let began = Instant::now();
        while uplink.bytes().received - before < size * 6 / 10 {
            assert!(
                began.elapsed() < crate::support::PATIENCE,
                "{app} is not downloaded"
            );
            std::thread::sleep(Duration::from_millis(50));
        }
        self.reset_connections(Duration::from_secs(1));
        uplink.set_rate(None);

        for node in ["a", "b"] {
            eventually(&format!("{app} runs on {node}"), || {
                self.is_running(app, node)
            });
        }
        let received = uplink.bytes().received - before;
        println!("{app}: received {received} bytes for {size}");
        assert!(
            received < size * 15 / 10,
            "{app}: {received} bytes for {size}"
        );
    }
}

#[test]
#[ignore = "runs with --long"]
fn an_image_crosses_the_uplink_once_although_the_link_drops() {
    let scene = Scene::start();
    let size = scene.import("imported");
    scene.arrives_once("imported", size);

    let (archive, size) = scene.archive("pulled");
    let _registry = Registry::start(&scene.internet, REGISTRY_PORT, &archive, Vec::new());
    scene.arrives_once("pulled", size);

    let before = scene.site.uplink.bytes().sent;
    scene.create("pulled", &["home"]);
    eventually("it runs at home", || scene.is_running("pulled", "home"));
    let sent = scene.site.uplink.bytes().sent - before;
    assert!(sent < size / 4, "the site has uploaded {sent} bytes");

    // Without a ticket, a node of the site gets nothing from its neighbour.
    for path in [
        "state/guess",
        &format!("blobs/guess/sha256:{}", "0".repeat(64)),
    ] {
        let url = format!(
            "https://{}:10250/images/ticketed/{path}",
            scene.machines[0].address
        );
        let mut curl = scene.machines[1].command("curl");
        curl.args([
            "-sk",
            "--noproxy",
            "*",
            "-o",
            "/dev/null",
            "-w",
            "%{http_code}",
            &url,
        ]);
        assert_eq!(run(&mut curl), "401");
    }
}

#[test]
#[ignore = "runs with --long"]
fn an_image_arrives_at_384_kbit_over_a_link_that_drops_every_20_seconds() {
    let scene = Scene::start();
    let uplink = &scene.site.uplink;
    let size = scene.import("imported");
    let before = uplink.bytes().received;
    uplink.set_rate(Some(384_000));
    scene.create("imported", &["a"]);

    let began = Instant::now();
    let mut drops = 0;
    while let Err(status) = scene.is_running("imported", "a") {
        assert!(began.elapsed() < Duration::from_mins(6), "{status}");
        if began.elapsed() > Duration::from_secs(20) * (drops + 1) {
            scene.reset_connections(Duration::from_secs(3));
            drops += 1;
        }
        std::thread::sleep(Duration::from_secs(1));
    }

    // The rest is the API traffic of two agents, which reconnect after each drop.
    let received = uplink.bytes().received - before;
    println!("received {received} bytes for {size}, with {drops} drops");
    assert!(
        drops >= 3 && received < size * 13 / 10,
        "{received} bytes for {size}"
    );
}
