//! Events in which time passes, or clocks are wrong. The house's own clock has the right date.

use std::thread::sleep;
use std::time::Duration;

use k8s_openapi::jiff::{SignedDuration, Timestamp};
use rand::seq::SliceRandom as _;
use sampan_pki::CertificateInfo;
use serde_json::Value;

use super::checks::{self, containing, poll};
use super::events::{MACHINES, pick, power_off_all, power_on_all};
use super::setup::{AGENT, House};
use crate::support::clock::days;
use crate::support::power::{PoweredMachine, Unsynced};

/// How long Sampan runs before NTP corrects the clock.
const NTP_DELAY: Duration = Duration::from_secs(10);
/// A CA must be a problem at least this long before it expires.
const MIN_NOTICE: SignedDuration = days(25);
/// The claims of the database, the shed and the Compose project, and that project's bind mount.
const BACKED_UP_VOLUMES: usize = 4;

/// Gives every machine the right date.
pub(super) fn correct_clocks(house: &House) {
    for machine in house.nodes() {
        machine.set_clock(house.clock.offset());
    }
}

fn advance(house: &House, period: SignedDuration) {
    house.clock.set_offset(house.clock.offset() + period);
    correct_clocks(house);
    println!("  it is {:.0}", house.clock.now());
}

/// What was due in the meantime must happen without a command.
pub(super) fn month(house: &mut House) {
    advance(house, days(30));
    schedules_catch_up(house);
}

fn schedules_catch_up(house: &House) {
    let yesterday = house.clock.now() - days(1);
    let is_recent = |time: &Value| {
        time.as_str()
            .is_some_and(|time| time.parse::<Timestamp>().unwrap() > yesterday)
    };
    poll("the CronJob runs", || {
        let job = house.read_api("/apis/batch/v1/namespaces/chores/cronjobs/nightly")?;
        let has_run = is_recent(&job["status"]["lastSuccessfulTime"]);
        has_run.then_some(()).ok_or(job["status"].to_string())
    });
    poll("the volumes are backed up", || {
        let volumes = house.read_api("/api/v1/persistentvolumes")?;
        let statuses = Vec::from_iter(volumes["items"].as_array().unwrap().iter().filter_map(
            |volume| {
                let status =
                    volume["metadata"]["annotations"]["sampan.io/backup-status"].as_str()?;
                serde_json::from_str::<Value>(status).ok()
            },
        ));
        let recent = statuses
            .iter()
            .filter(|status| is_recent(&status["lastSuccess"]));
        let is_complete = recent.count() == BACKED_UP_VOLUMES;
        is_complete
            .then_some(())
            .ok_or(Value::from(statuses).to_string())
    });
}

fn wait_until_started(machine: &PoweredMachine) {
    poll("Sampan starts its runtime", || {
        machine.try_shell("grep -qsx containerd /proc/[0-9]*/comm")
    });
}

/// A blackout hits boards without a real-time clock. NTP then reaches one after the other.
pub(super) fn boot_in_1970(house: &mut House) {
    power_off_all(house, Unsynced::Lost);
    for machine in &mut house.machines {
        machine.set_clock(Timestamp::UNIX_EPOCH.duration_since(Timestamp::now()));
        machine.power_on();
        assert_eq!(machine.shell("date -u +%Y"), "1970\n");
    }
    house.machines.iter().for_each(wait_until_started);
    sleep(NTP_DELAY);

    let mut order = Vec::from_iter(&house.machines);
    order.shuffle(&mut house.random);
    for machine in order {
        machine.set_clock(house.clock.offset());
        sleep(Duration::from_secs(1));
    }
}

/// One machine boots with a date that looks plausible, while the others serve.
pub(super) fn boot_last_year(house: &mut House) {
    let index = pick(house, MACHINES);
    let machine = &mut house.machines[index];
    machine.power_off(Unsynced::Lost);
    machine.set_clock(house.clock.offset() - days(365));
    machine.power_on();
    wait_until_started(machine);
    sleep(NTP_DELAY);
    correct_clocks(house);
}

/// The shed, whose join token is long gone, and one server miss the renewal of their certificates.
pub(super) fn off_400_days(house: &mut House) {
    let server = pick(house, 1..AGENT);
    house.machines[server].power_off(Unsynced::Kept);
    house.shed.power_off(Unsynced::Kept);
    // In steps, so that the others get to renew theirs in the last quarter.
    for _ in 0..5 {
        advance(house, days(80));
        sleep(Duration::from_secs(3));
        checks::answers(house, "lights.home.test", "lights");
    }
    power_on_all(house);
}

pub(super) fn all_off_400_days(house: &mut House) {
    all_off_for(house, days(400));
}

fn all_off_for(house: &mut House, period: SignedDuration) {
    house.shed.power_off(Unsynced::Kept);
    power_off_all(house, Unsynced::Kept);
    advance(house, period);
    power_on_all(house);
    schedules_catch_up(house);
}

/// `sampan status` announces the end of each CA with a command. The owner runs it, and the house outlives the old CAs.
pub(super) fn year_ten(house: &mut House) {
    let server = &house.machines[0];
    let expiry = |command: &str| {
        let certificate = CertificateInfo::from_pem(&server.shell(command)).unwrap();
        Timestamp::try_from(certificate.not_after).unwrap()
    };
    let cluster_ca = expiry(&format!("cat {}/server/tls/server-ca.crt", server.data_dir));
    let home_ca = expiry("sampan certificate home-ca");
    let mut rotations = [
        (cluster_ca, "sampan certificate rotate-ca", "--grace=5s"),
        (home_ca, "sampan certificate rotate-home-ca", "--yes"),
    ];
    rotations.sort();

    for (end, command, options) in rotations {
        let wait = end.duration_since(house.clock.now()) - MIN_NOTICE;
        // No running machine skips years: its certificates would expire in the middle of its work.
        if wait > days(1) {
            all_off_for(house, wait);
        }
        let server = &house.machines[0];
        poll(&format!("`sampan status` asks for `{command}`"), || {
            containing(command, server.try_shell("sampan status")?)
        });
        server.shell(&format!("{command} {options}"));
        house.trust_home_ca();
    }
    month(house);
}
