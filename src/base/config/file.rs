//! Configuration files: `config.yaml` and its drop-ins, parsed and merged as in k3s.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use sampan_util::disk;
use serde::Deserializer as _;
use serde::de::{IgnoredAny, MapAccess, Visitor};
use serde_json::Value;

use crate::options::{Arity, arity};
use crate::resolve::ConfigError;

const ENOENT: i32 = 2;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConfigFile {
    pub path: PathBuf,
    pub text: String,
}

/// Reads `path`, then the `*.yaml` and `*.yml` files of `PATH.d` in alphabetical order. `path` itself may be missing
/// unless it is `required` and has no drop-ins.
pub fn read(path: &Path, required: bool) -> Result<Vec<ConfigFile>, ConfigError> {
    let unreadable = |path: &Path, error: io::Error| ConfigError::Unreadable {
        path: path.to_owned(),
        kind: error.kind(),
        problem: error.to_string(),
    };
    let directory = path.with_added_extension("d");
    let drop_ins =
        drop_ins(&directory).map_err(|error| unreadable(&directory, error.into_cause()))?;
    let optional = !required || !drop_ins.is_empty();
    let mut files = Vec::new();
    for file in [path.to_owned()].into_iter().chain(drop_ins) {
        let text = sampan_util::file::read_bytes(&file)
            .and_then(|bytes| sampan_yaml::decode_yaml(bytes).map_err(io::Error::other));
        // An editor's lock file, or macOS's `._NAME`.
        let name = file.file_name().unwrap_or_default();
        let is_hidden = file != path && name.as_encoded_bytes().starts_with(b".");
        let is_junk = match &text {
            Ok(text) => is_hidden && parse(text).is_err(),
            Err(error) => {
                is_hidden && (error.kind() == ErrorKind::NotFound || error.raw_os_error().is_none())
            }
        };
        if is_junk {
            continue;
        }
        match disk::optional(&file, text) {
            Ok(Some(text)) => files.push(ConfigFile { path: file, text }),
            Ok(None) if file == path && optional => {}
            Ok(None) => return Err(unreadable(&file, io::Error::from_raw_os_error(ENOENT))),
            Err(error) => return Err(unreadable(&file, error.into_cause())),
        }
    }
    Ok(files)
}

fn drop_ins(directory: &Path) -> Result<Vec<PathBuf>, disk::Error> {
    if !disk::is_dir(directory)? {
        return Ok(Vec::new());
    }
    let mut paths = disk::list(directory)?.unwrap_or_default();
    paths.retain(|path| {
        let suffix = path.extension().unwrap_or_default().to_ascii_lowercase();
        // An entry that cannot be examined stays, and reading it reports why.
        (suffix == "yaml" || suffix == "yml") && !disk::is_dir(path).unwrap_or(false)
    });
    Ok(paths)
}

/// One key of the merged files.
pub(crate) struct Entry<'a> {
    /// The last file that has the key.
    pub(crate) path: &'a Path,
    /// Each with the file it comes from.
    pub(crate) values: Vec<(String, &'a Path)>,
}

/// A later key replaces an earlier one; `key+` appends to it if the option takes several values.
pub(crate) fn merge<'a>(
    files: &'a [ConfigFile],
    errors: &mut Vec<ConfigError>,
) -> BTreeMap<String, Entry<'a>> {
    let mut merged: BTreeMap<String, Entry<'a>> = BTreeMap::new();
    for ConfigFile { path, text } in files {
        let path = path.as_path();
        let keys = parse(text).unwrap_or_else(|problem| {
            let path = path.to_owned();
            errors.push(ConfigError::File { path, problem });
            Vec::new()
        });
        for (key, new) in keys {
            let name = key.strip_suffix('+').unwrap_or(&key);
            let appends = name != key && matches!(arity(name), Some(Arity::Many | Arity::List));
            let earlier = merged.remove(name).filter(|_| appends);
            let mut values = earlier.map(|entry| entry.values).unwrap_or_default();
            values.extend(new.into_iter().map(|value| (value, path)));
            merged.insert(name.to_owned(), Entry { path, values });
        }
    }
    merged
}

/// The merged keys with their values, whether they are options or not.
pub fn values(files: &[ConfigFile]) -> Result<BTreeMap<String, Vec<String>>, ConfigError> {
    let mut errors = Vec::new();
    let merged = merge(files, &mut errors).into_iter();
    let texts = |entry: Entry<'_>| entry.values.into_iter().map(|(value, _)| value).collect();
    let values = merged.map(|(name, entry)| (name, texts(entry))).collect();
    errors.into_iter().next().map_or(Ok(values), Err)
}

/// Keys with their values, in the order of the file.
type Keys = Vec<(String, Vec<String>)>;

fn parse(text: &str) -> Result<Keys, String> {
    let text = &sampan_yaml::only_document(text)?;
    let describe = |error: serde_saphyr::Error| sampan_yaml::describe(&error, text);
    let options = || serde_saphyr::options! { legacy_octal_numbers: false };
    let document: Value = serde_saphyr::from_str_with_options(text, options()).map_err(describe)?;
    let map = match &document {
        Value::Object(map) => map,
        Value::Null => return Ok(Vec::new()),
        _ => {
            return Err(
                "expected a YAML mapping with lines such as `node-name: pi`".to_owned()
                    + &sampan_yaml::invisible_hint(text),
            );
        }
    };
    if let Some((name, _)) = map.iter().find(|(_, value)| !is_plain(value)) {
        let name = sampan_yaml::redact::key(name, text);
        return Err(format!("{name}: expected a value or a list of values"));
    }
    // Parse again, as text, so that what YAML takes for a number (0644, 1.10) stays as written.
    let read = serde_saphyr::with_deserializer_from_str_with_options(text, options(), |yaml| {
        yaml.deserialize_map(Texts(map))
    });
    read.map_err(describe)
}

