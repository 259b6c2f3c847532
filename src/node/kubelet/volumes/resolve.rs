//! Resolves a volume's source to a [`VolumeSetup`].

use super::certificate::PodCertificates;
use super::helper::{HelperMount, MountSource};
use super::payload::{self, File, KeySelection, Payload};
use super::token::Tokens;
use super::{Error, FsGroup, VolumeSetup, trust_bundle};
use crate::env::Objects;
use crate::fields::DownwardApiValues;
use crate::images::volumes::ImageVolumes;
use crate::plugins::csi::volume::CsiVolume;
use crate::pod;
use crate::qos::amount;
use jiff::Timestamp;
use k8s_openapi::api::certificates::v1::ClusterTrustBundle;
use k8s_openapi::api::core::v1::{
    EmptyDirVolumeSource, HostPathVolumeSource, NFSVolumeSource, PersistentVolume,
    PersistentVolumeClaim, PersistentVolumeSpec, Pod, ProjectedVolumeSource, Volume,
    VolumeProjection,
};
use sampan_client::Client;
use sampan_reasons::kubelet::TOKEN_FAILED;
use std::os::unix::fs::FileTypeExt;
use std::path::PathBuf;
use std::sync::Arc;

/// The inputs for resolving volumes.
pub struct VolumeSources<'a> {
    pub pod: &'a Pod,
    pub objects: &'a dyn Objects,
    /// `None` until they have been listed.
    pub trust_bundles: Option<&'a [Arc<ClusterTrustBundle>]>,
    pub certificates: &'a PodCertificates,
    pub downward_api: &'a DownwardApiValues,
    pub client: &'a Client,
    pub images: &'a ImageVolumes,
    pub recovery_file: Option<&'a std::path::Path>,
}

#[derive(Debug, Default)]
pub struct ResolvedVolumes {
    pub work: Vec<(String, VolumeSetup)>,
    /// Volumes that cannot be set up, and why.
    pub failed: Vec<(String, String)>,
    /// When a token has to be renewed.
    pub renew_at: Option<Timestamp>,
}

/// Resolves all volumes that containers of the pod use.
pub async fn resolve_all(sources: &VolumeSources<'_>, tokens: &mut Tokens) -> ResolvedVolumes {
    let mut result = ResolvedVolumes::default();
    let mut total = 0;
    for volume in pod::used_volumes(sources.pod) {
        let name = volume.name.clone();
        if let Err(why) = payload::check_size(total) {
            result.failed.push((name, why));
            continue;
        }
        let resolved = resolve(sources, volume, tokens, &mut result.renew_at).await;
        if let Ok(VolumeSetup::Files { payload: files, .. }) = &resolved {
            total += payload::size(files);
        }
        match resolved {
            Ok(work) => result.work.push((name, work)),
            Err(error) => result.failed.push((name, error.to_string())),
        }
    }
    result
}

async fn resolve(
    sources: &VolumeSources<'_>,
    volume: &Volume,
    tokens: &mut Tokens,
    renew_at: &mut Option<Timestamp>,
) -> Result<VolumeSetup, Error> {
    if let Some(source) = &volume.empty_dir {
        return Ok(empty_dir(sources.pod, source));
    }
    if let Some(source) = &volume.host_path {
        return Ok(host_path(source, false));
    }
    if let Some(source) = &volume.csi {
        return Ok(VolumeSetup::Csi(Box::new(CsiVolume::inline(
            sources.pod,
            &volume.name,
            source,
        ))));
    }
    if let Some(source) = &volume.nfs {
        return Ok(nfs(source, Vec::new(), false));
    }
    if let Some(source) = &volume.image {
        let mounts = sources.images.mounts(sources.pod, &volume.name, source);
        let mounts = mounts.await.map_err(Error::Source)?;
        return Ok(VolumeSetup::Image { mounts });
    }
    if let Some(source) = &volume.projected {
        return projected(sources, &volume.name, source, tokens, renew_at).await;
    }
    if let Some(claim) = pod::claim_name(sources.pod, volume) {
        let read_only = volume
            .persistent_volume_claim
            .as_ref()
            .and_then(|claim| claim.read_only);
        return claimed(sources, &claim, read_only.unwrap_or(false)).await;
    }
    files(sources, volume)
}

