//! A volume that is behind its own backups, as after its disk was put back from an image.

use sampan_message::command;
use serde_json::Value;

use super::backup::{volume_command, volume_of};
use crate::backup::status_of;
use crate::json::Json;
use crate::kind::check_name;
use crate::reader::{Outcome, Reader};
use crate::report::{Finding, Layer};
use crate::text::offer;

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
            let cause = format!(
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
