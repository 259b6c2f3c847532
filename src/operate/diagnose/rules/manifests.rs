//! Files of a server's manifests directory that cannot be applied.

use sampan_message::command;
use sampan_types::keys::MANIFEST_ERRORS;

use crate::Query;
use crate::json::plain;
use crate::kind::Kind;
use crate::reader::{Need, Reader};
use crate::report::{Finding, Layer};
use crate::text::{private, text};

/// One for each server. Not a gap if it cannot be read, as most users may not.
pub(super) fn findings(reader: &Reader<'_>) -> Vec<Finding> {
    let query = Query::Get(
        Kind::ConfigMap,
        "kube-system".to_owned(),
        MANIFEST_ERRORS.to_owned(),
    );
    let Ok(Ok(map)) = reader.fact(&query, Need::Detail) else {
        return Vec::new();
    };
    let servers = map["data"].as_object().into_iter().flatten();
    let finding = |(server, errors)| {
        let errors = plain(errors);
        let mut lines = errors.lines();
        let first = lines.next().unwrap_or_default();
        // An error may quote a value of the file.
        let (place, error) = first.split_at(first.find(": ").unwrap_or_default());
        let cause = text!(
            "Server {server} cannot apply its manifest {place}, and prunes nothing meanwhile{}",
            private(error)
        );
        let next = command!(
            "kubectl -n kube-system describe configmap {}",
            MANIFEST_ERRORS
        );
        let finding = Finding::new(Layer::Controller, cause, next);
        let finding = finding.all(lines.map(private));
        finding.keyed(format!("manifests/{server}")).warning()
    };
    servers.map(finding).collect()
}
