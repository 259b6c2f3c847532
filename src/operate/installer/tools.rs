//! The kubectl and crictl that the installer adds.
//!
//! The real program is installed as `sampan-NAME`. A wrapper script has its public name, and points it at this node. Unlike a
//! link to our executable, the script also works during an upgrade and after a downgrade.

mod wrapper;

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use sampan_util::disk;

use crate::arguments::ARGUMENTS_FILE;
use crate::environment::{self, Variables};
use crate::k3s::{K3sMode, aliases};
use crate::plan::Destination;
use crate::{Error, Manifest, Report, files, service};

/// Names the runtime's socket. The service writes it, because the socket follows its settings.
const CRICTL_CONFIG: &str = "/etc/sampan/crictl.yaml";
/// A larger file is no wrapper, and is not read.
const MAX_WRAPPER_BYTES: u64 = 64 << 10;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Tool {
    Kubectl,
    Crictl,
}

impl Tool {
    const ALL: [Self; 2] = [Self::Kubectl, Self::Crictl];

    fn name(self) -> &'static str {
        match self {
            Self::Kubectl => "kubectl",
            Self::Crictl => "crictl",
        }
    }

    /// The variable in which `install.sh` names the verified download.
    fn download_variable(self) -> &'static str {
        match self {
            Self::Kubectl => environment::KUBECTL_BINARY,
            Self::Crictl => environment::CRICTL_BINARY,
        }
    }

    /// Whether the installer has put a wrapper, or k3s mode's link, under the tool's public name.
    pub fn works_as_typed(self, manifest: &Manifest) -> bool {
        let mut aliases = manifest.aliases.iter();
        aliases.any(|alias| alias.path.ends_with(self.name()) && alias.is_ours().unwrap_or(false))
    }
}

/// The file name of the real program behind a wrapper or a link.
pub fn private_name(name: &str) -> String {
    format!("sampan-{name}")
}

/// The installation that gets the tools. Its paths are absolute.
pub(crate) struct Installation<'a> {
    pub(crate) destination: &'a Destination,
    pub(crate) k3s_mode: Option<&'a K3sMode>,
    pub(crate) kubeconfig: &'a Path,
}

impl Installation<'_> {
    /// Installs the tools that `install.sh` has downloaded, and the wrappers of all that are ours.
    pub(crate) fn install(
        &self,
        caller: &Variables,
        manifest: &mut Manifest,
        report: Report,
    ) -> Result<(), Error> {
        if self.k3s_mode.is_none() {
            wrap_plain_kubectl(self.kubeconfig, manifest, report)?;
        }

        for tool in Tool::ALL {
            let public = self.destination.tool(tool.name());
            let private = private_path(tool, &public);
            let download = environment::non_empty(caller, tool.download_variable());
            if let Some(download) = download
                && let Some(path) = self.path_for_download(tool, &public)?
            {
                manifest.files.push(path.clone());
                manifest.write()?;
                report(format!("installing {}", path.display()));
                files::copy_executable(Path::new(download), &path)?;
            }

            let is_name_free = disk::entry(&public)?.is_none();
            if self.has_wrapper(tool)
                && files::exists(&private)?
                && (is_name_free || is_wrapper(&public)?)
            {
                write_wrapper(tool, &public, self.kubeconfig, manifest)?;
            }
        }
        Ok(())
    }

    /// In k3s mode, kubectl is one of the aliases, and `INSTALL_K3S_SYMLINK=skip` asks for no further names.
    fn has_wrapper(&self, tool: Tool) -> bool {
        self.k3s_mode
            .is_none_or(|mode| tool == Tool::Crictl && mode.links_kubectl)
    }

    /// Where a downloaded program goes; `None` if the machine has it already.
    fn path_for_download(&self, tool: Tool, public: &Path) -> Result<Option<PathBuf>, Error> {
        let is_link = files::link_target(public)?.is_some()
            && files::is_same(public, &self.destination.executable);
        if files::exists(public)? && !is_link && !is_wrapper(public)? {
            return Ok(None);
        }

        let skips_link = self.k3s_mode.is_some_and(|mode| !mode.links_kubectl);
        let path = if tool == Tool::Kubectl && skips_link && !is_link {
            public.to_owned()
        } else {
            private_path(tool, public)
        };
        Ok((!files::exists(&path)?).then_some(path))
    }
}

/// Makes the wrappers follow the settings of the installed service, if this process is that. Writes nothing while they are current.
///
/// `sampan upgrade` does not run the installer, so this also wraps a kubectl that an earlier release installed.
pub fn refresh(
    data_dir: &Path,
    kubeconfig: &Path,
    runtime_socket: &Path,
    report: Report,
) -> Result<(), Error> {
    if !rustix::process::geteuid().is_root() {
        return Ok(());
    }
    let Some(mut manifest) = Manifest::read()? else {
        return Ok(());
    };
    let is_tool = |path: &PathBuf| {
        let names = Tool::ALL.map(Tool::name);
        (names.iter()).any(|name| path.ends_with(name) || path.ends_with(private_name(name)))
    };
    let has_tools = manifest.files.iter().any(is_tool);
    if !has_tools || manifest.data_dir != data_dir || !service::is_this_process() {
        return Ok(());
    }

    if manifest.k3s_service.is_none() {
        wrap_plain_kubectl(kubeconfig, &mut manifest, report)?;
    }
    for alias in manifest.aliases.clone() {
        let mut tools = Tool::ALL.into_iter();
        let Some(tool) = tools.find(|tool| alias.path.ends_with(tool.name())) else {
            continue;
        };
        if !is_wrapper(&alias.path)? {
            continue;
        }
        write_wrapper(tool, &alias.path, kubeconfig, &mut manifest)?;
        if tool == Tool::Crictl {
            let config = wrapper::crictl_config(runtime_socket);
            write_marked(
                Path::new(CRICTL_CONFIG),
                files::PUBLIC,
                &config,
                &mut manifest,
            )?;
        }
    }
    Ok(())
}

