//! The route model that every source compiles to, and which route a request takes.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::IpAddr;
use std::sync::Arc;

use crate::certificates::Certificates;
use crate::filters::Chain;
use crate::matcher::{Matcher, Text};
use crate::metrics::IngressMetrics;
use crate::problem::Source;
use crate::proxy::call::{Call, TrustedProxies};
use crate::proxy::upstream::Backends;
use crate::reservation::Reservation;
use crate::virtual_hosts::VirtualHosts;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Listener {
    pub(crate) port: u16,
    pub(crate) is_tls: bool,
    pub(crate) is_udp: bool,
}

impl std::fmt::Display for Listener {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(
            out,
            "{}{}",
            self.port,
            if self.is_udp { "/udp" } else { "" }
        )
    }
}

impl Listener {
    pub(crate) const HTTP: Self = Self::tcp(80, false);
    pub(crate) const HTTPS: Self = Self::tcp(443, true);
    pub(crate) const STANDARD: [Self; 2] = [Self::HTTP, Self::HTTPS];

    pub(crate) const fn tcp(port: u16, is_tls: bool) -> Self {
        Self {
            port,
            is_tls,
            is_udp: false,
        }
    }

    /// As a Service or a Pod names it.
    pub(crate) fn protocol(self) -> &'static str {
        if self.is_udp { "UDP" } else { "TCP" }
    }
}

/// What the routes of one object share.
pub(crate) struct Origin {
    pub(crate) source: Source,
    pub(crate) metrics: Arc<IngressMetrics>,
    pub(crate) access_log: bool,
}

/// The larger wins. The fields count in this order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Precedence {
    pub(crate) tier: Tier,
    /// On Traefik's scale: by default the length of the rule.
    pub(crate) priority: i64,
    pub(crate) tie_break: u8,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Tier {
    DefaultBackend,
    /// Answers only what no other route takes.
    Fallback,
    Ordinary,
    /// Applies to a whole listener.
    Listener,
    /// A CA fetches its HTTP-01 challenge without credentials, and before there is a certificate to redirect to.
    Challenge,
}

impl Precedence {
    pub(crate) const fn of(tier: Tier, priority: i64) -> Self {
        Self {
            tier,
            priority,
            tie_break: 1,
        }
    }
}

#[derive(Clone)]
pub(crate) struct Route {
    pub(crate) origin: Arc<Origin>,
    pub(crate) matcher: Arc<Matcher>,
    /// Equal for routes of one host that claim the same requests.
    pub(crate) claim: String,
    /// Losing the claim to an older route is worth no Warning.
    pub(crate) may_lose: bool,
    pub(crate) precedence: Precedence,
    /// As in Ingresses: whatever the priorities, it yields to such a route of a more specific host.
    pub(crate) is_host_first: bool,
    pub(crate) filters: Chain,
    pub(crate) backends: Arc<Backends>,
}

impl Route {
    /// Takes every request of its hosts, and has neither filters nor backends.
    pub(crate) fn new(origin: &Arc<Origin>, precedence: Precedence) -> Self {
        Self {
            origin: Arc::clone(origin),
            matcher: Arc::new(Matcher::EVERYTHING),
            claim: String::new(),
            may_lose: false,
            precedence,
            is_host_first: false,
            filters: Chain::new(),
            backends: Arc::default(),
        }
    }

    /// Whether the filters let a client's TCP or UDP stream pass.
    pub(crate) fn admits(&self, client: IpAddr) -> bool {
        self.filters.iter().all(|filter| filter.admits(client))
    }

    /// `self` is of a less specific host than `other`.
    pub(crate) fn beats(&self, other: &Self) -> bool {
        let is_by_host = self.is_host_first
            && other.is_host_first
            && self.precedence.tier == other.precedence.tier;
        !is_by_host && self.precedence > other.precedence
    }
}

