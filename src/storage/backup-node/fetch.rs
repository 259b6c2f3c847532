//! Restores a snapshot into a volume's directory. The directory appears atomically, and the one that it replaces is
//! kept.

mod file;
mod in_place;
pub(crate) mod space;
mod sqlite;
mod tidy;

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use k8s_openapi::jiff::Timestamp;
use rustix::fs::{Access, access};
use rustix::io::Errno;
use sampan_config::VOLUME_WORK_DIRECTORY as WORK_DIRECTORY;
use sampan_pki::files::{create_private_dir, write_atomic};
use sampan_util::disk;
use sampan_util::file_system::can_rename;
use sampan_volumes::REPLACED;
use sampan_volumes::local_storage::directory;
use sampan_volumes::local_storage::trash::{Trash, TrashedVolume};
use sampan_volumes_backup_core::DATA;
use sampan_volumes_backup_core::snapshot::Snapshot;
use sampan_volumes_backup_core::task::{Damage, Extent};
use sampan_volumes_backup_repository::control::{Control, Reserve};
use sampan_volumes_backup_repository::restic::{self, Call, Restic};

use crate::single_file::FileKey;
use crate::stage::copy::copy_verified;
use crate::stage::entry::{Entry, check_depth, unless_gone};
use crate::stage::file::Copier;
use crate::static_volume::excludes::Excludes;
use crate::static_volume::{Exchange, children, kept_directories};
use space::{Headroom, Situation};

/// Leaves room for a timestamp in a file name.
const MAX_NAME_CHARS: usize = 220;
/// A report has to fit into an annotation.
const MAX_REPORTED_FILES: usize = 30;

/// A volume's directory on this node, which need not exist.
pub struct Directory {
    volume: String,
    path: PathBuf,
    /// The last part of the path that the PersistentVolume has. It names the claim, which the target of a link may not.
    name: String,
    /// Set for a static volume, which is restored in place.
    excludes: Option<Excludes>,
    /// Set for a volume that is a single file.
    key: Option<FileKey>,
}

impl Directory {
    pub fn new(volume: &str, path: &Path) -> Self {
        let name = path.file_name().unwrap_or_default();
        let name = name.to_string_lossy().into_owned();
        // It may be a link to another disk.
        let path = path.canonicalize().unwrap_or_else(|_| path.to_owned());
        Self {
            volume: volume.to_owned(),
            path,
            name,
            excludes: None,
            key: None,
        }
    }

    fn exists(&self) -> Result<bool, disk::Error> {
        Ok(disk::entry(&self.path)?.is_some())
    }

    fn work(&self, purpose: &str) -> PathBuf {
        let work = match self.excludes {
            Some(_) => self.path.join(WORK_DIRECTORY),
            None => self.path.with_file_name(WORK_DIRECTORY),
        };
        work.join(format!("{purpose}-{}", self.volume))
    }

    pub fn fetch(
        &self,
        restic: &Restic,
        snapshot: &Snapshot,
        extent: &Extent,
    ) -> anyhow::Result<Option<Damage>> {
        if let (Some(excludes), Some(path)) = (&self.excludes, &extent.path) {
            anyhow::ensure!(
                !excludes.covers(Path::new(path)),
                "{path} is excluded from this volume's backups; restore it with --to-claim"
            );
        }
        let incoming = self.work("incoming");
        let complete = incoming.join(checked(&snapshot.id)?);
        unless_gone(fs::remove_dir_all(&incoming))?;
        let partial = incoming.join("partial");
        create_private_dir(&partial)?;
        if extent.path.is_none() {
            self.check_renames(Path::new(""))?;
        }
        let headroom = Situation::observe(self, &partial, restic, snapshot).headroom();
        let downloaded = download(restic, snapshot, extent, &partial, headroom);
        let damaged = downloaded.inspect_err(|_| drop(fs::remove_dir_all(&incoming)))?;
        if let Some(key) = &self.key {
            key.decrypt(&partial)
                .inspect_err(|_| drop(fs::remove_dir_all(&incoming)))?;
        }
        fs::rename(partial, complete)?;
        File::open(incoming)?.sync_all()?;
        if let Some(path) = &extent.path
            && self.exists()?
        {
            // While this can still fail without leaving the Pods stopped.
            self.check_renames(&self.part_to_replace(path)?)
                .inspect_err(|_| drop(self.discard_download()))?;
        }
        if damaged.is_empty() {
            return Ok(None);
        }

        let outside = self.excludes.as_ref().and_then(|_| self.replaced_outside());
        let list = outside.map_or(self.work("missing"), |replaced| {
            replaced.with_file_name(format!("missing-{}", self.volume))
        });
        write_atomic(&list, (damaged.join("\n") + "\n").as_bytes(), 0o600)?;
        Ok(Some(Damage {
            count: damaged.len(),
            files: damaged.into_iter().take(MAX_REPORTED_FILES).collect(),
            list,
        }))
    }