/// A scalar, a list of scalars, or null.
fn is_plain(value: &Value) -> bool {
    match value {
        Value::Object(_) => false,
        Value::Array(items) => items
            .iter()
            .all(|item| !item.is_array() && !item.is_object() && !item.is_null()),
        _ => true,
    }
}

/// Reads every value as a string; the map from the first pass says which ones are lists.
struct Texts<'a>(&'a serde_json::Map<String, Value>);

impl<'de> Visitor<'de> for Texts<'_> {
    type Value = Keys;

    fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("options and their values")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut entries: A) -> Result<Self::Value, A::Error> {
        let mut all = Vec::new();
        while let Some(name) = entries.next_key::<String>()? {
            let values = match self.0.get(&name) {
                Some(Value::Array(_)) => entries.next_value()?,
                // Templates write "" for an option that is not set, and k3s reads it so.
                Some(value) if value.is_null() || value == "" => {
                    entries.next_value::<IgnoredAny>()?;
                    Vec::new()
                }
                _ => vec![entries.next_value::<String>()?],
            };
            all.push((name, values));
        }
        Ok(all)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::fs;

    use super::*;
    use crate::{Role, Sources, resolve};

    #[test]
    fn drop_ins_replace_and_append_in_alphabetical_order() {
        let root = std::env::temp_dir().join(format!("sampan-drop-ins-{}", std::process::id()));
        let path = root.join("config.yaml");
        fs::create_dir_all(root.join("config.yaml.d/directory.yaml")).unwrap();
        let drop_in = |name: &str, text: &str| {
            fs::write(root.join("config.yaml.d").join(name), text).unwrap();
        };
        assert_eq!(read(&path, false), Ok(Vec::new()));
        assert!(read(&path, true).is_err());
        drop_in("20-b.YML", "\u{feff}tls-san+: c\r\nnode-name+: last\r\n");
        drop_in("10-a.yaml", "tls-san+: [b]\nnode-label: [new=1]\n");
        drop_in("30-c.yaml.bak", "node-name: backup\n");
        drop_in("40-d.yaml", "\u{feff}# only a comment\r\n");
        assert_eq!(read(&path, true).unwrap().len(), 3);
        std::os::unix::fs::symlink("user@host.1", root.join("config.yaml.d/.#10-a.yaml")).unwrap();
        drop_in("._10-a.yaml", "\0\u{5}\u{16}\u{7}Mac OS X");
        assert_eq!(read(&path, true).unwrap().len(), 3);
        let main = "---\ntls-san: a\nnode-label: [old=1]\nnode-name: first\ndebug: true\n---\n";
        fs::write(&path, main).unwrap();
        let run = || {
            let sources = Sources {
                flags: &[],
                environment: &|_| None,
                files: &read(&path, true).unwrap(),
            };
            resolve(Role::Server, &sources)
        };
        let settings = run().unwrap();
        assert_eq!(settings.tls_sans, ["a", "b", "c"]);
        assert_eq!(settings.node_labels, [("new".into(), "1".into())]);
        assert_eq!(settings.node_name.as_deref(), Some("last"));
        assert!(settings.debug);

        drop_in("15-bad.yaml", "tls-san+: [a b]\n");
        let error = run().unwrap_err()[0].to_string();
        assert!(error.contains("config.yaml.d/15-bad.yaml"), "{error}");
        fs::remove_dir_all(root).unwrap();
    }

    #[test]
    fn a_file_or_directory_that_cannot_be_read_is_not_absent() {
        let root = std::env::temp_dir().join(format!("sampan-unread-{}", std::process::id()));
        for (name, target) in [
            ("config.yaml.d", "config.yaml.d"),
            ("config.yaml.d", "/not/mounted"),
            ("config.yaml", "/not/mounted"),
            ("config.yaml.d/a.yaml", "/not/mounted"),
            ("config.yaml.d/.a.yaml", ".a.yaml"),
        ] {
            let link = root.join(name);
            fs::create_dir_all(link.parent().unwrap()).unwrap();
            std::os::unix::fs::symlink(target, &link).unwrap();
            let error = read(&root.join("config.yaml"), false).unwrap_err();
            assert!(
                error.to_string().contains(link.to_str().unwrap()),
                "{error}"
            );
            fs::remove_dir_all(&root).unwrap();
        }
    }

    #[test]
    fn empty_documents_have_no_keys() {
        for text in [
            "",
            "# nothing\n\n",
            "---\n",
            "{}",
            "---\n---\n",
            "{}\n---\n",
        ] {
            assert_eq!(parse(text), Ok(Vec::new()), "{text:?}");
        }
    }

    #[test]
    fn syntax_errors_name_the_line_and_quote_no_value() {
        for rest in ["token: again\n", "node-name: \"open\n", "tls-san: a: b\n"] {
            let error = parse(&format!("token: hunter2\n{rest}")).unwrap_err();
            assert!(error.contains("line 2"), "{error}");
            for word in ["Option", "Policy", "hunter2"] {
                assert!(!error.contains(word), "{error}");
            }
        }
    }
}
