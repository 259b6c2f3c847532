//! What goes back with a workload's images in an undo: the mounts, environment and commands of its containers. Pure.
//!
//! The rest of a Pod template stays, above all where it is scheduled: the app may have moved since the update.

use std::collections::{BTreeMap, BTreeSet};

use sampan_api::json::Json as _;
use sampan_types::keys;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use super::workload::CONTAINER_LISTS;

/// The fields of a container that go back, each with its name in the question.
const FIELDS: [(&str, &str); 11] = [
    ("volumeMounts", "mounts"),
    ("volumeDevices", "devices"),
    ("env", "variables"),
    ("envFrom", "sources of variables"),
    ("command", "command"),
    ("args", "command"),
    ("workingDir", "working directory"),
    ("lifecycle", "hooks"),
    ("startupProbe", "health check"),
    ("readinessProbe", "health check"),
    ("livenessProbe", "health check"),
];
/// The annotations of a Pod that describe its volumes and Secrets.
const ANNOTATIONS: [&str; 3] = [
    keys::COMPOSE_SECRETS_DIGEST,
    keys::DEVICES,
    keys::DOCKER_FILL_VOLUMES,
];

/// The data of Secrets, by their names.
pub type SecretData = BTreeMap<String, Map<String, Value>>;

/// The mounts, environment and commands of a Pod template.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Definition {
    /// By name: those of [`FIELDS`] that the container has.
    containers: BTreeMap<String, Map<String, Value>>,
    volumes: Vec<Value>,
    annotations: Map<String, Value>,
}

impl Definition {
    pub fn of(template: &Value) -> Self {
        let containers = containers(template).map(|container| {
            let fields = pick(container, FIELDS.map(|(field, _)| field));
            (container.text("name").to_owned(), fields)
        });
        Self {
            containers: containers.collect(),
            volumes: template.list("spec.volumes").to_vec(),
            annotations: pick(template.at("metadata.annotations"), ANNOTATIONS),
        }
    }

    /// Returns whether the template has changed. A container that this definition lacks stays as it is, with its volumes.
    pub fn apply(&self, template: &mut Value) -> bool {
        let before = Self::of(template);
        let mut still_mounted = BTreeSet::new();
        for list in CONTAINER_LISTS {
            let containers = template.pointer_mut(&format!("/spec/{list}"));
            let containers = containers.and_then(Value::as_array_mut);
            for container in containers.into_iter().flatten() {
                if let Some(earlier) = self.containers.get(container.text("name")) {
                    set_fields(container, earlier);
                }
                let mounts = container.list("volumeMounts").iter();
                let mounts = mounts.chain(container.list("volumeDevices"));
                still_mounted.extend(mounts.map(|mount| mount.text("name").to_owned()));
            }
        }

        let mut volumes = self.volumes.clone();
        let needed = before.volumes.iter().filter(|volume| {
            still_mounted.contains(volume.text("name"))
                && self.volume(volume.text("name")).is_none()
        });
        volumes.extend(needed.cloned());
        set(&mut template["spec"], "volumes", &volumes.into());
        if before.annotations != self.annotations {
            let annotations = &mut template["metadata"]["annotations"];
            for key in ANNOTATIONS {
                set(annotations, key, field(&self.annotations, key));
            }
        }
        Self::of(template) != before
    }

    /// Whether a Pod has each of these mounts. Admission may have added others.
    pub fn is_mounted_in(&self, pod: &Value) -> bool {
        containers(pod).all(|container| {
            let fields = self.containers.get(container.text("name"));
            let mut wanted = fields.iter().flat_map(|own| items(own, "volumeMounts"));
            wanted.all(|mount| container.list("volumeMounts").contains(mount))
        })
    }

