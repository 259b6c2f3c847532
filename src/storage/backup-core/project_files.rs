//! The record of a Compose project's own files: its Compose files, variables, secrets and mounted configuration.
//!
//! They may hold passwords, and every node can read the snapshots of volumes. So the record is a Secret, which only the cluster's
//! backup holds. It is in `kube-system`, because a node writes its files as root. A Role lets that one node read it.
//!
//! Later versions of the files, and the mounts that are too large for a Secret, are in [`crate::file_snapshot`]s.

use std::collections::BTreeSet;
use std::path::{Component, Path, PathBuf};

use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::{Namespace, Secret};
use k8s_openapi::api::rbac::v1::{PolicyRule, Role, RoleBinding};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use sampan_client::nodes::annotation;
use sampan_client::{Client, Error, ListParams};
use sampan_message::command;
use sampan_types::keys;
use sampan_util::disk;
use sampan_volumes::SYSTEM_NAMESPACE;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::file_key;

/// The most bytes of content and names in a record. With its index, that fits into a Secret.
pub const MAX_BYTES: usize = 768 * 1024;
/// The most files, links and directories in a record.
pub const MAX_ENTRIES: usize = 500;

const FORMAT: u64 = 1;
const INDEX_KEY: &str = "index.json";
/// Of the Secrets, Roles and RoleBindings of all records and keys.
pub const NAME_PREFIX: &str = "sampan-project-files.";
const NODE_USER_PREFIX: &str = "system:node:";

/// What one node had in a project's directory at the last `up`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ProjectFiles {
    /// The project's namespace.
    pub project: String,
    /// The project's directory, as its Pods spell it.
    pub directory: PathBuf,
    /// The same without symbolic links.
    pub real_directory: PathBuf,
    /// The mount point of its disk.
    pub mount_point: PathBuf,
    /// The absolute paths that the record has in full.
    pub sources: Vec<PathBuf>,
    /// The absolute paths that it skips below those: volumes, and what the owner has left out.
    pub skipped: Vec<PathBuf>,
    /// The absolute paths that `up` has asked for in vain.
    pub omitted: Vec<PathBuf>,
    /// Sorted, so that each follows its directory. The first is the project's directory.
    pub entries: Vec<ProjectFile>,
}

/// A file, link or directory of a project.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ProjectFile {
    /// Relative to the project's directory.
    pub path: PathBuf,
    pub kind: FileKind,
    pub uid: u32,
    pub gid: u32,
    pub mode: u32,
    /// For a link, its target. The Secret has it under a key of its own.
    #[serde(skip)]
    pub content: Vec<u8>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum FileKind {
    Directory,
    File,
    Link,
}

/// Why a Secret is no usable record.
#[derive(Debug, thiserror::Error)]
pub enum RecordError {
    #[error(transparent)]
    Api(#[from] Error),
    #[error("{0}; `{up}` writes it anew", up = command!("sampan compose up"))]
    Index(disk::Error),
    #[error(
        "the record of the project's files is damaged at {0:?}; `{up}` writes it anew",
        up = command!("sampan compose up")
    )]
    Damaged(PathBuf),
}

impl From<disk::Error> for RecordError {
    fn from(error: disk::Error) -> Self {
        Self::Index(error)
    }
}

/// Where a record is, and whose it is.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RecordLocation {
    /// The name of its Secret, Role and RoleBinding.
    pub name: String,
    pub node: String,
}

impl RecordLocation {
    pub fn of(project: &str, node: &str) -> Self {
        // A node's name may be as long as a Secret's.
        let digest = sampan_pki::join::authority_hash(node);
        Self {
            name: format!("{NAME_PREFIX}{project}.{digest:.16}"),
            node: node.to_owned(),
        }
    }

    /// The project's namespace.
    pub fn project(&self) -> &str {
        let rest = self.name.strip_prefix(NAME_PREFIX).unwrap_or_default();
        rest.split('.').next().unwrap_or_default()
    }

    /// The record on the project's own node, if an `up` has run there.
    pub async fn at_home(client: &Client, project: &str) -> Result<Option<Self>, Error> {
        let namespace = client.get_opt::<Namespace>(None, project).await?;
        let metadata = namespace.unwrap_or_default().metadata;
        let home = annotation(&metadata, keys::COMPOSE_HOME_NODE);
        let mut records = Self::list(client, Some(project)).await?.into_iter();
        Ok(records.find(|record| Some(record.node.as_str()) == home))
    }

