//! Webhooks by kubectl: they change, refuse, warn, come too late and cannot be reached; they convert a custom resource
//! between two versions with different fields.

use std::process::{Output, Stdio};
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use crate::support::process::ControlPlane;
use crate::support::webhook::{Webhook, admission, patched};
use crate::support::{attempt, eventually, output, run};

/// What each path decides.
fn answer(path: &str, review: &Value) -> Option<Value> {
    let request = &review["request"];
    let data = &request["object"]["data"];
    Some(match path {
        // Counts how often it saw the object, and what others did before.
        "/first" => {
            let seen = data["seen"].as_str().unwrap_or_default().len();
            let second = if data["second"].is_null() { "x" } else { "y" };
            let marks = format!("{}{second}", "x".repeat(seen));
            patched(
                review,
                &json!([{"op": "add", "path": "/data/seen", "value": marks}]),
            )
        }
        "/second" if data["second"].is_null() => patched(
            review,
            &json!([{"op": "add", "path": "/data/second", "value": "yes"}]),
        ),
        "/second" => admission(review, json!({"allowed": true})),
        "/judge" => {
            let old = &request["oldObject"]["data"];
            let is_bad = [data, old].iter().any(|data| data["bad"] == "yes");
            let warnings = ["judged"];
            admission(
                review,
                json!({"allowed": !is_bad, "warnings": warnings,
                    "status": {"message": "it is bad", "reason": "Forbidden", "code": 403}}),
            )
        }
        "/shell" => admission(review, json!({"allowed": false})),
        "/slow" => {
            std::thread::sleep(Duration::from_secs(3));
            admission(review, json!({"allowed": true}))
        }
        "/convert" => converted(review),
        _ => return None,
    })
}

/// v1 has `hostPort`, v2 has `host` and `port`.
fn converted(review: &Value) -> Value {
    let request = &review["request"];
    let to = request["desiredAPIVersion"].as_str().unwrap();
    let objects = request["objects"].as_array().unwrap().iter();
    let objects: Vec<Value> = objects
        .map(|object| {
            let mut object = object.clone();
            object["apiVersion"] = json!(to);
            let spec = object["spec"].clone();
            object["spec"] = if to.ends_with("/v1") {
                let text = |key: &str| spec[key].as_str().unwrap_or_default().to_owned();
                json!({"hostPort": format!("{}:{}", text("host"), text("port")), "oars": spec["oars"]})
            } else {
                let joined = spec["hostPort"].as_str().unwrap_or_default();
                let (host, port) = joined.split_once(':').unwrap_or_default();
                json!({"host": host, "port": port, "oars": spec["oars"]})
            };
            let members = object["spec"].as_object_mut().unwrap();
            members.retain(|_, value| !value.is_null());
            object
        })
        .collect();
    json!({"kind": "ConversionReview", "apiVersion": review["apiVersion"],
        "response": {"uid": request["uid"], "result": {"status": "Success"}, "convertedObjects": objects}})
}

struct World {
    plane: ControlPlane,
    webhook: Webhook,
}

impl World {
    fn kubectl(&self, arguments: &str) -> Output {
        output(&mut self.plane.sampan.kubectl(arguments))
    }

    fn get(&self, arguments: &str) -> String {
        run(&mut self.plane.sampan.kubectl(arguments))
    }

    fn refused(&self, arguments: &str, words: &str) {
        let found = self.kubectl(arguments);
        let said = String::from_utf8_lossy(&found.stderr).into_owned();
        assert!(
            !found.status.success(),
            "{arguments}: done, not refused with {words:?}"
        );
        assert!(said.contains(words), "{arguments}: {said}");
    }

    /// `clientConfig` of a path, by URL.
    fn at(&self, path: &str) -> Value {
        let url = format!("https://127.0.0.1:{}{path}", self.webhook.port);
        json!({"url": url, "caBundle": self.webhook.bundle()})
    }

    /// The same through a Service.
    fn by_service(&self, path: &str) -> Value {
        json!({"caBundle": self.webhook.bundle(), "service": {
            "name": "hook", "namespace": "default", "path": path, "port": self.webhook.port}})
    }

    fn configure(&self, kind: &str, name: &str, webhooks: &[Value]) {
        let configuration = json!({"apiVersion": "admissionregistration.k8s.io/v1",
            "kind": format!("{kind}WebhookConfiguration"), "metadata": {"name": name}, "webhooks": webhooks});
        self.plane.sampan.apply(&configuration.to_string());
    }
}

