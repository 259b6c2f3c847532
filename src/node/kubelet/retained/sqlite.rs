//! Keeps the write-ahead log or the journal of an SQLite database that is mounted as a single file. Blocking.
//!
//! SQLite creates and deletes them beside the database, which is in the container, so they cannot be mounts. While no Pod
//! holds the container, they lie beside the file on the host instead, where a restore and `sqlite3` find them.
//! Containers can write to both directories, so no step follows a symlink.

mod pairing;

use std::ffi::{OsStr, OsString};
use std::fs::{self, File, Permissions};
use std::io::{self, ErrorKind, Read as _};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, fchown};
use std::path::{Path, PathBuf};

use k8s_openapi::api::core::v1::{Container, Pod};
use rustix::io::Errno;
use rustix::process::{Flock, FlockType, fcntl_getlk};
use sampan_util::disk;
use serde::{Deserialize, Serialize};

use self::pairing::FileIdentity;
use super::Error;
use super::store::{RetainedContainer, Store};
use crate::docker::copy::{copy_attributes, create_directory, open_below};
use crate::docker::image_root::ImageRoot;
use crate::docker::{disks, fd_path};
use crate::volumes::MountedVolumes;

const WAL: &str = "-wal";
const JOURNAL: &str = "-journal";
/// The index of a write-ahead log, which SQLite rebuilds. Each open connection has a lock on it.
const INDEX: &str = "-shm";
/// How each kind begins if it has content, also for an encrypted database. See <https://sqlite.org/fileformat.html>.
const LOGS: [(&str, &[u8]); 2] = [
    (WAL, &[0x37, 0x7f, 0x06]),
    (JOURNAL, &[0xd9, 0xd5, 0x05, 0xf9, 0x20, 0xa1, 0x63, 0xd7]),
];

/// A writable file that a container mounts by itself. Any such file may become a database.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct MountedFile {
    /// Without symlinks.
    pub host: PathBuf,
    /// The host's directory of the volume in which the mount point lies; `None` for the container's own files.
    pub volume: Option<PathBuf>,
    /// The mount point, relative to that.
    pub path: PathBuf,
    /// That of the file which the container has mounted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub identity: Option<FileIdentity>,
}

/// The volume mounts of a container.
pub(super) struct ContainerMounts(Vec<VolumeMount>);

struct VolumeMount {
    volume: PathBuf,
    sub_path: String,
    mount_point: PathBuf,
    is_writable: bool,
    /// It is a claim or a host path.
    is_persistent: bool,
}

impl VolumeMount {
    /// `None` if it does not exist, or a link leads out of its volume.
    fn source(&self) -> Option<PathBuf> {
        let volume = self.volume.canonicalize().ok()?;
        if self.sub_path.is_empty() {
            return Some(volume);
        }
        let source = volume.join(&self.sub_path).canonicalize().ok();
        source.filter(|source| source.starts_with(&volume))
    }
}

impl ContainerMounts {
    pub(super) fn of(pod: &Pod, container: &Container, volumes: &MountedVolumes) -> Self {
        let mounts = container.volume_mounts.iter().flatten();
        let mounts = mounts.filter_map(|mount| {
            let volume = volumes.get(&mount.name)?;
            Some(VolumeMount {
                volume: volume.path.clone(),
                sub_path: mount.sub_path.clone().unwrap_or_default(),
                mount_point: Path::new("/").join(&mount.mount_path),
                is_writable: mount.read_only != Some(true) && !volume.read_only,
                is_persistent: disks::applies(pod, &mount.name),
            })
        });
        Self(mounts.collect())
    }

    /// The single files. `resolve` follows the image's symlinks in a mount point.
    pub(super) fn files(&self, resolve: impl Fn(&Path) -> PathBuf) -> Vec<MountedFile> {
        let mounts = self.0.iter();
        let mounts = Vec::from_iter(mounts.map(|mount| (mount, resolve(&mount.mount_point))));
        let describe = |(mount, point): &(&VolumeMount, PathBuf)| {
            let host = (mount.is_writable && mount.is_persistent).then(|| mount.source())??;
            if !host.is_file() || host.to_str().is_none() {
                return None;
            }
            let identity = FileIdentity::of(&host.metadata().ok()?);
            let above = mounts.iter();
            let above = above.filter(|(_, other)| other != point && point.starts_with(other));
            let Some((outer, root)) = above.max_by_key(|(_, other)| other.as_os_str().len()) else {
                let path = point.strip_prefix("/").ok()?.to_owned();
                return Some(MountedFile {
                    host,
                    volume: None,
                    path,
                    identity,
                });
            };
            let volume = outer.source().filter(|_| outer.is_writable)?;
            let path = point.strip_prefix(root).ok()?.to_owned();
            (volume.join(&path) != host).then_some(MountedFile {
                host,
                volume: Some(volume),
                path,
                identity,
            })
        };
        mounts.iter().filter_map(describe).collect()
    }