/// Values by the host of a rule: a name, a wildcard, or empty for any host.
pub(crate) struct ByHost<T> {
    names: HashMap<String, T>,
    /// By what follows the star.
    wildcards: HashMap<String, T>,
    pub(crate) any: Option<T>,
}

impl<T> Default for ByHost<T> {
    fn default() -> Self {
        Self {
            names: HashMap::new(),
            wildcards: HashMap::new(),
            any: None,
        }
    }
}

impl<T> ByHost<T> {
    pub(crate) fn get_or_insert_with(&mut self, host: &str, create: impl FnOnce() -> T) -> &mut T {
        match host.strip_prefix('*') {
            Some(rest) => self.wildcards.entry(rest.to_owned()).or_insert_with(create),
            None if host.is_empty() => self.any.get_or_insert_with(create),
            None => self.names.entry(host.to_owned()).or_insert_with(create),
        }
    }

    /// Each host as a rule writes it, but a wildcard without its star.
    fn iter(&self) -> impl Iterator<Item = (&str, &T)> {
        let named = self.names.iter().chain(&self.wildcards);
        let named = named.map(|(host, value)| (host.as_str(), value));
        named.chain(self.any.iter().map(|value| ("", value)))
    }

    /// What applies to this host and not to all, the more specific first.
    pub(crate) fn specific(&self, host: &str) -> impl Iterator<Item = &T> + use<'_, T> {
        let dot = host.bytes().position(|byte| byte == b'.');
        let wildcard = dot.and_then(|dot| self.wildcards.get(&host[dot..]));
        self.names.get(host).into_iter().chain(wildcard)
    }
}

#[derive(Default)]
pub(crate) struct Table {
    /// Each list is in the order of precedence.
    routes: BTreeMap<Listener, ByHost<Vec<Arc<Route>>>>,
    pub(crate) virtual_hosts: VirtualHosts,
    pub(crate) certificates: Certificates,
    pub(crate) trusted: TrustedProxies,
    pub(crate) reservation: Reservation,
    /// Served even if no route uses them, like the standard ports.
    pub(crate) reserved: BTreeSet<Listener>,
    /// TCP ports that may have routes both with and without TLS.
    pub(crate) mixed_ports: BTreeSet<u16>,
}

impl Table {
    pub(crate) fn listeners(&self) -> impl Iterator<Item = Listener> {
        let used = self.routes.keys().chain(self.virtual_hosts.listeners());
        let all = used.chain(&self.reserved).copied();
        BTreeSet::from_iter(all.chain(Listener::STANDARD)).into_iter()
    }

    /// One for each port. That of a mixed port is ready for TLS.
    pub(crate) fn sockets(&self) -> BTreeSet<Listener> {
        let socket = |one: Listener| match !one.is_udp && self.mixed_ports.contains(&one.port) {
            true => Listener::tcp(one.port, true),
            false => one,
        };
        self.listeners().map(socket).collect()
    }

    /// Whether an Ingress or an IngressRoute uses the listener.
    pub(crate) fn has_routes(&self, listener: Listener) -> bool {
        self.routes.contains_key(&listener)
    }

    /// Fails with the source of a route that has the same claim already.
    pub(crate) fn add(
        &mut self,
        listener: Listener,
        host: &str,
        route: &Arc<Route>,
    ) -> Result<(), Source> {
        let routes = self
            .routes
            .entry(listener)
            .or_default()
            .get_or_insert_with(host, Vec::new);
        let end =
            routes.partition_point(|other| Reverse(other.precedence) <= Reverse(route.precedence));
        let equals = routes[..end].iter().rev();
        let mut equals = equals.take_while(|other| other.precedence == route.precedence);
        if let Some(holder) = equals.find(|other| other.claim == route.claim) {
            return Err(holder.origin.source.clone());
        }
        routes.insert(end, Arc::clone(route));
        Ok(())
    }

