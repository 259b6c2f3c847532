//! Keeps an image's `VOLUME` from hiding part of a claim.
//!
//! The runtime mounts a directory of its own at each `VOLUME` that is no mount point, and deletes it with the container. Below a
//! claim's mount, as with PostgreSQL's image, that would lose the data that the claim was meant for.

use std::path::{Component, Path, PathBuf};

use sampan_cri::runtime::v1::{ImageSpec, ImageStatusRequest, Mount};
use serde_json::Value;

use super::MountInputs;
use crate::pod;
use crate::volumes::subpath;

/// What an image declares.
#[derive(Default)]
pub struct DeclaredVolumes {
    paths: Vec<PathBuf>,
    uid: Option<i64>,
}

impl DeclaredVolumes {
    pub async fn of(images: &sampan_cri::Images, image: &str) -> Result<Self, sampan_cri::Error> {
        let image = Some(ImageSpec {
            image: image.to_owned(),
            ..ImageSpec::default()
        });
        let status = images
            .image_status(ImageStatusRequest {
                image,
                verbose: true,
            })
            .await?;
        let info: Value = status
            .info
            .get("info")
            .and_then(|text| serde_json::from_str(text).ok())
            .unwrap_or_default();
        let paths = info["imageSpec"]["config"]["Volumes"]
            .as_object()
            .into_iter()
            .flatten();
        Ok(Self {
            paths: paths
                .map(|(path, _)| Path::new("/").join(path).components().collect())
                .collect(),
            uid: status.image.and_then(|image| Some(image.uid?.value)),
        })
    }
}

/// The index of the writable mount that `path` would hide a part of, and that part.
fn hidden<'a>(path: &'a Path, mounts: &[Mount]) -> Option<(usize, &'a Path)> {
    let above = mounts
        .iter()
        .enumerate()
        .filter_map(|(index, mount)| Some((index, path.strip_prefix(&mount.container_path).ok()?)));
    let (index, part) = above.min_by_key(|(_, part)| part.components().count())?;
    let is_below =
        part.file_name().is_some() && part.components().all(|name| name != Component::ParentDir);
    (is_below && !mounts[index].readonly).then_some((index, part))
}

/// Mounts the claim's own directory at each such `VOLUME`. `mounts` are the container's `volumeMounts`, in their order.
pub(super) fn keep_on_claims(
    inputs: &MountInputs<'_>,
    mounts: &[Mount],
) -> Result<Vec<Mount>, String> {
    let (spec, container) = (pod::spec(inputs.pod), inputs.container);
    let uid = container
        .security_context
        .as_ref()
        .and_then(|context| context.run_as_user)
        .or_else(|| spec.security_context.as_ref()?.run_as_user)
        .or(inputs.declared.uid);

    let mut added = Vec::new();
    for path in &inputs.declared.paths {
        let Some((index, part)) = hidden(path, mounts) else {
            continue;
        };
        let name = &container.volume_mounts.as_deref().unwrap_or_default()[index].name;
        let mut volumes = spec.volumes.iter().flatten();
        if !volumes.any(|volume| volume.name == *name && volume.persistent_volume_claim.is_some()) {
            continue;
        }

        let source = Path::new(&mounts[index].host_path);
        let target = inputs
            .dirs
            .subpath(name, &container.name, mounts.len() + added.len());
        subpath::prepare(source, &part.to_string_lossy(), &target).map_err(|error| {
            format!(
                "cannot keep the image's VOLUME {} on volume {name}: {error}",
                path.display()
            )
        })?;
        // A database insists on owning its directory. An empty one is new, or was only the runtime's mount point.
        if target
            .read_dir()
            .is_ok_and(|mut entries| entries.next().is_none())
            && let Err(error) =
                std::os::unix::fs::chown(&target, uid.and_then(|uid| uid.try_into().ok()), None)
        {
            tracing::debug!(%error, volume = %name, "failed to change the owner of an image's VOLUME");
        }
        added.push(Mount {
            propagation: mounts[index].propagation,
            ..super::plain(&path.to_string_lossy(), &target)
        });
    }
    Ok(added)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_nearest_writable_mount_is_hidden() {
        let mounts =
            [("/db/", false), ("/db/cache", false), ("/db/seed", true)].map(|(path, readonly)| {
                Mount {
                    container_path: path.to_owned(),
                    readonly,
                    ..Mount::default()
                }
            });
        for (path, expected) in [
            ("/db/a/b", Some((0, "a/b"))),
            ("/db/cache/a", Some((1, "a"))),
            ("/db/cache", None),
            ("/db/seed/a", None),
            ("/db/../a", None),
            ("/dbx", None),
        ] {
            assert_eq!(
                hidden(Path::new(path), &mounts),
                expected.map(|(index, part)| (index, Path::new(part))),
                "{path}"
            );
        }
    }
}
