//! Where an app's containers see its claims.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use sampan_api::json::Json as _;
use serde_json::Value;

use crate::update::workload::{CONTAINER_LISTS, pod_spec, volumes_with_claim};

/// The mounts of each container of an app.
#[derive(Debug, Clone, Default)]
pub struct ContainerPaths(Vec<Vec<Mount>>);

#[derive(Debug, Clone)]
struct Mount {
    target: PathBuf,
    sub_path: PathBuf,
    /// One for each replica of a StatefulSet, and none for another kind of volume.
    claims: Vec<String>,
}

impl ContainerPaths {
    /// `claims` are the names of the app's claims.
    pub(super) fn of(workloads: &[&Value], claims: &[&String]) -> Self {
        let mut containers = Vec::new();
        for workload in workloads {
            let mount = |mount: &Value| {
                // Only the kubelet knows what an expression stands for.
                let is_mounted = |claim: &&&String| {
                    !mount.has("subPathExpr")
                        && volumes_with_claim(workload, claim).contains(&mount.text("name"))
                };
                let mounted = claims.iter().filter(is_mounted);
                Mount {
                    target: Path::new("/").join(mount.text("mountPath")),
                    sub_path: mount.text("subPath").into(),
                    claims: mounted.map(|claim| (*claim).clone()).collect(),
                }
            };
            for list in CONTAINER_LISTS {
                for container in pod_spec(workload).list(list) {
                    containers.push(container.list("volumeMounts").iter().map(mount).collect());
                }
            }
        }
        Self(containers)
    }

    /// Each claim in which some container sees this absolute path, with the path in that claim.
    pub(super) fn resolve(&self, path: &Path) -> BTreeSet<(&str, PathBuf)> {
        let mut found = BTreeSet::new();
        for mounts in &self.0 {
            let around = mounts.iter();
            let around =
                around.filter_map(|mount| Some((mount, path.strip_prefix(&mount.target).ok()?)));
            if let Some((mount, rest)) = around.min_by_key(|(_, rest)| rest.components().count()) {
                let inside = PathBuf::from_iter(mount.sub_path.iter().chain(rest));
                let claims = mount.claims.iter();
                found.extend(claims.map(|claim| (claim.as_str(), inside.clone())));
            }
        }
        found
    }
}
