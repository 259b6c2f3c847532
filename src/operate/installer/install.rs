//! The steps of an installation, in order. Everything that can be refused is refused before the first change.

use std::path::{Path, PathBuf};
use std::process::Command;

use sampan_config::settings::{DefaultRuntime, FlannelBackend};
use sampan_config::{Role, Settings};
use sampan_util::disk;

use crate::arguments::{ARGUMENTS_COPY, ARGUMENTS_FILE, Arguments};
use crate::environment::{self, ENVIRONMENT_FILE, Variables};
use crate::files::{self, PRIVATE};
use crate::k3s::{self, K3sMode, aliases};
use crate::plan::{Destination, ServiceConfig};
use crate::programs::capture;
use crate::runtime::PrivateRuntime;
use crate::signature::{KEY_FILE, Keys};
use crate::wait::Node;
use crate::{
    Error, Manager, Manifest, Refusal, Report, data_disk, data_location, manual, packages, proxy,
    templates, tools,
};

/// What an earlier installation left.
#[derive(Default)]
pub struct PreviousInstallation {
    pub arguments: Option<Arguments>,
    pub(crate) environment: Variables,
    pub(crate) manifest: Option<Manifest>,
    /// The installed data directory is that of an agent.
    pub(crate) has_agent_data: bool,
}

impl PreviousInstallation {
    pub fn read() -> Result<Self, Error> {
        if !rustix::process::geteuid().is_root() {
            return Err(Refusal::NotRoot.into());
        }
        let manifest = Manifest::read()?;
        let has_agent_data = match &manifest {
            Some(Manifest { data_dir, .. }) => {
                files::exists(&data_dir.join("agent/tls/server-ca.crt"))?
                    && !files::exists(&data_dir.join("server"))?
            }
            None => false,
        };
        Ok(Self {
            arguments: Arguments::read()?,
            environment: environment::installed()?,
            manifest,
            has_agent_data,
        })
    }

