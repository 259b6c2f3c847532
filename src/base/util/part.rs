//! Supervises the components of one process, so that each can fail and restart independently.
//!
//! A component is a loop plus the tasks that it spawns with [`task::spawn`](crate::task::spawn). A panic in any of them
//! ends the current run; the next one starts after a back-off. Every run has its own [`Shutdown`], so no task of a
//! failed run overlaps the next. [`ComponentSupervisor::reports`] returns the status of all components; one that is
//! restarted elsewhere (a child process) reports through [`ComponentSupervisor::set_state`].
//!
//! [`ComponentSupervisor::set_faults`] injects failures, so that tests can check how the other components cope.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::future::Future;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use tokio::sync::{mpsc, watch};
use tokio::task::{JoinError, JoinHandle};
use tokio::time::Instant;
use tokio_util::either::Either;

use crate::task::{self, GRACE};
use crate::{Backoff, Shutdown};

const BACKOFF: Backoff = Backoff::new(Duration::from_millis(200), Duration::from_secs(30));
/// A run that lasts this long resets the back-off.
const STABLE: Duration = Duration::from_secs(60);
/// An error of the first run within this time is a configuration or host problem, and is returned to the caller.
const START: Duration = Duration::from_secs(10);

tokio::task_local! {
    /// The channel on which the tasks of one run report panics.
    static RUN: mpsc::UnboundedSender<String>;
}

/// Attaches the future to the current run, if there is one.
pub(crate) fn inherit<F: Future>(future: F) -> impl Future<Output = F::Output> {
    // An async block would hold the future twice, which doubles the size of every task.
    match RUN.try_with(Clone::clone) {
        Ok(run) => Either::Left(RUN.scope(run, future)),
        Err(_) => Either::Right(future),
    }
}

/// Reports a panic to the current task's run.
pub(crate) fn report_panic(task: &str, text: &str) {
    // Outside a component, or after the run has ended, there is no receiver.
    let _told = RUN.try_with(|run| run.send(panicked(task, text)));
}

/// The single format for panics in reports: unauthenticated endpoints cut it off before the panic text.
fn panicked(task: &str, text: &str) -> String {
    format!("{task} panicked: {text}")
}

/// Why the main task of a component did not return.
fn ended_with(name: &str, error: JoinError) -> String {
    match error.try_into_panic() {
        Ok(panic) => panicked(name, &crate::task::panic_text(panic.as_ref())),
        Err(_) => "it was cancelled".to_owned(),
    }
}

/// An injected failure.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    /// The component stops at once and stays down until the fault is cleared.
    Down,
    /// A task of the component panics, once.
    Panic,
}

/// The status of a component.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ComponentReport {
    pub name: &'static str,
    /// `Err` says why it is down.
    pub state: Result<(), String>,
    /// How often it was restarted.
    pub restarts: u64,
}

type Listener = Box<dyn Fn(&ComponentReport) + Send + Sync>;
type Reports = BTreeMap<&'static str, ComponentReport>;

/// Supervises all components of the process; cheap to clone.
#[derive(Clone, Default)]
pub struct ComponentSupervisor(Arc<Inner>);

#[derive(Default)]
struct Inner {
    reports: watch::Sender<Reports>,
    listener: OnceLock<Listener>,
    faults: watch::Sender<BTreeMap<String, Fault>>,
}

/// Why a run ended.
enum RunOutcome<E> {
    Shutdown,
    Returned(Result<(), E>),
    Failed(String),
    Down,
}

impl ComponentSupervisor {
    /// Sets the listener for every failure and recovery. Only the first call has an effect.
    pub fn on_change(&self, listener: impl Fn(&ComponentReport) + Send + Sync + 'static) {
        if self.0.listener.set(Box::new(listener)).is_err() {
            tracing::debug!("a listener for component failures is already set");
        }
    }

    /// Replaces the injected faults, by component name.
    pub fn set_faults(&self, faults: BTreeMap<String, Fault>) {
        self.0.faults.send_if_modified(|present| {
            let changes = *present != faults;
            *present = faults;
            changes
        });
    }

    pub fn reports(&self) -> Vec<ComponentReport> {
        self.0.reports.borrow().values().cloned().collect()
    }

