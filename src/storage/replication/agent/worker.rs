//! Observes one copy, paces the steps that the planners choose, and makes the report. Blocking.

mod steps;

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::ObjectReference;
use parking_lot::Mutex;
use sampan_types::replicated::{Phase, ReplicatedVolume};
use sampan_util::{Backoff, disk};

use super::Agent;
use super::maintenance::{self, Maintenance};
use crate::host::device::{Connection, Details};
use crate::host::files::{self, StoredRecord};
use crate::host::progress::{HUNG_TIMEOUT, Progress};
use crate::host::{Error, REPLICAS, Slot, read_link};
use crate::protocol::replica::{self, Action, Observed};
use crate::protocol::{Device, Endpoint, Link, Mode, Report, State};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
const BUSY_POLL_INTERVAL: Duration = Duration::from_millis(100);
const RETRY: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(30));
/// Longer than DRBD takes to notice a broken link.
const SETTLE_TIME: Duration = Duration::from_secs(6);
const CONNECT_INTERVAL: Duration = Duration::from_secs(10);
const FIREWALL_INTERVAL: Duration = Duration::from_secs(30);
/// Events expire after an hour.
const WARNING_INTERVAL: Duration = Duration::from_mins(50);
/// A proof is only as recent as its request, and the node may have been cut off since.
const PROOF_TTL: Duration = Duration::from_secs(60);
const MAX_ERROR_CHARS: usize = 500;

/// The volumes that have a worker. A step can outlive the run of the component that began it.
static WORKERS: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());

#[derive(Debug, Clone, PartialEq, Eq)]
enum Step {
    Protocol(Action),
    Maintenance(Maintenance),
}

pub(super) struct Outcome {
    /// `None` if the node has nothing to do with the volume.
    pub(super) report: Option<Report>,
    pub(super) pause: Duration,
}

struct Failure {
    step: Step,
    message: String,
    count: u32,
    retry_at: Instant,
}

impl Failure {
    /// A failed attach leaves a device to be stopped, and its error stands meanwhile.
    fn is_cleaned_up_by(&self, step: &Step) -> bool {
        (&self.step, step)
            == (
                &Step::Protocol(Action::Attach),
                &Step::Protocol(Action::Stop),
            )
    }
}

/// When something was last done.
#[derive(Default)]
struct Timers {
    connected: Option<Instant>,
    restricted: Option<Instant>,
    warned: Option<Instant>,
    synchronised: Option<Instant>,
}

fn is_due(last: Option<Instant>, interval: Duration) -> bool {
    last.is_none_or(|last| last.elapsed() >= interval)
}

/// Work on the file system. A freeze blocks it until the worker has resumed the device, so it has its own thread.
struct Job {
    step: Step,
    /// The size of the file system afterwards, if the job sets that.
    bytes: Option<u64>,
    thread: JoinHandle<Result<(), Error>>,
    progress: Progress,
}

pub(super) struct Worker {
    agent: Arc<Agent>,
    name: String,
    directory: PathBuf,
    stored: Option<StoredRecord>,
    connection: Option<Connection>,
    slot: Option<Slot>,
    device: Option<Device>,
    details: Details,
    job: Option<Job>,
    failure: Option<Failure>,
    timers: Timers,
    /// When the rest after each recent disk error ends.
    rests: Vec<Instant>,
    /// The disk's count of completed requests, and since when others have been waiting at that count.
    last_progress: Option<(u64, Instant)>,
    /// The device's size when it was first seen, or last without marked blocks.
    unmarked_bytes: u64,
    /// This worker has prepared the present device for a shutdown.
    is_prepared: bool,
    is_flushing: bool,
    /// On a standby: the writes that arrive while the primary releases the volume.
    incoming: Progress,
    /// For a superseded copy: the present request, and when it was made.
    proof_request: Option<(u32, Instant)>,
}

impl Drop for Worker {
    fn drop(&mut self) {
        WORKERS.lock().remove(&self.name);
    }
}

