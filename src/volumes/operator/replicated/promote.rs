//! `sampan volume promote`.

use anyhow::Context as _;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use sampan_client::ObjectKey;
use sampan_replication::health::Health;
use sampan_replication::resource::ReplicatedVolume;

use super::placed;
use crate::host;
use crate::operator::{Operator, RestoredVolume};

impl Operator {
    /// Makes a copy the primary although it is not proven to be current.
    pub async fn promote(
        &self,
        claim: &ObjectKey,
        node: &str,
    ) -> anyhow::Result<Vec<RestoredVolume>> {
        let bound = self.volume_of(claim).await?;
        let name = bound
            .replicated()
            .with_context(|| format!("claim {} is not replicated", host(claim)))?;
        self.ready_node(node).await?;
        let seen: ReplicatedVolume = self.client.get(None, name).await?;
        anyhow::ensure!(
            seen.status.health != Health::Healthy,
            "the volume is healthy; `sampan volume move` changes its node without loss"
        );
        let no_copy = || {
            format!(
                "node {node} has no whole copy of the volume; `sampan volume restore` uses the last snapshot instead"
            )
        };
        seen.state()
            .cloned()
            .and_then(|mut state| state.force(node))
            .with_context(no_copy)?;

        self.confirm(format!(
            "{} The other copy is moved aside and built anew. Continue on node {node}?",
            loss(&seen, node)
        ))
        .await?;
        loop {
            let mut volume: ReplicatedVolume = self.client.get(None, name).await?;
            let summary = |one: &ReplicatedVolume| {
                (
                    one.status.health,
                    one.state().map(|state| state.assignment.clone()),
                )
            };
            anyhow::ensure!(
                summary(&volume) == summary(&seen),
                "nothing was promoted, because the volume's state has changed meanwhile"
            );
            volume
                .status
                .replication
                .as_mut()
                .and_then(|state| state.force(node))
                .with_context(no_copy)?;
            let now = Some(Time(jiff::Timestamp::now()));
            (volume.status.moved_at, volume.status.degraded_at) = (now.clone(), now);
            volume.status.differed = false;
            match self.client.update(&volume).await {
                Err(error) if error.is_conflict() => {}
                updated => break updated.map(drop)?,
            }
        }
        Ok(vec![placed(
            &bound.host(),
            &self.mounted(name).await?,
            "the copy that it had".to_owned(),
        )])
    }
}

/// What the copy on this node may lack.
fn loss(volume: &ReplicatedVolume, node: &str) -> String {
    let is_recovering = volume.state().is_some_and(|state| state.recovering);
    match (volume.primary() == Some(node), &volume.status.degraded_at) {
        _ if is_recovering => format!(
            "The cluster was restored, so it does not know whether another node went on without node {node}. If one did, all that it wrote is LOST."
        ),
        (true, _) => format!(
            "Node {node} was the primary. Nothing is lost, unless its disk had failed: then the writes since that failure are LOST."
        ),
        (false, Some(since)) => format!(
            "The copy on node {node} is behind: what was written since about {:.0} is LOST.",
            since.0
        ),
        (false, None) => format!(
            "The copy on node {node} was current when last heard of. If it stopped before the primary did, the writes in between are LOST."
        ),
    }
}