/// A webhook for objects of `default` that have this label.
fn hook(name: &str, client: &Value, rule: (&str, &[&str]), more: &Value) -> Value {
    let (resource, operations) = rule;
    let mut hook = json!({"name": format!("{name}.example.test"), "clientConfig": client,
        "sideEffects": "None", "admissionReviewVersions": ["v1"],
        "rules": [{"apiGroups": [""], "apiVersions": ["v1"], "operations": operations, "resources": [resource]}],
        "namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": "default"}}});
    for (key, value) in more.as_object().unwrap() {
        hook[key] = value.clone();
    }
    hook
}

#[test]
fn nothing_is_stored_in_a_namespace_that_went_while_a_webhook_was_asked() {
    let plane = ControlPlane::start(&["--disable-scheduler"]);
    let delete = std::sync::Mutex::new(plane.sampan.kubectl("delete namespace brief --wait=false"));
    let webhook = Webhook::start(&[], move |_, review| {
        run(&mut delete.lock().unwrap());
        Some(admission(review, json!({"allowed": true})))
    });
    let world = World { plane, webhook };
    world.get("create namespace brief");
    let more = json!({"timeoutSeconds": 30, "namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": "brief"}}});
    let late = hook("late", &world.at("/"), ("secrets", &["CREATE"]), &more);
    world.configure("Validating", "late", &[late]);
    world.refused("create secret generic late -n brief", "brief");
    assert_eq!(world.webhook.total(), 1);
    assert_eq!(world.get("get secrets -n brief -o name"), "");
}

#[test]
fn webhooks_change_refuse_and_convert() {
    let started = Instant::now();
    let world = World {
        plane: ControlPlane::start(&["--disable-scheduler"]),
        webhook: Webhook::start(&["hook.default.svc"], answer),
    };
    world.get("create service externalname hook --external-name=localhost");
    changes(&world);
    refuses(&world);
    fails(&world);
    let objects = converts(&world);
    println!(
        "webhooks: {} reviews in {:.1} s (changes with a second look, refusals of create, update, delete, collections and exec, \
         warnings, dry runs, time-outs and strangers with both policies, by URL and by Service), {objects} objects converted \
         between two versions, read, listed, watched, scaled and written anew",
        world.webhook.total(),
        started.elapsed().as_secs_f64(),
    );
}

const CREATE: &[&str] = &["CREATE"];

fn changes(world: &World) {
    let maps = ("configmaps", CREATE);
    let again = json!({"reinvocationPolicy": "IfNeeded"});
    world.configure(
        "Mutating",
        "changes",
        &[
            hook("first", &world.by_service("/first"), maps, &again),
            hook("second", &world.at("/second"), maps, &json!({})),
        ],
    );
    let create = "create configmap changed --from-literal=a=b";
    let show = "-o jsonpath={.data.seen}/{.data.second}";
    let dry = world.get(&format!("{create} --dry-run=server {show}"));
    assert_eq!(dry, "xy/yes", "a dry run is changed like any other");
    assert_eq!(world.webhook.last("/first")["request"]["dryRun"], true);
    assert_eq!(world.get(&format!("{create} {show}")), "xy/yes");
    assert_eq!(
        world.get(&format!("get configmap changed {show}")),
        "xy/yes"
    );
    assert_eq!(
        world.webhook.count("/first"),
        4,
        "asked again after the second one"
    );
    assert_eq!(world.webhook.count("/second"), 2);
    let review = world.webhook.last("/second");
    assert_eq!(review["request"]["object"]["data"]["seen"], "x");
    assert_eq!(review["request"]["userInfo"]["username"], "system:admin");
    world.get("delete mutatingwebhookconfiguration changes");
}

