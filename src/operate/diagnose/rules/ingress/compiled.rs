//! Runs the built-in ingress's own compiler on the facts.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use k8s_openapi::api::core::v1::{ConfigMap, Secret, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::networking::v1::{Ingress, IngressClass};
use sampan_client::ObjectKey;
use sampan_ingress::{
    CustomObject, Finding, HttpPort, Objects, Problem, SETTINGS_NAME, SETTINGS_NAMESPACE,
};
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::facts::Query;
use crate::json::Json;
use crate::kind::Kind;
use crate::reader::{MissingFact, Need, Reader};
use crate::rules::routes;

struct FactObjects<'a, 'b> {
    reader: &'a Reader<'b>,
    kind: Kind,
    object: &'a Value,
    classes: &'a [Value],
    /// Something could not be read, so what seems to be missing may not be.
    lacks_service: Cell<bool>,
    lacks_list: Cell<bool>,
}

pub(super) struct Verdict {
    /// By the built-in ingress.
    pub(super) is_served: bool,
    pub(super) findings: Vec<Finding>,
}

pub(super) fn check(
    reader: &Reader<'_>,
    kind: Kind,
    object: &Value,
) -> Result<Verdict, MissingFact> {
    let objects = FactObjects::new(reader, kind, object)?;
    let (served, mut findings) = sampan_ingress::check(&objects);
    let (kind_name, key) = (
        kind.to_string(),
        ObjectKey::new(object.namespace(), object.name()),
    );
    let is_own = |source: &sampan_ingress::Source| source.kind == kind_name && source.key == key;
    let is_served = served.iter().any(is_own);
    findings.retain(|found| {
        let is_certain = match found.problem.cause() {
            Problem::NoService(_) => !objects.lacks_service.get(),
            Problem::Missing(..) => !objects.lacks_list.get(),
            _ => true,
        };
        is_certain && is_own(&found.source) && (is_served || kind == Kind::IngressRoute)
    });
    Ok(Verdict {
        is_served,
        findings,
    })
}

/// The ports of the entry points that an Ingress, IngressRoute or Gateway has chosen; empty if it has the usual ones.
pub(crate) fn http_ports(
    reader: &Reader<'_>,
    kind: Kind,
    object: &Value,
) -> Result<Vec<HttpPort>, MissingFact> {
    let chosen = object.annotation("ingress.sampan.io/entry-points");
    if kind == Kind::Gateway && chosen.is_none() {
        return Ok(Vec::new());
    }
    let (mut all, placements) =
        sampan_ingress::http_ports(&FactObjects::new(reader, kind, object)?);
    if kind == Kind::Gateway {
        let names = Vec::from_iter(chosen.unwrap_or_default().split(',').map(str::trim));
        all.retain(|port| {
            names
                .iter()
                .any(|name| name.eq_ignore_ascii_case(&port.entry_point))
        });
        return Ok(all);
    }

    let key = ObjectKey::new(object.namespace(), object.name());
    let own = placements
        .into_iter()
        .find(|(source, _)| source.kind == kind.to_string() && source.key == key);
    Ok(own.map(|(_, ports)| ports).unwrap_or_default())
}

fn decode<T: DeserializeOwned>(object: &Value) -> Option<Arc<T>> {
    T::deserialize(object).ok().map(Arc::new)
}

impl<'a, 'b> FactObjects<'a, 'b> {
    fn new(reader: &'a Reader<'b>, kind: Kind, object: &'a Value) -> Result<Self, MissingFact> {
        Ok(Self {
            classes: reader.list(Kind::IngressClass, "")?,
            reader,
            kind,
            object,
            lacks_service: Cell::new(false),
            lacks_list: Cell::new(false),
        })
    }

    /// The positions in the list of a kind that have one of the object's hosts.
    fn sharing_a_host(&self, kind: Kind, listed: &[Value]) -> BTreeSet<usize> {
        // The list may not have arrived yet.
        if listed.is_empty() {
            return BTreeSet::new();
        }
        let index = match kind {
            Kind::Ingress => &self.reader.facts.ingress_hosts,
            _ => &self.reader.facts.ingress_route_hosts,
        };
        let index = index.get_or_init(|| {
            let mut index = BTreeMap::<String, Vec<usize>>::new();
            for (position, other) in listed.iter().enumerate() {
                for host in routes::hosts(kind, other) {
                    index.entry(host).or_default().push(position);
                }
            }
            index
        });
        let own = routes::hosts(self.kind, self.object);
        own.iter()
            .filter_map(|host| index.get(host))
            .flatten()
            .copied()
            .collect()
    }

