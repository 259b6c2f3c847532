//! `sampan app list`.

use std::collections::BTreeMap;
use std::time::Duration;

use jiff::Timestamp;
use sampan_api::json::{Json as _, has_labels};
use sampan_api::{GroupVersionResource, Options, Quantity, Target, Verb};
use sampan_client::{Body, HttpsTransport, ListParams, Request, Transport as _};
use sampan_dashboard::links;
use sampan_diagnose::apps::{App as WorkloadState, AppState};
use sampan_diagnose::{Kind, Source};
use sampan_types::app::{App, workload_of};
use sampan_updates::WaitingUpdate;
use sampan_util::text::one_line;
use sampan_volumes_backup_commands::{Admin, AppContents, ClusterError};
use sampan_volumes_backup_core::Volume;
use sampan_volumes_backup_core::schedule::Frequency;
use sampan_volumes_backup_core::workloads::list_kind;
use serde_json::{Value, json};

use crate::backup::{relative, size};
use crate::print;
use crate::remote::is_forbidden;

const MAX_WIDTH: usize = 100;
const GAP: usize = 2;
const HEADER: [&str; 7] = [
    "NAME",
    "STATE",
    "ADDRESS",
    "MEMORY",
    "DISK",
    "LAST BACKUP",
    "VOLUMES",
];
/// The columns that give way, in this order, each with its min width.
const SHRINKING: [(usize, usize); 4] = [(6, 7), (2, 21), (0, 16), (2, 7)];
const DIAGNOSIS_TIMEOUT: Duration = Duration::from_secs(2);
const ROUTE_KINDS: [&str; 3] = ["Ingress", "IngressRoute", "HTTPRoute"];

/// What the rows are made of.
#[derive(Default)]
struct Facts {
    /// `None` if they cannot be read.
    states: Option<Vec<WorkloadState>>,
    volumes: Vec<(Volume, Frequency)>,
    /// The user may not list them.
    are_volumes_unknown: bool,
    /// By namespace and workload.
    pods: Index,
    services: Vec<Value>,
    routes: Vec<Value>,
    /// By namespace and name.
    pod_metrics: Index,
    updates: BTreeMap<App, WaitingUpdate>,
}

/// Objects by their namespace and a key, so that no row reads those of all other apps.
#[derive(Default)]
struct Index(BTreeMap<(String, String), Vec<Value>>);

impl Index {
    fn new(objects: Vec<Value>, key_of: fn(&Value) -> String) -> Self {
        let mut index = Self::default();
        for object in objects {
            let key = (object.namespace().to_owned(), key_of(&object));
            index.0.entry(key).or_default().push(object);
        }
        index
    }

    fn by_name(objects: Vec<Value>) -> Self {
        Self::new(objects, |object| object.name().to_owned())
    }

    fn get(&self, namespace: &str, key: &str) -> &[Value] {
        let found = self.0.get(&(namespace.to_owned(), key.to_owned()));
        found.map_or(&[], Vec::as_slice)
    }
}

/// One app.
pub(super) struct Row<'a> {
    contents: &'a AppContents,
    state: String,
    /// The images for which the last check has found an update.
    waiting_updates: Vec<String>,
    /// The best first.
    addresses: Vec<String>,
    memory_bytes: Option<u64>,
    /// The sizes of the volumes at their last backups; `None` for one that has had none.
    volume_bytes: Vec<Option<u64>>,
    /// Of the volumes that have not opted out.
    backups: Vec<Option<Timestamp>>,
    are_backups_unknown: bool,
}

/// An empty namespace stands for all. `workloads` includes the Pods.
pub(super) async fn rows<'a>(
    admin: &Admin,
    transport: HttpsTransport,
    namespace: &str,
    apps: &'a [AppContents],
    mut workloads: Vec<Value>,
) -> anyhow::Result<Vec<Row<'a>>> {
    workloads.retain(|object| object["kind"] == "Pod");
    let all = ListParams::default();
    let list = |kind| list_kind(&admin.cluster.client, kind, namespace, &all);
    let mut routes = Vec::new();
    for kind in ROUTE_KINDS {
        match list(kind).await {
            Err(error) if is_forbidden(&error) => print::warn(format_args!(
                "note: you may not list the kind {kind}, so addresses may be missing"
            )),
            listed => routes.extend(sampan_client::optional(listed)?.unwrap_or_default()),
        }
    }

    let source = Source::over(transport.clone(), "", None, DIAGNOSIS_TIMEOUT);
    let (pod_metrics, overview, updates, volumes, services) = tokio::join!(
        pod_metrics(&transport, namespace),
        source.overview(namespace),
        sampan_updates::waiting(&admin.cluster.client),
        admin.cluster.volumes(),
        list("Service"),
    );
    let problems = overview.list;
    let volumes = match volumes {
        Err(ClusterError::Api(error)) if is_forbidden(&error) => None,
        volumes => Some(volumes?),
    };
    let updates = updates.unwrap_or_else(|error| {
        print::warn(format_args!(
            "sampan: warning: cannot tell which apps have an update: {error}"
        ));
        BTreeMap::new()
    });
    let facts = Facts {
        updates,
        states: problems.is_complete.then_some(problems.apps),
        are_volumes_unknown: volumes.is_none(),
        volumes: volumes.unwrap_or_default(),
        pods: Index::new(workloads, workload_of),
        services: services?,
        routes,
        pod_metrics: Index::by_name(pod_metrics.unwrap_or_default()),
    };
    Ok(apps
        .iter()
        .map(|contents| Row::new(contents, &facts))
        .collect())
}