    /// Finds the single files in the image, and gives the container the directories for the logs that are to come in.
    pub(super) fn locate(
        &self,
        image: &ImageRoot,
        container: &RetainedContainer,
    ) -> Result<Vec<MountedFile>, Error> {
        let files = self.files(|path| resolve_in(image, path));
        for file in &files {
            let created = file
                .reclaim_logs(container)
                .and_then(|()| file.create_parents(image, container));
            created.map_err(Error::file("prepare the SQLite log of", &file.host))?;
        }
        Ok(files)
    }
}

/// Follows the symlinks in the part of `path` that the image has.
fn resolve_in(image: &ImageRoot, path: &Path) -> PathBuf {
    let resolve = |start: &Path| {
        let found = image.find(start.to_str()?).ok()??;
        let root = fs::read_link(fd_path(&image.0)).ok()?;
        let real = fs::read_link(fd_path(&found)).ok()?;
        let mut resolved = Path::new("/").join(real.strip_prefix(root).ok()?);
        resolved.extend(path.strip_prefix(start).ok()?);
        Some(resolved)
    };
    let resolved = path.ancestors().find_map(resolve);
    resolved.unwrap_or_else(|| path.to_owned())
}

impl MountedFile {
    fn on_host(&self) -> io::Result<Option<Location>> {
        Location::open(&File::open("/")?, &self.host)
    }

    fn root(&self, container: &RetainedContainer) -> io::Result<Option<File>> {
        match &self.volume {
            Some(volume) => find(&File::open("/")?, volume),
            None => optional(File::open(container.files())),
        }
    }

    fn inside(&self, container: &RetainedContainer) -> io::Result<Option<Location>> {
        match self.root(container)? {
            Some(root) => Location::open(&root, &self.path),
            None => Ok(None),
        }
    }

    /// Like [`Self::on_host`], unless the database was deleted, moved or replaced since it was mounted.
    fn still_on_host(&self) -> io::Result<Option<Location>> {
        let Some(host) = self.on_host()? else {
            return Ok(None);
        };
        let Some(database) = host.file("")? else {
            return Ok(None);
        };
        let identities = self.identity.zip(FileIdentity::of(&database.metadata()?));
        let is_replaced = identities.is_some_and(|(then, now)| then.is_other_than(now));
        Ok((!is_replaced).then_some(host))
    }

    /// Takes back the logs that were orphaned when the database moved, unless it was written since.
    fn reclaim_logs(&self, container: &RetainedContainer) -> io::Result<()> {
        let directory = optional(File::open(container.orphaned_logs()))?;
        let (Some(directory), Some(identity), Some(host)) =
            (directory, self.identity, self.on_host()?)
        else {
            return Ok(());
        };
        let orphans = Location {
            directory,
            name: identity.name().into(),
        };
        for suffix in orphans.logs()? {
            let Some((log, database)) = orphans.file(suffix)?.zip(host.file("")?) else {
                continue;
            };
            let (log, database) = (log.metadata()?, database.metadata()?);
            let is_unwritten =
                (database.mtime(), database.mtime_nsec()) <= (log.ctime(), log.ctime_nsec());
            if is_unwritten && !host.logs()?.contains(&suffix) {
                orphans.move_log(suffix, &host, suffix)?;
            }
        }
        Ok(())
    }

    /// Keeps a log whose database is no longer at its path, away from any other file there.
    fn orphan_log(
        &self,
        container: &RetainedContainer,
        inside: &Location,
        suffix: &str,
    ) -> io::Result<()> {
        let directory = container.orphaned_logs();
        disk::create_dir(&directory, disk::PRIVATE_DIRECTORY)?;
        disk::sync_parent(&directory)?;
        let unknown = || format!("unknown-{:016x}", rand::random::<u64>());
        let name = self.identity.map_or_else(unknown, FileIdentity::name);
        let log = directory.join(format!("{name}{suffix}"));
        let orphans = Location {
            directory: File::open(directory)?,
            name: name.into(),
        };
        if orphans.logs()?.contains(&suffix) {
            orphans.move_log(suffix, &orphans, &conflict_suffix(suffix))?;
        }
        inside.move_log(suffix, &orphans, suffix)?;
        tracing::warn!(database = %self.host.display(), log = %log.display(), "an SQLite database was moved, replaced or deleted; its log is kept");
        Ok(())
    }

