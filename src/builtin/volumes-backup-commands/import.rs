//! `sampan volume convert` for a [`foreign`] volume.

use std::time::{Duration, Instant};

use anyhow::Context as _;
use k8s_openapi::api::core::v1::{Event, Node, PersistentVolume, PersistentVolumeClaim, Pod};
use k8s_openapi::api::storage::v1::VolumeAttachment;
use sampan_client::nodes::is_ready;
use sampan_client::{DeleteOptions, ListParams, ObjectKey, optional, pod};
use sampan_message::{Title, command};
use sampan_types::replicated::ReplicatedVolume;
use sampan_volumes::local_storage::directory;
use sampan_volumes::{claim_of, sharing};
use sampan_volumes_backup_core::Volume;
use sampan_volumes_backup_core::foreign::{self, Reader};
use sampan_volumes_backup_core::task::{Action, Destination};
use sampan_volumes_backup_repository::NAMESPACE;
use sampan_volumes_replicated as replicated;

use crate::hold::{Hold, authored};
use crate::relocate::moved;
use crate::{Operator, POLL_INTERVAL, RestoredVolume, destination};

/// For a driver to attach, mount or detach a volume.
const DRIVER_TIMEOUT: Duration = Duration::from_mins(5);

/// A claim's volume that Sampan has not provisioned.
pub(super) struct ForeignVolume {
    /// On the best of the nodes.
    pub(super) volume: Volume,
    /// All that can read it.
    pub(super) nodes: Vec<String>,
}

impl Operator {
    /// `None` unless the claim is bound to a foreign volume.
    pub(super) async fn foreign_volume_of(
        &self,
        key: &ObjectKey,
    ) -> anyhow::Result<Option<ForeignVolume>> {
        let Some(claim) = self.claim(key).await? else {
            return Ok(None);
        };
        let name = claim
            .spec
            .as_ref()
            .and_then(|spec| spec.volume_name.as_ref());
        let Some(name) = name.filter(|name| !name.is_empty()) else {
            return Ok(None);
        };
        let object = self.client.get_opt(None, name).await?;
        let Some(object) = object.filter(foreign::is_foreign) else {
            return Ok(None);
        };
        anyhow::ensure!(
            claim_of(&object).as_ref() == Some(key),
            "claim {} is not bound",
            Title::of(&key.namespace, &key.name)
        );

        let all: Vec<Node> = self.client.list(None, &ListParams::default()).await?;
        let nodes = foreign::source_nodes(&object, &all, &self.pods(&key.namespace).await?)
            .map_err(|why| anyhow::anyhow!("nothing was converted: volume {name} {why}"))?;
        let volume = foreign::volume(object, &nodes[0]).context("the volume has no name")?;

        let retained = foreign::retained(&volume).metadata.name.unwrap_or_default();
        let earlier = self
            .client
            .get_opt::<PersistentVolume>(None, &retained)
            .await?;
        anyhow::ensure!(
            earlier.is_none(),
            "nothing was converted: PersistentVolume {retained} exists, and its name is needed for the original"
        );
        if sharing::is_shared(&claim) {
            self.console
                .note("note: after the conversion, all Pods of this claim run on one node");
        }
        Ok(Some(ForeignVolume { volume, nodes }))
    }

    /// Stops the Pods, and copies the volume into `target`: a ReplicatedVolume, or else a directory. Returns the copy's path.
    pub(super) async fn stop_and_import(
        &self,
        hold: &mut Hold,
        source: &Volume,
        target: &str,
        command: &str,
    ) -> anyhow::Result<String> {
        let volumes = std::slice::from_ref(source);
        self.cancel_stale_tasks(&source.node, volumes).await?;
        self.remove_reader(&source.claim).await?;
        self.stop_pods(hold, volumes, command, &[]).await?;
        self.wait_until_detached(&source.name).await?;

        self.start_reader(source).await?;
        let import = Action::Import {
            volume: source.name.clone(),
            destination: Destination {
                volume: target.to_owned(),
                ..destination(source)
            },
        };
        let outcome = self.run(&source.node, import).await?;
        self.remove_reader(&source.claim).await?;

        let path = outcome.path.unwrap_or_default();
        anyhow::ensure!(
            replicated::is_name(target) || directory::belongs_to(&path, target),
            "node {} reports an invalid directory",
            source.node
        );
        Ok(path.display().to_string())
    }

    /// Gives the claim its copy at `path`, retains the original, and lets the Pods start.
    pub(super) async fn finish_import(
        &self,
        mut hold: Hold,
        source: &Volume,
        path: String,
        target: Option<&ReplicatedVolume>,
    ) -> anyhow::Result<Vec<RestoredVolume>> {
        // Anew, for its hold.
        let held = self.client.get(None, &source.name).await?;
        let mut replacement = foreign::without_storage(&held);
        let kind = match target {
            Some(volume) => {
                replacement.metadata = authored(&replacement.metadata);
                replicated::refer(&mut replacement, volume);
                "replicated"
            }
            None => {
                replacement = moved(&replacement, &self.ready_node(&source.node).await?, &path)?;
                "local-path"
            }
        };

        // The original comes last: when Longhorn deletes a volume, it also deletes the PersistentVolume that named it last.
        let retained = foreign::retained(source);
        let retained_name = retained.metadata.name.clone().unwrap_or_default();
        self.commit(&mut hold, vec![replacement, retained]).await?;
        self.delete_misplaced_pods(source).await?;
        self.start_pods(hold).await?;

        self.console.note(&format!(
            "run `{}` now, because earlier backups of the cluster refer to the original",
            command!("sampan backup")
        ));
        Ok(vec![RestoredVolume {
            claim: source.claim_name(),
            node: source.node.clone(),
            path,
            source: format!("a verified copy of its data in a {kind} volume"),
            replaced: Some(format!("persistentvolume/{retained_name}")),
            ..RestoredVolume::default()
        }])
    }