    /// The service's name, if the node is in k3s mode. A restore brings the variables back, but no manifest.
    pub(crate) fn k3s_service(&self) -> Option<&str> {
        let manifest = self.manifest.as_ref();
        let listed = manifest.and_then(|manifest| manifest.k3s_service.as_deref());
        let stored = environment::non_empty(&self.environment, k3s::SERVICE_VARIABLE);
        listed.or(stored.filter(|name| *name != k3s::DECLINED))
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    Ready,
    /// The API serves, and the node waits for the CNI plugin that the owner brings.
    AwaitsCni,
    /// `SAMPAN_SKIP_START` is set.
    NotStarted,
}

/// Installs the running executable as a service. `settings` is what `config` resolves to, and `caller` holds the
/// installer's own variables. The environment of this process must be that of the service: child processes inherit it.
pub fn install(
    mut config: ServiceConfig,
    settings: &Settings,
    caller: &Variables,
    previous: &PreviousInstallation,
    k3s_mode: Option<&K3sMode>,
    man_page: &str,
    report: Report,
) -> Result<Outcome, Error> {
    let absolute = |path: &Path| std::path::absolute(path).map_err(Error::io("resolve", path));
    let path_in = |name: &str| {
        caller
            .get(name)
            .filter(|value| !value.is_empty())
            .map(Path::new)
    };
    let running = std::env::current_exe().map_err(Error::io("resolve", "/proc/self/exe"))?;
    let data_dir = absolute(&settings.data_dir)?;
    check(&config, settings, caller, previous, k3s_mode, report)?;
    let keys = keys_to_record(caller, report)?;

    let mut manifest = previous.manifest.clone().unwrap_or_else(|| Manifest {
        data_dir: data_dir.clone(),
        ..Manifest::default()
    });
    let previous_dir = manifest.data_dir.clone();
    let mut has_new_runtime = false;
    if settings.container_runtime_endpoint.is_none() && !settings.disable_agent {
        if let Some(archive) = path_in(environment::RUNTIME_ARCHIVE) {
            install_runtime(archive, &data_dir, report)?;
            has_new_runtime = true;
        } else if previous_dir != data_dir {
            has_new_runtime = data_location::copy_runtime(&previous_dir, &data_dir, report)?;
        }
        // dpkg holds its lock while our package's script runs. That package only suggests crun, so the owner installs it.
        let requested = if caller.contains_key("DPKG_MAINTSCRIPT_NAME") {
            Some(DefaultRuntime::Runc)
        } else {
            settings.default_runtime
        };
        let added = packages::ensure_runtime(&data_dir, requested, report)?;
        manifest.packages.extend(added);
    }
    let manager = Manager::detect();
    manifest.manager = manager;
    manifest.set_data_dir(&data_dir)?;
    manifest.k3s_service = k3s_mode.map(|mode| mode.service.clone());
    let bin_dir = path_in(environment::BIN_DIR).map(absolute).transpose()?;
    let destination = Destination::choose(&running, bin_dir.as_deref(), &manifest);
    install_files(
        &running,
        &destination,
        &config.arguments,
        &mut manifest,
        report,
    )?;
    let kubeconfig = absolute(&settings.write_kubeconfig)?;
    let tools = tools::Installation {
        destination: &destination,
        k3s_mode,
        kubeconfig: &kubeconfig,
    };
    tools.install(caller, &mut manifest, report)?;
    // The manifest no longer names that directory, so no uninstall would find these files.
    if let Err(error) = data_location::remove_unused(&previous_dir, &data_dir, has_new_runtime) {
        report(format!("warning: {error}"));
    }
    if let Some(mode) = k3s_mode {
        let settings = Settings {
            data_dir: data_dir.clone(),
            write_kubeconfig: kubeconfig,
            ..settings.clone()
        };
        let installation = aliases::Installation {
            mode,
            manager,
            destination: &destination,
            arguments: &config.arguments,
            settings: &settings,
        };
        mode.mark_new_node(&mut manifest)?;
        installation.create(&mut manifest, report)?;
    }
    if !destination.is_packaged {
        manual::install(man_page, &mut manifest, report)?;
    }
    if let Some(keys) = keys {
        manifest.files.push(KEY_FILE.into());
        manifest.write()?;
        files::write(KEY_FILE, files::PUBLIC, keys.render().as_bytes())?;
        report(format!(
            "upgrades must be signed with the key in {KEY_FILE}"
        ));
    }
    proxy::exempt_cluster(
        &mut config.environment,
        settings,
        &joined_cluster(&data_dir),
    );
    environment::report_broken_lines(Path::new(ENVIRONMENT_FILE), report)?;
    store(&config.arguments, &config.environment)?;
    manager.reload()?;
    if k3s_mode.is_none_or(|mode| mode.enables_service) {
        manager.enable()?;
    }
    if manager == Manager::None {
        report("found neither systemd nor OpenRC: sampan runs in the background and does not start at boot".into());
    }
    if skips_start(caller) {
        return Ok(Outcome::NotStarted);
    }

    let node = Node::before_start(&destination.executable, &data_dir);
    let mut service = Command::new(&destination.executable);
    service
        .args(config.arguments.words())
        .envs(&config.environment);
    let mut started = manager.restart(service)?;
    report(format!(
        "waiting for the node to be ready (log: {})",
        manager.log_location()
    ));
    let has_own_cni = settings.flannel_backend == FlannelBackend::None && !settings.disable_agent;
    let result = node.wait_until_installed(&mut started, has_own_cni, report);
    match (&result, &previous.arguments) {
        // The next run starts from the options that last worked. A first installation keeps its own, and so its role.
        (Err(Error::Exited { .. }), Some(arguments)) => store(arguments, &previous.environment)?,
        (Ok(_), _) => remove_other_executables(&destination.executable)?,
        _ => {}
    }
    result
}

/// Only on a new node: one with containers changes its runtime behind the health gate of `sampan upgrade`.
pub(crate) fn install_runtime(
    archive: &Path,
    data_dir: &Path,
    report: Report,
) -> Result<(), Error> {
    let runtime = PrivateRuntime::of(data_dir);
    runtime.recover()?;
    if runtime.is_chosen()? {
        report(
            "this node keeps its container runtime; `sampan upgrade --runtime` changes it".into(),
        );
        return Ok(());
    }
    let candidate = runtime.unpack(archive)?;
    report(format!(
        "installing containerd {} and runc below {}",
        candidate.version,
        data_dir.display()
    ));
    runtime.commit(runtime.begin_trial(&candidate)?)
}

fn lacks_join_options(role: Role, settings: &Settings) -> bool {
    match settings.server {
        Some(_) => settings.token.is_none() && settings.token_file.is_none(),
        None => role == Role::Agent,
    }
}

/// Runs `sampan ROLE --check`, so that a running service is not stopped for options that cannot start.
fn validate(
    running: &Path,
    arguments: &Arguments,
    settings: &Settings,
    report: Report,
) -> Result<(), Refusal> {
    if arguments.role == Role::Agent && settings.server.is_none() {
        return Err(Refusal::NoServer);
    }
    let checked = capture(Command::new(running).args(arguments.words()).arg("--check"));
    let unprefixed = |line: &str| line.trim_start_matches(crate::service::FATAL).to_owned();
    let warnings = checked.map_err(|output| Refusal::InvalidOptions(unprefixed(&output)))?;
    warnings.lines().map(unprefixed).for_each(report);
    Ok(())
}

/// The keys that the machine knows already stay: a release must not bring in another one unnoticed.
fn keys_to_record(caller: &Variables, report: Report) -> Result<Option<Keys>, Error> {
    let given = caller.get(environment::RELEASE_KEY);
    let Some(given) = given.filter(|text| !text.is_empty()) else {
        return Ok(None);
    };
    let given = Keys::parse(given, environment::RELEASE_KEY)?;
    let Some(known) = Keys::installed()? else {
        return Ok(Some(given));
    };
    if !known.includes(&given) {
        report(format!(
            "warning: this release has another key than {KEY_FILE}, which stays as it is. If you trust it, add to that file:\n{}",
            given.render().trim_end()
        ));
    }
    Ok(None)
}

/// Another data directory is another cluster, and the containers of the old one would be left unmanaged.
fn refuse_data_dir_change(previous: &PreviousInstallation, new: &Path) -> Result<(), Error> {
    let Some(old) = previous
        .manifest
        .as_ref()
        .map(|manifest| &manifest.data_dir)
    else {
        return Ok(());
    };
    // The installer itself puts a runtime below `agent`.
    let is_in_use = files::exists(&old.join("server"))? || files::exists(&old.join("agent/tls"))?;
    if is_in_use && !files::is_same(old, new) {
        return Err(Refusal::DataDirChange {
            old: old.clone(),
            new: new.to_owned(),
        }
        .into());
    }
    Ok(())
}

/// Lists the files in the manifest before it writes them, so that an interrupted installation can be uninstalled.
fn install_files(
    running: &Path,
    destination: &Destination,
    arguments: &Arguments,
    manifest: &mut Manifest,
    report: Report,
) -> Result<(), Error> {
    let executable = &destination.executable;
    if !destination.is_packaged {
        manifest.files.insert(0, executable.clone());
        manifest.add_missing_directories(executable.parent().unwrap_or(executable))?;
    }
    let mut service_files = templates::render(manifest.manager, executable, arguments);
    if manifest.k3s_service.is_some() && manifest.manager == Manager::Systemd {
        // The unit is one of the aliases.
        service_files.clear();
    }
    let paths = service_files.iter().map(|file| file.path);
    let paths = paths.chain(manifest.manager.runtime_files().iter().copied());
    let paths = paths.chain([ENVIRONMENT_FILE, ARGUMENTS_FILE, ARGUMENTS_COPY]);
    manifest.files.extend(paths.map(PathBuf::from));
    manifest.directories.push("/etc/sampan".into());
    manifest.write()?;

    if !files::is_same(running, executable) {
        report(format!("installing {}", executable.display()));
        files::copy_executable(running, executable)?;
    }
    service_files
        .iter()
        .try_for_each(|file| files::write(file.path, file.mode, file.text.as_bytes()))
}

fn store(arguments: &Arguments, variables: &Variables) -> Result<(), Error> {
    environment::store(Path::new(ENVIRONMENT_FILE), "", variables)?;
    // First, or fewer options beside the old copy would look cut off.
    disk::remove(Path::new(ARGUMENTS_COPY))?;
    let text = arguments.render();
    files::write(ARGUMENTS_FILE, PRIVATE, text.as_bytes())?;
    files::write(ARGUMENTS_COPY, PRIVATE, text.as_bytes())
}

/// The cluster's settings as this node last received them; null before it has joined, and if that cache is unusable.
pub(crate) fn joined_cluster(data_dir: &Path) -> serde_json::Value {
    let bytes = disk::read(&data_dir.join("agent/cluster.json"))
        .ok()
        .flatten();
    serde_json::from_slice(&bytes.unwrap_or_default()).unwrap_or_default()
}

/// A copy that we installed elsewhere before could hide the current one on `PATH`.
fn remove_other_executables(current: &Path) -> Result<(), Error> {
    // The service has added to it by now.
    let mut manifest = Manifest::read()?.unwrap_or_default();
    let others = manifest
        .executables()
        .filter(|path| !files::is_same(path, current));
    let mut removed: Vec<PathBuf> = others.map(Path::to_owned).collect();
    removed.retain(|path| std::fs::remove_file(path).is_ok());
    if removed.is_empty() {
        return Ok(());
    }
    manifest.files.retain(|path| !removed.contains(path));
    manifest.write()
}

/// Refuses what [`install`] would refuse before its first change, and changes nothing.
pub fn check(
    config: &ServiceConfig,
    settings: &Settings,
    caller: &Variables,
    previous: &PreviousInstallation,
    k3s_mode: Option<&K3sMode>,
    report: Report,
) -> Result<(), Error> {
    let running = std::env::current_exe().map_err(Error::io("resolve", "/proc/self/exe"))?;
    let data_dir = std::path::absolute(&settings.data_dir)
        .map_err(Error::io("resolve", &settings.data_dir))?;
    data_disk::check(&data_dir).map_err(Refusal::DataDisk)?;
    // Before the variables are stored again, which would make a file that is cut off look edited.
    for warning in crate::last_start::Configuration::check(settings)?.warnings {
        report(format!("warning: {warning}"));
    }
    if let Some(mode) = k3s_mode {
        aliases::refuse_takeover(mode, previous, &data_dir)?;
    }
    // Playbooks install without starting, and only then write the server's URL or the token.
    if skips_start(caller)
        && k3s_mode.is_some()
        && lacks_join_options(config.arguments.role, settings)
    {
        report("the server's URL or the token is not set yet, so the options are checked when the service starts".into());
    } else {
        validate(&running, &config.arguments, settings, report)?;
    }
    refuse_data_dir_change(previous, &data_dir)?;
    data_location::check(&data_dir, true)?;
    keys_to_record(caller, &mut |_| {})?;
    Ok(())
}

fn skips_start(caller: &Variables) -> bool {
    caller
        .get(environment::SKIP_START)
        .is_some_and(|value| value == "1" || value == "true")
}
