//! How long writes stop when a process is killed.

use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};

use crate::arguments::Arguments;
use crate::create::{config_map, make_namespace};

/// A new write starts this often, so that one that hangs does not hide the recovery.
const INTERVAL: Duration = Duration::from_millis(20);
const LIMIT: Duration = Duration::from_secs(60);

pub(crate) fn run(arguments: &Arguments) -> anyhow::Result<()> {
    let victim = arguments.text("kill").context("kill=PID is missing")?;
    Arguments::runtime()?.block_on(async {
        let client = arguments.client()?;
        let namespace = make_namespace(&client, "bench-failover").await?;
        ensure!(Command::new("kill").args(["-KILL", victim]).status()?.success(), "cannot kill {victim}");
        let killed = Instant::now();
        let mut writes = tokio::task::JoinSet::new();
        let mut ticks = tokio::time::interval(INTERVAL);
        for number in 0.. {
            ensure!(killed.elapsed() < LIMIT, "no write succeeded within {LIMIT:?}");
            tokio::select! {
                _ = ticks.tick() => {
                    let (client, object) = (client.clone(), config_map(&namespace, &format!("c{number}"), 16));
                    writes.spawn(async move { client.create(&object).await.is_ok() });
                }
                Some(Ok(true)) = writes.join_next() => break,
            }
        }
        println!("failover: {:.2} s to the first write", killed.elapsed().as_secs_f64());
        Ok(())
    })
}
