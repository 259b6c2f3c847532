//! Selects the objects of a list, watch or deletecollection by key prefix, labels and fields.

use std::sync::Arc;

use bytes::Bytes;
use sampan_api::selector::FieldTerm;
use sampan_api::{FieldSelector, ResourceDef, Selector, Status};

use super::call::Call;
use super::object::{Field as Path, Object, Selectable};
use super::topic::Subject;

#[derive(Debug, Clone)]
pub struct Filter {
    /// The key prefix.
    pub prefix: String,
    labels: Selector,
    fields: Vec<(Field, FieldTerm)>,
    /// Set if selectors must be evaluated on the converted object, whose labels and fields may differ from the stored
    /// ones.
    of_form: Option<Arc<[Path]>>,
}

#[derive(Debug, Clone, Copy)]
enum Field {
    Name,
    Namespace,
    /// Index into the resource's selectable fields.
    Selectable(usize),
}

impl Filter {
    pub fn of(call: &Call) -> Result<Self, Status> {
        let labels = match call.options.label_selector.as_deref() {
            None | Some("") => Selector::everything(),
            Some(text) => {
                Selector::parse(text).map_err(|error| Status::bad_request(error.to_string()))?
            }
        };
        let mut selector = match call.options.field_selector.as_deref() {
            None | Some("") => FieldSelector::default(),
            Some(text) => FieldSelector::parse(text)
                .map_err(|error| Status::bad_request(error.to_string()))?,
        };
        if let Some(name) = call.target.name.as_deref() {
            if selector.is_everything() {
                selector.terms.push(FieldTerm {
                    field: "metadata.name".to_owned(),
                    value: name.to_owned(),
                    equal: true,
                });
            } else if selector.exact("metadata.name") != Some(name) {
                return Err(Status::bad_request(
                    "fieldSelector metadata.name doesn't match requested name",
                ));
            }
        }
        let prefix = prefix(call, &selector);
        let fields: Vec<(Field, FieldTerm)> = selector
            .terms
            .into_iter()
            .map(|term| Ok((field(call, &term.field)?, term)))
            .collect::<Result<_, Status>>()?;
        let of_own = fields.iter().any(|(field, _)| !field.is_of_key());
        let of_form = call.def.custom.as_ref().is_some_and(|custom| {
            let by_webhook = !custom.webhook.is_null();
            let is_stored = call.version.version == custom.storage;
            (of_own && (by_webhook || !is_stored)) || (!labels.is_everything() && by_webhook)
        });
        Ok(Self {
            prefix,
            labels,
            fields,
            of_form: of_form.then(|| Path::of(&call.def)),
        })
    }

    /// The narrowest subject that covers every change that can match.
    pub fn subject(&self, call: &Call) -> Subject {
        let exact = |wanted: fn(&Field) -> bool| {
            let mut exact = self.fields.iter().filter(|(_, term)| term.equal);
            exact.find(|(field, _)| wanted(field))
        };
        // The prefix ends with the namespace, if the resource is namespaced and one is selected.
        let all = call.def.prefix();
        if (self.prefix != all || !call.def.is_namespaced())
            && let Some((_, term)) = exact(|field| matches!(field, Field::Name))
        {
            return Subject::Key(format!("{}{}", self.prefix, term.value).into());
        }
        // A custom resource's selectable fields change with its CRD.
        if !call.def.is_custom()
            && let Some((Field::Selectable(index), term)) =
                exact(|field| matches!(field, Field::Selectable(_)))
        {
            return Subject::Field(*index, term.value.as_str().into());
        }
        Subject::Key(self.prefix.as_str().into())
    }

    /// Whether every object under the prefix matches.
    pub fn is_everything(&self) -> bool {
        self.labels.is_everything() && self.fields.is_empty()
    }

