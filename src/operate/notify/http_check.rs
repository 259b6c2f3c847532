//! The periodic check of web ports, for apps without a health check. It only reports: nothing is restarted for it.

mod schedule;

use std::time::Duration;

use futures_util::stream::{self, StreamExt as _};
use k8s_openapi::api::core::v1::ConfigMap;
use sampan_client::{Client, Error};
use sampan_diagnose::Source;
use sampan_diagnose::periodic::hash_of_pods;
use sampan_diagnose::web::record::{CONFIG_MAP, NAMESPACE, Record};
use sampan_diagnose::web::{Answer, WebPort};
use serde_json::json;
use tokio::time::{Instant, sleep};

use self::schedule::{INTERVAL, Schedule};

/// How often the Pods are compared with those of the last round, so that a new app is tried soon.
const POLL: Duration = Duration::from_secs(30);
const MAX_IN_FLIGHT: usize = 8;
const MANAGER: &str = "http-check";

/// Runs until it is dropped.
pub(crate) async fn run(client: &Client, source: &Source) {
    let mut schedule = Schedule::default();
    let mut last_pods = None;
    let mut next_round = Instant::now();
    let mut has_failed = false;
    loop {
        sleep(POLL).await;
        let Ok(Some(pods)) = hash_of_pods(client).await else {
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
