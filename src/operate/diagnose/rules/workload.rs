//! Deployments, StatefulSets, DaemonSets and Jobs: the controller's own work, then the Pods.

use std::collections::{BTreeMap, BTreeSet};

use sampan_reasons::job::LAST_EXIT;
use sampan_reasons::kubelet::Eviction;
use serde_json::Value;

use super::cluster::{self, CONTROLLERS};
use super::{
    container, examine, exposure, finalizers, host_data, kubectl, pod, rollout, scaling, scheduling,
};
use crate::foreign;
use crate::index::IndexKey;
use crate::json::{Json, event_time, join};
use crate::kind::Kind;
use crate::problems::Severity;
use crate::reader::{MissingFact, Outcome, Reader, Rule};
use crate::report::{Finding, Layer, ROLLOUT_SECONDS};
use crate::text::{Text, text, title};

/// The default `backoffLimit`. A Job that allows more failures is in a crash loop beyond these.
const MAX_RETRIES: i64 = 6;
/// Evictions recur if this many hours of the last day have had one.
const MIN_EVICTION_HOURS: usize = 3;
const HOUR: i64 = 3600;

/// The rule that calls a method of [`Workload`].
macro_rules! method {
    ($layer:ident, $kind:expr, $name:ident) => {
        (Layer::$layer, |reader, object| {
            Workload::read(reader, $kind, object)?.$name()
        })
    };
}

macro_rules! replicated {
    ($kind:expr) => {
        &[
            (Layer::Controller, |_, object| finalizers($kind, object)),
            method!(Api, $kind, refused),
            method!(Controller, $kind, not_processed),
            method!(Node, $kind, recurring_evictions),
            method!(None, $kind, broken_pod),
            method!(Controller, $kind, incomplete),
            method!(Scheduler, $kind, empty),
            (Layer::Config, |reader, object| {
                scaling::of_workload(reader, $kind, object)
            }),
            (Layer::None, |reader, object| {
                exposure::governing_service(reader, $kind, object)
            }),
            (Layer::None, |reader, object| {
                exposure::broken_front(reader, $kind, object)
            }),
        ]
    };
}

pub(super) const DEPLOYMENT: &[Rule] = replicated!(Kind::Deployment);
pub(super) const STATEFUL_SET: &[Rule] = replicated!(Kind::StatefulSet);
pub(super) const DAEMON_SET: &[Rule] = replicated!(Kind::DaemonSet);

pub(super) const JOB: &[Rule] = &[
    (Layer::Controller, |_, job| finalizers(Kind::Job, job)),
    (Layer::None, |reader, job| {
        if job
            .holds("Complete")
            .or(job.holds("SuccessCriteriaMet"))
            .is_some()
        {
            reader.note(format!(
                "complete; Pods succeeded: {}",
                job.int("status.succeeded")
            ));
            return Ok(None);
        }
        Ok(reader.apply(UNFINISHED_JOB, job))
    }),
];

const UNFINISHED_JOB: &[Rule] = &[
    method!(None, Kind::Job, failed_job),
    (Layer::Controller, suspended),
    method!(Api, Kind::Job, refused),
    method!(None, Kind::Job, broken_pod),
    method!(Controller, Kind::Job, idle_job),
];

struct Workload<'r, 'a> {
    reader: &'r Reader<'a>,
    kind: Kind,
    object: &'r Value,
    /// What creates the Pods: a Deployment's ReplicaSets, or the object itself.
    creators: Vec<&'r Value>,
    /// Oldest first.
    pods: Vec<&'r Value>,
}

fn is_owned_by(object: &Value, owner: &Value) -> bool {
    object
        .controller()
        .is_some_and(|one| one["uid"] == owner["metadata"]["uid"])
}

fn is_live(pod: &Value) -> bool {
    !pod::is_finished(pod) && !pod.is_deleting()
}

/// The Pods of a workload that have not ended.
pub(super) fn live_pods<'a>(
    reader: &'a Reader<'_>,
    kind: Kind,
    object: &'a Value,
) -> Vec<&'a Value> {
    let pods = Workload::read(reader, kind, object).map(|workload| workload.pods);
    let mut pods = pods.unwrap_or_default();
    pods.retain(|pod| is_live(pod));
    pods
}

