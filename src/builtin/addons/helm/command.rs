//! Runs helm: without a shell, in a private directory that is removed afterwards.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::process::Output;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use sampan_util::task;
use serde_json::Value;

use super::options::Options;
use super::resources::HelmChart;
use super::sandbox::Sandbox;
use super::service::HostEntry;
use super::{Settings, static_chart};
use crate::redact::Redactor;

pub(super) const REGISTRY_FILE: &str = "registry.json";
pub(super) const REPOSITORIES_FILE: &str = "repositories.yaml";
pub(super) const KUBECONFIG_FILE: &str = "kubeconfig";
pub(super) const STATIC_DIRECTORY: &str = ".static";
/// Helm 3 has neither flag.
pub(super) const SERVER_SIDE: &str = "--server-side";
pub(super) const FORCE_CONFLICTS: &str = "--force-conflicts";
/// Where installers put helm; a service's `PATH` may lack them.
const EXTRA_DIRECTORIES: [&str; 2] = ["/usr/local/bin", "/snap/bin"];
/// Also the validity of helm's certificate.
pub(super) const MAX_RUN_TIME: Duration = Duration::from_secs(3600);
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
    #[error(
        "the release has failed and failurePolicy is abort, so it is left alone until you run `helm rollback` or `helm uninstall`: {0}"
    )]
    Aborted(String),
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
            Self::Failed(_) | Self::Aborted(_) | Self::Interrupted | Self::Io(_) => "HelmFailed",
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

/// A values file.
#[derive(Debug, Default)]
pub(super) struct Layer {
    pub(super) file: String,
    /// Where the user has written it.
    pub(super) origin: String,
    pub(super) is_secret: bool,
    pub(super) ignores_updates: bool,
}

impl Layer {
    pub(super) fn plain(origin: &str) -> Self {
        Self {
            origin: origin.to_owned(),
            ..Self::default()
        }
    }
}

/// Argument lists to run in order, and the files that they refer to.
#[derive(Debug, Default)]
pub(super) struct Invocation {
    pub(super) commands: Vec<Vec<String>>,
    pub(super) files: BTreeMap<String, Vec<u8>>,
    pub(super) layers: Vec<Layer>,
    pub(super) options: Options,
    /// Read only when helm runs: as in k3s, a new file under the same name upgrades nothing.
    pub(super) static_chart: Option<PathBuf>,
    /// Of the repository.
    pub(super) host: Option<String>,
    pub(super) lacks_optional_values: bool,
    /// Knows the credentials that are not in a values file.
    pub(super) redactor: Redactor,
}

impl Invocation {
    pub(super) fn uninstall(chart: &HelmChart) -> Self {
        let mut run = Self::default();
        run.options.stores_in_config_maps = chart.stored_in_config_maps() == Some(true);
        let flags = vec![
            format!("--namespace={}", chart.release_namespace()),
            "--ignore-not-found".to_owned(),
        ];
        run.command(&["uninstall"], flags, &[chart.name()]);
        run
    }

    pub(super) fn layer(&mut self, layer: Layer, content: &[u8]) {
        let file = format!("values-{}.yaml", self.layers.len());
        self.file(&file, content);
        self.layers.push(Layer { file, ..layer });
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

    /// A change of it runs helm again, which also upgrades a chart without a `version`: keep it stable across releases.
    pub(super) fn digest(&self) -> String {
        let mut files = BTreeMap::from_iter(&self.files);
        for layer in self.layers.iter().filter(|layer| layer.ignores_updates) {
            files.remove(&layer.file);
        }
        let all = serde_json::to_vec(&(&self.commands, files)).unwrap_or_default();
        URL_SAFE_NO_PAD.encode(ring::digest::digest(&ring::digest::SHA256, &all))
    }

    /// Returns a warning, if there is one.
    pub(super) async fn run(
        &self,
        helm: &Path,
        chart: &HelmChart,
        repository: Option<&HostEntry>,
        settings: &Settings,
    ) -> Result<Option<&'static str>, HelmError> {
        let directory = WorkDir::create(&settings.work_dir)?;
        for (name, content) in &self.files {
            directory.write(name, content)?;
        }
        if let Some(chart) = self.static_chart.clone() {
            let root = settings.static_dir.clone();
            let context = format!("cannot read {} on the leader", root.join(&chart).display());
            let to = directory.0.join(STATIC_DIRECTORY).join(&chart);
            let copy = task::spawn_blocking(move || static_chart::copy(&root, &chart, &to));
            let copied = copy.await.map_err(io::Error::other)?;
            copied.map_err(|error| HelmError::Spec(format!("{context}: {error}")))?;
        }
        let sandbox = self.sandbox(helm, &directory, repository, settings)?;
        tokio::time::timeout(MAX_RUN_TIME, self.run_in(&sandbox, chart))
            .await
            .map_err(|_| HelmError::Interrupted)?
    }

    fn sandbox(
        &self,
        helm: &Path,
        directory: &WorkDir<'_>,
        repository: Option<&HostEntry>,
        settings: &Settings,
    ) -> io::Result<Sandbox> {
        let kubeconfig = (settings.kubeconfig)(MAX_RUN_TIME)?;
        directory.write(KUBECONFIG_FILE, kubeconfig.as_bytes())?;
        let mut sandbox = Sandbox::new(helm, directory.0, settings.api_address, repository)?;
        if self.options.stores_in_config_maps {
            let driver = ("HELM_DRIVER", "configmap".into());
            sandbox.environment.push(driver);
        }
        Ok(sandbox)
    }

