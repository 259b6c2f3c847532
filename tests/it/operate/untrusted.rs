//! Whatever the editor of one namespace writes into their objects stays text in all that the owner reads.
//!
//! The fields come from the server's schemas. A pass fills one part of them with odd values, and runs every reader. CI makes the
//! pass that the seed chooses; the long form gives every field every form of value.

mod commands;
mod editor;
mod fields;
mod findings;
mod owner;
mod scenes;
mod shell;
mod values;

use std::collections::BTreeSet;
use std::path::Path;

use self::commands::{OWN_APPS, READERS, SLOW_READERS};
use self::editor::Editor;
use self::findings::{Fault, Findings};
use self::owner::Owner;
use self::values::{FORMS, MARK, Markers, markers_in};
use crate::network::addons::gateway;
use crate::network::addons::lan::Lan;
use crate::support::ntfy::Ntfy;
use crate::support::process::{Sampan, token_file};
use crate::support::{eventually, in_time, load, long, run, seed_or};

const PARTS: usize = 8;
const TOPIC: &str = "phone";
const NOTIFIER: &str = "the notifier";

/// A Compose project, whose editor has the role `edit`, and the routes, which it does not cover.
const NAMESPACE: &str = "
{apiVersion: v1, kind: Namespace, metadata: {name: NS,
  labels: {pod-security.kubernetes.io/enforce: baseline, compose.sampan.io/project: NS}}}
---
{apiVersion: rbac.authorization.k8s.io/v1, kind: Role, metadata: {name: routes, namespace: NS},
  rules: [{apiGroups: [traefik.io, gateway.networking.k8s.io], resources: ['*'], verbs: [create]}]}
---
{apiVersion: rbac.authorization.k8s.io/v1, kind: RoleBinding, metadata: {name: routes, namespace: NS},
  roleRef: {kind: Role, name: routes}, subjects: [{kind: User, name: alice}]}
---
{apiVersion: rbac.authorization.k8s.io/v1, kind: RoleBinding, metadata: {name: edit, namespace: NS},
  roleRef: {kind: ClusterRole, name: edit}, subjects: [{kind: User, name: alice}]}
";

/// Fields that `why` quotes once the scenes have failed.
const AWAITED: [&str; 3] = [
    "deployment/photos.spec.template.spec.containers[].env[].value",
    "deployment/wiki.spec.template.spec.containers[].image",
    "job/command.spec.template.spec.containers[].command[]",
];
/// If one of these shows no marker, the checks have had nothing to find.
const MUST_SHOW: [&str; 11] = [
    "status",
    "why",
    "why -o json",
    "app list -o json",
    "app restore blog -n NS",
    "volume list",
    "compose -p NS ps --all",
    "dashboard overview",
    "dashboard why",
    "dashboard events",
    NOTIFIER,
];

struct Pass {
    namespace: String,
    seed: u64,
    part: usize,
    /// The position in [`FORMS`] at which the values begin.
    form: usize,
}

#[test]
fn an_editors_text_forges_no_line_and_changes_no_command() {
    let lan = Lan::new("untr", 2).with_image();
    let ntfy = Ntfy::start(lan.client());
    let tokens = token_file(lan.scratch.path());
    let tokens = format!("--kube-apiserver-arg=token-auth-file={}", tokens.display());
    let server = lan.server(0, &[&tokens]);
    server.apply(&gateway::definitions());
    let network = lan.machines[0].path();
    // Only this thread and its commands move to the server's network.
    std::thread::scope(|scope| {
        scope.spawn(|| {
            load::enter(Path::new(&network));
            sweep(&server, &ntfy);
        });
    });
}

