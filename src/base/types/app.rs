//! Which app an object belongs to. Pure: an app is derived from labels and annotations, and stored nowhere.

use std::fmt;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use sampan_api::json::Json as _;
use sampan_util::text::{bounded, shell_word};
use serde_json::Value;

use crate::keys;

const RELEASE_ANNOTATION: &str = "meta.helm.sh/release-name";
const INSTANCE_LABEL: &str = "app.kubernetes.io/instance";
const MAX_NAME_BYTES: usize = 253;
/// As long as the longest path.
const MAX_TITLE_BYTES: usize = 4096;

/// The workloads that an owner thinks of as one program.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct App {
    pub namespace: String,
    pub kind: AppKind,
    /// For a single workload, `KIND/NAME`.
    pub name: String,
}

/// What ties an app's workloads together.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum AppKind {
    ComposeProject,
    /// A Helm release or an instance label. They are one kind, because a release's hooks have only the label.
    Instance,
    Workload,
}

impl App {
    /// What the owner calls it: a single workload goes without its kind.
    pub fn title(&self) -> &str {
        self.name.rsplit('/').next().unwrap_or_default()
    }

    /// `NAME -n NAMESPACE`, for a command that the owner pastes.
    pub fn arguments(&self) -> String {
        format!(
            "{} -n {}",
            shell_word(&self.name),
            shell_word(&self.namespace)
        )
    }

    /// The app of a workload or a claim. For a Pod, pass its workload if that exists: Helm annotates only what it creates.
    pub fn of(object: &Value) -> Self {
        let label = |key: &str| {
            object["metadata"]["labels"][key]
                .as_str()
                .filter(|value| !value.is_empty())
        };
        let (kind, name) = if let Some(project) = project_of(object) {
            (AppKind::ComposeProject, project.to_owned())
        } else if let Some(instance) = object
            .annotation(RELEASE_ANNOTATION)
            .filter(|release| is_name(release))
            .or(label(INSTANCE_LABEL))
        {
            (AppKind::Instance, instance.to_owned())
        } else {
            (AppKind::Workload, workload_of(object))
        };
        Self {
            namespace: object.namespace().to_owned(),
            kind,
            name,
        }
    }
}

impl fmt::Display for App {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            namespace,
            kind,
            name,
        } = self;
        match kind {
            AppKind::ComposeProject => write!(out, "project {name}"),
            AppKind::Instance => write!(out, "app {name} in namespace {namespace}"),
            AppKind::Workload => write!(out, "{name} in namespace {namespace}"),
        }
    }
}

/// The Compose project of an object. A project is its namespace, so the label on a copy in another one names none.
pub fn project_of(object: &Value) -> Option<&str> {
    let project = object["metadata"]["labels"][keys::COMPOSE_PROJECT].as_str()?;
    let is_own = object.namespace().is_empty() || object.namespace() == project;
    (is_own && !project.is_empty()).then_some(project)
}

/// Whether the text can name a release or a workload. The API validates neither annotations nor the names of owners.
fn is_name(text: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-._".contains(&byte);
    text.len() <= MAX_NAME_BYTES
        && text.starts_with(|first: char| first.is_ascii_alphanumeric())
        && text.bytes().all(is_allowed)
}

/// The `KIND/NAME` of the workload that has made a Pod, a ReplicaSet or a Job, or else of the object itself.
pub fn workload_of(object: &Value) -> String {
    let is_made = ["Pod", "ReplicaSet", "Job"].contains(&object.text("kind"));
    let is_workload = |owner: &&Value| is_name(owner.text("kind")) && is_name(owner.text("name"));
    let Some(owner) = object.controller().filter(|_| is_made).filter(is_workload) else {
        return format!("{}/{}", object.text("kind"), object.name());
    };
    let hash = object.text("metadata.labels.pod-template-hash");
    // A CronJob appends the minutes since 1970.
    let is_minute = |suffix: &str| suffix.len() >= 8 && suffix.parse::<u64>().is_ok();
    match (owner.text("kind"), owner.text("name").rsplit_once('-')) {
        ("ReplicaSet", Some((name, suffix))) if suffix == hash => format!("Deployment/{name}"),
        ("Job", Some((name, suffix))) if is_minute(suffix) => format!("CronJob/{name}"),
        (kind, _) => format!("{kind}/{}", owner.text("name")),
    }
}

/// Whether a Pod's labels suggest an app of several workloads. Older charts have `release` in place of the instance label.
pub fn is_of_instance(pod: &ObjectMeta) -> bool {
    pod.labels
        .iter()
        .any(|labels| labels.contains_key(INSTANCE_LABEL) || labels.contains_key("release"))
}

/// What the owner calls a claim: in a Compose project, the volume's name or directory as the file has it.
pub fn volume_title(claim: &Value, namespace: &Value) -> String {
    let Some(source) = claim.annotation(keys::COMPOSE_SOURCE) else {
        return claim.name().to_owned();
    };
    let below = |key: &str, separator: char| {
        source
            .strip_prefix(namespace.annotation(key)?)?
            .strip_prefix(separator)
    };
    let title = match below(keys::COMPOSE_DIRECTORY, '/') {
        Some(relative) => format!("./{relative}"),
        None => below(keys::COMPOSE_NAME, '_').unwrap_or(source).to_owned(),
    };
    bounded(&title, MAX_TITLE_BYTES)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn text_that_is_no_name_names_no_app() {
        let long = "a".repeat(300);
        for text in ["$(>marker)/photos", "a\nb", "\x1b[2J", "--yes", "", &long] {
            let owner = json!({"kind": "Job", "name": text, "controller": true});
            let metadata = json!({"namespace": "home", "name": "web", "annotations": {RELEASE_ANNOTATION: text}, "ownerReferences": [owner]});
            let app = App::of(&json!({"kind": "Pod", "metadata": metadata}));
            assert_eq!(app.arguments(), "Pod/web -n home", "{text:?}");
        }
    }

    #[test]
    fn a_project_comes_before_a_release_a_label_and_the_workload() {
        let release = || json!({RELEASE_ANNOTATION: "photos"});
        for (labels, annotations, expected) in [
            (
                json!({keys::COMPOSE_PROJECT: "home"}),
                release(),
                "project home",
            ),
            (
                json!({keys::COMPOSE_PROJECT: "notes"}),
                json!({}),
                "Deployment/web in namespace home",
            ),
            (
                json!({INSTANCE_LABEL: "other"}),
                release(),
                "app photos in namespace home",
            ),
            (
                json!({INSTANCE_LABEL: "photos"}),
                json!({}),
                "app photos in namespace home",
            ),
            (
                json!({INSTANCE_LABEL: ""}),
                json!({}),
                "Deployment/web in namespace home",
            ),
        ] {
            let metadata = json!({"namespace": "home", "name": "web", "labels": labels, "annotations": annotations});
            let app = App::of(&json!({"kind": "Deployment", "metadata": metadata}));
            assert_eq!(app.to_string(), expected);
        }
    }
}
