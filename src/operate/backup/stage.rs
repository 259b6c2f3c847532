//! Unpacks a backup into a directory of its own, and verifies that a server could start from it.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::Write as _;
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use k8s_openapi::jiff::Timestamp;
use sampan_cluster::backup::{self, DATA, Item, Manifest};
use sampan_data_dir::Scratch;
use sampan_store::Revision;
use sampan_store::sqlite::{Loader, Snapshot};
use sampan_util::disk;
use serde_json::Value;

use super::keys::{self, Damage};

/// More than a cluster writes. Each restore of one backup thus starts above the revisions of the one before.
const REVISIONS_PER_SECOND: Revision = 10_000;
const MAX_AGE_SECONDS: i64 = 100 * 366 * 86_400;

#[derive(Debug, Clone)]
pub struct Verified {
    pub manifest: Manifest,
    /// The revision at which the restored store starts.
    pub revision: Revision,
    /// Names in the backup.
    pub files: Vec<PathBuf>,
    pub decrypted: u64,
    /// Objects whose keys are not in the backup: a KMS plugin has them, or an EncryptionConfiguration that is missing.
    pub foreign: u64,
    /// The files that do not load, and without which the cluster still comes back.
    pub damage: Vec<Damage>,
}

/// Restores into a temporary directory below `parent`. Fails if a file is damaged that a server does not rebuild.
pub fn rehearse(file: &Path, passphrase: Option<&str>, parent: &Path) -> anyhow::Result<Verified> {
    let scratch = Scratch::create(parent, "sampan-verify")?;
    let verified = unpack(file, passphrase, &scratch.path, 0)?.verify()?;
    let lasting = Damage::list(verified.damage.iter().filter(|damage| !damage.is_derived()));
    anyhow::ensure!(lasting.is_empty(), "it has damaged files: {lasting}");
    Ok(verified)
}

/// The decrypted objects of a backup whose keys are wanted, each with its key in the store.
pub fn objects(
    file: &Path,
    passphrase: Option<&str>,
    parent: &Path,
    is_wanted: &dyn Fn(&str) -> bool,
) -> anyhow::Result<Vec<(String, Value)>> {
    let scratch = Scratch::create(parent, "sampan-objects")?;
    let unpacked = unpack(file, passphrase, &scratch.path, 0)?;
    unpacked_objects(&scratch.path, &unpacked.manifest, is_wanted)
}

pub(super) fn unpacked_objects(
    directory: &Path,
    manifest: &Manifest,
    is_wanted: &dyn Fn(&str) -> bool,
) -> anyhow::Result<Vec<(String, Value)>> {
    let server_dir = directory.join(DATA).join("server");
    let configuration = manifest
        .encryption_config
        .as_ref()
        .map(|name| directory.join(name));
    let keys = crate::encryption::existing_keys(&server_dir, configuration.as_deref())?;
    let mut objects = Vec::new();
    Snapshot::open(&super::database(&server_dir))?.scan(|record| {
        if is_wanted(&record.key) {
            let context = || format!("cannot read {}", record.key);
            let plain = keys
                .open(&record.key, &record.value)
                .with_context(context)?;
            objects.push((
                record.key.to_string(),
                serde_json::from_slice(&plain).with_context(context)?,
            ));
        }
        anyhow::Ok(())
    })?;
    Ok(objects)
}

