//! The metrics of backups, which the leading server exports.

use parking_lot::Mutex;
use sampan_types::backup::{ClusterJob, Consistency, Status};
use sampan_util::metrics::family::{Family, escape};
use sampan_volumes_backup_core::Volume;
use sampan_volumes_backup_repository::config::Config;

type Gauge = (&'static str, &'static str, fn(&Status) -> i64);

fn last_success(status: &Status) -> i64 {
    status.last_success.map_or(0, |time| time.as_second())
}

const OF_VOLUMES: &[Gauge] = &[
    (
        "sampan_volume_backup_last_success_timestamp_seconds",
        "Time of the claim's last snapshot; 0 if it has none.",
        last_success,
    ),
    (
        "sampan_volume_backup_failures",
        "Failed backups of the claim since its last snapshot.",
        |status| status.failures.into(),
    ),
    (
        "sampan_volume_backup_live",
        "1 if the claim's last snapshot is not of one instant.",
        |status| (status.consistency == Some(Consistency::Live)).into(),
    ),
    (
        "sampan_volume_size_bytes",
        "Disk usage of the claim at its last snapshot.",
        |status| status.bytes.unwrap_or(0).cast_signed(),
    ),
];
const OF_JOBS: &[Gauge] = &[
    (
        "sampan_backup_last_success_timestamp_seconds",
        "Time of the last successful cluster backup, prune or check; 0 if there was none.",
        last_success,
    ),
    (
        "sampan_backup_failures",
        "Failures of the task since its last success.",
        |status| status.failures.into(),
    ),
];

/// Rendered when something changes. Empty without a repository.
#[derive(Default)]
pub struct Metrics(Mutex<String>);

impl Metrics {
    pub fn render(&self, out: &mut String) {
        out.push_str(&self.0.lock());
    }

    pub(super) fn clear(&self) {
        *self.0.lock() = String::new();
    }

    pub(super) fn update(&self, config: &Config, volumes: &[Volume]) {
        let of_volume = |volume: &Volume| {
            let (namespace, name) = (escape(&volume.claim.namespace), escape(&volume.claim.name));
            (
                format!(r#"namespace="{namespace}",persistentvolumeclaim="{name}""#),
                volume.status(),
            )
        };
        let volumes = Vec::from_iter(volumes.iter().map(of_volume));
        let jobs = ClusterJob::ALL.into_iter().filter(|job| {
            *job != ClusterJob::Setup && (!job.is_offsite() || config.offsite().is_some())
        });
        let jobs: Vec<_> = jobs
            .map(|job| (format!(r#"task="{}""#, job.name()), config.status(job)))
            .collect();
        let mut text = String::new();
        for (gauges, all) in [(OF_VOLUMES, &volumes[..]), (OF_JOBS, &jobs[..])] {
            for (name, help, value) in gauges {
                let mut family = Family::new(&mut text, name, "gauge", help);
                all.iter()
                    .for_each(|(labels, status)| family.series(labels, value(status)));
            }
        }
        *self.0.lock() = text;
    }
}