/// Puts a wrapper in front of the kubectl that releases before 0.8.0 installed under its own name.
///
/// The public name leads to a working kubectl after every step, and an interrupted run can be repeated.
fn wrap_plain_kubectl(
    kubeconfig: &Path,
    manifest: &mut Manifest,
    report: Report,
) -> Result<(), Error> {
    let tool = Tool::Kubectl;
    let listed = manifest
        .files
        .iter()
        .find(|path| path.ends_with(tool.name()));
    let Some(public) = listed.cloned() else {
        return Ok(());
    };

    if !is_wrapper(&public)? && is_as_installed(&public, Path::new(ARGUMENTS_FILE))? {
        let private = private_path(tool, &public);
        manifest.files.push(private.clone());
        manifest.write()?;
        disk::remove(&private)?;
        std::fs::hard_link(&public, &private).map_err(Error::io("create", &private))?;
        write_wrapper(tool, &public, kubeconfig, manifest)?;
        report(format!(
            "{} now uses this server's kubeconfig if its caller has none",
            public.display()
        ));
    }

    // What is there now is an alias, or a kubectl of the owner's that an uninstall must leave.
    manifest.files.retain(|path| *path != public);
    manifest.write()
}

/// Whether the owner has not replaced a program since the last installation, which stored `options` after its files.
///
/// A download can have its server's older date. A file that another user owns is not ours, whatever its date.
fn is_as_installed(program: &Path, options: &Path) -> Result<bool, Error> {
    let file = |path| disk::entry(path).map(|entry| entry.filter(std::fs::Metadata::is_file));
    let (Some(program), Some(options)) = (file(program)?, file(options)?) else {
        return Ok(false);
    };
    let times = program.modified().ok().zip(options.modified().ok());
    let is_older = times.is_some_and(|(program, options)| program <= options);
    Ok(is_older && program.uid() == options.uid())
}

fn private_path(tool: Tool, public: &Path) -> PathBuf {
    public.with_file_name(private_name(tool.name()))
}

fn is_wrapper(path: &Path) -> Result<bool, disk::Error> {
    let file = disk::entry(path)?.filter(std::fs::Metadata::is_file);
    let is_small = file.is_some_and(|file| file.len() <= MAX_WRAPPER_BYTES);
    Ok(is_small && aliases::is_marked(path)?)
}

fn write_wrapper(
    tool: Tool,
    public: &Path,
    kubeconfig: &Path,
    manifest: &mut Manifest,
) -> Result<(), Error> {
    let program = private_path(tool, public);
    let script = match tool {
        Tool::Kubectl => wrapper::kubectl(&program, kubeconfig),
        Tool::Crictl => wrapper::crictl(&program, Path::new(CRICTL_CONFIG)),
    };
    write_marked(public, files::EXECUTABLE, &script, manifest)
}

/// Lists the file as an alias, which an uninstall removes only while it is still ours, and writes it unless it is current.
fn write_marked(path: &Path, mode: u32, text: &str, manifest: &mut Manifest) -> Result<(), Error> {
    if !manifest.aliases.iter().any(|alias| alias.path == path) {
        aliases::record(path, None, manifest)?;
    }
    if is_wrapper(path)? && files::read(path)?.as_deref() == Some(text) {
        return Ok(());
    }
    files::write(path, mode, text.as_bytes())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::time::{Duration, SystemTime};

    use super::*;

    #[test]
    #[ignore = "needs root"]
    fn a_program_that_is_newer_or_another_users_is_the_owners() {
        let directory = std::env::temp_dir().join(format!("sampan-tools-{}", std::process::id()));
        let create = |name: &str, seconds: u64, user: u32| {
            let path = directory.join(name);
            files::write(&path, files::PUBLIC, &b""[..]).unwrap();
            let date = SystemTime::UNIX_EPOCH + Duration::from_secs(seconds);
            let file = std::fs::File::open(&path).unwrap();
            file.set_modified(date).unwrap();
            std::os::unix::fs::chown(&path, Some(user), None).unwrap();
            path
        };

        let options = create("arguments", 20, 0);
        for (seconds, user, expected) in [(10, 0, true), (30, 0, false), (10, 1000, false)] {
            let program = create("kubectl", seconds, user);
            let found = is_as_installed(&program, &options).unwrap();
            assert_eq!(found, expected, "{seconds} {user}");
        }
        std::fs::remove_dir_all(directory).unwrap();
    }
}
