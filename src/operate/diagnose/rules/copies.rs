//! Where a claim's data is, if the claim does not have it: in a trash, in an unclaimed directory, or in the repository.

use jiff::Timestamp;
use sampan_client::Resource as _;
use sampan_message::{Command, Style, command};
use sampan_types::inventory::{Inventory, Reason, UnusedVolume};
use sampan_types::keys;
use sampan_types::replicated::{Phase, ReplicatedVolume};
use serde_json::Value;

use super::backup::{self, volume_of};
use super::claim::claim_names;
use crate::backup::status_of;
use crate::facts::Query;
use crate::json::Json;
use crate::kind::Kind;
use crate::reader::{Need, Outcome, Reader};
use crate::report::Finding;
use crate::text::{Text, offer, text};

const MAX_SHOWN: usize = 4;

/// In the order in which an owner would want them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Standing {
    /// The claim has lost it, perhaps by accident.
    Lost,
    Snapshot,
    /// The claim was given other data on purpose.
    Replaced,
}

struct DataCopy {
    standing: Standing,
    time: Option<Timestamp>,
    /// Completes "the data is".
    place: String,
    command: Command,
}

impl DataCopy {
    fn line(&self, reader: &Reader<'_>, claim: &str) -> Text {
        let place = &self.place;
        let command = reader.typed(self.command.clone());
        text!(
            "earlier data of claim {claim} is {place}; {} brings it back",
            offer(command)
        )
    }
}

/// Not a gap if it cannot be read: a user who is confined to a namespace could not restore anything either.
fn list<'a>(reader: &Reader<'a>, kind: Kind) -> &'a [Value] {
    let fact = reader.fact(&Query::List(kind, String::new()), Need::Detail);
    let list = fact.ok().and_then(|fact| fact.as_ref().ok());
    list.map_or(&[], |list| list.list("items"))
}

fn restore_command(namespace: &str, name: &str) -> Command {
    command!("sampan volume restore {} -n {}", name, namespace)
}

fn snapshots_command(reader: &Reader<'_>, namespace: &str, name: &str) -> Command {
    reader.typed(command!(
        "sampan volume snapshots {} -n {}",
        name,
        namespace
    ))
}

/// The best first.
fn copies(reader: &Reader<'_>, namespace: &str, name: &str) -> Vec<DataCopy> {
    let claim = format!("{namespace}/{name}");
    let restore = restore_command(namespace, name);
    let mut all = Vec::new();
    for node in list(reader, Kind::Node) {
        let inventory = Inventory::parse(
            node.name(),
            node.annotation(keys::UNUSED_VOLUMES).unwrap_or_default(),
        );
        let own = inventory
            .volumes
            .iter()
            .filter(|volume| volume.claim == claim);
        all.extend(own.map(on_node));
    }
    for volume in list(reader, Kind::ReplicatedVolume) {
        if let Ok(volume) = ReplicatedVolume::from_tree(volume)
            && volume.spec.claim == claim
            && volume.status.phase == Phase::Trashed
        {
            all.push(DataCopy {
                standing: if volume.status.replaced {
                    Standing::Replaced
                } else {
                    Standing::Lost
                },
                time: volume.status.trashed_at.as_ref().map(|time| time.0),
                place: format!("in the trash, as the replicated volume {}", volume.name()),
                command: command!(restore.clone(); "--from-trash {}", volume.name()),
            });
        }
    }
    all.sort_by(|a, b| (a.standing, &b.time).cmp(&(b.standing, &a.time)));
    all
}

fn on_node(volume: &UnusedVolume) -> DataCopy {
    DataCopy {
        standing: if volume.reason == Reason::Replaced {
            Standing::Replaced
        } else {
            Standing::Lost
        },
        time: Some(volume.since),
        place: format!(
            "{} on node {}, in {}",
            volume.reason.state(),
            volume.node,
            volume.path.display()
        ),
        command: volume.command(),
    }
}

/// Only the repository knows its snapshots, but the daily prune records the deleted volumes that have some.
fn of_deleted_volume(reader: &Reader<'_>, namespace: &str, name: &str) -> Option<DataCopy> {
    let deleted = backup::config(reader)?["data"][sampan_types::backup::DELETED].as_str()?;
    let deleted: serde_json::Map<String, Value> = serde_json::from_str(deleted).ok()?;
    let claim = format!("{namespace}/{name}");
    let (volume, _) = deleted
        .iter()
        .find(|(_, volume)| volume.text("claim") == claim)?;
    Some(DataCopy {
        standing: Standing::Snapshot,
        time: None,
        place: format!("in the repository, in the snapshots of volume {volume}"),
        command: restore_command(namespace, name),
    })
}