    /// For each of `objects`, whether it matches.
    pub async fn matching(
        &self,
        call: &Call,
        objects: &[&Arc<Object>],
    ) -> Result<Vec<bool>, Status> {
        let Some(paths) = &self.of_form else {
            let matches = |object: &&Arc<Object>| self.matches(object, &object.selectable);
            return Ok(objects.iter().map(matches).collect());
        };
        let bytes: Vec<Bytes> = objects.iter().map(|object| object.bytes()).collect();
        let shown = call.show_all(bytes).await?;
        let pairs = objects.iter().zip(shown);
        pairs
            .map(|(object, shown)| {
                let selectable = Selectable::of_bytes(&shown, paths).map_err(Status::internal)?;
                Ok(self.matches(object, &selectable))
            })
            .collect()
    }

    /// Whether one object matches.
    pub async fn matches_one(&self, call: &Call, object: &Arc<Object>) -> Result<bool, Status> {
        match &self.of_form {
            None => Ok(self.matches(object, &object.selectable)),
            Some(_) => Ok(self.matching(call, &[object]).await? == [true]),
        }
    }

    fn matches(&self, object: &Object, selectable: &Selectable) -> bool {
        self.labels.matches(&selectable.labels)
            && self.fields.iter().all(|(field, term)| {
                let value = match field {
                    Field::Name => object.name(),
                    Field::Namespace => object.namespace(),
                    Field::Selectable(index) => selectable.fields.get(*index).unwrap_or_default(),
                };
                (value == term.value) == term.equal
            })
    }
}

impl Field {
    /// Known from the key alone.
    fn is_of_key(self) -> bool {
        matches!(self, Self::Name | Self::Namespace)
    }
}

/// The narrowest prefix that holds everything that can match.
fn prefix(call: &Call, selector: &FieldSelector) -> String {
    let all = call.def.prefix();
    if !call.def.is_namespaced() {
        return all;
    }
    match call.target.namespace.as_deref() {
        Some(namespace) if !namespace.is_empty() => format!("{all}{namespace}/"),
        _ => match selector.exact("metadata.namespace") {
            Some(namespace) if !namespace.is_empty() && !namespace.contains('/') => {
                format!("{all}{namespace}/")
            }
            _ => all,
        },
    }
}

fn is_plain(def: &ResourceDef) -> bool {
    !def.is_custom() && def.selectable.is_empty()
}

fn field(call: &Call, name: &str) -> Result<Field, Status> {
    let Some(name) = sampan_api::convert::field_to_storage(&call.version, name) else {
        return Err(Status::bad_request(unsupported(&call.def, name)));
    };
    match name {
        "metadata.name" => return Ok(Field::Name),
        // Cluster-scoped resources accept this field too, unless they have selectable fields of their own.
        "metadata.namespace" if call.def.is_namespaced() || is_plain(&call.def) => {
            return Ok(Field::Namespace);
        }
        _ => {}
    }
    if let Some(index) = call.def.selectable.iter().position(|one| one == name) {
        return Ok(Field::Selectable(index));
    }
    Err(Status::bad_request(unsupported(&call.def, name)))
}

/// The error message, whose wording depends on the kind.
fn unsupported(def: &ResourceDef, field: &str) -> String {
    match &*def.kind {
        "Job" => format!("field label {field:?} not supported for Job"),
        "ResourceSlice" => format!(
            "field label not supported for {}: {field}",
            def.storage_gvk()
        ),
        "CertificateSigningRequest"
        | "ClusterTrustBundle"
        | "PodCertificateRequest"
        | "Event"
        | "Namespace"
        | "Node"
        | "Pod"
        | "ReplicationController"
        | "Secret"
        | "Service"
            if !def.is_custom() =>
        {
            format!("field label not supported: {field}")
        }
        _ if def.is_custom() => format!("field label not supported: {field}"),
        _ => {
            let known = ["\"metadata.name\"", "\"metadata.namespace\""];
            format!(
                "{field:?} is not a known field selector: only {}",
                known.join(", ")
            )
        }
    }
}
