//! A node whose host or provider does something of its own.

use super::scene::{FOREVER, Scene, main_container};
use super::{IMAGE, Node};
use crate::support::power::PoweredMachine;
use crate::support::{eventually, image, netns};

/// A FUSE file system whose daemon never responds, like a NAS that is off.
const HANG: &str = "mkdir /run/nas; exec 3<>/dev/fuse; mount -i -t fuse -o fd=3,rootmode=40000,user_id=0,group_id=0 nas /run/nas
    setsid sleep infinity >/dev/null 2>&1 & echo $! >/run/nas.pid";

#[test]
fn a_volume_that_hangs_is_named_and_holds_only_the_start_of_its_pods() {
    let (switch, _) = netns::lan(0);
    let machine = PoweredMachine::new("hang", &switch, 1);
    image::write(&machine.log().with_file_name("image.tar"), &[IMAGE]);
    let (sampan, data) = (env!("CARGO_BIN_EXE_sampan"), &machine.data_dir);
    machine.shell(&format!("mkdir -p {data}/agent/images; mv /var/log/image.tar {data}/agent/images; {sampan} install --data-dir={data}"));
    machine.shell(HANG);

    let until = |line: &str| eventually(line, || machine.try_shell(line));
    let container = main_container(FOREVER, ", volumeMounts: [{name: v, mountPath: /v}]");
    for name in ["kept", "deleted"] {
        until(&format!(
            "sampan kubectl create -f - <<'END'\napiVersion: v1\nkind: Pod\nmetadata: {{name: {name}}}\n\
             spec: {{volumes: [{{name: v, hostPath: {{path: /run/nas, type: Directory}}}}], {container}}}\nEND"
        ));
    }
    until("sleep 1; sampan why pod/deleted | grep '/run/nas does not respond'");
    machine.shell("sampan kubectl delete pod deleted --timeout=120s");

    machine.shell("kill $(cat /run/nas.pid); umount -l /run/nas; sampan kubectl wait --for=condition=Ready pod/kept --timeout=180s");
}

#[test]
fn a_cloud_provider_initializes_the_node_and_owns_its_addresses() {
    const OPTIONS: [&str; 4] = [
        "--kubelet-arg=cloud-provider=external",
        "--kubelet-arg=use-cloud-provider=true",
        "--kubelet-arg=provider-id=rented://7",
        "--kube-apiserver-arg=disable-admission-plugins=ServiceAccount",
    ];
    let node = Node::start("cloud", &OPTIONS);
    let (scene, own) = (Scene::new(&node, "cloud"), &node.itself.address);
    scene.until_is(
        "node/n",
        r"{.spec.providerID} {.spec.taints[*].key} {.metadata.annotations.alpha\.kubernetes\.io/provided-node-ip}",
        &format!("rented://7 node.cloudprovider.kubernetes.io/uninitialized {own}"),
    );

    // As the cloud controller manager would. The wrong version shows when the kubelet has written its status again.
    let status = serde_json::json!({"status": {"nodeInfo": {"kubeletVersion": "none"}, "addresses": [{"type": "ExternalIP", "address": own}]}});
    scene.kubectl(&format!(
        "patch node n --subresource=status --type=merge -p {status}"
    ));
    scene.kubectl("taint node n node.cloudprovider.kubernetes.io/uninitialized-");
    scene.until_has("node/n", "{.status.nodeInfo.kubeletVersion}", "sampan");
    assert_eq!(
        scene.field("node/n", "{.status.addresses[*].type}"),
        "ExternalIP"
    );

    scene.pod("app", &main_container(FOREVER, ""));
    scene.ready("pod/app");
    assert_eq!(
        scene.field("pod/app", "{.spec.volumes}"),
        "",
        "the ServiceAccount plugin has added a token"
    );
}