    async fn start_reader(&self, source: &Volume) -> anyhow::Result<()> {
        let name = foreign::reader_name(&source.claim);
        let reader = Reader::new(source)?;
        self.client.create(&reader.volume).await?;
        self.client.create(&reader.claim).await?;

        // The kubelet would back off from a claim that is not bound yet.
        let began = Instant::now();
        let is_bound = |claim: PersistentVolumeClaim| {
            claim.status.and_then(|status| status.phase).as_deref() == Some("Bound")
        };
        while !is_bound(self.client.get(Some(NAMESPACE), &name).await?) {
            self.pause(began, "binding the original").await?;
        }

        let mut pod = self.client.create(&reader.pod).await?;
        while !foreign::has_mounted(&pod) {
            let mut phase = format!("mounting the original on node {}", source.node);
            if let Some(warning) = self.last_warning(&pod).await? {
                phase = format!("{phase}: {warning}");
            }
            anyhow::ensure!(
                !pod::is_terminal_phase(pod::phase(&pod)),
                "failed while {phase}"
            );
            self.pause(began, &phase).await?;
            pod = self.client.get(Some(NAMESPACE), &name).await?;
        }
        Ok(())
    }

    /// Does nothing if the claim has no reader. Its PersistentVolume is the first object to come, and the last to go.
    pub(super) async fn remove_reader(&self, claim: &ObjectKey) -> anyhow::Result<()> {
        let name = foreign::reader_name(claim);
        if !self.exists::<PersistentVolume>(None, &name).await? {
            return Ok(());
        }
        self.abandon_reader_on_dead_node(&name).await?;
        self.delete_and_wait::<Pod>(Some(NAMESPACE), &name).await?;
        self.wait_until_detached(&name).await?;
        self.delete_and_wait::<PersistentVolumeClaim>(Some(NAMESPACE), &name)
            .await?;
        self.delete_and_wait::<PersistentVolume>(None, &name).await
    }

    /// Such a node confirms no deletion, which would keep the app stopped. The reader writes nothing, so it need not be fenced.
    async fn abandon_reader_on_dead_node(&self, name: &str) -> anyhow::Result<()> {
        let reader = self.client.get_opt::<Pod>(Some(NAMESPACE), name).await?;
        let Some(node) = reader.and_then(|pod| pod.spec?.node_name) else {
            return Ok(());
        };
        let node = self.client.get_opt::<Node>(None, &node).await?;
        if !node.is_some_and(|node| is_ready(&node)) {
            let options = DeleteOptions::default().grace_period(0);
            let deleted = self.client.delete::<Pod>(Some(NAMESPACE), name, &options);
            optional(deleted.await)?;
        }
        Ok(())
    }

    /// A driver needs the PersistentVolume to detach it.
    async fn wait_until_detached(&self, volume: &str) -> anyhow::Result<()> {
        let began = Instant::now();
        loop {
            let all: Vec<VolumeAttachment> = self.client.list(None, &ListParams::default()).await?;
            let mut specs = all.into_iter().map(|attachment| attachment.spec);
            let Some(attached) =
                specs.find(|spec| spec.source.persistent_volume_name.as_deref() == Some(volume))
            else {
                return Ok(());
            };
            let phase = format!("detaching the original from node {}", attached.node_name);
            self.pause(began, &phase).await?;
        }
    }

    async fn last_warning(&self, pod: &Pod) -> anyhow::Result<Option<String>> {
        let about =
            ListParams::fields(format!("involvedObject.uid={},type=Warning", pod::uid(pod)));
        let events: Vec<Event> = self.client.list(Some(NAMESPACE), &about).await?;
        let last = events
            .into_iter()
            .max_by_key(|event| event.last_timestamp.clone());
        Ok(last.and_then(|event| event.message))
    }

    async fn exists<K: sampan_client::Resource>(
        &self,
        namespace: Option<&str>,
        name: &str,
    ) -> anyhow::Result<bool> {
        Ok(self.client.get_opt::<K>(namespace, name).await?.is_some())
    }

    async fn delete_and_wait<K: sampan_client::Resource>(
        &self,
        namespace: Option<&str>,
        name: &str,
    ) -> anyhow::Result<()> {
        let options = DeleteOptions::default();
        optional(self.client.delete::<K>(namespace, name, &options).await)?;
        let began = Instant::now();
        while self.exists::<K>(namespace, name).await? {
            self.pause(began, "unmounting the original").await?;
        }
        Ok(())
    }

    /// Waits between two polls, or fails if the wait has taken too long.
    async fn pause(&self, began: Instant, phase: &str) -> anyhow::Result<()> {
        anyhow::ensure!(began.elapsed() < DRIVER_TIMEOUT, "timed out while {phase}");
        self.phase(phase);
        tokio::time::sleep(POLL_INTERVAL * 3).await;
        Ok(())
    }
}
