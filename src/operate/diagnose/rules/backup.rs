//! Backups that fail, and volumes that wait for a restore or a move.

use sampan_types::keys;
use serde_json::Value;

use crate::backup::{parse, status_of};
use crate::json::Json;
use crate::kind::Kind;
use crate::reader::{Outcome, Reader};
use crate::report::{Finding, Layer};

/// All backups fail together for a fault of their repository. Any other failure is a problem of its own.
fn key(error: &str, own: &str) -> String {
    match error.contains("repository") {
        true => "backup/repository".to_owned(),
        false => format!("backup/{own}"),
    }
}

pub(super) fn volume_of<'a>(
    reader: &Reader<'a>,
    claim: &Value,
) -> Result<Option<&'a Value>, crate::reader::MissingFact> {
    match claim.text("spec.volumeName") {
        "" => Ok(None),
        name => reader.get(Kind::PersistentVolume, "", name),
    }
}

pub(super) fn command(verb: &str, claim: &Value) -> String {
    format!(
        "sampan volume {verb} {} -n {}",
        claim.name(),
        claim.namespace()
    )
}

pub(super) fn unavailable(reader: &Reader<'_>, claim: &Value) -> Outcome {
    let Some(volume) = volume_of(reader, claim)? else {
        return Ok(None);
    };
    let name = claim.name();
    let cause = match (
        volume.annotation(keys::HOLD),
        volume.annotation(keys::RECOVER),
    ) {
        (Some(reason), _) => format!("The volume of claim {name} is held: {reason}"),
        (None, Some(_)) => match status_of(claim, volume).text("error") {
            "" => format!(
                "The volume of claim {name} waits to be restored on node {}",
                volume.annotation(keys::VOLUME_NODE).unwrap_or_default()
            ),
            error => format!("The volume of claim {name} cannot be restored: {error}"),
        },
        (None, None) => return Ok(None),
    };
    Ok(Some(Finding::new(
        Layer::Storage,
        cause,
        command("list", claim),
    )))
}

pub(super) fn of_claim(reader: &Reader<'_>, claim: &Value) -> Outcome {
    let status = volume_of(reader, claim)?
        .map(|volume| status_of(claim, volume))
        .unwrap_or_default();
    let last = match status
        .text("lastSuccess")
        .split('.')
        .next()
        .unwrap_or_default()
        .trim_end_matches('Z')
    {
        "" => "it has no snapshot".to_owned(),
        time => format!(
            "its last snapshot is of {time}Z: {}, {:.1} MiB",
            status.text("consistency"),
            status.int("bytes") as f64 / f64::from(1 << 20)
        ),
    };
    let cause = match (status.text("error"), status.text("warning")) {
        ("", "") => {
            if !status.is_null() {
                reader.note(last);
            }
            return Ok(None);
        }
        ("", why) => format!(
            "The last snapshot of claim {} is live, not of one instant: {why}",
            claim.name()
        ),
        (error, _) => format!("The backup of claim {} fails: {error}", claim.name()),
    };
    let mut finding = Finding::new(Layer::Storage, cause, command("backup", claim)).warning();
    if status.has("error") {
        let own = format!("claim/{}/{}", claim.namespace(), claim.name());
        finding = finding.keyed(key(status.text("error"), &own));
    }
    Ok(Some(finding.with(last).with(format!(
        "failures since: {}",
        status.int("failures")
    ))))
}

/// Not a gap if it cannot be read: most users may not, and most diagnoses do not depend on it.
pub(super) fn config<'a>(reader: &Reader<'a>) -> Option<&'a Value> {
    let query = crate::Query::Get(
        Kind::ConfigMap,
        "kube-system".to_owned(),
        "sampan-backup".to_owned(),
    );
    let fact = reader.fact(&query, crate::reader::Need::Detail);
    fact.ok()?.as_ref().ok()
}

pub(super) fn of_cluster(reader: &Reader<'_>, _: &Value) -> Outcome {
    Ok(config(reader).and_then(|config| failed_jobs(config).into_iter().next()))
}

fn record_in(config: &Value, key: &str) -> Value {
    let name = format!("key {key} of ConfigMap kube-system/sampan-backup");
    parse(&name, config["data"][key].as_str())
}

/// Backups go on without a policy, but the repository grows.
fn lost_policy(config: &Value) -> Option<Finding> {
    let policy = record_in(config, "policy");
    let is_missing = policy.is_null() && config.has("data.set-up");
    if !is_missing && !policy.has("error") && policy["isLost"] != true {
        return None;
    }
    let finding = Finding::new(
        Layer::Storage,
        "The retention of backups in ConfigMap kube-system/sampan-backup is damaged or of a newer version, so nothing is pruned",
        "sudo sampan backup setup --keep-daily DAYS --keep-weekly WEEKS --keep-monthly MONTHS --keep-deleted DAYS",
    );
    Some(finding.keyed("backup/policy").warning())
}

pub(super) fn failed_jobs(config: &Value) -> Vec<Finding> {
    let status_of = |job: &str| record_in(config, job);
    let jobs = [
        ("setup", "Setting up the backup repository", "sampan status"),
        ("cluster", "The cluster's backup", "sampan backup"),
        (
            "check",
            "The check of the backup repository",
            "sampan backup check",
        ),
        (
            "prune",
            "Pruning the backup repository",
            "sampan backup prune",
        ),
        ("offsite", "The off-site copy", "sampan backup offsite"),
        (
            "offsite-check",
            "The maintenance of the off-site repository",
            "sampan backup offsite --check",
        ),
    ];
    let failure = |(job, what, next): (&str, &str, &str)| {
        let status = status_of(job);
        let error = status["error"].as_str()?;
        let key = match error == status_of("cluster").text("error") {
            true => key(error, "cluster"),
            false => format!("backup/{job}"),
        };
        let last = status["lastSuccess"].as_str().unwrap_or("never");
        let finding = Finding::new(Layer::Storage, format!("{what} fails: {error}"), next);
        let finding = finding.keyed(key).warning();
        Some(finding.with(format!("last success: {last}")))
    };
    let failed = jobs.into_iter().filter_map(failure);
    lost_policy(config).into_iter().chain(failed).collect()
}
