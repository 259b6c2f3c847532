//! Reports which image is about to run on a Pod's claims, so that volume backups can take a snapshot before an update.

use std::path::PathBuf;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use k8s_openapi::api::core::v1::{Container, Pod};
pub use sampan_cri::image::{ContainerImage, RunKind};

use crate::context::Context;
use crate::pod::{self, ContainerKind};
use crate::state::PodRuntime;
use crate::volumes::MountedVolumes;

/// The container starts when the future ends. After an error, the kubelet asks again later.
pub type UpdateHook =
    Arc<dyn Fn(ImageUse) -> BoxFuture<'static, Result<(), DeferredStart>> + Send + Sync>;

/// Why a container may not start yet, as its status shows it.
#[derive(Debug, Clone)]
pub struct DeferredStart {
    pub reason: &'static str,
    pub message: String,
}

/// A container's image, and the data that it can change: also through the other containers of its Pod.
#[derive(Debug, Clone)]
pub struct ImageUse {
    pub pod: Arc<Pod>,
    pub container: String,
    pub image: ContainerImage,
    pub run: RunKind,
    /// The runtime has no earlier run of it. The Pod of a restored cluster may count restarts all the same.
    pub is_first_here: bool,
    /// The name and directory of each claim.
    pub claims: Vec<(String, PathBuf)>,
}

/// Whether the Pod's labels suggest an app with further workloads, whose volumes it may reach over the network.
pub fn is_of_larger_app(pod: &Pod) -> bool {
    let mut labels = pod.metadata.labels.iter();
    sampan_types::app::is_of_instance(&pod.metadata)
        || labels.any(|labels| labels.contains_key(sampan_types::keys::COMPOSE_PROJECT))
}

/// Calls the hook if the Pod can write to a claim on this node's disks, or perhaps to its app's database.
/// `image` is a local image's ID or digest.
pub(crate) async fn report(
    context: &Context,
    pod: &Arc<Pod>,
    volumes: &MountedVolumes,
    container: &Container,
    image: &str,
    run: RunKind,
    is_first_here: bool,
) -> Result<(), DeferredStart> {
    let mut claims = writable_claims(pod, volumes);
    // CSI and NFS volumes are mounted there.
    claims.retain(|(_, path)| !path.starts_with(&context.dirs.pods));
    let may_change_data = !claims.is_empty() || (is_first_here && is_of_larger_app(pod));
    let Some(hook) = context.update_hook.as_ref().filter(|_| may_change_data) else {
        return Ok(());
    };
    let kind = pod::find_container(pod, &container.name).map(|(kind, _)| kind);
    if kind == Some(ContainerKind::Ephemeral) {
        return Ok(());
    }

    let name = container.image.as_deref().unwrap_or_default();
    let image = context.puller.identify(name, image).await;
    hook(ImageUse {
        pod: Arc::clone(pod),
        container: container.name.clone(),
        image,
        run,
        is_first_here,
        claims,
    })
    .await
}

/// Reports the containers that an earlier kubelet has started. Otherwise their next update could pass for a first start.
pub(crate) fn report_adopted(
    context: &Arc<Context>,
    pod: &Arc<Pod>,
    volumes: &MountedVolumes,
    runtime: &PodRuntime,
) {
    let runs = pod::containers(pod).filter_map(|(_, container)| {
        let run = runtime.latest(&container.name)?;
        let mut container = container.into_owned();
        if run.hash != pod::container_hash(&container) {
            container.image = Some(run.image.clone());
        }
        Some((container, run.image_ref.clone()))
    });
    let runs = Vec::from_iter(runs);
    if runs.is_empty() {
        return;
    }

    let context = Arc::clone(context);
    let pod = Arc::clone(pod);
    let volumes = volumes.clone();
    sampan_util::task::spawn("adopted-images", async move {
        for (container, image) in runs {
            // What runs already never waits.
            let _ = report(
                &context,
                &pod,
                &volumes,
                &container,
                &image,
                RunKind::Adopted,
                false,
            )
            .await;
        }
    });
}

fn writable_claims(pod: &Pod, volumes: &MountedVolumes) -> Vec<(String, PathBuf)> {
    let is_written = |name: &str| {
        pod::containers(pod).any(|(_, container)| {
            let mut mounts = container.volume_mounts.iter().flatten();
            mounts.any(|mount| mount.name == name && mount.read_only != Some(true))
        })
    };
    let claims = pod::used_volumes(pod).filter_map(|volume| {
        let claim = &volume.persistent_volume_claim.as_ref()?.claim_name;
        let mounted = volumes.get(&volume.name)?;
        (!mounted.read_only && is_written(&volume.name))
            .then(|| (claim.clone(), mounted.path.clone()))
    });
    let mut claims = Vec::from_iter(claims);
    claims.sort();
    claims.dedup();
    claims
}
