//! Retention and the regular check.

use super::config::Policy;
use super::restic::{Call, Restic};
use super::snapshot::{Consistency, OURS};

/// Applies the retention policy to each claim and to the cluster, and frees the space.
pub fn prune(restic: &Restic, policy: &Policy) -> anyhow::Result<()> {
    let long = |arguments: &[&str]| {
        restic.call(&Call {
            arguments,
            is_long: true,
            ..Call::default()
        })
    };
    let all = restic.all_snapshots()?;
    let abandoned = all
        .iter()
        .filter(|one| one.consistency == Consistency::Incomplete);
    let ids = Vec::from_iter(abandoned.map(|one| one.id.as_str()));
    if !ids.is_empty() {
        long(&[&["forget", "--quiet"], &ids[..]].concat())?;
    }
    let keep = [
        "--keep-within=24h".to_owned(),
        "--keep-last=3".to_owned(),
        format!("--keep-daily={}", policy.keep_daily),
        format!("--keep-weekly={}", policy.keep_weekly),
        format!("--keep-monthly={}", policy.keep_monthly),
    ];
    // Separately, so that a live snapshot never displaces a consistent one.
    for labels in [
        &[Consistency::Frozen, Consistency::Stopped][..],
        &[Consistency::Live],
    ] {
        if all.iter().any(|one| labels.contains(&one.consistency)) {
            let tags = Vec::from_iter(
                labels
                    .iter()
                    .map(|label| format!("--tag={OURS},{}", label.name())),
            );
            let mut arguments = vec!["forget", "--quiet", "--group-by=host"];
            arguments.extend(tags.iter().chain(&keep).map(String::as_str));
            long(&arguments)?;
        }
    }
    long(&["prune", "--quiet"])?;
    Ok(())
}

/// Checks the repository's structure, and reads a random twentieth of its data.
pub fn check(restic: &Restic) -> anyhow::Result<()> {
    let arguments = &["check", "--quiet", "--with-cache", "--read-data-subset=5%"];
    restic.call(&Call {
        arguments,
        is_long: true,
        ..Call::default()
    })?;
    Ok(())
}