/// Whether a Pod of the workload is ready, and not just for a moment between two crashes.
pub(super) fn has_working_pod(reader: &Reader<'_>, kind: Kind, object: &Value) -> bool {
    let look = |reader: &Reader<'_>| {
        let works = |pod: &&Value| {
            is_live(pod)
                && pod.is_ready()
                && examine(reader, Kind::Pod, pod)
                    .is_none_or(|finding| finding.listing.severity == Severity::Warning)
        };
        Workload::read(reader, kind, object).is_ok_and(|workload| workload.pods.iter().any(works))
    };
    reader.once(&reader.facts.working, object, |pending| {
        look(&Reader::new(reader.facts, pending, object.namespace()))
    })
}

/// An operator replaces an evicted Pod by one of the same name, and no workload shows that.
pub(super) fn evicted_predecessors(reader: &Reader<'_>, pod: &Value) -> Outcome {
    if pod.controller().is_none() || super::grouping::maker(Kind::Pod, pod).is_some() {
        return Ok(None);
    }
    Workload::read(reader, Kind::Pod, pod)?.recurring_evictions()
}

impl<'r, 'a> Workload<'r, 'a> {
    fn read(reader: &'r Reader<'a>, kind: Kind, object: &'r Value) -> Result<Self, MissingFact> {
        let all = reader.list(Kind::Pod, object.namespace());
        let owned = |list, owners: &[&Value]| {
            let uids = Vec::from_iter(owners.iter().map(|owner| owner.text("metadata.uid")));
            reader
                .facts
                .indexes
                .find(list, IndexKey::Controller, &uids)
                .into_iter()
        };
        let creators: Vec<&Value> = match kind {
            Kind::Deployment => {
                let sets = owned(
                    reader.list(Kind::ReplicaSet, object.namespace())?,
                    &[object],
                );
                sets.filter(|set| is_owned_by(set, object)).collect()
            }
            _ => vec![object],
        };
        let is_own = |pod: &&Value| creators.iter().any(|one| is_owned_by(pod, one));
        let mut pods: Vec<&Value> = owned(all?, &creators).filter(is_own).collect();
        pods.sort_by_key(|pod| pod.text("metadata.creationTimestamp"));
        Ok(Self {
            reader,
            kind,
            object,
            creators,
            pods,
        })
    }

    fn desired(&self) -> i64 {
        self.object.int(match self.kind {
            Kind::DaemonSet => "status.desiredNumberScheduled",
            Kind::Job => "spec.parallelism",
            _ => "spec.replicas",
        })
    }

    fn live(&self) -> i64 {
        self.pods.iter().filter(|pod| is_live(pod)).count() as i64
    }

    fn counts(&self) -> String {
        let ready = self
            .pods
            .iter()
            .filter(|pod| is_live(pod) && pod.is_ready())
            .count();
        format!(
            "Pods: {} desired, {} current, {ready} ready",
            self.desired(),
            self.live()
        )
    }

    fn title(&self) -> Text {
        title(self.kind, self.object.name())
    }

    fn controller(&self, cause: impl Into<Text>) -> Finding {
        Finding::about(Layer::Controller, cause, self.kind, self.object)
    }

    /// The controller has work to do: reports it as stopped if it is not running.
    fn pending_work(&self, cause: impl Into<Text>) -> Finding {
        let missing = cluster::missing(self.reader, CONTROLLERS);
        let finding = match missing {
            Some(finding) => finding.with(cause),
            None => self.controller(cause).grace(ROLLOUT_SECONDS),
        };
        finding.with(self.counts())
    }

    /// Only Deployments report a refusal in their status.
    fn unless_refused(&self, cause: Text) -> Text {
        let others = "a quota, a webhook or Pod Security that refuses its Pods";
        match self.kind {
            Kind::Deployment => cause,
            _ => self.reader.unless_events(self.object, cause, others),
        }
    }

    fn refused(&self) -> Outcome {
        if matches!(cluster::stopped(self.reader, CONTROLLERS), Ok(Some(_))) {
            return Ok(None);
        }
        if self.kind == Kind::Deployment {
            let short = self
                .creators
                .iter()
                .filter(|set| set.int("status.replicas") < set.int("spec.replicas"));
            let progress = self.object.condition("Progressing");
            let condition = short
                .filter_map(|set| set.holds("ReplicaFailure"))
                .chain(progress.filter(|one| one["reason"] == "ReplicaSetCreateError"))
                .next();
            return Ok(condition.and_then(|one| {
                let finding = cluster::refusal(self.reader, self.object, one.text("message"))?;
                Some(finding.condition(Some(one)).with(self.counts()))
            }));
        }
        if self.live() >= self.desired() && self.live() > 0 {
            return Ok(None);
        }
        // A refusal is over once a Pod has been created after it.
        let newest = self
            .pods
            .last()
            .and_then(|pod| pod.time("metadata.creationTimestamp"));
        let event = self.reader.event(self.object, &["FailedCreate"]);
        Ok(event
            .filter(|event| Some(event_time(event)) >= newest)
            .and_then(|event| {
                let finding = cluster::refusal(self.reader, self.object, event.text("message"))?;
                Some(finding.event(Some(event)).with(self.counts()))
            }))
    }

