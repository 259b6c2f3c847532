//! An owner's cluster with every feature on at once, on machines that really lose power. The test draws [events](events::TABLE), and
//! after each it [checks] what the owner sees.
//!
//! | variable | meaning |
//! |---|---|
//! | `SAMPAN_TEST_SEED` | chooses the events and the machines that they hit |
//! | `SAMPAN_TEST_EVENTS` | names of events, separated by commas, to run instead of drawn ones. `year` is [a plan](year), and `-` reads names from standard input |
//! | `SAMPAN_TEST_EXECUTABLE` | another executable to install, such as a release. Each `upgrade` reads it again |

mod calendar;
mod checks;
mod events;
mod failover;
mod laptop;
mod messages;
mod moving;
mod notes;
mod reboot;
mod records;
mod setup;
mod shed;
mod traffic;
mod undo;
mod year;

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Instant;

use rand::SeedableRng as _;
use rand::rngs::StdRng;
use rand::seq::SliceRandom as _;

use crate::support::site::Site;
use crate::support::{in_time, long, netns, seed_or};
use events::{Event, MEASURE, TABLE};
use setup::House;

const SHORT_SEED: u64 = 5;
/// The short form runs these unless it is given a seed, so that a new row in the table does not change it.
const SHORT_EVENTS: [&str; 4] = ["boot-in-1970", "offline-boot", "month", "volume-move"];
/// The owner must get no message about these.
const HARMLESS_EVENTS: [&str; 5] = ["restart", "upgrade", "backup", "new-image", "month"];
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
    let found = TABLE
        .iter()
        .chain([&MEASURE])
        .find(|event| event.name == name);
    found.unwrap_or_else(|| panic!("no event {name:?}; the events are {}", names(TABLE)))
}

fn names<'a>(events: impl IntoIterator<Item = &'a Event>) -> String {
    Vec::from_iter(events.into_iter().map(|event| event.name)).join(",")
}

/// The events that a word of `SAMPAN_TEST_EVENTS` stands for.
fn expand(word: &str) -> Box<dyn Iterator<Item = &'static Event>> {
    match word {
        "year" => Box::new(year::plan().into_iter().map(named)),
        "-" => Box::new(std::io::stdin().lines().map(|line| named(&line.unwrap()))),
        name => Box::new(std::iter::once(named(name))),
    }
}

/// The steps that have failed. A run by hand goes on after them, because its house took long to age.
struct Faults {
    keeps_going: bool,
    steps: Vec<String>,
}

impl Faults {
    /// Runs a step, and returns whether it passed.
    fn attempt(&mut self, name: &str, step: impl FnOnce()) -> bool {
        let has_passed = catch_unwind(AssertUnwindSafe(step)).is_ok();
        if !has_passed {
            assert!(self.keeps_going, "{name} failed");
            println!("FAULT in {name}");
            self.steps.push(name.to_owned());
        }
        has_passed
    }

    fn check(&mut self, house: &House, after: &str) {
        for check in checks::ALL {
            self.attempt(&format!("a check after {after}"), || check(house));
        }
    }
}

#[test]
fn the_apps_and_their_data_survive_what_happens_in_a_house() {
    let seed = seed_or(SHORT_SEED);
    let chosen = std::env::var("SAMPAN_TEST_EVENTS");
    let mut faults = Faults {
        keeps_going: chosen.is_ok(),
        steps: Vec::new(),
    };
    let list = match chosen {
        Ok(list) => list,
        Err(_) if !long() && seed == SHORT_SEED => SHORT_EVENTS.join(","),
        Err(_) => names(draw(&mut StdRng::seed_from_u64(seed))),
    };
    println!("SAMPAN_TEST_SEED={seed} SAMPAN_TEST_EVENTS={list}");
    let events = Vec::from_iter(list.split(',').map(expand));

    let started = Instant::now();
    let (switch, _) = netns::lan(0);
    let site = Site::new(&switch, 1);
    let mut house = House::build(&switch, &site, StdRng::seed_from_u64(seed));
    faults.check(&house, "the installation");
    // The events happen to a house that was not installed seconds ago.
    for machine in house.nodes() {
        machine.shell(&format!("sync -f /var/lib {}", machine.data_dir));
    }

    let mut inbox = messages::Inbox::default();
    for (number, event) in (1..).zip(in_time(events.into_iter().flatten())) {
        let step = format!("event {number}, {}", event.name);
        let began = house.clock.now();
        println!("{:.0?}, {began:.0}: {step}", started.elapsed());
        if !faults.attempt(&step, || (event.run)(&mut house)) {
            faults.attempt("the recovery", || events::recover(&mut house));
        }
        faults.check(&house, &step);

        if HARMLESS_EVENTS.contains(&event.name) {
            inbox.expect_none(event.name, began..house.clock.now());
        }
        faults.attempt(&format!("the messages after {step}"), || inbox.read(&house));
    }
    println!("{:.0?}: done", started.elapsed());
    assert!(faults.steps.is_empty(), "failed: {:#?}", faults.steps);
}
