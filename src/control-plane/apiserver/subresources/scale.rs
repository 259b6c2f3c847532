//! The `scale` subresource: a uniform view of any resource that has replicas.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use sampan_api::field::{ErrorList, Path};
use sampan_api::meta::{self, at, get, integer, text};
use sampan_api::resource::PatchType;
use sampan_api::{ResourceDef, Selector, Status, Verb, patch, schema};
use sampan_client::Body;
use serde_json::{Value, json};

use super::HandlerCall;
use crate::registry::call::Call;
use crate::registry::hooks::Subresource;
use crate::registry::server::{ANY, ApiServer};
use crate::registry::write::{MODIFIED, Source};
use crate::request::{ApiRequest, Reply};

mod owners;

const GROUP: &str = "autoscaling";

/// The placeholder that a patch sees if a custom resource has no replicas. If it remains, no count was specified.
const UNSET: i32 = i32::MIN;

pub(super) struct Scale;

impl Subresource for Scale {
    fn serves(&self) -> Vec<(&'static str, &'static str, &'static str)> {
        vec![
            ("", "replicationcontrollers", "scale"),
            ("apps", "deployments", "scale"),
            ("apps", "replicasets", "scale"),
            ("apps", "statefulsets", "scale"),
            (ANY, ANY, "scale"),
        ]
    }

    fn handle(
        &self,
        server: ApiServer,
        def: Arc<ResourceDef>,
        request: ApiRequest,
    ) -> BoxFuture<'static, Result<Reply, Status>> {
        Box::pin(async move {
            let mut plain = HandlerCall::new(server, def, request)?.only(&[
                Verb::Get,
                Verb::Update,
                Verb::Patch,
            ])?;
            if plain.call.verb == Verb::Get {
                let (places, object) = (places(&plain.call), plain.current().await?);
                if places.lacks_replicas(&object) {
                    return Err(Status::internal(places.of_replicas("does not exist")));
                }
                return Ok(plain.reply(200, &places.scale_of(&object)));
            }
            let places = places(&plain.call);
            let mut source = Rescale {
                change: change(&mut plain)?,
                places,
                is_owned: false,
            };
            let written = plain.call.update(&mut source).await?;
            let object = plain.call.read(&written.bytes).await?;
            let scale = source.places.scale_of(&object);
            Ok(plain.reply(200, &scale))
        })
    }
}

/// The request's body: a Scale, or a patch to one.
enum Change {
    Put(Value),
    Patch(PatchType, Value),
}

fn change(plain: &mut HandlerCall) -> Result<Change, Status> {
    if plain.call.verb == Verb::Update {
        let scale = plain.body(GROUP, "v1", "Scale")?;
        let (name, wanted) = (plain.call.name(), text(&scale, &["metadata", "name"]));
        if !wanted.is_empty() && wanted != name {
            return Err(Status::bad_request(format!(
                "the name of the object ({wanted}) does not match the name on the URL ({name})"
            )));
        }
        return Ok(Change::Put(scale));
    }
    match std::mem::replace(&mut plain.call.body, Body::None) {
        Body::Patch(kind, patch) => Ok(Change::Patch(kind, patch)),
        _ => Err(Status::bad_request("the request body must contain a patch")),
    }
}

/// The paths of the fields that back an object's Scale.
struct ScalePaths {
    replicas: Vec<String>,
    ready: Vec<String>,
    /// A selector as text; built-in kinds have one in their spec instead.
    selector: Option<Vec<String>>,
    custom: bool,
}

fn steps(path: &str) -> Vec<String> {
    path.trim_start_matches('.')
        .split('.')
        .map(str::to_owned)
        .collect()
}

/// The scale paths of the request's kind; a CRD specifies its own.
fn places(call: &Call) -> ScalePaths {
    let custom = call.def.custom.as_ref();
    let scale = custom
        .and_then(|custom| custom.of(&call.version.version))
        .map(|version| &version.scale);
    let path = |key: &str, usual: &str| match scale {
        Some(scale) => steps(text(scale, &[key])),
        None => steps(usual),
    };
    let selector = scale.map(|scale| text(scale, &["labelSelectorPath"]));
    ScalePaths {
        replicas: path("specReplicasPath", ".spec.replicas"),
        ready: path("statusReplicasPath", ".status.replicas"),
        selector: selector.filter(|path| !path.is_empty()).map(steps),
        custom: custom.is_some(),
    }
}

fn path(steps: &[String]) -> Vec<&str> {
    steps.iter().map(String::as_str).collect()
}

impl ScalePaths {
    fn lacks_replicas(&self, object: &Value) -> bool {
        self.custom && integer(object, &path(&self.replicas)).is_none()
    }

    fn of_replicas(&self, what: &str) -> String {
        let field = format!(".{}", self.replicas.join("."));
        format!("the spec replicas field {field:?} {what}")
    }

    /// An object as its scale.
    fn scale_of(&self, object: &Value) -> Value {
        let replicas = integer(object, &path(&self.replicas));
        let mut scale = json!({"kind": "Scale", "apiVersion": "autoscaling/v1", "metadata": {}, "spec": {},
            "status": {"replicas": integer(object, &path(&self.ready)).unwrap_or(0)}});
        for key in [
            "name",
            "namespace",
            "uid",
            "resourceVersion",
            "creationTimestamp",
        ] {
            let value = at(object, &["metadata", key]);
            if !value.is_null() {
                meta::set(&mut scale, &["metadata", key], value.clone());
            }
        }
        if let Some(replicas) = replicas.filter(|count| *count != 0) {
            meta::set(&mut scale, &["spec", "replicas"], replicas);
        }
        let selector = match &self.selector {
            Some(steps) => text(object, &path(steps)).to_owned(),
            None if self.custom => String::new(),
            None => selector_text(at(object, &["spec", "selector"])),
        };
        if !selector.is_empty() {
            meta::set(&mut scale, &["status", "selector"], selector);
        }
        scale
    }

