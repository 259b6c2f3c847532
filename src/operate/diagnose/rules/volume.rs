//! PersistentVolumes, and why one does not bind to a claim.

use sampan_api::Quantity;
use serde_json::Value;

use super::{claim, examine, finalizers, generic, kubectl};
use crate::json::{Json, join, plain, selects};
use crate::kind::Kind;
use crate::reader::{Outcome, Reader, Rule};
use crate::report::{Finding, Layer};

const VOLUME: Kind = Kind::PersistentVolume;

pub(super) const RULES: &[Rule] = &[
    (Layer::Storage, deleted),
    (Layer::Storage, unusable),
    (Layer::Storage, of_claim),
];

fn claim_title(volume: &Value) -> String {
    format!(
        "{}/{}",
        volume.text("spec.claimRef.namespace"),
        volume.text("spec.claimRef.name")
    )
}

fn finding(volume: &Value, cause: String) -> Finding {
    let evidence = format!(
        "volume {} is {}; reclaim policy {}",
        volume.name(),
        volume.text("status.phase"),
        volume.text("spec.persistentVolumeReclaimPolicy")
    );
    let next = match volume.text("status.phase") {
        "Released" => kubectl("patch", VOLUME, volume)
            .with(r#"-p '{"spec":{"claimRef":null}}'"#)
            .comment("the next claim gets its data"),
        _ => kubectl("describe", VOLUME, volume),
    };
    Finding::new(Layer::Storage, cause, next).with(evidence)
}

fn deleted(_: &Reader<'_>, volume: &Value) -> Outcome {
    if !volume.is_deleting() || volume.text("status.phase") != "Bound" {
        return finalizers(VOLUME, volume);
    }
    let cause = format!(
        "Volume {} is deleted, and its finalizer keeps it while claim {} is bound to it",
        volume.name(),
        claim_title(volume)
    );
    Ok(Some(finding(volume, cause)))
}

fn unusable(reader: &Reader<'_>, volume: &Value) -> Outcome {
    let why = match volume.text("status.phase") {
        "Bound" | "Available" => return Ok(None),
        "Released" => released(volume),
        "Failed" => format!("has failed: {}", volume.text("status.message")),
        _ => "is not available yet".to_owned(),
    };
    let cause = format!("Volume {} {why}", volume.name());
    Ok(Some(
        finding(volume, cause).event(generic::recent_warning(reader, volume)),
    ))
}

fn released(volume: &Value) -> String {
    format!(
        "is Released: its claimRef still names the deleted claim {}, so no new claim can bind to it",
        claim_title(volume)
    )
}

fn of_claim(reader: &Reader<'_>, volume: &Value) -> Outcome {
    let reference = volume.at("spec.claimRef");
    if reference.is_object()
        && let Some(claim) = reader.get(
            Kind::PersistentVolumeClaim,
            reference.text("namespace"),
            reference.text("name"),
        )?
    {
        return Ok(examine(reader, Kind::PersistentVolumeClaim, claim));
    }
    let mut claims = reader
        .list(Kind::PersistentVolumeClaim, "")?
        .iter()
        .filter(|claim| claim::is_pending(claim));
    let waiting = claims.find_map(|claim| {
        mismatch(reader, claim, true).filter(|(meant, _)| meant.name() == volume.name())
    });
    reader.doubt(format!("no claim is bound to volume {}: a claim needs the storageClassName {:?} for it, and one that names none gets the default class", volume.name(), claim::class_name(volume)));
    Ok(waiting.map(|(_, finding)| finding))
}

/// A remark about a free volume of another class, or nothing.
pub(super) fn near_miss(reader: &Reader<'_>, claim: &Value) -> String {
    let found = mismatch(reader, claim, true).map(|(volume, _)| volume);
    found
        .map(|volume| {
            format!(
                "; the free volume {} {}",
                volume.name(),
                differences(claim, volume).join("; it ")
            )
        })
        .unwrap_or_default()
}

/// What keeps a volume from a claim.
fn differences(claim: &Value, volume: &Value) -> Vec<String> {
    let mut all = Vec::new();
    let is_own = claim_title(volume) == format!("{}/{}", claim.namespace(), claim.name());
    if volume.text("status.phase") == "Released" {
        all.push(released(volume));
    } else if volume.has("spec.claimRef") && !is_own {
        all.push(format!("belongs to claim {}", claim_title(volume)));
    }
    let (wanted, offered) = (claim::class_name(claim), claim::class_name(volume));
    if wanted != offered {
        all.push(format!(
            "has the storageClassName {offered:?}, and the claim {wanted:?}"
        ));
    }
    let sizes = [
        claim.text("spec.resources.requests.storage"),
        volume.text("spec.capacity.storage"),
    ];
    if let [Ok(wanted), Ok(offered)] = sizes.map(str::parse::<Quantity>)
        && wanted > offered
    {
        all.push(format!(
            "has a capacity of {offered}, and the claim requests {wanted}"
        ));
    }
    let (wanted, offered) = (
        claim.list("spec.accessModes"),
        volume.list("spec.accessModes"),
    );
    if !wanted.iter().all(|mode| offered.contains(mode)) {
        all.push(format!(
            "has the access mode {}, and the claim wants {}",
            join(offered.iter().map(plain)),
            join(wanted.iter().map(plain))
        ));
    }
    if claim.text("spec.volumeMode") != volume.text("spec.volumeMode") {
        all.push("has another volumeMode".to_owned());
    }
    if claim.has("spec.selector")
        && !selects(claim.at("spec.selector"), volume.at("metadata.labels"))
    {
        all.push("lacks the labels of the claim's selector".to_owned());
    }
    all
}

/// The existing volume that a pending claim is most likely meant for, and why they do not bind.
pub(super) fn mismatch<'a>(
    reader: &Reader<'a>,
    claim: &Value,
    any_class: bool,
) -> Option<(&'a Value, Finding)> {
    let named = claim.text("spec.volumeName");
    if named.is_empty() && claim::is_provisioned(reader, claim) {
        return None;
    }
    let is_candidate = |volume: &&Value| match named {
        "" => {
            claim::class_name(volume) == claim::class_name(claim)
                || (any_class && volume.text("status.phase") == "Available")
        }
        name => volume.name() == name,
    };
    let candidates = reader.list_detail(VOLUME, "").iter().filter(is_candidate);
    let compared = candidates.map(|volume| (volume, differences(claim, volume)));
    let (volume, differences) = compared.min_by_key(|(volume, all)| {
        (
            volume.text("status.phase") == "Bound",
            all.len(),
            claim::class_name(volume) != claim::class_name(claim),
        )
    })?;
    let cause = format!(
        "Claim {} is not bound: volume {} {}",
        claim.name(),
        volume.name(),
        differences.join("; it ")
    );
    (!differences.is_empty()).then(|| (volume, finding(volume, cause)))
}