    /// Creates them as overlayfs would copy them from the image, or else as the runtime would for the mount point.
    fn create_parents(&self, image: &ImageRoot, container: &RetainedContainer) -> io::Result<()> {
        let (Some(host), Some(mut parent)) = (self.on_host()?, self.root(container)?) else {
            return Ok(());
        };
        if host.logs()?.is_empty() {
            return Ok(());
        }
        let mut path = PathBuf::new();
        for name in self.path.parent().into_iter().flatten() {
            path.push(name);
            if let Some(existing) = find(&parent, Path::new(name))? {
                parent = existing;
                continue;
            }
            let created = create_directory(&parent, name)?;
            match find(&image.0, &path)?.filter(|_| self.volume.is_none()) {
                Some(original) => copy_attributes(&original, &created)?,
                None => fs::set_permissions(fd_path(&created), Permissions::from_mode(0o755))?,
            }
            File::open(fd_path(&parent))?.sync_all()?;
            parent = created;
        }
        Ok(())
    }
}

/// Takes a path that leads through a file or a symlink for an absent one.
fn optional(opened: io::Result<File>) -> io::Result<Option<File>> {
    match opened {
        Ok(file) => Ok(Some(file)),
        Err(error) => match Errno::from_io_error(&error) {
            Some(Errno::NOENT | Errno::NOTDIR | Errno::LOOP | Errno::NAMETOOLONG) => Ok(None),
            _ => Err(error),
        },
    }
}

fn find(root: &File, path: &Path) -> io::Result<Option<File>> {
    let relative = path.strip_prefix("/").unwrap_or(path);
    optional(open_below(root, Path::new(".").join(relative)))
}

/// A database's directory, and its name there.
struct Location {
    directory: File,
    name: OsString,
}

impl Location {
    fn open(root: &File, database: &Path) -> io::Result<Option<Self>> {
        let (Some(parent), Some(name)) = (database.parent(), database.file_name()) else {
            return Ok(None);
        };
        Ok(find(root, parent)?.map(|directory| Self {
            directory,
            name: name.to_owned(),
        }))
    }

    fn name(&self, suffix: &str) -> OsString {
        OsString::from_iter([&*self.name, OsStr::new(suffix)])
    }

    fn path(&self, suffix: &str) -> PathBuf {
        fd_path(&self.directory).join(self.name(suffix))
    }

    /// Opens the regular file whose name is the database's with this suffix.
    fn file(&self, suffix: &str) -> io::Result<Option<File>> {
        match find(&self.directory, Path::new(&self.name(suffix)))? {
            Some(found) if found.metadata()?.is_file() => File::open(fd_path(&found)).map(Some),
            _ => Ok(None),
        }
    }

    /// The suffixes of the logs that have content.
    fn logs(&self) -> io::Result<Vec<&'static str>> {
        let mut found = Vec::new();
        for (suffix, magic) in LOGS {
            let mut start = Vec::new();
            if let Some(file) = self.file(suffix)? {
                file.take(8).read_to_end(&mut start)?;
            }
            found.extend(start.starts_with(magic).then_some(suffix));
        }
        Ok(found)
    }

    /// Whether a running process has this log open.
    fn is_in_use(&self, suffix: &str) -> io::Result<bool> {
        // A journal belongs to whoever has a write lock on the database.
        let (locked, probe) = if suffix == WAL {
            (INDEX, FlockType::WriteLock)
        } else {
            ("", FlockType::ReadLock)
        };
        match self.file(locked)? {
            Some(file) => Ok(fcntl_getlk(&file, &Flock::from(probe))?.is_some()),
            None => Ok(false),
        }
    }

    /// Moves a log to `target`, where it gets the suffix `new_suffix`. After a power cut, it is whole in one place or both.
    fn move_log(&self, suffix: &str, target: &Self, new_suffix: &str) -> io::Result<()> {
        let mut log = self.file(suffix)?.ok_or(ErrorKind::NotFound)?;
        log.sync_all()?;
        match fs::rename(self.path(suffix), target.path(new_suffix)) {
            Err(error) if error.kind() == ErrorKind::CrossesDevices => {
                let staged = target.path(&format!("{suffix}.sampan-new"));
                let copied = copy(&mut log, &staged)
                    .and_then(|()| fs::rename(&staged, target.path(new_suffix)));
                if copied.is_err() {
                    // If this fails too, the next attempt removes it.
                    drop(fs::remove_file(&staged));
                }
                copied?;
                target.sync()?;
                fs::remove_file(self.path(suffix))?;
            }
            moved => moved.and_then(|()| target.sync())?,
        }
        self.sync()
    }

    fn sync(&self) -> io::Result<()> {
        File::open(fd_path(&self.directory))?.sync_all()
    }
}

