//! Plans the tasks of nodes, and the records of their results. Pure.
//!
//! Each plan concerns one task, so that a write which keeps failing holds up no other volume.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::{Node, PersistentVolume, Pod};
use sampan_client::ObjectKey;
use sampan_client::client::target_of;
use sampan_client::nodes::{self, is_ready};
use sampan_client::runtime::{self, DeferredChange, EventNote, Plan, Step, WriteMode};
use sampan_types::backup::{RECOVER_IN_USE, RECOVER_LATEST as LATEST, Status};
use sampan_types::keys::{self, RECOVER};
use sampan_util::Backoff;
use sampan_volumes_backup_core::plan::restore;
use sampan_volumes_backup_core::schedule::{Calendar, Frequency};
use sampan_volumes_backup_core::task::reply::{Compared, Recovered};
use sampan_volumes_backup_core::task::{self, Action, Outcome, Task};
use sampan_volumes_backup_core::{Volume, annotations_after, group_of, names, outage};
use serde_json::{Value, json};

use crate::queues::Queues;
use crate::timeouts::{age_of, end_of, ending, max_age, not_ready};

/// Bounds the wait for a date, which may be the end of time.
const MAX_SLEEP: Duration = Duration::from_hours(1);
/// Between checks on open tasks.
pub(super) const RECHECK: Duration = Duration::from_secs(60);
/// After a failed task. Without jitter, every attempt could meet the same moment of a link that drops regularly.
const RETRY: Backoff = Backoff::new(RECHECK, RECHECK);
/// An app waits for its recovery, so the first retry comes sooner. That also shifts it further than jitter does.
const RECOVERY_RETRY: Backoff = Backoff::new(Duration::from_secs(30), RECHECK);
/// Lets a recovered app start before its first backup freezes it.
const AFTER_RECOVERY: Duration = Duration::from_secs(30);

/// One view of the cluster, which includes all of the controller's earlier writes.
pub(super) struct Observed {
    pub(super) nodes: Vec<Arc<Node>>,
    pub(super) volumes: Vec<Volume>,
    /// By the names of the volumes that have their claim.
    pub(super) frequencies: HashMap<String, Frequency>,
    pub(super) now: Timestamp,
    /// The time since this server became the leader, which no clock can set.
    pub(super) leading_for: Duration,
    pub(super) since_jump: Option<Duration>,
}

impl Observed {
    fn node(&self, name: &str) -> Option<&Arc<Node>> {
        self.nodes.iter().find(|node| nodes::name(node) == name)
    }

    fn is_up(&self, node: &str) -> bool {
        self.node(node).is_some_and(|node| is_ready(node))
    }

    pub(super) fn claimed(&self) -> impl Iterator<Item = &Volume> {
        self.volumes
            .iter()
            .filter(|volume| self.frequencies.contains_key(&volume.name))
    }

    pub(super) fn backed_up(&self) -> impl Iterator<Item = &Volume> {
        self.claimed()
            .filter(|volume| self.frequencies[&volume.name] != Frequency::Never)
    }

    /// How long the volume's open backup has taken so far.
    pub(super) fn backup_age(&self, queues: &Queues, volume: &Volume) -> Option<SignedDuration> {
        let task = queues.backup_of(volume)?;
        Some(age_of(
            task.created,
            self.now,
            max_age(task, self.leading_for, self.since_jump),
        ))
    }

    /// Puts first the volumes whose last attempt is the oldest, so that none which fails or is often due starves the others.
    fn sort_by_last_attempt(&self, volumes: &mut [&Volume]) {
        // A date in the future is that of a wrong clock.
        volumes.sort_by_cached_key(|volume| {
            let last_attempt = volume.status().last_attempt;
            last_attempt.filter(|time| *time <= self.now)
        });
    }

    /// Has a node compare its volumes with their snapshots. One without a snapshot is about to get one, and a recovery compares by itself.
    pub(super) fn comparison(&self, node: &str) -> Plan {
        let own = self.backed_up().filter(|volume| {
            volume.node == node && volume.status().position.is_some() && !volume.awaits_recovery()
        });
        let volumes = Vec::from_iter(own.map(|volume| volume.name.clone()));
        plan((!volumes.is_empty()).then(|| self.post(node, Action::Compare { volumes })))
    }

