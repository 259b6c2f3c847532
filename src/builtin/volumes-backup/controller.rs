//! Schedules volume backups, records their results, and restores volumes after `sampan restore --from`. Without a
//! repository it only watches one ConfigMap.

mod behind;
mod jobs;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::{ConfigMap, Node, PersistentVolume, PersistentVolumeClaim, Pod};
use k8s_openapi::jiff::{SignedDuration, Timestamp};
use sampan_client::nodes::is_ready;
use sampan_client::warnings::Warnings;
use sampan_client::{Client, Error, ListParams, Lister, Reconcile, Reconciler, Recorder};
use sampan_config::Settings;
use sampan_kubelet::volumes::path_hold;
use sampan_ops::data_dir::RECOVERY_FILE;
use sampan_store::Store;
use sampan_types::backup::{
    NAME, Policy, RECOVER_IN_USE, RECOVER_LATEST as LATEST, SET_UP, Status,
};
use sampan_types::keys;
use sampan_util::clock::STEPS;
use sampan_util::{Backoff, Shutdown, disk};
use serde_json::json;

use super::metrics::Metrics;
use super::schedule::{Calendar, Frequency, Uploads};
use super::task::{self, Action, Outcome, Task};
use super::{Volume, annotate, group_of, names, outage, record, record_at};
use crate::plan::restore;
use crate::repository::cluster::Recovery;
use crate::repository::config::Config;
use crate::repository::{NAMESPACE, lineage, setup};

/// The newest format of [`RECOVERY_FILE`].
const RECOVERY_FORMAT: u64 = 1;
/// The cache shows our own write within this time.
const SETTLE: Duration = Duration::from_secs(30);
/// Bounds the wait for a date, which may be the end of time.
const MAX_SLEEP: Duration = Duration::from_hours(1);
/// Between checks on open tasks.
const RECHECK: Duration = Duration::from_secs(60);
/// After a failed task. Without jitter, every attempt could meet the same moment of a link that drops regularly.
const RETRY: Backoff = Backoff::new(RECHECK, RECHECK);
/// An app waits for its recovery, so the first retry comes sooner. That also shifts it further than jitter does.
const RECOVERY_RETRY: Backoff = Backoff::new(SETTLE, RECHECK);
const RESPONSE_TIMEOUT: SignedDuration = SignedDuration::from_mins(5);
/// A backup that takes longer gets a Warning, but goes on: a first upload can take days.
const SLOW_BACKUP: SignedDuration = SignedDuration::from_hours(24);
/// After this, the command that posted a finished task is taken to be gone.
const ABANDONED: SignedDuration = SignedDuration::from_mins(10);

pub async fn run(
    client: Client,
    settings: Arc<Settings>,
    store: Arc<dyn Store>,
    metrics: Arc<Metrics>,
    stop: Shutdown,
) -> anyhow::Result<()> {
    let schedule = sampan_ops::backup::schedule::parse(&settings)?;
    let mut controller = Controller {
        calendar: Calendar {
            schedule,
            zone: sampan_ops::backup::schedule::local_zone(),
        },
        jobs: [false, true].map(|is_offsite| {
            jobs::Jobs::new(Arc::clone(&settings), Arc::clone(&store), is_offsite)
        }),
        started: Instant::now(),
        warnings: None,
        resting: HashMap::new(),
        boots: behind::ComparedBoots::default(),
        settings,
        metrics,
    };
    Reconciler::new(client, stop)
        .run("volume-backup-controller", &mut controller)
        .await;
    Ok(())
}

struct Controller {
    settings: Arc<Settings>,
    calendar: Calendar,
    jobs: [jobs::Jobs; 2],
    /// When this server became the leader.
    started: Instant,
    warnings: Option<Warnings>,
    /// Until when a volume gets no new task, or a finished task is not handled again.
    resting: HashMap<String, Instant>,
    boots: behind::ComparedBoots,
    metrics: Arc<Metrics>,
}

/// A server that no longer leads exports nothing.
impl Drop for Controller {
    fn drop(&mut self) {
        self.metrics.clear();
    }
}

