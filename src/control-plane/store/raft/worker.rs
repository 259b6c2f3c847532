//! Owns one file and runs jobs on it in order, off the async runtime.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use sampan_util::task;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;

use super::DiskIo;
use crate::Error;

const RETRY: Duration = Duration::from_secs(1);
/// A disk that takes longer than this for one job counts as failed.
const DEADLINE: Duration = Duration::from_secs(10);

type Job<T> = Box<dyn FnOnce(&mut Option<T>) + Send>;

pub(super) struct Worker<T> {
    jobs: mpsc::UnboundedSender<Job<T>>,
    /// `None` once closed.
    owned: Arc<Mutex<Option<T>>>,
    /// When the current job began.
    busy_since: Arc<Mutex<Option<Instant>>>,
}

impl<T> Clone for Worker<T> {
    fn clone(&self) -> Self {
        Self {
            jobs: self.jobs.clone(),
            owned: Arc::clone(&self.owned),
            busy_since: Arc::clone(&self.busy_since),
        }
    }
}

impl<T: Send + 'static> Worker<T> {
    pub(super) fn spawn(name: &str, owned: T, disk_io: &DiskIo) -> Result<Self, Error> {
        let (jobs, mut queue) = mpsc::unbounded_channel::<Job<T>>();
        let owned = Arc::new(Mutex::new(Some(owned)));
        let busy_since = Arc::<Mutex<Option<Instant>>>::default();
        let (shared, busy) = (Arc::clone(&owned), Arc::clone(&busy_since));
        match disk_io.clone() {
            DiskIo::Threads => {
                let thread = std::thread::Builder::new().name(name.to_owned());
                let work = move || {
                    while let Some(job) = queue.blocking_recv() {
                        *busy.lock() = Some(Instant::now());
                        job(&mut shared.lock());
                        *busy.lock() = None;
                        if queue.is_empty() {
                            sampan_util::memory::release_to_kernel();
                        }
                    }
                };
                thread
                    .spawn(work)
                    .map_err(|error| Error::io(name.as_ref(), error))?;
            }
            DiskIo::Simulated(mut latency) => drop(task::spawn_plain(async move {
                while let Some(job) = queue.recv().await {
                    *busy.lock() = Some(Instant::now());
                    loop {
                        let delay = *latency.borrow_and_update();
                        tokio::select! {
                            biased;
                            () = tokio::time::sleep(delay) => break,
                            Ok(()) = latency.changed() => {}
                        }
                    }
                    job(&mut shared.lock());
                    *busy.lock() = None;
                }
            })),
        }
        Ok(Self {
            jobs,
            owned,
            busy_since,
        })
    }

    /// Returns an error if the current job has missed its deadline.
    pub(super) fn overdue(&self, file: &'static str) -> Option<Error> {
        let waited = (*self.busy_since.lock())?.elapsed();
        let seconds = waited.as_secs();
        (waited >= DEADLINE).then_some(Error::DiskTimeout { file, seconds })
    }

    /// Runs on the calling thread, and blocks it.
    pub(super) fn run_here<R>(
        &self,
        job: impl FnOnce(&mut T) -> Result<R, Error>,
    ) -> Result<R, Error> {
        self.owned
            .lock()
            .as_mut()
            .map_or(Err(Error::Unavailable), job)
    }

    pub(super) fn post(&self, job: impl FnOnce(&mut T) + Send + 'static) {
        let job = |owned: &mut Option<T>| owned.as_mut().map_or((), job);
        // A job that is dropped closes its reply channel, if it has one.
        let _ = self.jobs.send(Box::new(job));
    }

    pub(super) fn run<R: Send + 'static>(
        &self,
        job: impl FnOnce(&mut T) -> Result<R, Error> + Send + 'static,
    ) -> impl Future<Output = Result<R, Error>> + Send + 'static {
        let (reply, response) = oneshot::channel();
        self.post(move |owned| drop(reply.send(job(owned))));
        async { response.await.unwrap_or(Err(Error::Unavailable)) }
    }

    /// Retries until the job succeeds: any storage error stops openraft permanently, which a full disk must not cause.
    pub(super) async fn persist<R: Send + 'static>(
        &self,
        job: impl FnOnce(&mut T) -> Result<R, Error> + Clone + Send + 'static,
    ) -> io::Result<R> {
        loop {
            match self.run(job.clone()).await {
                Err(error @ (Error::Unavailable | Error::Corrupt { .. })) => {
                    return Err(io::Error::other(error));
                }
                Err(_) => tokio::time::sleep(RETRY).await,
                Ok(output) => return Ok(output),
            }
        }
    }

    /// Closes the file after the queued jobs.
    pub(super) async fn close(&self) {
        let (reply, closed) = oneshot::channel::<()>();
        let job = move |owned: &mut Option<T>| {
            *owned = None;
            drop(reply);
        };
        let _ = self.jobs.send(Box::new(job));
        let _ = closed.await;
    }
}

/// The last failure of a file, logged once when it begins and once when it ends.
#[derive(Default)]
pub(super) struct DiskHealth(Mutex<Option<Error>>);

impl DiskHealth {
    pub(super) fn problem(&self) -> Option<Error> {
        self.0.lock().clone()
    }

    pub(super) fn record<T>(&self, file: &str, result: Result<T, Error>) -> Result<T, Error> {
        let problem = result.as_ref().err();
        match (
            std::mem::replace(&mut *self.0.lock(), problem.cloned()),
            problem,
        ) {
            (None, Some(error)) => {
                tracing::error!(file, %error, "cannot write; retrying every second")
            }
            (Some(_), None) => tracing::info!(file, "the disk accepts writes again"),
            _ => {}
        }
        result
    }
}
