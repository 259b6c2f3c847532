//! What one file means.

use super::*;

#[test]
fn short_syntax_becomes_long() {
    let table = r##"
        command => 'say "a b" c\ d "" #e $$(f g)' => [say, a b, c d, "", "#e", "$$(f g)"]
        command => run 2>/dev/null => [run]
        command => [é, -O, -] => [é, -O, "-"]
        entrypoint => "" => []
        environment => [A=b=c, B=, C, HOME] => {A: b=c, B: "", C: null, HOME: /home/ann}
        environment => {A: 0755, B: 1.10, C: yes, D: 1e7, E: "010"} => {A: "493", B: "1.1", C: "yes", D: "1e+07", E: "010"}
        labels => {a: , $b: 2024-02-03} => {a: "", $$b: "2024-02-03 00:00:00 +0000 UTC"}
        ports => ["[::1]:5-9:53/UDP"] => [{mode: ingress, host_ip: "::1", published: 5-9, target: 53, protocol: udp}]
        ports => [{target: 1, protocol: TCP}, 1] => [{mode: ingress, target: 1, protocol: tcp}]
        volumes => ["../a:/a/:ro,z"] => [{type: bind, source: /srv/a, target: /a, read_only: true, bind: {selinux: z}}]
        volumes => [/a] => [{type: volume, target: /a, volume: {}}]
        devices => [/dev/a] => [{source: /dev/a, target: /dev/a, permissions: rwm}]
        extra_hosts => ["b:10.0.0.1", "a=[::1]"] => ["a=::1", b=10.0.0.1]
        healthcheck => {test: ok, interval: 90s, timeout: 0.5s} => {test: [CMD-SHELL, ok], interval: 1m30s, timeout: 500ms}
        mem_limit => 1.5GB => "1610612736"
        tty => "${TTY:-yes}" => true
        dns => "${DNS:-}" => null
        profiles => [""] => [""]
        build => . => {context: /srv/app, dockerfile: Dockerfile}
        gpus => all => [{count: -1}]
    "##;
    for [key, short, long] in rows(table) {
        assert_eq!(
            web(&file_with(&format!("{key}: {short}")))[key],
            parse_yaml(long),
            "{short}"
        );
    }
}

#[test]
fn overrides_and_extends_merge_alike() {
    let table = r#"
        command => a b => c => [c]
        command => a => null => null
        user => a => null => a
        environment => [A=a, B=b] => {B: , C: c} => {A: a, B: null, C: c}
        environment => {A: a, B: b} => {B: !reset null} => {A: a}
        dns => a => !override [b] => [b]
        ports => [80] => !reset [] => null
        volumes => ["./a:/a:ro"] => ["/b:/a"] => [{type: bind, source: /b, target: /a, bind: {}}]
        tmpfs => "/a:size=1" => "/a:size=2" => ["/a:size=2"]
        healthcheck => {test: a, retries: 2} => {test: [CMD, b]} => {test: [CMD, b], retries: 2}
        logging => {driver: a, options: {b: c}} => {driver: d} => {driver: d}
        post_start => [{command: a}] => [{command: a}, {command: b}] => [{command: [a]}, {command: [b]}]
    "#;
    for [key, base, later, merged] in rows(table) {
        let overridden = [base, later]
            .map(|value| file_with(&format!("{key}: {value}")))
            .join("---\n");
        let extended = format!(
            "services: {{base: {{image: app, {key}: {base}}}, web: {{extends: base, {key}: {later}}}}}"
        );
        for file in [overridden, extended] {
            assert_eq!(web(&file)[key], parse_yaml(merged), "{file}");
        }
    }
}

#[test]
fn any_number_of_comments_may_touch_their_values() {
    let lines =
        (0..3000).map(|index| format!("x-{index}: \"é\"# comment\nx-list{index}: [a]# comment\n"));
    let labels = "labels:\n      a: \"#b\"# c\n      d: e'#f\n      g: |\n        \"h\"# i\n";
    let file = String::from_iter(lines) + "services:\n  web:\n    image: app\n    " + labels;
    let expected = serde_json::json!({"a": "#b", "d": "e'#f", "g": "\"h\"# i\n"});
    assert_eq!(web(&file)["labels"], expected);
}

