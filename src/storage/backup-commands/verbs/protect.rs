//! Takes the snapshots of several volumes together, before a command changes their images.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::Context as _;
use sampan_client::{ObjectKey, Recorder};
use sampan_message::{Untrusted, command};
use sampan_volumes_backup_core::Volume;
use sampan_volumes_backup_core::task::reply::LocalCopies;
use sampan_volumes_backup_core::task::request;
use sampan_volumes_backup_core::update::record::{Update, UpdateKind};
use sampan_volumes_backup_core::update::{has_opted_out, max_pause, warn_unprotected};

use crate::parts::tasks::TaskError;
use crate::verbs::backup::back_up;
use crate::{Admin, Cluster, Dialog, Tasks};

/// For a withdrawal, which takes no time unless another command's task comes first.
const TIMEOUT: Duration = Duration::from_secs(70);

/// What the snapshot before a change of images is good for, the best first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Protection {
    /// It holds every write, and the new version has never run on that data.
    Whole,
    /// It holds every write, but the new version may have run before.
    LaterAttempt,
    /// The images return to those from before the last update, and an undo looks past that.
    Rollback,
    /// A node does not confirm it.
    Unknown,
}

/// The volumes of these claims that get a snapshot before an update, and why others do not although they have not opted out.
pub async fn protectable(
    cluster: &Cluster,
    tasks: &Tasks,
    claims: &[ObjectKey],
) -> (Vec<Volume>, Vec<String>) {
    let mut volumes = Vec::new();
    let mut obstacles = BTreeSet::new();
    for claim in claims {
        match protected_volume(cluster, tasks, claim).await {
            Ok(volume) => volumes.extend(volume),
            Err(error) => drop(obstacles.insert(format!("{error:#}"))),
        }
    }
    (volumes, Vec::from_iter(obstacles))
}

async fn protected_volume(
    cluster: &Cluster,
    tasks: &Tasks,
    key: &ObjectKey,
) -> anyhow::Result<Option<Volume>> {
    if cluster
        .claim(key)
        .await?
        .is_none_or(|claim| has_opted_out(&claim))
    {
        return Ok(None);
    }
    let volume = cluster.volume_of(key).await?;
    max_pause(&volume).with_context(|| {
        format!(
            "snapshots before updates are off; `{}` turns them on",
            command!("sampan backup setup --before-updates=true")
        )
    })?;
    // This shows that its node is up.
    tasks.image_record(&volume).await?;
    Ok(Some(volume))
}

impl Admin {
    /// Backs up the volumes whose snapshot will go to the repository, while their app still runs. That leaves little to upload later.
    pub async fn prepare_update(&self, volumes: &[Volume]) {
        let backed_up = async {
            let mut claims = Vec::new();
            for (own, outcome) in self.forecast_copies(volumes).await? {
                if let Some(obstacle) = outcome.obstacles.first() {
                    self.dialog.note(&format!(
                        "{}, so the snapshot goes to the repository, most of it while the app runs",
                        Untrusted::from_node(obstacle)
                    ));
                    claims.extend(own);
                }
            }
            if claims.is_empty() {
                return Ok(Vec::new());
            }
            let (_, errors) = back_up(&self.cluster, &self.tasks, &claims).await?;
            anyhow::Ok(errors)
        };
        // The snapshot itself may succeed all the same, once the app has stopped.
        for error in backed_up
            .await
            .unwrap_or_else(|error| vec![format!("{error:#}")])
        {
            self.dialog.note(&format!("warning: {error}"));
        }
    }

    /// For each node: its claims, and what it lacks for local copies of them.
    pub(crate) async fn forecast_copies(
        &self,
        volumes: &[Volume],
    ) -> anyhow::Result<Vec<(Vec<ObjectKey>, LocalCopies)>> {
        let mut forecasts = Vec::new();
        for node in BTreeSet::from_iter(volumes.iter().map(|volume| &volume.node)) {
            let own = || volumes.iter().filter(|volume| volume.node == *node);
            let action = request::SnapshotUpdate {
                volumes: own().map(|volume| volume.name.clone()).collect(),
                update: Update {
                    kind: UpdateKind::Forecast,
                    ..Update::default()
                },
            };
            let outcome = match self.tasks.run(node, action).await {
                Err(TaskError::NodeLacks(lack)) => {
                    self.dialog.note(&format!(
                        "note: cannot check the time and space for local copies: {lack}"
                    ));
                    continue;
                }
                outcome => outcome?,
            };
            forecasts.push((own().map(|volume| volume.claim.clone()).collect(), outcome));
        }
        Ok(forecasts)
    }
}

/// Returns why some volumes have no snapshot. A node gives up its local copy after a minute, but an upload takes as long as it needs.
pub async fn protect(tasks: &Tasks, volumes: &[Volume], update: &Update) -> Vec<String> {
    let taken = snapshot_update(tasks, volumes, update).await;
    taken.unwrap_or_else(|error| vec![format!("{error:#}")])
}

/// What an undo would make of the update that [`protect`] has just recorded without a failure.
pub async fn protection(tasks: &Tasks, volumes: &[Volume], id: &str) -> Protection {
    let mut weakest = Protection::Whole;
    for volume in volumes {
        let history = tasks.image_record(volume).await.unwrap_or_default();
        let found = history.updates.iter().find(|update| update.id == id);
        weakest = weakest.max(match found {
            None => Protection::Unknown,
            Some(update) if update.kind == UpdateKind::Rollback => Protection::Rollback,
            Some(update) if update.attempt.is_first() => Protection::Whole,
            Some(_) => Protection::LaterAttempt,
        });
    }
    weakest
}

/// Has `sampan status` show an update that goes on although some of these claims have no snapshot. Opt-outs get no warning.
pub async fn report_unprotected(cluster: &Cluster, claims: &[ObjectKey], reasons: &[String]) {
    let recorder = Recorder::new(cluster.client.clone(), "volume-backup", "");
    for claim in claims.iter().filter(|_| !reasons.is_empty()) {
        if cluster
            .volume_of(claim)
            .await
            .is_ok_and(|volume| max_pause(&volume).is_some())
        {
            warn_unprotected(&recorder, claim, &reasons.join("; "));
            // One problem is enough for one update.
            return;
        }
    }
}

/// Takes back [`protect`] for the update of this ID, which has not run. Returns whether all nodes have done so.
pub async fn withdraw(tasks: &Tasks, dialog: &Dialog, volumes: &[Volume], id: &str) -> bool {
    let update = Update {
        id: id.to_owned(),
        kind: UpdateKind::Withdrawn,
        ..Update::default()
    };
    let Ok(failures) = tokio::time::timeout(TIMEOUT, protect(tasks, volumes, &update)).await else {
        tasks.cancel().await;
        dialog.note("the update may stay recorded: a node takes over a minute");
        return false;
    };
    for failure in &failures {
        dialog.note(&format!("the update may stay recorded: {failure}"));
    }
    failures.is_empty()
}

/// The volumes of each node are of one instant. Returns why some have no snapshot.
pub(crate) async fn snapshot_update(
    tasks: &Tasks,
    volumes: &[Volume],
    update: &Update,
) -> anyhow::Result<Vec<String>> {
    let mut failures = Vec::new();
    for node in BTreeSet::from_iter(volumes.iter().map(|volume| &volume.node)) {
        let own = volumes.iter().filter(|volume| volume.node == *node);
        let action = request::SnapshotUpdate {
            volumes: own.map(|volume| volume.name.clone()).collect(),
            update: update.clone(),
        };
        failures.extend(tasks.run(node, action).await?.unprotected);
    }
    Ok(failures)
}
