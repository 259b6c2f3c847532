//! A CSI driver and a device plugin of our own on one node, across a kill of that node.

mod dra;
mod grpc;

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Arc, Mutex};

use grpc::{field, get, text};
use tokio::runtime::Runtime;

use crate::node::kubelet::{IMAGE, Node};
use crate::support::{attempt, eventually, run};

type Calls = Arc<Mutex<Vec<String>>>;

/// Its volumes are directories below `data`, which it binds. It does not unmount one that has the file `stuck`.
/// The file `slow` in a volume makes its staging wait: the driver renames it to `staging`, and goes on once that is removed.
pub(crate) fn csi_driver(runtime: &Runtime, root: &Path, data: PathBuf) -> Calls {
    let (calls, endpoint) = (Calls::default(), root.join("plugins/csi.sock"));
    let noted = Arc::clone(&calls);
    grpc::serve(runtime, &endpoint, move |method, request| {
        let bind = |from: &Path, to: &str| {
            [from, to.as_ref()]
                .iter()
                .for_each(|path| std::fs::create_dir_all(path).unwrap());
            if attempt(Command::new("mountpoint").arg(to)).is_err() {
                run(Command::new("mount").arg("--bind").arg(from).arg(to));
            }
        };
        let (method, id) = (
            method.strip_prefix("/csi.v1.Node/Node").unwrap(),
            text(request, 1),
        );
        let note = match method {
            "GetInfo" => {
                return [
                    field(1, "id-1"),
                    field(
                        3,
                        field(1, [field(1, "disk.test/rack"), field(2, "r1")].concat()),
                    ),
                ]
                .concat();
            }
            // STAGE_UNSTAGE_VOLUME and EXPAND_VOLUME.
            "GetCapabilities" => return [1, 3].map(|kind| field(1, field(1, [8, kind]))).concat(),
            "StageVolume" => {
                let staging = data.join(id).join("staging");
                if std::fs::rename(data.join(id).join("slow"), &staging).is_ok() {
                    tokio::task::block_in_place(|| {
                        eventually("the staging may end", || {
                            (!staging.exists()).then_some(()).ok_or_else(String::new)
                        });
                    });
                }
                bind(&data.join(id), text(request, 3));
                format!(
                    " lun={} key={}",
                    text(get(request, 2), 2),
                    text(get(request, 5), 2)
                )
            }
            "PublishVolume" => {
                let source = Some(text(request, 3)).filter(|staged| !staged.is_empty());
                bind(
                    &source.map_or(data.join(id), PathBuf::from),
                    text(request, 4),
                );
                // The first of the secrets.
                if text(get(request, 7), 1) == "csi.storage.k8s.io/serviceAccount.tokens" {
                    std::fs::write(data.join(id).join("tokens"), get(get(request, 7), 2)).unwrap();
                }
                String::new()
            }
            "UnpublishVolume" | "UnstageVolume" => {
                let is_busy = method == "UnstageVolume" && data.join(id).join("busy").exists();
                if !is_busy && !data.join(id).join("stuck").exists() {
                    let _was_mounted = attempt(Command::new("umount").arg(text(request, 2)));
                }
                String::new()
            }
            _ => String::new(),
        };
        noted
            .lock()
            .unwrap()
            .push(format!("{method} {}{note}", &id[..3]));
        Vec::new()
    });
    let endpoint = endpoint.display().to_string();
    grpc::serve(
        runtime,
        &root.join("plugins_registry/disk.sock"),
        move |method, _| match method {
            "/pluginregistration.Registration/GetInfo" => [
                field(1, "CSIPlugin"),
                field(2, "disk.test"),
                field(3, &endpoint),
                field(4, "1.0.0"),
            ]
            .concat(),
            _ => Vec::new(),
        },
    );
    calls
}

