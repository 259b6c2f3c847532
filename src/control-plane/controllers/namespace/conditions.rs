//! The conditions that report the progress of a Namespace's deletion.

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Namespace, NamespaceCondition, NamespaceStatus};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;

use super::RemainingContent;

/// Type, status, reason and message of each condition.
type ConditionFields = (&'static str, bool, &'static str, String);

fn rows(remains: &RemainingContent) -> [ConditionFields; 5] {
    let parsed = "All legacy kube types successfully parsed".to_owned();
    let content = if remains.failures.is_empty() {
        let message = "All content successfully deleted, may be waiting on finalization".to_owned();
        (
            "NamespaceDeletionContentFailure",
            false,
            "ContentDeleted",
            message,
        )
    } else {
        let message = format!(
            "Failed to delete all resource types, {} remaining: {}",
            remains.failures.len(),
            remains.failures.join(", ")
        );
        (
            "NamespaceDeletionContentFailure",
            true,
            "ContentDeletionFailed",
            message,
        )
    };
    [
        discovery(remains),
        (
            "NamespaceDeletionGroupVersionParsingFailure",
            false,
            "ParsedGroupVersions",
            parsed,
        ),
        content,
        remaining(remains),
        finalizers(remains),
    ]
}

fn discovery(remains: &RemainingContent) -> ConditionFields {
    let kind = "NamespaceDeletionDiscoveryFailure";
    if remains.unknown.is_empty() {
        let message = "All resources successfully discovered".to_owned();
        return (kind, false, "ResourcesDiscovered", message);
    }
    let groups = remains.unknown.iter();
    let groups: Vec<String> = groups
        .map(|version| format!("{version}: stale GroupVersion discovery: {version}"))
        .collect();
    let message = format!(
        "Discovery failed for some groups, {} failing: unable to retrieve the complete list of server APIs: {}",
        groups.len(),
        groups.join(", ")
    );
    (kind, true, "DiscoveryFailed", message)
}

fn remaining(remains: &RemainingContent) -> ConditionFields {
    let kind = "NamespaceContentRemaining";
    if remains.counts.is_empty() {
        let message = "All content successfully removed".to_owned();
        return (kind, false, "ContentRemoved", message);
    }
    let counts = remains.counts.iter();
    let texts: Vec<String> = counts
        .map(|(name, count)| format!("{name} has {count} resource instances"))
        .collect();
    let message = format!("Some resources are remaining: {}", texts.join(", "));
    (kind, true, "SomeResourcesRemain", message)
}

fn finalizers(remains: &RemainingContent) -> ConditionFields {
    let kind = "NamespaceFinalizersRemaining";
    if remains.finalizers.is_empty() {
        let message = "All content-preserving finalizers finished".to_owned();
        return (kind, false, "ContentHasNoFinalizers", message);
    }
    let counts = remains.finalizers.iter();
    let texts: Vec<String> = counts
        .map(|(name, count)| format!("{name} in {count} resource instances"))
        .collect();
    let message = format!(
        "Some content in the namespace has finalizers remaining: {}",
        texts.join(", ")
    );
    (kind, true, "SomeFinalizersRemain", message)
}

/// The status to write, or `None` if it is unchanged.
pub(super) fn updated(
    namespace: &Namespace,
    remains: &RemainingContent,
    now: Timestamp,
) -> Option<NamespaceStatus> {
    let old = namespace.status.clone().unwrap_or_default();
    let mut new = old.clone();
    new.phase = Some("Terminating".to_owned());
    let conditions = new.conditions.get_or_insert_default();
    for (kind, value, reason, message) in rows(remains) {
        let status = if value { "True" } else { "False" };
        let known = conditions
            .iter()
            .position(|condition| condition.type_ == kind);
        let since = known
            .map(|at| &conditions[at])
            .filter(|known| known.status == status)
            .and_then(|known| known.last_transition_time.clone());
        let condition = NamespaceCondition {
            type_: kind.to_owned(),
            status: status.to_owned(),
            reason: Some(reason.to_owned()),
            message: Some(message),
            last_transition_time: Some(since.unwrap_or(Time(now))),
        };
        match known {
            Some(at) => conditions[at] = condition,
            None => conditions.push(condition),
        }
    }
    (new != old).then_some(new)
}
