//! Reserves the published dashboard's host: any other route there would get the cookies of paired devices.
//!
//! Routes that had the host before it was reserved keep it, and the dashboard's Ingress lists them. Age cannot tell
//! them apart, since an old route can be given a new host. See decision record 310.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::networking::v1::Ingress;
use sampan_client::nodes::annotation;
use sampan_client::{Client, Error, Patch, Reconciler, unless_gone};
use sampan_types::keys;
use sampan_util::Shutdown;
use serde_json::json;

use crate::compile::{Compiler, RetainedState};
use crate::metrics::Metrics;
use crate::problem::{Problem, Source};
use crate::routes::{Route, Table};
use crate::settings::NAMESPACE;
use crate::sources::ingress::source;
use crate::watches::{LoadResult, Watches};

/// The name of the dashboard's Ingress in `kube-system`.
pub const INGRESS: &str = "sampan-dashboard";

/// No route names this host, so one that serves it serves any under `.local`.
const UNNAMED_HOST: &str = "no-route-names-this-host.local";
const LOAD_TIMEOUT: Duration = Duration::from_secs(60);
const LOAD_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The dashboard's host, and the routes that may serve it too. The default reserves nothing.
#[derive(Default)]
pub(crate) struct Reservation {
    host: String,
    /// The entries of [`keys::HOST_SHARED_WITH`]; `None` while it is absent.
    shared_with: Option<BTreeSet<String>>,
}

fn is_dashboard(source: &Source) -> bool {
    source.kind == "Ingress" && source.key.namespace == NAMESPACE && source.key.name == INGRESS
}

/// Whether it is the dashboard or a setting of the ingress. Settings add only redirects and ACME challenges.
fn is_own(source: &Source) -> bool {
    is_dashboard(source) || ["ConfigMap", "HelmChartConfig"].contains(&source.kind)
}

fn hosts_of(ingress: &Ingress) -> impl Iterator<Item = &str> {
    let specs = ingress.spec.iter();
    let rules = specs.flat_map(|spec| spec.rules.iter().flatten());
    rules.filter_map(|rule| rule.host.as_deref())
}

impl Reservation {
    fn of(ingress: &Ingress) -> Option<Self> {
        let entries = |list: &str| {
            let entries = list.split(',').map(str::trim);
            let entries = entries.filter(|entry| !entry.is_empty());
            entries.map(str::to_owned).collect()
        };
        let host = hosts_of(ingress).find(|host| !host.is_empty())?;
        Some(Self {
            host: host.to_owned(),
            shared_with: annotation(&ingress.metadata, keys::HOST_SHARED_WITH).map(entries),
        })
    }

    /// The reserved host, unless this object may have it.
    pub(crate) fn withheld_from(&self, source: &Source) -> Option<&str> {
        let shared_with = self.shared_with.as_ref()?;
        // A route that keeps the host may need its Gateway's certificate.
        let is_needed = source.kind == "Gateway" && !shared_with.is_empty();
        let may_have = is_own(source) || is_needed || shared_with.contains(&source.to_string());
        (!may_have).then_some(&self.host)
    }

    /// Whether a route may take a request or a connection for `host`, however it has matched.
    pub(crate) fn admits(&self, route: &Route, host: &str) -> bool {
        host != self.host || self.withheld_from(&route.origin.source).is_none()
    }

    /// Whether `host` is the dashboard's alone.
    pub(crate) fn is_exclusive(&self, host: &str) -> bool {
        host == self.host && self.shared_with.as_ref().is_some_and(BTreeSet::is_empty)
    }
}

/// Runs before the routes.
pub(crate) fn compile(compiler: &mut Compiler<'_>) {
    let all = compiler.objects.ingresses();
    let Some(ingress) = all.iter().find(|ingress| is_dashboard(&source(ingress))) else {
        return;
    };
    let reservation = Reservation::of(ingress).unwrap_or_default();

    compiler.begin(source(ingress));
    for route in reservation.shared_with.iter().flatten() {
        compiler.warn(Problem::SharedHost(reservation.host.clone(), route.clone()));
    }
    compiler.out.table.reservation = reservation;
}

/// Whether a route that is listed under `pattern` singles out `host`, by its name or by a regular expression.
fn names(pattern: &str, route: &Route, host: &str) -> bool {
    let matches = |host: &str| route.matcher.matches_host(host) != Some(false);
    pattern == host || (pattern.is_empty() && matches(host) && !matches(UNNAMED_HOST))
}

impl Compiler<'_> {
    /// Whether to leave a route out for the host `pattern`. Warns of one that names the reserved host; a wildcard loses
    /// that host silently, as it does to any more specific route.
    pub(crate) fn is_reserved(&mut self, pattern: &str, route: &Route) -> bool {
        let reserved = self.out.hosts.withheld.as_ref();
        let Some(host) = reserved.filter(|host| names(pattern, route, host)).cloned() else {
            return false;
        };
        let is_left_out = pattern == host;
        self.warn(Problem::ReservedHost(host));
        is_left_out
    }
}

