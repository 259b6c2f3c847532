//! Stops the Pods that reach a held volume by another claim or a `hostPath`, and lets them start again.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::Pod;
use sampan_client::{ObjectKey, Patch, Waiter, optional, pod};
use sampan_kubelet::volumes::path_hold;
use sampan_types::keys;
use sampan_volumes_backup_core::{Volume, task};
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::{Hold, HoldError, Holds, node_of};
use crate::parts::node::ready_node;

/// What a hold has done to the other users of its volumes, and has to take back.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct HeldUsers {
    /// The held paths of each node.
    paths: BTreeMap<String, BTreeSet<PathBuf>>,
    /// The namespace and name of each suspended Job. Deleting its Pod would fail it.
    jobs: BTreeSet<(String, String)>,
}

impl HeldUsers {
    pub(super) fn is_empty(&self) -> bool {
        self.paths.is_empty() && self.jobs.is_empty()
    }
}

impl Hold {
    pub(crate) fn has_paths_on(&self, node: &str) -> bool {
        self.record.others.paths.contains_key(node)
    }

    fn path_annotation(&self) -> String {
        let name = self.metadata.name.as_deref().unwrap_or_default();
        format!("{}{name}", keys::PATH_HOLD_PREFIX)
    }
}

impl Holds {
    pub(crate) async fn hold_path(
        &self,
        hold: &mut Hold,
        volume: &Volume,
        path: PathBuf,
        reason: &str,
    ) -> Result<(), HoldError> {
        let paths = hold
            .record
            .others
            .paths
            .entry(volume.node.clone())
            .or_default();
        paths.insert(path);
        let value = path_hold::annotation(reason, paths);
        self.save(hold).await?;
        task::patch(
            &self.client,
            &volume.node,
            json!({hold.path_annotation(): value}),
        )
        .await?;
        Ok(())
    }

    /// Returns when they have ended.
    pub(crate) async fn stop_other_pods(
        &self,
        hold: &mut Hold,
        pods: &[Pod],
    ) -> Result<(), HoldError> {
        for pod in pods {
            self.stop_other_pod(hold, pod).await?;
        }
        for pod in pods {
            self.wait_until_ended(pod).await?;
        }
        Ok(())
    }

    async fn stop_other_pod(&self, hold: &mut Hold, pod: &Pod) -> Result<(), HoldError> {
        if pod::is_being_deleted(pod) {
            return Ok(());
        }
        let namespace = pod::namespace(pod);
        self.dialog.note(&format!(
            "stopping Pod {namespace}/{} until the data is in place",
            pod::name(pod)
        ));
        if let Some(job) = owner(pod, "Job") {
            return self.suspend_until_release(hold, namespace, job).await;
        }
        hold.remember_if_bare(pod);
        self.save(hold).await?;
        self.delete_pod(pod, false).await
    }

    pub(crate) async fn suspend_until_release(
        &self,
        hold: &mut Hold,
        namespace: &str,
        job: &str,
    ) -> Result<(), HoldError> {
        let jobs = &mut hold.record.others.jobs;
        jobs.insert((namespace.to_owned(), job.to_owned()));
        self.save(hold).await?;
        self.suspend_job(namespace, job, true).await
    }

    async fn wait_until_ended(&self, pod: &Pod) -> Result<(), HoldError> {
        let key = ObjectKey::of(&pod.metadata);
        let mut changes = Waiter::of::<Pod>(&self.client, key.namespace(), Some(&key.name));
        let still_runs = |live: Pod| {
            pod::uid(&live) == pod::uid(pod) && !pod::is_terminal_phase(pod::phase(&live))
        };
        while self
            .client
            .get_opt(key.namespace(), &key.name)
            .await?
            .is_some_and(still_runs)
        {
            self.dialog.phase("stopping Pods");
            ready_node(&self.client, node_of(pod)).await?;
            changes.wait().await;
        }
        Ok(())
    }

    pub(super) async fn release_other_users(&self, hold: &Hold) -> Result<(), HoldError> {
        for node in hold.record.others.paths.keys() {
            optional(task::patch(&self.client, node, json!({hold.path_annotation(): null})).await)?;
        }
        for (namespace, job) in &hold.record.others.jobs {
            self.suspend_job(namespace, job, false).await?;
        }
        Ok(())
    }

    async fn suspend_job(
        &self,
        namespace: &str,
        name: &str,
        is_suspended: bool,
    ) -> Result<(), HoldError> {
        let patch = Patch::Merge(json!({"spec": {"suspend": is_suspended}}));
        optional(
            self.client
                .patch::<Job>(Some(namespace), name, &patch)
                .await,
        )?;
        Ok(())
    }
}

/// The name of the Pod's owner of this kind.
pub(crate) fn owner<'a>(pod: &'a Pod, kind: &str) -> Option<&'a str> {
    let mut owners = pod.metadata.owner_references.iter().flatten();
    Some(&owners.find(|owner| owner.kind == kind)?.name)
}
