//! An app that breaks soon after an update. Its node has recorded both versions in an event, which lasts for an hour.

use sampan_types::app::{App, AppKind, workload_of};
use sampan_types::backup::{OLDER_THAN_DATA, PROTECTED, UNPROTECTED};
use sampan_types::keys;
use sampan_util::text::{is_unprintable, shell_word};
use serde_json::Value;

use crate::json::{Json, event_time};
use crate::kind::{Kind, Subject};
use crate::problems::Problem;
use crate::reader::{Outcome, Reader};
use crate::report::{Finding, Layer};

/// An update that has gone on without a snapshot of this claim, even if the app works.
pub(super) fn unprotected(reader: &Reader<'_>, claim: &Value) -> Outcome {
    let events = reader.events_with(("reason", UNPROTECTED), claim.namespace());
    let own = events.iter().filter(|event| {
        event.text("involvedObject.kind") == "PersistentVolumeClaim"
            && event.text("involvedObject.name") == claim.name()
    });
    Ok(own.max_by_key(|event| event_time(event)).map(|event| {
        let message = event.text("message").replace(is_unprintable, " ");
        let cause = format!("In namespace {}, {message}", claim.namespace());
        let finding = Finding::new(
            Layer::Storage,
            cause,
            super::backup::command("snapshots", claim),
        );
        finding
            .keyed(format!("backup/update/{}", claim.namespace()))
            .warning()
    }))
}

/// A container that waits because the restore of the cluster has brought back an image that is older than its data.
pub(super) fn older_than_data(_: &Reader<'_>, pod: &Value) -> Outcome {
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
    let image = shell_word(image.map_or("", |container| container.text("image")));

    // The items of a list have no kind.
    let pod = &serde_json::json!({"kind": "Pod", "metadata": pod["metadata"]});
    let workload = format!(
        "{} -n {}",
        shell_word(&workload_of(pod).to_lowercase()),
        pod.namespace()
    );
    let app = App::of(pod);
    let update = match app.kind {
        AppKind::ComposeProject => "run `sampan compose up` with the newer image",
        // Its controller replaces no Pod that has never been ready.
        _ if workload.starts_with("statefulset/") => {
            "set the newer image again and delete this Pod"
        }
        _ => "set the newer image again",
    };
    let cause = format!(
        "{} waits: {}. To go on, {update}; or return to the data from before the update with `sampan app undo {}`; or start it as it is with `sampan kubectl annotate {workload} {}={image}`",
        workload_of(pod),
        status.text("state.waiting.message"),
        app.arguments(),
        keys::START_ON_NEWER_DATA,
    );
    Ok(Some(Finding::new(
        Layer::Image,
        cause,
        format!("sampan app undo {}", app.arguments()),
    )))
}

/// Adds the update to a problem whose cause lies in `app`, and the undo if that has its snapshot.
pub(super) fn blame(reader: &Reader<'_>, app: &Subject, object: &Value, problem: &mut Problem) {
    let events = [PROTECTED, UNPROTECTED]
        .map(|reason| reader.events_with(("reason", reason), &app.namespace));
    let own = events.into_iter().flatten().filter(|event| {
        event.text("involvedObject.name") == app.name
            && event.text("involvedObject.kind") == app.kind.to_string()
    });
    let Some(event) = own.max_by_key(|event| event_time(event)) else {
        return;
    };

    let message = event.text("message").replace(is_unprintable, " ");
    for text in [&mut problem.cause, &mut problem.detail] {
        *text = format!("{}. It was just {message}.", text.trim_end_matches('.'));
    }
    if event["reason"] != PROTECTED {
        return;
    }
    if let Some(project) = object["metadata"]["labels"][keys::COMPOSE_PROJECT].as_str() {
        problem.next = format!("sampan compose -p {} undo", shell_word(project));
    } else if let own = App::of(object)
        && own.kind == AppKind::Instance
    {
        problem.next = format!("sampan app undo {}", own.arguments());
    } else if ![Kind::Pod, Kind::Job].contains(&app.kind) {
        problem.next = format!("sampan undo {}", app.arguments());
    }
}
