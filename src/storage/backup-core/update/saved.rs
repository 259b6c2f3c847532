//! Keeps the Pod templates and Secrets of a Compose project's services, for an undo to return to.
//!
//! A project's revisions do not serve: `down` deletes them, a Job has none, and `up` overwrites the Secrets that they name. So each
//! set of services is a PodTemplate for each of them, and a copy of each Secret, in the project's namespace.

use std::collections::BTreeMap;

use k8s_openapi::jiff::Timestamp;
use sampan_api::json::Json as _;
use sampan_client::{Client, DeleteOptions, Error, ListParams, Patch, unless_gone};
use sampan_types::keys;
use serde_json::{Map, Value, json};

use super::definition::{Definition, SecretData};
use super::workload::{self, is_top};
use crate::workloads::{list_kind, target};

/// The label of a saved object. Its value names the set, and begins the object's name.
const SET_LABEL: &str = "compose.sampan.io/saved-for";
/// `sampan compose` has to be able to remove the keys that an undo has brought back.
const COMPOSE_MANAGER: &str = "sampan-compose";
const UPDATE_PREFIX: &str = "update-";
/// A volume retains three snapshots of each of three classes.
const MAX_UPDATE_SETS: usize = 12;

/// When a set of services was saved.
#[derive(Debug, Clone, Copy)]
pub enum SavedSet<'a> {
    /// Before the update or undo of this ID.
    Update(&'a str),
    /// Before `down` removed them.
    Down,
    /// As the last undo has found them.
    Undone,
    /// As the last undo has left them.
    Restored,
}

impl SavedSet<'_> {
    fn name(self) -> String {
        match self {
            Self::Update(id) => format!("{UPDATE_PREFIX}{id}"),
            Self::Down => "down".to_owned(),
            Self::Undone => "undone".to_owned(),
            Self::Restored => "restored".to_owned(),
        }
    }
}

/// A service as it was deployed.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SavedService {
    pub template: Value,
    pub secrets: SecretData,
    /// In seconds, by the API server's clock. `None` for one that is deployed.
    pub saved_at: Option<i64>,
}

/// By the names of their workloads, which stay when an update changes their kinds.
pub type Services = BTreeMap<String, SavedService>;

/// All that a project has saved, and what it runs now.
#[derive(Debug, Default)]
pub struct ProjectHistory {
    sets: BTreeMap<String, Services>,
    /// With the services that `down` has removed.
    pub present: Services,
}

impl ProjectHistory {
    pub async fn load(client: &Client, namespace: &str) -> Result<Self, Error> {
        let mut objects = Vec::new();
        for kind in ["Deployment", "StatefulSet", "Job", "PodTemplate", "Secret"] {
            objects.extend(list_kind(client, kind, namespace, &ListParams::default()).await?);
        }
        Ok(Self::of(&objects))
    }

    /// `objects` are a namespace's workloads, PodTemplates and Secrets.
    pub fn of(objects: &[Value]) -> Self {
        let mut sets = BTreeMap::<String, Services>::new();
        for saved in objects
            .iter()
            .filter(|saved| saved["kind"] == "PodTemplate")
        {
            let Some((set, name)) = set_and_name(saved) else {
                continue;
            };
            let service = SavedService {
                saved_at: saved.time("metadata.creationTimestamp"),
                ..with_secrets(&saved["template"], objects, &format!("{set}."))
            };
            let services = sets.entry(set.to_owned()).or_default();
            services.insert(name.to_owned(), service);
        }

        let down = sets.get(&SavedSet::Down.name());
        let mut present = down.cloned().unwrap_or_default();
        for object in objects {
            if is_top(object) && workload::is_of_project(object) && object.has("spec.template") {
                let service = with_secrets(object.at("spec.template"), objects, "");
                present.insert(object.name().to_owned(), service);
            }
        }
        Self { sets, present }
    }

    pub fn set(&self, set: SavedSet<'_>) -> Option<&Services> {
        self.sets.get(&set.name())
    }

    /// The sets from before updates whose snapshots have expired, or were displaced by later ones.
    fn expired(&self, now: i64) -> Vec<&str> {
        let saved_at = |services: &Services| services.values().find_map(|saved| saved.saved_at);
        let of_updates = self.sets.iter();
        let of_updates = of_updates.filter(|(name, _)| name.starts_with(UPDATE_PREFIX));
        let mut all = Vec::from_iter(of_updates.map(|(name, set)| (saved_at(set), name.as_str())));
        all.sort_unstable();

        // The last few stay at any age, because the clock may be wrong.
        let oldest = now - super::KEEP_FOR.as_secs();
        let is_expired = |later: usize, time: Option<i64>| {
            later >= MAX_UPDATE_SETS || (later >= 3 && time < Some(oldest))
        };
        let newest_first = all.into_iter().rev().enumerate();
        newest_first
            .filter_map(|(later, (time, name))| is_expired(later, time).then_some(name))
            .collect()
    }
}

/// Whether it is a saved PodTemplate or Secret. These lack the project's label, so that `up` and `down` keep them.
pub(crate) fn is_in_saved_set(object: &Value) -> bool {
    set_and_name(object).is_some()
}

fn set_and_name(saved: &Value) -> Option<(&str, &str)> {
    let set = saved["metadata"]["labels"][SET_LABEL].as_str()?;
    Some((set, saved.name().strip_prefix(set)?.strip_prefix('.')?))
}

