#![allow(clippy::unwrap_used)]

use serde_json::{Value, json};

use super::*;

fn name(text: &str) -> Name {
    Name::from_ascii(text).unwrap()
}

fn parse_map(map: Value) -> (Config, Vec<String>) {
    let cluster = ClusterDns {
        domain: name("cluster.local."),
        addresses: vec!["10.43.0.10".parse().unwrap()],
    };
    let (config, problems) = Config::parse(&serde_json::from_value(map).unwrap(), &cluster);
    (config, problems.iter().map(ToString::to_string).collect())
}

fn parse(data: Value) -> (Config, Vec<String>) {
    parse_map(json!({"data": data}))
}

fn answer(config: &Config, text: &str, kind: RecordType) -> Option<String> {
    let reply = config.answer(&Query::query(name(text), kind))?;
    let answers: Vec<_> = reply.answers.iter().map(|r| r.data.to_string()).collect();
    Some(answers.join(" "))
}

#[test]
fn hosts_answer_address_and_reverse_queries() {
    use RecordType::{A, AAAA, PTR, TXT};
    let hosts = "192.0.2.9 *.apps.test\n192.0.2.1 nas.test nas#comment\n192.0.2.2 nas.test x.apps.test\nfd00::1 nas";
    let (config, problems) = parse(json!({"hosts": hosts}));
    assert_eq!(problems, [""; 0]);
    for (query, kind, expected) in [
        ("NAS.test.", A, Some("192.0.2.1 192.0.2.2")),
        ("nas.test.", AAAA, Some("")),
        ("nas.", AAAA, Some("fd00::1")),
        ("nas.test.", TXT, None),
        ("www.nas.test.", A, None),
        ("git.apps.test.", A, Some("192.0.2.9")),
        ("x.apps.test.", A, Some("192.0.2.2")),
        ("apps.test.", A, None),
        ("example.com.apps.test.", A, None),
        (".", A, None),
        ("1.2.0.192.in-addr.arpa.", PTR, Some("nas.test.")),
        ("9.2.0.192.in-addr.arpa.", PTR, None),
    ] {
        assert_eq!(
            answer(&config, query, kind).as_deref(),
            expected,
            "{query} {kind}"
        );
    }
}

#[test]
fn the_longest_stub_domain_wins() {
    let text = "test 192.0.2.1\nlab.test 192.0.2.2:54 [fd00::1]:55 fd00::2 192.0.2.3#56";
    let servers = |text: &str, query| {
        let config = parse(json!({"stubDomains": text})).0;
        format!(
            "{:?}",
            config.stub_servers(&name(query)).unwrap_or_default()
        )
    };
    let lab = "[192.0.2.2:54, [fd00::1]:55, [fd00::2]:53, 192.0.2.3:56]";
    assert_eq!(servers(text, "a.b.LAB.test."), lab);
    assert_eq!(servers(text, "lab.test."), lab);
    assert_eq!(servers(text, "slab.test."), "[192.0.2.1:53]");
    assert_eq!(servers(text, "example.com."), "[]");
    assert_eq!(servers(". 192.0.2.7", "example.com."), "[192.0.2.7:53]");
}

#[test]
fn files_as_people_save_them_read_like_clean_ones() {
    let clean = parse(
        json!({"hosts": "192.0.2.1 a.test b\nfd00::a c\n", "stubDomains": "test 192.0.2.2 192.0.2.3"}),
    );
    assert_eq!((clean.0.hosts.len(), clean.1.len()), (3, 0));
    for data in [
        json!({"Hosts": "\u{feff}192.0.2.1\tA.Test.  B\r\n\r\nFD00::A c\r\n",
            "stub-domains": "\u{feff}TEST.: 192.0.2.2, 192.0.2.3\r\n"}),
        json!({"HOSTS": "# mine\r 192.0.2.1\u{a0}a.test b # the NAS\rfd00::a c",
            "stubdomains": "#old 192.0.2.9\ntest 192.0.2.2:53 192.0.2.3 #router"}),
    ] {
        assert_eq!(parse(data), clean);
    }
}

#[test]
fn a_bad_entry_is_named_and_costs_only_itself() {
    let long = format!("192.0.2.1 {}.test", "a".repeat(64));
    for (key, line, expected) in [
        ("hosts", "nas 192.0.2.1", "\"nas\" is not an IP address"),
        ("hosts", "192.0.2.1", "the address has no name"),
        ("hosts", "192.0.2.1 ok a..b", "\"a..b\" is not a valid"),
        ("hosts", "192.0.2.1 http://a", "\"http://a\" is not a valid"),
        (
            "hosts",
            "192.0.2.1 192.0.2.2",
            "\"192.0.2.2\" is not a valid",
        ),
        ("hosts", "192.0.2.1 *.", "\"\" is not a valid"),
        ("hosts", &long, "\"aaaa"),
        (
            "hosts",
            "192.0.2.1 a.Cluster.local",
            "\"a.Cluster.local\" is in the cluster's",
        ),
        ("stubDomains", "lab", "a domain needs 1 to 8 servers"),
        (
            "stubDomains",
            "lab ns.lab",
            "\"ns.lab\" is not an IP address",
        ),
        ("stubDomains", "lab 192.0.2.1:0", "\"192.0.2.1:0\" is not"),
        (
            "stubDomains",
            "lab 10.43.0.10",
            "10.43.0.10 is the cluster's DNS",
        ),
        ("stubDomains", "A 192.0.2.9", "\"A\" is listed twice"),
    ] {
        let [before, after] = match key {
            "hosts" => ["192.0.2.7 a", "192.0.2.8 b"],
            _ => ["a 192.0.2.7", "b 192.0.2.8"],
        };
        let (config, problems) = parse(json!({key: format!("{before}\r\n{line}\r\n{after}")}));
        assert_eq!(config, parse(json!({key: format!("{before}\n{after}")})).0);
        let start = format!("{key}, line 2, is ignored: {expected}");
        assert!(
            matches!(&problems[..], [one] if one.starts_with(&start)),
            "{problems:?}"
        );
    }
}

#[test]
fn other_keys_and_too_many_names_are_reported() {
    let hosts: Vec<_> = (0..=MAX_NAMES).map(|n| format!("192.0.2.1 h{n}")).collect();
    let data = json!({"Corefile": "", "hosts": hosts.join("\n"), "stubDomains": "lab 192.0.2.2"});
    let (config, problems) = parse_map(json!({"data": data, "binaryData": {"more": "//4="}}));
    assert_eq!(
        (config.hosts.len(), config.stub_domains.len()),
        (MAX_NAMES - 1, 1)
    );
    assert_eq!(
        problems,
        [
            "key \"more\" is ignored, as it is binary; save the file as UTF-8",
            "hosts is ignored from line 10000 on: the limit is 10000 names",
            "unknown key \"Corefile\" is ignored; the keys are hosts and stubDomains",
        ]
    );
}