/// Without retries, since the metrics may be turned off, or wait for a node that is down.
async fn pod_metrics(transport: &HttpsTransport, namespace: &str) -> Option<Vec<Value>> {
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
    // Only the memory is shown, so a current rate of CPU use is not worth a second's wait.
    let options = Options {
        other: vec![("no_wait".to_owned(), "true".to_owned())],
        ..Options::default()
    };
    let request = Request {
        verb: Verb::List,
        target,
        options,
        body: Body::None,
    };
    let list = tokio::time::timeout(5 * DIAGNOSIS_TIMEOUT, transport.list(request));
    let items = list.await.ok()?.ok()?.items;
    items
        .iter()
        .map(|item| serde_json::from_slice(item).ok())
        .collect()
}

impl<'a> Row<'a> {
    fn new(contents: &'a AppContents, facts: &Facts) -> Self {
        let pods_of = |workload: &String| facts.pods.get(&contents.app.namespace, workload);
        let mut pods = Vec::from_iter(contents.workloads.iter().flat_map(pods_of));
        pods.sort_by_key(|pod| pod.name());
        let volumes = Vec::from_iter(
            contents
                .claim_keys()
                .into_iter()
                .map(|key| facts.volumes.iter().find(|(volume, _)| volume.claim == key)),
        );
        let backups = volumes.iter().filter_map(|found| match found {
            Some((_, Frequency::Never)) => None,
            found => Some(found.and_then(|(volume, _)| volume.status().last_success)),
        });
        let update = facts.updates.get(&contents.app);
        Self {
            contents,
            waiting_updates: update
                .map_or_else(Vec::new, |update| Vec::from_iter(update.images.clone())),
            state: facts
                .states
                .as_ref()
                .map_or_else(|| "unknown".to_owned(), |all| state(contents, all)),
            addresses: addresses(&pods, facts),
            memory_bytes: memory(&pods, &facts.pod_metrics),
            backups: backups.collect(),
            are_backups_unknown: facts.are_volumes_unknown,
            volume_bytes: volumes
                .iter()
                .map(|found| found.and_then(|(volume, _)| volume.status().bytes))
                .collect(),
        }
    }

    fn disk_bytes(&self) -> Option<u64> {
        self.volume_bytes
            .iter()
            .flatten()
            .copied()
            .reduce(u64::saturating_add)
    }

    pub(super) fn json(&self) -> Value {
        let AppContents {
            app,
            workloads,
            claims,
            ..
        } = self.contents;
        let claims = claims
            .iter()
            .map(|(claim, name)| json!({"name": name, "claim": claim}));
        json!({
            "name": app.title(), "namespace": app.namespace, "workloads": workloads, "volumes": Value::from_iter(claims),
            "lastBackup": self.backups.iter().min(), "state": self.state, "addresses": self.addresses,
            "waitingUpdates": self.waiting_updates,
            "memoryBytes": self.memory_bytes, "diskBytes": self.disk_bytes().filter(|_| !self.volume_bytes.contains(&None)),
        })
    }

    /// An app's last backup is that of its volume with the oldest one.
    fn cells(&self, name: String, addresses: &[String]) -> [String; 7] {
        let backup = match self.backups.iter().flatten().min() {
            Some(_) if self.backups.contains(&None) => "incomplete".to_owned(),
            Some(time) => relative(*time, Timestamp::now()),
            None if self.backups.is_empty() => "-".to_owned(),
            None if self.are_backups_unknown => "unknown".to_owned(),
            None => "never".to_owned(),
        };
        let disk = match self.disk_bytes() {
            Some(bytes) if self.volume_bytes.contains(&None) => format!(">{}", size(bytes)),
            Some(bytes) => size(bytes),
            None if self.volume_bytes.is_empty() => "-".to_owned(),
            None => "unknown".to_owned(),
        };
        let memory = self.memory_bytes.map_or_else(|| "-".to_owned(), size);
        let volumes = cell(self.contents.claims.values().cloned());
        let mut state = self.state.clone();
        if !self.waiting_updates.is_empty() {
            state.push_str(", update");
        }
        [
            name,
            state,
            cell(addresses.iter().cloned()),
            memory,
            disk,
            backup,
            volumes,
        ]
    }
}

