//! A restore, an undo or a move that makes progress. The apps that it has stopped are no problem.

use std::collections::BTreeSet;

use jiff::Timestamp;
use sampan_message::command;
use sampan_types::app::App;
use sampan_types::backup::is_hold_renewed;
use sampan_types::keys;
use serde_json::Value;

use super::backup::volume_of;
use super::claim::claim_names;
use super::grouping::Grouping;
use crate::json::Json as _;
use crate::kind::{Kind, Subject};
use crate::problems::{Problem, Severity};
use crate::reader::Reader;
use crate::report::Layer;
use crate::text::{show, stored};

/// A volume whose command has renewed its hold.
pub(super) struct Maintenance<'a> {
    reason: &'a str,
    /// Those of its claim and of that claim's Pods.
    apps: BTreeSet<App>,
}

pub(super) fn list<'a>(grouping: &Grouping<'_, 'a>) -> Vec<Maintenance<'a>> {
    let Grouping { reader, namespace } = grouping;
    let now = Timestamp::from_second(reader.facts.now).unwrap_or_default();
    let claims = reader
        .list_detail(Kind::PersistentVolumeClaim, namespace)
        .iter();
    claims
        .filter_map(|claim| {
            let volume = volume_of(reader, claim).ok()??;
            volume
                .annotation(keys::HOLD_RENEWED)
                .filter(|time| is_hold_renewed(time, now))?;
            let pods = reader
                .list_detail(Kind::Pod, namespace)
                .iter()
                .filter(|pod| {
                    pod.namespace() == claim.namespace()
                        && claim_names(pod).any(|(name, _)| name == claim.name())
                });
            let workloads = pods
                .filter_map(|pod| grouping.object(&grouping.owner(&Subject::of(Kind::Pod, pod))));
            Some(Maintenance {
                reason: volume.annotation(keys::HOLD)?,
                apps: workloads.chain([claim]).map(App::of).collect(),
            })
        })
        .collect()
}

impl Maintenance<'_> {
    /// Rewrites the problem and returns true if this accounts for it. Another app's Pod quotes the reason of the hold.
    pub(super) fn explain(&self, grouping: &Grouping<'_, '_>, problem: &mut Problem) -> bool {
        let is_stopped = |subject: &Subject| {
            grouping
                .object(subject)
                .is_some_and(|object| self.apps.contains(&App::of(object)))
        };
        let is_of_apps = !problem.affects.is_empty() && problem.affects.iter().all(is_stopped);
        let is_outage = problem.severity == Severity::Critical
            && ![Layer::Api, Layer::Store, Layer::Node].contains(&problem.layer);
        let reason = stored(self.reason).show();
        // A claim's cause has it from the volume, and a Pod's from an Event.
        let is_quoted =
            problem.detail.contains(&reason) || problem.detail.contains(&show(self.reason));
        let is_explained = (is_of_apps && is_outage) || is_quoted;
        if !is_explained {
            return false;
        }
        problem.cause = format!("Maintenance: {reason}.");
        problem.detail.clone_from(&problem.cause);
        problem.next = command!("sampan status");
        true
    }
}

/// Whether a `FailedMount` event is about a hold that has ended, which the kubelet has yet to notice.
pub(super) fn is_released(reader: &Reader<'_>, pod: &Value, event: &Value) -> bool {
    if !event.text("message").contains("the volume is held: ") {
        return false;
    }
    let is_free = |object: &Value| {
        let annotations = object["metadata"]["annotations"].as_object();
        let mut names = annotations.into_iter().flat_map(|all| all.keys());
        !names.any(|key| {
            key == keys::HOLD || key == keys::RECOVER || key.starts_with(keys::PATH_HOLD_PREFIX)
        })
    };
    let volumes = claim_names(pod).map(|(name, _)| {
        let claim = reader.find(Kind::PersistentVolumeClaim, pod.namespace(), &name)?;
        volume_of(reader, claim).ok()?
    });
    let node = reader.find(Kind::Node, "", pod.text("spec.nodeName"));
    volumes
        .chain([node])
        .all(|object| object.is_some_and(is_free))
}
