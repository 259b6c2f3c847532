//! `sampan app updates`, `compose pull` and the weekly message, against Debian's registry.

use std::fs;
use std::io::{BufRead as _, BufReader};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use serde_json::{Value, json};

use crate::support::cluster::wait_ready;
use crate::support::distribution::{ADDRESS, Distribution, PASSWORD, USER};
use crate::support::machine::Ended;
use crate::support::netns::{self, Namespace};
use crate::support::ntfy::Ntfy;
use crate::support::process::{ANY_DISK, Sampan};
use crate::support::{Scratch, attempt, eventually, http, image, run};

/// The node's mirror and login serve this name.
const APP: &str = "registry.test/app:latest";
/// Only a pull secret opens this one.
const WEB: &str = "localhost:5000/web:1";
const UP: &str = "sampan compose up --no-docker-check";
const RECORD: &str = "/apis/images.sampan.io/v1/updatechecks/cluster";

struct Machine<'a> {
    server: Sampan,
    node: &'a Namespace,
    scratch: &'a Scratch,
}

#[test]
fn updates_are_noticed_and_never_applied_unasked() {
    let scratch = Scratch::new("updates");
    let [node, phone] = netns::pair();
    let registry = Distribution::start(&node, &scratch.path().join("registry"));
    let ntfy = Ntfy::start(&phone);
    let machine = &Machine::start(&node, &scratch);
    machine.run(&format!("sampan notify add ntfy {}", ntfy.url("home")));
    deploy(machine, &registry);

    unchanged_tags_cost_no_pull(machine, &registry);
    a_new_image_for_another_platform_is_no_update(machine, &registry);
    let report = a_new_image_is_listed_and_not_downloaded(machine, &registry);
    the_local_dashboard_names_the_images(machine);
    the_weekly_message_names_the_apps(machine, &ntfy);
    the_printed_commands_apply_the_updates(machine, &report);
    a_digest_that_has_left_the_registry_has_a_cure(machine, &registry);
    newer_versions_are_named(machine, &registry);
    drop(registry);
    a_rate_limit_is_reported_and_heeded(machine);
}

impl<'a> Machine<'a> {
    fn start(node: &'a Namespace, scratch: &'a Scratch) -> Self {
        let directory = scratch.path().join("a");
        image::write(
            &directory.join("d/agent/images/own.tar"),
            &["registry.test/own:1"],
        );
        let registries = json!({
            "mirrors": {"registry.test": {"endpoint": [format!("http://{ADDRESS}")]}},
            "configs": {ADDRESS: {"auth": {"username": USER, "password": PASSWORD}}},
        });
        fs::write(directory.join("registries.yaml"), registries.to_string()).unwrap();
        let options = [
            ANY_DISK.to_owned(),
            "--node-name=a".to_owned(),
            "--disable-default-registry-endpoint".to_owned(),
            format!("--node-ip={}", node.address),
            format!("--private-registry={}/registries.yaml", directory.display()),
            format!("--write-kubeconfig={}/kubeconfig", directory.display()),
        ];
        let server = Sampan::start("server", &directory, Some(node), &options);
        wait_ready(&server, "a");
        fs::create_dir_all(scratch.path().join("my notes")).unwrap();
        Self {
            server,
            node,
            scratch,
        }
    }

    /// A script in the project's directory, with both output streams in one.
    fn shell(&self, script: &str) -> Command {
        let sampan = env!("CARGO_BIN_EXE_sampan");
        let prelude = format!("exec 2>&1; sudo() {{ \"$@\"; }}; sampan() {{ {sampan} \"$@\"; }}");
        let mut command = self.node.command("sh");
        command
            .args(["-ec", &format!("{prelude}\n{script}")])
            .current_dir(self.scratch.path().join("my notes"))
            .env("HOME", self.scratch.path())
            .env("KUBECONFIG", self.server.kubeconfig())
            .env("SAMPAN_DATA_DIR", &self.server.data_dir);
        command
    }

    fn run(&self, script: &str) -> String {
        let text = run(&mut self.shell(script));
        println!("$ {script}\n{text}");
        text
    }

