//! Claims that Pods share, and `sampan volume convert` from volumes of other kinds, on a node of their own.
//!
//! The CSI driver is that of `plugins`, and a script stands in for `mount.nfs`. Both bind a directory.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::{Command, Stdio};

use serde_json::{Value, json};
use tokio::runtime::Runtime;

use super::scene::{FOREVER, Scene, main_container};
use super::{Node, Scenario};
use crate::node::plugins::csi_driver;
use crate::storage::volumes::{describe_odd_files, make_odd_files, sampan};
use crate::support::scenarios::{Batch, catch, scenarios};
use crate::support::{attempt, eventually, run};

scenarios! {
    run with run_scenarios;

    const SCENARIOS: [Scenario] = [
        csi => a_csi_volume_is_converted,
        nfs => a_killed_conversion_of_an_nfs_volume_is_continued,
        failure => a_failed_conversion_changes_nothing,
        shared => a_class_opts_in_to_shared_claims,
        terms => a_local_volume_is_mounted_on_its_own_terms,
    ];
}

fn run_scenarios(batch: &Batch) {
    let node = Node::start("claims", &[]);
    batch.run(SCENARIOS, SCENARIOS.len(), |name, scenario| {
        let scene = Scene::new(&node, name);
        match catch(|| scenario(&scene)) {
            Ok(()) => Ok(format!("{} checks", scene.checks())),
            Err(failure) => Err(format!("{failure}\n{}", scene.diagnostics())),
        }
    });
    batch.finish();
}

/// The spec of a Pod that has the claim `data` at `/v`.
fn pod_spec() -> String {
    let main = main_container(FOREVER, ", volumeMounts: [{name: v, mountPath: /v}]");
    format!("volumes: [{{name: v, persistentVolumeClaim: {{claimName: data}}}}], {main}")
}

fn claim(spec: &str) -> String {
    format!(
        "{{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {{name: data}}, spec: {{{spec}, resources: {{requests: {{storage: 1Gi}}}}}}}}"
    )
}

/// Binds the claim `data` to a new PersistentVolume. `common` is for the specs of both.
fn bind(scene: &Scene<'_>, name: &str, common: &str, storage: &str) {
    scene.apply(&format!(
        "{{apiVersion: v1, kind: PersistentVolume, metadata: {{name: {name}}}, spec: {{{common}, capacity: {{storage: 1Gi}}, {storage}}}}}\n---\n{}",
        claim(&format!("{common}, volumeName: {name}"))
    ));
}

fn deploy(scene: &Scene<'_>) {
    scene.apply(&format!(
        "{{apiVersion: apps/v1, kind: Deployment, metadata: {{name: app}}, spec: {{selector: {{matchLabels: {{app: app}}}}, \
         template: {{metadata: {{labels: {{app: app}}}}, spec: {{{}}}}}}}}}",
        pod_spec()
    ));
}

fn in_app(scene: &Scene<'_>, line: &str) -> String {
    eventually(line, || scene.try_exec("deployment/app", line))
}

fn convert(scene: &Scene<'_>) -> Command {
    let arguments = format!(
        "volume convert data -n {} --to local-path --yes -o json",
        scene.namespace()
    );
    sampan(&scene.node.server, &arguments)
}

fn volume(scene: &Scene<'_>, name: &str) -> Value {
    let path = format!("/api/v1/persistentvolumes/{name}");
    scene.node.server.get_json(&path).unwrap()
}

/// Checks that `storage` has no PersistentVolume but this one.
fn only_volume_with(scene: &Scene<'_>, storage: &str, name: &str) {
    let all = scene
        .node
        .server
        .get_json("/api/v1/persistentvolumes")
        .unwrap();
    let all = all["items"].as_array().unwrap().iter();
    let found = all.filter(|volume| volume["spec"][storage].is_object());
    let names = Vec::from_iter(found.filter_map(|volume| volume["metadata"]["name"].as_str()));
    scene.is(storage, &names.join(" "), name);
}