impl Reconcile for Controller {
    async fn reconcile(&mut self, api: &Reconciler) -> Result<(), Error> {
        let as_error = |error: anyhow::Error| Error::Malformed(format!("{error:#}"));
        // A webhook can refuse the branch until its own volume is restored, so only backups wait for that.
        let branched = lineage::branch_if_restored(&api.client, &self.settings).await;
        let branched = branched.map_err(as_error);
        self.begin_recovery(&api.client).await.map_err(as_error)?;
        let own = ListParams::fields(format!("metadata.name={NAME}"));
        let configs = api
            .follow_with::<ConfigMap>(Some(NAMESPACE), own, |_| true)
            .await;
        let config = configs
            .get(Some(NAMESPACE), NAME)
            .map(|found| Config((*found).clone()))
            .unwrap_or_default();
        let Some(policy) = config.policy() else {
            self.metrics.clear();
            for jobs in &mut self.jobs {
                jobs.reconcile(api, &config, &self.calendar, &[], Uploads::Finished);
            }
            return branched;
        };
        let claims = api.follow::<PersistentVolumeClaim>(|_| true).await;
        let nodes = api
            .follow::<Node>(|node| {
                !task::tasks(node).is_empty()
                    || !is_ready(node)
                    || !behind::left_on(node).is_empty()
            })
            .await;
        let all = api
            .follow::<PersistentVolume>(|one| Volume::of(one).is_some())
            .await
            .list(None);
        let left = Vec::from_iter(
            nodes
                .list(None)
                .iter()
                .flat_map(|node| behind::left_on(node)),
        );
        let repositories = config
            .offsite()
            .into_iter()
            .chain([policy.repository.as_str()]);
        let directories = Vec::from_iter(repositories.filter(|address| address.starts_with('/')));
        let mut marked = Ok(());
        let mut uploads = Uploads::Finished;
        let (mut volumes, mut frequencies) = (Vec::new(), HashMap::new());
        for volume in all.iter().filter_map(|object| Volume::of(object)) {
            let Some(claim) = claims
                .get_key(&volume.claim)
                .filter(|claim| claim.metadata.uid == volume.claim_reference().uid)
            else {
                continue;
            };
            let (frequency, problem) = Frequency::of(&claim);
            let status = volume.status();
            let is_wanted = frequency != Frequency::Never;
            let running = nodes
                .get(None, &volume.node)
                .and_then(|node| backup_age(&node, &volume, self.started.elapsed()));
            uploads = uploads.max(match running {
                Some(_) => Uploads::Running,
                None if is_wanted && status.failures > 0 => Uploads::Interrupted,
                None => Uploads::Finished,
            });
            for (reason, message) in problems(&volume, is_wanted, running, problem) {
                self.warnings(api).raise(&*claim, reason, message);
            }
            if let Some(message) = behind::later_directory(&volume, &left) {
                self.warnings(api)
                    .raise(&*claim, "VolumeBehindCopy", message);
            }
            let pause = crate::update::wanted_pause(&policy, &claim);
            marked = marked
                .and(crate::publish_settings(&api.client, &volume, pause, &directories).await);
            frequencies.insert(volume.name.clone(), frequency);
            volumes.push(volume);
        }
        for message in jobs::failures(&config) {
            self.warnings(api).raise(&config.0, "BackupFailed", message);
        }
        for message in config.expiry_warnings() {
            self.warnings(api)
                .raise(&config.0, "SnapshotsExpiring", message);
        }
        self.warnings(api).finish(api);
        self.resting.retain(|_, until| *until > Instant::now());
        let followed = self.follow_tasks(api, &nodes).await;
        let recovered = self.recover(api, &nodes, &volumes, &frequencies).await;
        branched?;
        for jobs in &mut self.jobs {
            jobs.reconcile(api, &config, &self.calendar, &volumes, uploads);
        }
        volumes.retain(|volume| frequencies[&volume.name] != Frequency::Never);
        self.metrics.update(&config, &volumes);
        let compared = self.boots.compare(&api.client, &nodes, &volumes).await;
        let scheduled = self
            .schedule(api, &nodes, &volumes, &frequencies, &policy)
            .await;
        if let Some(until) = self.resting.values().min() {
            api.again_after(until.saturating_duration_since(Instant::now()));
        }
        followed
            .and(recovered)
            .and(compared)
            .and(scheduled)
            .and(marked)
    }
}

