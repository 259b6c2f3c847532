//! The objects that an object of any kind refers to, judged by the API's conventions for the names of fields.
//!
//! A wrong guess only keeps an object that could have gone.

use sampan_api::json::Json as _;
use serde_json::Value;

use crate::plan::namespace::SavedObject;
use crate::update::workload;

/// These describe other objects, or hold free text, and use none.
const PASSIVE_KINDS: [&str; 9] = [
    "ConfigMap",
    "ControllerRevision",
    "CustomResourceDefinition",
    "EndpointSlice",
    "Endpoints",
    "Node",
    "PersistentVolume",
    "ReplicatedVolume",
    "Secret",
];

struct Reference<'a> {
    /// Ends with the kind in lower case, without any last `s`.
    hint: String,
    namespace: &'a str,
    name: &'a str,
}

impl Reference<'_> {
    fn is_to(&self, object: &Value) -> bool {
        self.name == object.name()
            && ["", self.namespace].contains(&object.namespace())
            && self.hint.ends_with(&hint_of_kind(object.text("kind")))
    }
}

pub(super) struct References<'a> {
    user: &'a Value,
    all: Vec<Reference<'a>>,
    /// What could be host names in its containers' environments and command lines.
    hosts: Vec<&'a str>,
}

impl<'a> References<'a> {
    pub(super) fn of(user: &'a Value) -> Self {
        let mut references = Self {
            user,
            all: Vec::new(),
            hosts: possible_hosts(user),
        };
        if !PASSIVE_KINDS.contains(&user.text("kind")) {
            for (key, value) in user.as_object().into_iter().flatten() {
                if key != "metadata" && key != "status" {
                    references.collect(key, value);
                }
            }
        }
        references
    }

    fn collect(&mut self, key: &str, value: &'a Value) {
        match value {
            Value::String(name) => self.all.push(Reference {
                hint: hint_of_field(key),
                namespace: self.user.namespace(),
                name,
            }),
            Value::Array(items) => items.iter().for_each(|item| self.collect(key, item)),
            Value::Object(fields) => {
                if let Some(name) = value["name"].as_str() {
                    let kind = value["kind"].as_str();
                    self.all.push(Reference {
                        hint: kind.map_or_else(|| hint_of_field(key), hint_of_kind),
                        namespace: value["namespace"].as_str().unwrap_or(self.user.namespace()),
                        name,
                    });
                }
                fields
                    .iter()
                    .for_each(|(key, value)| self.collect(key, value));
            }
            _ => {}
        }
    }

    pub(super) fn include(&self, object: &Value) -> bool {
        let is_special = match object.text("kind") {
            super::CLAIM => {
                self.user.namespace() == object.namespace()
                    && workload::uses_claim(self.user, object.name())
            }
            super::VOLUME => self.user.text("spec.volumeName") == object.name(),
            "Service" => self.hosts.iter().any(|host| {
                let mut labels = host.split('.');
                labels.next() == Some(object.name())
                    && labels.next().unwrap_or(self.user.namespace()) == object.namespace()
                    && labels.next().is_none_or(|label| label == "svc")
            }),
            // An Ingress names Traefik's objects in its annotations.
            "Middleware" | "TLSOption" | "ServersTransport" => {
                let name = format!("{}-{}@", object.namespace(), object.name());
                self.user
                    .at("metadata.annotations")
                    .to_string()
                    .contains(&name)
            }
            _ => false,
        };
        is_special || self.all.iter().any(|reference| reference.is_to(object))
    }

    /// Whether it names a Service, and none but these objects.
    pub(super) fn has_only_services_among(&self, objects: &[&SavedObject]) -> bool {
        let services = self
            .all
            .iter()
            .filter(|reference| reference.hint == "service");
        let mut services = services.peekable();
        services.peek().is_some()
            && services.all(|service| objects.iter().any(|object| service.is_to(&object.saved)))
    }
}

fn possible_hosts(user: &Value) -> Vec<&str> {
    let lists = workload::CONTAINER_LISTS.iter();
    let containers = lists.flat_map(|list| workload::pod_spec(user).list(list));
    let texts = containers.flat_map(|container| {
        let values = container.list("env").iter().map(|entry| &entry["value"]);
        values
            .chain(container.list("command"))
            .chain(container.list("args"))
    });
    let is_separator = |letter: char| !letter.is_ascii_alphanumeric() && !"-._".contains(letter);
    let words = texts
        .filter_map(Value::as_str)
        .flat_map(|text| text.split(is_separator));
    words.filter(|word| !word.is_empty()).collect()
}

fn hint_of_kind(kind: &str) -> String {
    kind.to_ascii_lowercase().trim_end_matches('s').to_owned()
}

/// Such as `secret` for `secretName` and `secretKeyRef`.
fn hint_of_field(key: &str) -> String {
    let mut stem = key.trim_end_matches('s');
    for suffix in ["Name", "Ref", "Key"] {
        stem = stem.strip_suffix(suffix).unwrap_or(stem);
    }
    match stem {
        "backend" => "service".to_owned(),
        "parent" => "gateway".to_owned(),
        "certificate" => "secret".to_owned(),
        "claim" => hint_of_kind(super::CLAIM),
        _ => hint_of_kind(stem),
    }
}