fn host_path(source: &HostPathVolumeSource, read_only: bool) -> VolumeSetup {
    VolumeSetup::HostPath {
        path: PathBuf::from(&source.path),
        kind: source.type_.clone().unwrap_or_default(),
        read_only,
    }
}

fn nfs(source: &NFSVolumeSource, options: Vec<String>, read_only: bool) -> VolumeSetup {
    VolumeSetup::Helper(HelperMount {
        source: MountSource::Nfs {
            server: source.server.clone(),
            path: source.path.clone(),
        },
        options,
        read_only: read_only || source.read_only == Some(true),
    })
}

/// ConfigMap, Secret and downward API volumes.
fn files(sources: &VolumeSources<'_>, volume: &Volume) -> Result<VolumeSetup, Error> {
    if let Some(source) = &volume.config_map {
        let selection = KeySelection {
            name: &source.name,
            items: source.items.as_deref(),
            mode: payload::mode(source.default_mode),
            optional: source.optional == Some(true),
        };
        let map = sources.objects.config_map(&source.name);
        let payload = payload::config_map(map.as_deref(), &selection).map_err(Error::Source)?;
        return Ok(shown(payload, false, "kubernetes.io~configmap"));
    }
    if let Some(source) = &volume.secret {
        let name = source.secret_name.as_deref().unwrap_or_default();
        let selection = KeySelection {
            name,
            items: source.items.as_deref(),
            mode: payload::mode(source.default_mode),
            optional: source.optional == Some(true),
        };
        let secret = sources.objects.secret(name);
        let payload = payload::secret(secret.as_deref(), &selection).map_err(Error::Source)?;
        return Ok(shown(payload, true, "kubernetes.io~secret"));
    }
    if let Some(source) = &volume.downward_api {
        let items = source.items.as_deref().unwrap_or_default();
        let mode = payload::mode(source.default_mode);
        let payload = payload::downward(sources.pod, items, mode, sources.downward_api)
            .map_err(Error::Source)?;
        return Ok(shown(payload, false, "kubernetes.io~downward-api"));
    }
    Err(Error::Source(
        "no volume plugin matched: this kind of volume is not supported on this node".to_owned(),
    ))
}

fn shown(payload: Payload, in_memory: bool, plugin: &'static str) -> VolumeSetup {
    VolumeSetup::Files {
        payload: payload::clean(payload),
        in_memory,
        plugin,
    }
}

fn empty_dir(pod: &Pod, source: &EmptyDirVolumeSource) -> VolumeSetup {
    let medium = source.medium.as_deref().unwrap_or_default();
    if medium != "Memory" {
        return VolumeSetup::EmptyDir { memory: None };
    }
    let asked = source
        .size_limit
        .as_ref()
        .and_then(|q| q.0.parse::<sampan_api::quantity::Quantity>().ok())
        .map(|q| q.value())
        .filter(|bytes| *bytes > 0);
    let limits: Option<Vec<i64>> = pod::spec(pod)
        .containers
        .iter()
        .map(|c| c.resources.as_ref().and_then(|r| r.limits.as_ref()))
        .map(|limits| Some(amount(limits, "memory").value()).filter(|bytes| *bytes > 0))
        .collect();
    let whole = limits.map(|limits| limits.iter().sum::<i64>());
    VolumeSetup::EmptyDir {
        memory: Some(match (asked, whole) {
            (Some(asked), Some(whole)) => Some(asked.min(whole)),
            (asked, whole) => asked.or(whole),
        }),
    }
}

/// The user that all containers share, who is to own tokens.
fn sole_user(pod: &Pod) -> Option<u32> {
    let shared = pod::spec(pod)
        .security_context
        .as_ref()
        .and_then(|s| s.run_as_user);
    let mut users = pod::containers(pod).map(|(_, c)| {
        let own = c.security_context.as_ref().and_then(|s| s.run_as_user);
        own.or(shared)
    });
    let first = users.next().flatten()?;
    let same = users.all(|user| user == Some(first));
    same.then(|| u32::try_from(first).ok()).flatten()
}

