//! The names of k3s that an installation in k3s mode answers to: its command, service, kubeconfig, tokens and scripts.
//!
//! An alias never replaces a file of the owner's, and it is removed only while it is still what we made.

use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use sampan_config::{Role, Settings};
use sampan_util::disk;

use super::host::{self, DataDir, real_data};
use super::{DATA_DIR, K3sMode, MANIFESTS_DIR, environment_file_of};
use crate::arguments::Arguments;
use crate::files::{self, EXECUTABLE, PRIVATE, PUBLIC};
use crate::manifest::DEFAULT_DATA_DIR;
use crate::plan::Destination;
use crate::templates::{self, SYSTEMD_UNIT, shell_quote};
use crate::{Error, Manager, Manifest, PreviousInstallation, Refusal, Report, environment, tools};

/// The line by which a file is known as ours.
pub(crate) const MARK: &str =
    "# Sampan made this file; `sampan uninstall` removes it as long as it has this line.";
pub(crate) const MODE_MARKER: &str = host::MODE_MARKER;
const KUBECONFIG: &str = "/etc/rancher/k3s/k3s.yaml";
/// Below `server`: k3s's name, and ours. k3s's `node-token` joins servers too, and playbooks use it for that.
const TOKENS: [(&str, &str); 3] = [
    ("token", "token"),
    ("node-token", "token"),
    ("agent-token", "node-token"),
];

/// A path of k3s, or the wrapper of a tool, that the installer has created.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Alias {
    pub path: PathBuf,
    /// Where the link leads; `None` for a file.
    pub target: Option<PathBuf>,
}

impl Alias {
    /// Whether the path still holds what we made, rather than nothing or something else.
    pub fn is_ours(&self) -> Result<bool, disk::Error> {
        match &self.target {
            Some(target) => Ok(files::link_target(&self.path)?.as_ref() == Some(target)),
            None => is_marked(&self.path),
        }
    }
}

pub(crate) fn is_marked(path: &Path) -> Result<bool, disk::Error> {
    if !files::exists(path)? || !disk::is_file(path)? {
        return Ok(false);
    }
    Ok(String::from_utf8_lossy(&disk::read(path)?.unwrap_or_default()).contains(MARK))
}

pub(crate) fn unit_file(service: &str) -> PathBuf {
    Path::new(SYSTEMD_UNIT).with_file_name(format!("{service}.service"))
}

/// Refuses a service's name or a data directory that is not ours to take. k3s's files may have named another directory than expected.
pub(crate) fn refuse_takeover(
    mode: &K3sMode,
    previous: &PreviousInstallation,
    data_dir: &Path,
) -> Result<(), Error> {
    let unit = unit_file(&mode.service);
    if files::exists(&unit)? && !is_marked(&unit)? {
        return Err(Refusal::RealK3s(unit).into());
    }
    let content = DataDir::of(data_dir)?;
    if previous.k3s_service().is_some() || content == DataDir::K3sMode {
        return Ok(());
    }
    if let Some(path) = real_data(data_dir)? {
        return Err(Refusal::RealK3s(path).into());
    }
    if content == DataDir::Native {
        return Err(Refusal::NotNew(data_dir.to_owned()).into());
    }
    Ok(())
}

/// What is put at the path of an alias.
#[derive(Debug, PartialEq, Eq)]
enum Content {
    Link(PathBuf),
    File { mode: u32, text: String },
}

/// The installation that gets the aliases. Its paths are absolute.
pub(crate) struct Installation<'a> {
    pub(crate) mode: &'a K3sMode,
    pub(crate) manager: Manager,
    pub(crate) destination: &'a Destination,
    pub(crate) arguments: &'a Arguments,
    pub(crate) settings: &'a Settings,
}