    /// Fails if the exchange of `part` would stop halfway, at a directory that no rename leaves.
    fn check_renames(&self, part: &Path) -> anyhow::Result<()> {
        if self.is_file() {
            return Ok(());
        }
        let mut directories = Vec::from_iter(part.parent().map(|parent| self.path.join(parent)));
        let mut moved = vec![part.to_owned()];
        if let Some(excludes) = &self.excludes {
            for kept in kept_directories(&self.path, part, excludes)? {
                moved.extend(
                    children(&self.path, &kept)?
                        .into_iter()
                        .filter(|child| !excludes.covers(child)),
                );
                directories.push(self.path.join(kept));
            }
        }
        for path in moved.iter().map(|part| self.path.join(part)) {
            anyhow::ensure!(
                !disk::entry(&path)?.is_some_and(|entry| entry.is_dir())
                    || access(&path, Access::WRITE_OK) != Err(Errno::ROFS),
                "{} is read-only, as a btrfs snapshot can be, so it cannot be set aside; restore with --to-claim",
                path.display()
            );
        }
        for directory in directories {
            anyhow::ensure!(
                can_rename(&directory, &self.work("incoming"))?,
                "{} is a btrfs subvolume or a mount point, so its files cannot be set aside; restore with --to-claim",
                directory.display()
            );
        }
        Ok(())
    }

    pub(super) fn discard_download(&self) -> io::Result<()> {
        unless_gone(fs::remove_dir_all(self.work("incoming"))).map(drop)
    }

    /// `path`, or the first of its parents that the volume lacks. A link that a Pod has planted is not followed.
    fn part_to_replace(&self, path: &str) -> anyhow::Result<PathBuf> {
        let mut part = PathBuf::new();
        anyhow::ensure!(
            self.exists()?,
            "the volume's directory is missing; restore all of it"
        );
        for name in relative_path(path)?.split('/') {
            match unless_gone(self.path.join(&part).symlink_metadata())? {
                Some(parent) => anyhow::ensure!(
                    parent.is_dir(),
                    "{} is no longer a directory; restore that path instead",
                    part.display()
                ),
                None => break,
            }
            part.push(name);
        }
        Ok(part)
    }

    /// Replaces one file or directory, while no Pod runs. Returns where the earlier one is.
    pub(super) fn install_path(
        &self,
        snapshot_id: &str,
        path: &str,
    ) -> anyhow::Result<Option<PathBuf>> {
        let part = self.part_to_replace(path)?;
        let fetched = self.fetched(snapshot_id)?;
        let parts = sqlite::with_logs(&part, &fetched.join(DATA), &self.path)?;
        if let Some(excludes) = &self.excludes {
            return self.exchange(snapshot_id, &parts, excludes);
        }

        create_private_dir(&self.path.with_file_name(REPLACED))?;
        let exchange = Exchange {
            root: &self.path,
            fetched,
            aside: self.aside(),
            excludes: &Excludes::default(),
        };
        Ok(exchange.run(&parts)?.map(|aside| aside.join(part)))
    }

