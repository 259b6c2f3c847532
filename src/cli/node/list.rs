//! `sampan node list`.

use std::sync::Arc;

use clap::ArgMatches;
use k8s_openapi::api::core::v1::Node;
use sampan_api::json::Json as _;
use sampan_client::{Client, ListParams};
use sampan_util::text::is_unprintable;
use serde_json::{Value, json};

use crate::{connection, format, print, status};

pub(super) async fn run(matches: &ArgMatches) -> anyhow::Result<()> {
    let settings = connection::settings_for_trial_too(matches)?;
    let client = Client::new(Arc::new(connection::admin(&settings, "node")?));
    let nodes = client.list::<Node>(None, &ListParams::default()).await?;

    let objects = Vec::from_iter(nodes.iter().map(to_json));
    let columns = ["name", "role", "address", "status"];
    let mut rows = vec![columns.map(str::to_uppercase)];
    // Nodes have written these texts.
    rows.extend(
        objects
            .iter()
            .map(|node| columns.map(|key| node.text(key).replace(is_unprintable, " "))),
    );
    format::show(matches, &objects.into(), &print::table(&rows));
    Ok(())
}

pub(crate) fn to_json(node: &Node) -> Value {
    let (is_ready, reason) = status::readiness(node, None);
    let is_cordoned = node
        .spec
        .iter()
        .any(|spec| spec.unschedulable == Some(true));
    let state = match status::pressure(node) {
        _ if !is_ready => format!("not ready: {reason}"),
        Some(resource) => format!("short of {resource}"),
        None if is_cordoned => "ready, cordoned".to_owned(),
        None => "ready".to_owned(),
    };
    let is_server = node
        .metadata
        .labels
        .iter()
        .any(|labels| labels.contains_key(super::SERVER_LABEL));
    let mut addresses = node
        .status
        .iter()
        .flat_map(|status| status.addresses.iter().flatten());
    json!({
        "name": node.metadata.name,
        "role": if is_server { "server" } else { "agent" },
        "address": addresses.find(|entry| entry.type_ == "InternalIP").map(|entry| &entry.address),
        "ready": is_ready,
        "status": state,
    })
}
