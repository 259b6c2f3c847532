//! The part of the routing table for Gateways and for TCP and UDP routes: a request goes to one listener by its host, and then to one of that listener's routes.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use http::StatusCode;
use rustls::sign::CertifiedKey;

use crate::certificates::Certificate;
use crate::problem::Source;
use crate::proxy::call::Call;
use crate::routes::{Listener, Route, Table, Tier};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Mode {
    Http,
    /// The backend gets the TLS stream as it is.
    Passthrough,
    /// The backend gets what is inside the TLS stream.
    Terminate,
    Tcp,
    Udp,
}

/// Among the routes of one hostname, the larger wins.
pub(crate) type Rank = [usize; 5];

/// The Gateway listeners with one port and hostname.
pub(crate) struct VirtualHost {
    hostname: String,
    pub(crate) mode: Mode,
    /// The port that clients connect to.
    port: u16,
    pub(crate) certificates: Vec<Arc<Certificate>>,
    /// With their hostnames, in the order of precedence.
    routes: Vec<(String, Rank, Arc<Route>)>,
}

/// The hosts of a listener are sorted, the most specific first.
#[derive(Default)]
pub(crate) struct VirtualHosts(BTreeMap<Listener, Vec<VirtualHost>>);

/// An empty pattern is any host, and a star stands for one or more labels. `host` may be a wildcard too.
pub(crate) fn covers(pattern: &str, host: &str) -> bool {
    match pattern.strip_prefix('*') {
        Some(suffix) => host.len() > suffix.len() && host.ends_with(suffix),
        None => pattern.is_empty() || pattern == host,
    }
}

/// Begins with 0 for any host, 1 for a wildcard and 2 for a name.
fn specificity(pattern: &str) -> (u8, usize) {
    let level = u8::from(!pattern.is_empty()) * (2 - u8::from(pattern.starts_with('*')));
    (level, pattern.len())
}

impl VirtualHost {
    /// Fails with the source of an earlier route that takes the same requests.
    pub(crate) fn add(&mut self, host: &str, rank: Rank, route: &Arc<Route>) -> Result<(), Source> {
        let mut all = self.routes.iter();
        if let Some((.., holder)) =
            all.find(|other| other.0 == host && other.1 == rank && other.2.claim == route.claim)
        {
            return Err(holder.origin.source.clone());
        }
        let end = self
            .routes
            .partition_point(|other| (specificity(&other.0), other.1) >= (specificity(host), rank));
        self.routes
            .insert(end, (host.to_owned(), rank, Arc::clone(route)));
        Ok(())
    }

    fn routes_of(&self, host: &str) -> impl Iterator<Item = (u8, &Arc<Route>)> {
        let fitting = self.routes.iter().filter(move |one| covers(&one.0, host));
        fitting.map(|(hostname, _, route)| (specificity(hostname).0, route))
    }
}

impl VirtualHosts {
    pub(crate) fn listeners(&self) -> impl Iterator<Item = &Listener> {
        self.0.keys()
    }

    /// Every route, with its listener and hostname.
    pub(crate) fn routes(&self) -> impl Iterator<Item = (Listener, &str, &Route)> {
        self.0.iter().flat_map(|(listener, hosts)| {
            let routes = hosts.iter().flat_map(|host| &host.routes);
            routes.map(|(hostname, _, route)| (*listener, hostname.as_str(), &**route))
        })
    }

    /// Creates it unless it exists, which it may do in another mode.
    pub(crate) fn entry(
        &mut self,
        listener: Listener,
        hostname: &str,
        mode: Mode,
        port: u16,
    ) -> &mut VirtualHost {
        let hosts = self.0.entry(listener).or_default();
        let known = hosts.iter().position(|one| one.hostname == hostname);
        let index = known.unwrap_or_else(|| {
            let end =
                hosts.partition_point(|one| specificity(&one.hostname) >= specificity(hostname));
            let host = VirtualHost {
                hostname: hostname.to_owned(),
                mode,
                port,
                certificates: Vec::new(),
                routes: Vec::new(),
            };
            hosts.insert(end, host);
            end
        });
        &mut hosts[index]
    }

    fn get(&self, listener: Listener, host: &str) -> Option<&VirtualHost> {
        let mut hosts = self.0.get(&listener)?.iter();
        hosts.find(|one| covers(&one.hostname, host))
    }

