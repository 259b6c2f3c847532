//! Kinds, order, commands and health.

use serde_json::json;

use super::{Case, container, template};
use crate::plan::WorkloadKind::{Deployment, Job, StatefulSet};
use crate::plan::{ImageFacts, ImageHealthcheck};

#[test]
fn the_kind_follows_from_data_and_restart() {
    for (keys, kind) in [
        ("restart: always", Deployment),
        ("volumes: ['/etc/localtime:/etc/localtime']", Deployment),
        ("volumes: [/data]", StatefulSet),
        ("devices: [/dev/ttyUSB0]", StatefulSet),
        ("restart: 'no'", Job),
        ("command: migrate", Job),
        ("command: migrate, restart: on-failure", Job),
        ("command: --verbose", Deployment),
        (
            "command: serve, restart: 'on-failure:5', ports: ['8080:80']",
            Deployment,
        ),
    ] {
        assert_eq!(Case::web(keys).plan().workloads[0].kind, kind, "{keys}");
    }
}

/// A project whose `app` depends on `first`, which runs an image with the command `redis-server`.
fn with_dependent(keys: &str, app_keys: &str, image_ports: &[u16]) -> Case {
    let mut case = Case::new(&format!(
        "services: {{first: {{{keys}}}, app: {{image: b, restart: always, depends_on: [first], {app_keys}}}}}"
    ));
    let image = case.facts.images.entry("a".into()).or_default();
    image.tcp_ports = image_ports.to_vec();
    image.command.get_or_insert_default().cmd = vec!["redis-server".into()];
    case
}

#[test]
fn a_dependency_is_a_job_unless_something_shows_it_to_be_a_server() {
    for (keys, app_keys, image_ports, kind) in [
        ("image: a, command: seed", "", &[][..], Job),
        ("image: a, entrypoint: seed", "", &[6379], Job),
        ("image: a, command: seed, restart: on-failure", "", &[], Job),
        (
            "image: a, command: seed",
            "environment: [MODE=first]",
            &[],
            Job,
        ),
        ("image: shop/db-migrate:1", "", &[], Job),
        ("image: a", "", &[], Deployment),
        ("image: a, command: --verbose", "", &[], Deployment),
        (
            "image: a, command: redis-server --save 1",
            "",
            &[6379],
            Deployment,
        ),
        (
            "image: a, command: serve, expose: [80]",
            "",
            &[],
            Deployment,
        ),
        (
            "image: a, command: serve",
            "environment: [DB_HOST=first]",
            &[],
            Deployment,
        ),
        (
            "image: a, command: serve",
            "environment: ['DB=sql://me@first/a']",
            &[],
            Deployment,
        ),
        (
            "image: a, command: serve",
            "environment: ['DB=first:5432']",
            &[],
            Deployment,
        ),
        (
            "image: a, command: serve",
            "network_mode: 'service:first'",
            &[],
            Deployment,
        ),
    ] {
        let plan = with_dependent(keys, app_keys, image_ports).plan();
        assert_eq!(plan.workloads[0].kind, kind, "{keys} {app_keys}");
    }
}

#[test]
fn a_guessed_job_outlasts_a_reboot_and_a_deployed_server_stays() {
    for (image_ports, policy, action) in [
        (&[][..], "Never", json!("Ignore")),
        (&[80], "OnFailure", json!(null)),
    ] {
        let mut case = with_dependent("image: a, command: seed", "", image_ports);
        let job = case.plan().workloads[0].object["spec"].clone();
        assert_eq!(job["template"]["spec"]["restartPolicy"], policy);
        assert_eq!(job["podFailurePolicy"]["rules"][0]["action"], action);
        let annotations = &job["template"]["metadata"]["annotations"];
        assert_eq!(annotations["docker.sampan.io/report-interruptions"], "true");

        case.cluster().servers.insert("first".into());
        assert_eq!(case.plan().workloads[0].kind, Deployment);
    }
}