    fn not_processed(&self) -> Outcome {
        let generation = self.object.int("metadata.generation");
        if self.object.int("status.observedGeneration") < generation {
            let cause = text!(
                "The controller has not acted on generation {generation} of {}",
                self.title()
            );
            // No field says when the generation changed, and a controller that has stopped is reported as such.
            let mut finding = self.pending_work(cause);
            finding.listing.grace = finding.listing.grace.and(Some(i64::MAX));
            return Ok(Some(finding));
        }
        let is_short = self.live() < self.desired();
        let missing = is_short
            .then(|| cluster::missing(self.reader, CONTROLLERS))
            .flatten();
        Ok(missing.map(|finding| finding.with(self.counts())))
    }

    /// Pods that have ended or are ending only matter while they leave a gap.
    fn broken_pod(&self) -> Outcome {
        let is_short = self.live() < self.desired() && (self.kind != Kind::Job || self.live() == 0);
        let (live, ended): (Vec<&Value>, Vec<&Value>) =
            self.pods.iter().partition(|pod| is_live(pod));
        let (ready, unready): (Vec<&Value>, Vec<&Value>) =
            live.into_iter().partition(|pod| pod.is_ready());
        let ended = ended.into_iter().rev().take(usize::from(is_short));
        let mut suspects = unready.into_iter().chain(ended).chain(ready);
        let finding = suspects.find_map(|pod| examine(self.reader, Kind::Pod, pod));
        let finding = finding.map(|finding| match self.kind {
            Kind::Deployment => rollout::deadlock(self.reader, self.object, &self.pods, finding),
            Kind::StatefulSet => rollout::outdated_pod(self.object, &self.pods, finding),
            Kind::Job => self.within_retries(finding),
            _ => finding,
        });
        let stalled = self
            .object
            .condition("Progressing")
            .filter(|one| one["status"] == "False");
        Ok(finding.map(|finding| finding.condition(stalled).with(self.counts())))
    }

    /// Refines a finding about a Pod of an unfinished Job. Only a failed attempt uses up a retry, so nothing else ends.
    fn within_retries(&self, mut finding: Finding) -> Finding {
        let has_failed = |pod: &Value| {
            let mut statuses = container::statuses(pod);
            pod::is_finished(pod)
                || container::restarts(pod) > 0
                || statuses.any(|status| status.int("state.terminated.exitCode") != 0)
        };
        let name = finding.path.first().map_or("", |step| step.name.as_str());
        let is_attempt = self
            .pods
            .iter()
            .any(|pod| pod.name() == name && has_failed(pod));
        let live = self.pods.iter().filter(|pod| is_live(pod));
        let failures = live.fold(self.object.int("status.failed"), |sum, pod| {
            sum.saturating_add(container::restarts(pod))
        });

        if !is_attempt || failures > MAX_RETRIES {
            return finding;
        }
        finding.cause += &text!("; {} is within its retries", self.title());
        finding.intended().with(format!(
            "failures: {failures}; backoffLimit: {}",
            self.object.int("spec.backoffLimit")
        ))
    }

