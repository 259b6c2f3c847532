//! Records the workloads of a restored namespace, so that none starts unasked on data that a newer image has written.

use k8s_openapi::api::core::v1::ConfigMap;
use sampan_client::{Client, Error, Patch};
use sampan_volumes_backup_core::plan::namespace::SavedObject;
use sampan_volumes_backup_core::update::restored::{self, CONFIG_MAP, may_have_data, name_key};
use sampan_volumes_backup_repository::NAMESPACE;
use serde_json::{Map, Value, json};

/// The generation of a new object.
const FIRST: &str = "1";

/// Comes before these workloads are created, because their Pods may start at once.
pub(super) async fn announce(client: &Client, workloads: &[&SavedObject]) -> Result<(), Error> {
    let own = workloads
        .iter()
        .filter(|object| may_have_data(&object.saved));
    let names = own.map(|object| (name_key(&object.saved), FIRST.into()));
    write(client, names.collect()).await
}

/// Puts the UIDs of the created workloads in place of their names, which the owner may use again.
pub(super) async fn record(client: &Client, workloads: &[Value]) -> Result<(), Error> {
    let own = workloads.iter().filter(|object| may_have_data(object));
    let mut changes = Map::from_iter(own.map(|object| (name_key(object), Value::Null)));
    let by_uid = restored::generations(workloads).into_iter();
    changes.extend(by_uid.map(|(uid, generation)| (uid, generation.into())));
    write(client, changes).await
}

async fn write(client: &Client, changes: Map<String, Value>) -> Result<(), Error> {
    if changes.is_empty() {
        return Ok(());
    }
    let mut empty = ConfigMap::default();
    empty.metadata.namespace = Some(NAMESPACE.to_owned());
    empty.metadata.name = Some(CONFIG_MAP.to_owned());
    match client.create(&empty).await {
        Err(error) if !error.is_already_exists() => return Err(error),
        _ => {}
    }
    let patch = Patch::Merge(json!({"data": changes}));
    client
        .patch::<ConfigMap>(Some(NAMESPACE), CONFIG_MAP, &patch)
        .await
        .map(drop)
}