    /// A directory that exists, as on a file system that nodes share, is kept.
    pub(super) fn install_empty(&self, node: &str) -> anyhow::Result<()> {
        // The project's record may have an earlier version of a file.
        if self.is_file() {
            return Ok(());
        }
        if self.excludes.is_none() {
            write_atomic(&self.work("owner"), node.as_bytes(), 0o600)?;
        }
        if !self.exists()? {
            directory::create(&self.path)?;
        }
        Ok(())
    }

    /// Returns where the earlier content is.
    pub(super) fn install_trashed(
        &self,
        trash: &Trash,
        entry: &TrashedVolume,
        is_dry_run: bool,
    ) -> anyhow::Result<Option<PathBuf>> {
        let mut replaced = None;
        let restored = match is_dry_run {
            true => entry.needs_rename(&self.path).map(drop),
            false => trash.restore(&entry.volume, &self.path, || {
                replaced = self.move_aside().map_err(io::Error::other)?;
                Ok(())
            }),
        };
        restored.with_context(|| format!("cannot restore {}", entry.path().display()))?;
        Ok(replaced)
    }

    fn fetched(&self, snapshot_id: &str) -> anyhow::Result<PathBuf> {
        let fetched = self.work("incoming").join(checked(snapshot_id)?);
        anyhow::ensure!(
            disk::is_dir(&fetched)?,
            "the downloaded snapshot is gone; run the command again"
        );
        Ok(fetched)
    }

    /// Returns where the earlier content is.
    pub fn install(&self, snapshot_id: &str, node: &str) -> anyhow::Result<Option<PathBuf>> {
        if self.is_file() {
            return self.install_file(snapshot_id);
        }
        if let Some(excludes) = &self.excludes {
            return self.exchange(snapshot_id, &[PathBuf::new()], excludes);
        }
        let fetched = self.fetched(snapshot_id)?;
        if !disk::exists(&fetched.join(DATA))? {
            // A crash came between the rename and its report.
            return Ok(None);
        }
        write_atomic(&self.work("owner"), node.as_bytes(), 0o600)?;
        let replaced = self.move_aside()?;
        fs::rename(fetched.join(DATA), &self.path)?;
        File::open(self.path.with_file_name(""))?.sync_all()?;
        Ok(replaced)
    }

    /// Fills the directory with a verified copy of another. Returns where the earlier content is.
    pub fn copy_from(
        &self,
        source: &Path,
        node: &str,
        reserve: &Reserve,
        control: &Control,
    ) -> anyhow::Result<Option<PathBuf>> {
        const ID: &str = "0";
        self.fetch_copy(source, ID, reserve, control)?;
        self.install(ID, node)
    }

    /// Like [`Self::fetch`], from a directory of this node.
    pub(super) fn fetch_copy(
        &self,
        source: &Path,
        id: &str,
        reserve: &Reserve,
        control: &Control,
    ) -> anyhow::Result<()> {
        sampan_util::fstab::check_volume(source)?;
        sampan_util::fstab::check_volume(&self.path)?;
        let incoming = self.work("incoming");
        unless_gone(fs::remove_dir_all(&incoming))?;
        create_private_dir(&incoming.join(checked(id)?))?;

        self.check_renames(Path::new(""))?;
        copy_verified(source, &incoming.join(id).join(DATA), reserve, control)
            .inspect_err(|_| drop(fs::remove_dir_all(&incoming)))?;
        Ok(())
    }

    /// Like [`Self::fetch`], for a volume without files. Returns the empty directory, which the caller may fill.
    pub(super) fn fetch_empty(&self, id: &str) -> anyhow::Result<PathBuf> {
        sampan_util::fstab::check_volume(&self.path)?;
        let incoming = self.work("incoming");
        unless_gone(fs::remove_dir_all(&incoming))?;
        create_private_dir(&incoming.join(checked(id)?))?;

        self.check_renames(Path::new(""))?;
        let data = incoming.join(id).join(DATA);
        directory::create(&data)?;
        Ok(data)
    }

