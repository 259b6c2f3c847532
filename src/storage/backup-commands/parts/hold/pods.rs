//! Stops the Pods that mount a held claim, and waits until they run again.

use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::Pod;
use sampan_client::objects::controller_of;
use sampan_client::pod::{self, node_of};
use sampan_client::{DeleteOptions, Error, ListParams, Waiter};
use sampan_message::command;
use sampan_types::keys;
use sampan_volumes::has_controller;
use sampan_volumes_backup_core::{Volume, annotate, uses_any};
use serde_json::json;

use super::{Hold, HoldError, Holds};
use crate::AppContents;
use crate::parts::node::ready_node;

const START_TIMEOUT: Duration = Duration::from_mins(3);
/// A Pod that is pinned to another node comes back there every time.
const MAX_MISPLACED: usize = 3;

/// What a hold does with the Pods of a Job.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Jobs {
    /// Until the release.
    Suspend,
    /// Like any other Pod.
    DeletePods,
}

impl Jobs {
    /// A command on a whole app suspends them.
    pub(crate) fn of(app: Option<&AppContents>) -> Self {
        app.map_or(Self::DeletePods, |_| Self::Suspend)
    }
}

impl Holds {
    /// Holds the volumes, and returns when the Pods that mount their claims have ended; at once for those of `dead` nodes.
    pub(crate) async fn stop_own_pods(
        &self,
        hold: &mut Hold,
        volumes: &[Volume],
        reason: &str,
        dead: &[String],
        jobs: Jobs,
    ) -> Result<(), HoldError> {
        for volume in volumes {
            annotate(
                &self.client,
                &volume.name,
                json!({keys::HOLD: reason, keys::HOLD_RENEWED: jiff::Timestamp::now()}),
            )
            .await?;
        }
        self.heartbeat.start(
            self.client.clone(),
            sampan_volumes_backup_core::names(volumes),
        );
        // A Pod that is created from now on cannot mount the volumes.
        let namespace = hold.record.namespace.clone();
        let mut pods = self.pods_in(&namespace).await?;
        pods.retain(|pod| uses_any(pod, volumes));
        // A suspended Job gets no new Pod that could be awaited.
        hold.record.had_pods |= pods.iter().any(|pod| {
            jobs == Jobs::DeletePods
                || controller_of(&pod.metadata).is_none_or(|owner| owner.kind != "Job")
        });
        for pod in &pods {
            hold.remember_if_bare(pod);
        }
        self.save(hold).await?;
        for pod in &pods {
            let is_dead = dead.iter().any(|node| node == node_of(pod));
            let job = controller_of(&pod.metadata).filter(|owner| owner.kind == "Job");
            // Deleting its Pod would fail the Job for good, even if this command then changes nothing.
            if let Some(job) = job.filter(|_| jobs == Jobs::Suspend && !pod::is_being_deleted(pod))
            {
                self.suspend_until_release(hold, &namespace, &job.name)
                    .await?;
                if !is_dead {
                    continue;
                }
            }
            self.delete_pod(pod, is_dead).await?;
        }
        let mut changes = Waiter::of::<Pod>(&self.client, Some(&namespace), None);
        while !pods.is_empty() {
            self.dialog.phase("stopping Pods");
            changes.wait().await;
            let left = self.pods_in(&namespace).await?;
            pods.retain(|pod| {
                left.iter()
                    .any(|other| pod::uid(other) == pod::uid(pod) && uses_any(other, volumes))
            });
            pods.retain(|pod| {
                !node_of(pod).is_empty() && !dead.iter().any(|node| node == node_of(pod))
            });
            for pod in &pods {
                ready_node(&self.client, node_of(pod)).await?;
            }
        }
        Ok(())
    }

    /// Ends the hold, and waits until a Pod runs again.
    pub(crate) async fn start_pods(&self, held: &mut Hold) -> Result<(), HoldError> {
        let hold = held.clone();
        if hold.record.had_pods {
            // While the record exists. Without it, a repeated command would leave these Pods waiting on their old node.
            let mut volumes = Volume::list(&self.client).await?;
            volumes.retain(|volume| hold.claims().any(|claim| claim == volume.claim));
            self.delete_misplaced_pods(&volumes).await?;
        }
        let volumes = self.release(held).await?;
        if !hold.record.had_pods {
            return Ok(());
        }
        let (began, mut deleted) = (Instant::now(), Vec::new());
        let mut changes = Waiter::of::<Pod>(&self.client, Some(&hold.record.namespace), None);
        loop {
            self.dialog.phase("starting Pods");
            let mut pods = self.pods_in(&hold.record.namespace).await?;
            pods.retain(|pod| uses_any(pod, &volumes) && !pod::is_being_deleted(pod));
            let misplaced = Vec::from_iter(pods.iter().filter(|pod| is_misplaced(pod, &volumes)));
            if misplaced.is_empty() && pods.iter().any(|pod| pod::phase(pod) == "Running") {
                break;
            }
            if began.elapsed() > START_TIMEOUT || deleted.len() > MAX_MISPLACED {
                let (name, namespace) = (&hold.record.claims[0], &hold.record.namespace);
                self.dialog.note(&format!(
                    "warning: the data is in place, but no Pod runs on it yet; see `{}`",
                    command!("sampan why pvc/{} -n {}", name, namespace)
                ));
                break;
            }
            for pod in &misplaced {
                self.delete_pod(pod, true).await?;
            }
            deleted.extend(misplaced.first().map(|pod| pod::uid(pod).to_owned()));
            changes.wait().await;
        }
        Ok(())
    }

    /// Before the hold ends, or a replicated volume would follow these Pods.
    pub(crate) async fn delete_misplaced_pods(&self, volumes: &[Volume]) -> Result<(), HoldError> {
        let Some(first) = volumes.first() else {
            return Ok(());
        };
        for pod in self.pods_in(&first.claim.namespace).await? {
            if uses_any(&pod, volumes) && is_misplaced(&pod, volumes) {
                self.delete_pod(&pod, true).await?;
            }
        }
        Ok(())
    }

    pub(super) async fn delete_pod(&self, pod: &Pod, is_forced: bool) -> Result<(), HoldError> {
        let options = DeleteOptions {
            grace_period_seconds: is_forced.then_some(0),
            ..DeleteOptions::uid(pod::uid(pod))
        };
        match self
            .client
            .delete::<Pod>(Some(pod::namespace(pod)), pod::name(pod), &options)
            .await
        {
            Err(error) if !error.is_not_found() && !error.is_conflict() => Err(error.into()),
            _ => Ok(()),
        }
    }

    pub(super) async fn pods_in(&self, namespace: &str) -> Result<Vec<Pod>, Error> {
        self.client
            .list(Some(namespace), &ListParams::default())
            .await
    }
}

/// Whether the Pod was scheduled while its volumes were still elsewhere, and a controller would replace it.
fn is_misplaced(pod: &Pod, volumes: &[Volume]) -> bool {
    !node_of(pod).is_empty()
        && has_controller(pod)
        && volumes.iter().all(|volume| volume.node != node_of(pod))
}