impl Installation<'_> {
    /// Creates the aliases, and stores k3s's variables. Each path is listed in the manifest before it is made.
    pub(crate) fn create(&self, manifest: &mut Manifest, report: Report) -> Result<(), Error> {
        files::write(self.settings.data_dir.join(MODE_MARKER), PUBLIC, &b""[..])?;

        // Playbooks copy manifests into the first, and their reset takes an empty data directory for a machine without k3s.
        let directory = match self.arguments.role {
            Role::Agent => Path::new(DATA_DIR).join("agent"),
            Role::Server | Role::Both => MANIFESTS_DIR.into(),
        };
        manifest.add_missing_directories(&directory)?;
        manifest.write()?;
        files::create_parent(&directory)?;
        // As in k3s, only root may enter it: manifests hold Secrets, and are often copied with mode 0644.
        disk::create_dir(&directory, disk::PRIVATE_DIRECTORY)?;

        let mut planned = self.plan();
        let real_kubectl = self.destination.tool(&tools::private_name("kubectl"));
        if self.mode.links_kubectl && files::exists(&real_kubectl)? {
            let link = Content::Link(self.destination.executable.clone());
            planned.push((self.destination.tool("kubectl"), link));
        }
        remove_outdated_links(&planned, manifest)?;
        for (path, content) in planned {
            place(path, &content, manifest, report)?;
        }
        self.store_variables(manifest, report)
    }

    fn plan(&self) -> Vec<(PathBuf, Content)> {
        let executable = &self.destination.executable;
        let service = &self.mode.service;
        let command = |name: &str| self.destination.tool(name);

        let mut planned = vec![(command("k3s"), Content::Link(executable.clone()))];
        planned.extend(scripts(&command("k3s"), executable, service, self.settings));
        planned.extend(links(self.arguments.role, self.settings));

        match self.manager {
            Manager::Systemd => {
                planned.push((unit_file(service), self.unit()));
                planned.push((SYSTEMD_UNIT.into(), Content::Link(unit_file(service))));
            }
            // A link would be a second service.
            Manager::OpenRc => planned.push((
                Path::new("/etc/init.d").join(service),
                script("exec rc-service sampan \"$@\""),
            )),
            Manager::None => {}
        }

        planned
    }

    /// The unit has k3s's name, and ours is its alias: `systemctl enable`, which playbooks run, refuses an alias.
    fn unit(&self) -> Content {
        let variables = environment_file_of(Manager::Systemd, &self.mode.service);
        let unit = templates::systemd_unit(&self.destination.executable, self.arguments);
        // The last file wins, and that is ours.
        let files = format!("EnvironmentFile=-{}\nEnvironmentFile=", variables.display());
        let unit = unit.replacen("EnvironmentFile=", &files, 1);
        Content::File {
            mode: PRIVATE,
            text: format!("{MARK}\n{unit}Alias=sampan.service\n"),
        }
    }

    /// The file is created even without variables, because playbooks add lines to it. An empty variable removes the stored one.
    fn store_variables(&self, manifest: &mut Manifest, report: Report) -> Result<(), Error> {
        let path = environment_file_of(self.manager, &self.mode.service);
        environment::report_broken_lines(&path, report)?;
        let text = environment::read(&path)?;
        if text.is_none() {
            record(&path, None, manifest)?;
        }
        let mut variables = environment::parse(&text.unwrap_or_default());
        for (name, value) in &self.mode.variables {
            if value.is_empty() {
                variables.remove(name);
            } else {
                variables.insert(name.clone(), value.clone());
            }
        }
        environment::store(&path, &format!("{MARK}\n"), &variables)
    }
}

fn script(lines: &str) -> Content {
    Content::File {
        mode: EXECUTABLE,
        text: format!("#!/bin/sh\n{MARK}\n{lines}\n"),
    }
}

/// k3s's scripts, which are beside its `command`.
fn scripts(
    command: &Path,
    executable: &Path,
    service: &str,
    settings: &Settings,
) -> [(PathBuf, Content); 2] {
    [
        (
            command.with_file_name(format!("{service}-uninstall.sh")),
            script(&uninstaller(executable, &settings.data_dir)),
        ),
        (
            command.with_file_name("k3s-killall.sh"),
            script(&run_as_root(executable, "stop-all")),
        ),
    ]
}

