//! How volumes and their backups are shown.

use jiff::Timestamp;
use sampan_message::{Title, Untrusted, command};
use sampan_types::backup::{ClusterJob, Consistency, Status};
use sampan_types::inventory::UnusedVolume;
use sampan_util::text::is_unprintable;
use sampan_volumes::local_storage::trash::TrashedVolume;
use sampan_volumes_backup_commands::RestoredVolume;
use sampan_volumes_backup_core::Volume;
use sampan_volumes_backup_core::schedule::Frequency;
use sampan_volumes_backup_core::snapshot::Snapshot;
use sampan_volumes_backup_repository::config::Config;
use serde_json::{Value, json};

use crate::backup::{relative, size};
use crate::print;

/// The state of a volume that needs no attention.
const OK: &str = "ok";

fn last_success(status: &Status) -> String {
    status.last_success.map_or_else(
        || "never".to_owned(),
        |time| relative(time, Timestamp::now()),
    )
}

/// With `FAILED` at its start if it needs attention.
fn state(volume: &Volume, frequency: Frequency) -> String {
    let status = volume.status();
    let [error, warning] =
        [&status.error, &status.warning].map(|text| text.as_deref().map(Untrusted::from_node));
    let text = match (volume.hold(), error, warning) {
        (Some(reason), ..) => format!("held: {reason}"),
        (_, Some(error), _) if volume.awaits_recovery() => format!("FAILED to restore: {error}"),
        _ if volume.awaits_recovery() => format!("waiting to be restored on node {}", volume.node),
        _ if frequency == Frequency::Never => "opted out".to_owned(),
        (_, Some(error), _) => format!("FAILED ({}x): {error}", status.failures),
        (.., Some(warning)) => format!("live: {warning}"),
        _ if status.last_success.is_none() => "waits for its first backup".to_owned(),
        _ => OK.to_owned(),
    };
    let text = match status
        .newer_snapshot
        .filter(|_| frequency != Frequency::Never)
    {
        Some(newer) if text == OK => format!(
            "BEHIND: {}",
            newer.advice(&volume.claim.namespace, &volume.claim.name)
        ),
        Some(newer) => format!(
            "{text}; BEHIND: {}",
            newer.advice(&volume.claim.namespace, &volume.claim.name)
        ),
        None => text,
    };
    text.replace(is_unprintable, " ")
}

fn size_of(status: &Status) -> String {
    status.bytes.map_or_else(|| "unknown".to_owned(), size)
}

pub(super) fn volume_table(volumes: &[(Volume, Frequency)]) -> Vec<String> {
    let row = |(volume, frequency): &(Volume, Frequency)| {
        let (claim, status) = (volume.claim.clone(), volume.status());
        [
            claim.namespace.clone(),
            Title::of(&claim.namespace, &claim.name).to_string(),
            volume.node.clone(),
            size_of(&status),
            last_success(&status),
            match volume.replicated() {
                Some(_) => format!("{} (replicated)", state(volume, *frequency)),
                None => state(volume, *frequency),
            },
        ]
    };
    let header = [
        "NAMESPACE",
        "CLAIM",
        "NODE",
        "SIZE",
        "LAST SNAPSHOT",
        "STATUS",
    ]
    .map(str::to_owned);
    print::table(&Vec::from_iter(
        [header].into_iter().chain(volumes.iter().map(row)),
    ))
}

pub(super) fn volume_json((volume, frequency): &(Volume, Frequency)) -> Value {
    json!({
        "namespace": volume.claim.namespace, "claim": volume.claim.name, "volume": volume.name, "node": volume.node,
        "path": volume.path, "optedOut": *frequency == Frequency::Never, "held": volume.hold().is_some(),
        "awaitsRestore": volume.awaits_recovery(), "backup": volume.status(), "replicatedVolume": volume.replicated(),
    })
}

pub(crate) fn snapshot_table(snapshots: &[Snapshot]) -> Vec<String> {
    let row = |one: &Snapshot| {
        let time = format!("{:.0}", one.time);
        let age = if one.is_misdated {
            "misdated".to_owned()
        } else {
            relative(one.time, Timestamp::now())
        };
        let occasion = if one.is_before_update {
            ",pre-update"
        } else {
            ""
        };
        [
            one.short_id().to_owned(),
            Title::of_key(&one.host).to_string(),
            time,
            age,
            size(one.allocated_bytes),
            one.node.clone(),
            Consistency::name(one.consistency).to_owned() + occasion,
            one.volume.clone(),
        ]
    };
    let header = [
        "ID",
        "CLAIM",
        "TIME",
        "AGE",
        "SIZE",
        "NODE",
        "CONSISTENCY",
        "VOLUME",
    ]
    .map(str::to_owned);
    print::table(&Vec::from_iter(
        [header].into_iter().chain(snapshots.iter().map(row)),
    ))
}

