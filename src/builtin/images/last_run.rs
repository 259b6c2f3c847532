//! Records which version of an always-pulled image each workload last ran.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;
use sampan_client::crd::modify;
use sampan_client::{Change, Client, Error, Lister, ObjectKey, Queue, runtime};
use sampan_util::Backoff;

use crate::resources::{ImageRun, WorkloadImage};
use crate::workload;

const RETRY: Backoff = Backoff::new(Duration::from_millis(200), Duration::from_secs(300));
/// Each new tag of a workload adds an entry.
const MAX_RUNS: usize = 200;

pub async fn run(client: &Client, pods: &Lister<Pod>) {
    let queue = Queue::with_backoff(RETRY);
    let changed = queue.clone();
    pods.on_change(move |change| {
        if let Change::Applied { old, new } = change
            && runs(new) != old.as_deref().map(runs).unwrap_or_default()
        {
            changed.add(ObjectKey::of(&new.metadata));
        }
    });

    runtime::work_in_turn("last-images", &queue, |key| {
        record(client, pods.get_key(key))
    })
    .await;
}

fn runs(pod: &Pod) -> Vec<(String, ImageRun)> {
    let mutable = workload::images(pod)
        .into_iter()
        .filter(|image| image.is_always_pulled && !image.name.contains('@'));
    mutable
        .filter_map(|image| Some((workload::run_key(pod, &image.name), image.run?)))
        .collect()
}

async fn record(client: &Client, pod: Option<Arc<Pod>>) -> Result<(), Error> {
    if let Some(pod) = pod
        && let Some(metadata) = workload::record_metadata(client, &pod).await?
    {
        modify(client, metadata, |record: &mut WorkloadImage| {
            merge(&mut record.last_runs, runs(&pod), Timestamp::now())
        })
        .await?;
    }
    Ok(())
}

/// The later start wins. A restart with the same image writes nothing, and a start in the future counts as now.
fn merge(known: &mut BTreeMap<String, ImageRun>, runs: Vec<(String, ImageRun)>, now: Timestamp) {
    for (key, mut run) in runs {
        run.started_at.0 = run.started_at.0.min(now);
        if known
            .get(&key)
            .is_none_or(|last| last.id != run.id && last.started_at <= run.started_at)
        {
            known.insert(key, run);
        }
    }
    while known.len() > MAX_RUNS {
        let oldest = known
            .iter()
            .min_by_key(|(_, run)| run.started_at.0)
            .map(|(key, _)| key.clone());
        known.remove(&oldest.unwrap_or_default());
    }
}

#[cfg(test)]
mod tests {
    use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;

    use super::*;

    #[test]
    fn the_latest_start_wins_and_a_wrong_clock_blocks_nothing() {
        let (mut known, at) = (BTreeMap::new(), |second| Timestamp::constant(second, 0));
        for (id, started, now, expected) in [
            ("b", 20, 20, "b"),
            ("a", 10, 30, "b"),
            ("c", 999, 40, "c"),
            ("d", 50, 50, "d"),
        ] {
            let run = ImageRun {
                id: id.to_owned(),
                started_at: Time(at(started)),
            };
            merge(&mut known, vec![("app".to_owned(), run)], at(now));
            assert_eq!(known["app"].id, expected);
        }
    }
}