    /// Sets the object's replicas from its Scale.
    fn set(&self, object: &mut Value, scale: &Value) {
        let replicas = integer(scale, &["spec", "replicas"]).unwrap_or(0);
        meta::set(object, &path(&self.replicas), replicas);
    }
}

/// A selector as text; a plain map of labels selects these labels.
fn selector_text(selector: &Value) -> String {
    let structured =
        !get(selector, "matchLabels").is_null() || !get(selector, "matchExpressions").is_null();
    let object = if structured {
        selector.clone()
    } else {
        json!({"matchLabels": selector})
    };
    Selector::from_object(&object)
        .map(|selector| selector.to_string())
        .unwrap_or_default()
}

struct Rescale {
    change: Change,
    places: ScalePaths,
    /// Whether the replicas had a manager before.
    is_owned: bool,
}

impl Source for Rescale {
    fn make(&mut self, call: &mut Call, old: Option<&Value>) -> Result<Value, Status> {
        let Some(old) = old else {
            return Err(call.not_found(call.name()));
        };
        let mut before = self.places.scale_of(old);
        if self.places.lacks_replicas(old) {
            meta::set(&mut before, &["spec", "replicas"], UNSET);
        }
        self.is_owned = owners::are_owned(old, &self.places.replicas);
        let mut object = old.clone();
        let scale = match &self.change {
            Change::Put(scale) => scale.clone(),
            Change::Patch(PatchType::Apply, config) => owners::apply(
                call,
                &mut object,
                before.clone(),
                config,
                &self.places.replicas,
            )?,
            Change::Patch(kind, patch) => patched(*kind, before.clone(), patch)?,
        };
        check(&scale, &before, call, &self.places)?;
        self.places.set(&mut object, &scale);
        Ok(object)
    }

    /// Admission sees the scale.
    fn shown(&self, object: &Value) -> Result<Option<Value>, Status> {
        Ok(Some(self.places.scale_of(object)))
    }

    fn take_back(&self, object: &mut Value, shown: &Value) -> Result<(), Status> {
        self.places.set(object, shown);
        Ok(())
    }

    /// An apply sets `managedFields` itself. Unowned replicas stay unowned: as with any object, an update adds no
    /// manager to a Scale that has none.
    fn tracks_fields(&self) -> bool {
        !self.is_owned || matches!(self.change, Change::Patch(PatchType::Apply, _))
    }

    fn creates(&self) -> bool {
        false
    }
}

fn patched(kind: PatchType, mut scale: Value, patch: &Value) -> Result<Value, Status> {
    let Some(schema) = schema::of_kind(GROUP, "v1", "Scale") else {
        return Err(Status::internal("the Scale schema is missing"));
    };
    match kind {
        PatchType::Json => patch::apply_json(&mut scale, patch),
        PatchType::Strategic => patch::apply_strategic(&mut scale, patch.clone(), schema),
        PatchType::Merge | PatchType::Apply => patch::apply_merge(&mut scale, patch.clone()),
    }
    .map_err(|error| error.to_status())?;
    let shown = scale.clone();
    schema
        .decode(&mut scale)
        .map_err(|error| patch::bad_result(&shown, &error.to_string()))?;
    Ok(scale)
}

fn check(scale: &Value, before: &Value, call: &Call, places: &ScalePaths) -> Result<(), Status> {
    let version = text(scale, &["metadata", "resourceVersion"]);
    if !version.is_empty() && version != text(before, &["metadata", "resourceVersion"]) {
        return Err(call.conflict(call.name(), MODIFIED));
    }
    let mut errors = ErrorList::new();
    let replicas = integer(scale, &["spec", "replicas"]).unwrap_or(0);
    if replicas == i64::from(UNSET) && places.custom {
        return Err(Status::bad_request(places.of_replicas("cannot be empty")));
    }
    if replicas < 0 && places.custom {
        let field = format!(".{}", places.replicas.join("."));
        errors.invalid(
            &Path::new(&field),
            replicas,
            "should be a non-negative integer",
        );
        return errors.into_result(call.def.group(), &call.def.kind, call.name());
    }
    if replicas < 0 {
        let spec = Path::new("spec");
        errors.invalid(
            &spec.child("replicas"),
            replicas,
            "must be greater than or equal to 0",
        );
    }
    errors.into_result(GROUP, "Scale", call.name())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scales() {
        let deployment = json!({"metadata": {"name": "d", "labels": {"x": "y"}},
            "spec": {"replicas": 2, "selector": {"matchLabels": {"app": "a"}}}, "status": {"replicas": 1}});
        let places = ScalePaths {
            replicas: steps(".spec.replicas"),
            ready: steps(".status.replicas"),
            selector: None,
            custom: false,
        };
        let scale = places.scale_of(&deployment);
        assert_eq!(scale["spec"], json!({"replicas": 2}));
        assert_eq!(scale["status"], json!({"replicas": 1, "selector": "app=a"}));
        assert_eq!(scale["metadata"], json!({"name": "d"}));
        assert_eq!(selector_text(&json!({"app": "a"})), "app=a");
    }
}
