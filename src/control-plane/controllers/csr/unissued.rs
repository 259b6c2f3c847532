//! The requests that wait for a certificate, by their node, so that a change of one Node does not read all requests.

use std::collections::BTreeSet;
use std::sync::Arc;

use k8s_openapi::api::certificates::v1::CertificateSigningRequest;
use parking_lot::Mutex;
use sampan_client::{Change, ObjectKey};

use super::{approve, is_issued};

/// The name of each node with that of each of its requests. Copies share them.
#[derive(Clone, Default)]
pub(super) struct UnissuedRequests(Arc<Mutex<BTreeSet<(String, ObjectKey)>>>);

impl UnissuedRequests {
    pub(super) fn see(&self, change: &Change<CertificateSigningRequest>) {
        let request = change.object();
        let Some(node) = approve::node_name(request) else {
            return;
        };
        let entry = (node.to_owned(), ObjectKey::of(&request.metadata));
        if matches!(change, Change::Applied { .. }) && !is_issued(request) {
            self.0.lock().insert(entry);
        } else {
            self.0.lock().remove(&entry);
        }
    }

    pub(super) fn of(&self, node: &str) -> Vec<ObjectKey> {
        let all = self.0.lock();
        let own = all.iter().filter(|(name, _)| name == node);
        own.map(|(_, key)| key.clone()).collect()
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::json;

    use super::*;

    #[test]
    fn a_request_waits_until_it_is_issued_or_deleted() {
        let request = |name: &str, node: &str, certificate: &str| {
            let spec =
                json!({"username": format!("system:node:{node}"), "request": "", "signerName": ""});
            let request = json!({"metadata": {"name": name}, "spec": spec, "status": {"certificate": certificate}});
            Arc::new(serde_json::from_value(request).unwrap())
        };
        let applied = |new| Change::Applied { old: None, new };
        let unissued = UnissuedRequests::default();
        for (name, node) in [("a", "pi"), ("b", "pi"), ("c", "pi"), ("d", "nas")] {
            unissued.see(&applied(request(name, node, "")));
        }
        unissued.see(&applied(request("a", "pi", "cGVt")));
        unissued.see(&Change::Deleted(request("b", "pi", "")));

        let names = |node| Vec::from_iter(unissued.of(node).into_iter().map(|key| key.name));
        assert_eq!(names("pi"), ["c"]);
        assert_eq!(names("nas"), ["d"]);
    }
}
