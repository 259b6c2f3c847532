//! Pods that claim devices.

use k8s_openapi::api::resource::v1::{DeviceClass, ResourceClaim, ResourceSlice};

use super::*;

impl World {
    pub(super) async fn make<K>(&self, object: Value)
    where
        K: sampan_client::Resource,
    {
        let object: K = serde_json::from_value(object).unwrap();
        self.client.create(&object).await.unwrap();
    }

    /// A class, and a node that has so many of its devices.
    async fn devices(&self, node: &str, count: usize) {
        self.node(node, "8").await;
        let devices: Vec<Value> = (0..count)
            .map(|number| json!({"name": format!("gpu-{number}")}))
            .collect();
        self.make::<ResourceSlice>(json!({"metadata": {"name": node}, "spec": {
            "driver": "gpu.example", "nodeName": node, "devices": devices,
            "pool": {"name": node, "generation": 1, "resourceSliceCount": 1}}}))
            .await;
        self.make::<DeviceClass>(json!({"metadata": {"name": "gpu"}, "spec": {}}))
            .await;
    }

    async fn device_claim(&self, name: &str) {
        self.make::<ResourceClaim>(json!({"metadata": {"namespace": "ns", "name": name},
            "spec": {"devices": {"requests": [{"name": "gpu", "exactly": {
                "deviceClassName": "gpu", "allocationMode": "ExactCount", "count": 1}}]}}}))
            .await;
    }

    fn claimed(&self, name: &str) -> Option<ResourceClaim> {
        let claims = self.server.all::<ResourceClaim>();
        claims
            .into_iter()
            .find(|claim| claim.metadata.name.as_deref() == Some(name))
    }
}

fn claiming(claim: &str) -> Value {
    let mut spec = asking("1");
    spec["resourceClaims"] = json!([{"name": "gpu", "resourceClaimName": claim}]);
    spec
}

#[tokio::test(start_paused = true)]
async fn a_pod_is_bound_once_its_claim_has_a_device_and_names_it() {
    let world = World::start();
    world.devices("a", 1).await;
    world.node("b", "8").await;
    world.device_claim("one").await;
    world.pod("web", claiming("one")).await;
    world
        .until("bound", |world| {
            world.node_of("web").as_deref() == Some("a")
        })
        .await;
    let claim = world.claimed("one").unwrap();
    let finalizers = claim.metadata.finalizers.unwrap_or_default();
    assert_eq!(finalizers, ["resource.kubernetes.io/delete-protection"]);
    let status = claim.status.unwrap();
    let results = status.allocation.unwrap().devices.unwrap().results.unwrap();
    assert_eq!(results[0].device, "gpu-0");
    assert_eq!(status.reserved_for.unwrap()[0].name, "web");
}

#[tokio::test(start_paused = true)]
async fn a_pod_waits_for_a_device_and_gets_it_when_there_is_one() {
    let world = World::start();
    world.devices("a", 1).await;
    for name in ["one", "two"] {
        world.device_claim(name).await;
    }
    world.pod("first", claiming("one")).await;
    world
        .until("bound", |world| world.node_of("first").is_some())
        .await;
    world.pod("second", claiming("two")).await;
    world
        .until("refused", |world| {
            let told = world.events("FailedScheduling");
            let why = "0/1 nodes are available: 1 cannot allocate all claims.";
            told.iter().any(|message| message.starts_with(why))
        })
        .await;
    world
        .make::<ResourceSlice>(json!({"metadata": {"name": "more"}, "spec": {
            "driver": "gpu.example", "nodeName": "a", "devices": [{"name": "gpu-9"}],
            "pool": {"name": "more", "generation": 1, "resourceSliceCount": 1}}}))
        .await;
    world
        .until("bound", |world| world.node_of("second").is_some())
        .await;
}

fn requesting(resource: &str) -> Value {
    json!({"containers": [{"name": "main", "resources": {"requests": {resource: "1"}}}]})
}

#[tokio::test(start_paused = true)]
async fn an_extended_resource_comes_from_a_device_plugin_or_else_from_a_claim() {
    let world = World::start();
    world.devices("a", 1).await;
    world.set_version("a", features::OLD).await;
    world.pod("first", requesting("x.test/gpu")).await;
    world.until_refused("Insufficient x.test/gpu").await;

    let class =
        json!({"metadata": {"name": "named"}, "spec": {"extendedResourceName": "x.test/gpu"}});
    world.make::<DeviceClass>(class).await;
    world.until_refused("DRAExtendedResource").await;
    world.set_version("a", features::NEW).await;
    world.until_bound("first", "a").await;
    let status = world.get("first").unwrap().status.unwrap();
    let name = status
        .extended_resource_claim_status
        .unwrap()
        .resource_claim_name;
    let status = world.claimed(&name).unwrap().status.unwrap();
    assert_eq!(status.reserved_for.unwrap()[0].name, "first");

    world.pod("second", requesting("x.test/gpu")).await;
    world.until_refused("cannot allocate all claims").await;
    let with_plugin = json!({"metadata": {"name": "b"}, "status": {
        "allocatable": {"pods": "9", "x.test/gpu": "1"}, "nodeInfo": {"kubeletVersion": features::OLD}}});
    world.make::<core::Node>(with_plugin).await;
    world.until_bound("second", "b").await;
    assert_eq!(world.server.all::<ResourceClaim>().len(), 1);
}

#[tokio::test(start_paused = true)]
async fn the_generated_claim_of_a_failed_binding_is_replaced() {
    let world = World::start();
    world
        .pod("web", requesting("deviceclass.resource.kubernetes.io/gpu"))
        .await;
    let refusal = failure(Reason::InternalError, "not now");
    world.server.fail_next(Verb::Create, "pods", refusal);
    world.devices("a", 1).await;

    let claim = || {
        world
            .server
            .all::<ResourceClaim>()
            .pop()
            .unwrap_or_default()
            .metadata
    };
    world
        .until("deleted", |_| claim().deletion_timestamp.is_some())
        .await;
    let leftover = claim();

    // This is the claim controller's part.
    let patch = Patch::Merge(json!({"metadata": {"finalizers": null}}));
    world
        .client
        .patch::<ResourceClaim>(Some("ns"), &leftover.name.unwrap(), &patch)
        .await
        .unwrap();
    world.until_bound("web", "a").await;
    assert_ne!(claim().uid.unwrap(), leftover.uid.unwrap());
}