    pub(super) fn post(&self, node: &str, action: Action) -> Step {
        let task = Task {
            created: self.now,
            is_background: true,
            action,
        };
        let change = DeferredChange::new(
            move || json!({"metadata": {"annotations": task::posting(&sampan_volumes_backup_core::random_id(), &task)}}),
        );
        Step::from(runtime::Action::Make {
            target: target_of::<Node>(None, Some(node)),
            form: WriteMode::Merge,
            change,
        })
    }
}

/// What the leader remembers between its reconciles.
pub(super) struct Planner {
    pub(super) calendar: Calendar,
    /// Until which value of [`Observed::leading_for`] a volume gets no new task.
    resting: HashMap<String, Duration>,
    /// The volumes whose backup has failed while their node was down. Its return ends the wait for a retry.
    awaiting_node: HashSet<String>,
}

impl Planner {
    pub(super) fn new(calendar: Calendar) -> Self {
        Self {
            calendar,
            resting: HashMap::new(),
            awaiting_node: HashSet::new(),
        }
    }

    fn is_busy(&self, queues: &Queues, volume: &Volume) -> bool {
        queues.has_task(volume)
            || volume.hold().is_some()
            || self.resting.contains_key(&volume.name)
    }

    fn rest(&mut self, seen: &Observed, volume: &Volume, time: Duration) {
        self.resting
            .insert(volume.name.clone(), seen.leading_for + time);
    }

    /// Records the results of the tasks that have ended, and then removes those.
    pub(super) fn results(&mut self, seen: &Observed) -> Vec<Plan> {
        self.resting.retain(|_, until| *until > seen.leading_for);
        let mut plans = Vec::new();
        for node in &seen.nodes {
            for (id, task) in task::tasks(node) {
                let max_age = max_age(&task, seen.leading_for, seen.since_jump);
                let Some(outcome) = ending(node, &seen.nodes, &id, &task, seen.now, max_age) else {
                    plans.push(wait(RECHECK));
                    continue;
                };
                let ended = end_of(task.created, seen.now, max_age);
                // A node speaks only for its own volumes.
                let own = seen
                    .volumes
                    .iter()
                    .filter(|volume| volume.node == nodes::name(node));
                let mut plan = plan(
                    own.filter_map(|volume| self.record(seen, volume, &task, &outcome, ended)),
                );
                let removal = json!({"metadata": {"annotations": task::removal(&id)}});
                plan.push(runtime::Action::write::<Node>(
                    &ObjectKey::of(&node.metadata),
                    WriteMode::Merge,
                    removal,
                ));
                plans.push(plan);
            }
        }
        plans.extend(
            self.resting
                .values()
                .min()
                .map(|until| wait(*until - seen.leading_for)),
        );
        plans
    }

    fn record(
        &mut self,
        seen: &Observed,
        volume: &Volume,
        task: &Task,
        outcome: &Outcome,
        ended: Timestamp,
    ) -> Option<Step> {
        let is_named = task.action.volumes().contains(&volume.name);
        if is_named && outcome.error.is_some() {
            self.rest(seen, volume, RETRY.delay(0));
        }
        match task.action {
            // After a command's task, newer backups may have been recorded since that command was killed.
            Action::Backup { .. } if is_named && task.is_background => Some(annotate(
                volume,
                annotations_after(volume, &outcome.read(), ended),
            )),
            Action::Compare { .. } => {
                let mut behind = outcome.read::<Compared>().reply.newer_snapshots;
                let newer_snapshot = Some(behind.remove(&volume.name)?);
                Some(set_status(
                    volume,
                    &Status {
                        newer_snapshot,
                        ..volume.status()
                    },
                ))
            }
            Action::Recover { .. } if is_named => {
                let Outcome { error, reply, .. } = outcome.read::<Recovered>();
                let Some(error) = error else {
                    self.rest(seen, volume, AFTER_RECOVERY);
                    return Some(recovered(volume, &reply));
                };
                if !volume.awaits_recovery() {
                    return None;
                }
                self.rest(seen, volume, RECOVERY_RETRY.delay(volume.status().failures));
                let state = if reply.is_in_use {
                    Some(RECOVER_IN_USE)
                } else {
                    volume.recovery()
                };
                let status = json!(volume.status().failed(seen.now, error)).to_string();
                Some(annotate(
                    volume,
                    json!({RECOVER: state, keys::BACKUP_STATUS: status}),
                ))
            }
            _ => None,
        }
    }

