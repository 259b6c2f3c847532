//! What the owner must see. Apps may take a while to come back, but a lost commit, a second writer or an open guard fails at once.

use std::collections::BTreeSet;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use super::laptop::GUARDED;
use super::setup::{AGENT, House, release_data};
use crate::support::power::PoweredMachine;
use crate::support::{PATIENCE, within};

const POLL_INTERVAL: Duration = Duration::from_millis(700);
/// Longer waits are printed, to show where a run spends its time.
const NOTABLE_WAIT: Duration = Duration::from_secs(5);
/// The timeout of a wait that failed the last time, so that a lasting fault does not stall a run that keeps going.
const RETRY_TIMEOUT: Duration = Duration::from_secs(10);
const PODS: &str = "/api/v1/namespaces/default/pods";
const APPS: usize = 4;
pub(super) const DATABASE: &str = "db.home.test";

/// Repeats `check` until it passes, at a pace that leaves the CPU to five machines.
pub(super) fn poll<T>(what: &str, mut check: impl FnMut() -> Result<T, String>) -> T {
    static UNFINISHED: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());
    let is_new = UNFINISHED.lock().unwrap().insert(what.to_owned());
    let timeout = if is_new { PATIENCE } else { RETRY_TIMEOUT };

    let started = Instant::now();
    let value = within(timeout, what, || {
        check().inspect_err(|_| std::thread::sleep(POLL_INTERVAL))
    });
    UNFINISHED.lock().unwrap().remove(what);
    if started.elapsed() > NOTABLE_WAIT {
        println!("  {what}: after {:.0?}", started.elapsed());
    }
    value
}

pub(super) fn containing(expected: &str, text: String) -> Result<(), String> {
    text.contains(expected).then_some(()).ok_or(text)
}

/// The checks for a house whose machines are all on.
pub(super) const ALL: &[fn(&House)] = &[
    api_matches_machines,
    apps_answer,
    policy_holds,
    database_is_intact,
    release_is_intact,
    route_is_guarded,
    super::notes::check,
    super::shed::check,
    super::records::check,
    dashboard_lists_the_apps,
    cluster_is_healthy,
    why_agrees,
];

pub(super) fn all(house: &House) {
    ALL.iter().for_each(|check| check(house));
}

/// Each app has one ready Pod, whose status names a container that really runs on its node.
fn api_matches_machines(house: &House) {
    poll("the API shows the containers that run", || {
        let list = house.read_api(PODS)?;
        let pods = list["items"].as_array().unwrap();
        for pod in pods {
            let (node, status) = (
                &pod["spec"]["nodeName"],
                &pod["status"]["containerStatuses"][0],
            );
            let id = status["containerID"]
                .as_str()
                .and_then(|id| id.rsplit('/').next());
            let machine = house.machines.iter().find(|one| *node == one.name);
            let runs = machine.zip(id).is_some_and(|(machine, id)| {
                machine
                    .try_shell(&format!("grep -qs {id} /proc/[0-9]*/cgroup"))
                    .is_ok()
            });
            if !runs || status["ready"] != true || !pod["metadata"]["deletionTimestamp"].is_null() {
                return Err(format!(
                    "{} on {node}: {}",
                    pod["metadata"]["name"], pod["status"]
                ));
            }
        }
        (pods.len() == APPS)
            .then_some(())
            .ok_or(format!("{} Pods", pods.len()))
    });
}

fn release_is_intact(house: &House) {
    let secret = poll("the release is served", || {
        house.read_api("/api/v1/namespaces/default/secrets/release")
    });
    assert!(secret["data"]["release"] == release_data());
}

fn cluster_is_healthy(house: &House) {
    poll("all servers vote", || {
        containing(
            "3 of 3 voters up",
            house.machines[0].try_shell("sampan member list")?,
        )
    });
    // In turn, because a list of problems has a time limit, and these machines share their CPUs.
    for machine in house.nodes() {
        status_is_clean(machine);
    }
}

fn status_is_clean(machine: &PoweredMachine) {
    let what = format!("`sampan status` is clean on {}", machine.name);
    poll(&what, || {
        let report = machine.try_shell("sampan status 2>&1")?;
        // A server that gave up on the list of problems does not know that there are none.
        let complaints = [
            "see the problems",
            "warning:",
            "problem:",
            "FAILED",
            "no result within",
        ];
        let is_clean = !complaints.iter().any(|words| report.contains(words));
        is_clean.then_some(()).ok_or(report)
    });
}

/// The login from the day of the installation still works.
fn dashboard_lists_the_apps(house: &House) {
    poll("the dashboard lists the apps", || {
        containing("camera", house.laptop.read_dashboard("api/apps")?)
    });
}

