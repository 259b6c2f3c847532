//! Installs the CRDs of Sampan's own resources, most of which come with their first object.

use std::time::Duration;

use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use sampan_types::crd::CustomResource;
use serde_json::Value;

use crate::client::target_of;
use crate::{Client, Error, ListParams, Patch, Resource, optional};

/// The name of a [`singleton`].
pub const SINGLETON: &str = "cluster";
pub const ESTABLISH_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// Creates or updates a kind's CRD. RBAC can limit this to one name, unlike [`create`].
pub async fn define<K: CustomResource>(client: &Client) -> Result<(), Error> {
    let target = target_of::<CustomResourceDefinition>(None, Some(&K::crd_name()));
    let client = client.with_field_manager("sampan");
    client
        .patch_raw(&target, &Patch::Apply(K::crd()))
        .await
        .map(drop)
}

/// All objects of a kind, and none if its CRD does not exist yet.
pub async fn list<K: Resource>(client: &Client) -> Result<Vec<K>, Error> {
    Ok(optional(client.list(None, &ListParams::default()).await)?.unwrap_or_default())
}

/// The one object of a kind that describes the whole cluster, or an empty one.
pub async fn singleton<K: Resource + Default>(client: &Client) -> Result<K, Error> {
    Ok(client.get_opt(None, SINGLETON).await?.unwrap_or_default())
}

/// Brings the CRD up to date, and then creates the object.
pub async fn define_and_create<K: CustomResource + Resource>(
    client: &Client,
    object: &K,
) -> Result<K, Error> {
    define::<K>(client).await?;
    once_served(ESTABLISH_TIMEOUT, || client.create(object)).await
}

/// Creates a CRD. Fails with AlreadyExists rather than change one that the user may have installed.
pub async fn create(client: &Client, crd: Value) -> Result<(), Error> {
    let target = target_of::<CustomResourceDefinition>(None, None);
    client.create_raw(&target, crd).await.map(drop)
}

/// Repeats the first write to a new CRD's resource while it fails with NotFound, with pauses of `timeout` in all.
///
/// It does not watch for `Established`, because most components may write their own CRD but read none.
pub async fn once_served<T, F>(timeout: Duration, write: impl Fn() -> F) -> Result<T, Error>
where
    F: Future<Output = Result<T, Error>>,
{
    let mut waited = Duration::ZERO;
    loop {
        match write().await {
            Err(error) if error.is_not_found() && waited < timeout => waited += RETRY_INTERVAL,
            written => return written,
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

/// Changes the object that `metadata` names, or creates it.
pub async fn modify<K: CustomResource + Resource + Default + PartialEq>(
    client: &Client,
    metadata: ObjectMeta,
    change: impl FnOnce(&mut K),
) -> Result<(), Error> {
    modify_with_definer(client, client, metadata, change).await
}

/// Like [`modify`], for a `client` that may not create CRDs: `definer` creates the missing one.
pub async fn modify_with_definer<K: CustomResource + Resource + Default + PartialEq>(
    client: &Client,
    definer: &Client,
    metadata: ObjectMeta,
    change: impl FnOnce(&mut K),
) -> Result<(), Error> {
    let before = client
        .get_opt::<K>(
            metadata.namespace.as_deref(),
            metadata.name.as_deref().unwrap_or_default(),
        )
        .await?;
    let mut after = before.clone().unwrap_or_default();
    change(&mut after);
    match before {
        Some(before) if before == after => Ok(()),
        Some(_) => client.update(&after).await.map(drop),
        None => {
            *after.metadata_mut() = metadata;
            if optional(client.create(&after).await)?.is_some() {
                return Ok(());
            }
            let timeout = match create(definer, K::crd()).await {
                Ok(()) => ESTABLISH_TIMEOUT,
                Err(error) if error.is_already_exists() => Duration::ZERO,
                Err(error) => return Err(error),
            };
            once_served(timeout, || client.create(&after))
                .await
                .map(drop)
        }
    }
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::ConfigMap;
    use sampan_api::{Reason, Status, Verb};

    use super::*;
    use crate::testing::FakeServer;

    #[tokio::test(start_paused = true)]
    async fn only_not_found_is_repeated_and_only_until_the_timeout() {
        let mut object = ConfigMap::default();
        object.metadata.name = Some("a".to_owned());
        object.metadata.namespace = Some("ns".to_owned());

        for (reason, failures, succeeds) in [
            (Reason::NotFound, 2, true),
            (Reason::NotFound, 3, false),
            (Reason::Forbidden, 1, false),
        ] {
            let server = FakeServer::new();
            for _ in 0..failures {
                server.fail_next(Verb::Create, "configmaps", Status::new(reason, "refused"));
            }
            let client = server.client();
            let written = once_served(RETRY_INTERVAL * 2, || client.create(&object)).await;
            assert_eq!(written.is_ok(), succeeds, "{failures} times {reason:?}");
        }
    }
}
