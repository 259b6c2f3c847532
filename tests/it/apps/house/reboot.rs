//! `sampan node reboot` and its window. A machine's `reboot` only leaves a file, upon which the test cycles its power.

use std::thread::{scope, sleep};
use std::time::{Duration, Instant};

use super::checks::{self, containing, poll};
use super::messages;
use super::setup::{AGENT, House, IMAGE, KUBECTL};
use crate::support::power::Unsynced;

const SHOP: &str = "shop.home.test";
const MAX_GAP: Duration = Duration::from_secs(10);
const REQUEST_INTERVAL: Duration = Duration::from_millis(300);
const BOOT_TIME: Duration = Duration::from_secs(20);
const REQUEST_FILE: &str = "/run/reboot-requested";
const PLAN: &str = "/apis/nodes.sampan.io/v1/rebootplans/cluster";

/// Fails unless the stand-in is what the service finds, now and after a boot.
fn install_stand_in(house: &House) {
    for machine in house.nodes() {
        machine.shell(&format!(
            r#"for file in /usr/local/{{bin,sbin}}/reboot; do printf '#!/bin/sh\ntouch {REQUEST_FILE}\n' >$file; chmod +x $file; done
            sync -f /usr/local
            service=$(tr '\0' '\n' </proc/$(</run/sampan.pid)/environ | sed -n 's/^PATH=//p')
            for path in "$PATH" "$service"; do grep -q {REQUEST_FILE} "$(PATH=$path:/usr/local/sbin; command -v reboot)"; done"#
        ));
    }
}

fn on_server(house: &House, line: &str) -> String {
    poll(line, || house.machines[0].try_shell(line))
}

fn status_shows(house: &House, text: &str) {
    poll(&format!("`sampan status` shows {text:?}"), || {
        containing(text, house.machines[0].try_shell("sampan status")?)
    });
}

fn cordoned(house: &House) -> String {
    on_server(
        house,
        &format!("{KUBECTL} get nodes --field-selector=spec.unschedulable=true -o name"),
    )
}

fn requests(house: &House) -> Vec<usize> {
    let all = house.nodes().enumerate();
    all.filter(|(_, machine)| machine.is_on() && machine.path(REQUEST_FILE).exists())
        .map(|(index, _)| index)
        .collect()
}

/// Shuts down the one machine that asks for it next.
fn shut_down_next(house: &mut House) -> usize {
    let index = poll("a machine runs `reboot`", || match requests(house)[..] {
        [] => Err(house.read_api(PLAN)?.to_string()),
        [index] => Ok(index),
        _ => panic!("two machines reboot at once"),
    });
    let machine = &mut house.machines[index];
    println!("  {} shuts down", machine.name);
    machine.stop_service();
    machine.power_off(Unsynced::Kept);
    index
}

fn reboot_next(house: &mut House) -> usize {
    let index = shut_down_next(house);
    sleep(BOOT_TIME);
    assert!(requests(house).is_empty(), "two machines reboot at once");
    house.machines[index].power_on();
    index
}

/// Returns the run's log.
fn wait_for_end(house: &House) -> String {
    let log = poll("the run ends", || {
        let run = house.read_api(PLAN)?["run"].take();
        let has_ended = run["queue"][0].is_null();
        has_ended
            .then(|| run["log"].to_string())
            .ok_or(run.to_string())
    });
    println!("  {log}");
    assert!(requests(house).is_empty(), "another machine reboots");
    log
}

/// The longest time without a response from the shop while `work` runs.
fn longest_gap(house: &mut House, work: impl FnOnce(&mut House)) -> Duration {
    let laptop = house.laptop.clone();
    scope(|scope| {
        let (running, ended) = std::sync::mpsc::channel::<()>();
        let client = scope.spawn(move || {
            let mut answered_at = Instant::now();
            let mut longest = Duration::ZERO;
            while ended.recv_timeout(REQUEST_INTERVAL)
                == Err(std::sync::mpsc::RecvTimeoutError::Timeout)
            {
                let response = laptop.get(SHOP);
                longest = longest.max(answered_at.elapsed());
                match response {
                    Ok(_) => answered_at = Instant::now(),
                    Err(error) => {
                        println!("  after {:.1?}: {}", answered_at.elapsed(), error.trim())
                    }
                }
            }
            longest
        });
        work(house);
        drop(running);
        client.join().unwrap()
    })
}

