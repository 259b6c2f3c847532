//! One row for each Deployment, StatefulSet, DaemonSet and operator's Pod: its links, version, memory, disk, last backup and
//! replicas. The page puts the rows of one app together.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::future::join_all;
use sampan_api::json::{Json as _, has_labels, selects};
use sampan_api::{GroupVersionResource, Target};
use sampan_diagnose::{Failure, Kind, Query};
use sampan_types::app::App;
use sampan_updates::WaitingUpdate;
use serde_json::{Value, json};

use crate::links::{self, Link};
use crate::nodes::amount;
use crate::pages::Dashboard;

const WORKLOADS: [Kind; 3] = [Kind::Deployment, Kind::StatefulSet, Kind::DaemonSet];
const BUILT_IN_CONTROLLERS: [&str; 4] = ["ReplicaSet", "StatefulSet", "DaemonSet", "Job"];
const ROUTES: [Kind; 3] = [Kind::Ingress, Kind::IngressRoute, Kind::HTTPRoute];
const MAX_LINKS: usize = 6;
const UPDATES_TIMEOUT: Duration = Duration::from_secs(5);

/// What a row draws on beside its workload. Each is empty if it cannot be read.
#[derive(Default)]
struct Related<'a> {
    services: &'a [Value],
    pods: &'a [Value],
    links: Vec<Link<'a>>,
    pod_metrics: &'a [Value],
    /// The rows of [`crate::volumes`].
    claims: &'a [Value],
}

/// An empty namespace stands for all.
pub(crate) async fn apps(dashboard: &Dashboard, namespace: &str) -> Result<Value, Failure> {
    let source = &dashboard.source;
    let list =
        |kind: Kind| async move { source.fetch(&Query::List(kind, namespace.to_owned())).await };
    let (workloads, pods, routes, services, pod_metrics, claims, hosts, updates) = tokio::join!(
        join_all(WORKLOADS.map(list)),
        list(Kind::Pod),
        join_all(ROUTES.map(list)),
        list(Kind::Service),
        pod_metrics(dashboard, namespace),
        crate::volumes::volumes(source, namespace),
        crate::certificates::hosts(source, namespace),
        waiting_updates(dashboard)
    );

    let hosts = hosts.as_array().into_iter().flatten();
    let https_hosts = Vec::from_iter(hosts.map(|one| one.text("host")));
    let routes = routes.iter().flatten().flat_map(|list| list.list("items"));
    let services = services.unwrap_or_default();
    let pods = pods.unwrap_or_default();
    let related = Related {
        services: services.list("items"),
        pods: pods.list("items"),
        links: Vec::from_iter(routes.flat_map(|route| links::of_route(route, &https_hosts))),
        pod_metrics: pod_metrics.list("items"),
        claims: claims.as_array().map_or(&[], Vec::as_slice),
    };

    let mut rows = Vec::new();
    for (kind, list) in WORKLOADS.into_iter().zip(workloads) {
        let list = list?;
        rows.extend(
            list.list("items")
                .iter()
                .map(|one| row(kind, one, &related)),
        );
    }
    let pods = related.pods.iter().filter_map(operated);
    rows.extend(pods.map(|pod| row(Kind::Pod, &pod, &related)));
    add_app_totals(&mut rows, related.claims, &updates);
    let linked = BTreeSet::from_iter(rows.iter().filter(|row| row.has("link")).map(app_of));
    rows.sort_by_cached_key(|row| {
        (
            !linked.contains(&app_of(row)),
            app_of(row),
            row["link"].is_null(),
            row.text("name").to_owned(),
        )
    });
    Ok(rows.into())
}

fn app_of(row: &Value) -> [String; 2] {
    ["app", "namespace"].map(|field| row.text(field).to_owned())
}

