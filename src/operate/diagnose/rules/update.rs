//! An app that breaks soon after an update. Its node has recorded both versions in an event, which lasts for an hour.

use sampan_message::{Untrusted, command};
use sampan_types::app::{App, AppKind, workload_of};
use sampan_types::backup::{OLDER_THAN_DATA, PROTECTED, UNPROTECTED};
use sampan_types::keys;
use serde_json::Value;

use super::{container, workload};
use crate::json::{Json, event_time};
use crate::kind::{Kind, Subject};
use crate::problems::Problem;
use crate::reader::{Outcome, Reader};
use crate::report::{Finding, Layer};
use crate::text::{offer, stored, text};

/// An update that has gone on without a snapshot of this claim, even if the app works.
pub(super) fn unprotected(reader: &Reader<'_>, claim: &Value) -> Outcome {
    let events = reader.events_with(("reason", UNPROTECTED), claim.namespace());
    let own = events.iter().filter(|event| {
        event.text("involvedObject.kind") == "PersistentVolumeClaim"
            && event.text("involvedObject.name") == claim.name()
    });
    Ok(own.max_by_key(|event| event_time(event)).map(|event| {
        let message = Untrusted::new(event.text("message"));
        let cause = format!("In namespace {}, {message}", claim.namespace());
        let finding = Finding::new(
            Layer::Storage,
            cause,
            super::backup::volume_command("snapshots", claim),
        );
        finding
            .keyed(format!("backup/update/{}", claim.namespace()))
            .warning()
    }))
}

/// A container that waits because the restore of the cluster has brought back an image that is older than its data.
pub(super) fn older_than_data(reader: &Reader<'_>, pod: &Value) -> Outcome {
    let mut statuses = pod
        .list("status.initContainerStatuses")
        .iter()
        .chain(pod.list("status.containerStatuses"));
    let Some(status) =
        statuses.find(|status| status.text("state.waiting.reason") == OLDER_THAN_DATA)
    else {
        return Ok(None);
    };
    let mut containers = pod
        .list("spec.initContainers")
        .iter()
        .chain(pod.list("spec.containers"));
    let image = containers.find(|container| container["name"] == status["name"]);
    let image = image.map_or("", |container| container.text("image"));

    // The items of a list have no kind.
    let pod = &serde_json::json!({"kind": "Pod", "metadata": pod["metadata"]});
    let workload = workload_of(pod).to_lowercase();
    let app = App::of(pod);
    let update =
        match app.kind {
            AppKind::ComposeProject => text!(
                "run {} with the newer image",
                offer(reader.typed(
                    command!("sampan compose up").in_project(reader.project(&app.namespace))
                ))
            ),
            // Its controller replaces no Pod that has never been ready.
            _ if workload.starts_with("statefulset/") => {
                "set the newer image again and delete this Pod".into()
            }
            _ => "set the newer image again".into(),
        };
    let undo = reader.typed(command!("sampan app undo").about(&app.namespace, &app.name));
    let annotate = command!("sampan kubectl annotate {} -n {}", workload, app.namespace);
    let annotate = reader.typed(command!(annotate; "{}={}", keys::START_ON_NEWER_DATA, image));
    let cause = text!(
        "{} waits: {}. To go on, {}; or return to the data from before the update with {}; or start it as it is with {}",
        workload_of(pod),
        stored(status.text("state.waiting.message")),
        update,
        offer(&undo),
        offer(annotate)
    );
    Ok(Some(Finding::new(Layer::Image, cause, undo)))
}

/// Whether the message of an update, `updated from A (ID) to B (ID), and ...`, has an image of this workload as a new one.
///
/// Nodes also record the event on the other workloads of a project, whose images have not changed.
fn is_updated(kind: Kind, object: &Value, message: &str) -> bool {
    let pod = match kind {
        Kind::Pod => object,
        Kind::CronJob => object.at("spec.jobTemplate.spec.template"),
        _ => object.at("spec.template"),
    };
    let versions = message.split(", but ").next().unwrap_or_default();
    let mut new_images = versions
        .split(" to ")
        .skip(1)
        .filter_map(|rest| rest.split([' ', ',']).next());
    new_images.any(|new| {
        container::specs(pod).any(|spec| spec.text("image").split('@').next() == Some(new))
    })
}

