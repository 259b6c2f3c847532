//! The parsed APIServices: the API group versions, their priorities, and which ones extension API servers serve. Pure.

use std::collections::BTreeMap;
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use sampan_api::meta::{boolean, get, integer, items, text};
use sampan_net::Trust;
use serde_json::Value;

use crate::url::root;

/// The label of APIServices that are managed automatically for locally served groups.
pub const MANAGED: &str = "kube-aggregator.kubernetes.io/automanaged";

/// The group of the APIService kind.
const OWN_GROUP: &str = "apiregistration.k8s.io";

/// How an APIService is managed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Managed {
    /// Only by its creator.
    No,
    /// Reconciled by this server at every start.
    AtStart,
    /// Reconciled by this server continuously.
    Always,
}

impl Managed {
    pub fn label(self) -> &'static str {
        match self {
            Self::No => "",
            Self::AtStart => "onstart",
            Self::Always => "true",
        }
    }

    fn of(object: &Value) -> Self {
        match text(object, &["metadata", "labels", MANAGED]) {
            "onstart" => Self::AtStart,
            "true" => Self::Always,
            _ => Self::No,
        }
    }
}

/// The Service of an extension API server, and how to verify its certificate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Backend {
    pub namespace: String,
    pub name: String,
    pub port: u16,
    /// The CA bundle (PEM); if empty, the system's trust store is used.
    pub authorities: String,
    pub unchecked: bool,
}

impl Backend {
    pub fn trust(&self) -> Trust {
        match (self.unchecked, self.authorities.is_empty()) {
            (true, _) => Trust::Anything,
            (false, true) => Trust::Machine,
            (false, false) => Trust::Authorities(self.authorities.clone()),
        }
    }

    /// `https://NAME.NAMESPACE.svc:PORT`
    pub fn url(&self) -> String {
        let host = crate::url::service_host(&self.namespace, &self.name);
        format!("https://{host}:{}", self.port)
    }
}

/// One APIService.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ApiServiceEntry {
    pub name: String,
    pub group: String,
    pub version: String,
    pub group_priority: i64,
    pub version_priority: i64,
    pub managed: Managed,
    /// `None` if the version is served locally.
    pub backend: Option<Backend>,
    pub available: bool,
}

impl ApiServiceEntry {
    pub fn parse(object: &Value) -> Self {
        let spec = get(object, "spec");
        let service = get(spec, "service");
        let backend = service.is_object().then(|| Backend {
            namespace: text(service, &["namespace"]).to_owned(),
            name: text(service, &["name"]).to_owned(),
            port: integer(service, &["port"])
                .and_then(|port| u16::try_from(port).ok())
                .unwrap_or(443),
            authorities: STANDARD
                .decode(text(spec, &["caBundle"]))
                .ok()
                .and_then(|pem| String::from_utf8(pem).ok())
                .unwrap_or_default(),
            unchecked: boolean(spec, &["insecureSkipTLSVerify"]),
        });
        let number = |key: &str| integer(spec, &[key]).unwrap_or_default();
        Self {
            name: text(object, &["metadata", "name"]).to_owned(),
            group: text(spec, &["group"]).to_owned(),
            version: text(spec, &["version"]).to_owned(),
            group_priority: number("groupPriorityMinimum"),
            version_priority: number("versionPriority"),
            managed: Managed::of(object),
            backend,
            available: availability(object)
                .is_some_and(|condition| text(condition, &["status"]) == "True"),
        }
    }

    /// `/apis/GROUP/VERSION`, or `/api/VERSION` for the core group.
    pub fn path(&self) -> String {
        root(&self.group, &self.version)
    }
}

/// The APIService's `Available` condition.
pub fn availability(object: &Value) -> Option<&Value> {
    let mut conditions = items(object, &["status", "conditions"]).iter();
    conditions.find(|condition| text(condition, &["type"]) == "Available")
}

/// All APIServices, by name.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Table(BTreeMap<String, Arc<ApiServiceEntry>>);

impl Table {
    pub fn all(&self) -> impl Iterator<Item = &Arc<ApiServiceEntry>> {
        self.0.values()
    }

