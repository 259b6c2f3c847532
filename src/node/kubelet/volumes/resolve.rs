//! Resolves a volume's source to a [`VolumeSetup`].

use super::certificate::PodCertificates;
use super::claim::{self, ClaimTerms};
use super::helper::{HelperMount, MountSource};
use super::payload::{self, File, KeySelection, Payload};
use super::token::Tokens;
use super::{Error, FsGroup, VolumeSetup, Warning, trust_bundle};
use crate::cgroup;
use crate::env::Objects;
use crate::fields::DownwardApiValues;
use crate::images::volumes::ImageVolumes;
use crate::plugins::csi::volume::CsiVolume;
use crate::pod;
use jiff::Timestamp;
use k8s_openapi::api::certificates::v1::ClusterTrustBundle;
use k8s_openapi::api::core::v1::{
    EmptyDirVolumeSource, HostPathVolumeSource, NFSVolumeSource, Pod, ProjectedVolumeSource,
    Volume, VolumeProjection,
};
use sampan_api::quantity::Quantity;
use sampan_client::Client;
use sampan_reasons::kubelet::TOKEN_FAILED;
use std::collections::{BTreeSet, HashMap};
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
    /// For the volumes that are claims.
    pub terms: HashMap<String, ClaimTerms>,
    pub warnings: Vec<Warning>,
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
        let resolved = resolve(sources, volume, tokens, &mut result).await;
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
    result: &mut ResolvedVolumes,
) -> Result<VolumeSetup, Error> {
    let name = &volume.name;
    if let Some(source) = &volume.empty_dir {
        return Ok(empty_dir(sources.pod, source).unwrap_or_else(|| {
            let message = format!(
                "Volume {name:?} is on disk: its medium must be Memory, or HugePages of a size that the Pod requests"
            );
            let reason = "MediumIgnored";
            result.warnings.push(Warning { reason, message });
            VolumeSetup::EmptyDir { memory: None }
        }));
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
        return projected(sources, name, source, tokens, &mut result.renew_at).await;
    }
    if let Some(claim) = pod::claim_name(sources.pod, volume) {
        let (setup, terms) = Box::pin(claim::resolve(sources, volume, &claim)).await?;
        if !terms.ignored_options.is_empty() {
            let message = format!(
                "Volume {name:?} is a path of the node, where these mountOptions have no effect: {}",
                terms.ignored_options.join(", ")
            );
            let reason = "MountOptionIgnored";
            result.warnings.push(Warning { reason, message });
        }
        result.terms.insert(name.clone(), terms);
        return Ok(setup);
    }
    files(sources, volume)
}

pub(super) fn host_path(source: &HostPathVolumeSource, read_only: bool) -> VolumeSetup {
    VolumeSetup::HostPath {
        path: PathBuf::from(&source.path),
        kind: source.type_.clone().unwrap_or_default(),
        read_only,
    }
}

pub(super) fn nfs(source: &NFSVolumeSource, options: Vec<String>, read_only: bool) -> VolumeSetup {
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

/// `None` if the Pod cannot have that medium.
fn empty_dir(pod: &Pod, source: &EmptyDirVolumeSource) -> Option<VolumeSetup> {
    match source.medium.as_deref().unwrap_or_default() {
        "" => Some(VolumeSetup::EmptyDir { memory: None }),
        "Memory" => {
            let own = source.size_limit.as_ref().and_then(|size| bytes(&size.0));
            let of_pod = cgroup::resources::limit(pod, "memory").map(Quantity::value);
            let limit = own.into_iter().chain(of_pod).min();
            Some(VolumeSetup::EmptyDir {
                memory: Some(limit),
            })
        }
        medium => huge_page_size(pod, medium).map(|page_size| VolumeSetup::HugePages { page_size }),
    }
}

fn bytes(quantity: &str) -> Option<i64> {
    let bytes = quantity.parse::<Quantity>().ok()?.value();
    (bytes > 0).then_some(bytes)
}

/// The size in `HugePages-SIZE` if the Pod requests it, and for `HugePages` the only size that the Pod requests.
fn huge_page_size(pod: &Pod, medium: &str) -> Option<i64> {
    let spec = pod::spec(pod);
    let containers = pod::init_containers(pod).iter().chain(&spec.containers);
    let requested: BTreeSet<i64> = containers
        .flat_map(|container| &container.resources)
        .chain(&spec.resources)
        .flat_map(|resources| resources.requests.iter().flatten())
        .filter_map(|(resource, _)| bytes(resource.strip_prefix("hugepages-")?))
        .collect();

    if medium == "HugePages" {
        return requested.first().copied().filter(|_| requested.len() == 1);
    }
    bytes(medium.strip_prefix("HugePages-")?).filter(|size| requested.contains(size))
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
        let bytes = |work: Option<VolumeSetup>| match work {
            Some(VolumeSetup::EmptyDir { memory }) => memory,
            _ => None,
        };
        assert_eq!(bytes(empty_dir(&pod, &source(None))), Some(Some(64 << 20)));
        assert_eq!(
            bytes(empty_dir(&pod, &source(Some("1Mi")))),
            Some(Some(1 << 20))
        );
        let free = pod_of(json!({"containers": [{"name": "a"}]}));
        assert_eq!(bytes(empty_dir(&free, &source(None))), Some(None));

        let limit = json!({"limits": {"memory": "64Mi"}});
        let with_sidecar = pod_of(json!({"containers": [{"name": "a", "resources": limit}],
            "initContainers": [{"name": "s", "restartPolicy": "Always", "resources": limit}]}));
        assert_eq!(
            bytes(empty_dir(&with_sidecar, &source(None))),
            Some(Some(128 << 20))
        );
        let as_a_whole = pod_of(json!({"containers": [{"name": "a"}], "resources": limit}));
        assert_eq!(
            bytes(empty_dir(&as_a_whole, &source(None))),
            Some(Some(64 << 20))
        );
    }

    #[test]
    fn huge_pages_have_a_size_that_the_pod_requests() {
        let small = json!({"hugepages-2Mi": "4Mi"});
        let both = json!({"hugepages-2Mi": "4Mi", "hugepages-1Gi": "1Gi"});
        for (requests, medium, expected) in [
            (&small, "HugePages", Some(2 << 20)),
            (&small, "HugePages-2048Ki", Some(2 << 20)),
            (&small, "HugePages-1Gi", None),
            (&small, "memory", None),
            (&both, "HugePages", None),
            (&both, "HugePages-1Gi", Some(1 << 30)),
            (&json!({}), "HugePages", None),
        ] {
            let pod =
                pod_of(json!({"containers": [{"name": "a", "resources": {"requests": requests}}]}));
            assert_eq!(
                huge_page_size(&pod, medium),
                expected,
                "{requests} {medium}"
            );
        }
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
