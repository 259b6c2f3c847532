//! Takes a backup.

use std::collections::BTreeMap;
use std::fs::{self, File, OpenOptions};
use std::io::{self, BufWriter, Read as _, Write as _};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use k8s_openapi::jiff::Timestamp;
use sampan_cluster::backup::{self, Checksum, Error, MAX_ENTRY_BYTES, Manifest};
use sampan_store::Record;
use serde_json::Value;

use super::{Sources, StoreCopy};

/// Free space that a backup leaves to the datastore.
const RESERVE_BYTES: u64 = 32 << 20;

/// One consistent state of a server, ready to be written.
pub struct Capture {
    pub manifest: Manifest,
    store: StoreCopy,
    files: BTreeMap<PathBuf, PathBuf>,
    /// As they were when the snapshot was taken.
    keys: BTreeMap<PathBuf, backup::File>,
}

impl Capture {
    pub fn take(sources: &Sources) -> anyhow::Result<Self> {
        let server_dir = sources.data_dir.join("server");
        let database = super::database(&server_dir);
        anyhow::ensure!(
            database.directory.is_dir(),
            "there is no datastore in {}: run this on a server, as root",
            server_dir.display()
        );
        let read_keys = || -> anyhow::Result<BTreeMap<PathBuf, backup::File>> {
            let own = server_dir.join("cred/encryption-keys");
            let paths = [&own].into_iter().chain(&sources.encryption_config);
            let read = |path: &PathBuf| Ok((path.clone(), load(&sources.name_of(path), path)?));
            paths.filter(|path| path.is_file()).map(read).collect()
        };
        // A key rotation must not come between the keys and the values that they encrypt.
        let (keys, store) = loop {
            let keys = read_keys()?;
            let store = StoreCopy::open(&sources.data_dir).context("cannot read the datastore")?;
            if keys == read_keys()? {
                break (keys, store);
            }
        };
        let encryption_config = sources.encryption_config.as_ref();
        let manifest = Manifest {
            format: backup::FORMAT,
            version: env!("CARGO_PKG_VERSION").to_owned(),
            created: Timestamp::now().as_second(),
            server: sources.server.clone(),
            replicated: store.snapshot.is_replicated(),
            etcd: store.is_from_etcd(),
            members: super::member_addresses(&sources.data_dir.join("server")),
            data_dir: sources.data_dir.clone(),
            encryption_config: encryption_config
                .and_then(|path| Some(keys.get(path)?.name.clone())),
            revision: store.snapshot.check()?,
            ..Manifest::default()
        };
        let mut capture = Self {
            manifest,
            store,
            files: sources.files()?,
            keys,
        };
        (capture.manifest.objects, capture.manifest.fingerprint) = capture.summarize()?;
        Ok(capture)
    }

    /// Why it lacks some of what a stopped member has in its Raft log.
    pub fn omission(&self) -> Option<&str> {
        self.store.omission.as_deref()
    }

    fn summarize(&self) -> Result<(u64, String), Error> {
        let (mut objects, mut fingerprint) = (0, Checksum::default());
        for file in self.files() {
            let file = file?;
            fingerprint.add(&file.name, file.mode, &file.content);
        }
        // Nodes move in the revision order with every heartbeat.
        let mut nodes = BTreeMap::new();
        self.store.snapshot.scan(|record| {
            objects += 1;
            match durable_content(&record) {
                DurableContent::Nothing => {}
                DurableContent::Node(content) => drop(nodes.insert(record.key, content)),
                DurableContent::All => {
                    fingerprint.add(Path::new(&*record.key), 0, &record.revision.to_be_bytes());
                }
            }
            Ok::<_, Error>(())
        })?;
        for (key, content) in nodes {
            fingerprint.add(Path::new(&*key), 0, content.as_bytes());
        }
        Ok((objects, fingerprint.hex()))
    }

    fn files(&self) -> impl Iterator<Item = io::Result<backup::File>> {
        let files = self.files.iter();
        files.map(|(name, path)| match self.keys.get(path) {
            Some(keys) => Ok(keys.clone()),
            None => load(name, path),
        })
    }

    /// The file appears whole or not at all, with mode 0600. Returns its size.
    pub fn write(&self, path: &Path, passphrase: Option<&str>) -> anyhow::Result<u64> {
        sampan_pki::files::check_regular_file(path)?;
        let path = std::path::absolute(path)?;
        let directory = path.parent().unwrap_or(&path);
        sampan_pki::files::create_private_dir(directory)?;
        // One name for each server, so that what a crash leaves is overwritten.
        let temporary = directory.join(format!(".backup-{}.partial", self.manifest.server));
        let written = self.write_through(&temporary, &path, passphrase);
        let size = written.with_context(|| format!("cannot write {}", path.display()))?;
        File::open(directory)?.sync_all()?;
        Ok(size)
    }