    /// Restores the volumes that wait for their data. A task stays on its Node until the machine is back.
    pub(super) fn recoveries(&mut self, seen: &Observed, queues: &mut Queues) -> Vec<Plan> {
        let mut waiting = Vec::from_iter(seen.claimed().filter(|volume| volume.awaits_recovery()));
        if waiting.is_empty() {
            return Vec::new();
        }
        seen.sort_by_last_attempt(&mut waiting);

        let statics = Vec::from_iter(seen.claimed().filter(|volume| volume.is_static).cloned());
        let mut plans = vec![wait(RECHECK)];
        for volume in waiting {
            if volume.status().failures == 0 {
                queues.prefer_recoveries(&volume.node);
            }
            if !queues.takes_recovery(&volume.node) || self.is_busy(queues, volume) {
                continue;
            }
            let nested = restore::nested_in(volume, &statics);
            let goes_first =
                |inner: &&Volume| inner.awaits_recovery() && inner.status().failures == 0;
            if nested.iter().any(goes_first) {
                continue;
            }
            let step = match recovery_time(volume) {
                Ok(at) => {
                    let action = Action::Recover {
                        volume: volume.name.clone(),
                        at,
                        may_be_empty: seen.frequencies[&volume.name] == Frequency::Never,
                        nested: Vec::from_iter(nested.iter().map(|inner| inner.path.clone())),
                    };
                    queues.add_recovery(&volume.node);
                    seen.post(&volume.node, action)
                }
                Err(error) => {
                    self.rest(seen, volume, RECHECK);
                    set_status(volume, &volume.status().failed(seen.now, error))
                }
            };
            plans.push(plan([step]));
        }
        plans
    }

    fn due(&self, seen: &Observed, volume: &Volume) -> Timestamp {
        let created = volume.object.metadata.creation_timestamp.as_ref();
        let created = created.map_or(seen.now, |time| time.0);
        self.calendar.due(
            seen.frequencies[&volume.name],
            &volume.status(),
            created,
            seen.now,
        )
    }

    /// The volumes whose backup can start now, and when to check again. The end of a task brings up those that got no slot.
    pub(super) fn due_volumes<'a>(
        &mut self,
        seen: &'a Observed,
        queues: &mut Queues,
    ) -> (Vec<&'a Volume>, Duration) {
        let mut due = Vec::new();
        let mut next = MAX_SLEEP;
        for volume in seen.backed_up().filter(|volume| !volume.awaits_recovery()) {
            let node = seen.node(&volume.node);
            let is_up = node.is_some_and(|node| is_ready(node));
            if volume.status().failures == 0 {
                self.awaiting_node.remove(&volume.name);
            } else if !is_up {
                self.awaiting_node.insert(volume.name.clone());
            }
            let time = self.due(seen, volume);
            if time > seen.now && !(is_up && self.awaiting_node.contains(&volume.name)) {
                next = next.min(sleep_until(time, seen.now));
            } else if node.is_some_and(|node| outage::is_cut_off(node, &seen.nodes, seen.now)) {
                next = next.min(RECHECK);
            } else if !self.is_busy(queues, volume) {
                due.push(volume);
            }
        }

        seen.sort_by_last_attempt(&mut due);
        // The volumes of a node that is down get a failure, and no task.
        due.retain(|volume| !seen.is_up(&volume.node) || queues.try_add_backup(&volume.node));
        (due, next)
    }

    /// Backs up each due volume together with those that Pods tie to it.
    pub(super) fn backups(
        &mut self,
        seen: &Observed,
        due: &[&Volume],
        pods: &[Pod],
        max_pause_millis: u64,
    ) -> Vec<Plan> {
        let candidates = Vec::from_iter(
            seen.backed_up()
                .filter(|volume| !volume.awaits_recovery())
                .cloned(),
        );
        let mut planned = HashSet::new();
        let mut plans = Vec::new();
        for volume in due {
            if planned.contains(&volume.name) {
                continue;
            }
            let mut group = group_of(volume, &candidates, pods);
            if volume.status().failures > 0 {
                // A volume that keeps failing must not have the others backed up every ten minutes.
                group.retain(|other| {
                    other.status().failures > 0 || self.due(seen, other) <= seen.now
                });
            }
            planned.extend(names(&group));
            if seen.is_up(&volume.node) {
                let action = Action::Backup {
                    volumes: names(&group),
                    max_pause_millis,
                    chosen: Vec::new(),
                };
                plans.push(plan([seen.post(&volume.node, action)]));
            } else {
                let fail = |member: &Volume| {
                    set_status(
                        member,
                        &member.status().failed(seen.now, not_ready(&member.node)),
                    )
                };
                plans.push(plan(group.iter().map(fail)));
            }
        }
        self.awaiting_node.retain(|name| !planned.contains(name));
        plans
    }
}

