//! `sampan volume promote`.

use std::cmp::Ordering;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use sampan_client::{Client, ObjectKey, Patch};
use sampan_message::{Title, command};
use sampan_replication::protocol::{Mode, State};
use sampan_types::keys;
use sampan_types::replicated::{Health, ReplicatedVolume};
use sampan_volumes::claim_name;
use sampan_volumes_backup_core::plan::order::DataCopy;
use sampan_volumes_backup_core::plan::source::Copies;
use sampan_volumes_backup_core::{Volume, annotate};
use sampan_volumes_backup_repository::restic::Restic;
use sampan_volumes_replicated::Lag;
use serde_json::json;

use crate::parts::choice::describe_rival;
use crate::parts::replicated::{mounted, placed, wait_for};
use crate::verbs::backup::snapshot_restored;
use crate::{Cluster, Dialog, RestoredVolume, Tasks};

/// How long a node gets to find and attach a copy that the cluster does not know of. It may have to install the tools.
const SEARCH_TIMEOUT: Duration = Duration::from_mins(2);

/// Makes a copy the primary although it is not proven to be current.
pub async fn promote(
    cluster: &Cluster,
    tasks: &Tasks,
    dialog: &Dialog,
    claim: &ObjectKey,
    node: &str,
) -> anyhow::Result<Vec<RestoredVolume>> {
    let bound = cluster.volume_of(claim).await?;
    let name = bound.replicated().with_context(|| {
        format!(
            "claim {} is not replicated",
            Title::of_key(&claim_name(claim))
        )
    })?;
    cluster.ready_node(node).await?;
    let seen: ReplicatedVolume = cluster.client.get(None, name).await?;
    anyhow::ensure!(
        seen.status.health != Health::Healthy,
        "the volume is healthy; `{}` changes its node without loss",
        command!("sampan volume move")
    );
    let is_serving = seen.status.health == Health::Degraded
        && seen.primary() == Some(node)
        && seen.state().is_some_and(|state| !state.recovering);
    if seen.status.differed && is_serving {
        return accept(&cluster.client, dialog, &bound.claim_name(), name).await;
    }

    let is_awaited = |mut state: State| state.force_switchover(node).is_some();
    if seen.state().cloned().is_some_and(is_awaited) {
        return force_switchover(&cluster.client, dialog, &seen, node).await;
    }

    let seen = search(&cluster.client, dialog, seen, node).await?;
    let no_copy = || {
        format!(
            "node {node} has no whole copy of the volume; `{}` uses the last snapshot instead",
            command!("sampan volume restore")
        )
    };
    seen.state()
        .cloned()
        .and_then(|mut state| state.force(node))
        .with_context(no_copy)?;

    dialog
        .ask(format!(
            "{}{} The other copy is moved aside and built anew. Continue on node {node}?",
            loss(&seen, node),
            rival_snapshot(cluster, dialog, &bound, Lag::of(&seen, node))
                .await
                .unwrap_or_default()
        ))
        .await?;
    loop {
        let mut volume: ReplicatedVolume = cluster.client.get(None, name).await?;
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
        volume.status.degraded_revision = None;
        volume.status.differed = false;
        match cluster.client.update(&volume).await {
            Err(error) if error.is_conflict() => {}
            updated => break updated.map(drop)?,
        }
    }
    let promoted = vec![placed(
        &bound.claim_name(),
        &mounted(&cluster.client, dialog, name).await?,
        "the copy that it had".to_owned(),
    )];
    // The owner has chosen this copy over any later snapshot.
    annotate(
        &cluster.client,
        &bound.name,
        json!({keys::VOLUME_NODE: node}),
    )
    .await?;
    snapshot_restored(cluster, tasks, dialog, &promoted).await;
    Ok(promoted)
}

/// A sentence about the volume's last snapshot, if that may be newer than a copy with this lag.
async fn rival_snapshot(
    cluster: &Cluster,
    dialog: &Dialog,
    volume: &Volume,
    lag: Lag,
) -> Option<String> {
    if !volume.status().expects_snapshot() || lag == Lag::None {
        return None;
    }
    let copies = match cluster
        .with_snapshots(Copies::default(), Restic::list)
        .await
    {
        Ok(copies) => copies,
        Err(error) => {
            return Some(format!(
                " The repository may hold a newer snapshot: {error:#}."
            ));
        }
    };
    let last = DataCopy::Snapshot(copies.last_of(&volume.name)?);
    let verdict = match copies.compare(last, DataCopy::Replica(&volume.name, lag)) {
        Some(Ordering::Less) => return None,
        Some(_) => "is NEWER",
        None => "may be newer",
    };
    let snapshot = describe_rival(dialog, &copies, &volume.claim, last, None)?;
    Some(format!(" A snapshot {verdict} than this copy: {snapshot}."))
}