    fn failure(&self, script: &str) -> String {
        let text = attempt(&mut self.shell(script)).unwrap_err();
        println!("$ {script}\n{text}");
        text
    }

    /// The `$VERSION` of the project's service, and of the two Deployments.
    fn versions(&self) -> String {
        let script = "sampan compose exec -T app sh -c 'echo $VERSION'
            for name in always cached; do kubectl exec deploy/$name -- sh -c 'echo $VERSION'; done";
        self.run(script).replace('\n', " ").trim().to_owned()
    }

    fn wait_for_rollouts(&self) {
        eventually(
            "each Deployment has one Pod, which is new and ready",
            || {
                let list = self
                    .server
                    .get_json("/apis/apps/v1/namespaces/default/deployments")?;
                let is_done = |deployment: &Value| {
                    let status = &deployment["status"];
                    status["observedGeneration"] == deployment["metadata"]["generation"]
                        && ["replicas", "updatedReplicas", "readyReplicas"]
                            .iter()
                            .all(|count| status[count] == 1)
                };
                let deployments = list["items"].as_array().unwrap();
                let pods = self.server.get_json("/api/v1/namespaces/default/pods")?;
                let has_no_old_pod = pods["items"].as_array().unwrap().len() == deployments.len();
                (has_no_old_pod && deployments.iter().all(is_done))
                    .then_some(())
                    .ok_or(pods.to_string())
            },
        );
    }
}

#[track_caller]
fn assert_has(text: &str, parts: &[&str]) {
    for part in parts {
        assert!(text.contains(part), "no {part:?} in: {text}");
    }
}

/// The requests that came from Sampan itself, and not from containerd or the test.
fn lookups(registry: &Distribution) -> Vec<String> {
    let mut requests = registry.requests();
    requests.retain(|line| line.contains("\"sampan/"));
    requests
}

fn deploy(machine: &Machine, registry: &Distribution) {
    let digest = registry.push("app:latest", "1", "1");
    registry.push("web:1", "1", "1");
    let service = |image: &str| json!({"image": image, "restart": "always"});
    let services =
        json!({"app": service(APP), "pinned": service(&format!("registry.test/app@{digest}"))});
    let file = json!({"name": "notes", "services": services});
    fs::write(
        machine.scratch.path().join("my notes/compose.yaml"),
        file.to_string(),
    )
    .unwrap();

    machine.run(&format!(
        "kubectl create secret docker-registry login --docker-server=localhost:5000 --docker-username={USER} --docker-password={PASSWORD}"
    ));
    for (name, image, policy) in [
        ("always", WEB, "Always"),
        ("cached", WEB, "IfNotPresent"),
        ("own", "registry.test/own:1", "IfNotPresent"),
    ] {
        let container = json!({"name": "main", "image": image, "imagePullPolicy": policy});
        let pod = json!({"containers": [container], "imagePullSecrets": [{"name": "login"}], "terminationGracePeriodSeconds": 1});
        let labels = json!({"app": name});
        let spec = json!({"selector": {"matchLabels": labels}, "template": {"metadata": {"labels": labels}, "spec": pod}});
        let deployment = json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": name}, "spec": spec});
        machine.server.apply(&deployment.to_string());
    }
    assert_has(
        &machine.run("sampan compose pull app"),
        &["pulled for the first time"],
    );
    machine.run(UP);
    machine.wait_for_rollouts();
}

fn unchanged_tags_cost_no_pull(machine: &Machine, registry: &Distribution) {
    assert_eq!(lookups(registry), [""; 0], "nobody has asked for a check");
    assert_has(
        &machine.run("sampan app updates"),
        &[
            "Not checked:",
            "pinned by its digest",
            "own (namespace default): registry.test/own:1: imported",
            "3 other images are up to date.",
        ],
    );
    let requests = lookups(registry);
    assert!(!requests.is_empty());
    for line in requests {
        assert!(
            (line.contains("\"HEAD ") || line.contains("/web/tags/list"))
                && !line.contains("/own/"),
            "{line}"
        );
    }
}

