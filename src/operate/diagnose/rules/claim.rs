//! PersistentVolumeClaims, and the Pods that wait for them.

use sampan_message::{Untrusted, command};
use sampan_reasons::scheduling::{Rejection, Unschedulable};
use serde_json::{Value, json};

use super::{cluster, copies, finalizers, node, pod, replication, scheduling, volume};
use crate::index::IndexKey;
use crate::json::{Json, join, selects};
use crate::kind::Kind;
use crate::reader::{MissingFact, Need, Outcome, Reader, Rule};
use crate::report::{Finding, Layer, QUICK_SECONDS};
use crate::text::{Text, list, pod_title, text};

const CLAIM: Kind = Kind::PersistentVolumeClaim;
const SELECTED_NODE: &str = "volume.kubernetes.io/selected-node";
const NO_PROVISIONER: &str = "kubernetes.io/no-provisioner";
/// Sampan leaves a class of this name alone if it was created with this provisioner.
const LOCAL_PATH_CLASS: &str = "local-path";
const K3S_PROVISIONER: &str = "rancher.io/local-path";

pub(super) const RULES: &[Rule] = &[
    (
        Layer::None,
        |reader, claim| Ok(reader.apply(BINDING, claim)),
    ),
    (Layer::None, copies::of_claim),
    (Layer::None, volume_node),
    (Layer::None, first_consumer),
    (Layer::Storage, super::backup::unavailable),
    (Layer::Storage, super::behind::of_claim),
    (Layer::Storage, replication::degraded),
    (Layer::Storage, not_expanded),
    (Layer::Storage, unmountable),
    (Layer::Storage, super::backup::of_claim),
    (Layer::Storage, super::update::unprotected),
];

/// What keeps a claim from its volume, whichever Pod uses it.
const BINDING: &[Rule] = &[
    (Layer::Storage, deleted),
    (Layer::Storage, lost),
    (Layer::Storage, |reader, claim| {
        Ok(is_pending(claim)
            .then(|| volume::mismatch(reader, claim, false))
            .flatten()
            .map(|one| one.1))
    }),
    (Layer::Storage, missing_class),
    (Layer::Storage, unbound),
    (Layer::Storage, replication::unavailable),
];

/// The claim behind a volume of a Pod, and whether it is ephemeral.
pub(super) fn claim_of(pod: &Value, volume: &Value) -> Option<(String, bool)> {
    match volume.at("persistentVolumeClaim.claimName").as_str() {
        Some(name) => Some((name.to_owned(), false)),
        None if volume.has("ephemeral") => {
            Some((format!("{}-{}", pod.name(), volume.text("name")), true))
        }
        None => None,
    }
}

pub(crate) fn claim_names(pod: &Value) -> impl Iterator<Item = (String, bool)> {
    pod.list("spec.volumes")
        .iter()
        .filter_map(|volume| claim_of(pod, volume))
}

fn consumers<'a>(reader: &Reader<'a>, claim: &Value) -> Result<Vec<&'a Value>, MissingFact> {
    let pods = reader.list(Kind::Pod, claim.namespace())?;
    Ok(reader
        .facts
        .indexes
        .find(pods, IndexKey::Claim, &[claim.name()]))
}

/// Whether a claim holds data, or a Pod wants it.
pub(super) fn is_used(reader: &Reader<'_>, claim: &Value) -> Result<bool, MissingFact> {
    Ok(!is_pending(claim) || claim.has("spec.volumeName") || !consumers(reader, claim)?.is_empty())
}

pub(super) fn is_pending(claim: &Value) -> bool {
    !["Bound", "Lost"].contains(&claim.text("status.phase"))
}

pub(super) fn class_name(claim: &Value) -> &str {
    let annotated = claim.annotation("volume.beta.kubernetes.io/storage-class");
    annotated.unwrap_or(claim.text("spec.storageClassName"))
}

fn storage(claim: &Value, cause: impl Into<Text>) -> Finding {
    Finding::about(Layer::Storage, cause, CLAIM, claim).with(format!(
        "claim {} is {}",
        claim.name(),
        claim.text("status.phase")
    ))
}

fn deleted(reader: &Reader<'_>, claim: &Value) -> Outcome {
    if !claim.is_deleting() {
        return Ok(None);
    }
    let users = consumers(reader, claim)?;
    if users.is_empty() {
        return finalizers(CLAIM, claim);
    }
    let remedy = match users.iter().all(|one| pod::is_finished(one)) {
        true => ": a Pod that has finished counts too, so delete it or its Job",
        false => "",
    };
    let users = list(users.into_iter().map(|user| pod_title(user.name())));
    let cause = text!(
        "Claim {} is deleted, and stays only while {} uses it{remedy}",
        claim.name(),
        users
    );
    Ok(Some(storage(claim, cause)))
}

