//! The everyday commands, and what `up` must not serve or call running.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;

use serde_json::json;

use super::assert_has;
use super::project::{Project, curl, wait_for_response};
use crate::support::{output, tools};

const FILE: &str = r#"
services:
  db: {image: 'sampan.test/app:1', restart: always, ports: ['81:8080']}
  setup:
    image: sampan.test/app:1
    command: [sh, -c, 'sleep 1; echo setup >>/data/log']
    volumes: ['./data:/data']
  web:
    image: sampan.test/app:1
    restart: always
    environment: {A: file}
    volumes: ['./data:/data', /scratch]
    depends_on: {db: {condition: service_started}, setup: {condition: service_completed_successfully}}
    labels:
      traefik.enable: 'true'
      traefik.http.routers.web.rule: Host(`web.test`)
      traefik.http.routers.web.entrypoints: web
      traefik.http.services.web.loadbalancer.server.port: '8080'
"#;

#[test]
fn services_stop_start_and_run_commands_and_routes_wait_for_consent() {
    let project = &Project::new();
    project.write("compose.yaml", FILE);
    project.write("data/log", "");

    run_works_before_the_first_up(project);
    a_route_waits_for_its_own_flag(project);
    run_passes_bytes_and_needs_no_shell(project);
    run_below_an_init_never_succeeds_on_cut_output(project);
    stop_and_start_apply_no_change(project);
    an_app_that_exits_is_not_up(project);
    a_web_port_without_an_answer_is_a_warning(project);
}

fn a_web_port_without_an_answer_is_a_warning(project: &Project) {
    let service = "{image: 'sampan.test/app:1', command: [sleep, '999'], restart: always, ports: ['8099:8000', '5432:5432']}";
    project.write("mute.yaml", &format!("services: {{web: {service}}}"));
    let report = project.sampan("compose -p mute -f mute.yaml up --no-docker-check");
    let warning = "warning: port 8000 (published as 8099) of service web does not answer yet";
    assert_has(&report, &[warning, "Project mute is up"]);
    assert!(!report.contains("port 5432"), "{report}");
}

fn run_works_before_the_first_up(project: &Project) {
    let script = "echo $A $(id -u) $(cat /data/log) $(wget -qO- db:8080); exit 7";
    let flags = "--rm -T --no-docker-check -e A=flag -u www --entrypoint 'sh -c'";
    let ended =
        output(&mut project.command(&format!("compose run {flags} web '{script}' </dev/null")));
    assert_has(
        &String::from_utf8_lossy(&ended.stdout),
        &["flag 33 setup app\n"],
    );
    assert_eq!(ended.status.code(), Some(7));

    let running = project.sampan("compose ps --services");
    assert_eq!(running.trim(), "db");
    assert_eq!(project.list("persistentvolumeclaims").len(), 1);
    assert!(
        !json!(project.list("secrets"))
            .to_string()
            .contains("web-run")
    );
}

fn a_route_waits_for_its_own_flag(project: &Project) {
    let request = format!("--connect-to ::{}: http://web.test", project.node.address);
    let report = project.sampan("compose up --yes --no-docker-check --host db=db.test");
    assert_has(&report, &["web.test. They are NOT served", ":81 (TCP)"]);
    assert!(!report.contains("not on localhost"), "{report}");
    wait_for_response(&project.laptop, &request, " 404");

    project.sampan("compose up --no-docker-check --confirm-routes");
    wait_for_response(&project.laptop, &request, "app 200");

    // Without the record, the route is like one of an earlier release.
    let forget = "kubectl annotate namespace shop compose.sampan.io/confirmed-routes-";
    project.sampan(forget);
    assert_has(
        &project.sampan("compose up --no-docker-check"),
        &["web.test. They stay served"],
    );
    assert!(
        curl(&project.laptop, &request)
            .unwrap()
            .ends_with("app 200")
    );

    project.write(
        "other.yaml",
        "services: {a: {image: 'sampan.test/app:1', expose: [8080]}}",
    );
    let other =
        "compose -p other -f other.yaml up --no-docker-check --host a=web.test --host a=db.test";
    assert_has(
        &project.failure(other),
        &["shop serves web.test", "shop serves db.test"],
    );
}