/// Adds the disk, the backup and the waiting update of its whole app to each row. A claim that several services share counts once.
fn add_app_totals(rows: &mut [Value], claims: &[Value], updates: &BTreeMap<App, WaitingUpdate>) {
    let mut by_app = BTreeMap::<_, Vec<Value>>::new();
    for row in &*rows {
        let names = by_app.entry(app_of(row)).or_default();
        names.extend_from_slice(row.list("claims"));
    }
    for row in rows {
        let names = by_app.get(&app_of(row)).map_or(&[][..], Vec::as_slice);
        let is_own = |claim: &&Value| {
            claim["namespace"] == row["namespace"] && names.contains(&claim["name"])
        };
        let own = Vec::from_iter(claims.iter().filter(is_own));
        row["appDisk"] = disk(&own).into();
        row["appBackup"] = backup(&own).into();

        let id = app_of(row);
        let mut updates = updates.iter();
        let update = updates.find(|(app, _)| id == [app.title(), app.namespace.as_str()]);
        row["appUpdate"] = json!(update.map(|(_, update)| &update.images));
    }
}

/// Empty if they cannot be read, as with a kubeconfig for one namespace. The page never calls an app up to date.
async fn waiting_updates(dashboard: &Dashboard) -> BTreeMap<App, WaitingUpdate> {
    let client = dashboard.client.clone();
    let Some(client) = client.or_else(|| dashboard.source.remote_client()) else {
        return BTreeMap::new();
    };
    match tokio::time::timeout(UPDATES_TIMEOUT, sampan_updates::waiting(&client)).await {
        Ok(Ok(updates)) => return updates,
        Ok(Err(error)) => tracing::debug!(%error, "cannot read the waiting updates"),
        Err(_) => tracing::debug!("cannot read the waiting updates in time"),
    }
    BTreeMap::new()
}

/// Empty if they cannot be read.
async fn pod_metrics(dashboard: &Dashboard, namespace: &str) -> Value {
    let target = Target {
        resource: GroupVersionResource {
            group: "metrics.k8s.io".into(),
            version: "v1beta1".into(),
            resource: "pods".into(),
        },
        namespace: (!namespace.is_empty()).then(|| namespace.to_owned()),
        name: None,
        subresource: None,
    };
    dashboard.read(&target).await.unwrap_or_default()
}

/// A Pod that an operator runs, such as a database's, in the shape of a workload with one replica.
fn operated(pod: &Value) -> Option<Value> {
    let is_built_in = BUILT_IN_CONTROLLERS.contains(&pod.controller()?.text("kind"));
    if is_built_in || pod.text("spec.restartPolicy") == "Never" {
        return None;
    }
    Some(json!({
        "kind": Kind::Pod, "metadata": pod["metadata"], "spec": {"replicas": 1, "template": pod},
        "status": {"readyReplicas": i64::from(pod.is_ready())},
    }))
}

fn row(kind: Kind, workload: &Value, related: &Related<'_>) -> Value {
    let image = workload.at("spec.template.spec.containers")[0].text("image");
    let (ready, desired) = match kind {
        Kind::DaemonSet => ("status.numberReady", "status.desiredNumberScheduled"),
        _ => ("status.readyReplicas", "spec.replicas"),
    };
    let claims = own_claims(workload, related.claims);
    let links = links_of(workload, related);
    json!({
        "kind": kind, "namespace": workload.namespace(), "name": workload.name(), "app": App::of(workload).title(),
        "ready": workload.int(ready), "desired": workload.int(desired),
        "image": image, "version": version(image), "link": links.first(), "links": links,
        "claims": Value::from_iter(claims.iter().map(|claim| claim.text("name"))),
        "memory": memory(workload, related.pod_metrics), "backup": backup(&claims), "disk": disk(&claims),
    })
}

/// The tag, or else the start of the digest.
fn version(image: &str) -> String {
    let (name, digest) = image.split_once("@sha256:").unwrap_or((image, ""));
    let last = name.rsplit('/').next().unwrap_or_default();
    match last.split_once(':') {
        Some((_, tag)) => tag.to_owned(),
        None if digest.is_empty() => "latest".to_owned(),
        None => digest.chars().take(12).collect(),
    }
}

