//! Decides what each bind mount becomes: part of a claim, a copy in a Secret, or a plain `hostPath`.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use super::context::Context;
use super::mounts::{self, Source};
use super::names;
use crate::model::Mount;
use crate::plan::{FileContent, LeftOut, PathKind};

/// The directories that hold no data of an app, with all below them.
#[rustfmt::skip]
const SYSTEM_TREES: &[&str] = &[
    "/bin", "/boot", "/dev", "/lib", "/lib64", "/proc", "/run", "/sbin", "/sys", "/etc/sampan", "/etc/ssl", "/opt/vc",
    "/tmp/.X11-unix", "/usr/bin", "/usr/lib", "/usr/sbin", "/usr/share", "/usr/src", "/var/lib/kubelet",
    "/var/lib/sampan", "/var/log", "/var/run",
];
/// The directories that are no app's own, although one below them may be.
#[rustfmt::skip]
const SYSTEM_DIRECTORIES: &[&str] = &[
    "/", "/etc", "/home", "/media", "/mnt", "/root", "/tmp", "/usr", "/var", "/var/lib", "/var/lib/docker", "/var/tmp",
];
/// Where the images of databases read the scripts for their first start. Few files mark these as read-only.
const INIT_SCRIPTS: &str = "/docker-entrypoint-initdb.d";

/// A mount of a host path.
#[derive(Clone)]
pub(super) struct Bind {
    pub path: PathBuf,
    pub is_written: bool,
    pub creates_path: bool,
    propagates: bool,
}

/// How a bind mount reaches its container.
pub(super) enum Backing<'a> {
    /// The claim of this directory, which is the mounted one or a parent of it.
    Claim(PathBuf),
    Copy(&'a [FileContent]),
    /// A `hostPath`, with the reason why backups leave it out.
    Host(&'static str),
}

/// The bind mounts of a project, and the directories among them that are claims.
pub(super) struct BindLayout {
    binds: Vec<Bind>,
    /// The directories that have a claim already. It may have been converted, and then has the only current data.
    pub existing: BTreeSet<PathBuf>,
    wanted: BTreeSet<PathBuf>,
}

impl Bind {
    pub fn new(path: &Path, mount: &Mount) -> Self {
        Self {
            path: mounts::normalized(path),
            is_written: !mount.read_only && !Path::new(&mount.target).starts_with(INIT_SCRIPTS),
            creates_path: mount.bind.create_host_path,
            propagates: mount
                .bind
                .propagation
                .as_ref()
                .is_some_and(|mode| !mode.ends_with("private")),
        }
    }

    pub fn kind(&self, context: &Context) -> Option<PathKind> {
        context.facts.paths.get(&self.path).copied()
    }

    pub fn is_system(&self, context: &Context) -> bool {
        let directory = &context.project.directory;
        let is_in_tree = |tree: &&str| {
            self.path.starts_with(tree)
                && !(directory.starts_with(tree) && self.path.starts_with(directory))
        };
        SYSTEM_DIRECTORIES
            .iter()
            .any(|system| self.path == Path::new(system))
            || (SYSTEM_TREES.iter().any(is_in_tree) && !self.path.starts_with("/run/media"))
    }

    /// Whether it is a file of the time zone, which every node has its own of.
    pub fn is_time_zone(&self) -> bool {
        matches!(self.path.to_str(), Some("/etc/localtime" | "/etc/timezone"))
    }

    /// Whether a copy can replace it. Outside the project, other programs may renew a file.
    pub fn may_be_copied(&self, context: &Context, all: &[Bind]) -> bool {
        context.options.replicated
            && self.path.starts_with(&context.project.directory)
            && !self.is_left_out(context)
            && !self.is_system(context)
            && !all
                .iter()
                .any(|other| other.is_written && overlap(&other.path, &self.path))
    }

    pub fn is_left_out(&self, context: &Context) -> bool {
        context
            .options
            .left_out
            .iter()
            .any(|path| self.path.starts_with(path))
    }

    /// Returns why it gets no claim of its own.
    fn obstacle(&self, context: &Context) -> Option<&'static str> {
        let name = self.path.file_name().unwrap_or_default().to_string_lossy();
        let looks_like_file =
            (name.contains('.') && !name.ends_with(".d")) || name.ends_with("file");
        match self.kind(context) {
            _ if self.is_system(context) || self.is_time_zone() => Some("it is a system path"),
            _ if self.is_left_out(context) => Some("you left it out"),
            _ if !self.is_written => Some(LeftOut::ONLY_READ),
            _ if self.propagates => Some("other file systems are mounted in it"),
            _ if context.facts.data_files.contains(&self.path) => None,
            Some(PathKind::File) => Some(LeftOut::SINGLE_FILE),
            Some(PathKind::Special) => Some("it is a socket or device"),
            None if looks_like_file => {
                Some("it may be a file, which only a command on its machine can tell")
            }
            Some(PathKind::Directory | PathKind::Missing) | None => None,
        }
    }
}

impl BindLayout {
    pub fn new(context: &Context) -> Self {
        let binds = all(context);
        let existing = context
            .existing_claims()
            .filter(|(name, path)| **name == claim_name(Path::new(path)));
        let wanted = binds.iter().filter(|bind| bind.obstacle(context).is_none());
        Self {
            existing: existing.map(|(_, path)| PathBuf::from(path)).collect(),
            wanted: wanted.map(|bind| bind.path.clone()).collect(),
            binds,
        }
    }

    pub fn backing<'a>(&self, context: &Context<'a>, bind: &Bind) -> Backing<'a> {
        let existing = bind
            .path
            .ancestors()
            .find(|path| self.existing.contains(*path));
        let outermost = bind
            .path
            .ancestors()
            .filter(|path| self.wanted.contains(*path))
            .last();
        if let Some(root) = existing.or(outermost) {
            return Backing::Claim(root.to_owned());
        }

        // A copy belongs to root, so it must be readable by all. An empty directory may be a disk that is not mounted.
        let is_faithful = |files: &&Vec<FileContent>| {
            !files.is_empty() && files.iter().all(|file| file.mode & 0o004 != 0)
        };
        match context.facts.contents.get(&bind.path).filter(is_faithful) {
            Some(files) if bind.may_be_copied(context, &self.binds) => Backing::Copy(files),
            _ => Backing::Host(bind.obstacle(context).unwrap_or_default()),
        }
    }
}

/// Returns the bind mounts of all running services.
pub(super) fn all(context: &Context) -> Vec<Bind> {
    let mounts = context.services().flat_map(mounts::of);
    let binds = mounts.filter_map(|mount| match mount.source {
        Source::Bind(bind) => Some(bind),
        _ => None,
    });
    binds.collect()
}

/// Returns the name of a host path's claim or volume.
pub fn claim_name(path: &Path) -> String {
    names::hashed(
        &path.file_name().unwrap_or_default().to_string_lossy(),
        &path.to_string_lossy(),
    )
}

/// Whether one path is the other, or lies below it.
pub(super) fn overlap(first: &Path, second: &Path) -> bool {
    first.starts_with(second) || second.starts_with(first)
}

/// Whether a path is the socket of Docker's API.
pub(super) fn is_docker_socket(path: &Path) -> bool {
    ["docker.sock", "docker.sock.raw", "podman.sock"]
        .iter()
        .any(|name| path.ends_with(name))
}