fn sweep(server: &Sampan, ntfy: &Ntfy<'_>) {
    let owner = Owner::set_up(server, &ntfy.url(TOPIC));
    let before = owner.own_apps();
    let (mut editor, mut findings) = (Editor::connect(server), Findings::default());

    let passes = if long() { PARTS * FORMS.len() } else { 1 };
    for number in in_time(0..passes) {
        let pass = Pass {
            namespace: format!("guest{number}"),
            seed: seed_or(1),
            part: number / FORMS.len(),
            form: number % FORMS.len(),
        };
        let namespace = &pass.namespace;
        server.apply(&NAMESPACE.replace("NS", namespace));
        let scenes = scenes::all(namespace);
        for scene in &scenes {
            editor.create(scene, &pass);
        }
        wait_for_faults(&owner, namespace, &editor.markers);

        for ((reader, before), now) in OWN_APPS.iter().zip(&before).zip(owner.own_apps()) {
            if now != *before {
                findings.add(
                    Fault::OtherAppChanged,
                    reader,
                    &format!("{before} => {now}"),
                );
            }
        }
        let namesakes = owner.says("why photos --timeout=60s");
        let own = namesakes.rsplit("\nphotos, in namespace ").next().unwrap();
        if !own.starts_with("photos:") || !own.contains("photos is running") {
            findings.add(Fault::OtherAppChanged, "why photos", own);
        }
        let objects = scenes.iter().filter(|scene| scene.kind() != "Event");
        let objects = Vec::from_iter(objects.map(scenes::Scene::title));
        owner.read_dashboard(namespace, &objects, &mut findings);
        // A problem is announced after a minute, so only the first pass of each form waits for that.
        if number < FORMS.len() {
            wait_for_messages(ntfy, namespace);
        }
        for reader in SLOW_READERS.iter().filter(|_| long()).chain(READERS) {
            owner.read(reader, namespace, &mut findings);
        }
        run(&mut server.kubectl(&format!("delete namespace {namespace} --wait=false")));
    }

    for message in ntfy.messages(TOPIC) {
        for part in ["title", "message"] {
            let text = message[part].as_str().unwrap_or_default();
            findings.check_text(NOTIFIER, text);
            // The owner's app of this name works all along.
            if let Some(line) = text.lines().find(|line| line.starts_with("photos is ")) {
                findings.add(Fault::OtherAppChanged, NOTIFIER, line);
            }
        }
    }
    conclude(&findings, &editor);
}

fn wait_for_faults(owner: &Owner<'_>, namespace: &str, markers: &Markers) {
    eventually("the scenes have failed", || {
        let text = owner.says(&format!("why -n {namespace}"));
        let shown = BTreeSet::from_iter(markers_in(&text).map(|number| markers.field(number)));
        let missing = AWAITED.iter().find(|field| !shown.contains(*field));
        missing.map_or(Ok(()), |field| Err(format!("{field} is not in: {text}")))
    });
}

/// The editor's problems must not keep the owner's from being announced.
fn wait_for_messages(ntfy: &Ntfy<'_>, namespace: &str) {
    eventually("the problems of both are announced", || {
        let texts = Vec::from_iter(ntfy.messages(TOPIC).iter().map(ToString::to_string));
        let is_editors =
            |text: &String| text.contains(MARK) && text.contains(&format!("-n {namespace}"));
        let is_owners = |text: &String| text.contains("deployment/wiki -n default");
        let has_both = texts.iter().any(is_editors) && texts.iter().any(is_owners);
        has_both.then_some(()).ok_or_else(|| texts.concat())
    });
}

fn conclude(findings: &Findings, editor: &Editor) {
    let shown = BTreeSet::from_iter(findings.shown.values().flatten());
    println!(
        "{} fields were filled, {} shown, and {} in commands",
        editor.filled.len(),
        shown.len(),
        findings.offered.len()
    );
    for (reader, numbers) in findings
        .shown
        .iter()
        .filter(|(_, numbers)| !numbers.is_empty())
    {
        println!("`{reader}` has shown {}", numbers.len());
    }
    let report = findings.report(&editor.markers);
    assert!(report.is_empty(), "{report}");
    for reader in MUST_SHOW {
        let shown = findings.shown.get(reader);
        assert!(
            shown.is_some_and(|shown| !shown.is_empty()),
            "`{reader}` has shown no marker"
        );
    }
    assert!(!findings.offered.is_empty(), "no command had a marker");
}
