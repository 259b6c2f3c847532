//! Nodes that lack a feature or a driver.

use super::*;

pub(super) const OLD: &str = "v1.36.2";
pub(super) const NEW: &str = "v1.37.0+sampan0.4.0";

impl World {
    pub(super) async fn set_version(&self, node: &str, version: &str) {
        let patch = Patch::Merge(json!({"status": {"nodeInfo": {"kubeletVersion": version}}}));
        self.client
            .patch_status::<core::Node>(None, node, &patch)
            .await
            .unwrap();
    }

    pub(super) async fn until_refused(&self, reason: &str) {
        let is_reported = |world: &Self| world.events("FailedScheduling").concat().contains(reason);
        self.until(reason, is_reported).await;
    }

    pub(super) async fn until_bound(&self, pod: &str, node: &str) {
        self.until(pod, |world| world.node_of(pod).as_deref() == Some(node))
            .await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_pod_with_a_new_projection_waits_for_the_upgrade_of_a_node() {
    for (source, feature) in [
        ("clusterTrustBundle", "ClusterTrustBundleProjection"),
        ("podCertificate", "PodCertificateProjection"),
    ] {
        let world = World::start();
        world.node("a", "2").await;
        world.set_version("a", OLD).await;
        let mut spec = asking("1");
        spec["volumes"] = json!([{"name": "v", "projected": {"sources": [{source: {}}]}}]);
        world.pod("web", spec).await;
        world.until_refused(feature).await;

        world.set_version("a", NEW).await;
        world.until_bound("web", "a").await;
    }
}

#[tokio::test(start_paused = true)]
async fn an_old_node_still_gets_the_pods_that_it_could_run() {
    let world = World::start();
    for (node, cpu, version) in [("old", "64", OLD), ("new", "1", NEW)] {
        world.node(node, cpu).await;
        world.set_version(node, version).await;
    }

    let mut spec = asking("1");
    spec["securityContext"] =
        json!({"sysctls": [{"name": "net/ipv4/tcp_notsent_lowat", "value": "1"}]});
    for (pod, node) in [("first", "new"), ("second", "old")] {
        world.pod(pod, spec.clone()).await;
        world.until_bound(pod, node).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_pod_waits_for_a_csi_driver_that_must_be_installed_first() {
    let world = World::start();
    world.node("a", "2").await;
    let driver =
        json!({"metadata": {"name": "d"}, "spec": {"preventPodSchedulingIfMissing": true}});
    world.make::<CSIDriver>(driver).await;
    let volume =
        json!({"metadata": {"name": "v"}, "spec": {"csi": {"driver": "d", "volumeHandle": "h"}}});
    world.make::<PersistentVolume>(volume).await;
    let claim = json!({"metadata": {"namespace": "ns", "name": "c", "annotations": {"pv.kubernetes.io/bind-completed": "yes"}},
        "spec": {"volumeName": "v"}, "status": {"phase": "Bound"}});
    world.make::<PersistentVolumeClaim>(claim).await;

    let mut spec = asking("1");
    spec["volumes"] = json!([{"name": "v", "persistentVolumeClaim": {"claimName": "c"}}]);
    world.pod("web", spec).await;
    world.until_refused("d CSI driver is not installed").await;

    let installed =
        json!({"metadata": {"name": "a"}, "spec": {"drivers": [{"name": "d", "nodeID": "a"}]}});
    world.make::<CSINode>(installed).await;
    world.until_bound("web", "a").await;
}

#[tokio::test(start_paused = true)]
async fn a_pod_with_a_docker_annotation_waits_for_a_kubelet_that_reads_it() {
    let world = World::start();
    for (node, version) in [("old", OLD), ("upstream", "v1.37.0")] {
        world.node(node, "2").await;
        world.set_version(node, version).await;
    }
    let metadata = json!({"namespace": "ns", "name": "web", "annotations": {"docker.sampan.io/user": "c=www"}});
    world
        .make::<core::Pod>(json!({"metadata": metadata, "spec": asking("1")}))
        .await;
    world.until_refused("DockerSemantics").await;

    world.set_version("old", NEW).await;
    world.until_bound("web", "old").await;
}