pub(super) fn trash_table(entries: &[TrashedVolume]) -> Vec<String> {
    let now = Timestamp::now();
    let row = |one: &TrashedVolume| {
        [
            Title::of_key(&one.claim).to_string(),
            one.volume.clone(),
            one.node.clone(),
            relative(one.deleted, now),
            if one.is_kept {
                "never".to_owned()
            } else {
                relative(one.expires(), now)
            },
        ]
    };
    let header = ["CLAIM", "VOLUME", "NODE", "DELETED", "EXPIRES"].map(str::to_owned);
    print::table(&Vec::from_iter(
        [header].into_iter().chain(entries.iter().map(row)),
    ))
}

pub(super) fn trashed_json(one: &TrashedVolume) -> Value {
    let expires = (!one.is_kept).then(|| one.expires());
    json!({"claim": one.claim, "volume": one.volume, "node": one.node, "path": one.path(), "deleted": one.deleted, "expires": expires})
}

/// The path and the command are too long for columns, and get a line each.
pub(super) fn unclaimed_table(volumes: &[UnusedVolume]) -> Vec<String> {
    let row = |volume: &UnusedVolume| {
        [
            Title::of_key(&volume.claim).to_string(),
            volume.node.clone(),
            volume.reason.name().to_owned(),
            relative(volume.since, Timestamp::now()),
        ]
    };
    let header = ["FORMER CLAIM", "NODE", "REASON", "CHANGED"].map(str::to_owned);
    let rows = Vec::from_iter([header].into_iter().chain(volumes.iter().map(row)));
    let mut rows = print::table(&rows).into_iter();

    let mut lines = Vec::from_iter(rows.next());
    for (row, volume) in rows.zip(volumes) {
        lines.push(row);
        lines.push(format!("  path:    {}", volume.path.display()).replace(is_unprintable, " "));
        lines.push(format!("  restore: {}", volume.command()));
    }
    lines
}

pub(super) fn unclaimed_json(volume: &UnusedVolume) -> Value {
    json!({
        "id": volume.id, "claim": volume.claim, "volume": volume.volume, "node": volume.node, "path": volume.path,
        "reason": volume.reason, "since": volume.since, "command": volume.command().to_string(),
    })
}

pub(super) fn restored_lines(one: &RestoredVolume) -> Vec<String> {
    let mut lines = vec![format!(
        "The data of {} on node {} is now {}.",
        Title::of_key(&one.claim),
        one.node,
        one.source
    )];
    lines.extend(
        one.replaced
            .iter()
            .map(|path| format!("the replaced data is kept in {path} until you remove it")),
    );
    if let Some(damage) = &one.damage {
        lines.push(format!(
            "missing or damaged files: {}, all listed in {}:{}",
            damage.count,
            one.node,
            damage.list.display()
        ));
        lines.extend(damage.files.iter().map(|file| format!("  {file}")));
    }
    lines
        .iter()
        .map(|line| line.replace(is_unprintable, " "))
        .collect()
}

/// For `sampan status`. With `is_brief`, the volumes that are in order share one line.
pub(crate) fn status_lines(
    config: &Config,
    volumes: &[(Volume, Frequency)],
    is_brief: bool,
) -> Vec<String> {
    let failed = |job: ClusterJob| {
        Some(format!(
            "backup: FAILED: {}: {}",
            job.description(),
            Untrusted::from_node(&config.status(job).error?)
        ))
    };
    let mut lines = Vec::from_iter(ClusterJob::ALL.into_iter().filter_map(failed));
    let Some(policy) = config.policy() else {
        lines.extend((!volumes.is_empty()).then(|| {
            format!(
                "backup: volumes are not backed up; see `{}`",
                command!("sampan backup setup")
            )
        }));
        return lines;
    };
    if let Some(error) = config.image_failure() {
        lines.push(format!("backup: FAILED: {}", Untrusted::from_node(&error)));
    }
    if let Err(lost) = policy.clone().known() {
        lines.push(format!("backup: FAILED: {lost}"));
    }
    lines.push(format!(
        "backup: to {}; the cluster's last: {}",
        policy.destination(),
        last_success(&config.status(ClusterJob::Backup))
    ));
    lines.extend(
        config
            .expiry_warnings()
            .iter()
            .map(|line| format!("backup: {line}")),
    );
    lines.extend(config.offsite().map(|address| {
        format!(
            "backup: off-site to {address}; last copy: {}",
            last_success(&config.status(ClusterJob::Offsite))
        )
    }));
    let (in_order, listed): (Vec<_>, Vec<_>) = volumes
        .iter()
        .partition(|(volume, frequency)| is_brief && state(volume, *frequency) == OK);
    if let Some(oldest) = in_order
        .iter()
        .filter_map(|(volume, _)| volume.status().last_success)
        .min()
    {
        lines.push(format!(
            "volumes: {} backed up, the oldest backup {}",
            in_order.len(),
            relative(oldest, Timestamp::now())
        ));
    }
    lines.extend(listed.into_iter().map(|(volume, frequency)| {
        let status = volume.status();
        if status.last_success.is_none() {
            return format!(
                "volume {}: {}",
                Title::of_key(&volume.claim_name()),
                state(volume, *frequency)
            );
        }
        format!(
            "volume {}: size {}, last snapshot {}, {}",
            Title::of_key(&volume.claim_name()),
            size_of(&status),
            last_success(&status),
            state(volume, *frequency)
        )
    }));
    lines
}
