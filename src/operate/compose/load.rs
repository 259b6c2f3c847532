//! Reads a project as Docker Compose does.
//!
//! `discover` finds the files and the variables. Each file becomes a tree (`yaml`), gets its variables (`interpolate`)
//! and is put into the long syntax (`expand`). `assemble` follows `include` and `extends`, and merges the trees. Then
//! `complete` adds the defaults, `select` applies the profiles, `decode` builds the model and `check` validates it.
//! The table in `schema` tells these steps what each key is.

mod assemble;
mod check;
mod complete;
mod config;
mod context;
mod decode;
mod discover;
mod dotenv;
mod expand;
mod interpolate;
mod merge;
mod node;
mod paths;
mod scalar;
mod schema;
mod select;
mod short;
mod start;
#[cfg(test)]
mod tests;
mod user;
mod words;
mod yaml;

use std::path::PathBuf;

pub use self::config::Config;
use self::context::Context;
pub use self::context::{MAX_FILE_BYTES, PipeCache};
pub use self::user::{User, describing};
use crate::diagnostic::{Diagnostic, Diagnostics};
use crate::model::{Project, StringMap};

type Result<T, E = Diagnostic> = std::result::Result<T, E>;

/// The command line and the environment of the process.
#[derive(Clone, Debug, Default)]
pub struct LoadOptions {
    /// The absolute working directory.
    pub working_dir: PathBuf,
    pub environment: StringMap,
    /// Whom `$USER`, `$HOME` and the like describe if they are root's.
    pub user: User,
    /// `--file`, where `-` stands for `stdin`.
    pub files: Vec<PathBuf>,
    /// Standard input, if a file is `-`. One byte more than [`MAX_FILE_BYTES`] is enough.
    pub stdin: Vec<u8>,
    pub pipes: PipeCache,
    /// `--env-file`.
    pub env_files: Vec<PathBuf>,
    /// `--project-directory`.
    pub project_directory: Option<PathBuf>,
    /// `--project-name`.
    pub project_name: Option<String>,
    /// `--profile`.
    pub profiles: Vec<String>,
    /// The services named on the command line.
    pub services: Vec<String>,
    /// `--no-deps`.
    pub no_deps: bool,
}

/// The result of [`load`].
#[derive(Debug)]
pub struct LoadedProject {
    pub project: Project,
    pub config: Config,
    pub warnings: Vec<Diagnostic>,
}

/// Finds, reads and validates a project.
pub fn load(options: &LoadOptions) -> Result<LoadedProject, Diagnostics> {
    Context::run(options, |context| {
        let (mut scope, files) = discover::project(context)?;
        let chosen_files = [&context.files[..], &files].concat();
        let documents = assemble::read_all(context, &files)?;
        let name = discover::name(context, &scope, &documents)?;
        scope
            .variables
            .insert(discover::NAME_VARIABLE.into(), name.clone());

        let mut tree = assemble::project(context, &scope, documents)?;
        complete::defaults(&mut tree, &name)?;
        let profiles = select::all_profiles(&tree);
        let disabled = select::apply_profiles(&mut tree, options, &scope.variables)?;
        complete::variable_files(context, &mut tree, &scope.variables)?;
        select::drop_unused_resources(&mut tree);

        let mut project = decode::project(&tree)?;
        project.start = start::describe(context, &scope.directory, &chosen_files);
        project.variables = std::mem::take(&mut context.variables);
        project.directory = scope.directory;
        project.files = std::mem::take(&mut context.files);
        project.disabled = disabled;
        project.selected = select::named_services(&project, options);
        context.errors.extend(check::project(&project));
        context
            .warnings
            .extend(paths::sudo_warnings(&project, &options.environment));

        select::narrow(&mut tree, options, &project.selected);
        Ok(LoadedProject {
            project,
            config: Config { tree, profiles },
            warnings: Vec::from_iter(std::mem::take(&mut context.warnings)),
        })
    })
}

/// Finds only the project's name. That needs no valid service, and no file if a flag or a variable gives the name.
pub fn project_name(options: &LoadOptions) -> Result<String, Diagnostics> {
    Context::run(options, |context| {
        if let Some(name) = discover::given_name(options, &options.environment)? {
            return Ok(name);
        }
        let (scope, files) = discover::project(context)?;
        let documents = assemble::read_all(context, &files)?;
        discover::name(context, &scope, &documents)
    })
}

/// Splits a command as Compose does. Returns `None` if it has an unclosed quote or a shell operator.
pub(crate) fn split_command(text: &str) -> Option<Vec<String>> {
    let words = words::split(text)?;
    words.cut_at.is_none().then_some(words.arguments)
}

/// Loads one file as the project `app` in `/srv/app`.
#[cfg(test)]
pub(crate) fn from_text(
    yaml: &str,
    environment: &[(&str, &str)],
) -> Result<LoadedProject, Diagnostics> {
    let environment = environment
        .iter()
        .chain(&[("COMPOSE_DISABLE_ENV_FILE", "1")]);
    load(&LoadOptions {
        working_dir: "/srv/app".into(),
        environment: environment
            .map(|&(name, value)| (name.into(), value.into()))
            .collect(),
        files: vec!["-".into()],
        stdin: yaml.into(),
        ..LoadOptions::default()
    })
}