#[test]
fn a_shared_pod_starts_in_order_and_after_its_dependencies() {
    let plan = Case::new(
        "services:
  app: {image: a, network_mode: 'service:vpn', depends_on: {vpn: {condition: service_healthy}, zdb: {condition: service_started}}}
  vpn: {image: a, healthcheck: {test: up, interval: 1s}}
  zdb: {image: a}",
    )
    .plan();
    assert_eq!(
        Vec::from_iter(plan.workloads.iter().map(|workload| &workload.name)),
        ["zdb", "vpn"]
    );
    let sidecar = &template(&plan, "vpn")["spec"]["initContainers"][0];
    assert_eq!(sidecar["restartPolicy"], "Always");
    assert_eq!(
        sidecar["startupProbe"]["exec"]["command"],
        json!(["/bin/sh", "-c", "up"])
    );
    assert_eq!(container(&plan, "vpn")["name"], "app");
}

#[test]
fn dollars_survive_the_kubelet() {
    let plan = Case::web("command: ['a$$$$b', '$$(HOME)', '$$HOME', '$$$$$$(A)$$']").plan();
    let words: Vec<String> =
        serde_json::from_value(container(&plan, "web")["args"].take()).expect("words");
    let expanded = sampan_kubelet::expand::expand_all(&words, |_| Some("expanded"));
    assert_eq!(
        expanded.expect("short words"),
        ["a$$b", "$(HOME)", "$HOME", "$$$(A)$"]
    );
}

#[test]
fn the_image_completes_a_health_check() {
    let probe = |keys| {
        let mut case = Case::web(keys);
        let check = ImageHealthcheck {
            test: vec!["CMD".into(), "ok".into()],
            retries: Some(7),
            ..Default::default()
        };
        case.facts.images.insert(
            "app".into(),
            ImageFacts {
                healthcheck: Some(check),
                ..Default::default()
            },
        );
        container(&case.plan(), "web")["readinessProbe"].take()
    };
    let expected = json!({"exec": {"command": ["ok"]}, "periodSeconds": 2, "timeoutSeconds": 30, "failureThreshold": 7});
    assert_eq!(probe("healthcheck: {interval: 1500ms}"), expected);
    assert!(probe("healthcheck: {disable: true}").is_null());
    assert!(probe("healthcheck: {test: [NONE]}").is_null());
}

#[test]
fn a_changed_variable_replaces_only_its_own_pod() {
    let [before, after] = ["1", "2"].map(|value| {
        let mut case = Case::new(&format!("services: {{a: {{image: a, environment: [A={value}]}}, b: {{image: b, environment: [B=1]}}}}"));
        case.options.digest_key = Some(vec![7; 32]);
        case.plan()
    });
    assert_ne!(template(&before, "a"), template(&after, "a"));
    assert_eq!(template(&before, "b"), template(&after, "b"));
}

#[test]
fn users_limits_and_privileges_carry_over() {
    let plan = Case::web("user: '7:8', group_add: [video], cap_drop: [all], security_opt: ['no-new-privileges:true'], mem_limit: 1g, cpus: 0.5").plan();
    let web = container(&plan, "web");
    let expected = json!({"runAsUser": 7, "runAsGroup": 8, "capabilities": {"drop": ["ALL"]}, "allowPrivilegeEscalation": false});
    assert_eq!(web["securityContext"], expected);
    assert_eq!(
        web["resources"],
        json!({"limits": {"cpu": "500m", "memory": "1Gi"}, "requests": {"cpu": "0", "memory": "0"}})
    );
    let pod = template(&plan, "web");
    assert_eq!(
        pod["metadata"]["annotations"],
        json!({
            "docker.sampan.io/group-add": "web=video",
            "docker.sampan.io/networks": "app-default-10370a",
            "docker.sampan.io/service": "web--address",
        })
    );
    assert_eq!(pod["spec"]["automountServiceAccountToken"], false);
}

#[test]
fn an_inspected_image_is_pinned_by_its_digest() {
    let mut case = Case::web("restart: always");
    case.facts.images.entry("app".into()).or_default().digest = Some("sha256:ab".into());
    assert_eq!(container(&case.plan(), "web")["image"], "app@sha256:ab");
}
