//! Replicated volumes that cannot be used, or have only one current copy.

use sampan_client::Resource as _;
use sampan_message::{Command, command};
use sampan_types::keys;
use sampan_types::replicated::{Health, ReplicatedVolume};
use serde_json::Value;

use super::backup::volume_of;
use crate::json::Json;
use crate::kind::Kind;
use crate::reader::{Outcome, Reader};
use crate::report::{Finding, Layer};
use crate::text::{stored, text};

pub(super) fn unavailable(reader: &Reader<'_>, claim: &Value) -> Outcome {
    with_health(reader, claim, Health::Unavailable, "unavailable")
}

pub(super) fn degraded(reader: &Reader<'_>, claim: &Value) -> Outcome {
    Ok(with_health(reader, claim, Health::Degraded, "degraded")?.map(Finding::warning))
}

fn with_health(reader: &Reader<'_>, claim: &Value, health: Health, adjective: &str) -> Outcome {
    let persistent = volume_of(reader, claim)?.filter(|one| {
        one.annotation("pv.kubernetes.io/provisioned-by") == Some(keys::REPLICATED_PROVISIONER)
    });
    let Some(name) = persistent.and_then(|one| one.text("spec.local.path").rsplit('/').nth(1))
    else {
        return Ok(None);
    };
    let Some(volume) = reader
        .get(Kind::ReplicatedVolume, "", name)?
        .and_then(|volume| ReplicatedVolume::from_tree(volume).ok())
        .filter(|volume| volume.status.health == health)
    else {
        return Ok(None);
    };

    let cause = text!(
        "The replicated volume of claim {} is {}: {}",
        claim.name(),
        adjective,
        stored(&volume.status.message)
    );
    let next = volume
        .status
        .remedy
        .as_deref()
        .map_or(command!("kubectl get replicatedvolumes"), Command::stored);
    let [primary, standby] = volume
        .state()
        .map(|state| state.assignment.nodes())
        .unwrap_or_default();
    // A problem of its own, so that an owner who has heard of the wait also gets the command that ends it.
    let kind = if volume.status.stuck {
        "switchover"
    } else {
        "replication"
    };
    let finding = Finding::new(Layer::Storage, cause, next).keyed(format!(
        "{kind}/{}/{}",
        claim.namespace(),
        claim.name()
    ));
    Ok(Some(finding.with(format!(
        "its primary is node {primary}, and its standby node {standby}"
    ))))
}