    async fn run_in(
        &self,
        sandbox: &Sandbox,
        chart: &HelmChart,
    ) -> Result<Option<&'static str>, HelmError> {
        let options = &self.options;
        let mut release = Value::Null;
        if options.aborts || options.force_conflicts {
            release = self.release(sandbox, chart).await?;
        }
        if options.aborts && release["info"]["status"] == "failed" {
            let why = release["info"]["description"].as_str().unwrap_or_default();
            return Err(HelmError::Aborted(self.presentable(why)));
        }
        let mut is_helm_3 = false;
        if options.force_conflicts || options.server_side.is_some() {
            let version = ["version", "--short"].map(str::to_owned);
            is_helm_3 = self.output(sandbox, &version).await?.starts_with(b"v3.");
        }
        for arguments in &self.commands {
            let mut arguments = arguments.clone();
            drop_unusable_flags(&mut arguments, options, is_helm_3, &release);
            self.output(sandbox, &arguments).await?;
        }
        Ok((is_helm_3 && options.server_side == Some(true))
            .then_some("spec.serverSide is ignored: it needs Helm 4 on the server"))
    }

    /// Null if there is none.
    async fn release(&self, sandbox: &Sandbox, chart: &HelmChart) -> Result<Value, HelmError> {
        let namespace = format!("--namespace={}", chart.release_namespace());
        let status = ["status", "--output=json", &namespace, "--", chart.name()];
        match self.output(sandbox, &status.map(str::to_owned)).await {
            Err(HelmError::Failed(why)) if why.contains("release: not found") => Ok(Value::Null),
            output => Ok(serde_json::from_slice(&output?).unwrap_or_default()),
        }
    }

    async fn output(&self, sandbox: &Sandbox, arguments: &[String]) -> Result<Vec<u8>, HelmError> {
        let output = sandbox.spawn(arguments).await?.wait_with_output().await?;
        match output.status.code() {
            Some(0) => Ok(output.stdout),
            Some(_) => Err(HelmError::Failed(
                self.presentable(&cause(arguments, &output)),
            )),
            None => Err(HelmError::Interrupted),
        }
    }

    /// Helm's message, short and without credentials.
    pub(super) fn presentable(&self, message: &str) -> String {
        let mut redactor = self.redactor.clone();
        for layer in &self.layers {
            // The rest of such a message quotes the file, whose passwords we cannot identify.
            let marker = format!("failed to parse ./{}", layer.file);
            if let Some((_, rest)) = message.split_once(&marker) {
                let line = rest.split_once("line ").map_or("", |(_, rest)| rest);
                let line = line.split(':').next().and_then(|n| n.parse::<u32>().ok());
                let line = line.map(|line| format!(" at line {line}"));
                let (origin, line) = (&layer.origin, line.unwrap_or_default());
                return format!("{origin} is not a valid YAML mapping{line}");
            }
            let mut options = serde_saphyr::Options::default();
            options.duplicate_keys = serde_saphyr::DuplicateKeyPolicy::LastWins;
            let content = &self.files[&layer.file];
            let documents: Result<Vec<Value>, _> =
                serde_saphyr::from_slice_multiple_with_options(content, options);
            for values in documents.unwrap_or_default() {
                redactor.collect(&values, layer.is_secret);
            }
        }
        let message = redactor.apply(message.trim());
        message.chars().take(MAX_MESSAGE_CHARS).collect()
    }
}

/// The objects of the chart's release, as YAML. Empty if there is no release.
pub(super) async fn release_manifest(
    chart: &HelmChart,
    settings: &Settings,
) -> Result<String, HelmError> {
    let helm = find_helm().ok_or(HelmError::NotFound)?;
    let mut run = Invocation::default();
    run.options.stores_in_config_maps = chart.status.config_map_driver;
    let directory = WorkDir::create(&settings.work_dir)?;
    let sandbox = run.sandbox(&helm, &directory, None, settings)?;

    let namespace = format!("--namespace={}", chart.release_namespace());
    let get = ["get", "manifest", &namespace, "--", chart.name()].map(str::to_owned);
    let output = tokio::time::timeout(MAX_RUN_TIME, run.output(&sandbox, &get)).await;
    match output.map_err(|_| HelmError::Interrupted)? {
        Err(HelmError::Failed(why)) if why.contains("release: not found") => Ok(String::new()),
        output => Ok(String::from_utf8_lossy(&output?).into_owned()),
    }
}

/// Client-side apply overwrites conflicts anyway, and helm rejects the flag for that.
pub(super) fn drop_unusable_flags(
    arguments: &mut Vec<String>,
    options: &Options,
    is_helm_3: bool,
    release: &Value,
) {
    let by_default = release.is_null() || release["apply_method"] == "ssa";
    let is_server_side = !is_helm_3 && options.server_side.unwrap_or(by_default);
    let mut is_operand = false;
    arguments.retain(|one| {
        is_operand |= one == "--";
        let is_unusable = (!is_server_side && one == FORCE_CONFLICTS)
            || (is_helm_3 && one.starts_with(SERVER_SIDE));
        is_operand || !is_unusable
    });
}

/// Helm prints warnings first. `helm repo update` says why it failed only on standard output, in an indented line.
fn cause(arguments: &[String], output: &Output) -> String {
    let [stdout, stderr] =
        [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes));
    let is_update = arguments.first().is_some_and(|verb| verb == "repo");
    let detail = stdout.split_once("\n\t").filter(|_| is_update);
    let error = detail.or_else(|| stderr.split_once("Error: "));
    error.map_or(&*stderr, |(_, error)| error).to_owned()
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