/// The routes other than the dashboard's that name `host` or can get its requests, each with whether it names it.
fn rivals<'a>(table: &'a Table, host: &'a str) -> Vec<(&'a Source, bool)> {
    let mut found = Vec::new();
    for listener in table.listeners() {
        let ordinary = table.routes_of(listener, host);
        let mut all = ordinary.iter().map(|(_, route)| *route);
        let dashboard = all.find(|route| is_dashboard(&route.origin.source));

        // Those of a virtual host win only by naming the host, whatever their priority.
        let virtual_routes = table.virtual_hosts.routes_of(listener, host).into_iter();
        let virtual_routes = virtual_routes.map(|(pattern, route)| (pattern, route, false));
        let ordinary = ordinary
            .into_iter()
            .map(|(pattern, route)| (pattern, route, true));
        for (pattern, route, has_priority) in ordinary.chain(virtual_routes) {
            let is_named = names(pattern, route, host);
            let can_win = route.matcher.matches_host(host) != Some(false)
                && dashboard.is_none_or(|dashboard| has_priority && route.beats(dashboard));
            let is_other = !is_own(&route.origin.source) && table.reservation.admits(route, host);
            if is_other && (is_named || can_win) {
                found.push((&route.origin.source, is_named));
            }
        }
    }
    found
}

/// The new value of [`keys::HOST_SHARED_WITH`], if it changes. Once it is set, routes can only leave it.
pub(crate) fn next_shared_with(table: &Table) -> Option<String> {
    let Reservation { host, shared_with } = &table.reservation;
    if host.is_empty() || table.reservation.is_exclusive(host) {
        return None;
    }
    let found = rivals(table, host).into_iter();
    let current = BTreeSet::from_iter(found.map(|(source, _)| source.to_string()));
    (shared_with.as_ref() != Some(&current)).then(|| Vec::from_iter(current).join(","))
}

/// Keeps [`keys::HOST_SHARED_WITH`] current. `table` must be compiled from complete lists, or a route would lose the host.
pub(crate) async fn update(
    table: &Table,
    ingresses: &[Arc<Ingress>],
    client: &Client,
) -> Result<(), Error> {
    let dashboard = ingresses
        .iter()
        .find(|ingress| is_dashboard(&source(ingress)));
    let Some((ingress, list)) = dashboard.zip(next_shared_with(table)) else {
        return Ok(());
    };
    let version = &ingress.metadata.resource_version;
    let metadata =
        json!({"resourceVersion": version, "annotations": {keys::HOST_SHARED_WITH: list}});
    let patch = Patch::Merge(json!({"metadata": metadata}));
    let patched = client.patch::<Ingress>(Some(NAMESPACE), INGRESS, &patch);
    unless_gone(patched.await)
}

/// A route that names `host`. The table must be compiled without the dashboard's Ingress.
pub(crate) fn named_by(table: &Table, host: &str) -> Option<Source> {
    let named = rivals(table, host)
        .into_iter()
        .find(|(_, is_named)| *is_named);
    named.map(|(source, _)| source.clone())
}

/// A route of any kind, other than the dashboard's, that names `host`. Wildcards do not count: no host would be free.
pub async fn find_user(client: &Client, host: &str) -> Result<Option<Source>, Error> {
    let stop = Shutdown::new();
    let api = Reconciler::new(client.clone(), stop.clone());
    let mut watches = Watches::new(stop.clone());
    let load = async {
        loop {
            match watches.load(&api).await {
                LoadResult::NoRoutes => return None,
                LoadResult::Ready(snapshot) if snapshot.is_complete => return Some(snapshot),
                _ => tokio::time::sleep(LOAD_POLL_INTERVAL).await,
            }
        }
    };
    let loaded = tokio::time::timeout(LOAD_TIMEOUT, load).await;
    stop.trigger();
    let loaded = loaded.map_err(|_| Error::Unreachable("cannot list the routes".to_owned()))?;
    let Some(mut snapshot) = loaded else {
        return Ok(None);
    };

    // An Ingress counts even if another controller serves it.
    let ingresses = &mut snapshot.ingresses;
    ingresses.retain(|ingress| !is_dashboard(&source(ingress)));
    let mut all = ingresses.iter();
    if let Some(ingress) = all.find(|ingress| hosts_of(ingress).any(|other| other == host)) {
        return Ok(Some(source(ingress)));
    }
    let compiled =
        crate::compile::compile(&*snapshot, &RetainedState::default(), &Metrics::default());
    Ok(named_by(&compiled.table, host))
}