/// Whether the event is about a workload of the project or release that `object` belongs to.
fn is_of_same_app(reader: &Reader<'_>, object: &Value, event: &Value) -> bool {
    let app = App::of(object);
    let mut kinds = [
        Kind::Deployment,
        Kind::StatefulSet,
        Kind::DaemonSet,
        Kind::Job,
    ]
    .into_iter();
    let kind = kinds.find(|kind| kind.to_string() == event.text("involvedObject.kind"));
    let other =
        kind.and_then(|kind| reader.find(kind, &app.namespace, event.text("involvedObject.name")));
    app.kind != AppKind::Workload && other.is_some_and(|other| App::of(other) == app)
}

/// Whether a workload's Pods ran without a warning before this time, and have had one since.
///
/// A Pod that was made with the update has new settings of its own, which are the likelier cause.
fn began_to_fail(reader: &Reader<'_>, app: &Subject, object: &Value, time: i64) -> bool {
    const MIN_AGE_SECONDS: i64 = 10;
    const MAX_DELAY_SECONDS: i64 = 600;
    let pods = workload::live_pods(reader, app.kind, object);
    let is_older = |pod: &&Value| {
        let created = pod.time("metadata.creationTimestamp");
        created.is_some_and(|created| created <= time - MIN_AGE_SECONDS)
    };
    let events = pods.iter().flat_map(|pod| reader.events(pod));
    // A startup probe may have failed while the Pod started.
    let failures = events.filter(|event| {
        event["type"] == "Warning" && !event.text("message").starts_with("Startup probe")
    });
    let first = failures
        .map(|event| event.time("firstTimestamp").unwrap_or(event_time(event)))
        .min();
    pods.iter().all(is_older)
        && first.is_some_and(|first| (time..=time + MAX_DELAY_SECONDS).contains(&first))
}

/// Adds the update to a problem whose cause lies in `app`, and the undo if that has its snapshot.
pub(super) fn blame(reader: &Reader<'_>, app: &Subject, object: &Value, problem: &mut Problem) {
    // No image causes these, and no undo mends them.
    if [Layer::Scheduler, Layer::Storage, Layer::Node].contains(&problem.layer) {
        return;
    }
    let events = [PROTECTED, UNPROTECTED]
        .map(|reason| reader.events_with(("reason", reason), &app.namespace));
    let events = Vec::from_iter(events.into_iter().flatten());
    let own = events.iter().filter(|event| {
        event.text("involvedObject.name") == app.name
            && event.text("involvedObject.kind") == app.kind.to_string()
            && is_updated(app.kind, object, event.text("message"))
    });
    let of_siblings = events.iter().filter(|event| {
        is_of_same_app(reader, object, event)
            && began_to_fail(reader, app, object, event_time(event))
    });
    let (event, subject) = match own.max_by_key(|event| event_time(event)) {
        Some(event) => (event, "It was just"),
        None => match of_siblings.max_by_key(|event| event_time(event)) {
            Some(event) => (event, "It began to fail when its app was"),
            None => return,
        },
    };

    let message = Untrusted::new(event.text("message"));
    for text in [&mut problem.cause, &mut problem.detail] {
        *text = format!("{}. {subject} {message}.", text.trim_end_matches('.'));
    }
    if event["reason"] != PROTECTED {
        return;
    }
    let own = App::of(object);

    if own.kind == AppKind::ComposeProject {
        problem.next = command!("sampan compose undo").in_project(reader.project(&own.namespace));
    } else if own.kind == AppKind::Instance {
        problem.next = command!("sampan app undo").about(&own.namespace, &own.name);
    } else if ![Kind::Pod, Kind::Job].contains(&app.kind) {
        problem.next = app.named_in("sampan undo");
    }
}
