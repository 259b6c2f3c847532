//! The owner's names for claims, such as `./data` or `pg_data`, which a Compose project stores under names with a hash.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use sampan_api::json::Json as _;
use sampan_client::ObjectKey;
use sampan_message::Title;
use sampan_types::app::volume_title;
use sampan_types::keys;
use sampan_util::text::shell_word;
use serde_json::Value;

use super::apps::AppContents;

#[derive(Debug, Clone)]
struct Entry {
    claim: ObjectKey,
    title: String,
    /// The directory of a bind mount.
    directory: Option<PathBuf>,
}

/// The titles of claims, and the directories of Compose projects.
#[derive(Debug, Clone, Default)]
pub struct VolumeTitles {
    entries: Vec<Entry>,
    /// By their namespaces.
    projects: BTreeMap<String, PathBuf>,
}

/// A claim that a text may mean.
#[derive(Debug, PartialEq, Eq)]
pub enum TitleMatch {
    Exact(ObjectKey),
    /// The text may also be the name of a claim that was deleted, which comes first.
    Likely(ObjectKey),
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum TitleError {
    #[error("{text} names several volumes; use one of these: {choices}")]
    Ambiguous { text: String, choices: String },
    #[error("{path} is in no volume of {app}; begin it with one of these: {titles}")]
    Outside {
        path: String,
        app: String,
        titles: String,
    },
}

impl VolumeTitles {
    pub fn of(claims: &[Value], namespaces: &[Value]) -> Self {
        let mut entries = Vec::from_iter(claims.iter().map(|claim| {
            let mut all = namespaces.iter();
            let namespace = all.find(|namespace| namespace.name() == claim.namespace());
            let is_bind = claim["metadata"]["labels"][keys::COMPOSE_VOLUME] == "bind";
            let source = claim.annotation(keys::COMPOSE_SOURCE);
            Entry {
                claim: ObjectKey::new(claim.namespace(), claim.name()),
                title: volume_title(claim, namespace.unwrap_or(&Value::Null)),
                directory: source.filter(|_| is_bind).map(PathBuf::from),
            }
        }));

        // Two services may have an anonymous volume at one path. What is printed has to name one claim.
        let all = entries.clone();
        for entry in &mut entries {
            let is_namesake = |other: &Entry| {
                other.claim != entry.claim
                    && other.claim.namespace == entry.claim.namespace
                    && (other.title == entry.title || other.claim.name == entry.title)
            };
            if entry.title.starts_with('-') || all.iter().any(is_namesake) {
                entry.title.clone_from(&entry.claim.name);
            }
        }

        let projects = namespaces.iter().filter_map(|namespace| {
            let directory = namespace.annotation(keys::COMPOSE_DIRECTORY)?;
            Some((namespace.name().to_owned(), directory.into()))
        });
        Self {
            entries,
            projects: projects.collect(),
        }
    }

    /// Records what the owner has called a claim that no longer exists.
    pub fn add(&mut self, claim: ObjectKey, title: &str) {
        self.entries.push(Entry {
            claim,
            title: title.to_owned(),
            directory: None,
        });
    }

    pub fn title<'a>(&'a self, claim: &'a ObjectKey) -> &'a str {
        let entry = self.entries.iter().find(|entry| entry.claim == *claim);
        entry.map_or(&claim.name, |entry| &entry.title)
    }

    /// The directory of the Compose project in this namespace.
    pub fn project_directory(&self, namespace: &str) -> Option<&Path> {
        self.projects.get(namespace).map(PathBuf::as_path)
    }

    /// The namespace of the innermost project that holds this directory.
    pub fn project_at(&self, directory: &Path) -> Option<&str> {
        let around = self.projects.iter();
        let around = around.filter(|(_, project)| directory.starts_with(project));
        let innermost = around.max_by_key(|(_, project)| project.as_os_str().len());
        innermost.map(|(namespace, _)| namespace.as_str())
    }