/// For each host of its routes the shortest URL, which is usually the front page. Then its published web ports.
fn links_of(workload: &Value, related: &Related<'_>) -> Vec<String> {
    let labels = workload.at("spec.template.metadata.labels");
    let selects_pods = |service: &&Value| {
        let selector = service.at("spec.selector");
        service.namespace() == workload.namespace()
            && selector.as_object().is_some_and(|all| !all.is_empty())
            && has_labels(selector, labels)
    };
    let services = Vec::from_iter(related.services.iter().filter(selects_pods));

    let leads_here = |link: &&Link<'_>| {
        link.namespace == workload.namespace()
            && services.iter().any(|one| one.name() == link.service)
    };
    let urls = related
        .links
        .iter()
        .filter(leads_here)
        .map(|link| &link.url);
    let mut all = Vec::from_iter(urls.cloned());
    all.sort_by_key(|url| (!url.starts_with("https:"), url.len()));

    let pods = related.pods.iter();
    let own = pods.filter(|pod| !pod.is_deleting() && is_pod_of(workload, pod));
    let pod = own.min_by_key(|pod| !pod.is_ready());
    let pod = pod.unwrap_or(&Value::Null);
    for service in services {
        all.extend(links::of_service(service, pod));
    }
    all.extend(links::of_host_ports(pod));

    let mut hosts = BTreeSet::new();
    all.retain(|url| hosts.insert(url.split('/').nth(2).map(str::to_owned)));
    all.truncate(MAX_LINKS);
    all
}

/// Also for the metrics of a Pod.
fn is_pod_of(workload: &Value, pod: &Value) -> bool {
    pod.namespace() == workload.namespace()
        && match workload.text("kind") {
            "Pod" => pod.name() == workload.name(),
            _ => selects(workload.at("spec.selector"), pod.at("metadata.labels")),
        }
}

/// The working set of all its containers; `None` if none was measured.
fn memory(workload: &Value, pod_metrics: &[Value]) -> Option<f64> {
    let pods = pod_metrics.iter().filter(|pod| is_pod_of(workload, pod));
    let containers = pods.flat_map(|pod| pod.list("containers"));
    let amounts = containers.filter_map(|one| amount(&one["usage"], "memory"));
    amounts.reduce(|sum, one| sum + one)
}

fn own_claims<'a>(workload: &Value, claims: &'a [Value]) -> Vec<&'a Value> {
    let is_used = |name: &str| {
        let mut volumes = workload.list("spec.template.spec.volumes").iter();
        let mut templates = workload.list("spec.volumeClaimTemplates").iter();
        let is_made_from = |template: &Value| {
            let ordinal = name.strip_prefix(&format!("{}-{}-", template.name(), workload.name()));
            ordinal.is_some_and(|ordinal| ordinal.parse::<u32>().is_ok())
        };
        volumes.any(|one| one.text("persistentVolumeClaim.claimName") == name)
            || templates.any(is_made_from)
    };
    let is_own =
        |claim: &&Value| claim["namespace"] == workload.namespace() && is_used(claim.text("name"));
    claims.iter().filter(is_own).collect()
}

/// `None` without claims. Only a backup measures what a claim holds, so `used` is known once all have a snapshot.
fn disk(own: &[&Value]) -> Option<Value> {
    let capacity: f64 = own
        .iter()
        .filter_map(|claim| amount(claim, "capacity"))
        .sum();
    let used: Option<f64> = own
        .iter()
        .map(|claim| claim.at("backup.bytes").as_f64())
        .sum();
    (!own.is_empty()).then(|| json!({"capacity": capacity, "used": used}))
}

