//! The numbered records that the apps write after each event. The database also commits throughout; see [`super::traffic`].

use std::collections::BTreeSet;

use super::checks::poll;
use super::setup::House;
use super::shed;

/// Each URL appends a number to a file, and responds with the whole file.
const JOURNALS: [&str; 4] = [
    "lights.home.test/cgi-bin/record?/data/lights",
    // It is stateless, and writes to the database's volume.
    "news.gateway.test/cgi-bin/fetch?db/cgi-bin/record?/data/news",
    // The Compose project's bind mount.
    "notes.home.test/cgi-bin/record?/uploads/notes",
    "camera.shed.test/cgi-bin/record?/data/camera",
];

/// Each app takes another record, and has all earlier ones.
pub(super) fn check(house: &House) {
    for journal in JOURNALS {
        let mut counts = house.record_counts.borrow_mut();
        let count = counts.entry(journal).or_default();
        let url = format!("{journal}={}", *count + 1);
        let text = poll(journal, || {
            let text = if url.contains(".shed.test") {
                shed::get(house, &url)?
            } else {
                house.laptop.get(&url)?
            };
            text.strip_suffix("end\n").map(str::to_owned).ok_or(text)
        });
        *count += 1;

        let stored = BTreeSet::from_iter(text.lines().map(|line| line.parse::<u64>().unwrap()));
        assert_eq!(
            stored,
            BTreeSet::from_iter(1..=*count),
            "{journal} has lost records"
        );
    }
}