fn token_path(name: &str) -> PathBuf {
    Path::new(DATA_DIR).join("server").join(name)
}

/// The links to a server's tokens and kubeconfig, as far as those are not in k3s's places themselves.
fn links(role: Role, settings: &Settings) -> Vec<(PathBuf, Content)> {
    if role == Role::Agent {
        return Vec::new();
    }
    let mut links = Vec::new();
    if !files::is_same(&settings.data_dir, Path::new(DATA_DIR)) {
        let server_dir = settings.server_dir();
        links.extend(TOKENS.map(|(theirs, ours)| (token_path(theirs), server_dir.join(ours))));
    }
    links.push((KUBECONFIG.into(), settings.write_kubeconfig.clone()));
    links.retain(|(path, target)| path != target);
    Vec::from_iter(
        links
            .into_iter()
            .map(|(path, target)| (path, Content::Link(target))),
    )
}

/// Removes our links from the places that the server now writes to itself.
fn remove_outdated_links(
    planned: &[(PathBuf, Content)],
    manifest: &mut Manifest,
) -> Result<(), Error> {
    let tokens = TOKENS.map(|(theirs, _)| token_path(theirs));
    for alias in manifest.aliases.clone() {
        let is_link = tokens.contains(&alias.path) || alias.path == Path::new(KUBECONFIG);
        if !is_link || planned.iter().any(|(path, _)| *path == alias.path) {
            continue;
        }
        if alias.is_ours()? {
            disk::remove(&alias.path)?;
        }
        manifest.aliases.retain(|other| *other != alias);
        manifest.write()?;
    }
    Ok(())
}

/// Renews the aliases that depend on the settings, which are absolute. Writes nothing while they are current.
pub(crate) fn refresh(
    role: Role,
    settings: &Settings,
    manifest: &mut Manifest,
) -> Result<(), Error> {
    let Some(service) = manifest.k3s_service.clone() else {
        return Ok(());
    };
    // In an air gap, `k3s` is the playbook's copy of the executable, and no alias.
    let mut aliases = manifest.aliases.iter();
    let uninstaller = aliases.find(|alias| alias.path.ends_with(format!("{service}-uninstall.sh")));
    let executable = manifest.executables().next();
    let executable = executable
        .map(Path::to_owned)
        .or(std::env::current_exe().ok());
    let mut planned = Vec::new();
    if let (Some(uninstaller), Some(executable)) = (uninstaller, executable) {
        planned.extend(scripts(&uninstaller.path, &executable, &service, settings));
    }
    planned.extend(links(role, settings));

    for (path, content) in &planned {
        let is_current = match content {
            Content::Link(target) => files::link_target(path)?.as_ref() == Some(target),
            Content::File { text, .. } => {
                is_marked(path)? && disk::read(path)?.as_deref() == Some(text.as_bytes())
            }
        };
        if !is_current {
            // The installer has named the files that are the owner's.
            place(path.clone(), content, manifest, &mut drop)?;
        }
    }
    remove_outdated_links(&planned, manifest)?;

    let marker = settings.data_dir.join(MODE_MARKER);
    if !files::exists(&marker)? {
        files::write(marker, PUBLIC, &b""[..])?;
    }
    Ok(())
}

/// The lines of a script that runs a subcommand. Like k3s's scripts, it becomes root.
fn run_as_root(executable: &Path, subcommand: &str) -> String {
    format!(
        "[ \"$(id -u)\" = 0 ] || exec sudo \"$0\" \"$@\"\nexec {} {subcommand} \"$@\"",
        shell_quote(&executable.to_string_lossy())
    )
}

/// The lines of `k3s-uninstall.sh`. Like k3s's, it deletes the data only in the default place: a directory
/// that the owner chose may hold other files.
fn uninstaller(executable: &Path, data_dir: &Path) -> String {
    let purge = if is_default(data_dir) { " --purge" } else { "" };
    run_as_root(executable, &format!("uninstall{purge}"))
}

fn is_default(data_dir: &Path) -> bool {
    data_dir == Path::new(DEFAULT_DATA_DIR) || data_dir == Path::new(DATA_DIR)
}