fn a_new_image_for_another_platform_is_no_update(machine: &Machine, registry: &Distribution) {
    registry.push("app:latest", "1", "2");
    registry.push("web:1", "1", "2");
    assert_has(
        &machine.run("sampan app updates"),
        &["3 other images are up to date."],
    );
    assert_has(
        &machine.run("sampan compose pull"),
        &[&format!("{APP}: up to date")],
    );
    assert_has(
        &machine.run(&format!("{UP} --dry-run")),
        &["no object would change"],
    );
}

/// Returns the report.
fn a_new_image_is_listed_and_not_downloaded(machine: &Machine, registry: &Distribution) -> String {
    let digest = registry.push("app:latest", "2", "2");
    registry.push("web:1", "2", "2");
    let before = registry.requests().len();
    let report = machine.run("sampan app updates");
    assert_has(
        &report,
        &[
            &format!("notes has an update: {APP}\n"),
            &format!("always (namespace default) has an update: {WEB}\n"),
            &format!("cached (namespace default) has an update: {WEB}\n"),
        ],
    );
    for line in &registry.requests()[before..] {
        assert!(!line.contains("/blobs/"), "{line}");
    }

    assert_eq!(
        machine.run("sampan app list").matches(", update").count(),
        3
    );

    let one: Value =
        serde_json::from_str(&machine.run("sampan app updates notes -o json")).unwrap();
    assert_eq!(one.as_array().unwrap().len(), 2);
    assert_eq!(one[0]["status"], "updateAvailable");
    assert_eq!(one[0]["digest"], digest);
    let stored = machine.server.get(RECORD).unwrap();
    assert_eq!(stored.matches("\"updateAvailable\"").count(), 3, "{stored}");
    report
}

fn the_local_dashboard_names_the_images(machine: &Machine) {
    let line = format!("exec {} dashboard", env!("CARGO_BIN_EXE_sampan"));
    let mut dashboard = Ended(machine.shell(&line).stdout(Stdio::piped()).spawn().unwrap());
    let mut lines = BufReader::new(dashboard.0.stdout.take().unwrap()).lines();
    let link =
        lines.find_map(|line| Some(line.unwrap().strip_prefix("One-time link: ")?.to_owned()));
    let curl = "curl -sf --noproxy '*' -b cookies -c cookies";
    machine.run(&format!("{curl} '{}'", link.unwrap()));

    let expected = json!({"always": [WEB], "cached": [WEB], "notes": [APP], "own": null});
    eventually("each row has the update of its app", || {
        let text = attempt(&mut machine.shell(&format!("{curl} http://127.0.0.1:8480/api/apps")))?;
        let rows: Vec<Value> = serde_json::from_str(&text).unwrap();
        let updates = rows
            .iter()
            .map(|row| (row["app"].as_str().unwrap(), row["appUpdate"].clone()));
        (Value::from_iter(updates) == expected)
            .then_some(())
            .ok_or(text)
    });
}

fn the_weekly_message_names_the_apps(machine: &Machine, ntfy: &Ntfy) {
    assert_eq!(
        machine.server.get_json(RECORD).unwrap()["weeklyCheckAt"],
        Value::Null
    );
    machine.run("sampan notify updates on");
    let message = eventually("the weekly message arrives", || {
        let messages = json!(ntfy.messages("home")).to_string();
        if messages.contains("Updates:") {
            Ok(messages)
        } else {
            Err(messages)
        }
    });
    assert_has(
        &message,
        &[
            "Updates: newer images for always, cached, notes",
            "Next: sudo sampan app updates",
        ],
    );
    assert!(machine.server.get_json(RECORD).unwrap()["weeklyCheckAt"].is_string());
    assert_eq!(machine.versions(), "1 1 1");
}

fn the_printed_commands_apply_the_updates(machine: &Machine, report: &str) {
    assert_has(
        &machine.run("sampan compose pull"),
        &[&format!("{APP}: pulled a newer image")],
    );
    assert_has(
        &machine.run(&format!("{UP} --dry-run")),
        &[&format!("would update Deployment app\n  new image {APP} (")],
    );
    assert_has(
        &machine.run("sampan app updates notes"),
        &["notes has an update"],
    );

    let commands = report.lines().filter(|line| line.contains("sudo sampan"));
    let applied =
        String::from_iter(commands.map(|command| machine.run(&format!("cd /; {command}"))));
    assert_has(&applied, &["already has a newer image"]);
    machine.wait_for_rollouts();
    assert_eq!(machine.versions(), "2 2 2");
    assert_eq!(
        machine.run("sampan app list").matches(", update").count(),
        0
    );
    assert_has(
        &machine.run("sampan app updates"),
        &["2 other images are up to date."],
    );
}

