//! Reads every object of k3s through its API, at one revision.
//!
//! The API hides what differs between k3s's datastores: SQLite, etcd or SQL, protobuf, and the encryption of Secrets.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use sampan_api::meta::{self, items, text};
use sampan_api::registry::ServedVersion;
use sampan_api::{Registry, ResourceDef, custom};
use sampan_client::HttpsTransport;
use serde_json::Value;

use crate::Error;
use crate::objects::Object;

/// A page is held as a tree, and Helm's Secrets have up to a megabyte each.
const PAGE: &str = "50";
/// k3s may compact the revision away while it is read.
const ATTEMPTS: usize = 3;

#[derive(Default)]
pub(crate) struct Snapshot {
    pub(crate) version: String,
    pub(crate) revision: u64,
    pub(crate) objects: Vec<Object>,
    /// Resources that have objects and that Sampan does not serve.
    pub(crate) unsupported: Vec<String>,
    /// Fields that Sampan's API does not have, as `KIND PATH`.
    pub(crate) unknown_fields: BTreeSet<String>,
}

pub(crate) async fn snapshot(api: &HttpsTransport) -> Result<Snapshot, Error> {
    for _ in 1..ATTEMPTS {
        match read(api).await {
            Err(Error::Api { source, .. }) if source.is_expired() => {}
            result => return result,
        }
    }
    read(api).await
}

async fn get(api: &HttpsTransport, path: &str) -> Result<Value, Error> {
    let shown = path.split('?').next().unwrap_or_default();
    let body = api.get_path(path).await;
    let body = body.map_err(|error| Error::Api {
        path: shown.to_owned(),
        source: Box::new(error),
    })?;
    serde_json::from_slice(&body).map_err(|error| Error::malformed(shown, error))
}

fn prefix(group: &str, version: &str) -> String {
    match group {
        "" => format!("/api/{version}"),
        _ => format!("/apis/{group}/{version}"),
    }
}

async fn list(
    api: &HttpsTransport,
    path: &str,
    revision: u64,
    mut visit: impl FnMut(Value) -> Result<(), Error>,
) -> Result<(), Error> {
    let mut query = format!("resourceVersion={revision}&resourceVersionMatch=Exact");
    loop {
        let mut page = get(api, &format!("{path}?limit={PAGE}&{query}")).await?;
        for item in meta::items_mut(&mut page, &["items"]) {
            visit(item.take())?;
        }
        match text(&page, &["metadata", "continue"]) {
            "" => return Ok(()),
            token => {
                query = format!(
                    "continue={}",
                    String::from_iter(form_urlencoded::byte_serialize(token.as_bytes()))
                )
            }
        }
    }
}

async fn read(api: &HttpsTransport) -> Result<Snapshot, Error> {
    let now = get(api, "/api/v1/namespaces?limit=1").await?;
    let revision = text(&now, &["metadata", "resourceVersion"]).parse();
    let revision = revision.map_err(|error| Error::malformed("the resourceVersion", error))?;
    let mut snapshot = Snapshot {
        version: text(&get(api, "/version").await?, &["gitVersion"]).to_owned(),
        revision,
        ..Snapshot::default()
    };
    let registry = Registry::builtin();
    let mut custom_resources = Vec::new();
    list(
        api,
        "/apis/apiextensions.k8s.io/v1/customresourcedefinitions",
        revision,
        |definition| {
            custom_resources.extend(custom::resource_def(&definition).map(Arc::new));
            Ok(())
        },
    )
    .await?;
    let known = [registry.snapshot().resources(), &custom_resources[..]].concat();

    let mut served = discover(api, revision).await?;
    // Discovery lags behind a new CRD.
    for resource in &custom_resources {
        let versions = resource
            .versions
            .iter()
            .filter(|one| one.served)
            .map(|one| one.version.to_string());
        served.insert(
            (resource.group().to_owned(), resource.plural.to_string()),
            versions.collect(),
        );
    }
    for ((group, plural), versions) in served {
        let is_it = |one: &&Arc<ResourceDef>| {
            one.plural == plural && one.versions.iter().any(|one| one.group == group)
        };
        let resource = known.iter().find(is_it);
        if resource.is_some_and(|one| !one.is_stored() || (one.kind == "Event" && !one.is_custom()))
        {
            continue;
        }
        let path = |version: &str| format!("{}/{plural}", prefix(&group, version));
        // The storage version needs no conversion webhook.
        let common = resource.and_then(|resource| {
            let mut ours = [resource.storage_version()]
                .into_iter()
                .chain(&resource.versions);
            Some((
                resource,
                ours.find(|one| versions.iter().any(|theirs| one.version == *theirs))?,
            ))
        });
        match (common, versions.first()) {
            (Some((resource, version)), _) => {
                list(api, &path(&version.version), revision, |item| {
                    snapshot.add(resource, version, item)
                })
                .await?;
            }
            (None, Some(version))
                if items(
                    &get(api, &format!("{}?limit=1", path(version))).await?,
                    &["items"],
                )
                .is_empty() => {}
            (None, _) => snapshot.unsupported.push(format!("{plural}.{group}")),
        }
    }
    Ok(snapshot)
}

/// The versions of each group and plural that k3s itself stores. An aggregated API server keeps its own objects.
async fn discover(
    api: &HttpsTransport,
    revision: u64,
) -> Result<BTreeMap<(String, String), Vec<String>>, Error> {
    let mut aggregated = BTreeSet::new();
    list(
        api,
        "/apis/apiregistration.k8s.io/v1/apiservices",
        revision,
        |service| {
            if !service["spec"]["service"].is_null() {
                aggregated.insert(text(&service, &["metadata", "name"]).to_owned());
            }
            Ok(())
        },
    )
    .await?;
    let groups = get(api, "/apis").await?;
    let named = items(&groups, &["groups"]).iter().flat_map(|group| {
        let versions = items(group, &["versions"]).iter();
        versions.map(|version| (text(group, &["name"]), text(version, &["version"])))
    });
    let mut served: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for (group, version) in [("", "v1")].into_iter().chain(named) {
        if aggregated.contains(&format!("{version}.{group}")) {
            continue;
        }
        for resource in items(&get(api, &prefix(group, version)).await?, &["resources"]) {
            let plural = text(resource, &["name"]);
            if !plural.contains('/')
                && items(resource, &["verbs"])
                    .iter()
                    .any(|verb| verb == "list")
            {
                served
                    .entry((group.to_owned(), plural.to_owned()))
                    .or_default()
                    .push(version.to_owned());
            }
        }
    }
    Ok(served)
}

impl Snapshot {
    /// Brings a built-in object into the form that Sampan stores. A custom one has been pruned and defaulted by k3s.
    pub(crate) fn add(
        &mut self,
        resource: &Arc<ResourceDef>,
        version: &ServedVersion,
        mut item: Value,
    ) -> Result<(), Error> {
        meta::set(&mut item, &["kind"], &*resource.kind);
        meta::set(&mut item, &["apiVersion"], version.api_version());
        if !resource.is_custom() {
            let what = format!("{} {}", resource.kind, text(&item, &["metadata", "name"]));
            let unknown = resource
                .decode(version, &mut item)
                .map_err(|error| Error::malformed(what, error))?;
            self.unknown_fields.extend(
                unknown
                    .iter()
                    .map(|path| format!("{} {path}", resource.kind)),
            );
            resource.strategy.default(&mut item);
            resource.forget_empty(&mut item);
        }
        self.objects.push(Object::new(Arc::clone(resource), &item));
        Ok(())
    }
}