    /// The records of a project, or of all. This needs no access to their Secrets.
    pub async fn list(client: &Client, project: Option<&str>) -> Result<Vec<Self>, Error> {
        let label = keys::COMPOSE_FILES_OF;
        let selector = project.map_or(label.to_owned(), |project| format!("{label}={project}"));
        let bindings: Vec<RoleBinding> = client
            .list(Some(SYSTEM_NAMESPACE), &ListParams::labels(selector))
            .await?;
        let location = |binding: RoleBinding| {
            let user = binding.subjects?.pop()?.name;
            Some(Self {
                name: binding.metadata.name?,
                node: user.strip_prefix(NODE_USER_PREFIX)?.to_owned(),
            })
        };
        Ok(bindings.into_iter().filter_map(location).collect())
    }

    /// The Secret, the Role and the RoleBinding. The project's Namespace owns them, so that the passwords go with it.
    pub fn objects(&self, files: &ProjectFiles, namespace_uid: &str) -> [Value; 3] {
        let owner = json!({"apiVersion": "v1", "kind": "Namespace", "name": files.project, "uid": namespace_uid});
        let metadata = json!({
            "name": self.name,
            "namespace": SYSTEM_NAMESPACE,
            "labels": {keys::COMPOSE_FILES_OF: files.project},
            "ownerReferences": [owner],
        });
        let mut index = json!(files);
        index["format"] = FORMAT.into();
        let mut data = json!({INDEX_KEY: ByteString(index.to_string().into())});
        for (number, entry) in files.entries.iter().enumerate() {
            if entry.kind != FileKind::Directory {
                data[number.to_string()] = json!(ByteString(entry.content.clone()));
            }
        }

        let [role, binding] = permissions(&metadata, &[&self.node]);
        let kind = keys::COMPOSE_FILES_SECRET_TYPE;
        let secret = json!({"apiVersion": "v1", "kind": "Secret", "metadata": metadata, "type": kind, "data": data});
        [secret, role, binding]
    }
}

/// The Role and RoleBinding with this metadata, which let these nodes read the Secret of the same name.
pub(crate) fn permissions(metadata: &Value, nodes: &[&str]) -> [Value; 2] {
    let name = &metadata["name"];
    let group = "rbac.authorization.k8s.io";
    let version = format!("{group}/v1");
    let rule = rule(name.as_str().unwrap_or_default());
    let user = |node: &&str| json!({"apiGroup": group, "kind": "User", "name": format!("{NODE_USER_PREFIX}{node}")});
    let users = Vec::from_iter(nodes.iter().map(user));
    let role = json!({"apiGroup": group, "kind": "Role", "name": name});
    [
        json!({"apiVersion": version, "kind": "Role", "metadata": metadata, "rules": [rule]}),
        json!({"apiVersion": version, "kind": "RoleBinding", "metadata": metadata, "subjects": users, "roleRef": role}),
    ]
}

/// The nodes that a RoleBinding names.
pub fn readers(binding: &RoleBinding) -> impl Iterator<Item = &str> {
    let subjects = binding.subjects.iter().flatten();
    subjects.filter_map(|subject| subject.name.strip_prefix(NODE_USER_PREFIX))
}

/// Lets the project's node read its record and its key again. Their Roles go when a Node is deleted, so the machine that takes
/// its name gets them only when the owner restores the project there.
pub async fn grant_to_home(client: &Client, project: &str) -> Result<(), Error> {
    let namespace: Namespace = client.get(None, project).await?;
    let Some(home) = annotation(&namespace.metadata, keys::COMPOSE_HOME_NODE) else {
        return Ok(());
    };
    for name in [
        RecordLocation::of(project, home).name,
        file_key::name(project),
    ] {
        let binding: Option<RoleBinding> = client.get_opt(Some(SYSTEM_NAMESPACE), &name).await?;
        let Some(binding) = binding.filter(|binding| readers(binding).eq([home])) else {
            continue;
        };
        let role = Role {
            metadata: ObjectMeta {
                name: Some(name.clone()),
                namespace: binding.metadata.namespace,
                labels: binding.metadata.labels,
                owner_references: binding.metadata.owner_references,
                ..ObjectMeta::default()
            },
            rules: Some(vec![rule(&name)]),
        };
        match client.create(&role).await {
            Err(error) if !error.is_already_exists() => return Err(error),
            _ => {}
        }
    }
    Ok(())
}

