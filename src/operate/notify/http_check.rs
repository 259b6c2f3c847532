//! The periodic check of web ports, for apps without a health check. It only reports: nothing is restarted for it.

mod schedule;

use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::time::Duration;

use futures_util::stream::{self, StreamExt as _};
use k8s_openapi::api::core::v1::{ConfigMap, Pod};
use sampan_client::client::target_of;
use sampan_client::{Client, Error, ListParams};
use sampan_diagnose::Source;
use sampan_diagnose::web::record::{CONFIG_MAP, NAMESPACE, Record};
use sampan_diagnose::web::{Answer, WebPort};
use serde_json::json;
use tokio::time::{Instant, sleep};

use self::schedule::{INTERVAL, Schedule};

/// How often the Pods are compared with those of the last round, so that a new app is tried soon.
const POLL: Duration = Duration::from_secs(30);
/// A round decodes every Pod, which a larger cluster should not pay for unasked.
const MAX_PODS: usize = 500;
const MAX_IN_FLIGHT: usize = 8;
const MANAGER: &str = "http-check";

/// Runs until it is dropped.
pub(crate) async fn run(client: &Client, source: &Source) {
    let mut schedule = Schedule::default();
    let mut last_pods = None;
    let mut next_round = Instant::now();
    let mut has_failed = false;
    let mut has_named_limit = false;
    loop {
        sleep(POLL).await;
        let pods = hash_of_pods(client).await;
        if matches!(pods, Ok(None)) && !std::mem::replace(&mut has_named_limit, true) {
            tracing::warn!(
                "web ports are not checked while the cluster has more than {MAX_PODS} Pods"
            );
        }
        let Ok(Some(pods)) = pods else {
            sleep(INTERVAL).await;
            continue;
        };
        if last_pods.replace(pods) == Some(pods) && Instant::now() < next_round {
            continue;
        }

        let result = round(client, source, &mut schedule).await;
        if let Err(error) = &result
            && !has_failed
        {
            tracing::warn!(%error, "cannot record the checks of web ports; retrying");
        }
        has_failed = result.is_err();
        next_round = schedule.next_round(Instant::now());
    }
}

/// Changes with any Pod, and decodes none. `None` if there are too many.
async fn hash_of_pods(client: &Client) -> Result<Option<u64>, Error> {
    let target = target_of::<Pod>(None, None);
    let pods = client.list_raw(&target, &ListParams::default()).await?;
    Ok((pods.items.len() <= MAX_PODS).then(|| {
        let mut hasher = DefaultHasher::new();
        pods.items.hash(&mut hasher);
        hasher.finish()
    }))
}

/// Sends the requests that are due, and stores the record if it has changed.
async fn round(client: &Client, source: &Source, schedule: &mut Schedule) -> Result<(), Error> {
    let map: Option<ConfigMap> = client.get_opt(Some(NAMESPACE), CONFIG_MAP).await?;
    let stored = Record::from_data(&json!(map.and_then(|map| map.data)));
    let Some(survey) = source.web_ports().await else {
        return Ok(());
    };

    let mut record = stored.clone();
    let due = schedule.take_due(&survey, &mut record, Instant::now());
    let requests = Vec::from_iter(due.iter().map(|port| request(source, port)));
    let answers: Vec<Answer> = stream::iter(requests)
        .buffered(MAX_IN_FLIGHT)
        .collect()
        .await;
    for (port, answer) in due.iter().zip(answers) {
        schedule.observe(port, answer, &mut record, crate::now());
    }

    if record == stored {
        return Ok(());
    }
    let map = json!({"data": record.to_data()});
    let manager = client.with_field_manager(MANAGER);
    manager
        .apply::<ConfigMap>(Some(NAMESPACE), CONFIG_MAP, map)
        .await
}

/// The first answer of a replica that is no failure, or else the last one.
async fn request(source: &Source, port: &WebPort) -> Answer {
    let mut answer = Answer::Unknown;
    for pod in &port.pods {
        answer = Answer::of(&source.fetch(&port.query(pod, port.is_tls)).await);
        if answer.may_want_tls()
            && let secure @ Answer::Status(_) =
                Answer::of(&source.fetch(&port.query(pod, true)).await)
        {
            answer = secure;
        }
        if !answer.is_failure() {
            break;
        }
    }
    answer
}