    /// Subscribes to the reports of all components.
    pub fn follow(&self) -> watch::Receiver<BTreeMap<&'static str, ComponentReport>> {
        self.0.reports.subscribe()
    }

    /// The state of one component.
    pub fn state(&self, name: &str) -> Result<(), String> {
        let reports = self.0.reports.borrow();
        reports.get(name).map_or_else(
            || Err("not started yet".to_owned()),
            |one| one.state.clone(),
        )
    }

    /// Drops the report of a component that has been disabled.
    pub fn forget(&self, name: &str) {
        let reports = &self.0.reports;
        reports.send_if_modified(|all| all.remove(name).is_some());
    }

    /// Records that a component is healthy, or why it is down. A recovery counts as a restart.
    pub fn set_state(&self, name: &'static str, state: Result<(), String>) {
        let (mut report, mut before) = (None, Ok(()));
        self.0.reports.send_modify(|all| {
            let known = all.entry(name).or_insert(ComponentReport {
                name,
                state: Ok(()),
                restarts: 0,
            });
            before = std::mem::replace(&mut known.state, state);
            known.restarts += u64::from(before.is_err() && known.state.is_ok());
            report = Some(known.clone());
        });
        let Some(report) = report else { return };
        match &report.state {
            Err(reason) => {
                tracing::error!(part = name, reason, "component failed; restarting it");
            }
            Ok(()) if before.is_err() => tracing::info!(part = name, "component is running again"),
            Ok(()) => return,
        }
        if let Some(listener) = self.0.listener.get() {
            listener(&report);
        }
    }

    /// Runs a component until shutdown, restarting it when it fails. `make` receives the shutdown signal of one run. An
    /// error at the very first start is returned, since a retry would fail too. A component that already has a report
    /// has run before, here or in an earlier call, so its errors are not fatal. Dropping this future ends the current
    /// run.
    pub async fn run<M, F, E>(
        &self,
        name: &'static str,
        shutdown: Shutdown,
        mut make: M,
    ) -> Result<(), E>
    where
        M: FnMut(Shutdown) -> F,
        F: Future<Output = Result<(), E>> + Send + 'static,
        E: Display + Send + 'static,
    {
        let mut faults = Faults {
            name,
            all: self.0.faults.subscribe(),
            last: None,
        };
        // Check before the first `set_state`, which creates the report.
        let mut first = !self.0.reports.borrow().contains_key(name);
        let mut failures = 0;
        while faults.released(&shutdown).await {
            self.set_state(name, Ok(()));
            let started = Instant::now();
            let stop = shutdown.child();
            let end = run_once(name, make(stop.clone()), &stop, &shutdown, &mut faults).await;
            let reason = match end {
                RunOutcome::Shutdown => return Ok(()),
                RunOutcome::Returned(Err(error)) if first && started.elapsed() < START => {
                    return Err(error);
                }
                RunOutcome::Returned(Err(error)) => format!("{error:#}"),
                RunOutcome::Returned(Ok(())) if shutdown.is_triggered() => return Ok(()),
                RunOutcome::Returned(Ok(())) => "it exited unexpectedly".to_owned(),
                RunOutcome::Failed(reason) => reason,
                RunOutcome::Down => "it was taken down".to_owned(),
            };
            first = false;
            self.set_state(name, Err(reason));
            if started.elapsed() > STABLE {
                failures = 0;
            }
            let delay = BACKOFF.delay(failures);
            failures += 1;
            tokio::select! {
                () = shutdown.wait() => break,
                () = tokio::time::sleep(delay) => {}
            }
        }
        Ok(())
    }
}

/// The injected faults of one component.
struct Faults {
    name: &'static str,
    all: watch::Receiver<BTreeMap<String, Fault>>,
    last: Option<Fault>,
}

impl Faults {
    /// Returns once the component has no `Down` fault; `false` at shutdown.
    async fn released(&mut self, shutdown: &Shutdown) -> bool {
        let name = self.name;
        tokio::select! {
            () = shutdown.wait() => return false,
            // The sender lives as long as the supervisor.
            found = self.all.wait_for(|faults| faults.get(name) != Some(&Fault::Down)) => {
                self.last = found.ok().and_then(|faults| faults.get(name).copied());
            }
        }
        !shutdown.is_triggered()
    }

    /// Waits for a newly injected fault.
    async fn next(&mut self) -> Fault {
        loop {
            if self.all.changed().await.is_err() {
                std::future::pending::<()>().await;
            }
            let now = self.all.borrow_and_update().get(self.name).copied();
            let before = std::mem::replace(&mut self.last, now);
            if let Some(fault) = now.filter(|_| now != before) {
                return fault;
            }
        }
    }
}

/// The main task of a run, aborted on drop. A dropped handle alone would leave it running beside the component's next
/// run.
struct Running<T> {
    task: JoinHandle<T>,
    stop: Shutdown,
}