    /// Another object whose route for every path of this host comes before `route`.
    pub(crate) fn shadowing(
        &self,
        listener: Listener,
        host: &str,
        route: &Route,
    ) -> Option<Source> {
        let routes = self.routes.get(&listener)?.names.get(host)?;
        let mut before = routes
            .iter()
            .take_while(|other| other.precedence > route.precedence);
        let takes_all = before.find(|other| {
            matches!(&*other.matcher, Matcher::Path(Text::Elements(prefix)) if prefix.is_empty())
                && other.precedence.tier == route.precedence.tier
                && other.origin.source != route.origin.source
                && !other.may_lose
        });
        takes_all.map(|other| other.origin.source.clone())
    }

    /// Whether the route gets ordinary requests: challenges and fallbacks do not count.
    fn is_serving(&self, listener: Listener, host: &str, route: &Route) -> bool {
        !route.may_lose
            && route.precedence.tier != Tier::Challenge
            && self.shadowing(listener, host, route).is_none()
    }

    /// Whether an Ingress or IngressRoute gets requests by a rule for exactly this host.
    pub(crate) fn serves(&self, source: &Source, host: &str) -> bool {
        self.routes.iter().any(|(listener, hosts)| {
            let mut routes = hosts.names.get(host).into_iter().flatten();
            routes.any(|route| {
                route.origin.source == *source && self.is_serving(*listener, host, route)
            })
        })
    }

    /// Each host with each route that gets requests for it.
    pub(crate) fn served_hosts(&self) -> Vec<(&str, &Route)> {
        let mut all = Vec::from_iter(self.virtual_hosts.routes());
        for (listener, hosts) in &self.routes {
            for (host, routes) in hosts.iter() {
                all.extend(routes.iter().map(|route| (*listener, host, &**route)));
            }
        }
        all.retain(|(listener, host, route)| self.is_serving(*listener, host, route));
        let served = all.into_iter();
        Vec::from_iter(served.map(|(_, host, route)| (host, route)))
    }

    /// 2 if one of the routes that `is_meant` names this host, 1 if one has a wildcard for it, else 0.
    pub(crate) fn host_level(
        &self,
        listener: Listener,
        host: &str,
        is_meant: impl Fn(&Arc<Route>) -> bool,
    ) -> u8 {
        let has = |routes: &Vec<Arc<Route>>| routes.iter().any(&is_meant);
        match self.routes.get(&listener) {
            Some(hosts) if hosts.names.get(host).is_some_and(has) => 2,
            Some(hosts) => hosts.specific(host).any(has).into(),
            None => 0,
        }
    }

    /// The routes that are listed for `host`, each with the name or the wildcard that it is listed under.
    pub(crate) fn routes_of<'a>(
        &'a self,
        listener: Listener,
        host: &'a str,
    ) -> Vec<(&'a str, &'a Arc<Route>)> {
        let Some(hosts) = self.routes.get(&listener) else {
            return Vec::new();
        };
        let wildcard = host
            .find('.')
            .and_then(|dot| hosts.wildcards.get(&host[dot..]));
        let lists = [
            (host, hosts.names.get(host)),
            ("*", wildcard),
            ("", hosts.any.as_ref()),
        ];
        let mut all = Vec::new();
        for (pattern, routes) in lists {
            all.extend(routes.into_iter().flatten().map(|route| (pattern, route)));
        }
        all
    }

    /// `path` comes from [`crate::path::normalize`].
    pub(crate) fn find(&self, call: &Call<'_>, path: &[u8]) -> Option<&Arc<Route>> {
        let hosts = self.routes.get(&call.peer.listener)?;
        let mut best: Option<&Arc<Route>> = None;
        for routes in hosts.specific(&call.host).chain(&hosts.any) {
            let mut better = routes
                .iter()
                .filter(|route| self.reservation.admits(route, &call.host))
                .filter(|route| best.is_none_or(|best| route.beats(best)));
            best = better
                .find(|route| route.matcher.matches(call, path))
                .or(best);
        }
        best
    }
}