impl Controller {
    fn warnings(&mut self, api: &Reconciler) -> &mut Warnings {
        self.warnings.get_or_insert_with(|| {
            Warnings::new(Recorder::new(api.client.clone(), "volume-backup", ""))
        })
    }

    /// Marks all volumes, and drops what was under way when the cluster's backup was taken.
    async fn begin_recovery(&self, client: &Client) -> anyhow::Result<()> {
        let path = self.settings.server_dir().join(RECOVERY_FILE);
        let Some(Recovery { access, at }) = disk::read_record(&path, RECOVERY_FORMAT)? else {
            return Ok(());
        };
        for node in client.list::<Node>(None, &ListParams::default()).await? {
            for key in node
                .metadata
                .annotations
                .iter()
                .flatten()
                .map(|(key, _)| key)
            {
                if key.starts_with(keys::PATH_HOLD_PREFIX) {
                    let name = node.metadata.name.as_deref().unwrap_or_default();
                    task::patch(client, name, json!({key: null})).await?;
                }
            }
            for (id, _) in task::tasks(&node) {
                task::remove(
                    client,
                    node.metadata.name.as_deref().unwrap_or_default(),
                    &id,
                )
                .await?;
            }
        }
        let at = at.map_or_else(|| LATEST.to_owned(), |at| at.to_string());
        for volume in Volume::list(client).await? {
            annotate(
                client,
                &volume.name,
                json!({keys::RECOVER: at, keys::HOLD: null}),
            )
            .await?;
        }
        let policy = Config::load(client).await?.settings();
        setup::activate(client, &access, policy).await?;
        // The recovery clears each volume's last success, so its backup would count as overdue since the first setup.
        Config::write(client, json!({SET_UP: Timestamp::now()})).await?;
        disk::remove(&path)?;
        // If it came back after a power cut, the volumes would be recovered again.
        Ok(disk::sync_parent(&path)?)
    }

    fn is_busy(&self, volume: &Volume, nodes: &Lister<Node>) -> bool {
        let has_task = nodes.get(None, &volume.node).is_some_and(|node| {
            // A finished task whose command was killed stays for a while.
            let is_open = |id: &str, task: &Task| {
                task.is_background
                    || task::report(&node, id).is_none_or(|report| report.outcome.is_none())
            };
            task::tasks(&node)
                .iter()
                .any(|(id, task)| task.action.volumes().contains(&volume.name) && is_open(id, task))
        });
        has_task || volume.hold().is_some() || self.resting.contains_key(&volume.name)
    }

    fn rest(&mut self, names: &[String], time: Duration) {
        self.resting.extend(
            names
                .iter()
                .map(|name| (name.clone(), Instant::now() + time)),
        );
    }

    async fn follow_tasks(&mut self, api: &Reconciler, nodes: &Lister<Node>) -> Result<(), Error> {
        let all = nodes.list(None);
        for node in &all {
            let name = node.metadata.name.as_deref().unwrap_or_default();
            for (id, task) in task::tasks(node) {
                api.again_after(RECHECK);
                let now = Timestamp::now();
                let max_age = max_age(&task, self.started.elapsed(), STEPS.since_jump());
                let Some(outcome) = ending(node, &all, &id, &task, now, max_age)
                    .filter(|_| !self.resting.contains_key(&id))
                else {
                    continue;
                };
                let mut retry = RETRY.delay(0);
                match &task.action {
                    // Newer backups may have been recorded since its command was killed.
                    Action::Backup { .. } if !task.is_background => {}
                    Action::Backup { volumes, .. } => {
                        let ended = end_of(task.created, now, max_age);
                        record_at(&api.client, name, volumes, &outcome, ended).await?
                    }
                    Action::Compare { .. } => behind::record(&api.client, name, &outcome).await?,
                    Action::Recover { volume, .. } => {
                        let volume = Volume::get(&api.client, volume).await?;
                        if let Some(volume) = volume.filter(|volume| volume.node == name) {
                            retry = RECOVERY_RETRY.delay(volume.status().failures);
                            self.record_recovery(api, &volume, &outcome).await?
                        }
                    }
                    _ => {}
                }
                task::remove(&api.client, name, &id).await?;
                self.rest(&[id], SETTLE);
                self.rest(
                    task.action.volumes(),
                    if outcome.error.is_some() {
                        retry
                    } else {
                        SETTLE
                    },
                );
            }
        }
        Ok(())
    }