/// Allows reading the Secret of this name.
fn rule(name: &str) -> PolicyRule {
    PolicyRule {
        api_groups: Some(vec![String::new()]),
        resources: Some(vec!["secrets".to_owned()]),
        resource_names: Some(vec![name.to_owned()]),
        verbs: vec!["get".to_owned()],
        ..PolicyRule::default()
    }
}

/// Whether an object of `kube-system` with this name is a part of one of the project's records.
pub fn is_record_of(project: &str, name: &str) -> bool {
    let parts = name
        .strip_prefix(NAME_PREFIX)
        .and_then(|rest| rest.split_once('.'));
    parts.is_some_and(|(owner, _)| owner == project)
}

/// Whether the path is one of the `roots`, or lies below one.
pub fn is_below(path: &Path, roots: &[PathBuf]) -> bool {
    roots.iter().any(|root| path.starts_with(root))
}

impl ProjectFiles {
    pub async fn load(client: &Client, name: &str) -> Result<Option<Self>, RecordError> {
        let secret = client.get_opt(Some(SYSTEM_NAMESPACE), name).await?;
        secret.map(Self::parse).transpose()
    }

    pub fn parse(secret: Secret) -> Result<Self, RecordError> {
        let name = format!("Secret {}", secret.metadata.name.unwrap_or_default());
        let mut data = secret.data.unwrap_or_default();
        let index = data.remove(INDEX_KEY).unwrap_or_default().0;
        let mut files: Self = disk::parse_record(&name, &String::from_utf8_lossy(&index), FORMAT)?;

        if let Some(path) = files.stray_path() {
            return Err(RecordError::Damaged(path.to_owned()));
        }
        for (number, entry) in files.entries.iter_mut().enumerate() {
            let content = data.remove(&number.to_string());
            if content.is_some() == (entry.kind == FileKind::Directory) {
                return Err(RecordError::Damaged(entry.path.clone()));
            }
            entry.content = content.unwrap_or_default().0;
        }
        Ok(files)
    }

    /// A path that would lead a write out of the project's directory.
    pub fn stray_path(&self) -> Option<&Path> {
        let is_plain = |path: &Path| {
            path.components()
                .all(|part| matches!(part, Component::Normal(_)))
        };
        if !self.directory.strip_prefix("/").is_ok_and(is_plain) {
            return Some(&self.directory);
        }
        let mut paths = self.entries.iter().map(|entry| entry.path.as_path());
        paths.find(|path| !is_plain(path))
    }

    /// The absolute paths that `up` wants in the backups, whether the record has them or not.
    pub fn requested(&self) -> impl Iterator<Item = &PathBuf> {
        let omitted = self.omitted.iter();
        let wanted = omitted.filter(|path| !is_below(path, &self.skipped));
        self.sources.iter().chain(wanted)
    }

    /// Takes the files that no Pod mounts from another node's record, where that has them, and returns those that differed.
    ///
    /// The owner may edit the Compose file on one node while the app runs on another. A move back must not undo that.
    pub fn adopt_unmounted(&mut self, other: &Self, mounted: &BTreeSet<PathBuf>) -> Vec<PathBuf> {
        let mut adopted = Vec::new();
        for entry in self
            .entries
            .iter_mut()
            .filter(|entry| entry.kind == FileKind::File)
        {
            let path = self.directory.join(&entry.path);
            let differs = |theirs: &&ProjectFile| {
                other.directory.join(&theirs.path) == path
                    && theirs.kind == FileKind::File
                    && theirs.content != entry.content
            };
            if let Some(theirs) = other.entries.iter().find(differs)
                && !mounted.iter().any(|mount| path.starts_with(mount))
            {
                *entry = theirs.clone();
                adopted.push(path);
            }
        }
        adopted
    }

    /// The files of this reading that are as `own` has recorded them, while a `later` record has another version.
    pub fn outdated(&self, own: &Self, later: &Self) -> Vec<PathBuf> {
        let is_outdated = |entry: &&ProjectFile| {
            let is_same = |record: &Self| {
                let mut all = record.entries.iter();
                let found = all
                    .find(|other| other.path == entry.path && record.directory == self.directory);
                found.map(|other| other.content == entry.content)
            };
            is_same(own) == Some(true) && is_same(later) == Some(false)
        };
        let outdated = self.entries.iter().filter(is_outdated);
        outdated
            .map(|entry| self.directory.join(&entry.path))
            .collect()
    }