    /// Lets a download be installed under another ID.
    pub(super) fn rename_fetched(&self, snapshot_id: &str, id: &str) -> anyhow::Result<()> {
        let renamed = self.work("incoming").join(checked(id)?);
        fs::rename(self.fetched(snapshot_id)?, &renamed)?;
        Ok(disk::sync_parent(&renamed)?)
    }

    /// The volume is now on `owner`. Nodes may share a file system, and then this directory is that node's.
    pub fn retire(&self, owner: &str) -> anyhow::Result<Option<PathBuf>> {
        if disk::read_text(&self.work("owner"))?.as_deref() == Some(owner) {
            return Ok(None);
        }
        self.move_aside()
    }

    /// A new name in `replaced`.
    fn aside(&self) -> PathBuf {
        let name = &self.name;
        let time = sampan_data_dir::replaced::timestamp(Timestamp::now());
        self.path.with_file_name(REPLACED).join(format!(
            "{name:.MAX_NAME_CHARS$}-{time}-{:04x}",
            rand::random::<u16>()
        ))
    }

    pub fn move_aside(&self) -> anyhow::Result<Option<PathBuf>> {
        if !self.exists()? {
            return Ok(None);
        }
        let directory = self.path.with_file_name(REPLACED);
        create_private_dir(&directory)?;
        let aside = self.aside();
        fs::rename(&self.path, &aside)
            .with_context(|| format!("cannot move {} aside", self.path.display()))?;
        File::open(directory)?.sync_all()?;
        Ok(Some(aside))
    }
}

/// Whether a container has the directory or a part of it mounted. It would go on writing to one that is moved aside.
pub fn is_mounted_anywhere(directory: &Path) -> anyhow::Result<bool> {
    // A mount's root is relative to its file system, so only the last name can be compared.
    let real = directory.canonicalize()?;
    let name = format!(
        "/{}",
        real.file_name().unwrap_or_default().to_string_lossy()
    );
    let is_plain = name
        .bytes()
        .all(|byte| byte.is_ascii_graphic() && byte != b'\\');

    let processes = disk::list(Path::new("/proc"))?.unwrap_or_default();
    // Most other entries have no such file, and a process may end at any time.
    let mut tables = processes
        .iter()
        .filter_map(|process| disk::read(&process.join("mountinfo")).ok()?);
    Ok(!is_plain || tables.any(|table| String::from_utf8_lossy(&table).contains(&name)))
}

/// An ID becomes an argument and a file name.
pub(super) fn checked(id: &str) -> anyhow::Result<&str> {
    anyhow::ensure!(
        !id.is_empty() && id.bytes().all(|byte| byte.is_ascii_hexdigit()),
        "invalid snapshot ID"
    );
    Ok(id)
}

/// Normalizes a path inside a volume.
pub fn relative_path(text: &str) -> anyhow::Result<String> {
    let names = Vec::from_iter(text.split('/').filter(|name| !["", "."].contains(name)));
    anyhow::ensure!(
        !names.is_empty() && !names.contains(&".."),
        "expected a file or directory inside the volume, such as albums/2026"
    );
    Ok(names.join("/"))
}

/// restic takes a pattern.
pub(crate) fn include_argument(path: &str) -> String {
    let escaped = path.chars().flat_map(|letter| {
        "\\*?[]"
            .contains(letter)
            .then_some('\\')
            .into_iter()
            .chain([letter])
    });
    format!("--include=/{DATA}/{}", String::from_iter(escaped))
}