    async fn record_recovery(
        &mut self,
        api: &Reconciler,
        volume: &Volume,
        outcome: &Outcome,
    ) -> Result<(), Error> {
        let (node, name) = (volume.node.as_str(), volume.name.as_str());
        if outcome.error.is_some() {
            // The owner may have chosen meanwhile.
            if !volume.awaits_recovery() {
                return Ok(());
            }
            if outcome.is_in_use {
                let in_use = json!({keys::RECOVER: RECOVER_IN_USE});
                annotate(&api.client, name, in_use).await?;
            }
            return record(&api.client, node, &[name.to_owned()], outcome).await;
        }

        let aside = outcome.replaced.as_ref().map(|path| {
            let path = path.display();
            format!("; the older directory is kept in {node}:{path} until you remove it")
        });
        let (recorder, claim) = (&self.warnings(api).recorder, volume.claim_reference());
        match outcome
            .captured
            .first()
            .map(|one| (&one.warning, &one.snapshot))
        {
            Some((Some(warning), _)) => recorder.record(claim, true, "VolumeEmpty", warning),
            Some((None, snapshot)) => recorder.record(
                claim,
                false,
                "VolumeRestored",
                format!(
                    "restored the {} snapshot of {:.0}{}",
                    snapshot.consistency.name(),
                    snapshot.time,
                    aside.unwrap_or_default()
                ),
            ),
            None => recorder.record(
                claim,
                false,
                "VolumeKept",
                "the volume's directory exists, and was left as it is",
            ),
        }
        // Without a last attempt, the next backup is due at once.
        let restored = outcome.captured.first().map(|restored| &restored.snapshot);
        let status = restored
            .filter(|snapshot| snapshot.is_numbered())
            .map(|snapshot| {
                let status = Status {
                    recovered_from: Some(snapshot.position()),
                    ..Status::default()
                };
                json!(status).to_string()
            });
        annotate(
            &api.client,
            name,
            json!({keys::RECOVER: null, keys::BACKUP_STATUS: status}),
        )
        .await?;
        behind::record(&api.client, node, outcome).await
    }

    async fn recover(
        &mut self,
        api: &Reconciler,
        nodes: &Lister<Node>,
        volumes: &[Volume],
        frequencies: &HashMap<String, Frequency>,
    ) -> Result<(), Error> {
        for volume in volumes.iter().filter(|volume| volume.awaits_recovery()) {
            api.again_after(RECHECK);
            let nested = restore::nested_in(volume, volumes);
            let goes_first =
                |inner: &&Volume| inner.awaits_recovery() && inner.status().failures == 0;
            if nested.iter().any(goes_first) {
                continue;
            }
            // The task waits on the Node until its machine is back.
            if !self.is_busy(volume, nodes) && nodes.get(None, &volume.node).is_some() {
                let at = match recovery_time(volume) {
                    Ok(at) => at,
                    Err(error) => {
                        let names = std::slice::from_ref(&volume.name);
                        record(&api.client, &volume.node, names, &Outcome::failed(error)).await?;
                        self.rest(names, RECHECK);
                        continue;
                    }
                };
                let action = Action::Recover {
                    volume: volume.name.clone(),
                    at,
                    may_be_empty: frequencies[&volume.name] == Frequency::Never,
                    nested: Vec::from_iter(nested.iter().map(|inner| inner.path.clone())),
                };
                task::submit(&api.client, &volume.node, action, true).await?;
                self.rest(std::slice::from_ref(&volume.name), SETTLE);
            }
        }
        Ok(())
    }

