//! The uptime history of release 0.4.0, in which `app` has had an outage.

use serde_json::{Value, json};

use super::frozen;
use super::node::kubectl;
use crate::support::machine::Machine;
use crate::support::{attempt, eventually};

fn list<'a>(value: &'a Value, key: &str) -> &'a [Value] {
    value[key].as_array().unwrap()
}

/// Waits until this version has recorded the apps. It reads the history and writes it whole, so what it misreads is then lost.
pub(super) fn is_continued(machine: &Machine) {
    let released = std::fs::read(frozen("0.4.0/history.json")).unwrap();
    let released: Value = serde_json::from_slice(&released).unwrap();
    let get = "get --raw /apis/history.sampan.io/v1/uptimehistories/cluster";
    let current = eventually("the history is written", || {
        let text = attempt(&mut kubectl(machine, get))?;
        let status = serde_json::from_str::<Value>(&text).unwrap()["status"].take();
        (status != released).then_some(status).ok_or(text)
    });

    let apps = list(&current, "apps");
    assert_eq!(apps.len(), 2, "{current}");
    for (app, before) in apps.iter().zip(list(&released, "apps")) {
        assert_eq!(app["object"], before["object"]);
        let is_kept = list(app, "periods").starts_with(list(before, "periods"));
        assert!(is_kept, "{app}");
    }
    // The state of `db` at the release's last check has become a period. The time since is unknown.
    let until_last_check = json!({"from": 1_798_719_811, "to": 1_798_719_842, "up": 31});
    assert_eq!(apps[1]["periods"][0], until_last_check);

    let mut incidents = list(&released, "incidents").iter();
    let outage = incidents.find(|incident| incident["key"] == "statefulset/default/app");
    assert!(
        list(&current, "incidents").contains(outage.unwrap()),
        "{current}"
    );
}