impl<T> Drop for Running<T> {
    fn drop(&mut self) {
        // Stops the tasks that it spawned; harmless if the run has already ended.
        self.stop.trigger();
        self.task.abort();
    }
}

async fn run_once<F, E>(
    name: &'static str,
    future: F,
    stop: &Shutdown,
    shutdown: &Shutdown,
    faults: &mut Faults,
) -> RunOutcome<E>
where
    F: Future<Output = Result<(), E>> + Send + 'static,
    E: Display + Send + 'static,
{
    let (tell, mut told) = mpsc::unbounded_channel();
    let mut running = Running {
        task: task::spawn_plain(RUN.scope(tell.clone(), future)),
        stop: stop.clone(),
    };
    let end = loop {
        tokio::select! {
            // Dropping `running` stops the tasks that it spawned.
            ended = &mut running.task => return match ended {
                Ok(result) => RunOutcome::Returned(result),
                Err(error) => RunOutcome::Failed(ended_with(name, error)),
            },
            Some(reason) = told.recv() => break RunOutcome::Failed(reason),
            () = shutdown.wait() => break RunOutcome::Shutdown,
            fault = faults.next() => match fault {
                Fault::Down => break RunOutcome::Down,
                Fault::Panic => RUN.sync_scope(tell.clone(), || panic_in_a_task(name)),
            },
        }
    };
    stop.trigger();
    finish(&mut running.task, matches!(end, RunOutcome::Down)).await;
    end
}

/// Waits for a run to stop after shutdown, or aborts it.
async fn finish<T>(running: &mut JoinHandle<T>, at_once: bool) {
    if at_once || tokio::time::timeout(GRACE, &mut *running).await.is_err() {
        running.abort();
        // Either cancelled by the abort, or finished meanwhile.
        let _ended = running.await;
    }
}