    fn due(&self, volume: &Volume, frequency: Frequency, now: Timestamp) -> Timestamp {
        let created = volume.object.metadata.creation_timestamp.as_ref();
        let created = created.map_or(now, |time| time.0);
        self.calendar.due(frequency, &volume.status(), created, now)
    }

    async fn schedule(
        &mut self,
        api: &Reconciler,
        nodes: &Lister<Node>,
        volumes: &[Volume],
        frequencies: &HashMap<String, Frequency>,
        policy: &Policy,
    ) -> Result<(), Error> {
        let (now, mut pods) = (Timestamp::now(), None);
        let volumes = Vec::from_iter(
            volumes
                .iter()
                .filter(|volume| !volume.awaits_recovery())
                .cloned(),
        );
        for volume in &volumes {
            let due = self.due(volume, frequencies[&volume.name], now);
            let node = nodes.get(None, &volume.node);
            let is_back = node
                .as_ref()
                .is_some_and(|node| has_returned(node, &volume.status()));
            if due > now && !is_back {
                wake_at(api, due);
                continue;
            }
            if self.is_busy(volume, nodes) {
                continue;
            }
            if node
                .as_ref()
                .is_some_and(|node| outage::is_cut_off(node, &nodes.list(None), now))
            {
                api.again_after(RECHECK);
                continue;
            }
            let pods = match &mut pods {
                Some(pods) => pods,
                None => pods.insert(api.client.list::<Pod>(None, &ListParams::default()).await?),
            };
            let mut group = group_of(volume, &volumes, pods);
            if volume.status().failures > 0 {
                // A volume that keeps failing must not have the others backed up every ten minutes.
                group.retain(|other| {
                    other.status().failures > 0
                        || self.due(other, frequencies[&other.name], now) <= now
                });
            }
            let group = names(&group);
            if node.is_some_and(|node| is_ready(&node)) {
                let action = Action::Backup {
                    volumes: group.clone(),
                    max_pause_millis: policy.max_pause_millis,
                    chosen: Vec::new(),
                };
                task::submit(&api.client, &volume.node, action, true).await?;
            } else {
                record(
                    &api.client,
                    &volume.node,
                    &group,
                    &Outcome::failed(not_ready(&volume.node)),
                )
                .await?;
            }
            self.rest(&group, SETTLE);
        }
        Ok(())
    }
}

/// The time to which a volume is restored. A damaged one must not become the latest, which the owner may have wanted to undo.
fn recovery_time(volume: &Volume) -> Result<Option<Timestamp>, String> {
    match volume.recovery() {
        None | Some(LATEST | RECOVER_IN_USE) => Ok(None),
        Some(text) => text.parse().map(Some).map_err(|_| {
            format!(
                "annotation {RECOVER} of volume {} is damaged; set it to a time or to `{LATEST}`",
                volume.name
            )
        }),
    }
}

/// The reasons and messages of the Warnings on a volume's claim. `running` is the age of its open backup.
fn problems(
    volume: &Volume,
    is_wanted: bool,
    running: Option<SignedDuration>,
    invalid_annotation: Option<String>,
) -> impl Iterator<Item = (&'static str, String)> {
    let status = volume.status();
    let reason = if volume.awaits_recovery() {
        "VolumeRestoreFailed"
    } else {
        "VolumeBackupFailed"
    };
    let problems = [
        (
            "VolumeBackupSlow",
            running.filter(|age| *age > SLOW_BACKUP).map(|_| {
                format!(
                    "the backup on node {} has not finished within 24 hours, and continues",
                    volume.node
                )
            }),
        ),
        ("InvalidBackupAnnotation", invalid_annotation),
        (
            "VolumeBehindBackups",
            status
                .newer_snapshot
                .filter(|_| is_wanted)
                .map(|newer| newer.advice(&volume.claim.namespace, &volume.claim.name)),
        ),
        (
            reason,
            status
                .error
                .filter(|_| is_wanted || volume.awaits_recovery()),
        ),
        (
            "VolumeBackupLive",
            status
                .warning
                .filter(|_| is_wanted)
                .map(|why| format!("the last snapshot is live, not of one instant: {why}")),
        ),
    ];
    problems
        .into_iter()
        .filter_map(|(reason, message)| Some((reason, message?)))
}

