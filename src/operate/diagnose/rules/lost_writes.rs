//! Acknowledged writes that the store has lost, until the owner dismisses them.

use sampan_message::command;

use crate::Query;
use crate::json::plain;
use crate::kind::Kind;
use crate::problems::LOST_WRITES;
use crate::reader::{Need, Reader};
use crate::report::{Finding, Layer};

/// One for each incident, so that a second is announced too. Not a gap if it cannot be read, as most users may not.
pub(super) fn findings(reader: &Reader<'_>) -> Vec<Finding> {
    let query = Query::Get(
        Kind::ConfigMap,
        "kube-system".to_owned(),
        LOST_WRITES.to_owned(),
    );
    let Ok(Ok(map)) = reader.fact(&query, Need::Detail) else {
        return Vec::new();
    };
    let next = command!(
        "kubectl -n kube-system delete configmap {}   # once you have checked your recent changes and the disk",
        LOST_WRITES
    );
    let incidents = map["data"].as_object().into_iter().flatten();
    let finding = |(id, text)| {
        let finding = Finding::new(Layer::Store, plain(text), next.clone());
        finding.keyed(format!("lost-writes/{id}")).warning()
    };
    incidents.map(finding).collect()
}
