//! The Pod resources API, from which GPU exporters and network plugins learn which container has which device.

mod api;

use super::dra::record::{self, ClaimRecord};
use super::{POD_RESOURCES, unary_server};
use crate::context::Context;
use crate::manager::PodViews;
use crate::pod;
use k8s_openapi::api::core::v1::{Container, Pod};
use prost::Message as _;
use sampan_cri::runtime::v1::CdiDevice;
use sampan_util::Shutdown;
use std::collections::BTreeMap;
use std::sync::Arc;
use tokio::net::UnixListener;
use tonic::Status;

#[derive(Clone)]
pub struct PodResourcesServer {
    pub context: Arc<Context>,
    pub views: Arc<PodViews>,
}

impl PodResourcesServer {
    pub async fn run(self, shutdown: Shutdown) {
        let socket = self
            .context
            .dirs
            .root
            .join(POD_RESOURCES)
            .join("kubelet.sock");
        drop(std::fs::remove_file(&socket));
        match UnixListener::bind(socket) {
            Ok(listener) => unary_server::serve(listener, self, shutdown).await,
            Err(error) => {
                tracing::warn!(%error, "failed to create the socket of the Pod resources API")
            }
        }
    }

    async fn list(&self, is_wanted: impl Fn(&Pod) -> bool) -> api::PodsResponse {
        let mut pods = Vec::new();
        for view in self.views.all() {
            if !view.has_finished() && is_wanted(&view.pod) {
                pods.push(self.describe(&view.pod).await);
            }
        }
        api::PodsResponse { pods }
    }

    async fn describe(&self, pod: &Pod) -> api::PodResources {
        let claims = record::load(&self.context.dirs.of(pod).root)
            .inspect_err(
                |error| tracing::warn!(%error, "the Pod resources API omits a Pod's claims"),
            )
            .unwrap_or_default();
        let mut long_running = Vec::from_iter(
            pod::init_containers(pod)
                .iter()
                .filter(|one| pod::is_sidecar(one)),
        );
        long_running.extend(&pod::spec(pod).containers);

        let mut containers = Vec::new();
        for container in long_running {
            let assigned = self
                .context
                .devices
                .assigned(pod::uid(pod), &container.name)
                .await;
            containers.push(api::ContainerResources {
                name: container.name.clone(),
                devices: devices(assigned),
                dynamic_resources: claims
                    .iter()
                    .filter_map(|claim| dynamic_resource(claim, pod, container))
                    .collect(),
            });
        }
        api::PodResources {
            name: pod::name(pod).to_owned(),
            namespace: pod::namespace(pod).to_owned(),
            containers,
        }
    }
}

impl unary_server::Handler for PodResourcesServer {
    async fn handle(&self, method: &str, request: &[u8]) -> Result<Vec<u8>, Status> {
        match method.strip_prefix("/v1.PodResourcesLister/") {
            Some("List") => Ok(self.list(|_| true).await.encode_to_vec()),
            Some("Get") => {
                let request = api::GetRequest::decode(request)
                    .map_err(|error| Status::invalid_argument(error.to_string()))?;
                let (name, namespace) = (request.pod_name, request.pod_namespace);
                let mut found = self
                    .list(|one| pod::name(one) == name && pod::namespace(one) == namespace)
                    .await;
                found.pods.truncate(1);
                match found.pods.is_empty() {
                    true => Err(Status::not_found(format!(
                        "pod {name} in namespace {namespace} not found"
                    ))),
                    false => Ok(found.encode_to_vec()),
                }
            }
            Some("GetAllocatableResources") => {
                let devices = devices(self.context.devices.allocatable());
                Ok(api::AllocatableResponse { devices }.encode_to_vec())
            }
            _ => Err(Status::unimplemented(format!("unknown method {method}"))),
        }
    }
}

fn devices(by_resource: BTreeMap<String, Vec<String>>) -> Vec<api::ContainerDevices> {
    let entry = |(resource_name, device_ids)| api::ContainerDevices {
        resource_name,
        device_ids,
    };
    by_resource.into_iter().map(entry).collect()
}

fn dynamic_resource(
    record: &ClaimRecord,
    pod: &Pod,
    container: &Container,
) -> Option<api::DynamicResource> {
    let resources = record
        .devices_of(pod, container)
        .cloned()
        .map(|device| api::ClaimResource {
            cdi_devices: device
                .cdi_device_ids
                .into_iter()
                .map(|name| CdiDevice { name })
                .collect(),
            driver_name: record.driver.clone(),
            pool_name: device.pool_name,
            device_name: device.device_name,
            share_id: device.share_id,
        });
    let claim_resources = Vec::from_iter(resources);
    (!claim_resources.is_empty()).then(|| api::DynamicResource {
        claim_name: record.claim.name.clone(),
        claim_namespace: record.claim.namespace.clone(),
        claim_resources,
    })
}
