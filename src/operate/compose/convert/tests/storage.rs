//! Claims, bind mounts and pins.

use serde_json::json;

use super::{Case, container, workload};
use crate::plan::Plan;

// Users' data is found by these names.
const BIND_CLAIM: &str = "data-8fe048";
const ANONYMOUS_CLAIM: &str = "web-cache-7afa52";

fn claims(plan: &Plan) -> Vec<(&str, bool)> {
    plan.claims
        .iter()
        .map(|claim| (claim.name.as_str(), claim.replicate))
        .collect()
}

#[test]
fn the_names_of_claims_never_change() {
    let plan = Case::new("services: {web: {image: a, volumes: ['./data/:/a', /cache/, 'my_db:/b']}}\nvolumes: {my_db: {}}").plan();
    assert_eq!(
        claims(&plan),
        [
            (BIND_CLAIM, false),
            ("my-db-e0a37f", false),
            (ANONYMOUS_CLAIM, false)
        ]
    );
}

#[test]
fn nested_directories_share_a_claim_and_the_rest_is_named() {
    let plan =
        Case::web("volumes: ['./data/in:/a:ro', './data:/b', '/mnt/films:/c:ro', '/run/dbus:/d']")
            .plan();
    assert_eq!(claims(&plan), [(BIND_CLAIM, false)]);
    let expected =
        json!({"name": BIND_CLAIM, "mountPath": "/a", "subPath": "in", "readOnly": true});
    assert_eq!(container(&plan, "web")["volumeMounts"][0], expected);
    assert_eq!(
        Vec::from_iter(plan.left_out.iter().map(|entry| entry.reason)),
        ["it is only read", "it is a system path"]
    );
}

#[test]
fn existing_claims_outlast_an_edit_and_an_unknown_image() {
    let mut case = Case::web("volumes: ['./data/in:/a:ro']").replicated();
    case.cluster()
        .claims
        .insert(BIND_CLAIM.into(), "/srv/app/data".into());
    case.cluster()
        .claims
        .insert(ANONYMOUS_CLAIM.into(), "/cache".into());
    assert_eq!(
        claims(&case.plan()),
        [(BIND_CLAIM, true), (ANONYMOUS_CLAIM, true)]
    );
}

#[test]
fn a_pin_spreads_through_shared_volumes() {
    let text = "services:
  radio: {image: a, devices: [/dev/ttyUSB0], volumes: ['logs:/a']}
  viewer: {image: a, volumes_from: ['radio:ro']}
  db: {image: a, volumes: ['./data:/a', './db.conf:/b:ro', '/etc/localtime:/etc/localtime:ro']}
volumes: {logs: {}}";
    let plan = Case::new(text)
        .file("/srv/app/db.conf", "a")
        .replicated()
        .plan();
    assert_eq!(claims(&plan), [(BIND_CLAIM, true), ("logs", false)]);
    assert_eq!(
        workload(&plan, "viewer").pins,
        ["shares a volume with radio, which is pinned"]
    );
    assert!(workload(&plan, "db").pins.is_empty());
}

#[test]
fn a_directory_that_is_also_read_on_the_host_is_not_replicated() {
    let text = "services: {db: {image: a, volumes: ['./data:/a']}, backup: {image: a, volumes: ['.:/a:ro']}}";
    assert_eq!(
        claims(&Case::new(text).replicated().plan()),
        [(BIND_CLAIM, false)]
    );
}

#[test]
fn two_volumes_never_share_a_claim() {
    Case::new("services: {web: {image: a, volumes: ['db:/a', 'old:/b']}}\nvolumes: {db: {}, old: {name: db}}").assert_refused("belongs to another volume");
}

#[test]
fn an_unreadable_secret_is_not_empty() {
    let case =
        Case::new("services: {web: {image: a, secrets: [key]}}\nsecrets: {key: {file: key.txt}}");
    case.assert_refused("must be a readable file");
    let plan = case.file("/srv/app/key.txt", "a").plan();
    assert_eq!(
        container(&plan, "web")["volumeMounts"][0]["mountPath"],
        "/run/secrets/key"
    );
}

#[test]
fn a_file_that_the_app_writes_is_a_volume_that_stays_at_home() {
    let mut case = Case::web("volumes: ['./app.db:/app.db', './motd:/motd:ro']")
        .file("/srv/app/app.db", "")
        .file("/srv/app/motd", "")
        .replicated();
    case.facts.data_files = case.facts.paths.keys().cloned().collect();
    let plan = case.plan();
    let [claim] = &plan.claims[..] else {
        panic!("{:?}", claims(&plan));
    };
    assert_eq!(claim.file(), Some(&"/srv/app/app.db".into()));
    assert!(!claim.replicate);
    let expected = json!({"name": claim.name, "mountPath": "/app.db"});
    assert_eq!(container(&plan, "web")["volumeMounts"][0], expected);
}
