//! Finds a project's files, directory, variables and name.

use std::path::{Path, PathBuf};

use sampan_message::command;

use super::context::{Context, STDIN, Scope};
use super::dotenv::VariableFile;
use super::node::{Map, Node};
use super::{LoadOptions, Result, interpolate, paths, user};
use crate::diagnostic::Diagnostic;
use crate::model::StringMap;

pub const NAME_VARIABLE: &str = "COMPOSE_PROJECT_NAME";

const FILES: [&str; 4] = [
    "compose.yaml",
    "compose.yml",
    "docker-compose.yml",
    "docker-compose.yaml",
];
const OVERRIDES: [&str; 4] = [
    "compose.override.yml",
    "compose.override.yaml",
    "docker-compose.override.yml",
    "docker-compose.override.yaml",
];

/// Returns the project's scope, and its files in the order of merging.
pub fn project(context: &mut Context) -> Result<(Scope, Vec<PathBuf>)> {
    let options = context.options;
    let mut variables = process_variables(options);
    let mut files = absolute(options, &options.files);
    let mut env_files = absolute(options, &options.env_files);
    if env_files.is_empty() {
        env_files = absolute(
            options,
            split_variable(&variables, "COMPOSE_ENV_FILES", ","),
        );
    }
    let is_disabled = variables
        .get("COMPOSE_DISABLE_ENV_FILE")
        .is_some_and(|value| ["1", "t", "true"].contains(&value.to_lowercase().as_str()));
    let uses_dotenv = env_files.is_empty() && !is_disabled;

    // The first `.env` may set COMPOSE_FILE, and so lead to another directory with a second one.
    let start = directory(options, &files);
    if uses_dotenv {
        env_files = default_env_files(&start);
    }
    add_variables(context, &mut variables, &env_files)?;

    if files.is_empty() {
        let separator = variables
            .get("COMPOSE_PATH_SEPARATOR")
            .filter(|separator| !separator.is_empty());
        files = absolute(
            options,
            split_variable(
                &variables,
                "COMPOSE_FILE",
                separator.map_or(":", String::as_str),
            ),
        );
    }
    if files.is_empty() {
        files = search(context, &start)?;
    }

    let directory = directory(options, &files);
    if uses_dotenv && directory != start {
        add_variables(context, &mut variables, &default_env_files(&directory))?;
    }
    Ok((
        Scope {
            directory,
            variables,
        },
        files,
    ))
}

fn process_variables(options: &LoadOptions) -> StringMap {
    let mut variables = user::environment(&options.environment, &options.user);
    // sudo drops PWD, which files use in bind mounts.
    variables
        .entry("PWD".into())
        .or_insert_with(|| options.working_dir.display().to_string());
    variables
}

/// The items of a variable that holds a list.
pub fn split_variable<'a>(variables: &'a StringMap, name: &str, separator: &str) -> Vec<&'a str> {
    let list = variables.get(name).map_or("", String::as_str);
    list.split(separator)
        .map(str::trim)
        .filter(|item| !item.is_empty())
        .collect()
}

pub fn absolute(
    options: &LoadOptions,
    files: impl IntoIterator<Item: AsRef<Path>>,
) -> Vec<PathBuf> {
    let resolve = |file: &Path| {
        if file == STDIN {
            file.to_owned()
        } else {
            paths::clean(options.working_dir.join(file))
        }
    };
    files
        .into_iter()
        .map(|file| resolve(file.as_ref()))
        .collect()
}

fn directory(options: &LoadOptions, files: &[PathBuf]) -> PathBuf {
    match (
        &options.project_directory,
        files.iter().find(|file| *file != STDIN),
    ) {
        (Some(directory), _) => paths::clean(options.working_dir.join(directory)),
        (None, Some(file)) => paths::parent(file),
        (None, None) => options.working_dir.clone(),
    }
}

/// The `.env` file of a directory, if it has one.
pub fn default_env_files(directory: &Path) -> Vec<PathBuf> {
    let file = directory.join(".env");
    if paths::is_absent(&file) || file.is_dir() {
        Vec::new()
    } else {
        vec![file]
    }
}

/// Adds the variables of `files` that are not yet set. Among the files, the last wins.
pub fn add_variables(
    context: &mut Context,
    variables: &mut StringMap,
    files: &[PathBuf],
) -> Result<()> {
    let mut entries = Map::new();
    for path in files {
        let file = VariableFile {
            path,
            named_at: None,
            is_raw: false,
        };
        file.read_into(context, &mut entries, &|name| variables.get(name).cloned())?;
    }
    for (name, node) in entries {
        variables
            .entry(name)
            .or_insert_with(|| node.as_text().unwrap_or_default().to_owned());
    }
    Ok(())
}

fn search(context: &mut Context, start: &Path) -> Result<Vec<PathBuf>> {
    for directory in start.ancestors() {
        if let Some(file) = first_present(context, directory, &FILES) {
            return Ok([file]
                .into_iter()
                .chain(first_present(context, directory, &OVERRIDES))
                .collect());
        }
    }
    Err(Diagnostic::new(format!(
        "no compose.yaml or docker-compose.yml in {} or above it; name a file with -f. `{}` brings back one that was deleted",
        start.display(),
        command!("sampan app restore NAME --files")
    )))
}

fn first_present(context: &mut Context, directory: &Path, names: &[&str]) -> Option<PathBuf> {
    let mut present = names
        .iter()
        .filter(|name| !paths::is_absent(&directory.join(name)));
    let first = present.next()?;
    context.warnings.extend(
        present.map(|other| Diagnostic::new(format!("{other} is ignored, because {first} exists"))),
    );
    Some(directory.join(first))
}

/// The name from the flag or the variable. Unlike the others, it must be valid as it is.
pub fn given_name(options: &LoadOptions, variables: &StringMap) -> Result<Option<String>> {
    let mut names = options
        .project_name
        .iter()
        .chain(variables.get(NAME_VARIABLE));
    match names.find(|name| !name.is_empty()) {
        Some(name) if *name != normalize(name) => Err(Diagnostic::new(format!(
            "invalid project name {name:?}: use lowercase letters, digits, `-` and `_`, and begin with a letter or digit"
        ))),
        name => Ok(name.cloned()),
    }
}

/// The given name, or else the last `name` of the files, or else the directory's.
pub fn name(context: &mut Context, scope: &Scope, documents: &[Node]) -> Result<String> {
    if let Some(name) = given_name(context.options, &scope.variables)? {
        return Ok(name);
    }
    let mut written = documents
        .iter()
        .rev()
        .find_map(|document| document.get("name"))
        .cloned();
    if let Some(node) = &mut written {
        interpolate::tree(context, node, &scope.variables)?;
    }

    let directory = scope
        .directory
        .file_name()
        .unwrap_or_default()
        .to_string_lossy();
    let candidates = written
        .iter()
        .filter_map(Node::as_text)
        .chain([&*directory]);
    let name = candidates.map(normalize).find(|name| !name.is_empty());
    name.ok_or_else(|| {
        Diagnostic::new("the directory's name makes no project name; give one with -p")
    })
}

fn normalize(name: &str) -> String {
    let mut name = name.to_lowercase();
    name.retain(|character| character.is_ascii_alphanumeric() || "_-".contains(character));
    name.trim_start_matches(['_', '-']).to_owned()
}
