//! Counts container terminations, once per run, by comparing consecutive statuses.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{ContainerStateTerminated, ContainerStatus, PodStatus};
use parking_lot::Mutex;

/// The labels of `kubelet_terminated_containers_total`, with upstream's container types.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct TerminationKey {
    pub container_type: &'static str,
    pub exit_code: i32,
    pub reason: String,
}

#[derive(Debug, Default)]
pub struct TerminationCounts(Mutex<BTreeMap<TerminationKey, u64>>);

impl TerminationCounts {
    pub(crate) fn count(&self, before: &PodStatus, now: &PodStatus) {
        let news = ended(before, now);
        if news.is_empty() {
            return;
        }
        let mut counts = self.0.lock();
        for one in news {
            *counts.entry(one).or_default() += 1;
        }
    }

    pub fn all(&self) -> BTreeMap<TerminationKey, u64> {
        self.0.lock().clone()
    }
}

type StatusList = fn(&PodStatus) -> Option<&Vec<ContainerStatus>>;

const KINDS: [(&str, StatusList); 3] = [
    ("init_container", |status| {
        status.init_container_statuses.as_ref()
    }),
    ("container", |status| status.container_statuses.as_ref()),
    ("ephemeral_container", |status| {
        status.ephemeral_container_statuses.as_ref()
    }),
];

/// The latest termination. A crash-looping container has it only in `lastState`.
fn last_end(row: &ContainerStatus) -> Option<&ContainerStateTerminated> {
    let mut states = [row.state.as_ref(), row.last_state.as_ref()]
        .into_iter()
        .flatten();
    states.find_map(|state| state.terminated.as_ref())
}

fn ended(before: &PodStatus, now: &PodStatus) -> Vec<TerminationKey> {
    let mut news = Vec::new();
    for (container_type, rows) in KINDS {
        for row in rows(now).into_iter().flatten() {
            let Some(end) = last_end(row) else {
                continue;
            };
            let mut known = rows(before).into_iter().flatten();
            let known = known.find(|earlier| earlier.name == row.name);
            let known = known.and_then(last_end);
            if known.is_none_or(|known| known.container_id != end.container_id) {
                news.push(TerminationKey {
                    container_type,
                    exit_code: end.exit_code,
                    reason: end.reason.clone().unwrap_or_default(),
                });
            }
        }
    }
    news
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use serde_json::json;

    #[test]
    fn an_end_is_counted_once() {
        let status = |state: serde_json::Value| -> PodStatus {
            let row = json!({"name": "c", "image": "i", "imageID": "", "ready": false, "restartCount": 0, "state": state});
            serde_json::from_value(json!({"containerStatuses": [row]})).unwrap()
        };
        let runs = status(json!({"running": {}}));
        let failed = status(json!({"terminated": {"exitCode": 139, "reason": "Error"}}));
        let counts = TerminationCounts::default();
        counts.count(&PodStatus::default(), &runs);
        assert!(counts.all().is_empty());
        counts.count(&runs, &failed);
        counts.count(&failed, &failed);
        let again = |id: &str| {
            let mut again = status(json!({"waiting": {"reason": "CrashLoopBackOff"}}));
            let row = &mut again.container_statuses.as_mut().unwrap()[0];
            let end = json!({"terminated": {"exitCode": 1, "reason": "Error", "containerID": id}});
            row.last_state = serde_json::from_value(end).unwrap();
            again
        };
        counts.count(&failed, &again("2"));
        counts.count(&again("2"), &again("2"));
        counts.count(&again("2"), &again("3"));
        let crash = TerminationKey {
            container_type: "container",
            exit_code: 1,
            reason: "Error".to_owned(),
        };
        let end = TerminationKey {
            container_type: "container",
            exit_code: 139,
            reason: "Error".to_owned(),
        };
        assert_eq!(counts.all(), [(crash, 2), (end, 1)].into());
    }
}
