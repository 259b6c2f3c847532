//! The project `shop` on a one-node cluster, beside a laptop that also serves a registry.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::chown;
use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::{Value, json};

use crate::support::cluster::wait_ready;
use crate::support::netns::{self, Namespace};
use crate::support::process::{ANY_DISK, Sampan};
use crate::support::registry::Registry;
use crate::support::{Scratch, attempt, eventually, image, run, tools};

/// Kubernetes would expand both uses of `$`.
pub(super) const PASSWORD: &str = "hunter$$2$(PATH)";
/// The ID of the images' user and group `www`.
pub(super) const WWW: u32 = 33;
/// Passes from its third run on, so a dependent that does not wait finds no `/data/health`.
const HEALTH_CHECK: &str =
    "echo >>/data/checks; [ $(wc -l </data/checks) -ge 3 ] && echo healthy 1<>/data/health";

pub(super) struct Project {
    pub(super) server: Sampan,
    pub(super) node: Namespace,
    pub(super) laptop: Namespace,
    scratch: Scratch,
}

impl Project {
    pub(super) fn new() -> Self {
        let scratch = Scratch::new("compose");
        let [node, laptop] = netns::pair();
        let directory = scratch.path().join("a");
        let images = directory.join("d/agent/images");
        let check = json!({"Test": ["CMD-SHELL", HEALTH_CHECK], "Interval": 2_000_000_000_u64, "Retries": 90});
        write_image(&images, "app", &[]);
        write_image(
            &images,
            "db",
            &[("Healthcheck", check), ("Volumes", json!({"/state": {}}))],
        );

        let mirrors = json!({"mirrors": {"registry.test": {"endpoint": [format!("http://{}:5000", laptop.address)]}}});
        fs::write(directory.join("registries.yaml"), mirrors.to_string()).unwrap();
        let options = [
            ANY_DISK.to_owned(),
            "--node-name=a".to_owned(),
            "--etcd-snapshot-schedule-cron=0 0 29 2 *".to_owned(),
            format!("--node-ip={}", node.address),
            format!("--private-registry={}/registries.yaml", directory.display()),
            format!("--write-kubeconfig={}/kubeconfig", directory.display()),
        ];
        let server = Sampan::start("server", &directory, Some(&node), &options);
        wait_ready(&server, "a");

        let project = Self {
            server,
            node,
            laptop,
            scratch,
        };
        let stick = project.path("stick");
        project.write("compose.yaml", include_str!("compose.yaml"));
        project.write(
            ".env",
            &format!("PASSWORD='{PASSWORD}'\nSTICK={}\n", stick.display()),
        );
        // The major number is reserved for local use, so no driver is behind it.
        run(Command::new("mknod").arg(stick).args(["c", "60", "0"]));
        project
    }

    /// Serves an image that has this `$VERSION` under every name of `registry.test`.
    pub(super) fn publish(&self, version: &str) -> Registry {
        let environment = json!(["PATH=/bin", format!("VERSION={version}")]);
        let archive = write_image(self.scratch.path(), version, &[("Env", environment)]);
        Registry::start(&self.laptop, 5000, &archive, Vec::new())
    }

    pub(super) fn path(&self, name: &str) -> PathBuf {
        self.scratch.path().join("shop").join(name)
    }

    pub(super) fn write(&self, name: &str, text: &str) {
        let path = self.path(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, text).unwrap();
    }

    pub(super) fn read(&self, name: &str) -> String {
        fs::read_to_string(self.path(name)).unwrap()
    }

    /// `sampan ARGUMENTS` on the node, in the project's directory, with both output streams in one.
    pub(super) fn command(&self, arguments: &str) -> Command {
        let line = format!("exec {} {arguments} 2>&1", env!("CARGO_BIN_EXE_sampan"));
        let mut command = self.server.shell(&line);
        command
            .current_dir(self.path(""))
            .env("HOME", self.scratch.path())
            .env("KUBECONFIG", self.server.kubeconfig())
            .env("SAMPAN_DATA_DIR", &self.server.data_dir)
            .env(
                "DOCKER_HOST",
                format!("unix://{}", self.path("docker.sock").display()),
            );
        command
    }

