//! Stops a node's volumes for a shutdown or an uninstall, without losing what is still in the page cache.

use std::path::Path;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};

use sampan_util::disk;

use super::progress::{HUNG_TIMEOUT, Progress};
use super::{Error, POLL_INTERVAL, Slot, at, is_owned_by, setup, status, write};

/// For a device that a release before 0.5.0 has left.
const DEFAULT_TIMEOUT: Duration = Duration::from_mins(10);
/// A node without a server stops all the same.
const ANNOUNCE_TIMEOUT: Duration = Duration::from_secs(4);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);
const MESSAGE_INTERVAL: Duration = Duration::from_secs(10);

/// Files in a slot's directory: the request to report the stop, the agent's response, and `--shutdown-flush-timeout` in seconds.
const STOPPING: &str = "stopping";
const ANNOUNCED: &str = "announced";
const TIMEOUT: &str = "shutdown-timeout";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StopReason {
    /// The machine may be running on a battery, so the wait has a limit.
    Shutdown,
    /// It waits as long as the disks make progress.
    Uninstall,
}

/// Why a flush was not waited for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum FlushFailure {
    #[error("--shutdown-flush-timeout has passed")]
    TimedOut,
    #[error("it has completed no write for a minute")]
    Stalled,
}

/// Decides whether to give up a flush that began `waited` ago.
fn give_up(waited: Duration, is_advancing: bool, limit: Option<Duration>) -> Option<FlushFailure> {
    if limit.is_some_and(|limit| waited >= limit) {
        return Some(FlushFailure::TimedOut);
    }
    (!is_advancing && waited >= HUNG_TIMEOUT).then_some(FlushFailure::Stalled)
}

impl Slot {
    /// Leaves the option for whichever process stops the device, and withdraws a stop that did not happen.
    pub(crate) fn prepare_for_shutdown(&self, timeout: Duration) -> Result<(), Error> {
        self.remove(STOPPING)?;
        self.remove(ANNOUNCED)?;
        self.set_stop_signal(false)?;
        write(self.file(TIMEOUT), &timeout.as_secs().to_string())
    }

    fn shutdown_timeout(&self) -> Duration {
        let text = disk::read_text(&self.file(TIMEOUT)).ok().flatten();
        let seconds = text.and_then(|text| text.parse().ok());
        seconds.map_or(DEFAULT_TIMEOUT, Duration::from_secs)
    }

    pub(crate) fn is_stopping(&self) -> Result<bool, Error> {
        self.has_mark(STOPPING)
    }

    /// Notes that the datastore has the report of the stop.
    pub(crate) fn confirm_announcement(&self) -> Result<(), Error> {
        write(self.file(ANNOUNCED), "")
    }

    /// Tells the standby of a stop without Sampan or a server. DRBD shows the peer that the resync is paused, which changes
    /// nothing else for equal copies, and forgets that with the link.
    fn set_stop_signal(&self, is_set: bool) -> Result<(), Error> {
        if status::parse_pauses(&status::read()?, self.number).own == is_set {
            return Ok(());
        }
        self.setup(if is_set { "pause-sync" } else { "resume-sync" })
    }

    /// Keeps the signal set, except while the standby has to catch up.
    fn signal_stop(&self) -> Result<(), Error> {
        let device = self.observe()?.unwrap_or_default();
        self.set_stop_signal(device.is_writable() && device.is_synchronised())
    }

    pub(crate) fn is_peer_stopping(&self) -> Result<bool, Error> {
        Ok(status::parse_pauses(&status::read()?, self.number).peer)
    }

    fn is_writable(&self) -> bool {
        self.observe()
            .is_ok_and(|device| device.is_some_and(|device| device.is_writable()))
    }

    fn is_frozen(&self) -> bool {
        self.observe()
            .is_ok_and(|device| device.is_some_and(|device| device.frozen))
    }

    /// Releases the volume. Returns the reason if its flush was given up.
    fn await_release(
        &self,
        limit: Option<Duration>,
        say: &mpsc::Sender<String>,
    ) -> Result<Option<FlushFailure>, Error> {
        let slot = self.clone();
        let (done, released) = mpsc::channel();
        at(self.file(""), |_| {
            std::thread::Builder::new().spawn(move || done.send(slot.release()))
        })?;

        let began = Instant::now();
        let mut said = began;
        let mut progress = Progress::default();
        loop {
            let is_advancing = progress.check(self);
            match released.recv_timeout(PROGRESS_INTERVAL) {
                Ok(result) => return result.map(|()| None),
                Err(RecvTimeoutError::Disconnected) => return Ok(None),
                Err(RecvTimeoutError::Timeout) => {}
            }
            if let Some(failure) = give_up(began.elapsed(), is_advancing, limit) {
                return Ok(Some(failure));
            }
            if let Err(error) = self.signal_stop() {
                tracing::debug!(volume = self.volume, %error, "cannot update the signal to the standby");
            }
            if said.elapsed() >= MESSAGE_INTERVAL {
                said = Instant::now();
                drop(say.send(format!(
                    "volume {} is still writing its data to disk, after {} s",
                    self.volume,
                    began.elapsed().as_secs()
                )));
            }
        }
    }

