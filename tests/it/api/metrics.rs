//! The series that dashboards and upgrade checks ask an API server for.

use crate::support::process::ControlPlane;
use crate::support::{output, run};

#[test]
fn what_is_deprecated_warns_and_all_is_counted() {
    let plane = ControlPlane::start(&[]);
    let asked = output(&mut plane.sampan.kubectl("get componentstatuses"));
    let warning = String::from_utf8_lossy(&asked.stderr);
    assert!(
        warning.contains("v1 ComponentStatus is deprecated"),
        "{warning}"
    );
    let text = |arguments| run(&mut plane.sampan.kubectl(arguments));
    let watched = text("get --raw /api/v1/services?watch=true&timeoutSeconds=1");
    let events = watched.lines().count();
    assert!(events > 0);

    let metrics = text("get --raw /metrics");
    for start in [
        r#"apiserver_requested_deprecated_apis{group="",removed_release="",resource="componentstatuses",subresource="",version="v1"} 1"#,
        &format!(
            r#"apiserver_watch_events_total{{group="",resource="services",version="v1"}} {events}"#
        ),
        r#"apiserver_storage_objects{resource="namespaces"} "#,
        "apiserver_storage_size_bytes{",
        "apiserver_request_duration_seconds_bucket{",
        r#"scheduler_pending_pods{queue="active"} 0"#,
    ] {
        let found = metrics.lines().any(|line| line.starts_with(start));
        assert!(found, "{start} is not among the metrics");
    }
    let mut families: Vec<&str> = metrics
        .lines()
        .filter(|line| line.starts_with("# TYPE "))
        .collect();
    let count = families.len();
    families.sort_unstable();
    families.dedup();
    assert_eq!(
        families.len(),
        count,
        "Prometheus refuses a family that comes twice"
    );
    println!("metrics: {count} families");
}

/// No one server exports them all: Raft and etcd exclude each other. So this looks for their definitions.
#[test]
fn the_rule_file_names_only_metrics_that_exist() {
    let rules = include_str!("../../../packaging/prometheus-rules.yaml");
    let expressions = rules.lines().filter(|line| line.contains(" expr: "));
    let words = expressions.flat_map(|line| line.split(|c: char| !c.is_alphanumeric() && c != '_'));
    let names = Vec::from_iter(words.filter(|word| word.starts_with("sampan_")));
    assert_eq!(names.len(), rules.matches("- alert: ").count());

    let source = concat!(env!("CARGO_MANIFEST_DIR"), "/src");
    for name in names {
        let mut grep = std::process::Command::new("grep");
        grep.args(["-rqF", "--include=*.rs", &format!("\"{name}\""), source]);
        assert!(output(&mut grep).status.success(), "nothing exports {name}");
    }
}