impl Manifest {
    /// A `k3s-uninstall.sh` that still purges, although the data directory is one of the owner's by now.
    ///
    /// While there is one, `--purge` may not be the owner's word.
    pub fn outdated_uninstaller(&self) -> Result<Option<&Path>, disk::Error> {
        if is_default(&self.data_dir) {
            return Ok(None);
        }
        for Alias { path, .. } in &self.aliases {
            if !path.to_string_lossy().ends_with("-uninstall.sh") || !is_marked(path)? {
                continue;
            }
            let script = disk::read(path)?.unwrap_or_default();
            if String::from_utf8_lossy(&script).contains(" uninstall --purge") {
                return Ok(Some(path));
            }
        }
        Ok(None)
    }
}

fn place(
    path: PathBuf,
    content: &Content,
    manifest: &mut Manifest,
    report: Report,
) -> Result<(), Error> {
    let target = match content {
        Content::Link(target) => Some(target.clone()),
        Content::File { .. } => None,
    };
    let recorded = manifest.aliases.iter().find(|alias| alias.path == path);
    if disk::entry(&path)?.is_some() && !recorded.map_or(Ok(false), Alias::is_ours)? {
        if !target.is_some_and(|target| files::is_same(&path, &target)) {
            let path = path.display();
            report(format!(
                "warning: {path} is not Sampan's, and stays; remove it and install again to get the alias"
            ));
        }
        return Ok(());
    }

    // Before the record changes, by which alone the old link is known as ours.
    let old_target = files::link_target(&path)?;
    if old_target.is_some() && old_target != target {
        disk::remove(&path)?;
    }
    record(&path, target, manifest)?;
    match content {
        Content::File { mode, text } => files::write(&path, *mode, text.as_bytes()),
        Content::Link(target) if old_target.as_ref() == Some(target) => Ok(()),
        Content::Link(target) => {
            files::create_parent(&path)?;
            symlink(target, &path).map_err(Error::io("create", &path))
        }
    }
}

pub(crate) fn record(
    path: &Path,
    target: Option<PathBuf>,
    manifest: &mut Manifest,
) -> Result<(), Error> {
    manifest.add_missing_directories(path.parent().unwrap_or(path))?;
    manifest.aliases.retain(|alias| alias.path != path);
    manifest.aliases.push(Alias {
        path: path.to_owned(),
        target,
    });
    manifest.write()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn an_uninstaller_is_outdated_if_it_would_purge_a_directory_of_the_owners() {
        let name = format!("sampan-{}-uninstall.sh", std::process::id());
        let path = std::env::temp_dir().join(name);
        for (made_for, data_dir, is_outdated) in [
            (DEFAULT_DATA_DIR, "/mnt/ssd", true),
            (DEFAULT_DATA_DIR, DATA_DIR, false),
            ("/mnt/old", "/mnt/ssd", false),
        ] {
            let lines = uninstaller(Path::new("/s"), Path::new(made_for));
            std::fs::write(&path, format!("{MARK}\n{lines}\n")).unwrap();
            let manifest = Manifest {
                data_dir: data_dir.into(),
                aliases: vec![Alias {
                    path: path.clone(),
                    target: None,
                }],
                ..Manifest::default()
            };
            let found = manifest.outdated_uninstaller().unwrap();
            assert_eq!(found.is_some(), is_outdated, "{made_for} {data_dir}");
        }
        std::fs::remove_file(path).unwrap();
    }

    #[test]
    fn the_uninstaller_deletes_only_a_default_data_directory() {
        for (data_dir, command) in [
            ("/var/lib/sampan", "exec '/s' uninstall --purge \"$@\""),
            (
                "/var/lib/rancher/k3s/",
                "exec '/s' uninstall --purge \"$@\"",
            ),
            ("/mnt/ssd", "exec '/s' uninstall \"$@\""),
        ] {
            let script = uninstaller(Path::new("/s"), Path::new(data_dir));
            assert_eq!(script.lines().last(), Some(command), "{data_dir}");
        }
    }
}
