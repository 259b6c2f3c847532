//! Sorts workloads and claims into apps.

use std::collections::{BTreeMap, BTreeSet};

use sampan_api::json::Json as _;
use sampan_client::ObjectKey;
use sampan_message::{Untrusted, command};
use sampan_types::app::{App, AppKind, volume_title, workload_of};
use sampan_types::keys;
use serde_json::{Value, json};

use super::container_paths::ContainerPaths;
use crate::inventory::{self, Access};
use crate::update::undo::UndoSubject;
use crate::update::workload;

#[derive(Debug, Clone)]
pub struct AppContents {
    pub app: App,
    /// What the owner calls it. A project such as `my_app` has a namespace with another name.
    pub title: String,
    /// Each as `KIND/NAME`.
    pub workloads: BTreeSet<String>,
    /// By their names: what the owner calls them, ready to be shown. One that a workload names may have been deleted.
    pub claims: BTreeMap<String, String>,
    /// The claims that a workload can write to.
    pub written: BTreeSet<String>,
    /// The host paths that a workload can write to without a claim, and the logs of its databases, that no snapshot has.
    pub host_paths: BTreeSet<String>,
    pub container_paths: ContainerPaths,
}

#[derive(Debug, thiserror::Error)]
pub enum LookupError {
    #[error(
        "there is no app {0:?}; see `{list}`. `{restore}` brings back one that was deleted",
        list = command!("sampan app list"),
        restore = command!("sampan restore --namespace NAMESPACE")
    )]
    Unknown(String),
    #[error("several apps have that name; use one of these: {0}")]
    Ambiguous(String),
}

impl AppContents {
    pub(super) fn empty(app: &App, namespaces: &[Value]) -> Self {
        let project = namespaces
            .iter()
            .find(|namespace| namespace.name() == app.namespace)
            .and_then(|namespace| namespace.annotation(keys::COMPOSE_NAME))
            .filter(|_| app.kind == AppKind::ComposeProject);
        Self {
            app: app.clone(),
            title: project.unwrap_or(app.title()).to_owned(),
            workloads: BTreeSet::new(),
            claims: BTreeMap::new(),
            written: BTreeSet::new(),
            host_paths: BTreeSet::new(),
            container_paths: ContainerPaths::default(),
        }
    }

    pub fn claim_keys(&self) -> Vec<ObjectKey> {
        self.claims
            .keys()
            .map(|name| ObjectKey::new(&self.app.namespace, name))
            .collect()
    }

    /// The title of a claim that is given as `NAMESPACE/NAME`, if that is one of this app.
    pub fn title_of(&self, claim: &str) -> Option<&String> {
        self.claims
            .get(claim.strip_prefix(&self.app.namespace)?.strip_prefix('/')?)
    }

    /// Whether one of its workloads has made this Pod, or is that Pod.
    pub fn has_pod(&self, pod: &Value) -> bool {
        pod.namespace() == self.app.namespace && self.workloads.contains(&workload_of(pod))
    }

    pub fn is_subject(&self, subject: &UndoSubject) -> bool {
        match subject {
            UndoSubject::Workload(name) => self.workloads.contains(name),
            UndoSubject::Claim(name) => self.claims.contains_key(name),
            UndoSubject::Project => self.app.kind == AppKind::ComposeProject,
            UndoSubject::App(app, _) => self.app == *app,
        }
    }

