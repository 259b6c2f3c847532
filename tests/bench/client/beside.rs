//! How long single GETs take while something else is measured.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::Context;

use crate::arguments::Arguments;
use crate::raw::{JSON, Raw};
use crate::stats::Durations;

/// So that they are no load themselves.
const PAUSE: Duration = Duration::from_millis(5);

pub(crate) struct Beside {
    over: Arc<AtomicBool>,
    gets: JoinHandle<anyhow::Result<Vec<Duration>>>,
}

impl Beside {
    /// Asks for the path again and again, on a thread and a connection of their own.
    pub(crate) fn start(arguments: &Arguments, path: String) -> anyhow::Result<Self> {
        let over = Arc::new(AtomicBool::new(false));
        let gets = std::thread::spawn({
            let (way, over) = (arguments.raw()?, over.clone());
            move || Arguments::runtime()?.block_on(get_until(&way, &path, &over))
        });
        Ok(Self { over, gets })
    }

    pub(crate) fn end(self) -> anyhow::Result<Durations> {
        self.over.store(true, Ordering::Relaxed);
        let times = self.gets.join().ok().context("the GETs panicked")?;
        Ok(Durations::new(times?))
    }
}

async fn get_until(way: &Raw, path: &str, over: &AtomicBool) -> anyhow::Result<Vec<Duration>> {
    let mut times = Vec::new();
    while !over.load(Ordering::Relaxed) {
        let started = Instant::now();
        way.get(path, JSON).await?;
        times.push(started.elapsed());
        tokio::time::sleep(PAUSE).await;
    }
    Ok(times)
}
