//! Names the files that lie beneath the mount point of a disk, where no service sees them any more.

// Expires in 0.10: only 0.6 and older let services write there.

use std::collections::BTreeSet;

use sampan_api::json::Json as _;
use sampan_kubelet::docker::disks;
use sampan_util::mountinfo;

use super::api::pod_spec;
use super::record::resolved;
use crate::plan::{ClaimSource, Plan};

/// Returns the warnings for the plan's mounts that lie inside another one. It must run on the project's node.
pub(super) fn warnings(plan: &Plan) -> BTreeSet<String> {
    // The kubelet reports the same files in an event.
    let table = mountinfo::read().unwrap_or_default();
    let specs = plan
        .workloads
        .iter()
        .map(|workload| pod_spec(&workload.object));
    let containers = specs.flat_map(|spec| [spec.list("initContainers"), spec.list("containers")]);
    let mounts = containers
        .flatten()
        .flat_map(|container| container.list("volumeMounts"));

    let mut warnings = BTreeSet::new();
    for mount in mounts.filter(|mount| mount.has("subPath")) {
        let claim = plan.claims.iter().find(|claim| mount["name"] == claim.name);
        if let Some(ClaimSource::Bind { path }) = claim.map(|claim| &claim.source) {
            let directory = resolved(&path.join(mount.text("subPath")));
            warnings.extend(disks::hidden_files(&directory, &table));
        }
    }
    warnings
}
