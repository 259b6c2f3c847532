//! The paths that are no resources, and who gets to them. Paths of resources come from the resource table, and all of them
//! are [`Access::Authorized`].

use http::Method;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Access {
    /// A GET of exactly this path is answered before credentials are looked at.
    Public,
    /// The user, who may be `system:anonymous`, is authenticated, and an authorizer has to allow the request.
    Authorized,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Page {
    Index,
    Authorities,
    Health,
    Version,
    CoreVersions,
    CoreResources,
    Groups,
    Group,
    Resources,
    OpenApi,
    Metrics,
    HealthMetrics,
    Issuer,
    KeySet,
    Encryption,
    Rotation,
}

/// `*` stands for one part of a path, `**` for all that follow, or none.
pub const ROUTES: &[(&str, Access, Page)] = {
    use Access::{Authorized, Public};
    &[
        ("/", Authorized, Page::Index),
        // Who wants to join has no credentials that mean anything before it trusts us.
        ("/cacerts", Public, Page::Authorities),
        ("/healthz/**", Authorized, Page::Health),
        ("/livez/**", Authorized, Page::Health),
        ("/readyz/**", Authorized, Page::Health),
        ("/version", Authorized, Page::Version),
        ("/api", Authorized, Page::CoreVersions),
        ("/api/*", Authorized, Page::CoreResources),
        ("/apis", Authorized, Page::Groups),
        ("/apis/*", Authorized, Page::Group),
        ("/apis/*/*", Authorized, Page::Resources),
        ("/openapi/**", Authorized, Page::OpenApi),
        ("/metrics", Authorized, Page::Metrics),
        ("/metrics/slis", Authorized, Page::HealthMetrics),
        (
            "/.well-known/openid-configuration",
            Authorized,
            Page::Issuer,
        ),
        ("/openid/v1/jwks", Authorized, Page::KeySet),
        ("/sampan/v1/encryption", Authorized, Page::Encryption),
        ("/sampan/v1/encryption/rotation", Authorized, Page::Rotation),
    ]
};

/// The page that is shown without a look at who asks.
pub(super) fn public(method: &Method, path: &str) -> Option<Page> {
    let mut routes = ROUTES.iter();
    let route =
        routes.find(|(pattern, access, _)| *access == Access::Public && *pattern == path)?;
    (method == Method::GET).then_some(route.2)
}

/// The page of an authorized request, and the parts of the path that stand where its route has stars.
pub(super) fn authorized(path: &str) -> Option<(Page, Vec<&str>)> {
    let parts = split(path);
    ROUTES
        .iter()
        .filter(|(_, access, _)| *access == Access::Authorized)
        .find_map(|(pattern, _, page)| Some((*page, captures(pattern, &parts)?)))
}

fn captures<'p>(pattern: &str, parts: &[&'p str]) -> Option<Vec<&'p str>> {
    let (mut parts, mut found) = (parts.iter().copied(), Vec::new());
    for wanted in split(pattern) {
        match wanted {
            "**" => found.extend(parts.by_ref()),
            "*" => found.push(parts.next()?),
            _ if parts.next()? != wanted => return None,
            _ => {}
        }
    }
    parts.next().is_none().then_some(found)
}

/// The parts of a path; a slash at its end is allowed, empty parts are not.
fn split(path: &str) -> Vec<&str> {
    let inner = path.strip_prefix('/').unwrap_or(path);
    let inner = inner.strip_suffix('/').unwrap_or(inner);
    if inner.is_empty() {
        return if path.len() > 1 { vec![""] } else { Vec::new() };
    }
    inner.split('/').collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_are_split() {
        assert_eq!(split("/"), Vec::<&str>::new());
        assert_eq!(split("/api/"), ["api"]);
        assert_eq!(split("//api/v1"), ["", "api", "v1"]);
        assert_eq!(split("//"), [""]);
    }
}