    /// The `KIND/NAME` of the claims, Secrets and ConfigMaps without which its Pod cannot start.
    pub fn required_objects(&self) -> BTreeSet<String> {
        let variables = self.containers.values();
        let variables = variables.flat_map(|own| items(own, "env").chain(items(own, "envFrom")));
        let volumes = self.volumes.iter();
        let projected = volumes.clone();
        let projected = projected.flat_map(|volume| volume.list("projected.sources"));

        let mut required = BTreeSet::new();
        for source in variables.chain(volumes).chain(projected) {
            for (kind, path, name) in [
                (
                    "PersistentVolumeClaim",
                    "persistentVolumeClaim",
                    "claimName",
                ),
                ("Secret", "secret", "secretName"),
                ("Secret", "secret", "name"),
                ("Secret", "secretRef", "name"),
                ("Secret", "valueFrom.secretKeyRef", "name"),
                ("ConfigMap", "configMap", "name"),
                ("ConfigMap", "configMapRef", "name"),
                ("ConfigMap", "valueFrom.configMapKeyRef", "name"),
            ] {
                let reference = source.at(path);
                if reference.has(name) && reference["optional"] != true {
                    required.insert(format!("{kind}/{}", reference.text(name)));
                }
            }
        }
        required
    }

    pub fn mounts_claim(&self, claim: &str) -> bool {
        let mut volumes = self.volumes.iter();
        volumes.any(|volume| volume.text("persistentVolumeClaim.claimName") == claim)
    }

    /// Takes the `planned` definition, but goes back to the `restored` one wherever that still is as the `undone` one was.
    pub fn merge(undone: &Self, restored: &Self, planned: &Self) -> Self {
        let mut merged = planned.clone();
        for (name, fields) in &mut merged.containers {
            let earlier = undone.containers.get(name);
            if let Some((undone, restored)) = earlier.zip(restored.containers.get(name)) {
                *fields = merge_maps(undone, restored, fields);
            }
        }
        merged.volumes = merge_lists(&undone.volumes, &restored.volumes, &planned.volumes);
        merged.annotations = merge_maps(
            &undone.annotations,
            &restored.annotations,
            &planned.annotations,
        );

        // The owner may have dropped one mount of a volume that comes back with another.
        let mounts = merged.containers.values();
        let mounts = mounts.flat_map(|own| items(own, "volumeMounts"));
        let names = BTreeSet::from_iter(mounts.map(|mount| mount.text("name").to_owned()));
        for name in names {
            if merged.volume(&name).is_none() {
                merged.volumes.extend(restored.volume(&name).cloned());
            }
        }
        merged
    }

    /// After a merge: a container that the earlier version ran without variables reads those that the owner has added since.
    pub fn keep_sources(&mut self, planned: &Self, secrets: &SecretData) {
        for (name, fields) in &mut self.containers {
            let sources = planned.containers.get(name).into_iter();
            let mut sources =
                Vec::from_iter(sources.flat_map(|own| items(own, "envFrom")).cloned());
            sources.retain(|source| secrets.contains_key(source.text("secretRef.name")));
            if !sources.is_empty() {
                fields.entry("envFrom").or_insert(sources.into());
            }
        }
    }

    /// By container: what changes if this takes the place of `present`. It has no value of a variable, and no word of a command.
    /// Each side comes with the data of its Secrets, if those go back too.
    pub fn changes(
        &self,
        secrets: &SecretData,
        present: &Self,
        present_secrets: &SecretData,
    ) -> BTreeMap<String, Vec<String>> {
        let mut changes = BTreeMap::new();
        for (name, now) in &present.containers {
            let Some(earlier) = self.containers.get(name) else {
                continue;
            };
            let mut lines = Vec::new();

            let mounts = self.mounts(earlier, secrets);
            let present_mounts = present.mounts(now, present_secrets);
            for path in differing(&mounts, &present_mounts) {
                lines.push(match (mounts.get(path), present_mounts.get(path)) {
                    (Some((source, _)), None) => format!("{source} at {path} again"),
                    (Some((source, _)), Some(_)) => format!("{source} at {path}, as it was"),
                    (None, _) => format!("no mount at {path}"),
                });
            }

            let earlier_variables = variables(earlier, secrets);
            let present_variables = variables(now, present_secrets);
            let names = differing(&earlier_variables, &present_variables);
            if !names.is_empty() {
                lines.push(format!("the variables {}", names.join(", ")));
            }

            let others = FIELDS.iter().filter(|(key, _)| {
                let (old, new) = (field(earlier, key), field(now, key));
                !["volumeMounts", "env"].contains(key) && old != new && goes_back(key, old, new)
            });
            let mut others = Vec::from_iter(others.map(|(_, title)| format!("the {title}")));
            others.dedup();
            lines.extend(others);
            if !lines.is_empty() {
                changes.insert(name.clone(), lines);
            }
        }
        changes
    }

