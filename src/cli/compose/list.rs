//! `sampan compose list`.

use std::sync::Arc;

use clap::ArgMatches;
use k8s_openapi::api::core::v1::Namespace;
use sampan_client::{Client, ListParams};
use sampan_types::keys;
use serde_json::{Value, json};

use crate::{cluster_access, print};

/// The lines to print. A project that is down is listed too, because it still has its data.
pub(super) async fn lines(matches: &ArgMatches, is_json: bool) -> anyhow::Result<Vec<String>> {
    let client = Client::new(Arc::new(cluster_access::for_compose(matches)?.transport));
    let namespaces = client
        .list::<Namespace>(None, &ListParams::default())
        .await?;
    let projects = namespaces
        .into_iter()
        .filter_map(|namespace| namespace.metadata.annotations)
        .filter(|annotations| annotations.contains_key(keys::COMPOSE_NAME))
        .map(|mut annotations| {
            [
                keys::COMPOSE_NAME,
                keys::COMPOSE_HOME_NODE,
                keys::COMPOSE_DIRECTORY,
            ]
            .map(|key| annotations.remove(key).unwrap_or_default())
        });

    if is_json {
        let objects = projects.map(
            |[name, node, directory]| json!({"name": name, "node": node, "directory": directory}),
        );
        return Ok(vec![format!("{:#}", Value::from_iter(objects))]);
    }
    let mut rows = vec![["NAME", "NODE", "DIRECTORY"].map(str::to_owned)];
    rows.extend(projects);
    Ok(print::table(&rows))
}