/// Two healthy sticks and a broken one. Each is `/dev/zero` by another name.
fn device_plugin(runtime: &Runtime, root: &Path) {
    grpc::serve(
        runtime,
        &root.join("device-plugins/stick.sock"),
        |method, request| match method {
            "/v1beta1.DevicePlugin/ListAndWatch" => {
                let device = |(id, health)| field(1, [field(1, id), field(2, health)].concat());
                [("a", "Healthy"), ("b", "Unhealthy"), ("c", "Healthy")]
                    .map(device)
                    .concat()
            }
            "/v1beta1.DevicePlugin/Allocate" => {
                let variable = field(
                    1,
                    [field(1, "STICK"), field(2, get(get(request, 1), 1))].concat(),
                );
                let device = field(
                    3,
                    [
                        field(1, "/dev/stick"),
                        field(2, "/dev/zero"),
                        field(3, "rw"),
                    ]
                    .concat(),
                );
                field(1, [variable, device].concat())
            }
            _ => Vec::new(),
        },
    );
    let request = [
        field(1, "v1beta1"),
        field(2, "stick.sock"),
        field(3, "usb.test/stick"),
    ]
    .concat();
    let kubelet = root.join("device-plugins/kubelet.sock");
    eventually("the plugin registers", || {
        runtime.block_on(grpc::call(
            &kubelet,
            "/v1beta1.Registration/Register",
            &request,
        ))
    });
}

const STORAGE: &str = "
{apiVersion: storage.k8s.io/v1, kind: CSIDriver, metadata: {name: disk.test}, spec: {fsGroupPolicy: File, volumeLifecycleModes: [Persistent, Ephemeral]}}
---
{apiVersion: v1, kind: Secret, metadata: {name: key}, stringData: {key: open}}
---
{apiVersion: v1, kind: PersistentVolume, metadata: {name: disk}, spec: {accessModes: [ReadWriteOnce], capacity: {storage: 1Gi},
 csi: {driver: disk.test, volumeHandle: vol, nodeStageSecretRef: {namespace: default, name: key}}}}
---
{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: disk}, spec: {storageClassName: '', accessModes: [ReadWriteOnce],
 resources: {requests: {storage: 1Gi}}}}";

fn pod(name: &str, volume: &str) -> String {
    format!(
        "{{apiVersion: v1, kind: Pod, metadata: {{name: {name}}}, spec: {{terminationGracePeriodSeconds: 0, securityContext: {{fsGroup: 77}}, \
         volumes: [{{name: v, {volume}}}], containers: [{{name: main, image: '{IMAGE}', command: [sleep, '999'], \
         resources: {{limits: {{usb.test/stick: 1}}}}, volumeMounts: [{{name: v, mountPath: /v}}]}}]}}}}"
    )
}

const CLAIM: &str = "persistentVolumeClaim: {claimName: disk}";

fn until_is(node: &Node, what: &str, path: &str, wanted: &str) {
    eventually(&format!("{path} of {what} is {wanted:?}"), || {
        let got = attempt(
            &mut node
                .server
                .kubectl(&format!("get {what} -o jsonpath={path}")),
        )?;
        (got == wanted).then_some(()).ok_or(got)
    });
}

/// The `ContainerResources` of a Pod's first container.
fn pod_resources(runtime: &Runtime, root: &Path, pod: &str) -> Vec<u8> {
    let (socket, request) = (
        root.join("pod-resources/kubelet.sock"),
        [field(1, pod), field(2, "default")].concat(),
    );
    let response = runtime.block_on(grpc::call(&socket, "/v1.PodResourcesLister/Get", &request));
    get(get(&response.unwrap(), 1), 3).to_vec()
}

fn in_pod(node: &Node, pod: &str, line: &str) -> String {
    eventually(line, || {
        attempt(
            &mut node
                .server
                .kubectl_args(&["exec", pod, "--", "sh", "-c", line]),
        )
    })
}