    /// Flushes, unmounts and removes the device.
    fn shut_down(&self, reason: StopReason, say: &mpsc::Sender<String>) -> Result<(), Error> {
        let limit = (reason == StopReason::Shutdown).then(|| self.shutdown_timeout());
        let volume = self.volume.clone();
        match self.await_release(limit, say) {
            Ok(None) => self
                .down(self.observe()?.unwrap_or_default())
                .or_else(|_| self.stop()),
            // The agent would resume it, so nothing has to be lost.
            Ok(Some(_)) if reason == StopReason::Uninstall && self.is_frozen() => {
                Err(Error::FrozenInFlush(volume))
            }
            Ok(Some(cause)) => {
                if let Err(error) = self.abandon() {
                    drop(say.send(format!("cannot stop volume {volume}: {error}")));
                }
                Err(Error::NotFlushed { volume, cause })
            }
            Err(error) => {
                drop(say.send(format!("stopping volume {volume} by force: {error}")));
                self.stop()
            }
        }
    }
}

/// For the steps before [`stop_all`], which names an error.
fn own_slots(agent_dir: &Path) -> Vec<Slot> {
    if is_owned_by(agent_dir).unwrap_or(false) {
        Slot::all().unwrap_or_default()
    } else {
        Vec::new()
    }
}

/// Has the running agent report that its volumes are about to be flushed, so that their standbys wait although the node falls
/// silent. It comes before Sampan is stopped.
pub fn announce_stop(agent_dir: &Path) {
    let mut pending = own_slots(agent_dir);
    pending.retain(|slot| slot.is_writable() && write(slot.file(STOPPING), "").is_ok());

    let began = Instant::now();
    while !pending.is_empty() && began.elapsed() < ANNOUNCE_TIMEOUT {
        std::thread::sleep(POLL_INTERVAL);
        pending.retain(|slot| !slot.has_mark(ANNOUNCED).unwrap_or(false));
    }
}

/// Comes before the containers are stopped. Fails the writes of frozen volumes, whose users could not exit otherwise, and
/// signals the stop to the standbys of the others, in case Sampan was not running to announce it.
pub fn begin_stop(agent_dir: &Path) {
    for slot in own_slots(agent_dir) {
        if slot.is_frozen() {
            if let Err(error) = slot.stop() {
                tracing::warn!(%error, "cannot stop a frozen replicated volume");
            }
        } else if let Err(error) = slot.signal_stop() {
            tracing::warn!(volume = slot.volume, %error, "the standby may take over before all data is written");
        }
    }
}

/// Flushes, unmounts and stops all volumes once their containers have ended, and reports a long wait to `say`. The copies stay.
pub fn stop_all(
    agent_dir: &Path,
    reason: StopReason,
    say: &mut dyn FnMut(String),
) -> Result<(), Error> {
    if !is_owned_by(agent_dir)? {
        return Ok(());
    }

    // All at once: they share the time limit, and one that is done can be taken over.
    let slots = Slot::all()?;
    let (sender, messages) = mpsc::channel();
    let results = std::thread::scope(|scope| {
        let threads = Vec::from_iter(slots.iter().map(|slot| {
            let sender = sender.clone();
            scope.spawn(move || slot.shut_down(reason, &sender))
        }));
        drop(sender);
        messages.iter().for_each(&mut *say);
        Vec::from_iter(threads.into_iter().map(|thread| {
            thread
                .join()
                .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
        }))
    });

    let mut errors = results.into_iter().filter_map(Result::err);
    let Some(first) = errors.next() else {
        return setup::undo();
    };
    errors.for_each(|error| say(error.to_string()));
    Err(first)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flush_is_given_up_only_without_progress_or_at_the_limit() {
        for (seconds, is_advancing, limit, expected) in [
            (30, false, Some(DEFAULT_TIMEOUT), None),
            (599, true, Some(DEFAULT_TIMEOUT), None),
            (
                600,
                true,
                Some(DEFAULT_TIMEOUT),
                Some(FlushFailure::TimedOut),
            ),
            (86_400, true, None, None),
            (61, false, None, Some(FlushFailure::Stalled)),
        ] {
            let waited = Duration::from_secs(seconds);
            assert_eq!(give_up(waited, is_advancing, limit), expected, "{seconds}");
        }
    }
}