#[test]
fn own_keys_win_over_merge_keys_and_earlier_aliases_over_later() {
    let anchors = "x-a: &a {A: a, B: a}# no space\nx-b: &b {B: b, C: b}\n".to_owned();
    let file = anchors + &file_with("labels: {A: own, <<: [*a, *b]}");
    assert_eq!(
        web(&file)["labels"],
        json!({"A": "own", "B": "a", "C": "b"})
    );
}

#[test]
fn the_model_knows_lines_variables_and_unmodelled_keys() {
    let file = "
services:
  db: {image: db, x-note: a, oom_kill_disable: false}
  web:
    image: app
    command: serve --password $PASSWORD
    links: ['db:sql']
    ports: ['8-9:18-19']
    secrets: [key]
    stop_grace_period: 1m0.5s
    volumes:
      - ./a:/a:z
secrets: {key: {environment: KEY}}";
    let LoadedProject {
        project, config, ..
    } = from_text(file, &[("PASSWORD", "a$b"), ("KEY", "hunter2")]).unwrap();
    let service = &project.services["web"];
    assert_eq!(service.command.as_ref().unwrap()[2], "a$b");
    assert_eq!(service.stop_grace_period.unwrap().as_millis(), 60_500);
    assert_eq!(
        (service.ports[1].published_range(), service.ports[1].target),
        (Some(9..=9), 19)
    );
    assert!(service.depends_on["db"].required);
    assert!(service.volumes[0].bind.create_host_path);
    assert_eq!(project.secrets["key"].content.as_deref(), Some("hunter2"));
    assert!(!config.to_yaml().contains("hunter2"));

    assert!(project.has_variable(&["services", "web", "command", "2"]));
    assert!(!project.has_variable(&["services", "web", "image"]));
    assert_eq!(
        project.location(&["services", "web", "user"]).unwrap().line,
        4
    );
    let unmodelled = Vec::from_iter(
        project
            .unmodelled
            .iter()
            .map(|key| (key.pattern.as_str(), key.location.line)),
    );
    assert_eq!(unmodelled, [("services.*.volumes.*.bind.selinux", 12)]);
}

#[test]
fn under_sudo_home_is_the_owners() {
    let file = file_with("volumes: ['~/a:/a', '$HOME/a:/b']");
    let sudo = [
        ("HOME", "/root"),
        ("SUDO_USER", "not a user"),
        ("SUDO_HOME", "/home/ann"),
    ];
    for (environment, source) in [(&sudo[..], "/home/ann/a"), (&sudo[..1], "/root/a")] {
        let project = from_text(&file, environment).unwrap().project;
        let sources = project.services["web"]
            .volumes
            .iter()
            .map(|mount| mount.source.as_deref());
        assert_eq!(Vec::from_iter(sources), [Some(source); 2]);
    }
    assert!(
        from_text(&file, &sudo[..2])
            .unwrap_err()
            .to_string()
            .contains("home directory")
    );
}

#[test]
fn a_pipe_reads_the_same_at_every_load() {
    use std::io::Write as _;
    use std::os::fd::AsRawFd as _;

    let (reader, mut writer) = std::io::pipe().unwrap();
    writer.write_all(b"TAG=7\n").unwrap();
    drop(writer);
    let options = crate::load::LoadOptions {
        working_dir: "/srv/app".into(),
        files: vec!["-".into()],
        stdin: "services: {web: {image: 'a:${TAG}'}}".into(),
        env_files: vec![format!("/proc/self/fd/{}", reader.as_raw_fd()).into()],
        ..Default::default()
    };
    for options in [options.clone(), options] {
        let project = crate::load::load(&options).unwrap().project;
        assert_eq!(project.services["web"].image.as_deref(), Some("a:7"));
    }
}