fn cell(names: impl Iterator<Item = String>) -> String {
    let text = Vec::from_iter(names).join(",");
    if text.is_empty() {
        "-".to_owned()
    } else {
        text
    }
}

/// The worst state of its workloads, as `sampan status` has them.
fn state(contents: &AppContents, all: &[WorkloadState]) -> String {
    let own = all.iter().filter(|workload| {
        let subject = &workload.subject;
        let mut names = contents.workloads.iter();
        subject.namespace == contents.app.namespace
            && names.any(|name| name.ends_with(&subject.name))
            && contents
                .workloads
                .contains(&format!("{}/{}", subject.kind, subject.name))
    });
    // A job that has succeeded does not keep a stopped app up, and one that waits for its first run does not keep an app starting.
    let rank = |workload: &&WorkloadState| match workload.state {
        AppState::Down => 5,
        AppState::Degraded => 4,
        _ if workload.subject.kind == Kind::CronJob => 0,
        AppState::Starting => 3,
        AppState::Stopped => 1,
        _ if workload.last_success.is_some() => 0,
        _ => 2,
    };
    let worst = own
        .max_by_key(rank)
        .map_or(AppState::Stopped, |workload| workload.state);
    json!(worst).as_str().unwrap_or_default().to_owned()
}

/// Host names, then the ports of load balancers, then those on nodes.
fn addresses(pods: &[&Value], facts: &Facts) -> Vec<String> {
    let mut labels = Vec::from_iter(
        pods.iter()
            .map(|pod| (pod.namespace(), pod.at("metadata.labels"))),
    );
    // Replicas have the same.
    labels.dedup();
    let services = Vec::from_iter(facts.services.iter().filter(|service| {
        let selector = service.at("spec.selector");
        selector.as_object().is_some_and(|all| !all.is_empty())
            && labels.iter().any(|(namespace, labels)| {
                has_labels(selector, labels) && *namespace == service.namespace()
            })
    }));
    let links = facts
        .routes
        .iter()
        .flat_map(|route| links::of_route(route, &[]));
    let own = links.filter(|link| {
        services
            .iter()
            .any(|service| service.namespace() == link.namespace && service.name() == link.service)
    });
    let mut found = Vec::from_iter(own.filter_map(|link| {
        Some(
            link.url
                .split_once("://")?
                .1
                .trim_end_matches('/')
                .to_owned(),
        )
    }));
    found.sort_by_key(String::len);

    let socket = |address: &str, port: &Value| {
        let port = u16::try_from(port.as_u64()?).ok()?;
        Some(std::net::SocketAddr::new(address.parse().ok()?, port).to_string())
    };
    let node_address = pods.first().map_or("", |pod| pod.text("status.hostIP"));
    for service in services {
        let balancer = service.at("status.loadBalancer.ingress")[0].text("ip");
        let ports = service.list("spec.ports").iter();
        found.extend(ports.filter_map(|port| {
            socket(balancer, &port["port"]).or_else(|| socket(node_address, &port["nodePort"]))
        }));
    }
    for pod in pods {
        let ports = pod
            .list("spec.containers")
            .iter()
            .flat_map(|container| container.list("ports"));
        found.extend(ports.filter_map(|port| {
            let bound = port["hostIP"]
                .as_str()
                .filter(|address| !["0.0.0.0", "::"].contains(address));
            socket(
                bound.unwrap_or(pod.text("status.hostIP")),
                &port["hostPort"],
            )
        }));
    }

    let mut seen = std::collections::BTreeSet::new();
    found.retain(|address| seen.insert(address.clone()));
    found
}

/// The working set of all containers; `None` if none was measured.
fn memory(pods: &[&Value], pod_metrics: &Index) -> Option<u64> {
    let own = pods
        .iter()
        .flat_map(|pod| pod_metrics.get(pod.namespace(), pod.name()));
    let containers = own.flat_map(|sample| sample.list("containers"));
    let amounts =
        containers.filter_map(|container| container.text("usage.memory").parse::<Quantity>().ok());
    amounts
        .map(|amount| amount.as_f64() as u64)
        .reduce(u64::saturating_add)
}

