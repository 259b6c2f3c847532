//! Tasks whose panics are reported, and loops that restart on failure.
//!
//! Tokio's task code, some 12 kB unoptimised, is compiled up to four times for each type that is spawned. The functions
//! here box their argument first, so use them in place of `tokio::spawn` and `spawn_blocking`.

use std::any::Any;
use std::future::Future;
use std::marker::PhantomData;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::sync::Semaphore;
use tokio::task::{JoinError, JoinHandle};
use tokio::time::Instant;

use crate::{Backoff, Shutdown, part};

/// A future that can be spawned.
pub type BoxFuture<T> = Pin<Box<dyn Future<Output = T> + Send>>;

/// Spawns a task; a panic in it is logged with the task's name and reported to its [component](crate::part).
pub fn spawn<F>(name: &'static str, future: F) -> JoinHandle<Option<F::Output>>
where
    F: Future + Send + 'static,
    F::Output: Send + 'static,
{
    spawn_reported(name, Box::pin(future))
}

fn spawn_reported<T: Send + 'static>(
    name: &'static str,
    future: BoxFuture<T>,
) -> JoinHandle<Option<T>> {
    let inner = spawn_plain(part::inherit(future));
    spawn_plain(part::inherit(async move {
        match inner.await {
            Ok(output) => Some(output),
            Err(error) => {
                if error.is_panic() {
                    let text = panic_text(error.into_panic().as_ref());
                    tracing::error!(task = name, panic = text, "a task panicked");
                    part::report_panic(name, &text);
                }
                None
            }
        }
    }))
}

/// Spawns a task that belongs to no component, as `tokio::spawn` does.
pub fn spawn_plain<F>(future: F) -> JoinHandle<F::Output>
where
    F: Future + Send + 'static,
    F::Output: Send + 'static,
{
    tokio::spawn(boxed(future))
}

/// Spawns a task whose panic is logged and goes no further; see [`contain`].
pub fn spawn_contained(
    name: &'static str,
    future: impl Future<Output = ()> + Send + 'static,
) -> JoinHandle<Option<()>> {
    fn spawn_boxed(name: &'static str, future: BoxFuture<()>) -> JoinHandle<Option<()>> {
        spawn_plain(contain(name, future))
    }
    spawn_boxed(name, Box::pin(future))
}

/// Erases the type of a future that is spawned elsewhere, such as in a `JoinSet`.
pub fn boxed<F: Future + Send + 'static>(future: F) -> BoxFuture<F::Output> {
    Box::pin(future)
}

/// Runs `work` on a thread that may block, as tokio's `spawn_blocking` does. It starts at once, and goes on if the
/// handle is dropped.
pub fn spawn_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> BlockingHandle<T> {
    fn spawn_boxed(work: Box<dyn FnOnce() -> AnyOutput + Send>) -> JoinHandle<AnyOutput> {
        tokio::task::spawn_blocking(work)
    }
    BlockingHandle {
        task: spawn_boxed(Box::new(move || Box::new(work()))),
        output: PhantomData,
    }
}

type AnyOutput = Box<dyn Any + Send>;

/// The result of [`spawn_blocking`]; an error if the work panicked.
pub struct BlockingHandle<T> {
    task: JoinHandle<AnyOutput>,
    output: PhantomData<fn() -> T>,
}

impl<T: 'static> Future for BlockingHandle<T> {
    type Output = Result<T, JoinError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let output = std::task::ready!(Pin::new(&mut self.task).poll(context))?;
        match output.downcast() {
            Ok(output) => Poll::Ready(Ok(*output)),
            Err(_) => unreachable!("the handle has the type that the work returns"),
        }
    }
}

/// The message of a panic.
pub(crate) fn panic_text(panic: &(dyn Any + Send)) -> String {
    let text = panic.downcast_ref::<&str>().map(|text| (*text).to_owned());
    text.or_else(|| panic.downcast_ref::<String>().cloned())
        .unwrap_or_else(|| "no panic message".to_owned())
}

/// Runs the future, catching and logging a panic. For work whose failure affects only its caller, such as one
/// connection or stream.
pub async fn contain<F: Future>(name: &'static str, future: F) -> Option<F::Output> {
    let mut future = std::pin::pin!(future);
    std::future::poll_fn(|cx| {
        let poll = || future.as_mut().poll(cx);
        match std::panic::catch_unwind(std::panic::AssertUnwindSafe(poll)) {
            Ok(poll) => poll.map(Some),
            Err(_) => {
                tracing::error!(task = name, "a task panicked");
                Poll::Ready(None)
            }
        }
    })
    .await
}

