//! A Compose service whose recorded image version has left its registry, as happens after a tag has moved.

use sampan_reasons::kubelet::PULL_FAILED;
use sampan_types::keys;
use sampan_updates::{command, inventory};
use serde_json::Value;

use super::container;
use crate::foreign::{self, Origin, Sign};
use crate::json::{Json, event_time};
use crate::kind::Kind;
use crate::reader::{Need, Outcome, Reader};
use crate::report::{Finding, Layer};

pub(super) fn of_pod(reader: &Reader<'_>, pod: &Value) -> Outcome {
    if pod["metadata"]["labels"][keys::COMPOSE_PROJECT].is_null() {
        return Ok(None);
    }
    for status in container::statuses(pod) {
        let mut specs = container::specs(pod);
        let spec = specs.find(|spec| spec["name"] == status["name"]);
        let image = spec.map_or("", |spec| spec.text("image"));
        if !status.text("state.waiting.reason").contains("Image") || !image.contains('@') {
            continue;
        }

        // During the back-off, only the event may have the registry's response.
        let waiting = status.text("state.waiting.message");
        let mut events = reader.events(pod);
        events.sort_by_key(|event| event_time(event));
        let failures = events
            .iter()
            .filter_map(|event| PULL_FAILED.find(event.text("message")));
        let failure = failures.rev().find(|[name, _]| name.contains(image));
        let error = format!("{waiting} {}", failure.map_or("", |[_, error]| error));
        let known = foreign::recognize(Origin::ImagePull, &error.replace(image, ""));
        if !matches!(known, Some((Sign::ImageNotFound, _))) {
            continue;
        }

        let lookup = reader.lookup((Kind::Namespace, "", pod.namespace()), Need::Detail);
        let namespace = lookup.ok().flatten().unwrap_or(&Value::Null);
        if let Some(tag) = inventory::recorded_tag(namespace, image) {
            let cause = format!(
                "The registry no longer has the version of {tag} that project {} has recorded, and node {} lacks it; a pull takes the tag's present image, which may be an update",
                pod.namespace(),
                pod.text("spec.nodeName"),
            );
            let finding = Finding::new(Layer::Image, cause, command::for_project(namespace));
            return Ok(Some(finding.with(waiting)));
        }
    }
    Ok(None)
}
