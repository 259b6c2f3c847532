//! Events that measure fail-over. They print their times, which depend on the load.

use std::thread::{scope, sleep};
use std::time::{Duration, Instant};

use super::checks::{self, poll};
use super::setup::{AGENT, House, KUBECTL};
use crate::support::power::Unsynced;

const NEWS: &str = "news.gateway.test";
const LIGHTS: &str = "lights.home.test";
const REQUEST_INTERVAL: Duration = Duration::from_millis(100);
/// Only the requests that are under way at a hand-over may fail.
const MAX_IN_FLIGHT: usize = 5;

/// Moves the one movable app to a machine, and waits until another one has its image too.
fn move_news_to(house: &House, index: usize) {
    let name = &house.machines[index].name;
    let others = format!("-l kubernetes.io/hostname!={name}");
    poll("the app moves", || {
        house.machines[0].try_shell(&format!(
            "{KUBECTL} cordon {others}; {KUBECTL} delete pod -l app=news
             {KUBECTL} wait --for=condition=Ready pod -l app=news; {KUBECTL} uncordon {others}"
        ))
    });
    poll("a second machine has the image", || {
        let mut others = house.machines.iter().filter(|one| one.name != *name);
        others
            .find_map(|one| one.try_shell("sampan ctr images ls -q | grep /news@").ok())
            .ok_or("none has".into())
    });
    checks::answers(house, NEWS, "news");
}

/// Each machine in turn loses power while it runs the `:latest` app.
pub(super) fn cuts_without_registry(house: &mut House) {
    move_news_to(house, AGENT);
    house.registry = None;
    for index in (0..=AGENT).rev() {
        move_news_to(house, index);
        let cut = Instant::now();
        house.machines[index].power_off(Unsynced::Kept);
        checks::answers(house, NEWS, "news");
        println!(
            "  without {}, news is back after {:.0?}",
            house.machines[index].name,
            cut.elapsed()
        );
        house.machines[index].power_on();
        checks::all(house);
    }
    house.start_registry();
}

/// The machine of a movable and a pinned app reboots without the registry, under each `--node-failover`.
pub(super) fn long_reboots(house: &mut House) {
    move_news_to(house, AGENT);
    house.registry = None;
    for timing in ["upstream", "fast"] {
        for server in &house.machines[..AGENT] {
            server.stop_service();
            server.shell(&format!("cd /etc/sampan; sed -i /^--node-failover/d arguments; echo --node-failover={timing} >>arguments; sync -f ."));
            server.start_service();
        }
        for seconds in [35, 90] {
            checks::all(house);
            move_news_to(house, AGENT);
            let [news, lights] = reboot_agent(house, Duration::from_secs(seconds));
            println!(
                "  {timing}, off for {seconds}s: news is back after {news:.0?}, lights after {lights:.0?}"
            );
        }
    }
    house.start_registry();
}

fn reboot_agent(house: &mut House, outage: Duration) -> [Duration; 2] {
    let (laptop, agent, cut) = (&house.laptop, &mut house.machines[AGENT], Instant::now());
    agent.power_off(Unsynced::Kept);
    scope(|scope| {
        let clients = [NEWS, LIGHTS].map(|url| {
            scope.spawn(move || {
                poll(url, || laptop.get(url));
                cut.elapsed()
            })
        });
        sleep(outage.saturating_sub(cut.elapsed()));
        agent.power_on();
        clients.map(|client| client.join().unwrap())
    })
}

/// Restarts every Sampan in turn, and therefore the holder of the pool address, under ten requests a second.
pub(super) fn pool_restart(house: &mut House) {
    let (laptop, machines) = (&house.laptop, &house.machines);
    for machine in machines {
        let handovers = || {
            std::fs::read_to_string(machine.log())
                .unwrap()
                .matches("handed the address over")
                .count()
        };
        let before = handovers();
        let responses = scope(|scope| {
            let restart = scope.spawn(|| {
                machine.stop_service();
                machine.start_service();
                poll("the machine serves again", || {
                    laptop.get_at(&machine.address(), LIGHTS)
                });
                poll("`sampan status` passes", || {
                    machine.try_shell("sampan status")
                });
            });
            let mut requests = Vec::new();
            while !restart.is_finished() {
                requests.push(scope.spawn(|| laptop.get(LIGHTS)));
                sleep(REQUEST_INTERVAL);
            }
            Vec::from_iter(requests.into_iter().map(|request| request.join().unwrap()))
        });
        let failures = Vec::from_iter(responses.iter().filter_map(|one| one.as_ref().err()));
        println!(
            "  {} handed over {} addresses; {} of {} requests failed: {failures:?}",
            machine.name,
            handovers() - before,
            failures.len(),
            responses.len()
        );
        assert!(failures.len() <= MAX_IN_FLIGHT * (handovers() - before));
    }
}