    /// The evictions of the last day, the latest first: the age in seconds, the node and the kubelet's message. A
    /// ReplicaSet leaves its evicted Pods. Other controllers delete theirs, and only the events stay, for an hour.
    fn evictions(&self) -> Vec<(i64, &'r str, &'r str)> {
        let now = self.reader.facts.now;
        let mut by_uid = BTreeMap::new();
        let namespace = self.object.namespace();
        for event in self.reader.events_with(pod::EVICTIONS, namespace) {
            let name = event.text("involvedObject.name");
            let (stem, suffix) = name.rsplit_once('-').unwrap_or_default();
            // Neither an ordinal nor a generated suffix has a vowel.
            let is_made = self.kind != Kind::Pod && !suffix.contains(['a', 'e', 'i', 'o', 'u']);
            let creator = if is_made { stem } else { name };
            if self.creators.iter().any(|own| own.name() == creator) {
                let (node, message) = (event.text("source.host"), event.text("message"));
                let uid = event.text("involvedObject.uid");
                by_uid.insert(uid, (now - event_time(event), node, message));
            }
        }
        for &pod in &self.pods {
            let conditions = pod.list("status.conditions").iter();
            let ended = conditions.filter_map(|condition| condition.time("lastTransitionTime"));
            if let ("Evicted", Some(ended)) = (pod.text("status.reason"), ended.max()) {
                let (node, message) = (pod.text("spec.nodeName"), pod.text("status.message"));
                by_uid.insert(pod.text("metadata.uid"), (now - ended, node, message));
            }
        }
        let mut all = Vec::from_iter(by_uid.into_values().filter(|(age, ..)| *age < 24 * HOUR));
        all.sort_unstable();
        all
    }

    /// A replacement hides each eviction. One at the Pod's own limit is bound to recur.
    fn recurring_evictions(&self) -> Outcome {
        let all = self.evictions();
        let Some(&(age, node, message)) = all.first() else {
            return Ok(None);
        };
        let hours = BTreeSet::from_iter(all.iter().map(|(age, ..)| age / HOUR));
        let in_last_hour = all.iter().filter(|(age, ..)| *age < HOUR).count() as i64;
        let is_recurring = hours.len() >= MIN_EVICTION_HOURS
            || in_last_hour > self.desired().max(1) + 1
            || (age < HOUR && Eviction::parse(message) == Eviction::OwnStorageLimit);
        if !is_recurring {
            return Ok(None);
        }

        let (title, count) = (self.title(), all.len());
        let cause = text!(
            "{} was evicted from node {node} ({count} in a day): {message}",
            title
        );
        let finding =
            Finding::about(Layer::Node, cause, self.kind, self.object).with(self.counts());
        Ok(Some(match self.broken_pod()? {
            None => finding.warning(),
            // The replacement is still starting.
            Some(other) if other.listing.grace.is_some() && age < ROLLOUT_SECONDS => finding,
            Some(other) => other,
        }))
    }

    fn incomplete(&self) -> Outcome {
        let (object, title, desired) = (self.object, self.title(), self.desired());
        let (updated, available) = match self.kind {
            Kind::DaemonSet => ("status.updatedNumberScheduled", "status.numberAvailable"),
            _ => ("status.updatedReplicas", "status.availableReplicas"),
        };
        let strategy = object.at("spec.updateStrategy");
        let to_update = match strategy.text("type") {
            "OnDelete" => 0,
            _ => desired - strategy.int("rollingUpdate.partition"),
        };
        let updated = object.int(updated);
        if object.at("spec.paused") == true && (updated < desired || self.live() != desired) {
            let mut finding = self.controller(text!("The rollout of {} is paused", title));
            finding.next = kubectl("rollout resume", self.kind, object);
            return Ok(Some(finding.intended().with(self.counts())));
        }
        let cause = if self.live() < desired {
            self.unless_refused(text!(
                "The controller has not created all Pods of {}",
                title
            ))
        } else if updated < to_update || self.live() > desired {
            text!(
                "The rollout of {} is not complete: {updated} of {desired} Pods are updated",
                title
            )
        } else if object.int(available) < desired {
            let seconds = object.int("spec.minReadySeconds");
            text!(
                "Not all Pods of {} count as available yet (minReadySeconds is {seconds})",
                title
            )
        } else {
            if self.reader.is_subject(self.kind, object) {
                self.note_surprises();
            }
            self.reader.note(self.counts());
            return Ok(None);
        };
        Ok(Some(
            self.pending_work(cause)
                .condition(object.condition("Progressing")),
        ))
    }

