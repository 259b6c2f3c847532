//! `sampan volume convert`. The claim itself stays as it is.

mod runner;
mod steps;
#[cfg(test)]
mod tests;

use sampan_client::ObjectKey;
use sampan_message::Title;
use sampan_types::replicated::MAX_BYTES;
use sampan_volumes_backup_core::Volume;
use sampan_volumes_replicated as replicated;

use crate::parts::consent;
use crate::parts::import::foreign_volume_of;
use crate::parts::operation::{Operation, Plan, execute};
use crate::parts::replicated::spec_for;
use crate::parts::stop::check_can_hold;
use crate::{Admin, RestoredVolume};
use runner::Converter;
use steps::{ConvertStep, Origin, Target, copied_to, steps};

/// Whether the owner has yet to agree to a conversion.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Consent {
    Ask,
    /// By a flag of the command.
    Given,
}

#[derive(Clone, Copy)]
enum Request {
    Directory,
    /// By default with the claim's capacity.
    Replicated {
        bytes: Option<u64>,
    },
}

/// The volume that a claim has.
struct Original {
    origin: Origin,
    volume: Volume,
    /// The nodes that can read it, if it is foreign.
    readers: Vec<String>,
}

/// Copies a claim's data into a replicated volume, or grows the one that it has.
pub async fn convert_to_replicated(
    admin: &Admin,
    claim: &ObjectKey,
    bytes: Option<u64>,
    consent: Consent,
) -> anyhow::Result<Vec<RestoredVolume>> {
    convert(admin, claim, Request::Replicated { bytes }, consent).await
}

/// Copies a claim's data into a directory.
pub async fn convert_to_local(
    admin: &Admin,
    claim: &ObjectKey,
) -> anyhow::Result<Vec<RestoredVolume>> {
    convert(admin, claim, Request::Directory, Consent::Ask).await
}

async fn convert(
    admin: &Admin,
    claim: &ObjectKey,
    request: Request,
    consent: Consent,
) -> anyhow::Result<Vec<RestoredVolume>> {
    let Admin { holds, dialog, .. } = admin;
    let mut hold = holds.open_to_move(std::slice::from_ref(claim)).await?;
    let observed = observe(admin, claim, request).await;
    if observed.is_err() {
        holds.offer_to_end(&mut hold).await;
    }
    let (original, steps) = observed?;

    let plan = Plan::new(Operation::Convert, steps, hold.checkpoint());
    let copies = copied_to(plan.steps()).is_some();
    let confirmed = plan
        .confirm(|steps| {
            let question = question(steps, &original.volume).filter(|_| consent == Consent::Ask);
            consent::ask(holds, dialog, &mut hold, Vec::from_iter(question))
        })
        .await?;

    if copies {
        hold.add_claims(std::slice::from_ref(&original.volume));
    }
    let mut converter = Converter::new(admin, original);
    if let Err(error) = execute(confirmed, holds, &mut hold, &mut converter).await {
        converter.discard_copy().await;
        return Err(error);
    }
    Ok(Vec::from_iter(copies.then(|| converter.report())))
}

async fn observe(
    admin: &Admin,
    claim: &ObjectKey,
    request: Request,
) -> anyhow::Result<(Original, Vec<ConvertStep>)> {
    let Admin {
        cluster,
        tasks,
        dialog,
        ..
    } = admin;
    let original = match foreign_volume_of(cluster, dialog, claim).await? {
        Some(foreign) => Original {
            origin: Origin::Foreign,
            volume: foreign.volume,
            readers: foreign.nodes,
        },
        None => {
            let volume = cluster.volume_of(claim).await?;
            let origin = volume
                .replicated()
                .map_or(Origin::Directory, |_| Origin::Replicated);
            Original {
                origin,
                volume,
                readers: Vec::new(),
            }
        }
    };
    let volume = &original.volume;
    let target = target(&original, request)?;
    let steps = steps(original.origin, target);
    if copied_to(&steps).is_some() {
        anyhow::ensure!(
            tasks.is_alive(&volume.node).await?,
            "node {} is not ready",
            volume.node
        );
        check_can_hold(cluster, std::slice::from_ref(volume)).await?;
    } else if target == Target::Directory {
        dialog.note(&format!(
            "claim {} has a local-path volume already",
            Title::of(&claim.namespace, &claim.name)
        ));
    }
    Ok((original, steps))
}

fn target(original: &Original, request: Request) -> anyhow::Result<Target> {
    let volume = &original.volume;
    let Request::Replicated { bytes } = request else {
        anyhow::ensure!(
            original.origin != Origin::Foreign || !replicated::is_name(&volume.name),
            "a local-path volume cannot have the name {}, which is reserved for replicated ones",
            volume.name
        );
        return Ok(Target::Directory);
    };
    let capacity = spec_for(volume).bytes;
    let bytes = bytes.unwrap_or(capacity);
    anyhow::ensure!(
        bytes >= capacity,
        "--size must be at least the claim's capacity of {}",
        replicated::quantity(capacity)
    );
    anyhow::ensure!(bytes <= MAX_BYTES, "a replicated volume has at most 1Ti");
    Ok(Target::Replicated { bytes })
}

/// `None` if the steps stop no Pod.
fn question(steps: &[ConvertStep], volume: &Volume) -> Option<String> {
    let target = match copied_to(steps)? {
        Target::Directory => format!("a directory on node {}", volume.node),
        Target::Replicated { bytes } => {
            format!(
                "a replicated volume, whose size of {} is enforced",
                replicated::quantity(bytes)
            )
        }
    };
    Some(format!(
        "This stops the Pods of claim {} while it copies the data into {target}. Continue?",
        Title::of_key(&volume.claim_name())
    ))
}