/// Returns the files that are missing or damaged.
fn download(
    restic: &Restic,
    snapshot: &Snapshot,
    extent: &Extent,
    directory: &Path,
    headroom: Headroom,
) -> anyhow::Result<Vec<String>> {
    let mut restic = restic.clone();
    // The disk is past the reserve already, and that must not withhold a single file.
    let is_urgent = extent.path.is_some() && restic.reserve.check(directory, 0).is_err();
    if is_urgent || headroom != Headroom::Reserve {
        restic.reserve = Reserve::none();
    }

    let has_holes = snapshot.has_holes;
    let is_native = has_holes && restic.restores_sparse_files()?;
    let needed = if extent.path.is_some() {
        // Unknown; the disk is watched during the download.
        0
    } else if is_native {
        snapshot.allocated_bytes
    } else {
        snapshot.bytes.max(snapshot.allocated_bytes)
    };
    let fills_disk = headroom == Headroom::None && restic.reserve.check(directory, needed).is_err();
    if fills_disk {
        space::check_fits(directory, needed)?;
        restic.has_cache = false;
    } else {
        restic.reserve.check(directory, needed)?;
    }
    restic
        .control
        .begin_transfer("downloading", &snapshot.host, needed);

    let wanted = extent
        .path
        .iter()
        .flat_map(|path| sqlite::possible_files(path));
    let includes = Vec::from_iter(wanted.map(|path| include_argument(&path)));
    let mut arguments = vec![
        "restore",
        "--no-lock",
        "--quiet",
        "--target=.",
        &snapshot.id,
    ];
    arguments.extend(is_native.then_some("--sparse"));
    arguments.extend(includes.iter().map(String::as_str));
    let restored = restic.call(&Call {
        arguments: &arguments,
        directory: Some(directory),
        writes_to: (headroom != Headroom::None).then_some(directory),
        is_long: true,
        ..Call::default()
    });
    let damaged = match restored {
        Err(restic::Error::Damaged { files, .. }) if extent.allows_damage => files
            .iter()
            .map(|file| file.replacen(&format!("/{DATA}/"), "", 1))
            .collect(),
        restored => restored.map(|_| Vec::new())?,
    };

    if let Some(path) = &extent.path {
        let mut entry = Entry::open(directory)?;
        for name in [DATA].into_iter().chain(relative_path(path)?.split('/')) {
            let child = if entry.metadata.is_dir() {
                entry.child(name.as_ref())?
            } else {
                None
            };
            entry = child.with_context(|| {
                format!(
                    "snapshot {} has no readable {path}. If that was deleted earlier, choose an older snapshot with --at or --snapshot. \
                     Paths are relative to the volume",
                    snapshot.short_id()
                )
            })?;
        }
    }
    let data = Entry::open(&directory.join(DATA))
        .ok()
        .filter(|data| data.metadata.is_dir());
    let data = data.context("the snapshot holds no volume")?;
    if has_holes && !is_native {
        match dig_holes(&data, &mut Copier::default(), 0) {
            Err(error) if error.kind() == io::ErrorKind::Unsupported => {}
            dug => dug?,
        }
    }
    rustix::fs::syncfs(File::open(directory)?)?;
    Ok(damaged)
}