    /// The existing claim that `text` names. Without a namespace, a name is one of `default` or of the working directory's project.
    pub fn find(
        &self,
        text: &str,
        namespace: Option<&str>,
        working_dir: &Path,
    ) -> Result<Option<TitleMatch>, TitleError> {
        let named = ObjectKey::new(namespace.unwrap_or("default"), text);
        if self.entries.iter().any(|entry| entry.claim == named) {
            return Ok(Some(TitleMatch::Exact(named)));
        }

        let is_path = text.contains('/') || text == ".";
        let path = absolute(working_dir, text);
        let at_path = Vec::from_iter(self.entries.iter().filter(|entry| {
            is_path
                && entry.directory.as_ref() == Some(&path)
                && namespace.is_none_or(|namespace| namespace == entry.claim.namespace)
        }));
        let home = namespace.or(self.project_at(working_dir));
        let titled = |is_meant: &dyn Fn(&Entry) -> bool| {
            let all = self.entries.iter();
            let own = all.filter(|entry| Some(entry.claim.namespace.as_str()) == home);
            Vec::from_iter(own.filter(|entry| is_meant(entry)))
        };
        let by_title =
            titled(&|entry| Path::new(&entry.title) == Path::new(text) || entry.claim.name == text);
        let is_certain = is_path || (namespace.is_some() && !by_title.is_empty());
        let by_stem = titled(&|entry| Path::new(&entry.title) == Path::new(".").join(text));

        // With `-n`, `./data` means the same in every directory, as a printed command must.
        let ranked = if namespace.is_some() {
            [by_title, at_path, by_stem]
        } else {
            [at_path, by_title, by_stem]
        };
        let found = ranked.into_iter().find(|entries| !entries.is_empty());
        match found.as_deref().unwrap_or_default() {
            [] => Ok(None),
            [entry] if is_certain => Ok(Some(TitleMatch::Exact(entry.claim.clone()))),
            [entry] => Ok(Some(TitleMatch::Likely(entry.claim.clone()))),
            several => Err(TitleError::Ambiguous {
                text: text.to_owned(),
                choices: arguments(several.iter().copied()),
            }),
        }
    }

    /// The arguments that name each Compose volume which looks like `text`; empty if there is none.
    pub fn namesakes(&self, text: &str) -> String {
        let stem = |title: &str| Path::new(".").join(title);
        arguments(self.entries.iter().filter(|entry| {
            self.projects.contains_key(&entry.claim.namespace) && stem(&entry.title) == stem(text)
        }))
    }

    /// The claim of an app that holds a file, and the file's path in it. That is empty for the volume itself.
    pub fn locate(
        &self,
        app: &AppContents,
        text: &str,
        working_dir: &Path,
    ) -> Result<(ObjectKey, PathBuf), TitleError> {
        let claims = app.claim_keys();
        let own = self.entries.iter();
        let own = Vec::from_iter(own.filter(|entry| claims.contains(&entry.claim)));
        let innermost = |path: &Path, root: &dyn Fn(&Entry) -> Option<PathBuf>| {
            let inside = own.iter().filter_map(|entry| {
                let rest = path.strip_prefix(root(entry)?).ok()?;
                Some((entry.claim.clone(), rest.to_owned()))
            });
            inside.min_by_key(|(_, rest)| rest.components().count())
        };

        let mut found = None;
        let relative = Path::new(".").join(text);
        let climbs = text.split('/').any(|name| name == "..");
        if !climbs {
            found = innermost(&relative, &|entry| Some(Path::new(".").join(&entry.title))).or_else(
                || {
                    innermost(&relative, &|entry| {
                        Some(Path::new(".").join(&entry.claim.name))
                    })
                },
            );
        }
        let path = absolute(working_dir, text);
        let mut found = found.or_else(|| innermost(&path, &|entry| entry.directory.clone()));
        if text.starts_with('/') {
            let seen = app.container_paths.resolve(&path).into_iter();
            let seen = seen.map(|(claim, rest)| (ObjectKey::new(&app.app.namespace, claim), rest));
            let mut meanings = BTreeSet::from_iter(seen.chain(found));
            if meanings.len() > 1 {
                let choices = meanings.iter().map(|(claim, rest)| {
                    let path = Path::new(self.title(claim)).join(rest);
                    shell_word(&path.to_string_lossy())
                });
                return Err(TitleError::Ambiguous {
                    text: shell_word(text),
                    choices: Vec::from_iter(choices).join(", "),
                });
            }
            found = meanings.pop_first();
        }
        match (found, &claims[..]) {
            (Some(found), _) if !text.is_empty() => Ok(found),
            (None, [only]) if !climbs && !text.is_empty() && !text.starts_with('/') => {
                Ok((only.clone(), absolute(Path::new(""), text)))
            }
            _ => Err(TitleError::Outside {
                path: shell_word(text),
                app: app.app.to_string(),
                titles: Vec::from_iter(claims.iter().map(|claim| self.title(claim))).join(", "),
            }),
        }
    }

