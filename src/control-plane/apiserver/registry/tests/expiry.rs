//! Objects with a time to live.

use super::*;

/// A paused clock, which moves only by `advance`, however long the store's thread takes.
struct Clock {
    /// Tokio does not auto-advance the clock while a blocking task runs; this one runs until the sender is dropped.
    _held: std::sync::mpsc::Sender<()>,
}

impl Clock {
    fn stop() -> Self {
        let (held, ended) = std::sync::mpsc::channel();
        tokio::task::spawn_blocking(move || ended.recv());
        tokio::time::pause();
        Self { _held: held }
    }

    /// Lets all tasks catch up, then advances the clock.
    async fn advance(&self, seconds: u64) {
        settle().await;
        tokio::time::advance(std::time::Duration::from_secs(seconds)).await;
        settle().await;
    }
}

async fn settle() {
    for _ in 0..100 {
        tokio::task::yield_now().await;
    }
}

/// Events with a TTL of one hour, on a paused clock.
struct Hour {
    bed: Bed,
    clock: Clock,
    shutdown: sampan_util::shutdown::Shutdown,
}

impl Hour {
    fn start() -> Self {
        let bed = bed();
        let clock = Clock::stop();
        let shutdown = sampan_util::shutdown::Shutdown::new();
        let core = bed.server.core().clone();
        let def = core.resource_def("", "events").unwrap();
        let hour = std::time::Duration::from_secs(3_600);
        tokio::spawn(crate::registry::expiry::run(
            core,
            def,
            hour,
            shutdown.clone(),
        ));
        Self {
            bed,
            clock,
            shutdown,
        }
    }

    async fn event(&self, name: &str) {
        let event = json!({"metadata": {"name": name}, "involvedObject": {"namespace": "default"}});
        self.bed
            .create("v1/events", "default", event)
            .await
            .unwrap();
    }

    async fn is_there(&self, name: &str) -> bool {
        self.bed.get("v1/events", "default", name).await.is_ok()
    }

    /// Due objects are deleted within `seconds` of clock time, plus the time that the store's thread needs.
    async fn goes(&self, name: &str, seconds: u64) {
        self.clock.advance(seconds).await;
        let begun = std::time::Instant::now();
        while self.is_there(name).await {
            assert!(begun.elapsed().as_secs() < 60, "{name} outlives its hour");
            std::thread::sleep(std::time::Duration::from_millis(5));
            settle().await;
        }
    }
}

impl Drop for Hour {
    fn drop(&mut self) {
        self.shutdown.trigger();
    }
}

#[tokio::test]
async fn events_expire() {
    let hour = Hour::start();
    hour.event("e").await;
    hour.clock.advance(3_500).await;
    assert!(hour.is_there("e").await);
    hour.bed
        .patch("v1/events", "default", "e", json!({"count": 2}))
        .await
        .unwrap();
    hour.clock.advance(3_500).await;
    assert!(hour.is_there("e").await, "a write starts the time anew");
    hour.goes("e", 200).await;
}

#[tokio::test]
async fn an_event_does_not_wait_for_an_older_one_to_expire() {
    let hour = Hour::start();
    hour.event("a").await;
    hour.clock.advance(3_000).await;
    hour.event("b").await;
    hour.goes("a", 700).await;
    hour.clock.advance(2_800).await;
    assert!(hour.is_there("b").await);
    hour.goes("b", 200).await;
}
