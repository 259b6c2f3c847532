//! The history as the page shows it: each app's days and last hour, and the problems that are over.

use sampan_api::json::Json as _;
use sampan_client::client::target_of;
use sampan_diagnose::{Failure, Kind, Query};
use serde::Deserialize as _;
use serde_json::{Value, json};

use super::resource::{LEASE, LEASE_NAMESPACE, NAME, UptimeHistory};
use super::{AppHistory, DAY, DAYS, HOUR, History, Incident, ObjectRef, Period, STEP};
use crate::pages::Dashboard;

/// An empty namespace stands for all. Days begin at midnight in the zone that is `offset` seconds ahead of UTC.
pub(crate) async fn history(
    dashboard: &Dashboard,
    namespace: &str,
    offset: i64,
) -> Result<Value, Failure> {
    // The Lease comes first: read later, it could confirm a newer history than the one at hand.
    let query = Query::Get(Kind::Lease, LEASE_NAMESPACE.to_owned(), LEASE.to_owned());
    let lease = unless_absent(dashboard.source.fetch(&query).await)?;
    let object = unless_absent(
        dashboard
            .read(&target_of::<UptimeHistory>(None, Some(NAME)))
            .await,
    )?;
    let stored = Option::<UptimeHistory>::deserialize(&object).map_err(|error| {
        Failure::Unreachable(format!("the stored history is not valid: {error}"))
    })?;

    let history = stored.unwrap_or_default().status;
    let confirmed = lease.time("spec.renewTime").unwrap_or_default();
    let now = jiff::Timestamp::now().as_second();
    Ok(history.view(namespace, confirmed, now, offset))
}

fn unless_absent(response: Result<Value, Failure>) -> Result<Value, Failure> {
    match response {
        Err(Failure::Status(404, _)) => Ok(Value::Null),
        other => other,
    }
}

impl History {
    /// The current states count only until `confirmed`, the last time at which they were seen to hold.
    pub(super) fn view(&self, namespace: &str, confirmed: i64, now: i64, offset: i64) -> Value {
        let today = now - (now + offset).rem_euclid(DAY);
        let first_day = today - (DAYS - 1) * DAY;
        let is_in_scope =
            |object: &ObjectRef| namespace.is_empty() || object.namespace == namespace;

        let apps = self.apps.iter().filter(|app| is_in_scope(&app.object));
        let apps = apps.map(|app| {
            let days = (0..DAYS).map(|day| app.seconds(first_day + day * DAY, DAY, confirmed, now));
            let steps = (1..=HOUR / STEP).rev();
            let hour = steps.map(|step| app.seconds(now - step * STEP, STEP, confirmed, now));
            json!({"object": app.object, "days": Vec::from_iter(days), "hour": Vec::from_iter(hour), "earlierRestarts": app.restarts_since(first_day)})
        });

        let is_shown = |incident: &&Incident| {
            let is_of_cluster = incident
                .affects
                .iter()
                .all(|object| object.namespace.is_empty());
            incident
                .to
                .is_some_and(|end| (first_day..=now).contains(&end))
                && (is_of_cluster || incident.affects.iter().any(is_in_scope))
        };
        let mut incidents = Vec::from_iter(self.incidents.iter().filter(is_shown));
        incidents.sort_by_key(|incident| std::cmp::Reverse(incident.to));

        json!({
            "now": now, "firstDay": first_day, "confirmed": (confirmed > 0).then_some(confirmed),
            "apps": Value::from_iter(apps), "incidents": incidents,
        })
    }
}

impl AppHistory {
    /// The seconds of a span of time that it was up, degraded, down and stopped. The rest of the span is unknown.
    fn seconds(&self, start: i64, length: i64, confirmed: i64, now: i64) -> [i64; 4] {
        // A state was seen to hold in the second in which it was recorded.
        let end = confirmed.max(self.since + 1);
        let current = self.state.map(|state| Period::new(state, self.since, end));

        let mut sums = [0; 4];
        for period in self.periods.iter().chain(&current) {
            let part = period.within(start, (start + length).min(now + 1));
            sums = std::array::from_fn(|state| sums[state] + part[state]);
        }
        sums
    }
}

impl Period {
    /// The seconds of each state between two times. Those of a merged period are spread evenly over it.
    fn within(&self, start: i64, end: i64) -> [i64; 4] {
        let overlap = self.to.min(end) - self.from.max(start);
        if overlap <= 0 {
            return [0; 4];
        }
        let share =
            |seconds: i64| (seconds as f64 * overlap as f64 / self.length() as f64).round() as i64;
        [self.up, self.degraded, self.down, self.stopped].map(share)
    }
}
