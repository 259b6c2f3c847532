//! Keeps the garbage collector from deleting an app's claims with their owners, before their last snapshot and their checks.

use std::collections::BTreeSet;
use std::time::Instant;

use anyhow::Context as _;
use sampan_api::Target;
use sampan_api::json::Json as _;
use sampan_client::{Patch, Waiter};
use sampan_volumes_backup_core::plan::removal::{RemovalPlan, Stage, uid};
use sampan_volumes_backup_core::workloads::target;
use serde_json::json;

use super::deletion::{DELETION_TIMEOUT, present};
use crate::Cluster;

const STATEFUL_SET: &str = "StatefulSet";

/// Takes the owners off the plan's claims. The backup of the cluster has them, so a restore brings them back.
pub(super) async fn detach_claims(cluster: &Cluster, plan: &RemovalPlan) -> anyhow::Result<()> {
    // A StatefulSet would adopt its claims again.
    let mut sets = BTreeSet::new();
    for (stage, object) in &plan.deleted {
        if object.saved["kind"] == STATEFUL_SET {
            sets.insert((object.name(), uid(object)));
        } else if let Some(owner) = object.saved.controller()
            && *stage == Stage::Claims
            && owner["kind"] == STATEFUL_SET
        {
            sets.insert((owner.text("name"), owner.text("uid")));
        }
    }
    for (name, uid) in sets {
        let set = target(STATEFUL_SET, &plan.app.app.namespace, Some(name))?;
        retain_claims(cluster, &set, uid)
            .await
            .with_context(|| format!("cannot make StatefulSet {name} retain its claims"))?;
    }

    for (_, claim) in plan
        .deleted
        .iter()
        .filter(|(stage, _)| *stage == Stage::Claims)
    {
        let present = present(cluster, claim).await?;
        if present.is_some_and(|present| present.has("metadata.ownerReferences")) {
            let patch = json!({"metadata": {"uid": uid(claim), "ownerReferences": null}});
            cluster
                .client
                .patch_raw(&claim.target, &Patch::Merge(patch))
                .await
                .with_context(|| format!("cannot detach {} from its owner", claim.title()))?;
        }
    }
    Ok(())
}

/// Turns `whenDeleted: Delete` off, and waits until the controller knows it.
async fn retain_claims(cluster: &Cluster, target: &Target, uid: &str) -> anyhow::Result<()> {
    let began = Instant::now();
    let mut changes = Waiter::new(&cluster.client, target.clone());
    let mut is_patched = false;
    while let Some(set) = cluster.get_json(target).await? {
        if set["metadata"]["uid"] != uid || set.is_deleting() {
            break;
        }
        if set.text("spec.persistentVolumeClaimRetentionPolicy.whenDeleted") == "Delete" {
            let policy = json!({"persistentVolumeClaimRetentionPolicy": {"whenDeleted": "Retain"}});
            let patch = json!({"metadata": {"uid": uid}, "spec": policy});
            cluster
                .client
                .patch_raw(target, &Patch::Merge(patch))
                .await?;
            is_patched = true;
        } else if !is_patched
            || set.int("status.observedGeneration") >= set.int("metadata.generation")
        {
            break;
        }
        anyhow::ensure!(
            began.elapsed() < DELETION_TIMEOUT,
            "its controller does not respond, or a tool undoes the change"
        );
        changes.wait().await;
    }
    Ok(())
}