pub fn fs_group(pod: &Pod) -> FsGroup {
    let Some(context) = pod::spec(pod).security_context.as_ref() else {
        return FsGroup::default();
    };
    FsGroup {
        gid: context.fs_group.and_then(|g| u32::try_from(g).ok()),
        trusts_root: context.fs_group_change_policy.as_deref() == Some("OnRootMismatch"),
    }
}

async fn projected(
    sources: &VolumeSources<'_>,
    volume: &str,
    source: &ProjectedVolumeSource,
    tokens: &mut Tokens,
    renew_at: &mut Option<Timestamp>,
) -> Result<VolumeSetup, Error> {
    let mode = payload::mode(source.default_mode);
    let mut payload = Payload::new();
    let mut problems = Vec::new();
    let mut total = 0;

    // Credentials are readable only by the Pod's user or group, if it has one.
    let uid = sole_user(sources.pod);
    let is_private = uid.is_some() || fs_group(sources.pod).gid.is_some();
    let credentials = |files: Vec<(String, String)>| {
        let mode = if is_private { 0o600 } else { mode };
        let file = |text: String| File {
            data: text.into_bytes(),
            mode,
            uid,
        };
        Payload::from_iter(files.into_iter().map(|(path, text)| (path, file(text))))
    };

    for (index, projection) in source.sources.iter().flatten().enumerate() {
        let files = if let Some(wanted) = &projection.service_account_token {
            match tokens.get(sources.client, sources.pod, wanted).await {
                Ok(token) => {
                    let at = token.renew_at;
                    *renew_at = Some(renew_at.map_or(at, |earlier| earlier.min(at)));
                    Ok(credentials(vec![(wanted.path.clone(), token.text)]))
                }
                Err(error) => Err(TOKEN_FAILED.format([&error])),
            }
        } else if let Some(wanted) = &projection.cluster_trust_bundle {
            trust_bundle::render(sources.trust_bundles, wanted)
                .map(|anchors| credentials(vec![(wanted.path.clone(), anchors)]))
                .map_err(|error| error.to_string())
        } else if let Some(wanted) = &projection.pod_certificate {
            let files = sources.certificates.files(volume, index, wanted);
            files.map(credentials).map_err(|error| error.to_string())
        } else {
            projection_files(sources, projection, mode)
        };
        match files {
            Ok(files) => {
                total += payload::size(&files);
                payload::check_size(total).map_err(Error::Source)?;
                payload.extend(files);
            }
            Err(problem) => problems.push(problem),
        }
    }
    match problems.len() {
        0 => Ok(shown(payload, true, "kubernetes.io~projected")),
        1 => Err(Error::Source(problems.remove(0))),
        _ => Err(Error::Source(format!("[{}]", problems.join(", ")))),
    }
}

fn projection_files(
    sources: &VolumeSources<'_>,
    projection: &VolumeProjection,
    mode: u32,
) -> Result<Payload, String> {
    if let Some(source) = &projection.config_map {
        let selection = KeySelection {
            name: &source.name,
            items: source.items.as_deref(),
            mode,
            optional: source.optional == Some(true),
        };
        let map = sources.objects.config_map(&source.name);
        return payload::config_map(map.as_deref(), &selection);
    }
    if let Some(source) = &projection.secret {
        let selection = KeySelection {
            name: &source.name,
            items: source.items.as_deref(),
            mode,
            optional: source.optional == Some(true),
        };
        let secret = sources.objects.secret(&source.name);
        return payload::secret(secret.as_deref(), &selection);
    }
    if let Some(source) = &projection.downward_api {
        let items = source.items.as_deref().unwrap_or_default();
        return payload::downward(sources.pod, items, mode, sources.downward_api);
    }
    Err("this kind of projection is not supported on this node".to_owned())
}