    /// Whether it has this absolute path, and all below it that is not [`Self::skipped`].
    pub fn covers(&self, path: &Path) -> bool {
        is_below(path, &self.sources) && !is_below(path, &self.skipped)
    }

    /// Drops all that is at or below these absolute paths.
    pub fn leave_out(&mut self, paths: &[PathBuf]) {
        self.sources.retain(|source| !is_below(source, paths));
        self.entries
            .retain(|entry| !is_below(&self.directory.join(&entry.path), paths));
        self.skipped.extend_from_slice(paths);
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    const FORMAT_1: &str = r#"{"format": 1, "project": "wiki", "directory": "/srv/wiki", "realDirectory": "/mnt/ssd/wiki",
        "mountPoint": "/mnt/ssd", "sources": ["/srv/wiki/.env"], "skipped": ["/srv/wiki/data"], "omitted": ["/srv/key"], "entries": [
        {"path": "", "kind": "directory", "uid": 1000, "gid": 1000, "mode": 493},
        {"path": ".env", "kind": "link", "uid": 1000, "gid": 1000, "mode": 511},
        {"path": "home.env", "kind": "file", "uid": 0, "gid": 1000, "mode": 416}]}"#;

    fn secret(index: &str) -> Secret {
        let data = [(INDEX_KEY, index), ("1", "home.env"), ("2", "PASSWORD=x")];
        let data = data.map(|(key, text)| (key.to_owned(), ByteString(text.into())));
        Secret {
            data: Some(data.into()),
            ..Secret::default()
        }
    }

    #[test]
    fn format_1_is_read_and_written_unchanged() {
        let files = ProjectFiles::parse(secret(FORMAT_1)).unwrap();
        assert_eq!(files.entries[2].content, b"PASSWORD=x");

        let location = RecordLocation::of("wiki", "pi");
        let [written, role, binding] = location.objects(&files, "uid");
        let compact = FORMAT_1.parse::<Value>().unwrap().to_string();
        let mut data = serde_json::from_value::<Secret>(written)
            .unwrap()
            .data
            .unwrap();
        let index = data.get_mut(INDEX_KEY).unwrap();
        assert_eq!(
            serde_json::from_slice::<Value>(&index.0).unwrap(),
            compact.parse::<Value>().unwrap()
        );
        index.0 = FORMAT_1.into();
        assert_eq!(Some(data), secret(FORMAT_1).data);

        assert_eq!(role["rules"][0]["resourceNames"], json!([location.name]));
        assert_eq!(binding["subjects"][0]["name"], "system:node:pi");
        assert!(is_record_of("wiki", &location.name) && !is_record_of("wik", &location.name));
    }

    #[test]
    fn a_destination_keeps_its_version_only_of_a_file_that_is_not_mounted() {
        let moving = ProjectFiles::parse(secret(FORMAT_1)).unwrap();
        let mut own = moving.clone();
        own.entries[2].content = b"PASSWORD=y".to_vec();
        let path = PathBuf::from("/srv/wiki/home.env");

        let mut merged = moving.clone();
        assert!(
            merged
                .adopt_unmounted(&own, &[path.clone()].into())
                .is_empty()
                && merged == moving
        );
        assert!(merged.adopt_unmounted(&own, &BTreeSet::new()) == [path] && merged == own);
    }

    #[test]
    fn a_file_is_outdated_only_if_it_was_edited_elsewhere_and_not_here() {
        let [old, new, newest] = ["x", "y", "z"].map(|password| {
            let mut files = ProjectFiles::parse(secret(FORMAT_1)).unwrap();
            files.entries[2].content = password.into();
            files
        });
        assert_eq!(old.outdated(&old, &new), [Path::new("/srv/wiki/home.env")]);
        assert!(newest.outdated(&old, &new).is_empty() && old.outdated(&old, &old).is_empty());
    }

    #[test]
    fn a_newer_or_damaged_record_is_refused() {
        for (right, wrong) in [
            (r#""format": 1"#, r#""format": 2"#),
            (r#""path": "home.env""#, r#""path": "../home.env""#),
            (r#""path": "home.env""#, r#""path": "/etc/home.env""#),
            (
                r#""directory": "/srv/wiki""#,
                r#""directory": "/srv/../etc""#,
            ),
            (r#""kind": "directory""#, r#""kind": "file""#),
        ] {
            let index = FORMAT_1.replace(right, wrong);
            assert!(ProjectFiles::parse(secret(&index)).is_err(), "{wrong}");
        }
    }
}