fn panic_in_a_task(part: &'static str) {
    drop(crate::task::spawn(part, async move {
        panic!("injected fault in {part}");
    }));
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU32, Ordering};

    use parking_lot::Mutex;

    use super::*;

    fn faults(list: &[(&str, Fault)]) -> BTreeMap<String, Fault> {
        list.iter()
            .map(|(name, fault)| ((*name).to_owned(), *fault))
            .collect()
    }

    /// Runs a component that counts its starts and runs until shutdown.
    fn counted(
        parts: &ComponentSupervisor,
        shutdown: &Shutdown,
    ) -> (Arc<AtomicU32>, JoinHandle<Result<(), String>>) {
        let starts = Arc::new(AtomicU32::new(0));
        let (own, parts, shutdown) = (Arc::clone(&starts), parts.clone(), shutdown.clone());
        let running = tokio::spawn(async move {
            let make = |stop: Shutdown| {
                own.fetch_add(1, Ordering::SeqCst);
                async move {
                    stop.wait().await;
                    Ok(())
                }
            };
            parts.run("test", shutdown, make).await
        });
        (starts, running)
    }

    async fn until(condition: impl Fn() -> bool) {
        while !condition() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_part_stays_down_as_long_as_its_fault_is_there() {
        let (parts, shutdown) = (ComponentSupervisor::default(), Shutdown::new());
        let (starts, running) = counted(&parts, &shutdown);
        until(|| starts.load(Ordering::SeqCst) == 1).await;
        parts.set_faults(faults(&[("test", Fault::Down)]));
        until(|| parts.state("test").is_err()).await;
        tokio::time::sleep(Duration::from_secs(100)).await;
        assert_eq!(starts.load(Ordering::SeqCst), 1);
        parts.set_faults(BTreeMap::new());
        until(|| parts.state("test").is_ok()).await;
        assert_eq!(starts.load(Ordering::SeqCst), 2);
        assert_eq!(parts.reports()[0].restarts, 1);
        shutdown.trigger();
        assert!(running.await.is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn a_panic_in_any_task_of_a_part_starts_it_again() {
        let (parts, shutdown) = (ComponentSupervisor::default(), Shutdown::new());
        let told = Arc::new(Mutex::new(Vec::new()));
        let telling = Arc::clone(&told);
        parts.on_change(move |report| {
            let mut told = telling.lock();
            told.push(report.state.clone());
        });
        let (starts, _running) = counted(&parts, &shutdown);
        until(|| starts.load(Ordering::SeqCst) == 1).await;
        parts.set_faults(faults(&[("test", Fault::Panic)]));
        until(|| starts.load(Ordering::SeqCst) == 2).await;
        let told = told.lock().clone();
        let reason = "test panicked: injected fault in test".to_owned();
        assert_eq!(told, [Err(reason), Ok(())]);
        shutdown.trigger();
    }

    #[tokio::test(start_paused = true)]
    async fn an_error_at_the_start_is_the_callers_a_later_one_is_not() {
        let (parts, shutdown) = (ComponentSupervisor::default(), Shutdown::new());
        let fails = |_: Shutdown| async { Err("no such port") };
        assert_eq!(
            parts.run("early", shutdown.clone(), fails).await,
            Err("no such port")
        );
        let starts = Arc::new(AtomicU32::new(0));
        let (counting, ending) = (Arc::clone(&starts), shutdown.clone());
        let late = move |_: Shutdown| {
            let (last, ending) = (counting.fetch_add(1, Ordering::SeqCst) == 2, ending.clone());
            async move {
                tokio::time::sleep(Duration::from_secs(20)).await;
                if last {
                    ending.trigger();
                }
                Err("later")
            }
        };
        assert_eq!(parts.run("late", shutdown, late).await, Ok(()));
        assert_eq!(starts.load(Ordering::SeqCst), 3);
    }

    #[tokio::test(start_paused = true)]
    async fn an_error_at_the_start_of_a_later_round_ends_nothing() {
        let parts = ComponentSupervisor::default();
        let round = Shutdown::new();
        let (starts, running) = counted(&parts, &round);
        until(|| starts.load(Ordering::SeqCst) == 1).await;
        round.trigger();
        assert!(running.await.is_ok());
        let (again, ending) = (Shutdown::new(), Shutdown::new());
        let (counting, end) = (Arc::clone(&starts), again.clone());
        let fails = move |_: Shutdown| {
            let (last, end) = (counting.fetch_add(1, Ordering::SeqCst) == 3, end.clone());
            async move {
                if last {
                    end.trigger();
                }
                Err("the address is still in use")
            }
        };
        assert_eq!(parts.run("test", again, fails).await, Ok(()));
        assert_eq!(starts.load(Ordering::SeqCst), 4);
        // Another component's report does not count.
        let fails = |_: Shutdown| async { Err("no such port") };
        assert_eq!(parts.run("other", ending, fails).await, Err("no such port"));
    }

    /// Counts the tasks that are there.
    struct Alive(Arc<AtomicU32>);

    impl Alive {
        fn new(count: &Arc<AtomicU32>) -> Self {
            count.fetch_add(1, Ordering::SeqCst);
            Self(Arc::clone(count))
        }
    }

    impl Drop for Alive {
        fn drop(&mut self) {
            self.0.fetch_sub(1, Ordering::SeqCst);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_run_ends_with_who_waits_for_it() {
        let (parts, shutdown) = (ComponentSupervisor::default(), Shutdown::new());
        let alive = Arc::new(AtomicU32::new(0));
        let (counting, outer) = (Arc::clone(&alive), shutdown.clone());
        let running = tokio::spawn(async move {
            let make = |stop: Shutdown| {
                let counting = Arc::clone(&counting);
                async move {
                    let _main = Alive::new(&counting);
                    let helper = Alive::new(&counting);
                    drop(crate::task::spawn("helper", async move {
                        let _helper = helper;
                        stop.wait().await;
                    }));
                    std::future::pending::<Result<(), String>>().await
                }
            };
            parts.run("test", outer, make).await
        });
        until(|| alive.load(Ordering::SeqCst) == 2).await;
        running.abort();
        assert!(running.await.is_err());
        until(|| alive.load(Ordering::SeqCst) == 0).await;
        assert!(!shutdown.is_triggered());
    }

    async fn panics() -> Result<(), String> {
        tokio::task::yield_now().await;
        panic!("a secret");
    }

    #[tokio::test(start_paused = true)]
    async fn a_panic_of_the_main_task_is_told_like_any_other() {
        let (parts, shutdown) = (ComponentSupervisor::default(), Shutdown::new());
        let (own, outer) = (parts.clone(), shutdown.clone());
        let running =
            tokio::spawn(async move { own.run("test", outer, |_: Shutdown| panics()).await });
        until(|| {
            let state = parts.state("test");
            state.is_err_and(|why| why != "not started yet")
        })
        .await;
        assert_eq!(
            parts.state("test"),
            Err("test panicked: a secret".to_owned())
        );
        shutdown.trigger();
        assert!(running.await.is_ok());
    }
}