    /// The app of this name. A workload needs its kind only beside a namesake in its namespace.
    pub fn find(mut all: Vec<Self>, name: &str) -> Result<Self, LookupError> {
        let is_exact = |found: &Self| {
            let is_project = found.app.kind == AppKind::ComposeProject;
            found.app.name.eq_ignore_ascii_case(name)
                || (is_project && found.title.eq_ignore_ascii_case(name))
        };
        let exact = Vec::from_iter(
            all.iter()
                .filter(|found| is_exact(found))
                .map(|found| found.app.namespace.clone()),
        );
        all.retain(|found| {
            is_exact(found)
                || (found.app.title().eq_ignore_ascii_case(name)
                    && !exact.contains(&found.app.namespace))
        });
        if all.len() > 1 {
            return Err(LookupError::Ambiguous(
                Vec::from_iter(
                    all.iter()
                        .map(|found| format!("`{}`", found.app.arguments())),
                )
                .join(", "),
            ));
        }
        all.pop()
            .ok_or_else(|| LookupError::Unknown(name.to_owned()))
    }
}

/// A claim belongs to the apps that mount it, and to the project or release that has created it.
pub fn of(workloads: &[Value], claims: &[Value], namespaces: &[Value]) -> Vec<AppContents> {
    let title = |claim: &Value| {
        let mut all = namespaces.iter();
        let namespace = all.find(|namespace| namespace.name() == claim.namespace());
        Untrusted::new(&volume_title(claim, namespace.unwrap_or(&Value::Null))).to_string()
    };
    let empty = |app: &App| AppContents::empty(app, namespaces);
    let mut apps = BTreeMap::new();
    // Only a Compose service runs again after its Job has ended.
    let is_current = |object: &&Value| {
        workload::is_top(object)
            && (!workload::has_ended(object) || workload::is_of_project(object))
    };
    let mut members = BTreeMap::<App, Vec<&Value>>::new();
    for object in workloads.iter().filter(is_current) {
        members.entry(App::of(object)).or_default().push(object);
        let contents = apps.entry(App::of(object)).or_insert_with_key(empty);
        contents.workloads.insert(workload_of(object));
        for name in workload::pod_spec(object)
            .list("volumes")
            .iter()
            .filter_map(|volume| volume.at("persistentVolumeClaim.claimName").as_str())
        {
            contents
                .claims
                .entry(name.to_owned())
                .or_insert_with(|| Untrusted::new(name).to_string());
        }
        for claim in claims.iter().filter(|claim| {
            claim.namespace() == object.namespace() && workload::uses_claim(object, claim.name())
        }) {
            contents
                .claims
                .insert(claim.name().to_owned(), title(claim));
            contents.written.extend(
                workload::writes_to_claim(object, claim.name()).then(|| claim.name().to_owned()),
            );
        }
    }
    for claim in claims
        .iter()
        .filter(|claim| App::of(claim).kind != AppKind::Workload)
    {
        apps.entry(App::of(claim))
            .or_insert_with_key(empty)
            .claims
            .insert(claim.name().to_owned(), title(claim));
    }
    for contents in apps.values_mut() {
        let own = members.remove(&contents.app).unwrap_or_default();
        contents.container_paths =
            ContainerPaths::of(&own, &Vec::from_iter(contents.claims.keys()));
        let is_project = contents.app.kind == AppKind::ComposeProject;
        let mut all = namespaces.iter();
        let namespace =
            all.find(|namespace| is_project && namespace.name() == contents.app.namespace);
        for (path, access) in inventory::mounts(&own, namespace.unwrap_or(&Value::Null)) {
            if access == Access::Write && !access.is_of_machine(&path) {
                let shown = Untrusted::new(&path.to_string_lossy()).to_string();
                contents.host_paths.insert(shown);
            }
        }
    }
    apps.into_values().collect()
}

/// The project of a Namespace with these claims, as it is while it is down.
pub fn project(namespace: &Value, claims: &[Value]) -> AppContents {
    let name = namespace.name();
    let member = json!({"metadata": {"namespace": name, "labels": {keys::COMPOSE_PROJECT: name}}});
    let app = App::of(&member);
    let namespaces = std::slice::from_ref(namespace);
    let mut all = of(&[], claims, namespaces).into_iter();
    all.find(|contents| contents.app == app)
        .unwrap_or_else(|| AppContents::empty(&app, namespaces))
}
