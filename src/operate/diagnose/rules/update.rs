//! An app that breaks soon after an update. Its node has recorded both versions in an event, which lasts for an hour.

use sampan_types::app::{App, AppKind};
use sampan_types::backup::{PROTECTED, UNPROTECTED};
use sampan_types::keys;
use sampan_util::text::is_unprintable;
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
    if object["metadata"]["labels"][keys::COMPOSE_PROJECT].is_string() {
        problem.next = "sampan compose undo   # in the project's directory".to_owned();
    } else if let own = App::of(object)
        && own.kind == AppKind::Instance
    {
        problem.next = format!("sampan app undo {}", own.arguments());
    } else if ![Kind::Pod, Kind::Job].contains(&app.kind) {
        problem.next = format!("sampan undo {}", app.arguments());
    }
}
