#![allow(clippy::unwrap_used)]

use super::hosts::MARK;
use super::*;
use std::fs;

const PULL: &str = r#"capabilities = ["pull", "resolve"]"#;

/// The lines of one `hosts.toml`, without the header and empty lines.
fn lines(registries: &Registries, directory: &str) -> Vec<String> {
    let files = registries.hosts_files();
    let lines = files[directory].lines().skip(1);
    lines.filter(|l| !l.is_empty()).map(str::to_owned).collect()
}

fn parse(text: &str) -> Registries {
    Registries::parse(text).unwrap()
}

#[test]
fn empty_entries_configure_nothing() {
    for text in [
        "",
        "# nothing\n",
        "---\n",
        "mirrors:\nconfigs:\n",
        "mirrors:\n  docker.io:\n  \"*\":\n  a.test:\n    endpoint:\n  b.test: {endpoint: [], rewrite: {}}\n",
    ] {
        assert!(parse(text).hosts_files().is_empty(), "{text}");
    }
}

#[test]
fn paths_localhost_and_wildcard_tls_are_as_in_k3s() {
    let registries = parse(
        r#"
mirrors:
  quay.test:
    endpoint: ["HTTP://cache.test:81/v2/quay/", "127.0.0.1:5001", "own.test/v2", "https://own.test"]
configs:
  "*": {tls: {insecure_skip_verify: True}}
  own.test: {tls: {ca_file: /ca.crt, cert_file: /c.crt, key_file: /c.key}}
"#,
    );
    let skip = "skip_verify = true";
    let expected = [
        r#"server = "https://quay.test""#,
        skip,
        r#"[host."http://cache.test:81/v2/quay"]"#,
        PULL,
        "override_path = true",
        skip,
        r#"[host."http://127.0.0.1:5001"]"#,
        PULL,
        skip,
        r#"[host."https://own.test"]"#,
        PULL,
        r#"ca = "/ca.crt""#,
        r#"client = [["/c.crt", "/c.key"]]"#,
    ];
    assert_eq!(lines(&registries, "quay.test"), expected);
    assert_eq!(lines(&registries, "_default"), [skip, "[host]"]);
}

#[test]
fn a_port_with_plain_http_is_not_tried_with_https() {
    let registries = parse(r#"mirrors: {"nas.test:5000": {endpoint: ["http://nas.test:5000"]}}"#);
    let expected = [r#"server = "http://nas.test:5000""#, "[host]"];
    assert_eq!(lines(&registries, "nas.test:5000"), expected);
}

#[test]
fn a_prefix_rewrite_becomes_a_path() {
    let mut registries =
        parse(r#"mirrors: {docker.io: {endpoint: [m.test], rewrite: {"^(.*)$": "hub/$1"}}}"#);
    let expected = [
        r#"server = "https://registry-1.docker.io""#,
        r#"[host."https://m.test/v2/hub"]"#,
        PULL,
        "override_path = true",
    ];
    assert_eq!(lines(&registries, "docker.io"), expected);
    registries.mirrors_only = true;
    let expected = [
        r#"server = "https://m.test/v2/hub""#,
        "override_path = true",
        "[host]",
    ];
    assert_eq!(lines(&registries, "docker.io"), expected);
}

#[test]
fn credentials_are_bound_to_their_hosts() {
    let registries = parse(
        r#"
mirrors:
  docker.io: {endpoint: ["m.test:5000"]}
  "*": {endpoint: ["all.test"]}
configs:
  "*": {auth: {username: anyone}}
  docker.io: {auth: {username: hub, password: 0123}}
  m.test:5000: {auth: {username: mirror}}
  https://all.test/: {auth: {username: all}}
"#,
    );
    let users = |registry: &str| -> Vec<String> {
        let credentials = registries.credentials(registry).into_iter();
        credentials
            .map(|c| format!("{}:{} {}", c.username, c.password, c.server_address))
            .collect()
    };
    let hub = "hub:0123 https://registry-1.docker.io";
    assert_eq!(users("docker.io"), ["mirror: https://m.test:5000", hub]);
    assert_eq!(users("m.test:5000"), ["mirror: https://m.test:5000"]);
    assert_eq!(users("other.test"), ["all: https://all.test"]);
    assert!(!format!("{registries:?}").contains("0123"));
}

#[test]
fn errors_name_the_line_and_no_password() {
    for (line, expected) in [
        ("a.test: {endpoint: [\"http://open]}", ""),
        ("a.test: {endpoints: []}", "endpoints"),
        ("a.test: {endpoint: [\"ftp://m\"]}", "invalid endpoint"),
        ("a.test: {endpoint: [\"u:hunter2@m\"]}", "invalid endpoint"),
        ("a.test: {rewrite: {\"^a/(.*)\": \"b/$1\"}}", "rewrite"),
        ("../up: {endpoint: [m]}", "not a registry name"),
    ] {
        let text = format!("configs: {{m: {{auth: {{password: hunter2}}}}}}\nmirrors:\n  {line}\n");
        let problem = Registries::parse(&text).unwrap_err();
        assert!(problem.contains(expected), "{problem}");
        assert!(problem.contains("line 3"), "{problem}");
        assert!(!problem.contains("hunter2"), "{problem}");
    }
    for entry in [
        "m: {auth: {password:hunter2}}",
        "m: {auth: {password hunter2}}",
        "m: {auth: {password: a,hunter2}}",
        "m: {auth: {password: *hunter2}}",
        "m: {auth: {password: [hunter2]}}",
        "m: {auth: u:hunter2}",
        "m: hunter2",
        "m: {tls: {insecure_skip_verify: hunter2}}",
        "\"https://u:hunter2@m\": {}",
        "u:hunter2@m: {}",
    ] {
        let problem = Registries::parse(&format!("configs:\n  {entry}\n")).unwrap_err();
        assert!(problem.contains("line 2"), "{problem}");
        assert!(!problem.contains("hunter2"), "{problem}");
    }
}

#[test]
fn empty_documents_around_the_one_are_accepted() {
    let parsed = Registries::parse("---\nmirrors: {a.test: {endpoint: [m]}}\n---\n").unwrap();
    assert!(parsed.has_entry("a.test"));
}

#[test]
fn hand_written_files_stay_and_stale_ones_go() {
    let dir = std::env::temp_dir().join(format!("sampan-certs-{}", rand::random::<u64>()));
    fs::create_dir_all(dir.join("docker.io")).unwrap();
    fs::write(dir.join("docker.io/hosts.toml"), "server = \"x\"\n").unwrap();
    let file = dir.join("registries.yaml");
    let text =
        "\u{feff}mirrors:\r\n  docker.io: {endpoint: [m]}\r\n  own.test: {endpoint: [m]}\r\n";
    fs::write(&file, text).unwrap();
    Registries::read(&file).unwrap().write(&dir).unwrap();
    let read = |name: &str| fs::read_to_string(dir.join(name).join("hosts.toml")).ok();
    assert_eq!(read("docker.io").unwrap(), "server = \"x\"\n");
    assert!(read("own.test").unwrap().starts_with(MARK));
    Registries::default().write(&dir).unwrap();
    assert!(!dir.join("own.test").exists() && read("docker.io").is_some());
    fs::remove_dir_all(&dir).unwrap();
}