/// The volume that a claim is bound to.
async fn claimed(
    sources: &VolumeSources<'_>,
    claim: &str,
    read_only: bool,
) -> Result<VolumeSetup, Error> {
    let namespace = pod::namespace(sources.pod);
    let failed = |what: String| Error::Source(what);
    let found: PersistentVolumeClaim = sources
        .client
        .get(Some(namespace), claim)
        .await
        .map_err(|e| failed(format!("error processing PVC {namespace}/{claim}: {e}")))?;
    let spec = found.spec.clone().unwrap_or_default();
    let phase = found
        .status
        .clone()
        .and_then(|s| s.phase)
        .unwrap_or_default();
    let Some(volume) = spec.volume_name.filter(|_| phase == "Bound") else {
        return Err(failed(format!(
            "error processing PVC {namespace}/{claim}: PVC is not bound"
        )));
    };
    // Before the volume is read: the file goes once all volumes are annotated.
    let is_just_restored = match sources.recovery_file {
        Some(file) => tokio::fs::try_exists(file).await.unwrap_or(true),
        None => false,
    };
    let volume: PersistentVolume = sources
        .client
        .get(None, &volume)
        .await
        .map_err(|e| failed(format!("error processing PVC {namespace}/{claim}: {e}")))?;
    let node = pod::spec(sources.pod).node_name.as_deref();
    let refusal = super::hold::refusal(&volume, node.unwrap_or_default())
        .or_else(|| super::hold::recovery_refusal(&volume, is_just_restored));
    if let Some(refusal) = refusal {
        return Err(failed(refusal));
    }
    let spec = volume.spec.unwrap_or_default();
    match CsiVolume::persistent(&found, &spec, read_only) {
        Some(volume) => Ok(VolumeSetup::Csi(Box::new(volume))),
        None => persistent(spec, read_only).await,
    }
}

async fn persistent(spec: PersistentVolumeSpec, read_only: bool) -> Result<VolumeSetup, Error> {
    let options = spec.mount_options.unwrap_or_default();
    let is_block = spec.volume_mode.as_deref() == Some("Block");
    if let Some(local) = spec.local {
        let path = PathBuf::from(local.path);
        if is_block {
            return Ok(VolumeSetup::Block { path, read_only });
        }
        let found = tokio::fs::metadata(&path).await;
        if !found.is_ok_and(|found| found.file_type().is_block_device()) {
            return Ok(VolumeSetup::Existing { path, read_only });
        }
        let fs_type = local
            .fs_type
            .filter(|name| !name.is_empty())
            .unwrap_or_else(|| "ext4".to_owned());
        let source = MountSource::Device { path, fs_type };
        return Ok(VolumeSetup::Helper(HelperMount {
            source,
            options,
            read_only,
        }));
    }
    let problem = match (spec.host_path, spec.nfs) {
        _ if is_block => "only local and csi volumes can have volumeMode Block on this node",
        (Some(source), _) => return Ok(host_path(&source, read_only)),
        (_, Some(source)) => return Ok(nfs(&source, options, read_only)),
        _ => "only local, hostPath, nfs and csi volumes are supported on this node",
    };
    Err(Error::Source(format!(
        "no volume plugin matched: {problem}"
    )))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixture::pod_of;
    use serde_json::json;

    #[test]
    fn memory_is_bounded_by_the_smaller_limit() {
        let pod = pod_of(
            json!({"containers": [{"name": "a", "resources": {"limits": {"memory": "64Mi"}}}]}),
        );
        let source = |limit: Option<&str>| EmptyDirVolumeSource {
            mode: None,
            medium: Some("Memory".into()),
            size_limit: limit
                .map(|l| k8s_openapi::apimachinery::pkg::api::resource::Quantity(l.into())),
        };
        let bytes = |work: VolumeSetup| match work {
            VolumeSetup::EmptyDir { memory } => memory,
            _ => None,
        };
        assert_eq!(bytes(empty_dir(&pod, &source(None))), Some(Some(64 << 20)));
        assert_eq!(
            bytes(empty_dir(&pod, &source(Some("1Mi")))),
            Some(Some(1 << 20))
        );
        let free = pod_of(json!({"containers": [{"name": "a"}]}));
        assert_eq!(bytes(empty_dir(&free, &source(None))), Some(None));
    }

    #[test]
    fn one_user_for_all_containers_owns_tokens() {
        let same = pod_of(
            json!({"securityContext": {"runAsUser": 7}, "containers": [{"name": "a"}, {"name": "b"}]}),
        );
        assert_eq!(sole_user(&same), Some(7));
        let mixed = pod_of(json!({"securityContext": {"runAsUser": 7}, "containers": [
            {"name": "a"}, {"name": "b", "securityContext": {"runAsUser": 8}}]}));
        assert_eq!(sole_user(&mixed), None);
    }
}
