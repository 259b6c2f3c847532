//! Small Compose texts, and what they convert to.

mod keys;
mod networking;
mod routes;
mod storage;
mod workloads;

use serde_json::Value;

use super::{convert, names, render};
use crate::diagnostic::{Diagnostic, Diagnostics};
use crate::load;
use crate::plan::{ClusterFacts, Facts, FileContent, Options, PathKind, Plan, Workload};

/// The project `app` in `/srv/app`, at home on `pi1`.
struct Case {
    text: String,
    options: Options,
    facts: Facts,
}

impl Case {
    fn new(text: &str) -> Self {
        let cluster = ClusterFacts {
            has_ingress: true,
            ..ClusterFacts::default()
        };
        Self {
            text: text.to_owned(),
            options: Options {
                home_node: Some("pi1".to_owned()),
                ..Options::default()
            },
            facts: Facts {
                cluster: Some(cluster),
                ..Facts::default()
            },
        }
    }

    /// The one service `web`, with these keys on line 3.
    fn web(keys: &str) -> Self {
        Self::new(&format!("services:\n  web: {{image: app,\n    {keys}}}\n"))
    }

    fn host(mut self, route: &str) -> Self {
        self.options
            .hosts
            .push(route.parse().expect("a valid route"));
        self
    }

    fn replicated(mut self) -> Self {
        self.options.replicated = true;
        self
    }

    fn file(mut self, path: &str, text: &str) -> Self {
        let content = FileContent {
            mode: 0o644,
            bytes: text.into(),
            ..FileContent::default()
        };
        self.facts.paths.insert(path.into(), PathKind::File);
        self.facts.contents.insert(path.into(), vec![content]);
        self
    }

    fn cluster(&mut self) -> &mut ClusterFacts {
        self.facts.cluster.get_or_insert_default()
    }

    fn convert(&self) -> Result<Plan, Vec<Diagnostic>> {
        let loaded = load::from_text(&self.text, &[("PW", "hunter2")]).expect("a valid project");
        convert(&loaded.project, &self.options, &self.facts)
    }

    #[track_caller]
    fn plan(&self) -> Plan {
        self.convert().expect("no refusal")
    }

    #[track_caller]
    fn assert_refused(&self, expected: &str) {
        let refusals = Diagnostics(self.convert().err().unwrap_or_default()).to_string();
        assert!(
            refusals.contains(expected),
            "no {expected:?} in {refusals:?}"
        );
    }

    #[track_caller]
    fn assert_warned(&self, expected: &str) {
        let warnings = Diagnostics(self.plan().warnings).to_string();
        assert!(
            warnings.contains(expected),
            "no {expected:?} in {warnings:?}"
        );
    }
}

/// Returns an object, or null.
fn object(plan: &Plan, kind: &str, name: &str) -> Value {
    let found = plan
        .objects()
        .find(|object| object["kind"] == kind && object["metadata"]["name"] == name);
    found.cloned().unwrap_or_default()
}

fn workload<'a>(plan: &'a Plan, name: &str) -> &'a Workload {
    plan.workloads
        .iter()
        .find(|workload| workload.name == name)
        .expect("the workload")
}

fn template(plan: &Plan, name: &str) -> Value {
    workload(plan, name).object["spec"]["template"].clone()
}

fn container(plan: &Plan, name: &str) -> Value {
    template(plan, name)["spec"]["containers"][0].clone()
}

#[test]
fn a_project_past_a_limit_is_refused() {
    Case::web("ports: ['10000-14096:10000-14096/udp']").assert_refused("4096 published ports");

    let mounts = String::from_iter((0..2049).map(|index| format!("/data{index}, ")));
    Case::web(&format!("volumes: [{mounts}]")).assert_refused("2048 volume mounts");

    let with_services = |count| {
        let services = (0..count).map(|index| format!("  s{index}: {{image: app}}\n"));
        Case::new(&format!("services:\n{}", String::from_iter(services)))
    };
    assert_eq!(with_services(256).plan().workloads.len(), 256);
    with_services(257).assert_refused("256 services");

    let chain = (1..250).map(|index| {
        format!(
            "  s{index}: {{image: a, volumes: [/v], volumes_from: [s{}]}}\n",
            index - 1
        )
    });
    Case::new(&format!(
        "services:\n  s0: {{image: a}}\n{}",
        String::from_iter(chain)
    ))
    .assert_refused("2048 volume mounts");

    Case::web(&format!("volumes: ['{}:/a']", "/a".repeat(2049)))
        .assert_refused("at most 4096 bytes");
    let long = (0..70).map(|index| format!("/{index}{}, ", "/a".repeat(2000)));
    Case::web(&format!("volumes: [{}]", String::from_iter(long))).assert_refused("in the paths");

    let long = "a".repeat(4097);
    for (mount, volume) in [
        ("'v:/a'".to_owned(), format!("name: {long}")),
        (
            "'v:/a'".to_owned(),
            format!("driver_opts: {{o: bind, device: {long}}}"),
        ),
        (
            format!("{{type: volume, source: v, target: /a, volume: {{subpath: {long}}}}}"),
            String::new(),
        ),
        (
            format!("{{type: image, source: {long}, target: /a}}"),
            String::new(),
        ),
    ] {
        let mut case = Case::web(&format!("volumes: [{mount}]"));
        case.text += &format!("volumes: {{v: {{{volume}}}}}");
        case.assert_refused("at most 4096 bytes");
    }

    let uses = (0..34).map(|index| format!("{{source: s, target: t{index}}}, "));
    let mut case = Case::web(&format!("secrets: [{}]", String::from_iter(uses)));
    case.text += "secrets: {s: {file: ./s}}";
    case.file("/srv/app/s", &"x".repeat(500_000))
        .assert_refused("bytes in secrets");
}