/// With the first address of each app, and cut to [`MAX_WIDTH`].
pub(super) fn table(rows: &[Row<'_>]) -> Vec<String> {
    let mut cells = vec![HEADER.map(str::to_owned)];
    for row in rows {
        let AppContents { app, title, .. } = row.contents;
        let has_namesake = rows
            .iter()
            .any(|other| other.contents.title == *title && other.contents.app != *app);
        let name = if has_namesake {
            app.arguments()
        } else {
            title.clone()
        };
        cells.push(row.cells(name, row.addresses.get(..1).unwrap_or_default()));
    }
    fitted(&cells)
}

/// With all names in full.
pub(super) fn wide_table(rows: &[Row<'_>]) -> Vec<String> {
    let widen = |[name, state, address, memory, disk, backup, volumes]: [String; 7],
                 namespace: &str,
                 workloads: String| {
        [
            name,
            namespace.to_owned(),
            state,
            address,
            memory,
            disk,
            backup,
            volumes,
            workloads,
        ]
    };
    let mut cells = vec![widen(
        HEADER.map(str::to_owned),
        "NAMESPACE",
        "WORKLOADS".to_owned(),
    )];
    for row in rows {
        let AppContents {
            app,
            title,
            workloads,
            ..
        } = row.contents;
        let workloads = cell(workloads.iter().map(|name| name.to_lowercase()));
        cells.push(widen(
            row.cells(title.clone(), &row.addresses),
            &app.namespace,
            workloads,
        ));
    }
    print::table(&cells)
}

fn fitted(rows: &[[String; 7]]) -> Vec<String> {
    let mut widths: [usize; 7] = std::array::from_fn(|column| {
        rows.iter()
            .map(|row| row[column].chars().count())
            .max()
            .unwrap_or(0)
    });
    for (column, min_width) in SHRINKING {
        let total = widths.iter().sum::<usize>() + GAP * (widths.len() - 1);
        let spare = widths[column].saturating_sub(min_width);
        widths[column] -= spare.min(total.saturating_sub(MAX_WIDTH));
    }

    let line = |row: &[String; 7]| {
        let cells = row.iter().zip(widths).map(|(text, width)| {
            let mut text = one_line(text);
            if text.chars().count() > width {
                text = text.chars().take(width - 1).chain(['…']).collect();
            }
            format!("{text:<0$}", width + GAP)
        });
        String::from_iter(cells).trim_end().to_owned()
    };
    rows.iter().map(line).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_widest_row_fits_and_names_give_way_last() {
        let long = "a".repeat(300);
        let long = long.as_str();
        let widest = [
            long,
            "degraded, update",
            long,
            "1023.9 MiB",
            ">1023.9 GiB",
            "119 minutes ago",
            long,
        ];
        let lines = fitted(&[HEADER, widest].map(|row| row.map(str::to_owned)));
        assert!(
            lines.iter().all(|line| line.chars().count() <= MAX_WIDTH),
            "{lines:?}"
        );

        let usual = [
            "home-assistant",
            "up",
            "192.168.100.100:18123",
            "1.0 GiB",
            "1.0 GiB",
            "3 hours ago",
            long,
        ];
        let lines = fitted(&[HEADER, usual].map(|row| row.map(str::to_owned)));
        assert!(
            lines[1].starts_with("home-assistant  up     192.168.100.100:18123  "),
            "{lines:?}"
        );
    }

    #[test]
    fn host_names_come_before_ports_and_only_the_apps_own_count() {
        let pod = json!({
            "metadata": {"namespace": "a", "name": "web", "labels": {"app": "web"}}, "status": {"hostIP": "10.0.0.2"},
            "spec": {"containers": [{"ports": [{"hostPort": 81}, {"hostPort": 82, "hostIP": "127.0.0.1"}, {"containerPort": 83}]}]},
        });
        let service = |namespace: &str, address: &str| {
            json!({
                "metadata": {"namespace": namespace, "name": "web"}, "spec": {"selector": {"app": "web"}, "ports": [{"port": 81}]},
                "status": {"loadBalancer": {"ingress": [{"ip": address}]}},
            })
        };
        let route = |namespace: &str| {
            json!({
                "metadata": {"namespace": namespace},
                "spec": {"rules": [{"host": format!("{namespace}.local"), "http": {"paths": [{"backend": {"service": {"name": "web"}}}]}}]},
            })
        };
        let facts = Facts {
            services: vec![service("a", "10.0.0.2"), service("b", "10.0.0.9")],
            routes: vec![route("a"), route("b")],
            ..Facts::default()
        };
        assert_eq!(
            addresses(&[&pod], &facts),
            ["a.local", "10.0.0.2:81", "127.0.0.1:82"]
        );

        let sample = |namespace: &str| json!({"metadata": {"namespace": namespace, "name": "web"}, "containers": [{"usage": {"memory": "2Ki"}}]});
        let samples = Index::by_name(vec![sample("a"), sample("b")]);
        assert_eq!(memory(&[&pod], &samples), Some(2048));
    }
}