    /// The object itself, and those that can take a route from it.
    fn rivals<T: DeserializeOwned>(&self, kind: Kind, listed: &[Value]) -> Vec<Arc<T>> {
        let is_same = |other: &Value| {
            kind == self.kind
                && (other.namespace(), other.name())
                    == (self.object.namespace(), self.object.name())
        };
        let others = self
            .sharing_a_host(kind, listed)
            .into_iter()
            .map(|position| &listed[position])
            .filter(|other| !is_same(other));
        let mut all = Vec::from_iter(others.chain((kind == self.kind).then_some(self.object)));
        all.sort_by_key(|one| (one.namespace(), one.name()));
        all.into_iter().filter_map(decode).collect()
    }
}

impl Objects for FactObjects<'_, '_> {
    fn now(&self) -> i64 {
        self.reader.facts.now
    }

    fn ingresses(&self) -> Vec<Arc<Ingress>> {
        self.rivals(Kind::Ingress, self.reader.list_detail(Kind::Ingress, ""))
    }

    fn classes(&self) -> Vec<Arc<IngressClass>> {
        self.classes.iter().filter_map(decode).collect()
    }

    fn list(&self, kind: sampan_ingress::Kind) -> Vec<Arc<CustomObject>> {
        let (kind, namespace) = match kind {
            sampan_ingress::Kind::HelmChartConfig => (Kind::HelmChartConfig, SETTINGS_NAMESPACE),
            sampan_ingress::Kind::Middleware => (Kind::Middleware, ""),
            sampan_ingress::Kind::ServersTransport => (Kind::ServersTransport, ""),
            sampan_ingress::Kind::TlsOption => (Kind::TlsOption, ""),
            sampan_ingress::Kind::TraefikService if self.kind == Kind::IngressRoute => {
                (Kind::TraefikService, "")
            }
            sampan_ingress::Kind::IngressRoute if self.kind == Kind::IngressRoute => {
                return self.rivals(self.kind, self.reader.list_detail(self.kind, ""));
            }
            // No finding depends on the others.
            _ => return Vec::new(),
        };
        let query = Query::List(kind, namespace.to_owned());
        match self.reader.fact(&query, Need::Detail) {
            Ok(Ok(list)) => return list.list("items").iter().filter_map(decode).collect(),
            // The CRD is not installed.
            Ok(Err(failure)) if failure.code() == Some(404) => return Vec::new(),
            Ok(Err(failure)) => self.reader.record_gap(query, Need::Detail, failure),
            Err(missing) => missing,
        };
        self.lacks_list.set(true);
        Vec::new()
    }

    fn settings(&self) -> Option<Arc<ConfigMap>> {
        let key = (Kind::ConfigMap, SETTINGS_NAMESPACE, SETTINGS_NAME);
        decode(self.reader.lookup(key, Need::Detail).ok()??)
    }

    /// It matters only where a shared certificate replaces a Secret.
    fn issued(&self) -> Option<Arc<ConfigMap>> {
        self.object
            .at("spec.tls")
            .as_array()
            .map_or(self.object.has("spec.tls"), |all| !all.is_empty())
            .then_some(())?;
        decode(crate::rules::certificates::config_map(self.reader).ok()??)
    }

    fn service(&self, key: &ObjectKey) -> Option<Arc<Service>> {
        let service = self.reader.get(Kind::Service, &key.namespace, &key.name);
        decode(
            service
                .inspect_err(|_| self.lacks_service.set(true))
                .ok()??,
        )
    }

    /// The rules for Services check the endpoints.
    fn slices(&self, _: &ObjectKey) -> Vec<Arc<EndpointSlice>> {
        Vec::new()
    }

    fn secret(&self, key: &ObjectKey) -> Option<Option<Arc<Secret>>> {
        let secret = self
            .reader
            .lookup((Kind::Secret, &key.namespace, &key.name), Need::Detail);
        Some(secret.ok()?.and_then(decode))
    }
}