fn lost(reader: &Reader<'_>, claim: &Value) -> Outcome {
    let (name, volume) = (claim.name(), claim.text("spec.volumeName"));
    let finding = if claim.text("status.phase") == "Lost" {
        let cause = format!("Claim {name} has lost its volume {volume}");
        storage(claim, cause).event(reader.event(claim, &["ClaimLost", "ClaimMisbound"]))
    } else if volume.is_empty() || reader.get(Kind::PersistentVolume, "", volume)?.is_some() {
        return Ok(None);
    } else {
        let volume = Untrusted::new(volume);
        let cause = format!("Claim {name} names the volume {volume}, which does not exist");
        storage(claim, cause)
    };
    Ok(Some(copies::for_missing_claim(
        reader,
        claim.namespace(),
        name,
        finding,
    )))
}

fn missing_class(reader: &Reader<'_>, claim: &Value) -> Outcome {
    let class = class_name(claim);
    if !is_pending(claim) || class.is_empty() || claim.has("spec.volumeName") {
        return Ok(None);
    }
    let classes = reader.list(Kind::StorageClass, "")?;
    if classes.iter().any(|one| one.name() == class) {
        return Ok(None);
    }
    let cause = format!(
        "Claim {} asks for the StorageClass {class}, which does not exist{}",
        claim.name(),
        volume::near_miss(reader, claim)
    );
    let mut finding = storage(claim, cause).with(format!(
        "StorageClasses: {}",
        join(classes.iter().map(Json::name))
    ));
    finding.next = command!("kubectl get storageclasses");
    Ok(Some(
        finding.event(reader.event(claim, &["ProvisioningFailed"])),
    ))
}

fn class<'a>(reader: &Reader<'a>, claim: &Value) -> Option<&'a Value> {
    let mut classes = reader.list_detail(Kind::StorageClass, "").iter();
    classes.find(|one| one.name() == class_name(claim))
}

/// Whether its class creates volumes, rather than only naming existing ones.
pub(super) fn is_provisioned(reader: &Reader<'_>, claim: &Value) -> bool {
    class(reader, claim).is_some_and(|class| class["provisioner"] != NO_PROVISIONER)
}

/// Whether the claim is pending by design, until the scheduler has chosen a node.
fn awaits_consumer(reader: &Reader<'_>, claim: &Value) -> bool {
    let is_deferred = || match class(reader, claim) {
        Some(class) => class["volumeBindingMode"] == "WaitForFirstConsumer",
        None => reader
            .event(claim, &["WaitForFirstConsumer", "WaitForPodScheduled"])
            .is_some(),
    };
    is_pending(claim)
        && !claim.has("spec.volumeName")
        && claim.annotation(SELECTED_NODE).is_none()
        && is_deferred()
}

fn unbound(reader: &Reader<'_>, claim: &Value) -> Outcome {
    if !is_pending(claim) || awaits_consumer(reader, claim) {
        return Ok(None);
    }
    let mut events = reader.events(claim).into_iter();
    let warning = events.clone().find(|one| one["type"] == "Warning");
    if let Some(finding) = cluster::missing(reader, cluster::CONTROLLERS) {
        return Ok(Some(
            finding.with(format!("claim {} is Pending", claim.name())),
        ));
    }
    let provisioner =
        class(reader, claim).map_or(NO_PROVISIONER, |class| class.text("provisioner"));
    let why = match warning {
        Some(event) => super::logs::shielded(event.text("message")),
        None if class(reader, claim).is_none() && !class_name(claim).is_empty() => {
            text!(
                "no volume of the StorageClass {} is available",
                class_name(claim)
            )
        }
        None if provisioner == NO_PROVISIONER => {
            "no PersistentVolume matches it, and it has no StorageClass that provisions one".into()
        }
        None if provisioner == K3S_PROVISIONER && class_name(claim) == LOCAL_PATH_CLASS => text!(
            "the StorageClass {LOCAL_PATH_CLASS} is not Sampan's, and its provisioner {provisioner} has not created the volume; unless you run that provisioner, delete the class and restart the server, which then creates its own"
        ),
        None => text!("the provisioner {provisioner} has not created its volume"),
    };
    let cause = text!(
        "Claim {} is not bound: {}{}",
        claim.name(),
        why,
        volume::near_miss(reader, claim)
    );
    let mut finding = storage(claim, cause).event(warning.or(events.next()));
    if warning.is_none() {
        finding = finding.grace(QUICK_SECONDS);
    }
    Ok(Some(finding))
}

