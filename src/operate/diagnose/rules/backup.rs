//! Backups that fail, and volumes that wait for a restore or a move.

use sampan_message::{Command, command};
use sampan_types::backup::{ClusterJob, Consistency, NAME, NAMESPACE, POLICY, Policy, SET_UP};
use sampan_types::keys;
use serde_json::Value;

use crate::backup::{job_status, status_of};
use crate::json::Json;
use crate::kind::Kind;
use crate::reader::{Outcome, Reader};
use crate::report::{Finding, Layer};
use crate::text::{stored, text};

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

pub(super) fn volume_command(verb: &'static str, claim: &Value) -> Command {
    let start = command!("sampan volume").with(verb);
    command!(start; "{} -n {}", claim.name(), claim.namespace())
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
        (Some(reason), _) => text!("The volume of claim {name} is held: {}", stored(reason)),
        (None, Some(_)) => match status_of(claim, volume).and_then(|status| status.error) {
            None => text!(
                "The volume of claim {name} waits to be restored on node {}",
                volume.annotation(keys::VOLUME_NODE).unwrap_or_default()
            ),
            Some(error) => text!(
                "The volume of claim {name} cannot be restored: {}",
                stored(&error)
            ),
        },
        (None, None) => return Ok(None),
    };
    Ok(Some(Finding::new(
        Layer::Storage,
        cause,
        volume_command("list", claim),
    )))
}

pub(super) fn of_claim(reader: &Reader<'_>, claim: &Value) -> Outcome {
    let Some(status) = volume_of(reader, claim)?.and_then(|volume| status_of(claim, volume)) else {
        return Ok(None);
    };
    let last = match status.last_success {
        None => "it has no snapshot".to_owned(),
        Some(time) => format!(
            "its last snapshot is of {time:.0}: {}, {:.1} MiB",
            status.consistency.map_or("", Consistency::name),
            status.bytes.unwrap_or(0) as f64 / f64::from(1 << 20)
        ),
    };
    let cause = match (&status.error, &status.warning) {
        (None, None) => {
            reader.note(last);
            return Ok(None);
        }
        (None, Some(why)) => text!(
            "The last snapshot of claim {} is live, not of one instant: {}",
            claim.name(),
            stored(why)
        ),
        (Some(error), _) => text!(
            "The backup of claim {} fails: {}",
            claim.name(),
            stored(error)
        ),
    };
    // The same backup would fail again.
    let step = if cause.words().contains("needs a pause of more than") {
        command!("sudo sampan backup setup --max-pause DURATION")
    } else {
        volume_command("backup", claim)
    };
    let mut finding = Finding::new(Layer::Storage, cause, step).warning();
    if let Some(error) = &status.error {
        let own = format!("claim/{}/{}", claim.namespace(), claim.name());
        finding = finding.keyed(key(error, &own));
    }
    Ok(Some(
        finding
            .with(last)
            .with(format!("failures since: {}", status.failures)),
    ))
}

/// Not a gap if it cannot be read: most users may not, and most diagnoses do not depend on it.
pub(super) fn config<'a>(reader: &Reader<'a>) -> Option<&'a Value> {
    let query = crate::Query::Get(Kind::ConfigMap, NAMESPACE.to_owned(), NAME.to_owned());
    let fact = reader.fact(&query, crate::reader::Need::Detail);
    fact.ok()?.as_ref().ok()
}

pub(super) fn of_cluster(reader: &Reader<'_>, _: &Value) -> Outcome {
    Ok(config(reader).and_then(|config| failed_jobs(config).into_iter().next()))
}

/// Backups go on without a policy, but the repository grows.
fn lost_policy(config: &Value) -> Option<Finding> {
    let is_lost = match config["data"][POLICY].as_str() {
        Some(text) => Policy::parse(text).is_lost,
        None => config["data"].has(SET_UP),
    };
    if !is_lost {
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
    let jobs = [
        (
            ClusterJob::Setup,
            "Setting up the backup repository",
            "sampan status",
        ),
        (ClusterJob::Backup, "The cluster's backup", "sampan backup"),
        (
            ClusterJob::Check,
            "The check of the backup repository",
            "sampan backup check",
        ),
        (
            ClusterJob::Prune,
            "Pruning the backup repository",
            "sampan backup prune",
        ),
        (
            ClusterJob::Offsite,
            "The off-site copy",
            "sampan backup offsite",
        ),
        (
            ClusterJob::OffsiteCheck,
            "The maintenance of the off-site repository",
            "sampan backup offsite --check",
        ),
    ];
    let failure = |(job, what, next): (ClusterJob, &str, &'static str)| {
        let status = job_status(config, job);
        let error = status.error.as_ref()?;
        let key = if status.error == job_status(config, ClusterJob::Backup).error {
            key(error, "cluster")
        } else {
            format!("backup/{}", job.name())
        };
        let last = status
            .last_success
            .map_or("never".to_owned(), |time| time.to_string());
        let finding = Finding::new(
            Layer::Storage,
            text!("{what} fails: {}", stored(error)),
            next,
        );
        let finding = finding.keyed(key).warning();
        Some(finding.with(format!("last success: {last}")))
    };
    let failed = jobs.into_iter().filter_map(failure);
    lost_policy(config).into_iter().chain(failed).collect()
}
