//! Volumes that a program of the host mounts. No NFS server runs here: a stand-in for `mount.nfs` binds a directory.

use std::os::unix::fs::PermissionsExt;
use std::process::Command;

use super::scene::{FOREVER, Scene, main_container};
use crate::support::run;

const MOUNT: &str = ", volumeMounts: [{name: v, mountPath: /v}]";

/// A PersistentVolume with this spec, and a claim of the same name for it.
pub(super) fn bound_claim(scene: &Scene<'_>, name: &str, mode: &str, spec: &str) -> String {
    let common = format!("storageClassName: '', accessModes: [ReadWriteOnce], volumeMode: {mode}");
    scene.apply(&format!(
        "{{apiVersion: v1, kind: PersistentVolume, metadata: {{name: {name}}}, spec: {{{common}, capacity: {{storage: 8Mi}}, {spec}}}}}\n---\n\
         {{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {{name: {name}}}, spec: {{{common}, volumeName: {name}, \
         resources: {{requests: {{storage: 8Mi}}}}}}}}"
    ));
    format!("volumes: [{{name: v, persistentVolumeClaim: {{claimName: {name}}}}}]")
}

pub(super) fn nfs(scene: &Scene<'_>) {
    let export = scene.node.scratch.path().join("export");
    let helper = scene.node.server.data_dir.join("agent/bin/mount.nfs");
    std::fs::create_dir_all(&export).unwrap();
    std::fs::create_dir_all(helper.parent().unwrap()).unwrap();
    let script = r#"#!/bin/sh
case $1 in
hung.test:*) touch "${1#*:}/hung"; exec sleep 100 ;;
nas.test:*) echo "$4" >>"${1#*:}/options"; exec mount --bind "${1#*:}" "$2" ;;
*) echo "mount.nfs: access denied" >&2; exit 32 ;;
esac
"#;
    std::fs::write(&helper, script).unwrap();
    std::fs::set_permissions(&helper, PermissionsExt::from_mode(0o755)).unwrap();
    let source = |server: &str| format!("nfs: {{server: {server}, path: '{}'}}", export.display());
    let main = main_container(FOREVER, MOUNT);
    for name in ["hung", "denied"] {
        scene.pod(
            name,
            &format!(
                "volumes: [{{name: v, {}}}], {main}",
                source(&format!("{name}.test"))
            ),
        );
    }
    scene.until("a mount hangs", || {
        std::fs::metadata(export.join("hung"))
            .map(drop)
            .map_err(|e| e.to_string())
    });
    let claim = bound_claim(
        scene,
        "nas",
        "Filesystem",
        &format!("mountOptions: [nfsvers=4.1, soft], {}", source("nas.test")),
    );
    scene.pod("writer", &format!("{claim}, {main}"));
    scene.ready("pod/writer");
    scene.is(
        "options",
        &scene.exec("writer", "echo kept >/v/data; cat /v/options"),
        "nfsvers=4.1,soft",
    );
    let metrics = scene.kubectl("get --raw /api/v1/nodes/n/proxy/metrics");
    scene.has(
        "volume metrics",
        &metrics,
        r#"kubelet_volume_stats_used_bytes{namespace="s-nfs",persistentvolumeclaim="nas"}"#,
    );
    scene.event("denied", "FailedMount", "mount.nfs: access denied");
    scene.kubectl("delete pods --all --timeout=90s");
    scene.is(
        "data after the Pod",
        &std::fs::read_to_string(export.join("data")).unwrap(),
        "kept",
    );
}

/// Detached with the test.
struct LoopDevice(String);

impl Drop for LoopDevice {
    fn drop(&mut self) {
        let _detached = Command::new("losetup").args(["-d", &self.0]).status();
    }
}

pub(super) fn block_device(scene: &Scene<'_>) {
    let file = scene.node.scratch.path().join("disk.img");
    std::fs::File::create(&file)
        .unwrap()
        .set_len(16 << 20)
        .unwrap();
    let device = LoopDevice(
        run(Command::new("losetup")
            .args(["--find", "--show"])
            .arg(&file))
        .trim()
        .to_owned(),
    );
    let local = format!(
        "local: {{path: {}}}, nodeAffinity: {{required: {{nodeSelectorTerms: [{{matchExpressions: [{{key: kubernetes.io/os, operator: Exists}}]}}]}}}}",
        device.0
    );
    let raw = bound_claim(scene, "raw", "Block", &local);
    let formatted = bound_claim(scene, "formatted", "Filesystem", &local);
    for (name, volume, script, extra) in [
        (
            "raw",
            &raw,
            "test -b /v && head -c 1 /v",
            ", volumeDevices: [{name: v, devicePath: /v}]",
        ),
        ("blank", &formatted, "echo kept >/v/data", MOUNT),
        ("used", &formatted, "grep kept /v/data", MOUNT),
    ] {
        scene.pod(
            name,
            &format!(
                "restartPolicy: Never, {volume}, {}",
                main_container(script, extra)
            ),
        );
        scene.phase(name, "Succeeded");
    }

    let main = main_container(FOREVER, MOUNT);
    let read_only = formatted.replace("claimName:", "readOnly: true, claimName:");
    for (name, volume) in [("writer", &formatted), ("reader", &read_only)] {
        scene.pod(name, &format!("{volume}, {main}"));
        scene.ready(&format!("pod/{name}"));
    }
    let seen = scene.exec("reader", "touch /v/data 2>/dev/null || cat /v/data");
    scene.is("a reader beside a writer", &seen, "kept");
}
