//! Which route has lost a conflict, and whose each host is. Pure.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use crate::compile::Compiled;
use crate::issuing::Request;
use crate::problem::Source;
use crate::virtual_hosts::covers;

/// The routes of one compilation, with their objects and hosts.
pub(crate) struct Claims<'a> {
    /// By UID, like `routes`.
    objects: BTreeMap<&'a Option<String>, &'a ObjectMeta>,
    routes: BTreeMap<&'a Option<String>, &'a Source>,
    /// The hosts whose requests can reach a route.
    served: BTreeMap<&'a Source, BTreeSet<&'a str>>,
    /// The routes that lost any of their requests to another.
    losers: BTreeSet<&'a Source>,
    owners: BTreeMap<&'a str, &'a Source>,
}

/// What a route has to do with a host.
#[derive(Clone, Copy)]
enum Interest {
    /// It serves `/`.
    Root,
    /// It serves another path.
    Path,
    /// It wants a certificate.
    Certificate,
}

/// Whether a route has had its hosts since its creation. An alias or a Gateway can change them without a new generation.
fn has_original_hosts(route: &Source, object: &ObjectMeta) -> bool {
    let mut annotations = object.annotations.iter().flatten();
    object.generation == Some(1)
        && ["Ingress", "IngressRoute"].contains(&route.kind)
        && !annotations.any(|(key, _)| key.to_ascii_lowercase().contains("server-alias"))
}

impl<'a> Claims<'a> {
    pub(crate) fn new(
        compiled: &'a Compiled,
        objects: impl Iterator<Item = &'a ObjectMeta>,
    ) -> Self {
        let routes = compiled.served.iter();
        let routes = routes.chain(compiled.gateways.routes.keys());
        let findings = compiled.findings.iter();
        let conflicts = findings.filter(|finding| finding.problem.is_conflict());
        let mut claims = Self {
            objects: objects.map(|object| (&object.uid, object)).collect(),
            routes: routes.map(|route| (&route.uid, route)).collect(),
            served: BTreeMap::new(),
            losers: conflicts.map(|finding| &finding.source).collect(),
            owners: BTreeMap::new(),
        };

        let mut candidates = Vec::new();
        for (host, route) in compiled.table.served_hosts() {
            let source = &route.origin.source;
            claims.served.entry(source).or_default().insert(host);
            let interest = if route.matcher.allows_root() {
                Interest::Root
            } else {
                Interest::Path
            };
            candidates.push((host, source, interest));
        }
        for request in &compiled.hosts.requests {
            if let Some(route) = claims.route(request) {
                let hosts = request.hosts.iter();
                candidates.extend(hosts.map(|host| (host.as_str(), route, Interest::Certificate)));
            }
        }
        candidates.sort_by_cached_key(|&(_, route, interest)| {
            let object = claims.object(route);
            let is_unchanged = object.is_some_and(|object| has_original_hosts(route, object));
            let rank = match interest {
                Interest::Root => 0,
                Interest::Path if is_unchanged => 0,
                Interest::Path => 1,
                Interest::Certificate => 2,
            };
            (rank, object.map(|object| &object.creation_timestamp), route)
        });
        for (host, route, _) in candidates {
            claims.owners.entry(host).or_insert(route);
        }
        claims
    }

    pub(super) fn object(&self, source: &Source) -> Option<&'a ObjectMeta> {
        self.objects.get(&source.uid).copied()
    }

    /// `None` for a request of the settings or of a TLSStore.
    pub(super) fn route(&self, request: &Request) -> Option<&'a Source> {
        self.routes.get(&request.route.uid).copied()
    }

    /// The oldest route that serves the host, or else the oldest that wants a certificate for it. An old route can be
    /// given a path of any host, so one that was changed comes last unless it serves `/`.
    pub(super) fn owner(&self, host: &str) -> Option<&'a Source> {
        self.owners.get(host).copied()
    }

    /// Whether the route lost a conflict and gets no request for this host.
    pub(super) fn has_lost(&self, route: &Source, host: &str) -> bool {
        let mut served = self.served.get(route).into_iter().flatten();
        // The table has some wildcards without their star.
        let overlaps = |own: &&str| {
            covers(own, host) || covers(host, own) || (own.starts_with('.') && host.ends_with(own))
        };
        self.losers.contains(route) && !served.any(overlaps)
    }

    /// Whether the route lost a conflict and gets no request at all.
    pub(super) fn has_lost_all(&self, route: &Source) -> bool {
        self.losers.contains(route) && !self.served.contains_key(route)
    }
}