impl Worker {
    pub(super) async fn new(agent: Arc<Agent>, name: &str) -> Self {
        while !WORKERS.lock().insert(name.to_owned()) {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Self {
            agent,
            name: name.to_owned(),
            directory: PathBuf::new(),
            stored: None,
            connection: None,
            slot: None,
            device: None,
            details: Details::default(),
            job: None,
            failure: None,
            timers: Timers::default(),
            rests: Vec::new(),
            last_progress: None,
            unmarked_bytes: 0,
            is_prepared: false,
            is_flushing: false,
            incoming: Progress::default(),
            proof_request: None,
        }
    }

    /// Takes at most one step. The report is of the state after it.
    pub(super) fn step(&mut self, volume: Option<&ReplicatedVolume>) -> Outcome {
        // Before the observation, which must show the job's result.
        let has_job_ended = self
            .job
            .as_ref()
            .is_some_and(|job| job.thread.is_finished());
        let mut observed = self.observe();
        let loaded = self.load(volume);
        let mut pause = POLL_INTERVAL;
        // Before the planner, which would repeat a comparison whose result is not recorded.
        let tracked = self.track();
        self.request_proof(volume);
        // A failed read is no reason to stop an app, nor to act on a directory that is not known.
        let is_serving = self.device.is_some_and(|device| device.is_writable());
        let must_wait = loaded.is_err() && (is_serving || self.directory.as_os_str().is_empty());
        if observed.is_ok() && !must_wait {
            if has_job_ended {
                self.collect_job();
            }
            let step = self.plan(volume);
            self.failure.take_if(|failure| {
                step.as_ref()
                    .is_none_or(|step| *step != failure.step && !failure.is_cleaned_up_by(step))
            });
            if let Some(step) = step.filter(|step| self.may_take(step)) {
                let result = self.take(&step, volume);
                if self.job.as_ref().is_none_or(|job| job.step != step) {
                    self.finish(step, result);
                }
                (observed, pause) = (self.observe(), BUSY_POLL_INTERVAL);
            }
        }
        if self.job.is_some() && self.device.is_some_and(|device| !device.frozen) {
            pause = BUSY_POLL_INTERVAL;
        }

        let followed = self.follow_flush(volume);
        let error = observed
            .and(loaded)
            .and(tracked)
            .and(followed)
            .err()
            .map(|error| error.to_string());
        let error = error.or_else(|| Some(self.failure.as_ref()?.message.clone()));
        let is_resting = self.device.is_none() && self.stored.is_some() && !self.has_rested();
        let error = error
            .or(is_resting.then(|| "its disk has failed".to_owned()))
            .or(self.track_orphans(volume));

        let is_unneeded = volume.map_or(self.agent.api.get().is_some(), |volume| {
            !self.agent.is_assigned(volume)
        });
        if is_unneeded && self.stored.is_none() && self.slot.is_none() && error.is_none() {
            drop(std::fs::remove_file(self.link()));
            return Outcome {
                report: None,
                pause,
            };
        }
        let error = error.map(|text| text.chars().take(MAX_ERROR_CHARS).collect());
        Outcome {
            report: Some(Report {
                error,
                ..self.report(volume)
            }),
            pause,
        }
    }

    fn link(&self) -> PathBuf {
        self.agent
            .settings
            .agent_dir
            .join(REPLICAS)
            .join(&self.name)
    }

    fn observe(&mut self) -> Result<(), Error> {
        if self.device.take().is_none() {
            self.slot = Slot::of(&self.name)?;
        }
        self.details = self
            .slot
            .as_ref()
            .map(Slot::details)
            .transpose()?
            .unwrap_or_default();
        self.device = self.slot.as_ref().map(Slot::observe).transpose()?.flatten();

        let progress = self.slot.as_ref().and_then(Slot::progress_while_busy);
        if progress != self.last_progress.map(|(count, _)| count) {
            self.last_progress = progress.map(|count| (count, Instant::now()));
        }
        if let (Some(device), Some((_, since))) = (&mut self.device, self.last_progress) {
            device.hung = since.elapsed() > HUNG_TIMEOUT;
        }
        if let Some(device) = &mut self.device {
            if self.unmarked_bytes == 0 || (device.is_synchronised() && !device.differs) {
                self.unmarked_bytes = device.bytes;
            }
            device.grown = device.differs && device.bytes > self.unmarked_bytes;
        }
        Ok(())
    }

    /// The record is read again before each attach, because the disk may have changed.
    fn load(&mut self, volume: Option<&ReplicatedVolume>) -> Result<(), Error> {
        if self.stored.is_some() && self.device.is_some() {
            return Ok(());
        }
        let settings = &self.agent.settings;
        let linked = read_link(&self.link())?;
        let root = settings
            .storage_path
            .clone()
            .or_else(|| Some(volume?.status.directory.as_ref()?.into()));
        let configured = root
            .unwrap_or_else(|| settings.default_storage_path.clone())
            .join(REPLICAS)
            .join(&self.name);
        self.directory = files::locate(linked.clone(), configured);

        self.stored = None;
        if let Some(stored) = StoredRecord::load(&self.directory)? {
            self.remember(stored);
            if linked.as_ref() != Some(&self.directory) {
                drop(std::fs::remove_file(self.link()));
                files::link(&self.link(), &self.directory)?;
            }
        }
        Ok(())
    }

    fn remember(&mut self, stored: StoredRecord) {
        let peer = stored.record.peer.as_ref().zip(stored.shared_secret());
        self.connection = peer.map(|(peer, secret)| Connection {
            local: self.agent.settings.address,
            peer: peer.address,
            secret,
        });
        self.stored = Some(stored);
    }

    fn update(&mut self, change: impl FnOnce(&mut StoredRecord)) -> Result<(), Error> {
        if let Some(mut stored) = self.stored.clone() {
            change(&mut stored);
            stored.save(&self.directory)?;
            self.remember(stored);
        }
        Ok(())
    }

    fn report(&self, volume: Option<&ReplicatedVolume>) -> Report {
        let (settings, stored) = (&self.agent.settings, self.stored.as_ref());
        let is_primary = self.device.is_some_and(|device| device.primary);
        let state = volume.and_then(ReplicatedVolume::state);
        Report {
            timeline: state.map_or(0, |state| state.timeline),
            assignment: stored.map(|one| one.record.assignment.clone()),
            device: self.device,
            trust: stored.map(|stored| stored.record.trust).unwrap_or_default(),
            trust_epoch: stored.map_or(0, |stored| stored.record.assignment.epoch),
            endpoint: stored.map(|one| Endpoint {
                address: settings.address,
                public_key: one.public_key.clone(),
            }),
            // A release goes on although the switchover was called off, so no Pod may start meanwhile.
            mounted: self.details.is_mounted && !self.is_releasing(),
            flushing: Some(self.is_flushing),
            proof_request: self.proof_request.map(|(request, _)| request),
            proofs: state
                .filter(|_| is_primary)
                .map(State::proof_requests)
                .unwrap_or_default(),
            file_bytes: self.details.image_bytes,
            filesystem_bytes: stored.map_or(0, |one| one.filesystem_bytes),
            compared_at: stored.map_or(0, |one| one.compared_at),
            disk_pressure: volume.is_some_and(|one| one.status.phase == Phase::Trashed)
                && settings.space.is_low(&self.directory),
            error: None,
        }
    }

    fn plan(&self, volume: Option<&ReplicatedVolume>) -> Option<Step> {
        let is_deleted = volume.is_some_and(|one| one.status.phase == Phase::Deleting);
        if self.slot.is_some() && (is_deleted || self.stored.is_none()) {
            return Some(Step::Protocol(Action::Stop));
        }
        if is_deleted {
            let is_gone = matches!(disk::exists(&self.directory), Ok(false));
            return (!is_gone).then_some(Step::Protocol(Action::Delete));
        }

        // Nothing would resume an orphan after a freeze.
        if self.agent.is_unknown(&self.name) {
            return Some(Step::Protocol(if self.device?.is_writable() {
                Action::Release
            } else {
                Action::Stop
            }));
        }

        let report = self.report(volume);
        let action = replica::plan(&Observed {
            node: &self.agent.settings.node,
            state: volume.and_then(ReplicatedVolume::state),
            record: self.stored.as_ref().map(|one| &one.record),
            device: self.device,
            is_mounted: report.mounted,
            is_formatted: report.filesystem_bytes > 0,
            is_link_current: self
                .slot
                .as_ref()
                .zip(self.connection.as_ref())
                .is_some_and(|(slot, wanted)| slot.has(wanted)),
            may_connect: self.connection.is_some()
                && is_due(self.timers.connected, CONNECT_INTERVAL),
            has_skipped_sync: self.details.has_skipped_sync,
            has_interrupted_resync: self.details.has_interrupted_resync,
            proof_request: report.proof_request,
        });
        // A comparison may wait hours for those of other volumes, and must not hold up growth.
        let action = action
            .filter(|action| !matches!(action, Action::Compare(_)) || !Slot::is_any_comparing());
        action.map(Step::Protocol).or_else(|| {
            maintenance::plan(volume?, &report, jiff::Timestamp::now().as_second())
                .map(Step::Maintenance)
        })
    }

    fn may_take(&self, step: &Step) -> bool {
        let is_allowed = match step {
            Step::Protocol(Action::Attach) => self.job.is_none() && self.has_rested(),
            Step::Protocol(Action::Compare(_)) | Step::Maintenance(Maintenance::Compare(_)) => {
                !Slot::is_any_comparing()
            }
            Step::Protocol(Action::Format | Action::Mount | Action::Release)
            | Step::Maintenance(_) => self.job.is_none(),
            Step::Protocol(_) => true,
        };
        is_allowed
            && self
                .failure
                .as_ref()
                .is_none_or(|failure| failure.retry_at <= Instant::now())
    }

    fn finish(&mut self, step: Step, result: Result<(), Error>) {
        let earlier = self
            .failure
            .take_if(|failure| !failure.is_cleaned_up_by(&step));
        let Err(error) = result else {
            return tracing::info!(volume = self.name, ?step, "changed a replicated volume");
        };
        let (message, count) = (
            error.to_string(),
            earlier
                .as_ref()
                .map_or(0, |one| one.count.saturating_add(1)),
        );
        if earlier.is_none_or(|earlier| earlier.message != message) {
            tracing::warn!(volume = self.name, ?step, %error, "cannot change a replicated volume; retrying");
        }
        self.failure = Some(Failure {
            step,
            message,
            count,
            retry_at: Instant::now() + RETRY.delay(count),
        });
    }

    fn has_rested(&self) -> bool {
        self.rests
            .last()
            .is_none_or(|until| *until <= Instant::now())
    }

    fn collect_job(&mut self) {
        let Some(Job {
            step,
            bytes,
            thread,
            ..
        }) = self.job.take()
        else {
            return;
        };
        let mut result = thread
            .join()
            .unwrap_or_else(|panic| std::panic::resume_unwind(panic));
        if let (Ok(()), Some(bytes), Some(_)) = (&result, bytes, self.device) {
            result = self.update(|stored| stored.filesystem_bytes = bytes);
        }
        self.finish(step, result);
    }

    fn is_releasing(&self) -> bool {
        self.job
            .as_ref()
            .is_some_and(|job| job.step == Step::Protocol(Action::Release))
    }

    /// Finds out whether the standby has to wait for this node's page cache.
    fn follow_flush(&mut self, volume: Option<&ReplicatedVolume>) -> Result<(), Error> {
        let is_primary = self.device.is_some_and(|device| device.primary);
        let Some(slot) = self.slot.clone().filter(|_| is_primary) else {
            return self.witness_flush();
        };

        // A release that has failed once is blocked by a process, whose requests are no progress.
        let is_first_release = self.is_releasing() && self.failure.is_none();
        let job = self.job.as_mut().filter(|_| is_first_release);
        let is_advancing = job.is_some_and(|job| job.progress.check(&slot));
        let is_stopping = slot.is_stopping()?;
        self.is_flushing = is_advancing || is_stopping;

        let reported = volume.and_then(|volume| self.agent.own_report(volume));
        if is_stopping && reported.is_some_and(|report| report.flushing == Some(true)) {
            slot.confirm_announcement()?;
        }
        Ok(())
    }

    /// Finds out the same on the standby, for a primary that can no longer report.
    fn witness_flush(&mut self) -> Result<(), Error> {
        let has_primary = self.device.is_some_and(|device| device.peer_primary);
        let mode = self
            .stored
            .as_ref()
            .map(|stored| stored.record.assignment.mode);
        let slot = self.slot.as_ref().filter(|_| has_primary);
        self.is_flushing = match slot {
            Some(slot) if mode == Some(Mode::Releasing) => self.incoming.check(slot),
            _ => {
                self.incoming = Progress::default();
                false
            }
        };
        if let Some(slot) = slot {
            self.is_flushing |= slot.is_peer_stopping()?;
        }
        Ok(())
    }

    /// What depends on the passing of time.
    fn track(&mut self) -> Result<(), Error> {
        let (Some(slot), Some(device)) = (self.slot.clone(), self.device) else {
            return Ok(());
        };
        if !self.is_prepared {
            slot.prepare_for_shutdown(self.agent.settings.shutdown_flush_timeout)?;
            if let Err(error) = slot.limit_queue() {
                tracing::warn!(volume = self.name, %error, "a slow disk may be taken for one that hangs");
            }
            self.is_prepared = true;
        }
        if !slot.is_linked()? && self.stored.is_some() {
            self.prepare_host()?;
            slot.link(&self.directory)?;
        }

        let since = self.timers.synchronised.unwrap_or_else(Instant::now);
        self.timers.synchronised = (device.unsettled && device.is_synchronised()).then_some(since);
        if self
            .timers
            .synchronised
            .is_some_and(|since| since.elapsed() > SETTLE_TIME)
        {
            slot.settle()?;
        }

        if let Some(connection) = &self.connection
            && device.link != Link::StandAlone
            && is_due(self.timers.restricted, FIREWALL_INTERVAL)
        {
            slot.restrict_port(connection.peer)?;
            self.timers.restricted = Some(Instant::now());
        }

        if let Some(token) = slot
            .comparison()?
            .filter(|_| device.link != Link::Comparing)
        {
            slot.forget_comparison()?;
            if device.primary && device.is_synchronised() {
                self.update(|stored| {
                    stored.compared_at = jiff::Timestamp::now().as_second();
                    if !device.differs {
                        stored.record.trust.note_match(token);
                    }
                })?;
            }
        }
        Ok(())
    }

    /// Keeps a superseded copy's request fresh, and names the copy if the primary does not respond.
    fn request_proof(&mut self, volume: Option<&ReplicatedVolume>) {
        let known = volume
            .and_then(ReplicatedVolume::state)
            .zip(self.stored.as_ref());
        let node = &self.agent.settings.node;
        let Some((state, stored)) =
            known.filter(|(state, stored)| replica::is_superseded(node, &stored.record, state))
        else {
            self.proof_request = None;
            return;
        };

        let expired = self
            .proof_request
            .take_if(|(_, made)| made.elapsed() > PROOF_TTL);
        if expired.is_some_and(|(request, _)| !state.has_proof(request))
            && is_due(self.timers.warned, WARNING_INTERVAL)
        {
            self.timers.warned = Some(Instant::now());
            let message = format!(
                "a former copy of claim {} is kept in {}, until node {} confirms that it has the current one",
                stored.claim,
                self.directory.display(),
                state.assignment.primary.node
            );
            self.warn("ReplicaKept", message);
        }
        self.proof_request
            .get_or_insert_with(|| (rand::random(), Instant::now()));
    }

    /// A cluster that is restored from before a volume was replaced puts the claim back on the former one. Returns a message if
    /// that has happened to this volume.
    fn track_orphans(&mut self, volume: Option<&ReplicatedVolume>) -> Option<String> {
        let mut orphans = self.agent.orphans.lock();
        orphans.remove(&self.name);
        if let Some(stored) = self
            .stored
            .as_ref()
            .filter(|_| self.agent.is_unknown(&self.name))
        {
            orphans.insert(
                self.name.clone(),
                (stored.claim.clone(), self.directory.clone()),
            );
            if is_due(self.timers.warned, WARNING_INTERVAL) {
                self.timers.warned = Some(Instant::now());
                self.warn("ReplicaOrphaned", format!("the cluster does not know the volume of claim {} in {}; it is kept until you remove it", stored.claim, self.directory.display()));
            }
        }

        let volume =
            volume.filter(|one| one.status.phase == Phase::Bound && self.device.is_some())?;
        let (_, directory) = orphans
            .values()
            .find(|(claim, _)| *claim == volume.spec.claim)?;
        Some(format!(
            "{} may hold later data of this claim; save what you need, and remove it",
            directory.display()
        ))
    }

    fn warn(&self, reason: &str, message: String) {
        tracing::warn!("{message}");
        let name = Some(self.agent.settings.node.clone());
        let node = ObjectReference {
            kind: Some("Node".to_owned()),
            uid: name.clone(),
            name,
            ..ObjectReference::default()
        };
        if let Some(api) = self.agent.api.get() {
            api.recorder.record(node, true, reason, message);
        }
    }
}