    fn write_through(
        &self,
        temporary: &Path,
        path: &Path,
        passphrase: Option<&str>,
    ) -> Result<u64, Error> {
        let file = create_locked(temporary)?;
        let write = || {
            let mut output = BufWriter::with_capacity(256 << 10, ReserveWriter(&file));
            backup::write(&mut output, passphrase, &self.manifest, |writer| {
                self.files().try_for_each(|file| writer.file(&file?))?;
                self.store.snapshot.scan(|record| writer.record(&record))
            })?;
            output.flush()?;
            file.sync_all()?;
            fs::rename(temporary, path)?;
            Ok(file.metadata()?.len())
        };
        write().inspect_err(|_| drop(fs::remove_file(temporary)))
    }
}

/// Creates the file anew, after any other backup that is writing it has finished.
fn create_locked(path: &Path) -> io::Result<File> {
    loop {
        let mut options = OpenOptions::new();
        match options.write(true).create_new(true).mode(0o600).open(path) {
            Ok(file) => {
                file.lock()?;
                // Another backup may have taken it for a leftover before it was locked.
                if file.metadata()?.nlink() > 0 {
                    return Ok(file);
                }
            }
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => remove_leftover(path)?,
            Err(error) => return Err(error),
        }
    }
}

fn remove_leftover(path: &Path) -> io::Result<()> {
    let remove = || {
        if !fs::symlink_metadata(path)?.is_file() {
            return fs::remove_file(path);
        }
        let other = File::open(path)?;
        other.lock()?;
        match fs::symlink_metadata(path)?.ino() == other.metadata()?.ino() {
            true => fs::remove_file(path),
            false => Ok(()),
        }
    };
    match remove() {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result,
    }
}

/// Fails before the disk is full, which would stop the cluster's writes.
struct ReserveWriter<'a>(&'a File);

impl io::Write for ReserveWriter<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let disk = rustix::fs::fstatvfs(self.0)?;
        // Some network file systems report no sizes.
        if disk.f_blocks > 0 && disk.f_bavail * disk.f_frsize < RESERVE_BYTES {
            let text = format!("less than {} MiB are free on its disk", RESERVE_BYTES >> 20);
            return Err(io::Error::new(io::ErrorKind::StorageFull, text));
        }
        self.0.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn load(name: &Path, path: &Path) -> io::Result<backup::File> {
    let read = || {
        let file = File::open(path)?;
        let (mode, mut content) = (file.metadata()?.mode() & 0o777, Vec::new());
        // One byte more, which the writer refuses.
        file.take(MAX_ENTRY_BYTES + 1).read_to_end(&mut content)?;
        Ok(backup::File {
            name: name.to_owned(),
            mode,
            content,
        })
    };
    let named = |error: io::Error| io::Error::other(format!("{}: {error}", path.display()));
    read().map_err(named)
}

/// The part of an object that is worth a new backup. The rest changes in an idle cluster too.
#[derive(Debug, PartialEq, Eq)]
enum DurableContent {
    Nothing,
    Node(String),
    All,
}

fn durable_content(record: &Record) -> DurableContent {
    let is = |resource: &str| record.key.starts_with(resource);
    if is("/registry/core/events/") || is("/registry/coordination.k8s.io/leases/") {
        return DurableContent::Nothing;
    }
    match is("/registry/core/nodes/").then(|| serde_json::from_slice::<Value>(&record.value)) {
        Some(Ok(node)) => {
            let metadata = &node["metadata"];
            let (labels, annotations) = (&metadata["labels"], &metadata["annotations"]);
            DurableContent::Node(format!("{labels}{annotations}{}", node["spec"]))
        }
        _ => DurableContent::All,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn heartbeats_and_events_are_not_worth_a_backup() {
        let content = |key: &str, value: &'static str| {
            durable_content(&Record {
                key: format!("/registry/{key}").into(),
                value: value.into(),
                created: 1,
                revision: 1,
            })
        };
        let node = |value| content("core/nodes/a", value);
        assert_eq!(node(r#"{"status":1}"#), node(r#"{"status":2}"#));
        assert_ne!(node("{}"), node(r#"{"metadata":{"labels":{"a":"b"}}}"#));
        assert_ne!(node("{}"), node(r#"{"spec":{"unschedulable":true}}"#));
        assert_eq!(content("core/events/a/b", "{}"), DurableContent::Nothing);
        assert_eq!(content("core/secrets/a/b", "x"), DurableContent::All);
    }
}
