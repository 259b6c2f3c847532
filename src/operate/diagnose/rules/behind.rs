//! A volume that is behind its own backups, as after its disk was put back from an image.

use sampan_message::command;
use sampan_types::app::App;
use serde_json::Value;

use super::backup::{volume_command, volume_of};
use crate::backup::status_of;
use crate::json::Json;
use crate::kind::check_name;
use crate::reader::{Outcome, Reader};
use crate::report::{Finding, Layer};
use crate::text::{offer, stored, text};

/// Why a container waits whose directory has lost the data of its last snapshot.
const DATA_MISSING: &str = "VolumeDataMissing";

/// A project's container that its node has not started, as at a boot without one of its directories.
pub(super) fn data_missing(reader: &Reader<'_>, pod: &Value) -> Outcome {
    let mut statuses = pod
        .list("status.initContainerStatuses")
        .iter()
        .chain(pod.list("status.containerStatuses"));
    let Some(status) = statuses.find(|status| status.text("state.waiting.reason") == DATA_MISSING)
    else {
        return Ok(None);
    };

    // The items of a list have no kind.
    let app = App::of(&serde_json::json!({"kind": "Pod", "metadata": pod["metadata"]}));
    let restart = || command!("sampan app restart").about(&app.namespace, &app.name);
    let restore = reader.typed(restart().with("--yes"));
    let cause = text!(
        "Project {} waits: {}. If a disk is missing, mount it. To restore the data, run {}; to start without it, run {}",
        app.name,
        stored(status.text("state.waiting.message")),
        offer(&restore),
        offer(reader.typed(restart().with("--fresh")))
    );
    Ok(Some(Finding::new(Layer::Storage, cause, restore)))
}

pub(super) fn of_claim(reader: &Reader<'_>, claim: &Value) -> Outcome {
    let Some(volume) = volume_of(reader, claim)? else {
        return Ok(None);
    };
    let Some(newer) = status_of(claim, volume).and_then(|status| status.newer_snapshot) else {
        return Ok(None);
    };

    let name = claim.name();
    let keep = reader.typed(volume_command("backup", claim).with("--as-newest"));
    let finding = match check_name(&newer.id) {
        Ok(id) => {
            let cause = text!(
                "The volume of claim {name} may be older than its snapshot {id} of {:.0}, as after it was emptied or its disk was put back from an image. To keep the present data, run {}; or return to the snapshot",
                newer.time,
                offer(keep)
            );
            let restore = command!(volume_command("restore", claim); "--snapshot {}", id);
            Finding::new(Layer::Storage, cause, restore)
        }
        Err(_) => {
            let cause = format!(
                "The volume of claim {name} was older than a snapshot that the repository no longer lists"
            );
            Finding::new(Layer::Storage, cause, keep)
        }
    };
    let evidence = "until you choose, it is backed up on a branch of its own, and its earlier snapshots are kept";
    Ok(Some(finding.warning().with(evidence)))
}
