//! Runs helm: without a shell, in a private directory that is removed afterwards.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::process::{Output, Stdio};
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;

use super::Settings;
use super::resources::HelmChart;

pub(super) const REGISTRY_FILE: &str = "registry.json";
pub(super) const REPOSITORIES_FILE: &str = "repositories.yaml";
const KUBECONFIG_FILE: &str = "kubeconfig";
/// Where installers put helm; a service's `PATH` may lack them.
const EXTRA_DIRECTORIES: [&str; 2] = ["/usr/local/bin", "/snap/bin"];
const MAX_RUN_TIME: Duration = Duration::from_secs(3600);
const MAX_MESSAGE_CHARS: usize = 900;

#[derive(Debug, thiserror::Error)]
pub(super) enum HelmError {
    #[error(
        "the helm executable is not installed on the server; install it into /usr/local/bin on every server, as https://helm.sh/docs/intro/install/ describes"
    )]
    NotFound,
    #[error("{0}")]
    Spec(String),
    #[error("helm failed: {0}")]
    Failed(String),
    #[error("helm was killed, or ran for more than an hour")]
    Interrupted,
    #[error("cannot run helm: {0}")]
    Io(#[from] io::Error),
}

impl HelmError {
    /// Of the condition and the event.
    pub(super) fn reason(&self) -> &'static str {
        match self {
            Self::NotFound => "HelmNotFound",
            Self::Spec(_) => "InvalidSpec",
            Self::Failed(_) | Self::Interrupted | Self::Io(_) => "HelmFailed",
        }
    }
}

pub(super) fn find_helm() -> Option<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let directories = std::env::split_paths(&path).chain(EXTRA_DIRECTORIES.map(PathBuf::from));
    directories
        .map(|directory| directory.join("helm"))
        .find(|file| file.is_absolute() && file.is_file())
}

/// Argument lists to run in order, and the files that they refer to.
#[derive(Debug, Default)]
pub(super) struct Invocation {
    pub(super) commands: Vec<Vec<String>>,
    pub(super) files: BTreeMap<String, Vec<u8>>,
}

impl Invocation {
    pub(super) fn uninstall(chart: &HelmChart) -> Self {
        let mut run = Self::default();
        let flags = vec![
            format!("--namespace={}", chart.release_namespace()),
            "--ignore-not-found".to_owned(),
        ];
        run.command(&["uninstall"], flags, &[chart.name()]);
        run
    }

    /// Operands come after `--`, so none is read as a flag.
    pub(super) fn command(&mut self, verb: &[&str], flags: Vec<String>, operands: &[&str]) {
        let owned = |words: &[&str]| Vec::from_iter(words.iter().map(|word| (*word).to_owned()));
        self.commands
            .push([owned(verb), flags, owned(&["--"]), owned(operands)].concat());
    }

    /// Returns the file's path for an argument.
    pub(super) fn file(&mut self, name: &str, content: &[u8]) -> String {
        self.files.insert(name.to_owned(), content.to_owned());
        format!("./{name}")
    }

    pub(super) fn digest(&self) -> String {
        let all = serde_json::to_vec(&(&self.commands, &self.files)).unwrap_or_default();
        URL_SAFE_NO_PAD.encode(ring::digest::digest(&ring::digest::SHA256, &all))
    }

    pub(super) async fn run(&self, helm: &Path, settings: &Settings) -> Result<(), HelmError> {
        let directory = WorkDir::create(&settings.work_dir)?;
        directory.write(
            KUBECONFIG_FILE,
            (settings.kubeconfig)()
                .map_err(io::Error::other)?
                .as_bytes(),
        )?;
        for (name, content) in &self.files {
            directory.write(name, content)?;
        }
        let locations = [
            ("HOME", ""),
            ("KUBECONFIG", KUBECONFIG_FILE),
            ("HELM_CACHE_HOME", ".cache"),
            ("HELM_CONFIG_HOME", ".config"),
            ("HELM_DATA_HOME", ".data"),
            ("HELM_REGISTRY_CONFIG", REGISTRY_FILE),
            ("HELM_REPOSITORY_CONFIG", REPOSITORIES_FILE),
        ];
        for arguments in &self.commands {
            let mut command = tokio::process::Command::new(helm);
            command
                .args(arguments)
                .envs(locations.map(|(name, path)| (name, directory.0.join(path))));
            command
                .current_dir(directory.0)
                .stdin(Stdio::null())
                .stdout(Stdio::piped())
                .stderr(Stdio::piped());
            let running = command.kill_on_drop(true).spawn()?.wait_with_output();
            let output = tokio::time::timeout(MAX_RUN_TIME, running)
                .await
                .map_err(|_| HelmError::Interrupted)??;
            match output.status.code() {
                Some(0) => {}
                Some(_) => return Err(HelmError::Failed(cause(arguments, &output))),
                None => return Err(HelmError::Interrupted),
            }
        }
        Ok(())
    }
}

/// Helm prints warnings first. `helm repo update` says why it failed only on standard output, in an indented line.
fn cause(arguments: &[String], output: &Output) -> String {
    let [stdout, stderr] =
        [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes));
    let is_update = arguments.first().is_some_and(|verb| verb == "repo");
    let detail = stdout.split_once("\n\t").filter(|_| is_update);
    let error = detail
        .or_else(|| stderr.split_once("Error: "))
        .map_or(&*stderr, |(_, error)| error);
    error.trim().chars().take(MAX_MESSAGE_CHARS).collect()
}

struct WorkDir<'a>(&'a Path);

impl<'a> WorkDir<'a> {
    fn create(path: &'a Path) -> io::Result<Self> {
        // Left by a server that was killed.
        drop(Self(path));
        fs::DirBuilder::new().mode(0o700).create(path)?;
        Ok(Self(path))
    }

    fn write(&self, name: &str, content: &[u8]) -> io::Result<()> {
        let mut file = fs::File::options()
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(self.0.join(name))?;
        io::Write::write_all(&mut file, content)
    }
}

impl Drop for WorkDir<'_> {
    fn drop(&mut self) {
        // Whatever stays is removed before the next run.
        drop(fs::remove_dir_all(self.0));
    }
}