/// `seen` is the highest revision that clients are known to have seen.
pub(super) fn unpack(
    file: &Path,
    passphrase: Option<&str>,
    directory: &Path,
    seen: Revision,
) -> anyhow::Result<Unpacked> {
    let server_dir = directory.join(DATA).join("server");
    sampan_pki::files::create_private_dir(&server_dir)?;
    let database = super::database(&server_dir);
    let (mut loader, mut files) = (Loader::create(&database)?, Vec::new());
    let manifest = backup::read(File::open(file)?, passphrase, |item| {
        match item {
            Item::Record(record) => loader.insert(record)?,
            Item::File(file) => {
                let path = directory.join(&file.name);
                write_new(&path, &file)
                    .map_err(|cause| std::io::Error::from(disk::Error::unwritable(&path, cause)))?;
                files.push(file.name);
            }
        }
        Ok(())
    })?;
    let age = Timestamp::now()
        .as_second()
        .saturating_sub(manifest.created);
    let since = age.clamp(0, MAX_AGE_SECONDS).cast_unsigned() * REVISIONS_PER_SECOND;
    // On etcd, revisions keep up with the clock.
    let seen = seen.max(if manifest.etcd {
        sampan_etcd::clock_revision()
    } else {
        0
    });
    let revision = loader.finish(seen.max(manifest.revision + since))?;
    Ok(Unpacked {
        directory: directory.to_owned(),
        manifest,
        revision,
        files,
    })
}

/// A backup whose checksums are right, and whose keys have not been loaded yet.
pub(super) struct Unpacked {
    directory: PathBuf,
    pub(super) manifest: Manifest,
    revision: Revision,
    files: Vec<PathBuf>,
}

impl Unpacked {
    /// The files that do not load, and those that the backup lacks because they were unreadable.
    pub(super) fn damage(&self) -> Result<Vec<Damage>, disk::Error> {
        let mut contents = BTreeMap::new();
        for name in keys::names() {
            contents
                .extend(disk::read(&self.directory.join(&name))?.map(|content| (name, content)));
        }
        let borrowed = contents
            .iter()
            .map(|(name, content)| (name.clone(), &content[..]));
        let mut damage = keys::find_damage(&borrowed.collect());

        for name in &self.manifest.damaged_files {
            let is_listed = damage.iter().any(|found| found.file == *name);
            if !is_listed && !disk::exists(&self.directory.join(name))? {
                damage.push(Damage::new(
                    name,
                    "it could not be read when the backup was taken",
                ));
            }
        }
        Ok(damage)
    }

    /// Loads every key, and decrypts every object. Removes the damaged files that a server issues again.
    pub(super) fn verify(mut self) -> anyhow::Result<Verified> {
        let damage = self.damage()?;
        let fatal = Damage::list(damage.iter().filter(|found| found.is_fatal()));
        anyhow::ensure!(
            fatal.is_empty(),
            "it has damaged files: {fatal}. To get its objects, restore an earlier backup and then this one, which takes those \
             files from there"
        );
        for derived in damage.iter().filter(|found| found.is_derived()) {
            disk::remove(&self.directory.join(&derived.file))?;
            self.files.retain(|name| *name != derived.file);
            if derived.file == Path::new(keys::KUBELET_CERTIFICATE) {
                let record = Path::new(DATA).join(sampan_data_dir::RESTORED_NODE_NAME);
                disk::write(
                    &self.directory.join(&record),
                    disk::PRIVATE,
                    self.manifest.server.as_bytes(),
                )?;
                self.files.push(record);
            }
        }

        let server_dir = self.directory.join(DATA).join("server");
        let configuration = self.manifest.encryption_config.as_ref();
        let configuration = configuration.map(|name| self.directory.join(name));
        let keyring = crate::encryption::existing_keys(&server_dir, configuration.as_deref())?;
        let snapshot = Snapshot::open(&super::database(&server_dir))?;
        snapshot.check()?;
        let encrypted =
            keys::decrypt_all(&snapshot, &keyring, configuration.is_some(), &server_dir)?;
        Ok(Verified {
            manifest: self.manifest,
            revision: self.revision,
            files: self.files,
            decrypted: encrypted.decrypted,
            foreign: encrypted.foreign,
            damage,
        })
    }
}

fn write_new(path: &Path, file: &backup::File) -> std::io::Result<()> {
    let mut directories = fs::DirBuilder::new();
    let parent = path.parent().unwrap_or(path);
    directories.recursive(true).mode(0o700).create(parent)?;
    let mut options = File::options();
    let options = options.write(true).create_new(true).mode(file.mode);
    options.open(path)?.write_all(&file.content)
}
