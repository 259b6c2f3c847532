//! Stops the Pods that reach a held volume by another claim or a `hostPath`, and lets them start again.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use anyhow::Context as _;
use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::Pod;
use sampan_client::{ObjectKey, Patch, Waiter, optional, pod};
use sampan_kubelet::volumes::path_hold;
use sampan_types::keys;
use sampan_volumes::claims_in_use;
use sampan_volumes_backup_core::overlap::Overlap;
use sampan_volumes_backup_core::plan::protection::check_survives;
use sampan_volumes_backup_core::plan::users::Mount;
use sampan_volumes_backup_core::{Volume, task};
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::{Hold, node_of};
use crate::{OlderNode, Operator};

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

impl Operator {
    /// Returns when those Pods have ended. The ones that replace them wait.
    pub(super) async fn stop_other_users(
        &self,
        hold: &mut Hold,
        volumes: &[Volume],
        reason: &str,
    ) -> anyhow::Result<()> {
        let mut pods = BTreeSet::new();
        // A Pod may have started before its path was held, so this repeats until it finds no further path.
        let mut enforced = BTreeSet::new();
        loop {
            let count = enforced.len();
            let found = self.users_of(volumes).await?;
            for user in found.iter().flat_map(|(_, users)| users) {
                if let Overlap::HostMount(mount_point) = &user.overlap {
                    anyhow::bail!(
                        "{} uses the volume through the host's mount at {}, which would stay on the old copy; stop that app and unmount it first",
                        user.mount.app,
                        mount_point.display()
                    );
                }
            }

            // A Pod that has a held claim stops and waits with that.
            let is_held = |mount: &Mount| {
                volumes
                    .iter()
                    .any(|held| mount.claim.as_ref() == Some(&held.claim))
            };
            let mounts = found
                .iter()
                .flat_map(|(_, users)| users)
                .map(|user| &user.mount);
            let own = BTreeSet::from_iter(
                mounts
                    .filter(|mount| is_held(mount))
                    .filter_map(|mount| mount.pod.clone()),
            );

            for (volume, mut users) in found {
                users.retain(|user| {
                    user.must_stop()
                        && !is_held(&user.mount)
                        && user.mount.pod.as_ref().is_none_or(|pod| !own.contains(pod))
                });
                for mount in users.into_iter().map(|user| user.mount) {
                    if enforced.insert((
                        volume.node.clone(),
                        mount.source.clone(),
                        mount.pod.is_some(),
                    )) {
                        match self.hold_path(hold, &volume, mount.source, reason).await {
                            Err(error) if error.is::<OlderNode>() && mount.pod.is_none() => {}
                            held => held.with_context(|| {
                                format!(
                                    "cannot keep {} off the volume, so stop it first",
                                    mount.app
                                )
                            })?,
                        }
                    }
                    pods.extend(mount.pod);
                }
            }
            if enforced.len() == count {
                break;
            }
        }

        let mut running = Vec::new();
        for key in pods {
            let found = self
                .client
                .get_opt::<Pod>(key.namespace(), &key.name)
                .await?;
            if let Some(pod) = found.filter(|pod| !node_of(pod).is_empty()) {
                self.check_can_stop(&pod).await?;
                running.push(pod);
            }
        }
        for pod in &running {
            self.stop_other_pod(hold, pod).await?;
        }
        for pod in &running {
            self.wait_until_ended(pod).await?;
        }
        Ok(())
    }

    async fn hold_path(
        &self,
        hold: &mut Hold,
        volume: &Volume,
        path: PathBuf,
        reason: &str,
    ) -> anyhow::Result<()> {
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
        self.sync_with(&volume.node, volume).await
    }

    async fn check_can_stop(&self, pod: &Pod) -> anyhow::Result<()> {
        anyhow::ensure!(
            owner(pod, "Node").is_none(),
            "the static Pod {} uses the volume; first move its manifest away",
            pod::name(pod)
        );
        for key in claims_in_use(pod) {
            if let Some(claim) = self.claim(&key).await? {
                check_survives(&claim, false)?;
            }
        }
        Ok(())
    }

    async fn stop_other_pod(&self, hold: &mut Hold, pod: &Pod) -> anyhow::Result<()> {
        if pod::is_being_deleted(pod) {
            return Ok(());
        }
        let namespace = pod::namespace(pod);
        self.console.note(&format!(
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
    ) -> anyhow::Result<()> {
        let jobs = &mut hold.record.others.jobs;
        jobs.insert((namespace.to_owned(), job.to_owned()));
        self.save(hold).await?;
        self.suspend_job(namespace, job, true).await
    }

    async fn wait_until_ended(&self, pod: &Pod) -> anyhow::Result<()> {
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
            self.phase("stopping Pods");
            self.ready_node(node_of(pod)).await?;
            changes.wait().await;
        }
        Ok(())
    }

    pub(super) async fn release_other_users(&self, hold: &Hold) -> anyhow::Result<()> {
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
    ) -> anyhow::Result<()> {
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
fn owner<'a>(pod: &'a Pod, kind: &str) -> Option<&'a str> {
    let mut owners = pod.metadata.owner_references.iter().flatten();
    Some(&owners.find(|owner| owner.kind == kind)?.name)
}
