//! Works out how a load can be repeated: from which directory, with which flags, and with which variables of the shell.

use std::path::{Path, PathBuf};

use sampan_message::is_variable_name;
use sampan_types::project_start::{PROFILE, ProjectStart};

use super::context::Context;
use super::{discover, user};

/// The variables that choose files and profiles, whether or not a file names them.
const SETTINGS: [&str; 5] = [
    "COMPOSE_FILE",
    "COMPOSE_PATH_SEPARATOR",
    "COMPOSE_PROFILES",
    "COMPOSE_ENV_FILES",
    "COMPOSE_DISABLE_ENV_FILE",
];

/// Describes the finished load of the project in `directory`. `files` are its Compose files and env files.
pub(super) fn describe(context: &Context, directory: &Path, files: &[PathBuf]) -> ProjectStart {
    let options = context.options;
    let text = |path: &Path| path.display().to_string();
    let mut start = ProjectStart::default();

    for (flag, paths) in [("-f", &options.files), ("--env-file", &options.env_files)] {
        for path in discover::absolute(options, paths) {
            if context.files.contains(&path) || path == Path::new("/dev/null") {
                start.flags.push((flag, text(&path)));
            } else {
                start.is_partial = true;
            }
        }
    }
    if options.project_directory.is_some() {
        start.flags.push(("--project-directory", text(directory)));
    }
    let profiles = options.profiles.iter();
    start
        .flags
        .extend(profiles.map(|profile| (PROFILE, profile.clone())));
    let name = discover::given_name(options, &options.environment);
    start
        .flags
        .extend(name.ok().flatten().map(|name| ("-p", name)));

    let regular = files.iter().filter(|file| context.files.contains(file));
    start.files = regular.map(|file| text(file)).collect();

    let names = context.variables.iter().map(String::as_str).chain(SETTINGS);
    for name in names.filter(|name| options.environment.contains_key(*name) && !is_implied(name)) {
        if is_variable_name(name) {
            start.variables.insert(name.to_owned());
        } else {
            start.is_partial = true;
        }
    }

    // The project's own directory outlasts the one in which a command happened to be typed.
    let needs_working_dir = options.files.is_empty()
        || context.variables.contains("PWD")
        || start.variables.contains("COMPOSE_ENV_FILES");
    start.directory = text(if needs_working_dir {
        &options.working_dir
    } else {
        directory
    });
    start
}

/// Whether a later command gets the variable without the owner: from `cd`, `-p`, sudo, or the record of the user.
fn is_implied(name: &str) -> bool {
    ["PWD", "PATH", discover::NAME_VARIABLE].contains(&name)
        || name.starts_with("SUDO_")
        || user::is_about_user(name)
}
