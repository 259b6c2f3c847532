//! Retention and the regular check.

use sampan_client::Client;
use serde_json::json;

use super::config::{CHECKED_PART, Config, DAMAGE, Policy};
use super::restic::{Call, Error, Restic};
use super::snapshot::{Consistency, OURS};
use super::{blocking, owner_password};

const CHECK_PARTS: u32 = 20;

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

/// How much of the data a check reads.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum CheckScope {
    All,
    /// The part after the one that passed last, so that all data is read in turn.
    NextPart,
}

fn next_part(last: &str) -> u32 {
    last.parse().unwrap_or(0) % CHECK_PARTS + 1
}

/// Checks what a new machine would need: the owner's key, the repository's structure, and its data.
pub async fn check(client: &Client, restic: Restic, scope: CheckScope) -> anyhow::Result<()> {
    let config = Config::load(client).await?;
    let (part, damage) = (next_part(config.text(CHECKED_PART)), config.text(DAMAGE));
    anyhow::ensure!(
        scope == CheckScope::All || damage.is_empty(),
        "{damage}; after a repair, run `sampan backup check`"
    );

    let mut owner = restic.clone();
    owner.repository.password = owner_password(client).await?;
    owner.repository.key_id.clear();
    let data = match scope {
        CheckScope::All => "--read-data".to_owned(),
        CheckScope::NextPart => format!("--read-data-subset={part}/{CHECK_PARTS}"),
    };
    let checked = blocking(move || {
        owner.run(&["cat", "config", "--no-lock"])?;
        // restic checks with a new, empty cache.
        Ok(run_long(&restic, &["check", "--quiet", &data]))
    })
    .await?;

    let progress = match (&checked, scope) {
        (Ok(()), CheckScope::All) => json!({DAMAGE: null}),
        (Ok(()), CheckScope::NextPart) => json!({CHECKED_PART: part.to_string()}),
        // The next part may well be intact, which must not end the alarm.
        (Err(error @ Error::Failed(_)), CheckScope::All) => json!({DAMAGE: error.to_string()}),
        (Err(_), _) => return Ok(checked?),
    };
    Config::write(client, progress).await?;
    Ok(checked?)
}

fn run_long(restic: &Restic, arguments: &[&str]) -> Result<(), Error> {
    let call = Call {
        arguments,
        is_long: true,
        ..Call::default()
    };
    restic.call(&call).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checks_read_every_part_in_turn() {
        let parts = std::iter::successors(Some(next_part("")), |last| {
            Some(next_part(&last.to_string()))
        });
        assert!(parts.take(21).eq((1..=20).chain([1])));
    }
}
