//! Asks the owner where the copies of a claim have diverged.

use sampan_client::ObjectKey;
use sampan_message::{Title, command};
use sampan_util::text::is_unprintable;
use sampan_volumes::claim_name;
use sampan_volumes_backup_core::lineage;
use sampan_volumes_backup_core::plan::order::DataCopy;
use sampan_volumes_backup_core::plan::source::{Copies, Source};

use crate::{AppContents, Dialog};

/// `None` if `source` is proven to be the claim's newest copy.
pub(crate) fn question_of_choice(
    dialog: &Dialog,
    copies: &Copies,
    claim: &ObjectKey,
    source: &Source,
    app: Option<&AppContents>,
) -> Option<String> {
    let rivals = describe_rivals(dialog, copies, claim, source, app);
    (!rivals.is_empty()).then(|| {
        format!(
            "More than one copy of claim {} may be the newest:\n  {}\n  {}\nUse the first?",
            Title::of_key(&claim_name(claim)),
            dialog.describe(source, app),
            rivals.join("\n  ")
        )
    })
}

/// One line for each copy that may be newer than `source`, with the command that restores it.
pub(crate) fn describe_rivals(
    dialog: &Dialog,
    copies: &Copies,
    claim: &ObjectKey,
    source: &Source,
    app: Option<&AppContents>,
) -> Vec<String> {
    let rivals = copies.rivals_of(claim, source).into_iter();
    let lines = rivals.filter_map(|rival| {
        let shortfall = shortfall(rival, source);
        let line = describe_rival(dialog, copies, claim, rival, app)?;
        Some(line + shortfall.unwrap_or_default())
    });
    lines.collect()
}

/// The end of the line about a snapshot that has far less data than `source`, as that of a wiped directory.
pub(crate) fn shortfall(rival: DataCopy<'_>, source: &Source) -> Option<&'static str> {
    let DataCopy::Snapshot(rival) = rival else {
        return None;
    };
    if rival.bytes >= source.snapshot()?.bytes.div_ceil(2) {
        None
    } else if rival.bytes == 0 {
        Some(", but it is EMPTY")
    } else {
        Some(", but it has less than half as much data")
    }
}

pub(crate) fn describe_rival(
    dialog: &Dialog,
    copies: &Copies,
    claim: &ObjectKey,
    rival: DataCopy<'_>,
    app: Option<&AppContents>,
) -> Option<String> {
    let mut what = dialog.describe(&Source::of(rival)?, app);
    let restore = command!(
        "sampan volume restore {} -n {}",
        Title::of(&claim.namespace, &claim.name),
        claim.namespace
    );
    let command = match rival {
        DataCopy::Snapshot(snapshot) => {
            if !snapshot.cluster.is_empty() && snapshot.cluster != copies.cluster {
                let branch = lineage::branch_name(&snapshot.cluster);
                what += &format!(", on branch {branch} of this cluster");
            }
            command!(restore; "--snapshot {}", snapshot.short_id())
        }
        DataCopy::Trashed(entry) => command!(restore; "--from-trash {}", entry.volume),
        DataCopy::Unclaimed(found) => found.command(),
        DataCopy::InUse(..) | DataCopy::Replica(..) => return None,
    };
    Some(format!("{what}; `{command}` uses that").replace(is_unprintable, " "))
}
