//! Finds the nodes that have renewed an expired certificate by their pinned key.
//!
//! The record is the CertificateSigningRequest, which is retained for an hour. Unlike an Event, no node can change it.

use k8s_openapi::api::certificates::v1::CertificateSigningRequest;
use sampan_client::node_trust::{extra, returning_node};
use sampan_client::{Client, ListParams};
use sampan_diagnose::Layer;
use sampan_diagnose::problems::{Problem, Severity};
use sampan_message::command;
use tokio::time::timeout;

use crate::POLL;

/// Empty while the API is out: a later poll finds them.
pub(crate) async fn recent(client: &Client) -> Vec<Problem> {
    let all = ListParams::default();
    let list = client.list::<CertificateSigningRequest>(None, &all);
    match timeout(POLL / 4, list).await {
        Ok(Ok(requests)) => requests.iter().filter_map(event).collect(),
        Ok(Err(_)) | Err(_) => Vec::new(),
    }
}

fn event(request: &CertificateSigningRequest) -> Option<Problem> {
    let node = returning_node(request.spec.username.as_deref()?)?;
    let status = request
        .status
        .as_ref()
        .filter(|status| status.certificate.is_some())?;
    let mut conditions = status.conditions.iter().flatten();
    let approval = conditions.find(|condition| condition.type_ == "Approved")?;
    // On a bad link, one return can take several requests with the same expired certificate.
    let credential = request.spec.extra.as_ref()?.get(extra::CREDENTIAL_ID)?;
    let (_, fingerprint) = credential.first()?.split_once('=')?;

    let mut event = Problem::new(
        format!("node/{node}/returned/{fingerprint:.8}"),
        Severity::Warning,
        Layer::Node,
        format!("Node {node} is back, and has renewed its expired certificate by its key"),
        command!(
            "sudo sampan node revoke {}   # only if that machine is no longer yours",
            node
        ),
    );
    event.since = approval.last_update_time.as_ref().map(|time| time.0);
    Some(event)
}