fn run_passes_bytes_and_needs_no_shell(project: &Project) {
    let bytes = Vec::from_iter(b"\r\n\xff\0".iter().copied().cycle().take(300_001));
    fs::write(project.path("in"), &bytes).unwrap();
    project.sampan("compose run --no-deps --no-docker-check web cat <in 2>errors | cat >out");
    assert!(
        fs::read(project.path("out")).unwrap() == bytes,
        "{}",
        project.read("errors")
    );

    let busybox = format!(
        "{}:/busybox:ro",
        tools().join("busybox/bin/busybox").display()
    );
    let bare = json!({"image": "sampan.test/app:1", "tmpfs": ["/bin"], "volumes": [busybox]});
    project.write(
        "bare.yaml",
        &json!({"services": {"bare": bare}}).to_string(),
    );
    let run = "compose -f compose.yaml -f bare.yaml run --no-docker-check bare /busybox";
    let line = format!("{run} cat - /missing <in 2>errors >out");
    let ended = output(&mut project.command(&line));
    let errors = project.read("errors");
    assert!(fs::read(project.path("out")).unwrap() == bytes, "{errors}");
    assert_has(&errors, &["/missing"]);
    assert_eq!(ended.status.code(), Some(1));
}

/// The entrypoint behaves like s6-overlay's: it must be PID 1, and takes a while to set the container up.
fn run_below_an_init_never_succeeds_on_cut_output(project: &Project) {
    let init = "#!/bin/sh\n[ $$ = 1 ] || exit 100\nsleep 1; touch /tmp/set-up; \"$@\"\n";
    project.write("init", init);
    fs::set_permissions(project.path("init"), Permissions::from_mode(0o755)).unwrap();
    let service = json!({"image": "sampan.test/app:1", "entrypoint": ["/init"], "volumes": ["./init:/init:ro"]});
    let file = json!({"services": {"s6": service}});
    project.write("s6.yaml", &file.to_string());

    // The slow reader leaves output in the runtime's buffers when the command ends.
    let run = "compose -f compose.yaml -f s6.yaml run --no-docker-check s6";
    let command = "sh -c 'cat /tmp/set-up && seq 300000'";
    project.sampan(&format!(
        "{run} {command} </dev/null 2>errors | (sleep 5; cat) >out"
    ));
    let lines = project.read("out").lines().count();
    assert_eq!(lines, 300_000, "{}", project.read("errors"));

    // Without a command there is nothing to exec.
    let runtime = project.sampan("kubectl get nodes -o wide");
    let ended = output(&mut project.command(&format!("{run} </dev/null")));
    let said = String::from_utf8_lossy(&ended.stdout);
    let is_affected = runtime.contains("containerd://1.6.20");
    assert_eq!(said.contains("may have dropped"), is_affected, "{said}");
    assert_eq!(ended.status.success(), !is_affected, "{said}");
}

fn stop_and_start_apply_no_change(project: &Project) {
    project.write("compose.yaml", &FILE.replace("A: file", "A: edited"));
    project.sampan("compose stop");
    assert_eq!(project.sampan("compose ps -q"), "");
    assert_eq!(
        project.sampan("compose ps -a --services"),
        "db\nsetup\nweb\n"
    );

    project.sampan("compose start web");
    assert_eq!(
        project.exec("web", "echo $A $(cat /data/log)"),
        "file setup setup"
    );

    let before = project.containers();
    project.sampan("compose restart web");
    let after = project.containers();
    assert!(after["web"] != before["web"] && after["db"] == before["db"]);

    // A service keeps running until what it depends on is back.
    let restarted = project.sampan("compose restart");
    let position = |line: &str| restarted.find(line).unwrap();
    assert!(
        position("setup: completed") < position("web: "),
        "{restarted}"
    );

    project.write("compose.yaml", FILE);
    project.sampan("compose stop db");
    let changes = project.sampan("compose up --no-docker-check --dry-run");
    let changes = Vec::from_iter(changes.lines().filter(|line| line.starts_with("would")));
    assert_eq!(changes, ["would update Deployment db"]);
}

fn an_app_that_exits_is_not_up(project: &Project) {
    for (keys, expected) in [
        (
            "restart: always, command: [sleep, '2']",
            "keeps exiting with code 0",
        ),
        (
            "restart: 'no', command: ['true'], ports: ['8090:80']",
            "has exited with code 0",
        ),
    ] {
        project.write(
            "other.yaml",
            &format!("services: {{a: {{image: 'sampan.test/app:1', {keys}}}}}"),
        );
        assert_has(
            &project.failure("compose -p other -f other.yaml up --no-docker-check"),
            &[expected],
        );
    }
}