/// Lets the standby take over as after a power cut of the primary, whose copy then only has to catch up.
async fn force_switchover(
    client: &Client,
    dialog: &Dialog,
    seen: &ReplicatedVolume,
    node: &str,
) -> anyhow::Result<Vec<RestoredVolume>> {
    dialog.ask(format!(
        "Node {} may not have written all data to disk. What the app did not flush itself, even in closed files, may be LOST. Continue on node {node}?",
        seen.primary().unwrap_or_default()
    ))
    .await?;

    let name = seen.name();
    loop {
        let mut volume: ReplicatedVolume = client.get(None, name).await?;
        if volume.primary() == Some(node) {
            break;
        }
        let state = volume.status.replication.as_mut();
        state
            .and_then(|state| state.force_switchover(node))
            .context("nothing was promoted, because the volume's state has changed meanwhile")?;
        match client.update(&volume).await {
            Err(error) if error.is_conflict() => {}
            updated => break updated.map(drop)?,
        }
    }

    wait_for(client, dialog, name, |volume| {
        let has_moved = volume.primary() == Some(node);
        let mode = volume.state().map(|state| state.assignment.mode);
        anyhow::ensure!(
            has_moved || mode == Some(Mode::IsolatingStandby),
            "node {node} did not take over; run the command again"
        );
        Ok(has_moved)
    })
    .await?;
    let volume = mounted(client, dialog, name).await?;
    let source = "all that had been flushed".to_owned();
    Ok(vec![placed(&seen.spec.claim, &volume, source)])
}

/// Ends the warning about a difference, after which the standby is built anew in any case.
async fn accept(
    client: &Client,
    dialog: &Dialog,
    claim: &str,
    name: &str,
) -> anyhow::Result<Vec<RestoredVolume>> {
    dialog
        .ask("Accept this node's data as right?".to_owned())
        .await?;
    let patch = Patch::Merge(json!({"status": {"differed": false}}));
    let volume: ReplicatedVolume = client.patch(None, name, &patch).await?;
    Ok(vec![placed(
        claim,
        &volume,
        "the copy that it had".to_owned(),
    )])
}

/// Makes a node that has no part in the volume look for a copy, because it may have got the disk of a dead one.
/// An empty report starts its search, and it withdraws that if it finds nothing.
async fn search(
    client: &Client,
    dialog: &Dialog,
    volume: ReplicatedVolume,
    node: &str,
) -> anyhow::Result<ReplicatedVolume> {
    if volume
        .state()
        .is_none_or(|state| state.reports.contains_key(node))
    {
        return Ok(volume);
    }
    let patch = Patch::Merge(json!({"status": {"replication": {"reports": {node: {}}}}}));
    client
        .patch::<ReplicatedVolume>(None, volume.name(), &patch)
        .await?;

    let began = Instant::now();
    wait_for(client, dialog, volume.name(), |volume| {
        let report = volume.state().and_then(|state| state.reports.get(node));
        let has_responded =
            report.is_none_or(|report| report.device.is_some() || report.error.is_some());
        Ok(has_responded || began.elapsed() > SEARCH_TIMEOUT)
    })
    .await
}

/// What the copy on this node may lack.
fn loss(volume: &ReplicatedVolume, node: &str) -> String {
    let is_recovering = volume.state().is_some_and(|state| state.recovering);
    let trust = volume
        .state()
        .and_then(|state| Some(state.report(node)?.trust));
    match (volume.primary() == Some(node), &volume.status.degraded_at) {
        _ if is_recovering => format!(
            "The cluster was restored, so it does not know whether another node went on without node {node}. If one did, all that it wrote is LOST."
        ),
        _ if trust.is_some_and(|trust| trust.suspect) => format!(
            "The copy on node {node} is older than it should be, as after its disk was put back from an image. What was written since is LOST."
        ),
        (false, _) if trust.is_some_and(|trust| !trust.verified) => format!(
            "The copy on node {node} has not been compared with the primary's. It may be behind, damaged or blank, and what it lacks is LOST."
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
