//! The repository jobs that the leading server runs itself, one at a time.

use std::sync::Arc;
use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::Node;
use k8s_openapi::jiff::{SignedDuration, Timestamp};
use sampan_client::{Client, Reconciler};
use sampan_types::backup::{ClusterJob, Policy, SCHEDULE};
use sampan_volumes_backup_core::Volume;
use sampan_volumes_backup_core::schedule::{self, Calendar, Frequency, Uploads};
use sampan_volumes_backup_core::task::{self, Action};
use sampan_volumes_backup_repository::config::{BACKUP_REQUEST, Config, SERVED_REQUEST, VOLUMES};
use sampan_volumes_backup_repository::control::{Control, Job};
use sampan_volumes_backup_repository::restic::Restic;
use sampan_volumes_backup_repository::{
    Repository, blocking, cluster, maintenance, offsite, setup, sha256,
};
use serde_json::json;

use crate::Server;
use crate::tasks::sleep_until;

const DAY: SignedDuration = SignedDuration::from_hours(24);
/// Prune and check lock the repository, so the first ones wait until the first backups are likely done.
const FIRST_MAINTENANCE: SignedDuration = SignedDuration::from_hours(3);
const COPY_INTERVAL: SignedDuration = SignedDuration::from_mins(10);
pub(super) const UNRECORDED_RETRY: Duration = Duration::from_secs(30);
/// How long a check waits once it has given way, because more commands tend to follow.
const CHECK_PAUSE: Duration = Duration::from_hours(1);
pub(super) const LOCK_TIMEOUT: Duration = Duration::from_hours(1);

pub(super) struct Jobs {
    server: Arc<dyn Server>,
    /// The off-site jobs have a queue of their own, as a copy can take days.
    is_offsite: bool,
    /// The off-site repository that the running job uses.
    address: Option<String>,
    running: Option<Job<()>>,
    /// The job that runs, or ran last.
    last: Option<ClusterJob>,
    /// When a command last interrupted a check.
    interrupted_at: Option<Instant>,
    /// The last request for a backup of the cluster that has had an attempt.
    attempted_request: String,
    /// When the last job ended, if it could not write its status, and so still looks due.
    unrecorded_at: Option<Instant>,
}

/// Whether a command waits for a backup on one of these nodes.
pub(super) fn has_waiting_command(nodes: &[Arc<Node>]) -> bool {
    let mut tasks = nodes.iter().flat_map(|node| task::tasks(node));
    tasks.any(|(_, task)| {
        !task.is_background && matches!(task.action, Action::Backup { .. } | Action::BackUpFiles(_))
    })
}

pub(super) fn failures(config: &Config) -> impl Iterator<Item = String> {
    ClusterJob::ALL.into_iter().filter_map(|job| {
        Some(format!(
            "{} failed: {}",
            job.description(),
            config.status(job).error?
        ))
    })
}

impl Jobs {
    pub(super) fn new(server: Arc<dyn Server>, is_offsite: bool) -> Self {
        Self {
            server,
            is_offsite,
            address: None,
            running: None,
            last: None,
            interrupted_at: None,
            attempted_request: String::new(),
            unrecorded_at: None,
        }
    }

    /// Frees the queue if its job has ended.
    pub(super) fn collect(&mut self) {
        if let Some(result) = self.running.as_mut().and_then(Job::take_result) {
            self.running = None;
            self.unrecorded_at = result.is_err().then(Instant::now);
        }
    }

    /// Ends a running check, whose lock would fail a command that waits for a backup.
    pub(super) fn give_way(&mut self) {
        if self.last == Some(ClusterJob::Check) && self.running.take().is_some() {
            tracing::info!(
                "a command has interrupted the check of the backups, which starts again in an hour"
            );
            self.interrupted_at = Some(Instant::now());
        }
    }

