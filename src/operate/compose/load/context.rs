//! The state of one load: its diagnostics, its limits and its access to files.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};

use super::{LoadOptions, Result};
use crate::diagnostic::{Diagnostic, Diagnostics, Location};
use crate::model::StringMap;

/// The largest file that is read.
pub const MAX_FILE_BYTES: u64 = 4 << 20;
/// The deepest nesting of YAML, of variables, of `extends` and of `include`.
pub const MAX_DEPTH: usize = 32;
/// The largest project, with all that aliases, variables, port ranges, `extends` and `include` multiply.
const MAX_PROJECT_BYTES: usize = 32 << 20;
/// The most errors that are reported at once.
pub const MAX_ERRORS: usize = 100;

/// The file name that stands for standard input.
pub const STDIN: &str = "-";

/// What the relative paths and the variables of a file refer to.
pub struct Scope {
    pub directory: PathBuf,
    pub variables: StringMap,
}

/// The state of one load.
pub struct Context<'a> {
    pub options: &'a LoadOptions,
    pub warnings: BTreeSet<Diagnostic>,
    /// Errors after which the current step goes on, to find more of them.
    pub errors: BTreeSet<Diagnostic>,
    /// The files that were read, apart from pipes.
    pub files: Vec<PathBuf>,
    /// The names of the variables that were looked up.
    pub variables: BTreeSet<String>,
    used_bytes: usize,
}

impl<'a> Context<'a> {
    /// Runs `steps`, and fails if they return or record an error.
    pub fn run<T>(
        options: &'a LoadOptions,
        steps: impl FnOnce(&mut Self) -> Result<T>,
    ) -> Result<T, Diagnostics> {
        let mut context = Self {
            options,
            warnings: BTreeSet::new(),
            errors: BTreeSet::new(),
            files: Vec::new(),
            variables: BTreeSet::new(),
            used_bytes: 0,
        };
        match steps(&mut context) {
            Ok(value) if context.errors.is_empty() => return Ok(value),
            result => context.errors.extend(result.err()),
        }

        // A warning about the same line, such as an unset variable, is the likely cause.
        let lines = BTreeSet::from_iter(
            context
                .errors
                .iter()
                .filter_map(|error| error.location.clone()),
        );
        context.warnings.retain(|warning| {
            warning
                .location
                .as_ref()
                .is_some_and(|line| lines.contains(line))
        });
        context.errors.append(&mut context.warnings);
        Err(Diagnostics(
            context.errors.into_iter().take(MAX_ERRORS).collect(),
        ))
    }

    /// Records the error of `result`, and passes it on only if a limit is reached.
    pub fn recover(&mut self, result: Result<()>) -> Result<()> {
        if self.used_bytes > MAX_PROJECT_BYTES || self.errors.len() >= MAX_ERRORS {
            return result;
        }
        self.errors.extend(result.err());
        Ok(())
    }

    /// Fails if an error is recorded, before the next step reports its consequences.
    pub fn stop_on_error(&mut self) -> Result<()> {
        self.errors.pop_last().map_or(Ok(()), Err)
    }

    /// Counts `bytes` towards the size limit.
    pub fn charge(&mut self, bytes: usize, location: &Location) -> Result<()> {
        self.used_bytes = self.used_bytes.saturating_add(bytes);
        if self.used_bytes > MAX_PROJECT_BYTES {
            let message = format!(
                "the project expands to more than {} MiB",
                MAX_PROJECT_BYTES >> 20
            );
            return Err(Diagnostic::at(location, message));
        }
        Ok(())
    }

    /// Returns the text of a file, with LF line ends, and the location of its first line.
    pub fn read(&mut self, path: &Path, named_at: Option<&Location>) -> Result<(String, Location)> {
        let shown = if path == STDIN {
            Path::new("stdin")
        } else {
            let relative = path.strip_prefix(&self.options.working_dir).ok();
            relative
                .filter(|relative| !relative.is_empty())
                .unwrap_or(path)
        };
        let text = self.read_text(path).map_err(|error| Diagnostic {
            location: named_at.cloned(),
            message: format!("cannot read {}: {error}", shown.display()),
        })?;

        if path != STDIN && path.is_file() && !self.files.iter().any(|file| file == path) {
            self.files.push(path.to_owned());
        }

        let start = Location {
            file: shown.into(),
            line: 1,
        };
        self.charge(text.len(), &start)?;
        Ok((text, start))
    }

    fn read_text(&self, path: &Path) -> io::Result<String> {
        let bytes = if path == STDIN {
            self.options.stdin.clone()
        } else {
            self.options.pipes.read(path)?
        };
        if bytes.len() as u64 > MAX_FILE_BYTES {
            return Err(io::Error::other(format!(
                "it is larger than {} MiB",
                MAX_FILE_BYTES >> 20
            )));
        }

        let text = sampan_yaml::decode(bytes).map_err(io::Error::other)?;
        if text.contains('\0') {
            return Err(io::Error::other("it contains NUL bytes; save it as UTF-8"));
        }
        Ok(text.replace("\r\n", "\n"))
    }
}

/// What was read from pipes, as with `--env-file <(…)`. Clones share it, since a command loads its project more than once.
#[derive(Clone, Debug, Default)]
pub struct PipeCache(Arc<Mutex<BTreeMap<PathBuf, Vec<u8>>>>);

impl PipeCache {
    /// Reads a file or a pipe, up to one byte more than the limit.
    fn read(&self, path: &Path) -> io::Result<Vec<u8>> {
        let mut cache = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(bytes) = cache.get(path) {
            return Ok(bytes.clone());
        }
        let file = File::open(path)?;
        let is_regular = file.metadata()?.is_file();
        let mut bytes = Vec::new();
        file.take(MAX_FILE_BYTES + 1).read_to_end(&mut bytes)?;
        if !is_regular {
            cache.insert(path.to_owned(), bytes.clone());
        }
        Ok(bytes)
    }
}

/// Fails if `what` is nested too deeply.
pub fn check_depth(depth: usize, what: &str, location: &Location) -> Result<()> {
    if depth > MAX_DEPTH {
        return Err(Diagnostic::at(
            location,
            format!("{what} is nested deeper than {MAX_DEPTH} levels"),
        ));
    }
    Ok(())
}
