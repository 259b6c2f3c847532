//! An owner's cluster with every feature on at once, on machines that really lose power. The test draws [events](events::TABLE), and
//! after each it [checks] what the owner sees.
//!
//! | variable | meaning |
//! |---|---|
//! | `SAMPAN_TEST_SEED` | chooses the events and the machines that they hit |
//! | `SAMPAN_TEST_EVENTS` | names of events, separated by commas, to run instead of drawn ones |
//! | `SAMPAN_TEST_EXECUTABLE` | another executable to install, such as a release |

mod checks;
mod events;
mod failover;
mod laptop;
mod messages;
mod notes;
mod setup;
mod shed;
mod traffic;

use std::time::Instant;

use k8s_openapi::jiff::Timestamp;
use rand::SeedableRng as _;
use rand::rngs::StdRng;
use rand::seq::SliceRandom as _;

use crate::support::site::Site;
use crate::support::{long, netns};
use events::{Event, TABLE};
use setup::House;

const SHORT_SEED: u64 = 5;
/// The short form runs these unless it is given a seed, so that a new row in the table does not change it.
const SHORT_EVENTS: [&str; 3] = ["blackout", "offline-boot", "volume-move"];
/// The owner must get no message about these.
const HARMLESS_EVENTS: [&str; 3] = ["restart", "upgrade", "backup"];
const LONG_EVENTS: usize = 100;

/// Draws as from a deck of cards, so that a long run has every event.
fn draw(random: &mut StdRng) -> Vec<&'static Event> {
    let mut deck = Vec::from_iter(TABLE.iter().filter(|event| long() || event.is_quick));
    let rounds = std::iter::repeat_with(|| {
        deck.shuffle(random);
        deck.clone()
    });
    let count = if long() {
        LONG_EVENTS
    } else {
        SHORT_EVENTS.len()
    };
    rounds.flatten().take(count).collect()
}

fn named(name: &str) -> &'static Event {
    let found = TABLE.iter().find(|event| event.name == name);
    found.unwrap_or_else(|| panic!("no event {name:?}; the events are {}", names(TABLE)))
}

fn names<'a>(events: impl IntoIterator<Item = &'a Event>) -> String {
    Vec::from_iter(events.into_iter().map(|event| event.name)).join(",")
}

#[test]
fn the_apps_and_their_data_survive_what_happens_in_a_house() {
    let seed = match std::env::var("SAMPAN_TEST_SEED") {
        Ok(text) => text.parse().expect("SAMPAN_TEST_SEED is not a number"),
        Err(_) if long() => rand::random(),
        Err(_) => SHORT_SEED,
    };
    let events = match std::env::var("SAMPAN_TEST_EVENTS") {
        Ok(list) => list.split(',').map(named).collect(),
        Err(_) if !long() && seed == SHORT_SEED => SHORT_EVENTS.map(named).into(),
        Err(_) => draw(&mut StdRng::seed_from_u64(seed)),
    };
    println!(
        "SAMPAN_TEST_SEED={seed} SAMPAN_TEST_EVENTS={}",
        names(events.iter().copied())
    );

    let started = Instant::now();
    let (switch, _) = netns::lan(0);
    let site = Site::new(&switch, 1);
    let mut house = House::build(&switch, &site, StdRng::seed_from_u64(seed));
    checks::all(&house);
    // The events happen to a house that was not installed seconds ago.
    for machine in &house.machines {
        machine.shell("sync -f /var/lib");
    }

    let mut harmless = Vec::new();
    for (number, event) in (1..).zip(events) {
        println!("{:.0?}: event {number}, {}", started.elapsed(), event.name);
        let began = Timestamp::now();
        (event.run)(&mut house);
        checks::all(&house);
        if HARMLESS_EVENTS.contains(&event.name) {
            harmless.push((event.name, began..Timestamp::now()));
        }
        messages::none_began_in(&house, &harmless);
    }
    println!("{:.0?}: done", started.elapsed());
}