/// Does what an external attacher would, which needs the CSI PersistentVolume also for a detachment.
fn play_attacher(scene: &Scene<'_>) {
    let all = scene
        .node
        .server
        .get_json("/apis/storage.k8s.io/v1/volumeattachments");
    for attachment in all.unwrap()["items"].as_array().unwrap() {
        let name = attachment["metadata"]["name"].as_str().unwrap();
        let patch = |options: &str, patch: Value| {
            scene.kubectl(&format!(
                "patch volumeattachment {name} {options} --type=merge -p {patch}"
            ))
        };
        let source = attachment["spec"]["source"]["persistentVolumeName"].as_str();
        if attachment["metadata"]["deletionTimestamp"].is_string() {
            assert!(volume(scene, source.unwrap())["spec"]["csi"].is_object());
            patch("", json!({"metadata": {"finalizers": null}}));
        } else if attachment["status"]["attached"] != true {
            patch(
                "",
                json!({"metadata": {"finalizers": ["disk.test/attacher"]}}),
            );
            patch(
                "--subresource=status",
                json!({"status": {"attached": true}}),
            );
        }
    }
}

fn with_attacher<T: Send>(scene: &Scene<'_>, work: impl FnOnce() -> T + Send) -> T {
    std::thread::scope(|scope| {
        let thread = scope.spawn(work);
        eventually("the work ends", || {
            play_attacher(scene);
            thread.is_finished().then_some(()).ok_or_else(String::new)
        });
        thread.join().unwrap()
    })
}

fn a_csi_volume_is_converted(scene: &Scene<'_>) {
    let runtime = Runtime::new().unwrap();
    let disks = scene.node.scratch.path().join("disks");
    let original = disks.join("vol");
    fs::create_dir_all(&original).unwrap();
    make_odd_files(&original);
    csi_driver(&runtime, &scene.node.server.data_dir.join("agent"), disks);
    bind(
        scene,
        "pvc-1",
        "storageClassName: longhorn, accessModes: [ReadWriteOnce]",
        "persistentVolumeReclaimPolicy: Delete, mountOptions: [noatime], csi: {driver: disk.test, volumeHandle: vol}",
    );
    deploy(scene);
    eventually("the app writes", || {
        play_attacher(scene);
        scene.try_exec("deployment/app", "echo before >/v/note")
    });
    let identity = "{.metadata.uid} {.spec}";
    let claim = scene.field("pvc/data", identity);

    let mut command = convert(scene);
    let placed: Value =
        serde_json::from_str(&with_attacher(scene, move || run(&mut command))).unwrap();
    assert_eq!(placed[0]["replaced"], "persistentvolume/pvc-1-original");
    let copy = Path::new(placed[0]["path"].as_str().unwrap());
    scene.is(
        "the files",
        &describe_odd_files(copy),
        &describe_odd_files(&original),
    );
    scene.is("the claim", &scene.field("pvc/data", identity), &claim);
    scene.is(
        "the app's file",
        &in_app(scene, "cat /v/note; echo after >/v/note"),
        "before",
    );
    scene.is(
        "the copy",
        &fs::read_to_string(copy.join("note")).unwrap(),
        "after",
    );
    scene.is(
        "the original",
        &fs::read_to_string(original.join("note")).unwrap(),
        "before",
    );

    only_volume_with(scene, "csi", "pvc-1-original");
    let policy = |name| volume(scene, name)["spec"]["persistentVolumeReclaimPolicy"].take();
    assert_eq!(
        [policy("pvc-1"), policy("pvc-1-original")],
        ["Delete", "Retain"]
    );
    scene.is(
        "attachments",
        &scene.field("volumeattachments", "{.items}"),
        "[]",
    );
}