    /// The routes that can get requests or TLS connections for `host`, each with its hostname.
    pub(crate) fn routes_of(&self, listener: Listener, host: &str) -> Vec<(&str, &Arc<Route>)> {
        let found = self.get(listener, host);
        let found = found.filter(|found| ![Mode::Tcp, Mode::Udp].contains(&found.mode));
        let routes = found.into_iter().flat_map(|found| &found.routes);
        let fitting = routes.filter(|(hostname, ..)| covers(hostname, host));
        Vec::from_iter(fitting.map(|(hostname, _, route)| (hostname.as_str(), route)))
    }

    /// Whether some connections are not HTTP. With TLS, the server name must then be known before the handshake begins.
    pub(crate) fn has_streams(&self, listener: Listener) -> bool {
        let mut hosts = self.0.get(&listener).into_iter().flatten();
        hosts.any(|one| one.mode != Mode::Http)
    }
}

impl Table {
    /// The route, and the port that the client connected to.
    ///
    /// An Ingress keeps its requests unless a Gateway's route names the host more exactly, so that none can cut a hole in a guarded host.
    pub(crate) fn route(
        &self,
        call: &Call<'_>,
        path: &[u8],
    ) -> Result<(&Arc<Route>, u16), StatusCode> {
        let (listener, of_ingress) = (call.peer.listener, self.find(call, path));
        let host = self.virtual_hosts.get(listener, &call.host);
        let Some(host) = host else {
            return of_ingress
                .map(|route| (route, listener.port))
                .ok_or(StatusCode::NOT_FOUND);
        };
        let found = host
            .routes_of(&call.host)
            .filter(|(_, route)| self.reservation.admits(route, &call.host))
            .find(|(_, route)| host.mode == Mode::Http && route.matcher.matches(call, path));
        let wins = |other: &&Arc<Route>| {
            found.is_none_or(|(level, _)| {
                let own = self.host_level(listener, &call.host, |one| Arc::ptr_eq(one, other));
                (other.precedence.tier, own) >= (Tier::Ordinary, level)
            })
        };
        if let Some(route) = of_ingress.filter(wins) {
            return Ok((route, listener.port));
        }
        let server_name = call.peer.server_name.as_deref();
        let greeted = server_name.and_then(|name| self.virtual_hosts.get(listener, name));
        // Browsers reuse a connection for every name in its certificate, and open another on 421.
        if greeted.is_some_and(|greeted| !std::ptr::eq(greeted, host)) {
            return Err(StatusCode::MISDIRECTED_REQUEST);
        }
        found
            .map(|(_, route)| (route, host.port))
            .ok_or(StatusCode::NOT_FOUND)
    }

    /// What becomes of a connection, and its route unless it is HTTP. `None` closes it. `name` is empty without TLS.
    pub(crate) fn stream(
        &self,
        listener: Listener,
        name: &str,
        client: IpAddr,
    ) -> Option<(Mode, Option<Arc<Route>>)> {
        let http = Some((Mode::Http, None));
        let of_ingress = http
            .clone()
            .filter(|_| listener == Listener::HTTPS || self.has_routes(listener));
        let Some(host) = self.virtual_hosts.get(listener, name) else {
            return of_ingress;
        };
        if host.mode == Mode::Http {
            return http;
        }
        let routes = host.routes_of(name);
        let mut routes = routes.filter(|(_, route)| self.reservation.admits(route, name));
        match routes.find(|(_, route)| route.matcher.matches_stream(name, client)) {
            Some((level, route)) if level.max(1) > self.host_level(listener, name, |_| true) => {
                route
                    .admits(client)
                    .then(|| (host.mode, Some(Arc::clone(route))))
            }
            _ => of_ingress,
        }
    }

    pub(crate) fn certificate(&self, listener: Listener, name: &str) -> Option<Arc<CertifiedKey>> {
        if self.reservation.is_exclusive(name)
            && let Some(key) = self.certificates.covering(name)
        {
            return Some(key);
        }
        let Some(host) = self.virtual_hosts.get(listener, name) else {
            return self.certificates.select(name);
        };
        let covering = host.certificates.iter().find(|one| one.covers(name));
        let own = covering.or(host.certificates.first());
        let own = own.map(|one| Arc::clone(&one.key));
        let is_shared = listener == Listener::HTTPS || self.reserved.contains(&listener);
        // A listener for any host must not replace the certificates of the Ingresses beside it.
        match covering.is_some() && !(is_shared && host.hostname.is_empty()) {
            true => own,
            false => self.certificates.select(name).or(own),
        }
    }
}
