//! The project `shop`, for the tests of one project under Sampan.

use std::collections::BTreeMap;
use std::fs;
use std::ops::Deref;
use std::path::PathBuf;
use std::process::Command;

use serde_json::{Value, json};

use super::host::{Host, write_image};
use crate::support::netns::Namespace;
use crate::support::registry::Registry;
use crate::support::{attempt, eventually, run};

/// Kubernetes would expand both uses of `$`.
pub(super) const PASSWORD: &str = "hunter$$2$(PATH)";
/// Passes from its third run on, so a dependent that does not wait finds no `/data/health`.
const HEALTH_CHECK: &str =
    "echo >>/data/checks; [ $(wc -l </data/checks) -ge 3 ] && echo healthy 1<>/data/health";

pub(super) struct Project {
    host: Host,
}

impl Deref for Project {
    type Target = Host;

    fn deref(&self) -> &Host {
        &self.host
    }
}

impl Project {
    pub(super) fn new() -> Self {
        // The images of an undo have to outlast the collection on a filling disk.
        let filling = [
            "--kubelet-arg=image-gc-high-threshold=2",
            "--kubelet-arg=image-gc-low-threshold=1",
        ];
        let host = Host::start_with(&filling, |images| {
            let check = json!({"Test": ["CMD-SHELL", HEALTH_CHECK], "Interval": 2_000_000_000_u64, "Retries": 90});
            let settings = [("Healthcheck", check), ("Volumes", json!({"/state": {}}))];
            write_image(images, "app", &[], |_| {});
            write_image(images, "db", &settings, |_| {});
        });

        let project = Self { host };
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
        let archive = write_image(
            self.scratch.path(),
            version,
            &[("Env", environment)],
            |_| {},
        );
        self.serve_image(&archive)
    }

    pub(super) fn path(&self, name: &str) -> PathBuf {
        self.scratch.path().join("shop").join(name)
    }

    pub(super) fn write(&self, name: &str, text: &str) {
        self.write_file(&format!("shop/{name}"), text);
    }

    pub(super) fn read(&self, name: &str) -> String {
        fs::read_to_string(self.path(name)).unwrap()
    }

    /// `sampan ARGUMENTS` on the node, in the project's directory, with both output streams in one.
    pub(super) fn command(&self, arguments: &str) -> Command {
        self.shell(&self.node, "shop", &format!("sampan {arguments}"))
    }

    pub(super) fn sampan(&self, arguments: &str) -> String {
        let text = run(&mut self.command(arguments));
        println!("$ sampan {arguments}\n{text}");
        text
    }

    /// The output of a command that must fail.
    pub(super) fn failure(&self, arguments: &str) -> String {
        self.refusal("shop", &format!("sampan {arguments}"))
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