    pub(super) fn reconcile(
        &mut self,
        api: &Reconciler,
        config: &Config,
        calendar: &Calendar,
        volumes: &[Volume],
        uploads: Uploads,
    ) {
        if self.is_offsite && self.address.as_deref() != config.offsite() {
            (self.address, self.running) = (config.offsite().map(str::to_owned), None);
        }
        if self.running.is_some() {
            return;
        }
        if self
            .unrecorded_at
            .is_some_and(|time| time.elapsed() < UNRECORDED_RETRY)
        {
            return api.again_after(UNRECORDED_RETRY);
        }
        let (now, digest) = (api.clock.timestamp(), digest(volumes));
        let pause = self
            .interrupted_at
            .and_then(|time| CHECK_PAUSE.checked_sub(time.elapsed()));
        if let Some(left) = pause {
            api.again_after(left);
        }
        let times = ClusterJob::ALL
            .into_iter()
            .filter(|job| *job != ClusterJob::Check || pause.is_none())
            .filter(|job| job.is_offsite() == self.is_offsite)
            .filter_map(|job| {
                Some((
                    job,
                    self.due(job, config, calendar, volumes, now)?
                        .checked_add(uploads.delay(job))
                        .ok()?,
                ))
            });
        let Some((job, due)) = times.min_by_key(|(_, due)| *due.max(&now)) else {
            return;
        };
        if due > now {
            api.again_after(sleep_until(due, now));
            return;
        }
        let client = api.client.clone();
        let server = Arc::clone(&self.server);
        let policy = config.settings();
        let request = config.text(BACKUP_REQUEST).to_owned();
        let schedule = server.settings().backups.schedule.clone();
        self.last = Some(job);
        if job == ClusterJob::Backup {
            self.attempted_request.clone_from(&request);
        }
        self.running = Some(Job::spawn(api.waker(), |control| async move {
            let result = execute(job, &client, server, policy, control.clone()).await;
            match &result {
                // Stopped, or switched off meanwhile.
                _ if control.is_cancelled()
                    || (job != ClusterJob::Setup
                        && Config::load(&client).await?.policy().is_none()) =>
                {
                    return Ok(());
                }
                Ok(()) if job == ClusterJob::Backup => {
                    Config::write(
                        &client,
                        json!({VOLUMES: digest, SCHEDULE: schedule, SERVED_REQUEST: request}),
                    )
                    .await?
                }
                Ok(()) => {}
                Err(error) => tracing::error!("{} failed: {error:#}", job.description()),
            }
            Ok(Config::record(&client, job, &result).await?)
        }));
    }

    fn due(
        &self,
        job: ClusterJob,
        config: &Config,
        calendar: &Calendar,
        volumes: &[Volume],
        now: Timestamp,
    ) -> Option<Timestamp> {
        let (policy, status) = (config.policy(), config.status(job));
        let frequency = match job {
            ClusterJob::Setup => {
                let wanted = options_digest(&*self.server)?;
                // `sampan backup setup` takes precedence.
                let is_set = policy
                    .is_some_and(|policy| policy.options.is_none_or(|digest| digest == wanted));
                return match (is_set, status.failures) {
                    (true, _) => None,
                    // Corrected options are tried at once.
                    (false, failures) if failures == 0 || self.last.is_none() => Some(now),
                    (false, _) => Some(calendar.due(Frequency::OnSchedule, &status, now, now)),
                };
            }
            _ if policy.is_none() => return None,
            // Snapshots of a volume that the cluster's backup does not know would not come back with it.
            ClusterJob::Backup
                if status.failures == 0
                    && (status.last_attempt.is_none()
                        || config.text(BACKUP_REQUEST) != config.text(SERVED_REQUEST)
                        || config.text(VOLUMES) != digest(volumes)) =>
            {
                return Some(now);
            }
            // A command waits for its request, which therefore gets one attempt before the next retry is due.
            ClusterJob::Backup
                if ![config.text(SERVED_REQUEST), &self.attempted_request]
                    .contains(&config.text(BACKUP_REQUEST)) =>
            {
                return Some(now);
            }
            ClusterJob::Backup => Frequency::OnSchedule,
            _ if job.is_offsite() && config.offsite().is_none() => return None,
            ClusterJob::Offsite if status.last_attempt.is_none() => return Some(now),
            ClusterJob::Offsite => {
                let has_images = !config.image_status().stored.is_empty();
                let statuses = volumes
                    .iter()
                    .map(Volume::status)
                    .chain([config.status(ClusterJob::Backup)])
                    .chain(
                        [config.image_status().status]
                            .into_iter()
                            .filter(|_| has_images),
                    );
                let newest = statuses.filter_map(|status| status.last_attempt).max();
                Frequency::Every(if newest > config.copied_until() {
                    COPY_INTERVAL
                } else {
                    DAY
                })
            }
            // A prune would delete what an unfinished copy has stored.
            ClusterJob::OffsiteCheck
                if config.copied_until().is_none()
                    || config.status(ClusterJob::Offsite).failures > 0 =>
            {
                return None;
            }
            _ if status.last_attempt.is_none() => {
                return Some(schedule::after(config.set_up_at()?, FIRST_MAINTENANCE, now));
            }
            // Not every ten minutes: these are heavy, and what fails them does not heal.
            _ if status.failures > 0 => {
                return Some(schedule::after(
                    status.last_attempt?,
                    FIRST_MAINTENANCE,
                    now,
                ));
            }
            ClusterJob::Prune => Frequency::Every(DAY),
            ClusterJob::Check | ClusterJob::OffsiteCheck => Frequency::Every(DAY * 7),
        };
        Some(calendar.due(frequency, &status, now, now))
    }
}