/// `prefix` begins the names under which the template's Secrets are among `objects`.
fn with_secrets(template: &Value, objects: &[Value], prefix: &str) -> SavedService {
    let required = Definition::of(template).required_objects();
    let secrets = objects.iter().filter_map(|secret| {
        let name = secret.name().strip_prefix(prefix)?;
        let data = secret["data"].as_object().cloned().unwrap_or_default();
        (secret["kind"] == "Secret" && required.contains(&format!("Secret/{name}")))
            .then(|| (name.to_owned(), data))
    });
    SavedService {
        template: template.clone(),
        secrets: secrets.collect(),
        saved_at: None,
    }
}

/// The objects that store these services. A PodTemplate comes after its Secrets, so that it is never without them.
pub fn objects(set: SavedSet<'_>, services: &Services) -> Vec<Value> {
    let set = set.name();
    let head = |kind: &str, name: &str| {
        let metadata = json!({"name": format!("{set}.{name}"), "labels": {SET_LABEL: set}});
        json!({"apiVersion": "v1", "kind": kind, "metadata": metadata})
    };
    let mut objects = Vec::new();
    for (name, service) in services {
        for (secret, data) in &service.secrets {
            let mut copy = head("Secret", secret);
            copy["data"] = data.clone().into();
            objects.push(copy);
        }
        let mut saved = head("PodTemplate", name);
        saved["template"] = service.template.clone();
        objects.push(saved);
    }
    objects
}

/// Adds these services to a set, in place of their earlier versions. A new set of an update removes the expired ones.
pub async fn save_services(
    client: &Client,
    namespace: &str,
    set: SavedSet<'_>,
    services: &Services,
) -> Result<(), Error> {
    for object in objects(set, services) {
        apply(client, namespace, object).await?;
    }
    if let SavedSet::Update(_) = set {
        let history = ProjectHistory::load(client, namespace).await?;
        for expired in history.expired(Timestamp::now().as_second()) {
            delete(client, namespace, &format!("{SET_LABEL}={expired}")).await?;
        }
    }
    Ok(())
}

/// Gives the service of this workload the Secrets that it had before an update.
pub async fn restore_secrets(
    client: &Client,
    workload: &Value,
    secrets: &SecretData,
) -> Result<(), Error> {
    for (name, data) in secrets {
        let secret = service_secret(workload, name, data);
        apply(client, workload.namespace(), secret).await?;
    }
    Ok(())
}

/// A Secret as `up` makes it for the service of this workload.
pub fn service_secret(workload: &Value, name: &str, data: &Map<String, Value>) -> Value {
    let own = &workload["metadata"]["labels"];
    let labels = json!({
        keys::COMPOSE_PROJECT: own[keys::COMPOSE_PROJECT],
        keys::COMPOSE_SERVICE: own[keys::COMPOSE_SERVICE],
    });
    let metadata = json!({"name": name, "namespace": workload.namespace(), "labels": labels});
    json!({"apiVersion": "v1", "kind": "Secret", "metadata": metadata, "data": data})
}

async fn apply(client: &Client, namespace: &str, object: Value) -> Result<(), Error> {
    let target = target(object.text("kind"), namespace, Some(object.name()))?;
    let client = client.with_field_manager(COMPOSE_MANAGER);
    client.patch_raw(&target, &Patch::Apply(object)).await?;
    Ok(())
}

async fn delete(client: &Client, namespace: &str, selector: &str) -> Result<(), Error> {
    let (selected, options) = (ListParams::labels(selector), DeleteOptions::default());
    for kind in ["PodTemplate", "Secret"] {
        let all = target(kind, namespace, None)?;
        unless_gone(
            client
                .delete_collection_raw(&all, &selected, &options)
                .await,
        )?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn template(argument: &str) -> Value {
        let sources = json!([{"secretRef": {"name": "web-env"}}]);
        json!({"spec": {"containers": [{"name": "web", "args": [argument], "envFrom": sources}]}})
    }

    #[test]
    fn the_sets_of_version_0_9_are_read_and_written() {
        let metadata =
            |name| json!({"name": name, "labels": {"compose.sampan.io/saved-for": "update-7f"}});
        let stored = [
            json!({"apiVersion": "v1", "kind": "Secret", "metadata": metadata("update-7f.web-env"), "data": {"MODE": "b2xk"}}),
            json!({"apiVersion": "v1", "kind": "PodTemplate", "metadata": metadata("update-7f.web"), "template": template("old")}),
        ];
        let own =
            json!({"name": "web", "namespace": "shop", "labels": {keys::COMPOSE_PROJECT: "shop"}});
        let live = [
            json!({"kind": "Job", "metadata": own, "spec": {"template": template("new")}}),
            json!({"kind": "Secret", "metadata": {"name": "web-env"}, "data": {"MODE": "bmV3"}}),
        ];

        let history = ProjectHistory::of(&[stored.clone(), live].concat());
        let saved = history.set(SavedSet::Update("7f")).unwrap();
        assert_eq!(saved["web"].secrets["web-env"]["MODE"], "b2xk");
        assert_eq!(history.present["web"].secrets["web-env"]["MODE"], "bmV3");
        assert_eq!(objects(SavedSet::Update("7f"), saved), stored);

        let after_down = ProjectHistory::of(&objects(SavedSet::Down, &history.present));
        assert_eq!(after_down.present, history.present);
    }

    #[test]
    fn only_old_or_displaced_sets_of_updates_expire() {
        let mut history = ProjectHistory::default();
        let names = (0..13).map(|index| format!("update-{index}"));
        for (time, name) in (0..).zip(["down".to_owned()].into_iter().chain(names)) {
            let service = SavedService {
                saved_at: Some(time),
                ..SavedService::default()
            };
            history.sets.insert(name, [("web".into(), service)].into());
        }
        assert_eq!(history.expired(100), ["update-0"]);
        assert_eq!(history.expired(1 << 40).len(), 10);
    }
}