#[test]
fn keys_without_effect_are_named_with_their_line() {
    for keys in [
        "logging: {driver: syslog}",
        "platform: linux/amd64",
        "cpu_shares: 9",
        "annotations: {a: b}",
        "labels: {a: b}",
        "deploy: {mode: global}",
        "build: .",
        "networks: {default: {ipv4_address: 10.0.0.2}}",
        "volumes: ['./a:/a:z']",
        "tmpfs: ['/a:nr_inodes=1']",
    ] {
        let key = keys.split(':').next().unwrap_or_default();
        Case::web(keys).assert_warned(&format!(":3: services.web.{key}"));
    }
}

#[test]
fn what_cannot_work_or_be_enforced_is_refused_with_its_line() {
    for keys in [
        "volumes: ['/var/run/docker.sock:/s:ro']",
        "security_opt: ['seccomp=own.json']",
        "gpus: all",
        "security_opt: [no-new-privileges], privileged: true",
        "sysctls: {vm.swappiness: 1}",
        "userns_mode: auto",
        "network_mode: 'container:other'",
        "devices: [/dev/sda]",
        "post_start: [{command: a, user: b}]",
    ] {
        let key = keys.split(':').next().unwrap_or_default();
        Case::web(keys).assert_refused(&format!(":3: services.web.{key}"));
    }
    Case::new("services:\n  web:\n    build: .").assert_refused(":3: services.web.build");
}

#[test]
fn a_warning_about_several_services_is_given_once() {
    Case::new("services: {a: {image: a}, b: {image: b}}")
        .assert_warned("(also services.b.restart)");
}

#[test]
fn names_are_valid_and_distinct() {
    let long = "a".repeat(70);
    let inputs = [
        "my-db",
        "my_db",
        "My-DB",
        "my--db",
        "1db",
        "_",
        &long,
        &long[1..],
    ];
    let labels = std::collections::BTreeSet::from(inputs.map(names::label));
    assert_eq!(labels.len(), inputs.len());
    for label in labels {
        assert!(
            names::is_host_name(&label) && label.len() <= 52 && !label.contains("--"),
            "{label}"
        );
    }

    let twin = names::label("my_db");
    Case::new(&format!(
        "services: {{my_db: {{image: a}}, {twin}: {{image: a}}}}"
    ))
    .assert_refused("rename one");
}

#[test]
fn rendered_manifests_read_back_as_the_objects() {
    let plan = Case::web(r#"command: ["yes", "0755", "1.10", "1:30", "a: b", "-", "", "~", "a\nb", "\u0085", "a #b", "---a"]"#).plan();
    let text = render(&plan, false);
    let documents = text
        .split("\n---\n")
        .map(|text| serde_saphyr::from_str::<Value>(text).expect("YAML"));
    assert_eq!(
        Vec::from_iter(documents),
        Vec::from_iter(plan.objects().cloned())
    );
}

#[test]
fn passwords_are_printed_only_on_request() {
    for keys in [
        "environment: {A: hunter2}",
        "command: 'run -a ${PW}'",
        "command: [run, --requirepass, hunter2]",
        "command: 'ann:hunter2:1001'",
        "command: run --api-key=hunter2 -phunter2 -a hunter2 --auth hunter2 --pwd hunter2",
        "command: run requirepass hunter2 -u 'ann;hunter2' --user=ann:hunter2 https://a/?k=hunter2",
        "command: [sh, -c, 'redis-cli -a hunter2 ping']",
        "entrypoint: [run, 'db://me:hunter2@db']",
        "healthcheck: {test: 'ping -a ${PW}'}",
        "healthcheck: {test: [CMD, ping, '-p${PW}']}",
        "pre_stop: [{command: 'save ${PW}'}]",
        "labels: [traefik.enable=true, traefik.http.routers.r.rule=Host(`a`), traefik.http.routers.r.middlewares=m, \
         'traefik.http.middlewares.m.headers.customrequestheaders.X=${PW}']",
    ] {
        let plan = Case::web(keys).plan();
        let hidden = render(&plan, false) + &format!("{:?}", plan.warnings);
        assert!(
            !hidden.contains("hunter2") && !hidden.contains("kind: Secret"),
            "{keys}"
        );
        assert!(render(&plan, true).contains("hunter2"), "{keys}");
    }

    let plain = Case::web("command: serve -p 80 --db=db:5432 http://a/b /etc/keys").plan();
    assert!(!render(&plain, false).contains("COMPOSE_"));
}