/// Makes the best copy the remedy of a finding about missing data.
fn advise(
    reader: &Reader<'_>,
    mut finding: Finding,
    name: &str,
    mut copies: Vec<DataCopy>,
) -> Finding {
    copies.sort_by_key(|copy| copy.standing);
    if let Some(best) = copies.first() {
        let cause = finding.cause.without_full_stop();
        finding.cause = text!("{}. A copy of the claim's data is {}", cause, best.place);
        finding.next.clone_from(&best.command);
    }
    let others = copies.iter().take(MAX_SHOWN).skip(1);
    finding.all(others.map(|copy| copy.line(reader, name)))
}

/// For a finding about a claim that does not exist, or has lost its PersistentVolume.
pub(super) fn for_missing_claim(
    reader: &Reader<'_>,
    namespace: &str,
    name: &str,
    finding: Finding,
) -> Finding {
    let mut all = copies(reader, namespace, name);
    all.extend(of_deleted_volume(reader, namespace, name));
    if all.is_empty() && backup::config(reader).is_some_and(|config| config.has("data.policy")) {
        return finding.with(text!(
            "the repository may have its data: {}",
            offer(snapshots_command(reader, namespace, name))
        ));
    }
    advise(reader, finding, name, all)
}

/// For a finding about a Pod that cannot mount `path`, which does not exist.
pub(super) fn for_missing_directory(
    reader: &Reader<'_>,
    pod: &Value,
    path: &str,
    finding: Finding,
) -> Finding {
    let with_path = |(name, _): (String, bool)| {
        let key = (Kind::PersistentVolumeClaim, pod.namespace(), name.as_str());
        let claim = reader.lookup(key, Need::Detail).ok()??;
        let volume = volume_of(reader, claim).ok()??;
        let paths = ["spec.local.path", "spec.hostPath.path"].map(|field| volume.text(field));
        paths.contains(&path).then_some((claim, volume))
    };
    let Some((claim, volume)) = claim_names(pod).find_map(with_path) else {
        return finding;
    };

    let mut all = copies(reader, claim.namespace(), claim.name());
    let status = status_of(claim, volume);
    all.extend(
        status
            .and_then(|status| status.last_success)
            .map(|time| DataCopy {
                standing: Standing::Snapshot,
                time: Some(time),
                place: format!("in the repository, in the snapshot of {time}"),
                command: restore_command(claim.namespace(), claim.name()),
            }),
    );
    if all.is_empty() {
        return finding;
    }
    let mut finding = advise(reader, finding, claim.name(), all);
    finding.next = finding
        .next
        .comment("unless the volume's disk is only not mounted");
    finding
}

/// A claim that was created again is healthy, and empty. That is no problem of the list, because the owner may have meant it, but the
/// owner who asks is told. Returns the lines for a finding, which hides doubts.
fn mention_earlier_data(reader: &Reader<'_>, namespace: &str, name: &str) -> Vec<Text> {
    if !reader.has_target() {
        return Vec::new();
    }
    let all = copies(reader, namespace, name);
    let mut lost = Vec::new();
    for copy in all.iter().take(MAX_SHOWN) {
        if copy.standing == Standing::Lost {
            reader.doubt(copy.line(reader, name));
            lost.push(copy.line(reader, name));
        } else {
            reader.note(copy.line(reader, name));
        }
    }
    if let Some(copy) = of_deleted_volume(reader, namespace, name) {
        reader.note(text!(
            "earlier data of claim {name} is {}; see {}",
            copy.place,
            offer(snapshots_command(reader, namespace, name))
        ));
    }
    lost
}

pub(super) fn of_claim(reader: &Reader<'_>, claim: &Value) -> Outcome {
    mention_earlier_data(reader, claim.namespace(), claim.name());
    Ok(None)
}

/// An app may run without its data, or fail for the lack of it.
pub(super) fn for_pod(
    reader: &Reader<'_>,
    pod: &Value,
    finding: Option<Finding>,
) -> Option<Finding> {
    let kept = claim_names(pod).filter(|(_, is_ephemeral)| !is_ephemeral);
    let lines = Vec::from_iter(
        kept.flat_map(|(name, _)| mention_earlier_data(reader, pod.namespace(), &name)),
    );
    let finding = finding?;
    let is_advised = finding
        .next
        .render(&Style::PLAIN)
        .starts_with("sampan volume restore");
    Some(finding.all(lines.into_iter().filter(|_| !is_advised)))
}
