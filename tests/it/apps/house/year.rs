//! The plan `year`: 13 months and over 60 other events, and what the nodes use at its start and its end.

use super::events::TABLE;
use super::setup::House;
use crate::support::power::PoweredMachine;

/// A line for each month, and one for the years after. Only quick events repeat.
const PLAN: &str = "
    month backup new-image upgrade restart
    month measure boot-in-1970 volume-move new-image restart
    month new-disk new-image ca-rotation restart
    month boot-last-year volume-restore new-image power-cut
    month offline-boot slow-uplink restart new-image undo compose-undo helm-undo shared-undo
    month restore new-image new-address app-remove restart
    month dead-agent shed-boots-offline volume-move restart
    month new-router restart no-registry new-image
    month lost-quorum restart pulled-cable new-image
    month database-boots-alone pool-restart new-image restart
    month rolling-reboot reboot-window restored-reboot late-boot uplink-flaps new-image restart
    month dead-machine blackout boot-last-year new-image restart
    month measure off-400-days all-off-400-days restart
    year-ten backup new-image restart cuts-without-registry long-reboots restart volume-move";
const MAX_GROWTH_PERCENT: u64 = 15;

pub(super) fn plan() -> Vec<&'static str> {
    let names = Vec::from_iter(PLAN.split_whitespace());
    for event in TABLE {
        assert!(names.contains(&event.name), "the year lacks {}", event.name);
    }
    names
}

/// What a node uses, in KiB.
#[derive(Clone, Copy)]
pub(super) struct Usage {
    /// The data directory without the apps' volumes.
    disk: u64,
    /// Sampan's private memory.
    memory: u64,
}

impl Usage {
    fn of(machine: &PoweredMachine) -> Self {
        // Sampan leaves this to the owner.
        print!(
            "{}",
            machine.shell("sampan replaced --remove --yes 2>&1 || true")
        );
        // `du` fails if a file vanishes meanwhile, and still prints the sums.
        let sizes = machine.shell(&format!(
            "cd {}; du -xk --max-depth=2 --threshold=500K --exclude=./storage || true",
            machine.data_dir
        ));
        let memory =
            machine.shell("awk '/^RssAnon/ { print $2 }' /proc/$(cat /run/sampan.pid)/status");
        let first_number = |line: &str| line.split_whitespace().next().unwrap().parse().unwrap();
        let usage = Self {
            disk: first_number(sizes.lines().last().unwrap()),
            memory: first_number(&memory),
        };
        println!(
            "  {}: {} KiB on disk, {} KiB of private memory",
            machine.name, usage.disk, usage.memory
        );
        println!(
            "    {}",
            sizes.trim().replace('\t', " ").replace('\n', ", ")
        );
        usage
    }
}

/// Prints each node's usage. The sums are compared with the first measurement, because apps and the leadership move.
pub(super) fn measure(house: &mut House) {
    let nodes = Vec::from_iter(house.nodes().map(Usage::of));
    let now = Usage {
        disk: nodes.iter().map(|node| node.disk).sum(),
        memory: nodes.iter().map(|node| node.memory).sum(),
    };
    let first = *house.first_usage.get_or_insert(now);
    for (what, before, after) in [
        ("disk use", first.disk, now.disk),
        ("memory", first.memory, now.memory),
    ] {
        let limit = before * (100 + MAX_GROWTH_PERCENT) / 100;
        assert!(
            after <= limit,
            "{what} has grown from {before} to {after} KiB"
        );
    }
}
