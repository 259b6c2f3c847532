//! Creates a container with the settings that CRI has no field for.
//!
//! containerd stores a container's OCI specification when it creates it, and reads it again for the start. Its own API can
//! change the specification in between, so the first process already has its limits.

use http::uri::PathAndQuery;
use k8s_openapi::api::core::v1::{Container, Pod};
use sampan_cri::Channel;
use sampan_cri::runtime::v1::{
    CreateContainerRequest, LinuxContainerResources, RemoveContainerRequest,
};
use serde_json::Value;
use tonic::client::Grpc;
use tonic::metadata::MetadataValue;
use tonic::{Request, Status};
use tonic_prost::ProstCodec;

use super::limits::Limits;
use super::{Error, volume_options};
use crate::cgroup::Cgroups;
use crate::context::Context;

const GET: &str = "/containerd.services.containers.v1.Containers/Get";
const UPDATE: &str = "/containerd.services.containers.v1.Containers/Update";
const CALL_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(120);

#[derive(Clone, PartialEq, prost::Message)]
struct GetRequest {
    #[prost(string, tag = "1")]
    id: String,
}

#[derive(Clone, PartialEq, prost::Message)]
struct UpdateRequest {
    #[prost(message, optional, tag = "1")]
    container: Option<ContainerRecord>,
    #[prost(message, optional, tag = "2")]
    update_mask: Option<FieldMask>,
}

/// The response to both requests.
#[derive(Clone, PartialEq, prost::Message)]
struct ContainerResponse {
    #[prost(message, optional, tag = "1")]
    container: Option<ContainerRecord>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct ContainerRecord {
    #[prost(string, tag = "1")]
    id: String,
    #[prost(message, optional, tag = "5")]
    spec: Option<Any>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct Any {
    #[prost(string, tag = "1")]
    type_url: String,
    /// JSON, for a specification.
    #[prost(bytes = "vec", tag = "2")]
    value: Vec<u8>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct FieldMask {
    #[prost(string, repeated, tag = "1")]
    paths: Vec<String>,
}

/// Gives a Compose service Docker's swap and OOM kills.
pub(crate) fn set_memory(
    context: &Context,
    pod: &Pod,
    container: &Container,
    resources: &mut LinuxContainerResources,
) {
    // A wrong entry has kept the container from starting.
    let limits = Limits::of(pod, container).unwrap_or_default();
    let cgroups = context.cgroups.as_ref();
    limits.set_memory(pod, resources, cgroups.is_some_and(Cgroups::can_limit_swap));
}

/// Creates the container and returns its ID. One that cannot get its settings is removed again.
pub(crate) async fn container(
    context: &Context,
    pod: &Pod,
    container: &Container,
    mut request: CreateContainerRequest,
) -> Result<String, Error> {
    let limits = Limits::of(pod, container)?;
    let flags = volume_options::flags(pod, container)?;
    let linux = request
        .config
        .iter_mut()
        .flat_map(|config| &mut config.linux);
    for resources in linux.flat_map(|linux| &mut linux.resources) {
        set_memory(context, pod, container, resources);
    }

    let created = context.runtime.create_container(request).await;
    let id = created.map_err(Error::Create)?.container_id;
    if !limits.changes_spec() && flags.is_empty() {
        return Ok(id);
    }

    let max_open_files = tokio::fs::read_to_string("/proc/sys/fs/nr_open").await.ok();
    let max_open_files = max_open_files.and_then(|text| text.trim().parse().ok());
    let change = |spec: &mut Value| {
        limits.write_to_spec(spec, max_open_files.unwrap_or(u64::MAX));
        volume_options::write_to_spec(&flags, spec);
    };
    if let Err(status) = change_spec(&context.channel, &id, change).await {
        let request = RemoveContainerRequest { container_id: id };
        if let Err(error) = context.runtime.remove_container(request).await {
            tracing::debug!(%error, "failed to remove a container that lacks its limits");
        }
        return Err(Error::Spec(status.message().to_owned()));
    }
    Ok(id)
}

async fn change_spec(
    channel: &Channel,
    id: &str,
    change: impl FnOnce(&mut Value),
) -> Result<(), Status> {
    let id = id.to_owned();
    let found = call(channel, GET, GetRequest { id: id.clone() }).await?;
    let stored = found.container.and_then(|record| record.spec);
    let mut stored = stored.unwrap_or_default();
    let mut spec: Value = serde_json::from_slice(&stored.value).unwrap_or_default();
    if !spec["process"].is_object() {
        return Err(Status::internal("the container has no OCI specification"));
    }

    change(&mut spec);
    stored.value = spec.to_string().into_bytes();
    let request = UpdateRequest {
        container: Some(ContainerRecord {
            id,
            spec: Some(stored),
        }),
        update_mask: Some(FieldMask {
            paths: vec!["spec".to_owned()],
        }),
    };
    call(channel, UPDATE, request).await.map(drop)
}

async fn call<M: prost::Message + 'static>(
    channel: &Channel,
    path: &'static str,
    message: M,
) -> Result<ContainerResponse, Status> {
    let mut request = Request::new(message);
    request.set_timeout(CALL_TIMEOUT);
    let namespace = MetadataValue::from_static("k8s.io");
    let metadata = request.metadata_mut();
    metadata.insert("containerd-namespace", namespace);

    let mut client = Grpc::new(channel.clone());
    let ready = client.ready().await;
    ready.map_err(|error| Status::unavailable(error.to_string()))?;
    let path = PathAndQuery::from_static(path);
    let response = client.unary(request, path, ProstCodec::default()).await?;
    Ok(response.into_inner())
}
