//! A remote site behind NAT, with one node and one app, and the events on its uplink.

use std::time::{Duration, Instant};

use rand::RngExt as _;

use super::checks::{containing, poll};
use super::setup::{House, KUBECTL};
use crate::support::power::Unsynced;

/// Requests `HOST/PATH` from the ingress at the site.
pub(super) fn get(house: &House, url: &str) -> Result<String, String> {
    let address = house.shed.address();
    house
        .shed
        .try_shell(&format!("curl -fsS -m 5 --connect-to ::{address}: '{url}'"))
}

/// The app calls itself by the name of its Service.
fn serves(house: &House) -> Result<(), String> {
    containing(
        "camera",
        get(house, "camera.shed.test/cgi-bin/fetch?camera")?,
    )
}

/// The app answers at its site, and can be reached from home through the node's tunnel.
pub(super) fn check(house: &House) {
    poll("the shed serves its app", || serves(house));
    poll("`kubectl exec` reaches the shed", || {
        house.machines[0].try_shell(&format!("{KUBECTL} -n shed exec deployment/camera -- true"))
    });
}

fn serves_throughout(house: &House, period: Duration) {
    let started = Instant::now();
    while started.elapsed() < period {
        serves(house).unwrap();
        std::thread::sleep(Duration::from_millis(500));
    }
}

/// Each outage is long enough for the node to be declared dead, and each return too short to undo all of that.
pub(super) fn uplink_flaps(house: &mut House) {
    for _ in 0..3 {
        let outage = Duration::from_secs(house.random.random_range(15..70));
        let connected = Duration::from_millis(house.random.random_range(500..5000));
        println!("  down for {outage:?}, up for {connected:?}");
        house.site.uplink.set_connected(false);
        serves_throughout(house, outage);
        house.site.uplink.set_connected(true);
        serves_throughout(house, connected);
    }
}

/// The agent starts again over a poor mobile link.
pub(super) fn slow_uplink(house: &mut House) {
    let uplink = &house.site.uplink;
    let before = uplink.bytes();
    uplink.set_rate(Some(384_000));
    uplink.set_delay(Duration::from_millis(110));
    uplink.set_loss(3);

    house.shed.stop_service();
    house.shed.start_service();
    check(house);
    let received = uplink.bytes().received - before.received;
    println!("  the shed received {received} bytes");

    repair_uplink(house);
}

pub(super) fn repair_uplink(house: &House) {
    let uplink = &house.site.uplink;
    uplink.set_connected(true);
    uplink.set_rate(None);
    uplink.set_delay(Duration::ZERO);
    uplink.set_loss(0);
}

pub(super) fn boots_without_uplink(house: &mut House) {
    house.site.uplink.set_connected(false);
    // Long enough for the offline cache to be written.
    serves_throughout(house, Duration::from_secs(10));

    house.shed.power_off(Unsynced::Kept);
    house.shed.power_on();
    poll("the shed serves its app without an uplink", || {
        serves(house)
    });
    house.site.uplink.set_connected(true);
}
