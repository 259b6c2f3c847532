//! The last good copy, refreshed at startup and periodically, and the scrub of a single server's database.

use std::fs;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use crossbeam_channel::{Receiver, RecvTimeoutError, Sender, bounded};
use parking_lot::Mutex;
use rusqlite::{Connection, InterruptHandle};

use super::file_guard::FileGuard;
use super::{Scrubber, SqliteOptions, file};
use crate::{Error, Revision};

/// How often the database is scrubbed, and a copy that failed is retried.
const INTERVAL: Duration = Duration::from_secs(3600);

/// The background thread that refreshes the copy.
pub(super) struct Copier {
    thread: JoinHandle<()>,
    interrupt: InterruptHandle,
    stop: Sender<()>,
}

impl Copier {
    pub(super) fn start(
        options: &SqliteOptions,
        place: FileGuard,
        copying: Arc<Mutex<()>>,
    ) -> Result<Self, Error> {
        let connection = file::connect(options, &options.database(), true)?;
        let interrupt = connection.get_interrupt_handle();
        let (stop, stopped) = bounded(0);
        let worker = Worker {
            options: options.clone(),
            place,
            connection,
            copying,
            copied: 0,
        };
        let thread = std::thread::Builder::new()
            .name("store-copy".to_owned())
            .spawn(move || worker.run(&stopped))
            .map_err(|error| Error::io(&options.directory, error))?;
        Ok(Self {
            thread,
            interrupt,
            stop,
        })
    }

    pub(super) fn stop(self) {
        drop(self.stop);
        self.interrupt.interrupt();
        let _ = self.thread.join();
    }
}

/// Refreshes the copy from the current state.
pub(super) fn make(
    connection: &Connection,
    options: &SqliteOptions,
    copying: &Mutex<()>,
) -> Result<(), Error> {
    let _alone = copying.lock();
    check_free_space(options)?;
    file::copy_to(connection, &options.good_copy())
}

/// A copy must not use up the free space that writes need.
fn check_free_space(options: &SqliteOptions) -> Result<(), Error> {
    let directory = &options.directory;
    let size = fs::metadata(options.database()).map_or(0, |meta| meta.len());
    let disk =
        rustix::fs::statvfs(directory).map_err(|error| Error::io(directory, error.into()))?;
    if disk.f_bavail * disk.f_frsize < size + options.ballast {
        return Err(Error::NoSpace);
    }
    Ok(())
}

struct Worker {
    options: SqliteOptions,
    place: FileGuard,
    connection: Connection,
    copying: Arc<Mutex<()>>,
    /// The newest row of the copy, as far as known.
    copied: Revision,
}

impl Worker {
    fn run(mut self, stopped: &Receiver<()>) {
        let mut scrubber = Scrubber::of_state(&self.options);
        loop {
            let wait = self.fresh_for().unwrap_or_else(|| {
                if let Err(error) = self.renew() {
                    tracing::warn!(%error, "failed to refresh the last good copy of the database");
                }
                self.options.copy_age
            });
            match stopped.recv_timeout(wait.min(INTERVAL)) {
                Err(RecvTimeoutError::Timeout) => {}
                Ok(()) | Err(RecvTimeoutError::Disconnected) => return,
            }
            if let Err(error @ Error::Corrupt { .. }) = scrubber.run() {
                tracing::error!(%error, "the API serves intact objects from memory, but the next start falls back to the \
                    last good copy: save recent changes with `kubectl get -o yaml` first, and check the disk");
            }
        }
    }

    /// The time until the existing copy is due for a refresh.
    fn fresh_for(&self) -> Option<Duration> {
        let age = fs::metadata(self.options.good_copy())
            .and_then(|meta| meta.modified())
            .ok()?
            .elapsed()
            .ok()?;
        self.options
            .copy_age
            .checked_sub(age)
            .filter(|left| !left.is_zero())
    }

    fn renew(&mut self) -> Result<(), Error> {
        // The file may have been replaced.
        self.place.check()?;
        let newest = file::newest_row(&self.connection)?;
        if newest == self.copied {
            return Ok(());
        }
        make(&self.connection, &self.options, &self.copying)?;
        self.copied = newest;
        Ok(())
    }
}
