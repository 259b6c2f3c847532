//! `container_oom_events_total`.
//!
//! An OOM kill usually ends the container, and its cgroup's counter with it. The series of that run therefore continues
//! from the Pod's status, so that `increase()` sees the kill.

use std::sync::Arc;

use k8s_openapi::api::core::v1::Pod;
use sampan_util::metrics::family::Family;

use super::stats::StatsSnapshot;
use crate::pod;

pub(super) fn render(text: &mut String, figures: &StatsSnapshot, pods: &[Arc<Pod>]) {
    let help = "Processes of the container that were killed for lack of memory.";
    let mut family = Family::new(text, "container_oom_events_total", "counter", help);
    let mut sample = |[namespace, pod, container, image, id]: [&str; 5], count: u64| {
        let labels = [
            ("container", container),
            ("id", id),
            ("image", image),
            ("name", id),
            ("namespace", namespace),
            ("pod", pod),
        ];
        family.sample(&labels, count);
    };

    let mut counted = Vec::new();
    for (pod, one) in figures.containers() {
        if let Some(count) = one.oom_kills {
            let labels = [&pod.namespace, &pod.name, &one.name, &one.image, &one.id];
            sample(labels.map(String::as_str), count);
            counted.push(one.id.as_str());
        }
    }

    for pod in pods {
        for (name, id) in killed_runs(pod) {
            if !counted.contains(&id) {
                let image = pod::find_container(pod, name).and_then(|(_, one)| one.image.clone());
                let image = image.unwrap_or_default();
                sample([pod::namespace(pod), pod::name(pod), name, &image, id], 1);
                counted.push(id);
            }
        }
    }
}

/// The container's name and ID for each run in the status that an OOM kill has ended.
fn killed_runs(pod: &Pod) -> Vec<(&str, &str)> {
    let statuses = pod.status.iter().flat_map(|status| {
        let lists = [&status.init_container_statuses, &status.container_statuses];
        lists.into_iter().flatten().flatten()
    });
    let mut runs = Vec::new();
    for status in statuses {
        let states = [&status.state, &status.last_state].into_iter().flatten();
        for end in states.filter_map(|state| state.terminated.as_ref()) {
            let id = end.container_id.as_deref().unwrap_or_default();
            if let (Some("OOMKilled"), Some((_, id))) =
                (end.reason.as_deref(), id.split_once("://"))
            {
                runs.push((status.name.as_str(), id));
            }
        }
    }
    runs
}
