//! The routing table, and which route a request takes.

use std::borrow::Cow;
use std::collections::HashMap;
use std::sync::Arc;

use rustls::sign::CertifiedKey;
use sampan_client::ObjectKey;

use crate::annotations::Options;
use crate::auth::Users;
use crate::metrics::IngressMetrics;
use crate::upstream::Backend;

const ACME_CHALLENGES: &[u8] = b"/.well-known/acme-challenge/";

/// What the routes of one Ingress share.
pub(crate) struct Policy {
    pub(crate) ingress: ObjectKey,
    pub(crate) options: Options,
    pub(crate) access: Access,
    pub(crate) metrics: Arc<IngressMetrics>,
}

pub(crate) enum Access {
    Open,
    Basic(Arc<Users>),
    /// The Ingress is broken in a way that could expose its backends.
    Closed,
}

/// In the order of precedence among equally long paths.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum PathType {
    Exact,
    /// By path elements.
    Prefix,
    /// `ImplementationSpecific`: by characters.
    StringPrefix,
    /// The default backend, for what no path matches.
    Default,
}

pub(crate) struct Route {
    pub(crate) path: Vec<u8>,
    pub(crate) kind: PathType,
    pub(crate) backend: Arc<Backend>,
    pub(crate) policy: Arc<Policy>,
}

impl Route {
    fn matches(&self, path: &[u8]) -> bool {
        let rest = path.strip_prefix(self.path.as_slice());
        rest.is_some_and(|rest| match self.kind {
            PathType::Exact => rest.is_empty(),
            PathType::Prefix => rest.first().is_none_or(|byte| *byte == b'/'),
            PathType::StringPrefix => true,
            PathType::Default => false,
        })
    }

    /// A CA fetches its HTTP-01 challenge without credentials, and before there is a certificate to redirect to.
    pub(crate) fn is_acme_challenge(&self) -> bool {
        self.path.starts_with(ACME_CHALLENGES)
    }
}

/// Values by the host of a rule: a name, a wildcard, or empty for any host.
pub(crate) struct ByHost<T>(HashMap<String, T>);

impl<T> Default for ByHost<T> {
    fn default() -> Self {
        Self(HashMap::new())
    }
}

impl<T> ByHost<T> {
    pub(crate) fn entry(&mut self, host: &str) -> std::collections::hash_map::Entry<'_, String, T> {
        // Without its star a wildcard is what follows the first label of a name.
        self.0.entry(host.trim_start_matches('*').to_owned())
    }

    /// What applies to a host, most specific first.
    pub(crate) fn matching(&self, host: &str) -> impl Iterator<Item = &T> + Clone {
        let wildcard = host.find('.').map(|dot| &host[dot..]);
        let keys = [Some(host), wildcard, Some("")].into_iter().flatten();
        keys.filter_map(|key| self.0.get(key))
    }
}

#[derive(Default)]
pub(crate) struct Table {
    routes: ByHost<Vec<Route>>,
    pub(crate) certificates: ByHost<Arc<CertifiedKey>>,
}

impl Table {
    /// Fails with the Ingress that has this host and path already.
    pub(crate) fn add(&mut self, host: &str, route: Route) -> Result<(), ObjectKey> {
        let routes = self.routes.entry(host).or_default();
        let rank = |route: &Route| (std::cmp::Reverse(route.path.len()), route.kind);
        let found = routes
            .binary_search_by(|other| (rank(other), &other.path).cmp(&(rank(&route), &route.path)));
        match found {
            Ok(index) => Err(routes[index].policy.ingress.clone()),
            Err(index) => {
                routes.insert(index, route);
                Ok(())
            }
        }
    }

    /// `host` is in lower case and without a port; `path` comes from [`normalize`].
    pub(crate) fn find(&self, host: &str, path: &[u8]) -> Option<&Route> {
        let mut routes = self.routes.matching(host).flatten();
        let by_path = routes.clone().find(|route| route.matches(path));
        by_path.or_else(|| routes.find(|route| route.kind == PathType::Default))
    }
}

/// The path as a backend will read it: percent-decoded, without `;` parameters, with repeated slashes merged. Otherwise
/// `//admin` would miss the route that protects `/admin`. `None` if it has `.` or `..` elements, which backends resolve in different ways.
pub(crate) fn normalize(path: &str) -> Option<Cow<'_, [u8]>> {
    let mut path: Cow<'_, [u8]> = percent_encoding::percent_decode_str(path).into();
    if path.contains(&b';') {
        let mut is_parameter = false;
        path.to_mut().retain(|byte| {
            is_parameter = *byte == b';' || (is_parameter && *byte != b'/');
            !is_parameter
        });
    }
    if path.windows(2).any(|pair| pair == b"//") {
        path.to_mut()
            .dedup_by(|one, other| *one == b'/' && *other == b'/');
    }
    let is_dots = |element: &[u8]| matches!(element, b"." | b"..");
    let climbs = path.split(|byte| matches!(byte, b'/' | b'\\')).any(is_dots);
    (!climbs).then_some(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn path_parameters_hide_no_element() {
        assert_eq!(
            normalize("/;a/admin;x=1/y").as_deref(),
            Some(&b"/admin/y"[..])
        );
        assert_eq!(normalize("/open/..;/admin"), None);
    }
}