#[test]
fn csi_volumes_and_devices_survive_a_kill_of_the_node() {
    let mut node = Node::start("plugins", &[]);
    let runtime = Runtime::new().unwrap();
    let (root, data) = (
        node.server.data_dir.join("agent"),
        node.scratch.path().join("disks"),
    );
    let calls = csi_driver(&runtime, &root, data.clone());
    device_plugin(&runtime, &root);
    until_is(
        &node,
        "csinode/n",
        "{.spec.drivers[0].nodeID},{.spec.drivers[0].topologyKeys[0]}",
        "id-1,disk.test/rack",
    );
    until_is(
        &node,
        "node/n",
        r"{.status.capacity.usb\.test/stick},{.status.allocatable.usb\.test/stick}",
        "3,2",
    );
    until_is(&node, "runtimeclasses", "{..handler}", "crun nvidia");

    node.server.apply(STORAGE);
    node.server.apply(&pod("first", CLAIM));
    until_is(
        &node,
        "node/n",
        "{.status.volumesInUse[0]}",
        "kubernetes.io/csi/disk.test^vol",
    );
    // As the external attacher and resizer would.
    let patch = |node: &Node, what: &str, patch: &str| {
        run(node
            .server
            .kubectl(&format!("patch {what} --type=merge -p"))
            .arg(patch))
    };
    let attachment = eventually("a VolumeAttachment", || {
        attempt(
            &mut node
                .server
                .kubectl("get volumeattachments -o jsonpath={.items[0].metadata.name}"),
        )
    });
    assert_eq!(*calls.lock().unwrap(), [""; 0]);
    patch(
        &node,
        &format!("volumeattachment/{attachment} --subresource=status"),
        r#"{"status": {"attached": true, "attachmentMetadata": {"lun": "7"}}}"#,
    );
    assert_eq!(
        in_pod(
            &node,
            "first",
            "echo kept >/v/data; head -c 1 /dev/stick >/dev/null && echo $STICK $(stat -c %g /v)"
        ),
        "a 77\n"
    );
    patch(
        &node,
        "pv/disk",
        r#"{"spec": {"capacity": {"storage": "2Gi"}}}"#,
    );
    patch(
        &node,
        "pvc/disk --subresource=status",
        r#"{"status": {"conditions": [{"type": "FileSystemResizePending", "status": "True"}]}}"#,
    );

    node.server.kill();
    node.server = Node::launch(&node.scratch, &node.itself, &[]);
    until_is(
        &node,
        "pvc/disk",
        "{.status.capacity.storage}{.status.conditions[*].type}",
        "2GiUnused",
    );
    device_plugin(&runtime, &root);
    node.server.apply(&pod("second", CLAIM));
    assert_eq!(
        in_pod(&node, "second", "echo $STICK $(cat /v/data)"),
        "c kept\n"
    );
    let devices = pod_resources(&runtime, &root, "second");
    let devices = get(&devices, 2);
    assert_eq!(
        [text(devices, 1), text(devices, 2)],
        ["usb.test/stick", "c"]
    );
    run(&mut node
        .server
        .kubectl("delete pod first second --timeout=120s"));
    until_is(&node, "node/n", "{.status.volumesInUse}", "");
    until_is(&node, "volumeattachments", "{.items}", "[]");
    node.server
        .apply(&pod("inline", "csi: {driver: disk.test}"));
    assert_eq!(in_pod(&node, "inline", "ls /v; echo $STICK"), "a\n");
    run(&mut node.server.kubectl("delete pod inline --timeout=120s"));
    eventually("the last volume is unpublished", || {
        let calls = calls.lock().unwrap().join(", ");
        let wanted = "StageVolume vol lun=7 key=open, PublishVolume vol, ExpandVolume vol, StageVolume vol lun=7 key=open, PublishVolume vol, \
                      UnpublishVolume vol, UnpublishVolume vol, UnstageVolume vol, PublishVolume csi, UnpublishVolume csi";
        (calls == wanted).then_some(()).ok_or(calls)
    });
    assert_eq!(
        std::fs::read_to_string(data.join("vol/data")).unwrap(),
        "kept\n"
    );

    a_deletion_waits_for_a_slow_stage(&node, &root, &data.join("vol"), &calls);
    a_stuck_volume_holds_no_other(&node, &root);
    a_failing_unstage_holds_no_pod(&mut node, &root, &data.join("vol"));
}

