//! `sampan inspect` and `sampan certificate check`.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;

use crate::storage::backup::sampan;
use crate::support::machine::{Machine, fails};
use crate::support::process::ControlPlane;
use crate::support::run;

/// Every `canary` must stay out of the bundle.
const OBJECTS: &str = r#"
{apiVersion: v1, kind: Secret, metadata: {name: db}, stringData: {password: 'canary"1', file: "x\ncanary-in-a-second-line"}}
---
{apiVersion: v1, kind: ConfigMap, metadata: {name: settings}, data: {password: canary-configmap}}
---
{apiVersion: v1, kind: Event, metadata: {name: e}, involvedObject: {kind: Pod, name: p, namespace: default},
 message: 'login with canary"1 or canary-in-a-second-line failed'}
---
{apiVersion: v1, kind: Event, metadata: {name: probe}, involvedObject: {kind: Pod, name: p, namespace: default}, reason: Unhealthy,
 message: 'Readiness probe failed: command timed out: redis-cli -a canary-probe ping'}
---
{apiVersion: apps/v1, kind: Deployment, metadata: {name: visible-name, annotations: {a: canary-annotation}}, spec: {
  selector: {matchLabels: {a: b}}, template: {metadata: {labels: {a: b}}, spec: {containers: [
    {name: c, image: visible-image, args: [canary-argument], env: [{name: PASSWORD, value: canary-variable}]}]}}}}
"#;

#[test]
fn a_bundle_holds_no_secret_key_or_token() {
    let machine = Machine::new("inspect");
    let (data, kubeconfig) = (&machine.data_dir, "/etc/sampan/sampan.yaml");
    let option = format!("--data-dir={data}");
    run(&mut machine.install(&["server", "--disable-agent", &option, "--token=canary-token"]));
    machine.shell(&format!("cat >/var/lib/objects.yaml <<'END'{OBJECTS}END"));
    run(&mut machine.kubectl(kubeconfig, "apply -f /var/lib/objects.yaml"));
    for (command, file, why) in [
        ("backup", "/var/lib/objects.yaml", "is no archive"),
        ("inspect", "/var/lib/typo/x", "no directory"),
    ] {
        let refusal =
            crate::support::machine::fails(&mut machine.sampan(&[command, "--output", file]));
        assert!(refusal.contains(why), "{refusal}");
    }
    let bootstrap = run(&mut machine.sampan(&["token", "create"]));
    let bootstrap = bootstrap.trim().rsplit('.').next().unwrap();
    let encoded = STANDARD.encode("canary\"1");
    machine.shell(&format!(
        "echo 'leaked: canary-token {bootstrap} {encoded}' >>/var/log/sampan.log"
    ));
    let keys = machine.shell(&format!(
        "cat {data}/server/tls/*.key | grep -v -e ----- | grep '.\\{{20\\}}'; cut -d' ' -f2 {data}/server/cred/encryption-keys"
    ));
    assert!(keys.lines().count() > 10, "{keys}");

    for (state, expected) in [("running", "server: ready"), ("stopped", "does not run")] {
        run(&mut machine.sampan(&["inspect", "-o", "/var/lib/bundle"]));
        assert_eq!(machine.shell("stat -c %a /var/lib/bundle"), "600\n");
        let bundle = machine.shell("tar xzOf /var/lib/bundle");
        let secrets = ["canary", "PRIVATE KEY", bootstrap, &encoded];
        for secret in secrets.into_iter().chain(keys.lines()) {
            let found = bundle.lines().find(|line| line.contains(secret));
            assert_eq!(found, None, "{state}: {secret}");
        }
        for wanted in [
            expected,
            "visible-name",
            "visible-image",
            "login with [redacted] or [redacted] failed",
            "leaked: [redacted] [redacted] [redacted]",
            "2 core/secrets",
            "server/tls/server-ca.crt",
        ] {
            assert!(bundle.contains(wanted), "{state}: {wanted}");
        }
        machine.shell(&format!(
            "kill $(cat /run/sampan.pid); flock {data}/lock true"
        ));
    }
}

#[test]
fn certificates_are_listed_and_an_expired_one_fails_the_check() {
    let plane = ControlPlane::start(&[]);
    let tls = plane.sampan.data_dir.join("server/tls");
    let listed = run(&mut sampan(&plane.sampan, "certificate check"));
    let files = std::fs::read_dir(&tls).unwrap().flatten();
    let files = files.map(|entry| entry.file_name().into_string().unwrap());
    for file in files.filter(|file| file.ends_with(".crt")) {
        let line = listed.lines().find(|line| line.contains(&file)).unwrap();
        assert!(line.contains(" days ") && line.ends_with(" ok"), "{line}");
    }
    let long_ago = std::time::UNIX_EPOCH + std::time::Duration::from_secs(86_400 * 365);
    sampan_pki::Authority::ensure(&tls, "old-ca", "old", long_ago).unwrap();
    let checked = crate::support::output(&mut sampan(&plane.sampan, "certificate check"));
    let listed = String::from_utf8(checked.stdout).unwrap();
    let line = listed.lines().find(|line| line.contains("old-ca")).unwrap();
    assert!(
        line.ends_with(" expired") && !checked.status.success(),
        "{line}"
    );
    std::fs::write(tls.join("old-ca.crt"), "damaged").unwrap();
    let said = fails(&mut sampan(&plane.sampan, "certificate check"));
    assert!(said.contains("old-ca.crt: "), "{said}");
}