/// The apps answer, so `sampan why` must find nothing wrong with them.
fn why_agrees(house: &House) {
    poll("`sampan why` calls the apps healthy", || {
        house.machines[0].try_shell("for app in news lights db; do sampan why service/$app; done; sampan why service/web -n notes")
    });
}

/// While the agent is off, the app that is pinned to it is down, and `sampan why` must name the machine.
pub(super) fn why_blames_the_agent(house: &House) {
    poll("`sampan why` names the dead machine", || {
        let report = house.machines[0].try_shell("! sampan why service/lights")?;
        containing(&house.machines[AGENT].name, report)
    });
}

pub(super) fn answers(house: &House, url: &str, app: &str) {
    poll(&format!("{url} answers"), || {
        containing(app, house.laptop.get(url)?)
    });
}

pub(super) fn apps_answer(house: &House) {
    answers(house, "news.gateway.test", "news");
    for app in ["lights", "db"] {
        let host = format!("{app}.home.test");
        answers(house, &host, app);
        // The pool address may move to any machine.
        for machine in &house.machines {
            poll(&format!("{} serves {host}", machine.name), || {
                containing(app, house.laptop.get_at(&machine.address(), &host)?)
            });
        }
    }
}

/// Only the database may use port 81 of the lights.
fn policy_holds(house: &House) {
    answers(house, "db.home.test/cgi-bin/fetch?lights:81", "lights");
    answers(house, "news.gateway.test/cgi-bin/fetch?lights:80", "lights");
    let url = "news.gateway.test/cgi-bin/fetch?lights:81";
    let response = poll(url, || house.laptop.get(url));
    assert_eq!(
        response, "unreachable\n",
        "the NetworkPolicy is not enforced"
    );
}

pub(super) fn route_is_guarded(house: &House) {
    poll("the guarded route is refused", || {
        let refusal = house
            .laptop
            .get(GUARDED)
            .expect_err("the guarded route is open");
        containing("error: 403", refusal)
    });
    let breaches = house.traffic.record().breaches;
    assert_eq!(breaches, 0, "the guarded route was open for a while");
}

pub(super) fn database_is_intact(house: &House) {
    let acknowledged = next_commit(house);
    let stored = stored_commits(house, DATABASE);
    let lost = Vec::from_iter(acknowledged.difference(&stored));
    assert!(lost.is_empty(), "acknowledged commits are lost: {lost:?}");

    let machine = &house.machines[database_machine(house)].name;
    let signatures = read_database(house, DATABASE, "writers");
    // A power cut may tear a line.
    let is_uuid = |line: &&str| line.len() == 36;
    let writers = Vec::from_iter(signatures.lines().filter(is_uuid));
    assert!(!writers.is_empty(), "the volume has no signatures");
    let distinct = BTreeSet::from_iter(&writers).len();
    assert_eq!(
        distinct,
        writers.len(),
        "the volume had two writers at once: {writers:?}"
    );
    println!(
        "  the database on {machine} has all {} commits",
        acknowledged.len()
    );
}

/// Waits until the database acknowledges another commit, and returns all that it has acknowledged.
pub(super) fn next_commit(house: &House) -> BTreeSet<u64> {
    let before = house.traffic.record().commits.len();
    poll("the database commits", || {
        let commits = house.traffic.record().commits.clone();
        (commits.len() > before)
            .then_some(commits)
            .ok_or(format!("still {before} commits"))
    })
}

pub(super) fn stored_commits(house: &House, host: &str) -> BTreeSet<u64> {
    let text = read_database(house, host, "commits");
    text.lines().map(|line| line.parse().unwrap()).collect()
}

fn read_database(house: &House, host: &str, script: &str) -> String {
    poll(&format!("{host} lists its {script}"), || {
        let text = house.laptop.get(&format!("{host}/cgi-bin/{script}"))?;
        text.strip_suffix("end\n").map(str::to_owned).ok_or(text)
    })
}

/// The index of the one machine that runs the database, whatever the API says.
pub(super) fn database_machine(house: &House) -> usize {
    poll("a machine runs the database", || {
        let runs = |index: &usize| {
            let machine = &house.machines[*index];
            machine.is_on()
                && machine
                    .try_shell("grep -qsx database /proc/[0-9]*/comm")
                    .is_ok()
        };
        let mut found = Vec::from_iter((0..house.machines.len()).filter(runs));
        assert!(found.len() < 2, "the database runs on machines {found:?}");
        found.pop().ok_or("none does".into())
    })
}