    pub fn get(&self, name: &str) -> Option<&Arc<ApiServiceEntry>> {
        self.0.get(name)
    }

    /// A copy with one entry replaced or removed; `None` if nothing would change.
    pub fn with(&self, name: &str, new: Option<ApiServiceEntry>) -> Option<Self> {
        if self.0.get(name).map(|old| &**old) == new.as_ref() {
            return None;
        }
        let mut changed = self.clone();
        match new {
            Some(new) => changed.0.insert(name.to_owned(), Arc::new(new)),
            None => changed.0.remove(name),
        };
        Some(changed)
    }

    pub fn of_version(&self, group: &str, version: &str) -> Option<&Arc<ApiServiceEntry>> {
        self.0.get(&format!("{version}.{group}"))
    }

    /// The APIServices that extension API servers serve.
    pub fn delegated(&self) -> impl Iterator<Item = &Arc<ApiServiceEntry>> {
        self.all().filter(|one| one.backend.is_some())
    }

    /// The extension APIService that serves `path`, if any. An OpenAPI v3 path belongs to the version that it
    /// describes.
    pub fn of_path(&self, path: &str) -> Option<&Arc<ApiServiceEntry>> {
        let path = path.strip_prefix("/openapi/v3").unwrap_or(path);
        let mut parts = path.strip_prefix('/')?.split('/');
        let found = match parts.next()? {
            "api" => self.of_version("", "v1"),
            "apis" => {
                // Never delegate this group: no APIService could be changed back afterwards.
                let group = parts
                    .next()
                    .filter(|group| !group.is_empty() && *group != OWN_GROUP)?;
                self.of_version(group, parts.next()?)
            }
            _ => None,
        };
        found.filter(|one| one.backend.is_some())
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::json;

    use super::*;

    fn service(version: &str, spec: Value) -> ApiServiceEntry {
        let mut object = json!({"metadata": {"name": format!("{version}.m.example")},
            "spec": {"group": "m.example", "version": version, "groupPriorityMinimum": 7, "versionPriority": 8},
            "status": {"conditions": [{"type": "Available", "status": "True"}]}});
        for (key, value) in spec.as_object().unwrap() {
            object["spec"][key] = value.clone();
        }
        ApiServiceEntry::parse(&object)
    }

    #[test]
    fn requests_find_their_server() {
        let remote = service(
            "v1",
            json!({"service": {"namespace": "n", "name": "s", "port": 8443}, "caBundle": "UEVN"}),
        );
        let backend = remote.backend.clone().unwrap();
        assert_eq!(backend.url(), "https://s.n.svc:8443");
        assert!(matches!(backend.trust(), Trust::Authorities(pem) if pem == "PEM"));
        assert!(remote.available && remote.managed == Managed::No);
        let local = service("v2", json!({}));
        let table = Table::default().with("v1.m.example", Some(remote.clone()));
        let table = table.unwrap().with("v2.m.example", Some(local)).unwrap();
        for (path, found) in [
            ("/apis/m.example/v1", true),
            ("/apis/m.example/v1/", true),
            ("/apis/m.example/v1/namespaces/a/boats", true),
            ("/apis/m.example/v2/boats", false),
            ("/apis/m.example", false),
            ("/apis/m.example/", false),
            ("/apis", false),
            ("/api/v1/pods", false),
            ("/openapi/v3/apis/m.example/v1", true),
            ("/openapi/v3/apis/m.example/v2", false),
            ("/openapi/v2", false),
        ] {
            assert_eq!(table.of_path(path).is_some(), found, "{path}");
        }
        let mut own = remote.clone();
        own.group = OWN_GROUP.to_owned();
        let given_away = table.with("v1.apiregistration.k8s.io", Some(own)).unwrap();
        assert!(
            given_away
                .of_path("/apis/apiregistration.k8s.io/v1/apiservices")
                .is_none()
        );
        assert!(table.with("v1.m.example", Some(remote)).is_none());
        let table = table.with("v1.m.example", None).unwrap();
        assert!(table.of_path("/apis/m.example/v1").is_none());
    }
}