/// The nodes that reach a claim's volume; `None` if it has no volume, or one without node affinity.
fn volume_nodes<'a>(
    reader: &Reader<'a>,
    claim: &Value,
) -> Result<Option<Vec<&'a Value>>, MissingFact> {
    let volume = match claim.text("spec.volumeName") {
        "" => None,
        name => reader.get(Kind::PersistentVolume, "", name)?,
    };
    let terms = volume.map_or(&[][..], |one| {
        one.list("spec.nodeAffinity.required.nodeSelectorTerms")
    });
    if terms.is_empty() {
        return Ok(None);
    }
    let reaches = |node: &&Value| {
        terms.iter().any(|term| {
            let fields = json!({"matchExpressions": term["matchFields"]});
            let mut by_name = fields.list("matchExpressions").iter();
            selects(term, node.at("metadata.labels"))
                && by_name.all(|one| {
                    one.list("values").contains(&node["metadata"]["name"])
                        == (one["operator"] == "In")
                })
        })
    };
    Ok(Some(
        reader
            .list(Kind::Node, "")?
            .iter()
            .filter(reaches)
            .collect(),
    ))
}

fn volume_node(reader: &Reader<'_>, claim: &Value) -> Outcome {
    let (name, volume) = (claim.name(), claim.text("spec.volumeName"));
    if !is_pending(claim) {
        reader.note(format!("claim {name} is bound to volume {volume}"));
    }
    match volume_nodes(reader, claim)?.as_deref() {
        Some([]) => {
            let cause = format!(
                "The volume {volume} of claim {name} is on a node that is not in the cluster"
            );
            Ok(Some(
                storage(claim, cause).event(reader.event(claim, &["VolumeNodeGone"])),
            ))
        }
        Some([only]) => Ok(reader.follow(Kind::Node, node::ALIVE, only)),
        _ => Ok(None),
    }
}

fn first_consumer(reader: &Reader<'_>, claim: &Value) -> Outcome {
    if !awaits_consumer(reader, claim) {
        return Ok(None);
    }
    match consumers(reader, claim)?
        .into_iter()
        .find(|one| pod::is_pending(one))
    {
        Some(consumer) => Ok(reader.follow(Kind::Pod, pod::RUNNING, consumer)),
        None => {
            reader.note("it stays Pending until a Pod uses it (WaitForFirstConsumer)".to_owned());
            Ok(None)
        }
    }
}

fn not_expanded(reader: &Reader<'_>, claim: &Value) -> Outcome {
    let sizes = ["spec.resources.requests.storage", "status.capacity.storage"]
        .map(|path| claim.text(path).parse::<sampan_api::Quantity>());
    let [Ok(wanted), Ok(actual)] = sizes else {
        return Ok(None);
    };
    Ok((wanted > actual).then(|| {
        let cause = format!(
            "Claim {} requests {wanted}, but its volume has not been expanded beyond {actual}",
            claim.name()
        );
        let mut conditions = claim.list("status.conditions").iter();
        storage(claim, cause)
            .condition(conditions.find(|condition| condition["type"] != "Unused"))
            .event(reader.events(claim).into_iter().next())
    }))
}

/// A claim stays Bound when its data is gone; only a mount shows that.
fn unmountable(reader: &Reader<'_>, claim: &Value) -> Outcome {
    if is_pending(claim) {
        return Ok(None);
    }
    let mut is_mounted = false;
    let pods = reader.list_detail(Kind::Pod, claim.namespace());
    for pod in reader
        .facts
        .indexes
        .find(pods, IndexKey::Claim, &[claim.name()])
    {
        let is_own =
            |volume: &&Value| claim_of(pod, volume).is_some_and(|one| one.0 == claim.name());
        for volume in pod.list("spec.volumes").iter().filter(is_own) {
            // Kubelets name the Pod's volume or the PersistentVolume.
            let names = [volume.text("name"), claim.text("spec.volumeName")];
            if let Some(mut finding) = pod::mount_of(reader, pod, &names) {
                finding.path.push(crate::Subject::of(Kind::Pod, pod));
                return Ok(Some(finding));
            }
            is_mounted |= pod.text("status.phase") == "Running";
        }
    }
    match is_mounted {
        true => Ok(None),
        false => Err(reader.mark_unchecked(format!(
            "the data of claim {} (no running Pod mounts it)",
            claim.name()
        ))),
    }
}

