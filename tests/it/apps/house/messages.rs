//! What reaches the owner's webhook: every lasting outage, and no harmless event.

use std::ops::Range;

use k8s_openapi::jiff::Timestamp;
use serde_json::Value;

use super::checks::poll;
use super::setup::House;

pub(super) const TOPIC: &str = "house";

/// The entries of all messages, the oldest first.
fn problems(house: &House) -> Vec<Value> {
    let messages = house.ntfy.messages(TOPIC).into_iter();
    let problems = messages.flat_map(|message| {
        let body: Value = serde_json::from_str(message["message"].as_str().unwrap()).unwrap();
        body["problems"].as_array().unwrap().clone()
    });
    problems.collect()
}

/// Waits until the latest message about a problem has this status.
pub(super) fn wait_for(house: &House, key: &str, status: &str) {
    poll(&format!("a message says that {key} is {status}"), || {
        let all = problems(house);
        let latest = all.iter().rfind(|one| one["key"] == key);
        let has_status = latest.is_some_and(|one| one["status"] == status);
        has_status.then_some(()).ok_or(format!("{all:?}"))
    });
}

/// Tracks which messages have been read, and the periods in which no problem may begin.
#[derive(Default)]
pub(super) struct Inbox {
    read_count: usize,
    harmless: Vec<(&'static str, Range<Timestamp>)>,
}

impl Inbox {
    pub(super) fn expect_none(&mut self, event: &'static str, period: Range<Timestamp>) {
        self.harmless.push((event, period));
    }

    /// Prints the new messages. One comes a minute after its problem began, so this looks at earlier events too, instead of waiting.
    pub(super) fn read(&mut self, house: &House) {
        let unread = problems(house).split_off(self.read_count);
        self.read_count += unread.len();
        for problem in unread {
            println!("  message: {} is {}", problem["key"], problem["status"]);
            let since: Timestamp = problem["since"].as_str().unwrap().parse().unwrap();
            for (event, period) in &self.harmless {
                assert!(
                    !period.contains(&since),
                    "{event} gave a message: {problem}"
                );
            }
        }
    }
}