/// Of the volumes that have a snapshot, and their nodes.
fn digest(volumes: &[Volume]) -> String {
    let saved = volumes
        .iter()
        .filter(|volume| volume.status().last_success.is_some());
    let mut lines = Vec::from_iter(saved.map(|volume| format!("{} {}", volume.name, volume.node)));
    lines.sort();
    sha256(&lines.join("\n"))
}

fn options_digest(server: &dyn Server) -> Option<String> {
    let s3 = Some(&server.settings().backups.s3).filter(|s3| s3.is_enabled)?;
    let flags = format!(
        "{} {} {:?}",
        s3.is_insecure, s3.skips_verification, s3.ca_file
    );
    let parts = [
        &s3.endpoint,
        &s3.bucket,
        &s3.folder,
        &s3.region,
        &s3.access_key,
        &s3.secret_key,
        &s3.session_token,
        &flags,
    ];
    // Salted with the cluster's token, since more users may read the ConfigMap than the secret key.
    Some(sha256(&json!([parts, server.token().ok()]).to_string()))
}

async fn execute(
    job: ClusterJob,
    client: &Client,
    server: Arc<dyn Server>,
    policy: Policy,
    control: Control,
) -> anyhow::Result<()> {
    let settings = server.settings();
    let mut restic = if job == ClusterJob::Setup {
        // As in k3s, the token is what a restore needs.
        let repository = Repository {
            password: server.token()?,
            ..Repository::of_s3_options(&settings.backups.s3)?
        };
        Restic::new(repository, settings, control)
    } else {
        Restic::on_server(client, settings, control).await?
    };
    restic.lock_timeout = LOCK_TIMEOUT;
    let installer = Arc::clone(&server);
    blocking(move || installer.install_restic()).await?;
    match job {
        ClusterJob::Setup => {
            let prepared = blocking(move || setup::prepare(restic, true, None, || ())).await?;
            setup::activate(
                client,
                &prepared,
                Policy {
                    options: options_digest(&*server),
                    ..policy
                },
            )
            .await?;
            tracing::info!(
                repository = prepared.repository.address,
                "the cluster and its volumes are now backed up; the repository's password is the server token"
            );
            Ok(())
        }
        ClusterJob::Backup => cluster::upload(client, restic, server.capture().await?).await,
        ClusterJob::Offsite => offsite::copy(client, restic, policy).await,
        ClusterJob::OffsiteCheck => offsite::maintain(client, restic).await,
        ClusterJob::Prune => maintenance::prune(client, restic).await,
        ClusterJob::Check => {
            maintenance::check(client, restic, maintenance::CheckScope::NextPart).await
        }
    }
}
