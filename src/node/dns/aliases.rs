//! Further names of a Service within its namespace, which may have underscores and dots.

use std::collections::{BTreeSet, HashMap};
use std::net::IpAddr;

use k8s_openapi::api::core::v1::Service;
use sampan_client::ObjectKey;
use sampan_client::nodes::annotation;
use sampan_types::keys;

use crate::records::{Records, ServiceKind};

const MAX_ALIASES: usize = 64;
/// Leaves space for the namespace and the cluster's domain in a name of 253 bytes.
const MAX_ALIAS_BYTES: usize = 160;

/// Whether this is a name of letters, digits, `-`, `_` and dots that fits into a query.
pub fn is_valid_alias(alias: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_".contains(&byte);
    let is_label = |label: &str| (1..=63).contains(&label.len()) && label.bytes().all(is_allowed);
    alias.len() <= MAX_ALIAS_BYTES && alias.split('.').all(is_label)
}

/// The Services of each alias, by its namespace and lower-case name.
#[derive(Debug, Clone, Default)]
pub(crate) struct Aliases(HashMap<ObjectKey, BTreeSet<ObjectKey>>);

impl Aliases {
    pub(crate) fn add(&mut self, key: &ObjectKey, service: &Service) {
        let list = annotation(&service.metadata, keys::DNS_ALIASES).unwrap_or_default();
        let aliases = list
            .split(',')
            .map(str::trim)
            .filter(|alias| !alias.is_empty());
        let mut ignored = 0_usize;
        for (index, alias) in aliases.enumerate() {
            if index < MAX_ALIASES && is_valid_alias(alias) {
                let alias = ObjectKey::new(key.namespace.clone(), alias.to_ascii_lowercase());
                self.0.entry(alias).or_default().insert(key.clone());
            } else {
                ignored += 1;
            }
        }
        if ignored > 0 {
            tracing::warn!(service = %key, ignored, "ignoring DNS aliases that are invalid or beyond the first {MAX_ALIASES}");
        }
    }

    pub(crate) fn contains(&self, alias: &ObjectKey) -> bool {
        self.0.contains_key(alias)
    }

    pub(crate) fn remove(&mut self, service: &ObjectKey) {
        self.0.retain(|_, services| {
            services.remove(service);
            !services.is_empty()
        });
    }
}

/// The addresses of all Services with the alias that these labels below the cluster's domain name, if there are any.
pub(crate) fn resolve(labels: &[String], records: &Records) -> Option<Vec<IpAddr>> {
    let [alias @ .., namespace, branch] = labels else {
        return None;
    };
    let key = ObjectKey::new(namespace.clone(), alias.join("."));
    let services = records.aliases.0.get(&key)?;
    if branch != "svc" || records.service(&key).is_some() || hides_service(&key.name, records) {
        return None;
    }

    let mut found = BTreeSet::<IpAddr>::new();
    for service in services {
        match &records.service(service)?.kind {
            ServiceKind::Cluster(addresses) => found.extend(addresses),
            ServiceKind::Headless => {
                let endpoints = records.slices(service).flat_map(|slice| &slice.endpoints);
                let is_selected = records.endpoint_filter(service);
                let selected = endpoints.filter(|endpoint| is_selected(endpoint));
                found.extend(selected.map(|endpoint| endpoint.address));
            }
            ServiceKind::External(_) => {}
        }
    }
    (!found.is_empty()).then(|| Vec::from_iter(found))
}

/// Whether a later entry of a Pod's search path leads from this name to a Service, as from `kubernetes.default`.
pub(crate) fn hides_service(alias: &str, records: &Records) -> bool {
    let suffix = format!(".svc.{}", records.domain.to_ascii());
    let shortened =
        [suffix.trim_end_matches('.'), ".svc", ""].map(|suffix| alias.strip_suffix(suffix));
    shortened.into_iter().flatten().any(|name| {
        let mut labels = name.rsplit('.');
        let key = labels.next().zip(labels.next());
        key.is_some_and(|(namespace, service)| {
            records
                .service(&ObjectKey::new(namespace, service))
                .is_some()
        })
    })
}