/// Ends a volume's recovery. Its status has no last attempt, so the next backup is due.
fn recovered(volume: &Volume, reply: &Recovered) -> Step {
    let restored = reply.captured.first();
    let status = Status {
        recovered_from: restored
            .map(|restored| &restored.snapshot)
            .filter(|snapshot| snapshot.is_numbered())
            .map(|snapshot| snapshot.position()),
        newer_snapshot: reply.newer_snapshots.get(&volume.name).cloned(),
        ..Status::default()
    };
    let status = (status != Status::default()).then(|| json!(status).to_string());
    let aside = reply.replaced.as_ref().map(|path| {
        format!(
            "; the older directory is kept in {}:{} until you remove it",
            volume.node,
            path.display()
        )
    });
    let (reason, message) = match restored.map(|restored| (&restored.warning, &restored.snapshot)) {
        Some((Some(warning), _)) => ("VolumeEmpty", warning.clone()),
        Some((None, snapshot)) => (
            "VolumeRestored",
            format!(
                "restored the {} snapshot of {:.0}{}",
                snapshot.consistency.name(),
                snapshot.time,
                aside.unwrap_or_default()
            ),
        ),
        None => (
            "VolumeKept",
            "the volume's directory exists, and was left as it is".to_owned(),
        ),
    };
    let note = EventNote {
        about: volume.claim_reference(),
        warning: restored.is_some_and(|restored| restored.warning.is_some()),
        reason,
        message,
    };
    annotate(volume, json!({RECOVER: null, keys::BACKUP_STATUS: status})).on_success(note)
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

/// Fails with a conflict if a command has changed the volume since it was observed.
fn annotate(volume: &Volume, annotations: Value) -> Step {
    let metadata = &volume.object.metadata;
    let change = json!({"metadata": {"resourceVersion": metadata.resource_version, "annotations": annotations}});
    runtime::Action::write::<PersistentVolume>(&ObjectKey::of(metadata), WriteMode::Merge, change)
        .into()
}

fn set_status(volume: &Volume, status: &Status) -> Step {
    annotate(
        volume,
        json!({keys::BACKUP_STATUS: json!(status).to_string()}),
    )
}

pub(super) fn plan(steps: impl IntoIterator<Item = Step>) -> Plan {
    Plan {
        actions: Vec::from_iter(steps),
        ..Plan::default()
    }
}

pub(super) fn wait(time: Duration) -> Plan {
    Plan {
        requeue_after: Some(time),
        ..Plan::default()
    }
}

pub(super) fn sleep_until(time: Timestamp, now: Timestamp) -> Duration {
    Duration::try_from(time.duration_since(now))
        .unwrap_or_default()
        .min(MAX_SLEEP)
}