    fn volume(&self, name: &str) -> Option<&Value> {
        self.volumes.iter().find(|volume| volume["name"] == name)
    }

    /// By path: what a container's mount is called, and all that makes it up.
    fn mounts(
        &self,
        container: &Map<String, Value>,
        secrets: &SecretData,
    ) -> BTreeMap<String, (String, Value)> {
        let describe = |mount: &Value| {
            let volume = self.volume(mount.text("name")).unwrap_or(&Value::Null);
            let claim = volume.at("persistentVolumeClaim.claimName").as_str();
            let source = claim.or(volume.at("hostPath.path").as_str());
            let source = source.unwrap_or(mount.text("name"));
            let files = secrets.get(volume.text("secret.secretName"));
            (
                mount.text("mountPath").to_owned(),
                (format!("volume {source}"), json!([mount, volume, files])),
            )
        };
        items(container, "volumeMounts").map(describe).collect()
    }
}

/// Like [`Definition::merge`], for the keys of one map, such as the data of a Secret.
pub fn merge_maps(
    undone: &Map<String, Value>,
    restored: &Map<String, Value>,
    planned: &Map<String, Value>,
) -> Map<String, Value> {
    let merge = |key: &String| {
        let [undone, restored, planned] = [undone, restored, planned].map(|map| field(map, key));
        let merged = if ["volumeMounts", "env"].contains(&key.as_str()) && planned.is_array() {
            merge_lists(as_list(undone), as_list(restored), as_list(planned)).into()
        } else if is_alike(planned, undone) {
            restored.clone()
        } else {
            planned.clone()
        };
        (!merged.is_null()).then(|| (key.clone(), merged))
    };
    let keys = restored.keys().chain(planned.keys());
    keys.filter_map(merge).collect()
}

/// Mounts go by their paths, and all other items by their names.
fn merge_lists(undone: &[Value], restored: &[Value], planned: &[Value]) -> Vec<Value> {
    let identity = |item: &Value| item.get("mountPath").or(item.get("name")).cloned();
    let mut seen = Vec::new();
    let mut merged = Vec::new();
    for item in restored.iter().chain(planned) {
        let own = identity(item);
        if seen.contains(&own) {
            continue;
        }
        let [undone, restored, planned] = [undone, restored, planned].map(|list| {
            let found = list.iter().find(|other| identity(other) == own);
            found.unwrap_or(&Value::Null)
        });
        let chosen = if is_alike(planned, undone) {
            restored
        } else {
            planned
        };
        merged.extend((!chosen.is_null()).then(|| chosen.clone()));
        seen.push(own);
    }
    merged
}

/// Whether a planned value is the stored one, to which the API server has added its defaults.
fn is_alike(planned: &Value, stored: &Value) -> bool {
    let (Some(planned), Some(stored)) = (planned.as_object(), stored.as_object()) else {
        return planned == stored;
    };
    let is_default = |key: &str, value: &Value| match key {
        "defaultMode" => *value == 0o644,
        "type" => *value == "",
        "apiVersion" => *value == "v1",
        "timeoutSeconds" | "successThreshold" => *value == 1,
        "failureThreshold" => *value == 3,
        "periodSeconds" => *value == 10,
        _ => false,
    };
    // The server also drops what is zero.
    let is_zero = |value: &Value| *value == false || *value == 0 || *value == "";
    planned
        .keys()
        .chain(stored.keys())
        .all(|key| match (field(planned, key), field(stored, key)) {
            (Value::Null, stored) => stored.is_null() || is_default(key, stored),
            (planned, Value::Null) => is_zero(planned),
            (planned, stored) => is_alike(planned, stored),
        })
}