    /// Valid states that a user who names the workload may not expect.
    fn note_surprises(&self) {
        let (reader, title) = (self.reader, self.title());
        if let Some(finding) = host_data::unpinned(reader, self.kind, self.object) {
            reader.doubt(finding.cause);
        }
        if self.kind == Kind::DaemonSet {
            // The controller adds tolerations to the Pods, which the template lacks.
            let nodes = reader.list_detail(Kind::Node, "");
            let taints = self
                .pods
                .first()
                .map(|pod| scheduling::taints(pod, nodes))
                .unwrap_or_default();
            if !taints.is_empty() && self.desired() < nodes.len() as i64 {
                reader.doubt(text!("{} does not run on every node: {taints}", title));
            }
        } else if self.desired() == 0 {
            reader.doubt(text!("{} is scaled to 0", title));
        } else if let Some(node) = self.only_node() {
            let restart = reader.typed(kubectl("rollout restart", self.kind, self.object));
            reader.note(format!("all {} replicas run on node {node}, and would fail together; to spread them: {restart}", self.live()));
        }
    }

    /// The node that has all replicas of a Deployment, although another one could take some.
    fn only_node(&self) -> Option<&'r str> {
        let live: Vec<&'r Value> = self
            .pods
            .iter()
            .copied()
            .filter(|pod| is_live(pod))
            .collect();
        let &[first, _, ..] = live.as_slice() else {
            return None;
        };
        let node = first.text("spec.nodeName");
        let is_tied = self.object.has("spec.template.spec.nodeName")
            || first.has("spec.affinity.podAffinity")
            || first.has("spec.affinity.nodeAffinity")
            || first
                .list("spec.volumes")
                .iter()
                .any(|volume| volume.has("persistentVolumeClaim") || volume.has("hostPath"));
        if self.kind != Kind::Deployment
            || is_tied
            || live.iter().any(|pod| pod.text("spec.nodeName") != node)
        {
            return None;
        }

        let is_eligible = |other: &Value| {
            let mut selector = first
                .at("spec.nodeSelector")
                .as_object()
                .into_iter()
                .flatten();
            other.name() != node
                && other.is_ready()
                && selector.all(|(key, value)| other.at("metadata.labels")[key] == *value)
                && scheduling::taints(first, std::slice::from_ref(other)).is_empty()
        };
        self.reader
            .list_detail(Kind::Node, "")
            .iter()
            .any(is_eligible)
            .then_some(node)
    }

    /// Charts install DaemonSets for hardware and systems that a cluster may not have.
    fn empty(&self) -> Outcome {
        Ok((self.kind == Kind::DaemonSet && self.desired() == 0).then(|| {
            let labels = join(scheduling::required_labels(self.object.at("spec.template")));
            let cause = text!(
                "No node is eligible for {}: each lacks its labels ({labels}) or has a taint that it does not tolerate",
                self.title()
            );
            Finding::new(Layer::Scheduler, cause, "kubectl get nodes --show-labels").intended().with("desiredNumberScheduled: 0")
        }))
    }

    fn failed_job(&self) -> Outcome {
        let Some(condition) = self
            .object
            .holds("Failed")
            .or(self.object.holds("FailureTarget"))
        else {
            return Ok(None);
        };
        let mut cause = text!("{} has failed: {}", self.title(), condition.text("message"));
        if let Some(exit) = self.reader.event(self.object, &[LAST_EXIT]) {
            let message = exit.text("message");
            let code = message
                .rsplit(' ')
                .next()
                .and_then(|word| word.parse().ok());
            cause += &format!("; {message}{}", foreign::exit_meaning(code.unwrap_or(0)));
        }
        let mut own = self.controller(cause);
        if condition["reason"] == "DeadlineExceeded" {
            return Ok(Some(own.condition(Some(condition))));
        }
        own.layer = Layer::Container;
        let mut failed = self
            .pods
            .iter()
            .rev()
            .filter(|pod| pod.text("status.phase") == "Failed" && !pod.is_deleting());
        let finding = failed
            .next()
            .and_then(|pod| examine(self.reader, Kind::Pod, pod));
        Ok(Some(finding.unwrap_or(own).condition(Some(condition))))
    }

    fn idle_job(&self) -> Outcome {
        let cause = text!(
            "The controller has neither started a Pod for {} nor finished it",
            self.title()
        );
        Ok((self.live() == 0).then(|| self.pending_work(self.unless_refused(cause))))
    }
}

fn suspended(_: &Reader<'_>, job: &Value) -> Outcome {
    Ok((job.at("spec.suspend") == true).then(|| {
        let next = kubectl("patch", Kind::Job, job).with(r#"-p '{"spec":{"suspend":false}}'"#);
        Finding::new(
            Layer::Controller,
            text!("{} is suspended", title(Kind::Job, job.name())),
            next,
        )
        .intended()
        .with("spec.suspend: true")
    }))
}