fn refuses(world: &World) {
    let all: &[&str] = &["CREATE", "UPDATE", "DELETE"];
    world.configure(
        "Validating",
        "judges",
        &[
            hook(
                "judge",
                &world.at("/judge"),
                ("configmaps", all),
                &json!({}),
            ),
            hook(
                "shell",
                &world.at("/shell"),
                ("pods/exec", &["CONNECT"]),
                &json!({}),
            ),
        ],
    );
    let denied = "admission webhook \"judge.example.test\" denied the request: it is bad";
    world.refused("create configmap bad --from-literal=bad=yes", denied);
    let fine = world.kubectl("create configmap fine --from-literal=bad=no");
    let said = String::from_utf8_lossy(&fine.stderr).into_owned();
    assert!(
        fine.status.success() && said.contains("Warning: judged"),
        "{said}"
    );
    let patch = |value: &str| {
        format!(r#"patch configmap fine --type=merge -p {{"data":{{"bad":"{value}"}}}}"#)
    };
    world.refused(&patch("yes"), denied);
    world.get("delete validatingwebhookconfiguration judges");
    world.get(&patch("yes"));
    // What is there already cannot go, by itself or with others.
    let deletions: &[&str] = &["DELETE"];
    world.configure(
        "Validating",
        "judges",
        &[
            hook(
                "judge",
                &world.at("/judge"),
                ("configmaps", deletions),
                &json!({}),
            ),
            hook(
                "shell",
                &world.at("/shell"),
                ("pods/exec", &["CONNECT"]),
                &json!({}),
            ),
        ],
    );
    world.refused("delete configmap fine", denied);
    world.refused(
        "delete --raw /api/v1/namespaces/default/configmaps?fieldSelector=metadata.name=fine",
        denied,
    );
    let review = world.webhook.last("/judge");
    assert!(review["request"]["name"].is_null() && review["request"]["object"].is_null());
    assert_eq!(review["request"]["oldObject"]["metadata"]["name"], "fine");
    world.get("run shell --image=registry.example/a:1 --restart=Never");
    world.refused(
        "exec shell -- sh",
        "admission webhook \"shell.example.test\" denied the request without explanation",
    );
    assert_eq!(
        world.webhook.last("/shell")["request"]["object"]["command"],
        json!(["sh"])
    );
    world.get("delete validatingwebhookconfiguration judges");
    world.get("delete configmap fine");
}

/// Those that cannot be asked, or take too long.
fn fails(world: &World) {
    let secrets = ("secrets", CREATE);
    let stranger = json!({"url": world.at("/judge")["url"]});
    let nowhere = json!({"service": {"name": "none", "namespace": "default"}});
    let port = world.webhook.port;
    for (name, client, words) in [
        (
            "slow",
            world.at("/slow"),
            format!("Post \"https://127.0.0.1:{port}/slow?timeout=1s\": context deadline exceeded"),
        ),
        ("stranger", stranger, "failed to call webhook: ".to_owned()),
        (
            "nowhere",
            nowhere,
            "Post \"https://none.default.svc:443/?timeout=1s\": service \"none\" not found"
                .to_owned(),
        ),
        (
            "missing",
            world.at("/missing"),
            "failed to call webhook: the server could not find the requested resource".to_owned(),
        ),
    ] {
        for policy in ["Fail", "Ignore"] {
            let more = json!({"failurePolicy": policy, "timeoutSeconds": 1});
            world.configure("Validating", name, &[hook(name, &client, secrets, &more)]);
            let create = format!("create secret generic {name}");
            if policy == "Ignore" {
                world.get(&create);
            } else {
                let failed = format!("failed calling webhook \"{name}.example.test\": ");
                world.refused(&create, &failed);
                world.refused(&create, &words);
            }
        }
        world.get(&format!("delete validatingwebhookconfiguration {name}"));
    }
    let metrics = world.get("get --raw /metrics");
    let open = "apiserver_admission_webhook_fail_open_count{name=\"slow.example.test\",type=\"validating\"} 1";
    assert!(metrics.contains(open), "{open} is not among the metrics");
}

fn definition(world: &World, stored: &str) -> String {
    let version = |name: &str, properties: Value| {
        json!({"name": name, "served": true, "storage": name == stored,
            "subresources": {"status": {}, "scale": {"specReplicasPath": ".spec.oars", "statusReplicasPath": ".status.oars"}},
            "schema": {"openAPIV3Schema": {"type": "object", "properties": {
                "spec": {"type": "object", "properties": properties},
                "status": {"type": "object", "x-kubernetes-preserve-unknown-fields": true}}}}})
    };
    let (text, number) = (json!({"type": "string"}), json!({"type": "integer"}));
    json!({"apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
        "metadata": {"name": "ships.example.test"},
        "spec": {"group": "example.test", "scope": "Namespaced",
            "names": {"plural": "ships", "singular": "ship", "kind": "Ship"},
            "versions": [
                version("v1", json!({"hostPort": text, "oars": number})),
                version("v2", json!({"host": text, "port": text, "oars": number}))],
            "conversion": {"strategy": "Webhook", "webhook": {
                "conversionReviewVersions": ["v1"], "clientConfig": world.by_service("/convert")}}}})
    .to_string()
}

fn ship(name: &str, version: &str, spec: &Value) -> String {
    json!({"apiVersion": format!("example.test/{version}"), "kind": "Ship", "metadata": {"name": name}, "spec": spec})
        .to_string()
}

/// A field has its owner under whichever name it is written.
fn owners_of_both_versions(world: &World) {
    let sampan = &world.plane.sampan;
    let file = sampan.data_dir.with_file_name("shared.json");
    let apply = |manager: &str, version: &str, spec: Value| {
        std::fs::write(&file, ship("shared", version, &spec)).unwrap();
        let line = format!(
            "apply --server-side --field-manager={manager} -o jsonpath={{.spec}}{{.metadata.managedFields[*].manager}} -f"
        );
        crate::support::attempt(sampan.kubectl(&line).arg(&file))
    };
    apply("a", "v1", json!({"hostPort": "sea:80"})).unwrap();
    let said = apply("b", "v2", json!({"port": "81"})).unwrap_err();
    assert!(
        said.contains(r#"conflict with "a": .spec.hostPort"#),
        "{said}"
    );
    apply("b", "v2", json!({"host": "sea", "port": "80"})).unwrap();
    let kept = apply("a", "v1", json!({"oars": 2})).unwrap();
    assert!(
        kept.contains("sea:80"),
        "the other one still wants it: {kept}"
    );
    let taken = apply("a --force-conflicts", "v1", json!({"hostPort": "lake:81"})).unwrap();
    assert_eq!(taken, r#"{"hostPort":"lake:81"}a"#);
    world.get("delete ships.v1.example.test shared");
}

fn converts(world: &World) -> usize {
    let sampan = &world.plane.sampan;
    sampan.apply(&definition(world, "v1"));
    world.get("wait --for=condition=Established --timeout=180s crd/ships.example.test");
    sampan.apply(&ship(
        "old",
        "v1",
        &json!({"hostPort": "sea:80", "oars": 2}),
    ));
    sampan.apply(&ship(
        "new",
        "v2",
        &json!({"host": "lake", "port": "81", "oars": 4}),
    ));
    let old = "get ships.v1.example.test -o jsonpath={.items[*].spec.hostPort}";
    let new = "get ships.v2.example.test -o jsonpath={.items[*].spec.host}/{.items[*].spec.port}";
    assert_eq!(world.get(old), "lake:81 sea:80");
    assert_eq!(world.get(new), "lake sea/81 80");

    // A watch shows changes that are made in the other version.
    let file = sampan.data_dir.with_file_name("watched");
    let mut watch = sampan
        .kubectl("get ships.v2.example.test --watch -o jsonpath={.metadata.name}={.spec.port},")
        .stdout(std::fs::File::create(&file).unwrap())
        .stderr(Stdio::null())
        .spawn()
        .unwrap();
    let watched = |wanted: &str| {
        eventually(wanted, || {
            let seen = std::fs::read_to_string(&file).unwrap();
            seen.contains(wanted).then_some(()).ok_or(seen)
        });
    };
    watched("old=80,");
    world.get(r#"patch ships.v1.example.test old --type=merge -p {"spec":{"hostPort":"sea:82"}}"#);
    watched("old=82,");
    watch.kill().unwrap();
    watch.wait().unwrap();

    world.get("scale ships.v2.example.test new --replicas=6");
    let patch = r#"patch ships.v2.example.test new --subresource=status --type=merge -p {"status":{"oars":6}}"#;
    world.get(patch);
    let shown =
        "get ships.v1.example.test new -o jsonpath={.spec.hostPort}/{.spec.oars}/{.status.oars}";
    assert_eq!(world.get(shown), "lake:81/6/6");

    owners_of_both_versions(world);

    // Another version becomes the stored one: what is written again goes there.
    sampan.apply(&definition(world, "v2"));
    let revision = "get ships.v1.example.test old -o jsonpath={.metadata.resourceVersion}";
    let before = world.get(revision);
    let touch = r#"patch ships.v1.example.test old --type=merge -p {"spec":{"hostPort":"sea:82"}}"#;
    eventually("it is written anew", || {
        world.get(touch);
        (world.get(revision) != before)
            .then_some(())
            .ok_or_else(|| "as it was".to_owned())
    });
    let after = world.get(revision);
    world.get(touch);
    assert_eq!(world.get(revision), after, "but only once");
    assert_eq!(world.get(new), "lake sea/81 82");

    // Without its webhook only what needs no conversion can be had.
    let broken = r#"patch crd ships.example.test --type=json -p [{"op":"replace","path":"/spec/conversion/webhook/clientConfig/service/name","value":"none"}]"#;
    world.get(broken);
    let words = "conversion webhook for example.test/v2, Kind=Ship failed: Post \"https://none.default.svc:";
    eventually("the webhook is gone", || {
        let found = world.kubectl("get ships.v1.example.test old");
        let said = String::from_utf8_lossy(&found.stderr).into_owned();
        said.contains(words).then_some(()).ok_or(said)
    });
    eventually("the stored version is served", || {
        attempt(&mut sampan.kubectl("get ships.v2.example.test old"))
    });
    world.get("delete crd ships.example.test --timeout=180s");
    2
}