fn copy(source: &mut File, path: &Path) -> io::Result<()> {
    // An interrupted copy may have left it.
    drop(fs::remove_file(path));
    let mut target = File::create_new(path)?;
    let metadata = source.metadata()?;
    // FAT and some shares have neither modes nor owners, and then the database has none either.
    drop(target.set_permissions(Permissions::from_mode(metadata.mode() & 0o666)));
    drop(fchown(&target, Some(metadata.uid()), Some(metadata.gid())));
    io::copy(source, &mut target)?;
    target.sync_all()
}

/// For a log that is set aside.
fn conflict_suffix(suffix: &str) -> String {
    format!("{suffix}.conflict-{}", jiff::Timestamp::now().as_second())
}

/// Moves the logs from beside the databases into a container that is about to start.
pub(super) fn move_logs_in(container: &RetainedContainer) -> Result<(), Error> {
    let move_in = |file: &MountedFile| -> io::Result<()> {
        let Some(host) = file.on_host()? else {
            return Ok(());
        };
        for suffix in host.logs()? {
            let inside = file.inside(container)?.ok_or(ErrorKind::NotFound)?;
            if inside.logs()?.contains(&suffix) || host.is_in_use(suffix)? {
                continue;
            }
            let (log, database) = host
                .file(suffix)?
                .zip(host.file("")?)
                .ok_or(ErrorKind::NotFound)?;
            if pairing::is_outdated(&log, &database)? {
                let aside = conflict_suffix(suffix);
                host.move_log(suffix, &host, &aside)?;
                tracing::warn!(database = %file.host.display(), suffix = %aside, "an SQLite database was replaced; the log of the earlier one was set aside");
            } else {
                pairing::unmark(&log)?;
                host.move_log(suffix, &inside, suffix)?;
            }
        }
        Ok(())
    };
    let mut files = container.record.files.iter();
    files.try_for_each(|file| {
        move_in(file).map_err(Error::file("move the SQLite log of", &file.host))
    })
}

/// Moves the logs of a container that has ended to their databases. `all` has the node's containers.
///
/// If several programs had logs of their own for one database, that of the last to end counts. The others are set aside.
pub(super) fn move_logs_out(
    container: &RetainedContainer,
    all: &[RetainedContainer],
) -> Result<(), Error> {
    let move_out = |file: &MountedFile| -> io::Result<()> {
        let Some(inside) = file.inside(container)? else {
            return Ok(());
        };
        for suffix in inside.logs()? {
            let Some(host) = file.still_on_host()? else {
                file.orphan_log(container, &inside, suffix)?;
                continue;
            };
            let mut is_in_use = host.is_in_use(suffix)?;
            for other in locations(all, &file.host)? {
                is_in_use |= other.is_in_use(suffix)?;
            }

            let aside = conflict_suffix(suffix);
            if is_in_use {
                inside.move_log(suffix, &host, &aside)?;
            } else {
                let is_taken = host.logs()?.contains(&suffix);
                if is_taken {
                    host.move_log(suffix, &host, &aside)?;
                }
                inside.move_log(suffix, &host, suffix)?;
                if let Some((log, database)) = host.file(suffix)?.zip(host.file("")?) {
                    pairing::mark(&log, &database)?;
                }
                if !is_taken {
                    continue;
                }
            }
            tracing::warn!(database = %file.host.display(), suffix = %aside, "two programs had their own log of an SQLite database; one was set aside");
        }
        Ok(())
    };
    let mut files = container.record.files.iter();
    files.try_for_each(|file| {
        move_out(file).map_err(Error::file("save the SQLite log of", &file.host))
    })
}

/// Where containers see a database.
fn locations(all: &[RetainedContainer], database: &Path) -> io::Result<Vec<Location>> {
    let mut found = Vec::new();
    for container in all {
        let files = container.record.files.iter();
        for file in files.filter(|file| file.host == database) {
            found.extend(file.inside(container)?);
        }
    }
    Ok(found)
}

/// Opens the `-wal`, `-journal` and `-shm` that a container has for a mounted file, each with its suffix.
///
/// `database` is the host's path, without symlinks. If none is returned, any log lies beside it.
pub fn logs_in_container(
    agent_dir: &Path,
    database: &Path,
) -> io::Result<Vec<(&'static str, File)>> {
    let all = Store::new(agent_dir).list().map_err(io::Error::other)?;
    let mut best = Vec::new();
    for location in locations(&all, database)? {
        let mut files = Vec::new();
        for suffix in [WAL, JOURNAL, INDEX] {
            files.extend(location.file(suffix)?.map(|file| (suffix, file)));
        }
        if location.is_in_use(WAL)? {
            return Ok(files);
        }
        // A container that has ended keeps its index, and perhaps an empty log.
        if !location.logs()?.is_empty() {
            best = files;
        }
    }
    Ok(best)
}