pub(super) fn of_pod(reader: &Reader<'_>, pod: &Value) -> Outcome {
    if !pod::is_pending(pod) {
        return Ok(None);
    }
    for (name, is_ephemeral) in claim_names(pod) {
        let Some(claim) = reader.get(CLAIM, pod.namespace(), &name)? else {
            let cause = text!(
                "{} waits for the claim {}, which does not exist{}",
                pod_title(pod.name()),
                Untrusted::new(&name),
                reader.elsewhere(CLAIM, pod.namespace(), &name)
            );
            let finding = Finding::new(
                Layer::Storage,
                cause,
                command!("kubectl get pvc -n {}", pod.namespace()),
            );
            let finding = copies::for_missing_claim(reader, pod.namespace(), &name, finding);
            let stopped = is_ephemeral
                .then(|| cluster::missing(reader, cluster::CONTROLLERS))
                .flatten();
            return Ok(Some(
                stopped
                    .unwrap_or(finding)
                    .condition(scheduling::refusal(pod)),
            ));
        };
        if let Some(finding) = reader.follow(CLAIM, BINDING, claim) {
            return Ok(Some(finding.condition(scheduling::refusal(pod))));
        }
        if pod.has("spec.nodeName") && awaits_consumer(reader, claim) {
            let cause = text!(
                "Claim {name} waits for the scheduler, which {} bypasses with nodeName: use a nodeSelector",
                pod_title(pod.name())
            );
            return Ok(Some(storage(claim, cause)));
        }
    }
    Ok(None)
}

pub(super) fn volume_elsewhere(reader: &Reader<'_>, pod: &Value) -> Outcome {
    let refusal = scheduling::refusal(pod);
    let rejections = Unschedulable::parse(refusal.map_or("", |one| one.text("message"))).rejections;
    let is_about_volumes = rejections.iter().any(|one| one.is_about_volumes());
    let bound_to = pod.text("spec.nodeName");
    if !pod::is_pending(pod) || (bound_to.is_empty() && !is_about_volumes) {
        return Ok(None);
    }
    for (name, _) in claim_names(pod) {
        let claim = reader.lookup((CLAIM, pod.namespace(), &name), Need::Required)?;
        if let Some(claim) = claim.filter(|_| rejections.contains(&Rejection::VolumeInUse))
            && claim
                .list("spec.accessModes")
                .contains(&json!("ReadWriteOncePod"))
        {
            let users = consumers(reader, claim)?
                .into_iter()
                .filter(|one| one.has("spec.nodeName") && !pod::is_finished(one));
            let cause = text!(
                "Claim {name} is ReadWriteOncePod, and {} already uses it; a Deployment needs the strategy Recreate",
                list(users.map(|user| pod_title(user.name())))
            );
            return Ok(Some(storage(claim, cause).condition(refusal)));
        }
        let Some((claim, Ok(Some(nodes)))) =
            claim.map(|claim| (claim, volume_nodes(reader, claim)))
        else {
            continue;
        };
        if nodes.iter().any(|node| node.name() == bound_to) {
            continue;
        }
        let location = match &nodes[..] {
            [] => "a node that is not in the cluster".to_owned(),
            nodes => format!(
                "node {}, where the Pod cannot run",
                join(nodes.iter().map(|node| node.name()))
            ),
        };
        let volume = claim.text("spec.volumeName");
        let cause = text!(
            "The volume {volume} of claim {name}, which {} uses, is on {location}",
            pod_title(pod.name())
        );
        let next = match nodes[..] {
            [node] if node.at("spec.unschedulable") == true => {
                command!("kubectl uncordon {}", node.name())
            }
            _ => command!("kubectl describe pv {}", volume),
        };
        return Ok(Some(
            Finding::new(Layer::Storage, cause, next)
                .condition(refusal)
                .event(reader.event(pod, &["FailedMount"])),
        ));
    }
    Ok(refusal.map(|refusal| {
        let claims = join(claim_names(pod).map(|one| one.0));
        let cause = text!(
            "No node can provide the claim {claims} of {}: {}",
            pod_title(pod.name()),
            refusal.text("message")
        );
        Finding::new(Layer::Storage, cause, "kubectl get pv").condition(Some(refusal))
    }))
}