fn a_digest_that_has_left_the_registry_has_a_cure(machine: &Machine, registry: &Distribution) {
    let gone = registry.push("app:latest", "3", "3");
    registry.push("app:latest", "4", "4");
    registry.delete("app", &gone);
    // As after a restore to a new machine, the project has a version that the node has never had.
    machine.run(&format!(
        "kubectl annotate --overwrite namespace notes compose.sampan.io/images={APP}={gone}
        kubectl set image -n notes deploy/app app={APP}@{gone} --field-manager=sampan-compose"
    ));

    assert_has(
        &machine.failure(UP),
        &[
            "no longer has the recorded version",
            "`sampan compose pull`",
        ],
    );
    let cure = eventually("why names the cure", || {
        let report = attempt(&mut machine.shell("sampan why notes -n notes || true"))?;
        let line = report
            .lines()
            .find(|line| line.contains("compose -p notes pull"));
        let command = line.and_then(|line| Some(line[line.find("cd ")?..].to_owned()));
        command.ok_or(report)
    });
    machine.run(&cure);
    assert_eq!(machine.versions(), "4 2 2");
}

fn newer_versions_are_named(machine: &Machine, registry: &Distribution) {
    for tag in ["1.25.4", "1.25.10", "1.26.0-rc1", "1.27.0-alpine", "2.0.1"] {
        registry.push(&format!("forge:{tag}"), tag, tag);
    }
    // As the CRD of 0.8.0, it would prune the finding.
    let field =
        "/spec/versions/0/schema/openAPIV3Schema/properties/images/items/properties/newerTags";
    let patch = json!([{"op": "remove", "path": field}]);
    machine.run(&format!(
        "kubectl patch crd updatechecks.images.sampan.io --type=json -p '{patch}'
        kubectl create deployment forge --image=registry.test/forge:1.25.4"
    ));
    machine.wait_for_rollouts();

    let report = machine.run("sampan app updates forge");
    assert_has(
        &report,
        &[
            "forge (namespace default) has a newer version: 1.25.10\n",
            "Deployment/forge, change `image: registry.test/forge:1.25.4` to `image: registry.test/forge:1.25.10`",
            "registry.test/forge:1.25.4: 2.0.1",
        ],
    );
    assert!(
        !report.contains("up to date") && !report.contains("sudo"),
        "{report}"
    );
    let found: Value =
        serde_json::from_str(&machine.run("sampan app updates forge -o json")).unwrap();
    let fields = ["status", "newerVersion", "newerMajorVersion"].map(|name| &found[0][name]);
    assert_eq!(fields, ["updateAvailable", "1.25.10", "2.0.1"]);
    let marks = || machine.run("sampan app list").matches(", update").count();
    assert_eq!(marks(), 1);

    machine.run("kubectl set image deployment/forge forge=registry.test/forge:1.25.10");
    assert_eq!(marks(), 0);
    // The next step counts all requests to the registry's port.
    machine.wait_for_rollouts();
}

/// Debian's registry has no rate limit, so a stub takes its port.
fn a_rate_limit_is_reported_and_heeded(machine: &Machine) {
    let requests = Arc::new(AtomicU32::new(0));
    let counter = Arc::clone(&requests);
    let _limiter = http::serve(machine.node, ADDRESS, move |_| {
        counter.fetch_add(1, Ordering::Relaxed);
        let response = ::http::Response::builder()
            .status(429)
            .header("retry-after", "7200");
        response.body(http::body("")).unwrap()
    });
    for _ in 0..2 {
        let report = machine.failure("sampan app updates notes");
        assert_has(
            &report,
            &[
                "Not checked:",
                "limits the rate of requests (429); try again in",
            ],
        );
        assert!(!report.contains("up to date"), "{report}");
    }
    assert_eq!(requests.load(Ordering::Relaxed), 1);
}