    /// Gives each claim its title in all later messages of this process.
    pub fn register(&self) {
        for Entry { claim, title, .. } in &self.entries {
            Title::of(&claim.namespace, &claim.name).register(title);
        }
    }
}

fn arguments<'a>(entries: impl Iterator<Item = &'a Entry>) -> String {
    let each = entries.map(|entry| {
        format!(
            "`{} -n {}`",
            shell_word(&entry.title),
            entry.claim.namespace
        )
    });
    Vec::from_iter(each).join(", ")
}

/// The path that `text` means in a directory, without `.` and `..`. It need not exist.
pub fn absolute(directory: &Path, text: &str) -> PathBuf {
    let mut path = PathBuf::new();
    for name in &directory.join(text) {
        if name == ".." {
            path.pop();
        } else if name != "." {
            path.push(name);
        }
    }
    path
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::json;

    use super::*;
    use crate::plan::apps;

    fn objects() -> ([Value; 6], [Value; 2]) {
        let claim = |namespace: &str, name: &str, kind: &str, source: &str| {
            let labels = json!({keys::COMPOSE_PROJECT: namespace, keys::COMPOSE_VOLUME: kind});
            json!({"metadata": {"namespace": namespace, "name": name, "labels": labels, "annotations": {keys::COMPOSE_SOURCE: source}}})
        };
        let project = |name: &str| json!({"metadata": {"name": name, "annotations": {keys::COMPOSE_NAME: name, keys::COMPOSE_DIRECTORY: format!("/srv/{name}")}}});
        let claims = [
            claim("notes", "data-1a", "bind", "/srv/notes/data"),
            claim("notes", "my-files-2b", "bind", "/srv/notes/my files"),
            claim("notes", "pg-data-3c", "named", "notes_pg_data"),
            claim("notes", "a-4d", "anonymous", "/cache"),
            claim("notes", "b-5e", "anonymous", "/cache"),
            claim("wiki", "data-6f", "bind", "/srv/wiki/data"),
        ];
        (claims, ["notes", "wiki"].map(project))
    }

    fn titles() -> VolumeTitles {
        let (claims, namespaces) = objects();
        VolumeTitles::of(&claims, &namespaces)
    }

    #[test]
    fn a_claim_goes_by_its_title_its_directory_and_its_name() {
        let exact = |namespace, name| Some(TitleMatch::Exact(ObjectKey::new(namespace, name)));
        let likely = |namespace, name| Some(TitleMatch::Likely(ObjectKey::new(namespace, name)));
        #[rustfmt::skip]
        let cases = [
            ("./data", Some("notes"), "/srv/wiki", exact("notes", "data-1a")),
            ("./data/", None, "/srv/wiki", exact("wiki", "data-6f")),
            ("../notes/data", None, "/srv/wiki", exact("notes", "data-1a")),
            ("/srv/wiki/data", None, "/", exact("wiki", "data-6f")),
            ("pg_data", Some("notes"), "/", exact("notes", "pg-data-3c")),
            ("data-1a", Some("notes"), "/", exact("notes", "data-1a")),
            ("data", Some("notes"), "/", likely("notes", "data-1a")),
            ("pg_data", None, "/srv/notes/data", likely("notes", "pg-data-3c")),
            ("./data", None, "/", None),
            ("/srv/wiki/data", Some("notes"), "/", None),
            ("/cache", Some("notes"), "/", None),
        ];
        for (text, namespace, directory, expected) in cases {
            let found = titles().find(text, namespace, Path::new(directory));
            assert_eq!(found.unwrap(), expected, "{text} in {directory}");
        }
        assert_eq!(
            titles().namesakes("data"),
            "`./data -n notes`, `./data -n wiki`"
        );
    }

    #[test]
    fn a_file_is_found_in_its_volume() {
        let (claims, namespaces) = objects();
        let all = apps::of(&[], &claims, &namespaces);
        for (app, text, directory, expected) in [
            (0, "data/a/b", "/", "data-1a:a/b"),
            (0, "./data/a", "/srv/wiki", "data-1a:a"),
            (0, "/srv/notes/my files/a", "/", "my-files-2b:a"),
            (0, "a", "/srv/notes/data/sub", "data-1a:sub/a"),
            (0, "pg_data/base", "/", "pg-data-3c:base"),
            (0, "./data", "/", "data-1a:"),
            (0, "a", "/", ""),
            (0, "data/../../wiki/data/a", "/srv/notes", ""),
            (1, "a", "/", "data-6f:a"),
            (1, "/etc/passwd", "/", ""),
            (1, "", "/srv/wiki/data", ""),
        ] {
            let found = titles().locate(&all[app], text, Path::new(directory));
            let found = found.map(|(claim, path)| format!("{}:{}", claim.name, path.display()));
            assert_eq!(found.unwrap_or_default(), expected, "{text}");
        }
    }

    #[test]
    fn a_containers_path_is_found_unless_it_has_several_meanings() {
        let claim = |name: &str| json!({"metadata": {"namespace": "n", "name": name}});
        let claims = ["a", "b"].map(claim);
        let volume =
            |name: &str| json!({"name": name, "persistentVolumeClaim": {"claimName": name}});
        let mount = |name: &str, path: &str, part: &str| json!({"name": name, "mountPath": path, "subPath": part});
        let first = [
            mount("a", "/srv/", ""),
            mount("b", "/srv/inner", "part"),
            mount("memory", "/srv/tmp", ""),
            mount("a", "/data", ""),
        ];
        let spec = json!({
            "volumes": [volume("a"), volume("b"), {"name": "memory", "emptyDir": {}}],
            "containers": [{"volumeMounts": first}, {"volumeMounts": [mount("b", "/data", "")]}],
        });
        let pod = json!({"kind": "Pod", "metadata": {"namespace": "n", "name": "p"}, "spec": spec});
        let app = apps::of(&[pod], &claims, &[]).remove(0);
        for (text, expected) in [
            ("/srv/x/y", "a:x/y"),
            ("/srv", "a:"),
            ("/srv/inner", "b:part"),
            ("/srv/x/../inner/y", "b:part/y"),
            ("/srv/tmp/x", "is in no volume"),
            ("/srv2/x", "is in no volume"),
            ("/data/x", "one of these: a/x, b/x"),
        ] {
            match VolumeTitles::of(&claims, &[]).locate(&app, text, Path::new("/")) {
                Ok((claim, path)) => {
                    assert_eq!(format!("{}:{}", claim.name, path.display()), expected)
                }
                Err(error) => assert!(error.to_string().contains(expected), "{text}: {error}"),
            }
        }
    }

    #[test]
    fn messages_get_the_titles_that_name_one_claim() {
        titles().register();
        let shown = [
            "notes/data-1a",
            "notes/pg-data-3c",
            "notes/a-4d",
            "wiki/data-1a",
        ]
        .map(Title::of_key);
        assert_eq!(
            shown.map(|title| title.to_string()),
            [
                "./data (notes)",
                "pg_data (notes)",
                "notes/a-4d",
                "wiki/data-1a"
            ]
        );
    }
}