/// A probe goes back only if it runs a command. Any other belongs to the ports, which stay.
fn goes_back(key: &str, earlier: &Value, present: &Value) -> bool {
    !key.ends_with("Probe") || earlier.has("exec") || present.has("exec")
}

fn set_fields(container: &mut Value, earlier: &Map<String, Value>) {
    for (key, _) in FIELDS {
        if goes_back(key, field(earlier, key), &container[key]) {
            set(container, key, field(earlier, key));
        }
    }
}

/// A container's variables by name, as far as they are known, each with its value or its source.
fn variables(container: &Map<String, Value>, secrets: &SecretData) -> BTreeMap<String, Value> {
    let sources = items(container, "envFrom");
    let sources = sources.filter_map(|source| secrets.get(source.text("secretRef.name")));
    let mut all = BTreeMap::from_iter(sources.flat_map(Clone::clone));
    for variable in items(container, "env") {
        let reference = variable.at("valueFrom.secretKeyRef");
        let data = secrets.get(reference.text("name"));
        let value = data.map_or(variable, |data| field(data, reference.text("key")));
        all.insert(variable.text("name").to_owned(), value.clone());
    }
    all
}

fn differing<'a, T: PartialEq>(
    left: &'a BTreeMap<String, T>,
    right: &'a BTreeMap<String, T>,
) -> Vec<&'a str> {
    let keys = BTreeSet::from_iter(left.keys().chain(right.keys()).map(String::as_str));
    Vec::from_iter(
        keys.into_iter()
            .filter(|key| left.get(*key) != right.get(*key)),
    )
}

fn containers(template: &Value) -> impl Iterator<Item = &Value> {
    let lists = CONTAINER_LISTS.iter();
    lists.flat_map(|list| template["spec"].list(list))
}

fn field<'a>(map: &'a Map<String, Value>, key: &str) -> &'a Value {
    map.get(key).unwrap_or(&Value::Null)
}

fn as_list(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

fn items<'a>(map: &'a Map<String, Value>, key: &str) -> std::slice::Iter<'a, Value> {
    as_list(field(map, key)).iter()
}

fn is_absent(value: &Value) -> bool {
    value.is_null() || value.as_array().is_some_and(Vec::is_empty)
}

fn pick<const N: usize>(object: &Value, keys: [&str; N]) -> Map<String, Value> {
    let present = keys.into_iter().filter(|key| !is_absent(&object[*key]));
    present
        .map(|key| (key.to_owned(), object[key].clone()))
        .collect()
}