fn attach_the_volume(node: &Node) {
    let attachment = eventually("a VolumeAttachment", || {
        let name = "get volumeattachments -o jsonpath={.items[0].metadata.name}";
        attempt(&mut node.server.kubectl(name))
    });
    let patch = format!("patch volumeattachment/{attachment} --subresource=status --type=merge -p");
    run(node
        .server
        .kubectl(&patch)
        .arg(r#"{"status": {"attached": true}}"#));
}

fn a_failing_unstage_holds_no_pod(node: &mut Node, root: &Path, volume: &Path) {
    std::fs::write(volume.join("busy"), "").unwrap();
    until_is(node, "volumeattachments", "{.items}", "[]");
    // The second Pod stands for the next one of a StatefulSet.
    for is_first in [true, false] {
        node.server.apply(&pod("db", CLAIM));
        if is_first {
            attach_the_volume(node);
        }
        assert_eq!(in_pod(node, "db", "cat /v/data"), "kept\n");
        run(&mut node.server.kubectl("delete pod db --timeout=120s"));
    }
    let warning = "events --field-selector=involvedObject.kind=Node,reason=FailedUnMount";
    until_is(node, warning, "{.items[0].type}", "Warning");
    let in_use = "kubernetes.io/csi/disk.test^vol";
    until_is(node, "node/n", "{.status.volumesInUse[0]}", in_use);

    node.server.kill();
    std::fs::remove_file(volume.join("busy")).unwrap();
    node.server = Node::launch(&node.scratch, &node.itself, &[]);
    until_is(node, "node/n", "{.status.volumesInUse}", "");
    assert_eq!(mounts_below(&root.join("plugins")), [] as [PathBuf; 0]);
}

fn a_deletion_waits_for_a_slow_stage(node: &Node, root: &Path, volume: &Path, calls: &Calls) {
    calls.lock().unwrap().clear();
    std::fs::write(volume.join("slow"), "").unwrap();
    node.server.apply(&pod("slow", CLAIM));
    attach_the_volume(node);
    let staging = volume.join("staging");
    eventually("the driver stages", || {
        staging.exists().then_some(()).ok_or_else(String::new)
    });

    run(&mut node
        .server
        .kubectl("delete pod slow --grace-period=1 --wait=false"));
    // Time for a teardown that does not wait.
    std::thread::sleep(std::time::Duration::from_secs(2));
    std::fs::remove_file(staging).unwrap();
    until_is(node, "pods", "{.items}", "[]");
    until_is(node, "node/n", "{.status.volumesInUse}", "");
    assert_eq!(
        *calls.lock().unwrap(),
        ["StageVolume vol lun= key=open", "UnstageVolume vol"]
    );
    assert_eq!(mounts_below(&root.join("plugins")), [] as [PathBuf; 0]);
}

/// The mount points below a directory.
fn mounts_below(directory: &Path) -> Vec<PathBuf> {
    let directory = directory.canonicalize().unwrap();
    let mounts = sampan_util::mountinfo::read().unwrap().into_iter();
    let points = mounts.map(|mount| mount.mount_point);
    points
        .filter(|point| point.starts_with(&directory) && *point != directory)
        .collect()
}

fn a_stuck_volume_holds_no_other(node: &Node, root: &Path) {
    node.server.apply(&format!(
        "{{apiVersion: v1, kind: Pod, metadata: {{name: stuck}}, spec: {{terminationGracePeriodSeconds: 1, \
         volumes: [{{name: a, csi: {{driver: disk.test}}}}, {{name: b, csi: {{driver: disk.test}}}}, {{name: c, secret: {{secretName: key}}}}], \
         containers: [{{name: main, image: '{IMAGE}', command: [sleep, '999'], \
         volumeMounts: [{{name: a, mountPath: /a}}, {{name: b, mountPath: /b}}, {{name: c, mountPath: /c}}]}}]}}}}"
    ));
    in_pod(node, "stuck", "touch /a/stuck");
    let uid = run(&mut node
        .server
        .kubectl("get pod stuck -o jsonpath={.metadata.uid}"));
    run(&mut node.server.kubectl("delete pod stuck --wait=false"));
    let stuck = eventually("only the stuck volume is mounted", || {
        match &mounts_below(&root.join("pods").join(&uid))[..] {
            [only] if only.ends_with("a/mount") => Ok(only.clone()),
            others => Err(format!("{others:?}")),
        }
    });

    std::fs::remove_file(stuck.join("stuck")).unwrap();
    until_is(node, "pods", "{.items}", "[]");
}

#[test]
fn a_csi_driver_gets_the_pods_token_each_time_it_republishes() {
    let (node, runtime) = (Node::start("republish", &[]), Runtime::new().unwrap());
    let root = node.server.data_dir.join("agent");
    csi_driver(&runtime, &root, node.scratch.path().join("disks"));
    device_plugin(&runtime, &root);
    node.server.apply(
        "{apiVersion: storage.k8s.io/v1, kind: CSIDriver, metadata: {name: disk.test}, spec: {volumeLifecycleModes: [Ephemeral], \
         requiresRepublish: true, serviceAccountTokenInSecrets: true, tokenRequests: [{audience: vault}]}}",
    );
    node.server.apply(&pod("app", "csi: {driver: disk.test}"));
    for _ in 0..2 {
        let tokens = in_pod(
            &node,
            "app",
            "timeout 100 sh -c 'until test -s /v/tokens; do sleep 1; done'; cat /v/tokens && rm /v/tokens",
        );
        let tokens: serde_json::Value = serde_json::from_str(&tokens).unwrap();
        assert!(
            tokens["vault"]["token"]
                .as_str()
                .unwrap()
                .starts_with("eyJ")
        );
        assert!(tokens["vault"]["expirationTimestamp"].is_string());
    }
}
