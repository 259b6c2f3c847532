//! Fan-out: many watchers, many events.

use std::time::{Duration, Instant};

use futures_util::future::try_join_all;
use k8s_openapi::api::core::v1::Namespace;
use sampan_client::DeleteOptions;

use crate::arguments::Arguments;
use crate::beside::Beside;
use crate::create::{Writer, config_map, make_namespace};
use crate::process;
use crate::raw::{Events, JSON};
use crate::stats::Durations;

pub(crate) fn run(arguments: &Arguments) -> anyhow::Result<()> {
    let watchers: usize = arguments.value("watchers", 100)?;
    let events: usize = arguments.value("events", 1000)?;
    let writers: usize = arguments.value("writers", 1)?;
    let pids = arguments.pids()?;
    Arguments::runtime()?.block_on(async {
        let client = arguments.client()?;
        let namespace = make_namespace(&client, "bench-watch").await?;
        let beside = make_namespace(&client, "bench-beside").await?;
        let path = format!(
            "/api/v1/namespaces/{namespace}/configmaps?watch=true&fieldSelector=metadata.name%21%3Dkube-root-ca.crt"
        );
        let mut tasks = Vec::new();
        for _ in 0..watchers {
            let mut stream = Events::new(arguments.raw()?.open(&path, JSON).await?);
            tasks.push(tokio::spawn(async move {
                let mut times = Vec::with_capacity(events);
                while times.len() < events {
                    let count = stream.next().await?;
                    times.extend(std::iter::repeat_n(Instant::now(), count));
                }
                anyhow::Ok(times)
            }));
        }
        client
            .create(&config_map(&beside, "beside", 1024))
            .await?;
        let path = format!("/api/v1/namespaces/{beside}/configmaps/beside");
        let gets = Beside::start(arguments, path)?;
        let mut all = Vec::new();
        for number in 0..writers {
            all.push(Writer::new(arguments, &namespace, number, events / writers, 1024).await?);
        }
        let before = process::usage(&pids)?;
        let started = Instant::now();
        let written = try_join_all(all.into_iter().map(Writer::run)).await?;
        let mut written: Vec<Instant> = written.iter().flatten().map(|time| time.end).collect();
        written.sort_unstable();
        let mut lags: Vec<Duration> = Vec::with_capacity(watchers * events);
        for task in tasks {
            let times = task.await??;
            let pairs = times.iter().zip(&written);
            lags.extend(pairs.map(|(seen, written)| seen.saturating_duration_since(*written)));
        }
        println!(
            "watch: {watchers} watchers x {events} events of {writers} writers in {:.2} s, behind the writer's answer {}",
            started.elapsed().as_secs_f64(),
            Durations::new(lags).line()
        );
        println!("  GET beside: {}", gets.end()?.line());
        if !pids.is_empty() {
            process::print_per_operation(before, process::usage(&pids)?, watchers * events, "delivery, GETs included");
        }
        for name in [namespace, beside] {
            client.delete::<Namespace>(None, &name, &DeleteOptions::default()).await?;
        }
        Ok(())
    })
}