fn set(object: &mut Value, key: &str, value: &Value) {
    if !is_absent(value) {
        object[key] = value.clone();
    } else if let Some(fields) = object.as_object_mut() {
        fields.remove(key);
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn template(container: &Value, claims: &[&str]) -> Value {
        let volume = |name| json!({"name": name, "persistentVolumeClaim": {"claimName": name}});
        let volumes = Vec::from_iter(claims.iter().map(volume));
        json!({"spec": {"containers": [container], "volumes": volumes}})
    }

    fn old() -> Value {
        let container = json!({
            "name": "db", "args": ["--old"], "env": [{"name": "MODE", "value": "hunter1"}],
            "volumeMounts": [{"name": "rows", "mountPath": "/db/data"}],
        });
        template(&container, &["rows"])
    }

    fn new() -> Value {
        let container = json!({
            "name": "db", "command": ["migrate"], "env": [{"name": "MODE", "value": "hunter2"}, {"name": "NEW", "value": "1"}],
            "volumeMounts": [{"name": "rows", "mountPath": "/db"}, {"name": "index", "mountPath": "/index"}],
        });
        template(&container, &["rows", "index"])
    }

    #[test]
    fn mounts_variables_and_commands_go_back_and_the_node_stays() {
        let (mut present, mut expected) = (new(), old());
        for template in [&mut present, &mut expected] {
            template["spec"]["nodeSelector"] = json!({"kubernetes.io/hostname": "moved"});
            template["spec"]["containers"][0]["readinessProbe"] = json!({"tcpSocket": {"port": 1}});
        }
        let earlier = Definition::of(&old());
        assert!(!earlier.is_mounted_in(&present));
        assert!(earlier.apply(&mut present));
        assert_eq!(present, expected);
        assert!(earlier.is_mounted_in(&present) && !earlier.apply(&mut present));
    }

    #[test]
    fn a_container_that_came_with_the_update_keeps_its_volume() {
        let mut present = new();
        let indexer =
            json!({"name": "indexer", "volumeMounts": [{"name": "index", "mountPath": "/i"}]});
        present["spec"]["initContainers"] = json!([indexer]);
        Definition::of(&old()).apply(&mut present);
        assert_eq!(present["spec"]["initContainers"][0], indexer);
        assert!(Definition::of(&present).mounts_claim("index"));
    }

    #[test]
    fn the_question_names_variables_and_has_no_value() {
        let [earlier, present] = [old(), new()].map(|mut template| {
            template["spec"]["containers"][0]["envFrom"] = json!([{"secretRef": {"name": "env"}}]);
            Definition::of(&template)
        });
        let [secrets, present_secrets] = ["a", "b"].map(|token| {
            serde_json::from_value(json!({"env": {"SAME": "x", "TOKEN": token}})).unwrap()
        });
        assert_eq!(
            earlier.changes(&secrets, &present, &present_secrets)["db"],
            [
                "no mount at /db",
                "volume rows at /db/data again",
                "no mount at /index",
                "the variables MODE, NEW, TOKEN",
                "the command"
            ]
        );
        assert_eq!(
            Vec::from_iter(earlier.required_objects()),
            ["PersistentVolumeClaim/rows", "Secret/env"]
        );
    }

    #[test]
    fn only_what_the_owner_has_edited_since_an_undo_applies() {
        let [restored, mut undone, mut planned] = [old(), new(), new()];
        let probe = json!({"exec": {"command": ["check"]}});
        planned["spec"]["containers"][0]["readinessProbe"] = probe.clone();
        undone["spec"]["containers"][0]["readinessProbe"] = probe;
        undone["spec"]["containers"][0]["readinessProbe"]["successThreshold"] = 1.into();
        let merge = |planned: &Value| {
            let [undone, restored, planned] = [&undone, &restored, planned].map(Definition::of);
            Definition::merge(&undone, &restored, &planned)
        };
        assert_eq!(merge(&planned), Definition::of(&restored));

        let mut expected = old();
        for template in [&mut planned, &mut expected] {
            let container = &mut template["spec"]["containers"][0];
            container["env"][0]["value"] = "edited".into();
            let mounts = container["volumeMounts"].as_array_mut().unwrap();
            mounts.push(json!({"name": "rows", "mountPath": "/export"}));
        }
        assert_eq!(merge(&planned), Definition::of(&expected));
    }

    #[test]
    fn the_definition_in_the_hold_of_version_0_9_is_read() {
        let text = r#"{"containers":{"db":{"args":["--old"]}},"volumes":[{"name":"v","emptyDir":{}}],"annotations":{}}"#;
        let template = json!({"spec": {"containers": [{"name": "db", "args": ["--old"]}], "volumes": [{"name": "v", "emptyDir": {}}]}});
        assert_eq!(
            serde_json::from_str::<Definition>(text).unwrap(),
            Definition::of(&template)
        );
    }
}