fn dig_holes(entry: &Entry, copier: &mut Copier, depth: usize) -> io::Result<()> {
    if entry.metadata.is_file() {
        return copier.dig_holes(&File::options().read(true).write(true).open(entry.path())?);
    }
    check_depth(depth)?;
    for (name, _) in entry
        .children()?
        .iter()
        .filter(|(_, child)| child.is_dir() || child.is_file())
    {
        entry
            .child(name)?
            .map(|child| dig_holes(&child, copier, depth + 1))
            .transpose()?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use rustix::mount::MountFlags;

    use super::*;
    use sampan_data_dir::Scratch;

    #[test]
    fn a_path_stays_inside_its_volume() {
        let scratch = Scratch::create(&std::env::temp_dir(), "sampan-path").unwrap();
        fs::create_dir(scratch.path.join("a")).unwrap();
        std::os::unix::fs::symlink("a", scratch.path.join("link")).unwrap();
        let directory = Directory::new("pvc-1", &scratch.path);
        for (path, expected) in [
            ("/a//b/", Some("a/b")),
            ("./a/b/c/d", Some("a/b")),
            ("link", Some("link")),
            ("link/b", None),
            ("a/../..", None),
            ("/", None),
        ] {
            assert_eq!(
                directory.part_to_replace(path).ok(),
                expected.map(PathBuf::from),
                "{path}"
            );
        }
    }

    #[test]
    fn an_sqlite_database_gets_the_log_of_its_snapshot_and_no_other() {
        let scratch = Scratch::create(&std::env::temp_dir(), "sampan-sqlite").unwrap();
        let path = scratch.path.join("pvc-1_a_b");
        let directory = Directory::new("pvc-1", &path);
        let fetched = directory.work("incoming").join("ab").join(DATA);
        let live = ["db", "db-wal", "db-shm", "db-journal", "other"];
        for (directory, names, text) in [(&path, &live[..], "old"), (&fetched, &live[..2], "new")] {
            fs::create_dir_all(directory).unwrap();
            for name in names {
                fs::write(directory.join(name), format!("SQLite format 3\0{text}")).unwrap();
            }
        }
        let contents = |directory: &Path| {
            let read = |name| fs::read_to_string(directory.join(name)).unwrap_or_default();
            live.map(|name| read(name).rsplit('\0').next().unwrap().to_owned())
        };

        let aside = directory.install_path("ab", "db").unwrap().unwrap();
        assert_eq!(directory.install_path("ab", "db").unwrap(), None);
        assert_eq!(contents(&path), ["new", "new", "", "", "old"]);
        assert_eq!(
            contents(aside.parent().unwrap()),
            ["old", "old", "old", "old", ""]
        );
    }

    #[test]
    fn installing_twice_or_retiring_a_shared_directory_loses_nothing() {
        let scratch = Scratch::create(&std::env::temp_dir(), "sampan-install").unwrap();
        let path = scratch.path.join("pvc-1_a_b");
        let directory = Directory::new("pvc-1", &path);
        let fetched = directory.work("incoming").join("ab").join(DATA);
        for (directory, text) in [(&path, "old"), (&fetched, "new")] {
            fs::create_dir_all(directory).unwrap();
            fs::write(directory.join("file"), text).unwrap();
        }
        let read = |directory: &Path| fs::read_to_string(directory.join("file")).unwrap();
        assert!(directory.install("cd", "b").is_err() && directory.install("../ab", "b").is_err());
        assert_eq!(read(&directory.install("ab", "b").unwrap().unwrap()), "old");
        assert_eq!(directory.install("ab", "b").unwrap(), None);
        assert_eq!(directory.retire("b").unwrap(), None);
        assert_eq!(read(&path), "new");
        assert_eq!(read(&directory.retire("c").unwrap().unwrap()), "new");
        assert!(!path.exists());
    }

    #[test]
    #[ignore = "needs root"]
    fn a_restore_that_no_rename_can_finish_is_refused() {
        let root = std::env::temp_dir().join(format!("sampan-renames-{}", std::process::id()));
        let volume = Directory::new("pv", &root.join("data"));
        let inner = volume.path.join("inner");
        for path in [&inner, &volume.work("incoming")] {
            fs::create_dir_all(path).unwrap();
        }
        rustix::mount::mount_bind(&inner, &inner).unwrap();
        let [beside, inside] =
            ["file", "inner/file"].map(|part| volume.check_renames(part.as_ref()));
        rustix::mount::mount_remount(&inner, MountFlags::BIND | MountFlags::RDONLY, "").unwrap();
        let read_only = volume.check_renames("inner".as_ref());
        rustix::mount::unmount(&inner, rustix::mount::UnmountFlags::DETACH).unwrap();
        fs::remove_dir_all(root).unwrap();
        beside.unwrap();
        assert!(
            read_only
                .unwrap_err()
                .to_string()
                .contains("inner is read-only")
        );
        assert!(
            inside
                .unwrap_err()
                .to_string()
                .contains("inner is a btrfs subvolume or a mount point")
        );
    }
}
