//! The editor of a namespace, who puts odd values into every field where a dry run accepts them.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use http::Method;
use sampan_api::json::Json as _;
use sampan_client::HttpsTransport;
use serde_json::{Value, json};
use tokio::runtime::Runtime;

use super::fields::{self, Field, Place, Schemas};
use super::scenes::{ODD, Scene};
use super::values::{FORMS, Form, Markers, markers_in};
use super::{PARTS, Pass};
use crate::support::process::Sampan;
use crate::support::{api, eventually};

pub struct Editor {
    client: HttpsTransport,
    runtime: Runtime,
    keys: Vec<String>,
    /// OpenAPI documents, by the path of their group and version.
    documents: BTreeMap<String, Value>,
    /// Those of the created objects, by `KIND/NAME`.
    uids: BTreeMap<String, Value>,
    pub markers: Markers,
    /// The numbers of the markers whose fields the API has accepted a value in.
    pub filled: BTreeSet<usize>,
}

/// One field, with what is tried in it next.
struct Change {
    field: Field,
    number: usize,
    form: Form,
    place: Place,
}

impl Editor {
    /// The calling thread must be in the server's network namespace.
    pub fn connect(server: &Sampan) -> Self {
        let ca = server.data_dir.join("server/tls/server-ca.crt");
        let kubeconfig = json!({
            "clusters": [{"name": "a", "cluster": {"server": "https://127.0.0.1:6443", "certificate-authority": ca}}],
            "users": [{"name": "a", "user": {"token": "alice-token"}}],
            "contexts": [{"name": "a", "context": {"cluster": "a", "user": "a"}}],
            "current-context": "a",
        });
        let file = server.data_dir.with_file_name("editor");
        std::fs::write(&file, kubeconfig.to_string()).unwrap();
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        Self {
            client: api::connect(&file).unwrap(),
            runtime: runtime.enable_all().build().unwrap(),
            keys: fields::own_keys(),
            documents: BTreeMap::new(),
            uids: BTreeMap::new(),
            markers: Markers::default(),
            filled: BTreeSet::new(),
        }
    }

    /// Creates the scene's object, with the part of its fields that belongs to this pass.
    pub fn create(&mut self, scene: &Scene, pass: &Pass) {
        let group = match scene.object["apiVersion"].as_str().unwrap() {
            "v1" => "api/v1".to_owned(),
            version => format!("apis/{version}"),
        };
        let plural = match scene.kind() {
            "Ingress" => "ingresses".to_owned(),
            kind => kind.to_lowercase() + "s",
        };
        let path = format!("/{group}/namespaces/{}/{plural}", pass.namespace);
        let dry_run = format!("{path}?dryRun=All");

        let mut object = scene.object.clone();
        if let Some(about) = object.get_mut("involvedObject") {
            let title = format!(
                "{}/{}",
                about.text("kind").to_lowercase(),
                about.text("name")
            );
            about["uid"] = self.uids.get(&title).cloned().unwrap_or_default();
        }
        self.fill_aimed(&mut object, &scene.title(), FORMS[pass.form]);
        eventually(&format!("{} is accepted", scene.title()), || {
            self.post(&dry_run, &object)
        });

        let mut changes = Vec::new();
        let fields = self.fields(&group, scene.kind()).into_iter();
        let fields = fields.filter(|field| scene.fills(&field.to_string()));
        for (index, field) in fields.enumerate() {
            let index = index + scene.offset(pass.seed);
            if index % PARTS == pass.part {
                changes.push(Change {
                    number: self.markers.add(format!("{} {field}", scene.title())),
                    field,
                    form: FORMS[(index / PARTS + pass.form) % FORMS.len()],
                    place: Place::First,
                });
            }
        }
        self.fill(&dry_run, &mut object, changes);
        let mut created: Value =
            serde_json::from_slice(&self.post(&path, &object).unwrap()).unwrap();
        self.uids
            .insert(scene.title(), created["metadata"]["uid"].take());
    }

    fn fields(&mut self, group: &str, kind: &str) -> Vec<Field> {
        let document = self.documents.entry(group.to_owned()).or_insert_with(|| {
            let path = format!("/openapi/v3/{group}");
            let body = self.runtime.block_on(self.client.get_path(&path));
            serde_json::from_slice(&body.expect(&path)).unwrap()
        });
        let keys = &self.keys;
        Schemas { document, keys }.fields(kind)
    }

    /// Gives each [`ODD`] a value. These carry the scene's fault, so the API must accept them.
    fn fill_aimed(&mut self, node: &mut Value, name: &str, form: Form) {
        match node {
            Value::String(text) if text.contains(ODD) => {
                let number = self.markers.add(name.to_owned());
                // The test waits for markers, and a word has none.
                let form = if form == Form::OwnWord {
                    Form::Mixed
                } else {
                    form
                };
                *text = text.replace(ODD, &form.value(number));
                self.filled.insert(number);
            }
            Value::Array(items) => {
                for item in items {
                    self.fill_aimed(item, &format!("{name}[]"), form);
                }
            }
            Value::Object(entries) => {
                for (key, entry) in entries {
                    self.fill_aimed(entry, &format!("{name}.{key}"), form);
                }
            }
            _ => {}
        }
    }

    /// Makes the changes that the API accepts. A refusal mostly quotes the values at fault; otherwise each half is tried.
    fn fill(&mut self, dry_run: &str, object: &mut Value, mut changes: Vec<Change>) {
        while !changes.is_empty() {
            let mut changed = object.clone();
            for Change {
                field,
                number,
                form,
                place,
            } in &changes
            {
                field.set(
                    &mut changed,
                    &form.value(*number),
                    *place,
                    &format!("plain{number}"),
                );
            }
            let Err(refusal) = self.post(dry_run, &changed) else {
                self.filled
                    .extend(changes.iter().map(|change| change.number));
                *object = changed;
                return;
            };

            let quoted = BTreeSet::from_iter(markers_in(&refusal));
            if changes.iter().any(|change| quoted.contains(&change.number)) {
                changes.retain_mut(|change| {
                    let milder = change.form.milder();
                    !quoted.contains(&change.number)
                        || milder.map(|form| change.form = form).is_some()
                });
            } else if let [only] = &mut changes[..] {
                if only.place == Place::New || !only.field.is_in_list() {
                    return;
                }
                only.place = Place::New;
            } else {
                let half = changes.split_off(changes.len() / 2);
                self.fill(dry_run, object, half);
            }
        }
    }

    /// Only the API's own verdict is an error. A timeout would otherwise leave fields unfilled in silence.
    fn post(&self, path: &str, object: &Value) -> Result<Bytes, String> {
        let body = object.to_string().into();
        let request = self
            .client
            .raw(Method::POST, path, "application/json", body);
        let reply = self.runtime.block_on(request);
        reply.map_err(|error| {
            let is_verdict = |code: u16| ![429, 503, 504].contains(&code);
            let status = error.status().filter(|status| is_verdict(status.code));
            assert!(status.is_some(), "{path}: {error}");
            error.to_string()
        })
    }
}
