//! How a Compose project was last started. Pure.
//!
//! The record is on the project's Namespace with the rest of what `up` remembers. So only an administrator can write it, and it
//! comes back with a removed app. An older `up` drops it, which is right, because that may have had other flags.

use std::collections::BTreeSet;

use sampan_api::json::Json as _;
use sampan_message::ProjectFlags;
use serde_json::Value;

use crate::keys;

const FORMAT_LINE: &str = "format=1";
const FLAGS: [&str; 5] = ["-f", "--env-file", "--project-directory", PROFILE, "-p"];

/// The flag that enables a profile.
pub const PROFILE: &str = "--profile";

/// The command line and the environment of an `up`, as far as they choose what runs. All paths are absolute.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ProjectStart {
    /// A working directory in which the flags mean the same again.
    pub directory: String,
    /// The project's flags as they were given, with their values.
    pub flags: Vec<(&'static str, String)>,
    /// The Compose files and env files that were read, also those that no flag names.
    pub files: Vec<String>,
    /// The names of the variables that came from the shell. Their values may be passwords.
    pub variables: BTreeSet<String>,
    /// Whether some input cannot be named again, such as a pipe.
    pub is_partial: bool,
}

impl ProjectStart {
    /// Reads the record of a project's Namespace. `None` if it has none, or one of another format.
    pub fn of(namespace: &Value) -> Option<Self> {
        let mut lines = namespace.annotation(keys::COMPOSE_START)?.lines();
        lines.next().filter(|line| *line == FORMAT_LINE)?;
        let mut start = Self::default();
        for line in lines {
            let (key, value) = line.split_once('=')?;
            let value = value.to_owned();
            match key {
                "directory" => start.directory = value,
                "file" => start.files.push(value),
                "variable" => drop(start.variables.insert(value)),
                "partial" => start.is_partial = true,
                _ => start
                    .flags
                    .push((FLAGS.into_iter().find(|flag| *flag == key)?, value)),
            }
        }
        Some(start)
    }

    /// The value of [`keys::COMPOSE_START`]: `KEY=VALUE` on each line. `None` if a value has a line break.
    pub fn to_annotation(&self) -> Option<String> {
        let mut entries = vec![("directory", self.directory.as_str())];
        entries.extend(self.flags.iter().map(|(flag, value)| (*flag, &**value)));
        entries.extend(self.files.iter().map(|file| ("file", &**file)));
        entries.extend(self.variables.iter().map(|name| ("variable", &**name)));
        entries.extend(self.is_partial.then_some(("partial", "true")));

        let mut text = format!("{FORMAT_LINE}\n");
        for (key, value) in entries {
            if value.contains(['\n', '\r']) {
                return None;
            }
            text += &format!("{key}={value}\n");
        }
        Some(text)
    }

    /// What makes a printed command start the project `name` in the same way.
    pub fn repeated(&self, name: &str) -> ProjectFlags {
        ProjectFlags {
            name: Some(name.to_owned()),
            directory: Some(self.directory.clone()),
            flags: self.flags.clone(),
            variables: self.variables.iter().cloned().collect(),
            is_partial: self.is_partial,
        }
    }
}

/// What a printed command needs for the project with this Namespace, which is null if it is unknown. `name` is the Namespace's.
pub fn project_flags(namespace: &Value, name: &str) -> ProjectFlags {
    let name = namespace.annotation(keys::COMPOSE_NAME).unwrap_or(name);
    match ProjectStart::of(namespace) {
        Some(start) => start.repeated(name),
        None => ProjectFlags {
            name: Some(name.to_owned()),
            directory: namespace
                .annotation(keys::COMPOSE_DIRECTORY)
                .map(str::to_owned),
            is_partial: true,
            ..ProjectFlags::NONE
        },
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use sampan_message::command;
    use serde_json::json;

    use super::*;

    const FORMAT_1: &str = "format=1
directory=/srv/shop
-f=/srv/shop/a=b.yaml
--env-file=/srv/prod env
--project-directory=/srv/shop
--profile=tools
-p=shop
file=/srv/prod env
file=/srv/shop/a=b.yaml
variable=DATA
partial=true
";

    fn namespace(start: &str) -> Value {
        let annotations =
            json!({"compose.sampan.io/start": start, keys::COMPOSE_DIRECTORY: "/srv/shop"});
        json!({"metadata": {"annotations": annotations}})
    }

    #[test]
    fn format_1_is_read_and_written_unchanged() {
        let mut start = ProjectStart::of(&namespace(FORMAT_1)).unwrap();
        assert_eq!(start.flags[0], ("-f", "/srv/shop/a=b.yaml".to_owned()));
        assert_eq!(start.to_annotation().unwrap(), FORMAT_1);

        start.directory += "\n-f=/forged";
        assert_eq!(start.to_annotation(), None);
    }

    #[test]
    fn without_a_readable_record_a_command_asks_for_the_usual_flags() {
        for start in ["", "format=2\n", "format=1\n--new=x\n"] {
            let up =
                command!("sampan compose up").in_project(project_flags(&namespace(start), "shop"));
            assert_eq!(
                up.to_string(),
                "cd /srv/shop && sampan compose up   # add your usual flags, such as -f or --env-file"
            );
        }
    }
}