/// Runs a CPU-heavy future with `block_in_place`, so that another thread serves the other tasks meanwhile.
///
/// A semaphore limits how many are polled at a time, which bounds threads and memory. A pending future holds no permit.
pub async fn cpu_bound<F: Future>(future: F) -> F::Output {
    static COMPUTING: Semaphore = Semaphore::const_new(2);
    if Handle::current().runtime_flavor() == RuntimeFlavor::CurrentThread {
        return future.await;
    }
    let mut future = std::pin::pin!(future);
    loop {
        let mut turn = Some(COMPUTING.acquire().await);
        // One poll per permit; when the future is woken it acquires another.
        let step = std::future::poll_fn(|cx| match turn.take() {
            Some(_turn) => tokio::task::block_in_place(|| future.as_mut().poll(cx)).map(Some),
            None => Poll::Ready(None),
        });
        if let Some(output) = step.await {
            return output;
        }
    }
}

/// How long a supervised task may take to stop after shutdown.
pub const GRACE: Duration = Duration::from_secs(10);

/// Runs `make()` until shutdown. If it returns or panics, it restarts after a back-off, which resets after a minute of
/// running. On shutdown it has [`GRACE`] to stop before it is aborted.
pub async fn supervise<M, F>(name: &'static str, shutdown: Shutdown, mut make: M)
where
    M: FnMut() -> F,
    F: Future<Output = ()> + Send + 'static,
{
    let backoff = Backoff::new(Duration::from_millis(200), Duration::from_secs(30));
    let mut failures = 0;
    while !shutdown.is_triggered() {
        let started = Instant::now();
        let mut running = spawn_plain(make());
        tokio::select! {
            () = shutdown.wait() => {
                if tokio::time::timeout(GRACE, &mut running).await.is_err() {
                    running.abort();
                }
                return;
            }
            result = &mut running => match result {
                Ok(()) if shutdown.is_triggered() => return,
                Ok(()) => tracing::warn!(task = name, "task stopped, restarting it"),
                Err(error) => tracing::error!(task = name, %error, "task failed, restarting it"),
            },
        }
        if started.elapsed() > Duration::from_secs(60) {
            failures = 0;
        }
        let delay = backoff.delay(failures);
        failures += 1;
        tokio::select! {
            () = shutdown.wait() => return,
            () = tokio::time::sleep(delay) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicU32, Ordering};

    use super::*;

    #[tokio::test]
    async fn a_contained_panic_goes_no_further() {
        let panics = async {
            tokio::task::yield_now().await;
            panic!("a bug");
        };
        let task = tokio::spawn(contain("test", panics));
        assert_eq!(task.await.ok(), Some(None::<()>));
        assert_eq!(contain("test", async { 1 }).await, Some(1));
    }

    #[tokio::test]
    async fn blocking_work_returns_its_value_or_its_panic() {
        assert_eq!(spawn_blocking(|| vec![1, 2]).await.ok(), Some(vec![1, 2]));
        let panicked = spawn_blocking::<()>(|| panic!("a bug")).await;
        assert!(panicked.is_err_and(|error| error.is_panic()));
    }

    #[tokio::test(start_paused = true)]
    async fn what_panics_is_started_again() {
        let shutdown = Shutdown::new();
        let starts = Arc::new(AtomicU32::new(0));
        let counted = Arc::clone(&starts);
        let ending = shutdown.clone();
        supervise("test", shutdown, move || {
            let starts = Arc::clone(&counted);
            let ending = ending.clone();
            async move {
                assert!(starts.fetch_add(1, Ordering::SeqCst) >= 2, "fails twice");
                ending.trigger();
            }
        })
        .await;
        assert_eq!(starts.load(Ordering::SeqCst), 3);
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn work_aside_holds_up_nobody_whether_it_computes_or_waits() {
        let (open, gate) = tokio::sync::watch::channel(false);
        let wait = |mut gate: tokio::sync::watch::Receiver<bool>| async move {
            gate.wait_for(|is_open| *is_open).await.is_ok()
        };
        let waiting: Vec<_> = (0..8)
            .map(|_| tokio::spawn(cpu_bound(wait(gate.clone()))))
            .collect();
        // It keeps its thread until another task has run, and there is one worker.
        let computing = tokio::spawn(cpu_bound(async {
            let (tell, told) = std::sync::mpsc::channel();
            tokio::spawn(async move { tell.send(()) });
            told.recv_timeout(Duration::from_secs(60)).is_ok()
        }));
        assert!(computing.await.is_ok_and(|has_run| has_run));
        open.send_replace(true);
        for one in waiting {
            assert!(one.await.is_ok_and(|is_open| is_open));
        }
    }
}