/// One command reboots the three servers, and dies with its own.
pub(super) fn servers(house: &mut House) {
    install_stand_in(house);
    let apps = include_str!("reboot.yaml").replace("$IMAGE", IMAGE);
    let file = house.nas.path().join("reboot.yaml");
    std::fs::write(&file, apps).unwrap();
    let kubectl = format!("{KUBECTL} -n shop");
    on_server(
        house,
        &format!("{kubectl} apply --validate=false -f {}", file.display()),
    );
    on_server(
        house,
        &format!(
            "{kubectl} rollout status deployment/shop --timeout=20s; {kubectl} logs scratch | grep -x 1"
        ),
    );
    checks::answers(house, SHOP, "shop");
    // The owner's cordon stays, and the right to write a Node reboots nothing.
    on_server(
        house,
        &format!(
            "{kubectl} cordon s3; {kubectl} annotate --overwrite node a1 sampan.io/reboot=1/Rebooting"
        ),
    );

    let gap = longest_gap(house, |house| {
        house.machines[0].shell("setsid sampan node reboot s1 s2 s3 >/var/log/reboot 2>&1 &");
        let order = [(); 3].map(|()| reboot_next(house));
        assert!(matches!(order, [1, 2, 0] | [2, 1, 0]), "{order:?}");
        containing("s1: done", wait_for_end(house)).unwrap();
    });
    print!("{}", on_server(house, "cat /var/log/reboot"));
    println!("  the longest gap was {gap:.1?}");
    assert_eq!(cordoned(house), "node/s3\n");
    on_server(house, &format!("{kubectl} logs scratch | grep -x 2"));
    on_server(
        house,
        &format!("{kubectl} uncordon s3; {kubectl} delete namespace shop --ignore-not-found"),
    );
    assert!(gap <= MAX_GAP);
}

/// The window reboots the agent but not the shed, once the clock is synchronised. Then the agent does not return from a reboot.
pub(super) fn window(house: &mut House) {
    install_stand_in(house);
    for machine in [&house.machines[AGENT], &house.shed] {
        machine.shell("touch /run/reboot-required");
    }
    status_shows(house, "reboot: pending on a1");
    let open_now = "sampan node reboot-window $(date '+%a %R' | tr A-Z a-z)";
    on_server(house, open_now);
    status_shows(house, "clock is not synchronised");
    for machine in &house.machines {
        machine.shell("touch /run/clock-synchronised");
    }
    on_server(house, open_now);
    assert_eq!(reboot_next(house), AGENT);
    house.machines[AGENT].shell("touch /run/reboot-required");
    let log = wait_for_end(house);
    assert!(log.contains("s2: needs no reboot") && !log.contains("shed"));

    // A second run of the window would refuse this.
    house.machines[0]
        .shell("(sampan node reboot --all --timeout=60s || echo failed) >/var/log/reboot 2>&1 &");
    assert_eq!(shut_down_next(house), AGENT);
    wait_for_end(house);
    let output = on_server(house, "grep -B99 -x failed /var/log/reboot");
    print!("{output}");
    containing("stopped at a1: after 60 s, it has not returned", output).unwrap();
    assert_eq!(cordoned(house), "");
    status_shows(house, "off until it is set again");
    house.machines[AGENT].power_on();
    messages::wait_for(house, "node/a1/check/reboot", "firing");

    // Another draw of this event needs a window that has not run this week.
    on_server(house, "sampan node reboot-window --off");
    for machine in house.nodes() {
        machine.shell("rm -f /run/reboot-required /run/clock-synchronised");
    }
}

/// A backup holds a run, which a disruption budget has held up. After a restore it does not go on.
pub(super) fn restored_order(house: &mut House) {
    install_stand_in(house);
    on_server(
        house,
        &format!("{KUBECTL} create pdb lights --selector=app=lights --min-available=1"),
    );
    house.machines[0].shell("sampan node reboot a1 >/var/log/reboot 2>&1 &");
    status_shows(house, "the disruption budget default/lights");
    assert_eq!(cordoned(house), "node/a1\n");

    super::events::restore(house);
    on_server(house, &format!("{KUBECTL} delete pdb lights"));
    containing("the cluster was restored", wait_for_end(house)).unwrap();
    assert_eq!(cordoned(house), "");
}