fn a_killed_conversion_of_an_nfs_volume_is_continued(scene: &Scene<'_>) {
    let export = scene.node.scratch.path().join("export");
    let helper = scene.node.server.data_dir.join("agent/bin/mount.nfs");
    fs::create_dir_all(&export).unwrap();
    fs::create_dir_all(helper.parent().unwrap()).unwrap();
    let script = r#"#!/bin/sh
[ ! -e "${1#*:}.down" ] || { echo "mount.nfs: access denied" >&2; exit 32; }
exec mount --bind -o "$4" "${1#*:}" "$2"
"#;
    fs::write(&helper, script).unwrap();
    fs::set_permissions(&helper, fs::Permissions::from_mode(0o755)).unwrap();
    bind(
        scene,
        "nas",
        "storageClassName: '', accessModes: [ReadWriteMany]",
        &format!("nfs: {{server: nas.test, path: '{}'}}", export.display()),
    );
    deploy(scene);
    in_app(scene, "echo kept >/v/note");

    let down = export.with_extension("down");
    let log = export.with_extension("log");
    fs::write(&down, "").unwrap();
    let mut command = convert(scene);
    command
        .stdout(Stdio::null())
        .stderr(fs::File::create(&log).unwrap());
    let mut child = command.spawn().unwrap();
    scene.until("the command shows why it waits", || {
        let text = fs::read_to_string(&log).unwrap();
        text.contains("access denied").then_some(()).ok_or(text)
    });
    child.kill().unwrap();
    child.wait().unwrap();

    fs::remove_file(down).unwrap();
    run(&mut convert(scene));
    scene.is(
        "the app's file",
        &in_app(scene, "cat /v/note; rm /v/note"),
        "kept",
    );
    scene.truth("the original is kept", export.join("note").exists());
    only_volume_with(scene, "nfs", "nas-original");
    let reserved = claim("storageClassName: '', accessModes: [ReadWriteMany]");
    scene.apply(&reserved.replace("name: data", "name: data-original"));
    scene.until_is("pvc/data-original", "{.spec.volumeName}", "nas-original");

    // The volume is Sampan's now, whatever its name.
    let namespace = scene.namespace();
    scene.kubectl(r#"patch pv nas -p {"spec":{"persistentVolumeReclaimPolicy":"Delete"}}"#);
    scene.kubectl("delete deployment/app pvc/data");
    let trash = run(&mut sampan(
        &scene.node.server,
        &format!("volume trash data -n {namespace} -o json"),
    ));
    scene.has("the trash", &trash, "pvc-nas_s-nfs_data");
    run(&mut sampan(
        &scene.node.server,
        &format!("volume restore data -n {namespace} --yes"),
    ));
    scene.until_is("pvc/data", "{.status.phase}", "Bound");
}

fn a_failed_conversion_changes_nothing(scene: &Scene<'_>) {
    let storage = scene.node.server.data_dir.join("storage");
    fs::create_dir_all(&storage).unwrap();
    bind(
        scene,
        "all",
        "storageClassName: '', accessModes: [ReadWriteOnce]",
        &format!("hostPath: {{path: '{}'}}", storage.display()),
    );
    scene.pod("bare", &pod_spec());
    scene.ready("pod/bare");
    let before = volume(scene, "all");

    let error = attempt(&mut convert(scene)).unwrap_err();
    scene.has(
        "the error",
        &error,
        "contains the directory of its own copy",
    );
    scene.has("the error", &error, "the Pods start again");
    scene.ready("pod/bare");
    let after = volume(scene, "all");
    assert_eq!(after["spec"], before["spec"]);
    assert_eq!(after["metadata"]["uid"], before["metadata"]["uid"]);
    only_volume_with(scene, "hostPath", "all");
}

fn a_class_opts_in_to_shared_claims(scene: &Scene<'_>) {
    scene.apply(&claim("accessModes: [ReadWriteMany]"));
    for name in ["writer", "reader"] {
        scene.pod(name, &pod_spec());
    }
    let annotation = "sampan.io/read-write-many=true";
    scene.event("data", "ProvisioningFailed", annotation);

    scene.kubectl(&format!("annotate storageclass local-path {annotation}"));
    scene.event(
        "data",
        "SharedOnOneNode",
        "all Pods of this claim run there",
    );
    scene.ready("pod/writer");
    scene.ready("pod/reader");
    scene.exec("writer", "echo shared >/v/note");
    scene.is(
        "the other Pod's file",
        &scene.exec("reader", "cat /v/note"),
        "shared",
    );
}

fn a_local_volume_is_mounted_on_its_own_terms(scene: &Scene<'_>) {
    let directory = scene.node.scratch.path().join("photos");
    fs::create_dir_all(&directory).unwrap();
    let affinity =
        "{required: {nodeSelectorTerms: [{matchExpressions: [{key: photos, operator: Exists}]}]}}";
    bind(
        scene,
        "photos",
        "storageClassName: '', accessModes: [ReadWriteOnce]",
        &format!(
            "local: {{path: '{}'}}, mountOptions: [ro, noatime], nodeAffinity: {affinity}",
            directory.display()
        ),
    );
    scene.kubectl("annotate pv photos pv.beta.kubernetes.io/gid=4321");
    scene.pod("app", &format!("nodeName: 'n', {}", pod_spec()));
    scene.event("app", "FailedMount", "excludes this node");

    scene.kubectl("label node n photos=here");
    scene.ready("pod/app");
    scene.event("app", "MountOptionIgnored", "no effect: noatime");
    scene.answers(
        "app",
        &[
            ("touch /v/new 2>/dev/null || echo read-only", "read-only"),
            ("id -G | grep -ow 4321", "4321"),
        ],
    );
}
