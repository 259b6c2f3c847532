//! CronJobs: one Job per scheduled time despite restarts, and with `Forbid` never two at once.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use k8s_openapi::api::batch::v1::{CronJob, Job};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use sampan_api::Verb;
use sampan_client::{Body, Patch, Request};
use serde_json::{Value, json};

use super::{Cluster, Counts, ROUNDS, STEPS, World, seeds};
use crate::cronjob::CronJobController;
use crate::fixtures::object;
use crate::owner;

fn has_ended(job: &Job) -> bool {
    let status = job.status.as_ref();
    status.is_some_and(|status| status.completion_time.is_some())
}

fn is_of_jobs(request: &Request, verb: Verb) -> bool {
    request.verb == verb && request.target.resource.resource == "jobs"
}

/// Records each Job that is created.
fn judge(
    request: &Request,
    server: &Cluster,
    policy: &str,
    started: &mut BTreeSet<String>,
) -> Option<String> {
    if !is_of_jobs(request, Verb::Create) {
        return None;
    }
    let Body::Object(job) = &request.body else {
        return None;
    };
    let name = job["metadata"]["name"].as_str().unwrap().to_owned();
    let jobs = server.all::<Job>();
    let running = jobs.iter().filter(|job| !has_ended(job)).count();
    if policy != "Allow" && running > 0 {
        return Some(format!("{name} is started beside {running} others"));
    }
    let again = format!("{name} is started again");
    (!started.insert(name)).then_some(again)
}

async fn finish(world: &World, job: &Job) {
    let now = world.now();
    let done =
        json!({"completionTime": now, "conditions": [{"type": "Complete", "status": "True"}]});
    let change = Patch::Merge(json!({"status": done}));
    let name = owner::name(&job.metadata);
    let written = world.client.patch_status::<Job>(Some("ns"), name, &change);
    written.await.unwrap();
}

fn cron(policy: &str, last: &str) -> Value {
    json!({"metadata": {"namespace": "ns", "name": "tick"},
        "spec": {"schedule": "* * * * *", "concurrencyPolicy": policy, "suspend": false,
            "successfulJobsHistoryLimit": 2, "failedJobsHistoryLimit": 1, "jobTemplate": {"spec": {"template": {}}}},
        "status": {"lastScheduleTime": last}})
}

#[tokio::test(start_paused = true)]
async fn each_scheduled_time_gets_one_job() {
    let mut total = Counts::default();
    for seed in seeds() {
        for policy in ["Allow", "Forbid", "Replace"] {
            let started: Arc<Mutex<BTreeSet<String>>> = Arc::default();
            let noted = Arc::clone(&started);
            let rule = move |request: &Request, server: &Cluster| {
                judge(request, server, policy, &mut noted.lock().unwrap())
            };
            let mut world = World::new(seed, Arc::new(rule));
            world.run::<CronJobController>();
            let first: CronJob = object(cron(policy, &world.now()));
            world.client.create(&first).await.unwrap();
            let begun = jiff::Timestamp::try_from(world.clock.now()).unwrap();
            for _ in 0..ROUNDS * STEPS {
                if world.one_in(6) {
                    world.restart();
                }
                for job in world.server.all::<Job>() {
                    if !has_ended(&job) && world.one_in(4) {
                        finish(&world, &job).await;
                    }
                }
                world.pass(Duration::from_secs(20)).await;
            }
            world.pass(Duration::from_secs(5)).await;
            let ended = jiff::Timestamp::try_from(world.clock.now()).unwrap();
            let cron = world.server.all::<CronJob>().pop().unwrap();
            let started = started.lock().unwrap().clone();
            if policy == "Allow" {
                let minutes = begun.as_second() / 60 + 1..=ended.as_second() / 60;
                let wanted: BTreeSet<String> =
                    minutes.map(|minute| format!("tick-{minute}")).collect();
                assert_eq!(started, wanted, "seed {seed}");
            }
            let status = cron.status.unwrap();
            let running = world
                .server
                .all::<Job>()
                .iter()
                .filter(|job| !has_ended(job))
                .count();
            assert_eq!(
                status.active.unwrap_or_default().len(),
                running,
                "seed {seed}, {policy}"
            );
            let Some(Time(last)) = status.last_schedule_time else {
                panic!("seed {seed}: nothing was ever started");
            };
            let newest = format!("tick-{}", last.as_second() / 60);
            assert_eq!(started.last(), Some(&newest), "seed {seed}, {policy}");
            world.end(&mut total);
        }
    }
    total.print_summary("cron jobs");
}