/// How long the volume's open backup has taken so far.
fn backup_age(node: &Node, volume: &Volume, leading_for: Duration) -> Option<SignedDuration> {
    let is_its_backup = |task: &Task| matches!(&task.action, Action::Backup { volumes, .. } if volumes.contains(&volume.name));
    let (_, task) = task::tasks(node)
        .into_iter()
        .find(|(_, task)| is_its_backup(task))?;
    let now = Timestamp::now();
    let max_age = max_age(&task, leading_for, STEPS.since_jump());
    Some(age_of(task.created, now, max_age))
}

/// How much of a task's age counts. A jump of the clock must not time it out, nor an earlier leader's clock, nor a power cut.
/// A command's task ages through a power cut, because the command is gone.
fn max_age(task: &Task, leading_for: Duration, since_jump: Option<Duration>) -> Option<Duration> {
    let observed = task.is_background.then_some(leading_for);
    observed.into_iter().chain(since_jump).min()
}

fn age_of(then: Timestamp, now: Timestamp, max_age: Option<Duration>) -> SignedDuration {
    end_of(then, now, max_age).duration_since(then)
}

/// When a task ended, by the clock that it began with. A snapshot with a date from before a jump looks overdue, so the next
/// one must be due.
fn end_of(created: Timestamp, now: Timestamp, max_age: Option<Duration>) -> Timestamp {
    let limit = max_age.and_then(|time| created.checked_add(time).ok());
    limit.map_or(now, |limit| limit.min(now))
}

fn wake_at(api: &Reconciler, time: Timestamp) {
    let wait = Duration::try_from(time.duration_since(Timestamp::now())).unwrap_or_default();
    api.again_after(wait.min(MAX_SLEEP));
}

fn not_ready(node: &str) -> String {
    format!(
        "node {node} is not ready; if it is dead, `sampan volume move` brings the last snapshot to another one"
    )
}

/// Whether the last backup failed for want of this node, which is ready now. The retry then need not wait.
fn has_returned(node: &Node, status: &Status) -> bool {
    let name = node.metadata.name.as_deref().unwrap_or_default();
    is_ready(node) && status.error == Some(not_ready(name))
}

