//! Unpacks a backup into a directory of its own, and verifies that a server could start from it.

use std::fs::{self, File};
use std::io::Write as _;
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use k8s_openapi::jiff::Timestamp;
use sampan_cluster::backup::{self, DATA, Item, Manifest};
use sampan_store::Revision;
use sampan_store::sqlite::{Loader, Snapshot};
use serde_json::Value;

/// Without one of these a server would generate a new one, and lose its nodes or Secrets.
const REQUIRED: &[&str] = &[
    "tls/server-ca.crt",
    "tls/server-ca.key",
    "tls/client-ca.crt",
    "tls/client-ca.key",
    "tls/service.key",
    "token",
];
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
}

/// A new private directory that is removed with this value, unless it is retained.
pub struct Scratch {
    pub path: PathBuf,
    pub(super) is_retained: bool,
}

impl Scratch {
    pub fn create(parent: &Path, prefix: &str) -> anyhow::Result<Self> {
        let time = super::timestamp(Timestamp::now());
        let path = parent.join(format!("{prefix}-{time}-{:04x}", rand::random::<u16>()));
        let created = fs::DirBuilder::new().mode(0o700).create(&path);
        created.with_context(|| format!("cannot create {}", path.display()))?;
        Ok(Self {
            path,
            is_retained: false,
        })
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        if !self.is_retained {
            drop(fs::remove_dir_all(&self.path));
        }
    }
}

/// Restores into a temporary directory below `parent`.
pub fn rehearse(file: &Path, passphrase: Option<&str>, parent: &Path) -> anyhow::Result<Verified> {
    let scratch = Scratch::create(parent, "sampan-verify")?;
    unpack(file, passphrase, &scratch.path, 0)
}

/// The decrypted objects of a backup whose keys are wanted, each with its key in the store.
pub fn objects(
    file: &Path,
    passphrase: Option<&str>,
    parent: &Path,
    is_wanted: &dyn Fn(&str) -> bool,
) -> anyhow::Result<Vec<(String, Value)>> {
    let scratch = Scratch::create(parent, "sampan-objects")?;
    let verified = unpack(file, passphrase, &scratch.path, 0)?;
    unpacked_objects(&scratch.path, &verified.manifest, is_wanted)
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
) -> anyhow::Result<Verified> {
    let server_dir = directory.join(DATA).join("server");
    sampan_pki::files::create_private_dir(&server_dir)?;
    let database = super::database(&server_dir);
    let (mut loader, mut files) = (Loader::create(&database)?, Vec::new());
    let manifest = backup::read(File::open(file)?, passphrase, |item| {
        match item {
            Item::Record(record) => loader.insert(record)?,
            Item::File(file) => {
                write_new(&directory.join(&file.name), &file)?;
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
    if let Some(missing) = REQUIRED.iter().find(|name| !server_dir.join(name).exists()) {
        anyhow::bail!("it lacks server/{missing}");
    }

    let configuration = manifest.encryption_config.as_ref();
    let configuration = configuration.map(|name| directory.join(name));
    let keys = crate::encryption::existing_keys(&server_dir, configuration.as_deref())?;
    let bears_loss = server_dir.join("cred/start-without-lost-objects").exists();
    let snapshot = Snapshot::open(&database)?;
    snapshot.check()?;
    let (mut decrypted, mut foreign) = (0, 0);
    snapshot.scan(|record| {
        let value = &record.value;
        let is_foreign = value.starts_with(b"k8s:enc:kms:")
            || (value.starts_with(b"k8s:enc:") && manifest.encryption_config.is_none());
        if is_foreign {
            foreign += 1;
        } else if !value.starts_with(b"{") {
            match keys.open(&record.key, value) {
                Ok(_) => decrypted += 1,
                Err(_) if bears_loss => foreign += 1,
                Err(error) => anyhow::bail!("cannot decrypt {}: {error}", record.key),
            }
        }
        Ok(())
    })?;
    Ok(Verified {
        manifest,
        revision,
        files,
        decrypted,
        foreign,
    })
}

fn write_new(path: &Path, file: &backup::File) -> std::io::Result<()> {
    let mut directories = fs::DirBuilder::new();
    let parent = path.parent().unwrap_or(path);
    directories.recursive(true).mode(0o700).create(parent)?;
    let mut options = File::options();
    let options = options.write(true).create_new(true).mode(file.mode);
    options.open(path)?.write_all(&file.content)
}