    pub(super) fn sampan(&self, arguments: &str) -> String {
        let text = run(&mut self.command(arguments));
        println!("$ sampan {arguments}\n{text}");
        text
    }

    /// The output of a command that must fail.
    pub(super) fn failure(&self, arguments: &str) -> String {
        let text = attempt(&mut self.command(arguments)).unwrap_err();
        println!("$ sampan {arguments}\n{text}");
        text
    }

    /// Runs a script, which has no single quotes, in a service.
    pub(super) fn exec(&self, service: &str, script: &str) -> String {
        let text = self.sampan(&format!("compose exec -T {service} sh -ec '{script}'"));
        text.trim().to_owned()
    }

    /// The project's objects of a resource of the core group.
    pub(super) fn list(&self, resource: &str) -> Vec<Value> {
        let list = self
            .server
            .get_json(&format!("/api/v1/namespaces/shop/{resource}"));
        list.unwrap()["items"].as_array().unwrap().clone()
    }

    /// The ID of each service's container.
    pub(super) fn containers(&self) -> BTreeMap<String, Value> {
        let entry = |pod: &Value| {
            let service = pod["spec"]["containers"][0]["name"].as_str().unwrap();
            (
                service.to_owned(),
                pod["status"]["containerStatuses"][0]["containerID"].clone(),
            )
        };
        self.list("pods").iter().map(entry).collect()
    }

    /// Runs `up`, and returns the services whose container it replaced or removed.
    pub(super) fn changed_by_up(&self, flags: &str) -> Vec<String> {
        let mut before = self.containers();
        self.sampan(&format!("compose up -d {flags}"));
        let after = self.containers();
        before.retain(|service, id| after.get(service) != Some(&*id));
        before.into_keys().collect()
    }
}

/// Returns the body and the status code.
pub(super) fn curl(from: &Namespace, arguments: &str) -> Result<String, String> {
    let options = ["-sS", "-m", "5", "--noproxy", "*", "-w", " %{http_code}"];
    attempt(
        from.command("curl")
            .args(options)
            .args(arguments.split(' ')),
    )
}

pub(super) fn wait_for_response(from: &Namespace, arguments: &str, ending: &str) {
    eventually(arguments, || {
        let response = curl(from, arguments)?;
        response.ends_with(ending).then_some(()).ok_or(response)
    });
}

/// Writes `sampan.test/NAME:1`, a web server whose pages belong to `www`, and returns the archive.
fn write_image(directory: &Path, name: &str, settings: &[(&str, Value)]) -> PathBuf {
    let archive = directory.join(format!("{name}.tar"));
    let mut settings = settings.to_vec();
    settings.push((
        "Cmd",
        json!([
            "sh",
            "-c",
            "trap exit TERM; httpd -f -h /www -p 8080 & wait"
        ]),
    ));

    image::write_configured(
        &archive,
        &[&format!("sampan.test/{name}:1")],
        &settings,
        |root| {
            // The libraries of curl are most of the image.
            fs::remove_dir_all(root.join("lib")).unwrap();
            image::add_program(root, &tools().join("busybox/bin/busybox"));

            fs::write(
                root.join("etc/passwd"),
                format!("root:x:0:0::/:\nwww:x:{WWW}:0::/:\n"),
            )
            .unwrap();
            fs::write(root.join("etc/group"), format!("root:x:0:\nwww:x:{WWW}:\n")).unwrap();
            fs::write(root.join("www/index.html"), name).unwrap();
            for path in ["www", "www/index.html"] {
                chown(root.join(path), Some(WWW), Some(WWW)).unwrap();
            }
        },
    );
    archive
}