/// `None` without claims. The time is that of the oldest last backup, since a restore needs them all.
fn backup(own: &[&Value]) -> Option<Value> {
    let times = Vec::from_iter(
        own.iter()
            .filter_map(|claim| claim.at("backup.time").as_i64()),
    );
    let summary = json!({
        "volumes": own.len(), "saved": times.len(), "time": times.iter().min(),
        "failed": own.iter().any(|claim| claim.int("backup.failures") > 0),
        "partial": own.iter().any(|claim| claim["partial"] == true),
    });
    (!own.is_empty()).then_some(summary)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_version_is_the_tag_or_the_digest() {
        for (image, expected) in [
            ("nginx", "latest"),
            ("registry.lan:5000/web", "latest"),
            ("registry.lan:5000/web:1.2@sha256:0123456789abcdef", "1.2"),
            ("web@sha256:0123456789abcdef", "0123456789ab"),
        ] {
            assert_eq!(version(image), expected);
        }
    }

    #[test]
    fn a_row_counts_only_what_belongs_to_its_workload() {
        let labels = json!({"app": "db"});
        let metadata =
            |namespace: &str| json!({"namespace": namespace, "name": "db", "labels": labels});
        let workload = json!({"metadata": metadata("a"), "status": {"readyReplicas": 1}, "spec": {
            "replicas": 2, "selector": {"matchLabels": labels}, "volumeClaimTemplates": [{"metadata": {"name": "data"}}],
            "template": {"metadata": {"labels": labels}, "spec": {"containers": [{"image": "postgres:17"}]}},
        }});
        let pod_metrics = ["a", "a", "b"].map(
            |one| json!({"metadata": metadata(one), "containers": [{"usage": {"memory": "1Ki"}}]}),
        );
        let claims = [("a", "data-db-0", Some(90)), ("a", "data-db-1", Some(50)), ("a", "data-db-2", None), ("a", "data-db-old-0", Some(1)), ("b", "data-db-0", Some(1))]
            .map(|(namespace, name, time)| json!({"namespace": namespace, "name": name, "capacity": "1Ki", "backup": {"time": time, "bytes": time}}));
        let links = [
            ("b", "http://b/"),
            ("a", "http://a/admin"),
            ("a", "http://a/db"),
        ]
        .map(|(namespace, url)| Link {
            namespace,
            service: "db",
            url: url.to_owned(),
        });
        let related = Related {
            services: &[json!({"metadata": metadata("a"), "spec": {"selector": labels}})],
            pods: &[],
            links: links.into(),
            pod_metrics: &pod_metrics,
            claims: &claims,
        };

        let full = row(Kind::StatefulSet, &workload, &related);
        assert_eq!(
            (full.text("link"), full.text("version")),
            ("http://a/db", "17")
        );
        assert_eq!(full["memory"], 2048.0);
        let numbers = [
            "ready",
            "desired",
            "backup.volumes",
            "backup.saved",
            "backup.time",
        ];
        assert_eq!(numbers.map(|path| full.int(path)), [1, 2, 3, 2, 50]);
        assert_eq!(full["disk"], json!({"capacity": 3072.0, "used": null}));
        assert_eq!(
            disk(&[&claims[0], &claims[1]]),
            Some(json!({"capacity": 2048.0, "used": 140.0}))
        );

        // Two services of one app share the claims.
        let mut rows = [full.clone(), full.clone()];
        add_app_totals(&mut rows, &claims, &BTreeMap::new());
        assert_eq!(rows[1]["appDisk"], full["disk"]);
        assert_eq!(full["links"], json!(["http://a/db"]));

        let bare = row(Kind::StatefulSet, &workload, &Related::default());
        assert!(!bare.has("link") && !bare.has("memory") && !bare.has("backup"));
    }

    #[test]
    fn only_a_pod_that_an_operator_keeps_running_has_a_row() {
        let pod = |name: &str, owner: &str, policy: &str| {
            json!({
                "metadata": {"name": name, "ownerReferences": [{"kind": owner, "controller": true}]},
                "spec": {"restartPolicy": policy}, "containers": [{"usage": {"memory": "1Ki"}}],
            })
        };
        let pods = [
            pod("db-1", "Cluster", "Always"),
            pod("web", "ReplicaSet", "Always"),
            pod("step", "Workflow", "Never"),
            json!({}),
        ];
        let related = Related {
            pod_metrics: &pods,
            ..Related::default()
        };
        let rows = Vec::from_iter(
            pods.iter()
                .filter_map(operated)
                .map(|pod| row(Kind::Pod, &pod, &related)),
        );
        assert_eq!(rows.len(), 1);
        assert_eq!(
            (rows[0].text("name"), rows[0]["memory"].as_f64()),
            ("db-1", Some(1024.0))
        );
    }
}