/// How a task has ended, once it is the controller's turn to act on that.
fn ending(
    node: &Node,
    all: &[Arc<Node>],
    id: &str,
    task: &Task,
    now: Timestamp,
    max_age: Option<Duration>,
) -> Option<Outcome> {
    let report = task::report(node, id);
    let age = age_of(task.created, now, max_age);
    let name = node.metadata.name.as_deref().unwrap_or_default();
    if let Some(outcome) = report.as_ref().and_then(|report| report.outcome.clone()) {
        return (task.is_background || age_of(outcome.finished, now, max_age) > ABANDONED)
            .then_some(outcome);
    }
    let error = match &task.action {
        Action::Recover { .. } | Action::Retire { .. } => return None,
        _ if !task.is_background && (is_ready(node) && report.is_some() || age < ABANDONED) => {
            return None;
        }
        _ if report.is_some() && outage::is_cut_off(node, all, now) => return None,
        _ if !is_ready(node) => not_ready(name),
        _ if report.is_none() && age > RESPONSE_TIMEOUT => {
            format!("node {name} does not respond; upgrade it if it runs an older version")
        }
        _ => return None,
    };
    Some(Outcome::failed(error))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn a_backup_that_spans_a_jump_of_the_clock_ends_before_it() {
        let at = |second| Timestamp::from_second(second).unwrap();
        for (now, since_jump, expected) in [
            (1060, None, 1060),
            (1060, Some(500), 1060),
            (900_000, Some(20), 1020),
            (30, Some(20), 30),
        ] {
            assert_eq!(
                end_of(at(1000), at(now), since_jump.map(Duration::from_secs)),
                at(expected)
            );
        }
    }

    #[test]
    fn a_node_gets_time_to_respond_after_a_jump_or_a_change_of_leader() {
        let node = json!({"status": {"conditions": [{"type": "Ready", "status": "True"}]}});
        let node = serde_json::from_value(node).unwrap();
        let now = Timestamp::constant(1_800_000_000, 0);
        for (is_background, leading_for, since_jump, times_out) in [
            (true, 1, None, false),
            (true, 1, Some(60), false),
            (true, 60, Some(1), false),
            (true, 6, None, true),
            (true, 60, Some(6), true),
            (false, 60, Some(1), false),
            (false, 1, None, true),
        ] {
            let task = Task {
                created: Timestamp::UNIX_EPOCH,
                is_background,
                action: Action::Probe,
            };
            let max_age = max_age(
                &task,
                Duration::from_mins(leading_for),
                since_jump.map(Duration::from_mins),
            );
            let ended = ending(&node, &[], "id", &task, now, max_age);
            assert_eq!(
                ended.is_some(),
                times_out,
                "{is_background} {leading_for} {since_jump:?}"
            );
        }
    }

    #[test]
    fn a_backup_that_lacked_its_node_is_due_when_that_returns() {
        for (ready, error, expected) in [
            ("True", not_ready("pi"), true),
            ("Unknown", not_ready("pi"), false),
            ("True", "the disk is full".to_owned(), false),
        ] {
            let conditions = json!([{"type": "Ready", "status": ready}]);
            let node = json!({"metadata": {"name": "pi"}, "status": {"conditions": conditions}});
            let node = serde_json::from_value(node).unwrap();
            let status = Status::default().failed(Timestamp::UNIX_EPOCH, error);
            assert_eq!(has_returned(&node, &status), expected);
        }
    }

    #[test]
    fn a_backup_fails_with_its_node_and_not_by_its_duration() {
        for (ready, has_report, minutes, is_background, expected) in [
            ("True", false, 1, true, ""),
            ("True", false, 6, true, "does not respond"),
            ("False", true, 1, true, "is not ready"),
            ("True", true, 600, true, ""),
            ("True", true, 1500, true, ""),
            // Its command watches it.
            ("True", true, 1500, false, ""),
            ("False", true, 11, false, "is not ready"),
            // Its uplink is down.
            ("Unknown", true, 30, true, ""),
            ("Unknown", true, 30, false, ""),
            ("Unknown", true, 90, true, "is not ready"),
        ] {
            let annotations = if has_report {
                json!({format!("{}id", keys::VOLUME_REPORT_PREFIX): "{}"})
            } else {
                json!({})
            };
            let metadata = json!({"annotations": annotations, "labels": {"sampan.io/link": "wan"}});
            let condition = json!({"type": "Ready", "status": ready, "lastTransitionTime": "1970-01-01T00:00:00Z"});
            let node = json!({"metadata": metadata, "status": {"conditions": [condition]}});
            let action = Action::Backup {
                volumes: Vec::new(),
                max_pause_millis: 0,
                chosen: Vec::new(),
            };
            let task = Task {
                created: Timestamp::UNIX_EPOCH,
                is_background,
                action,
            };
            let ended = ending(
                &serde_json::from_value(node).unwrap(),
                &[],
                "id",
                &task,
                Timestamp::constant(minutes * 60, 0),
                None,
            );
            let error = ended.and_then(|outcome| outcome.error).unwrap_or_default();
            assert!(
                error.contains(expected) && error.is_empty() == expected.is_empty(),
                "{minutes}: {error}"
            );
        }
    }
}
