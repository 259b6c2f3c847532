//! Takes a backup.

use std::collections::BTreeMap;
use std::fs::{self, File, OpenOptions};
use std::io::{self, BufWriter, Read as _, Write as _};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use k8s_openapi::jiff::Timestamp;
use sampan_cluster::backup::{self, Checksum, DATA, Error, MAX_ENTRY_BYTES, Manifest};
use sampan_installer::arguments::Arguments;
use sampan_installer::last_start::LastStart;
use sampan_store::Record;
use sampan_util::disk;
use serde::de::IgnoredAny;
use serde_json::Value;

use super::keys::{self, Damage, ENCRYPTION_KEYS};
use super::{Sources, StoreCopy};

/// Free space that a backup leaves to the datastore.
const RESERVE_BYTES: u64 = 32 << 20;
/// Below the data directory: the keys that the last backup found damaged, until one finds none.
pub(super) const DAMAGE_FILE: &str = "backup-damage";

/// One consistent state of a server, ready to be written.
pub struct Capture {
    pub manifest: Manifest,
    store: StoreCopy,
    files: BTreeMap<PathBuf, PathBuf>,
    keys: KeyFiles,
    /// What keeps a server from starting from it as it is.
    damage: Vec<Damage>,
    /// It has the text of a configuration file that has been cut off since.
    last_start: LastStart,
    /// Files that the owner edits, and that are empty or cut off.
    pub warnings: Vec<String>,
}

/// The keys, certificates and tokens by their names in the backup. They are read once, so that what is checked is what is written.
#[derive(Default, PartialEq, Eq)]
struct KeyFiles {
    read: BTreeMap<PathBuf, backup::File>,
    unreadable: Vec<Damage>,
}

impl KeyFiles {
    fn read(sources: &Sources) -> Self {
        let path_of = |name: PathBuf| {
            sources
                .data_dir
                .join(name.strip_prefix(DATA).unwrap_or(&name))
        };
        let mut files = Self::default();
        for path in keys::names()
            .map(path_of)
            .chain(sources.encryption_config.clone())
        {
            let name = sources.name_of(&path);
            let found = disk::is_file(&path).map_err(io::Error::from);
            match found.and_then(|is_file| is_file.then(|| load(&name, &path)).transpose()) {
                Ok(file) => files.read.extend(file.map(|file| (name, file))),
                Err(error) => files.unreadable.push(Damage::new(name, error)),
            }
        }
        // A restored service would lose the options that are cut off.
        if sources.is_installed()
            && let Err(error) = Arguments::read()
        {
            files
                .unreadable
                .push(Damage::new(keys::ARGUMENTS, error.into_cause()));
        }
        files
    }

    fn is_unreadable(&self, name: &Path) -> bool {
        self.unreadable.iter().any(|damage| damage.file == name)
    }

    fn damage(&self) -> Vec<Damage> {
        let contents = self
            .read
            .iter()
            .map(|(name, file)| (name.clone(), &file.content[..]));
        let mut damage = keys::find_damage(&contents.collect());
        damage.retain(|found| !self.is_unreadable(&found.file));
        damage.extend(self.unreadable.iter().cloned());
        damage.retain(|found| !found.is_derived());
        damage
    }
}

impl Capture {
    /// A damaged key does not fail it, as the objects are still worth having; see [`Capture::problem`].
    pub fn take(sources: &Sources) -> anyhow::Result<Self> {
        let server_dir = sources.data_dir.join("server");
        let database = super::database(&server_dir);
        anyhow::ensure!(
            sampan_data_dir::unless_foreign(disk::metadata(&database.directory))?.is_some(),
            "there is no datastore in {}: run this on a server, as root",
            server_dir.display()
        );

        // A key rotation must not come between the keys and the values that they encrypt.
        let (keys, store, encryption_config, keyring) = loop {
            let keys = KeyFiles::read(sources);
            let store = StoreCopy::open(&sources.data_dir).context("cannot read the datastore")?;
            let configuration = sources.encryption_config.as_deref();
            let configuration =
                configuration.filter(|path| keys.read.contains_key(&sources.name_of(path)));
            let keyring = crate::encryption::existing_keys(&server_dir, configuration);
            if keys == KeyFiles::read(sources) {
                break (keys, store, configuration, keyring);
            }
        };
        let mut damage = keys.damage();
        let decrypted = keyring.and_then(|keyring| {
            keys::decrypt_all(
                &store.snapshot,
                &keyring,
                encryption_config.is_some(),
                &server_dir,
            )
        });
        if let Err(error) = decrypted
            && !keys.is_unreadable(ENCRYPTION_KEYS.as_ref())
        {
            damage.push(Damage::new(ENCRYPTION_KEYS, sampan_util::chain(&*error)));
        }

        let manifest = Manifest {
            format: backup::FORMAT,
            version: env!("CARGO_PKG_VERSION").to_owned(),
            created: Timestamp::now().as_second(),
            server: sources.server.clone(),
            replicated: store.snapshot.is_replicated(),
            etcd: store.is_from_etcd(),
            members: super::member_addresses(&sources.data_dir.join("server")),
            data_dir: sources.data_dir.clone(),
            encryption_config: encryption_config.map(|path| sources.name_of(path)),
            damaged_files: damage.iter().map(|found| found.file.clone()).collect(),
            revision: store.snapshot.check()?,
            ..Manifest::default()
        };
        let mut capture = Self {
            manifest,
            store,
            files: sources
                .files_except(&|name| keys.read.contains_key(name) || keys.is_unreadable(name))?,
            keys,
            damage,
            last_start: LastStart::default(),
            warnings: Vec::new(),
        };
        capture.find_cut_files(&sources.data_dir)?;
        (capture.manifest.objects, capture.manifest.fingerprint) = capture.summarize()?;
        capture.record_damage();
        Ok(capture)
    }

    fn find_cut_files(&mut self, data_dir: &Path) -> io::Result<()> {
        match LastStart::read(data_dir) {
            Ok(last_start) => self.last_start = last_start,
            Err(error) => self.warnings.push(format!(
                "cannot tell whether a configuration file is cut off: {error}"
            )),
        }
        let manifests = Path::new(DATA).join("server/manifests");
        for (name, path) in &self.files {
            let is_manifest = name.starts_with(&manifests);
            if !is_manifest && !self.last_start.has(path) {
                continue;
            }
            let content = load(name, path)?.content;
            if self.last_start.text_before_cut(path, &content).is_some() {
                self.warnings.push(format!(
                    "{} is empty or cut off, so the backup has its text of the last start",
                    path.display()
                ));
            } else if is_manifest && is_cut_manifest(path, &content) {
                self.warnings.push(format!(
                    "{} is empty or cut off, and the backup has it as it is",
                    path.display()
                ));
            }
        }
        Ok(())
    }

    /// Why no server would start from this backup as it is, and the way out.
    pub fn problem(&self) -> Option<String> {
        (!self.damage.is_empty()).then(|| {
            format!(
                "files of the server in {} are damaged: {}. Do not restart this server; copy them from another server or from an earlier backup, \
                 and run `sampan backup`",
                self.manifest.data_dir.display(),
                Damage::list(&self.damage)
            )
        })
    }

    /// For the node's checks, through which the owner hears of it.
    fn record_damage(&self) {
        let path = self.manifest.data_dir.join(DAMAGE_FILE);
        let recorded = match self.problem() {
            Some(problem) => disk::write(&path, disk::PRIVATE, problem.as_bytes()),
            None => disk::remove(&path),
        };
        // A data disk that takes no writes has a check of its own.
        if let Err(error) = recorded {
            tracing::warn!(%error, "cannot record the state of the keys");
        }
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
        let others = self.files.iter().map(|(name, path)| {
            let mut file = load(name, path)?;
            if let Some(text) = self.last_start.text_before_cut(path, &file.content) {
                file.content = text.into();
            }
            Ok(file)
        });
        self.keys.read.values().cloned().map(Ok).chain(others)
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
        disk::sync_parent(&path)?;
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

/// Whether a file among the manifests is empty, or ends within a line and is no YAML.
fn is_cut_manifest(path: &Path, content: &[u8]) -> bool {
    let extension = path.extension().unwrap_or_default().to_ascii_lowercase();
    let is_invalid = |text| serde_saphyr::from_multiple::<IgnoredAny>(text).is_err();
    let is_broken = || !content.ends_with(b"\n") && str::from_utf8(content).is_ok_and(is_invalid);
    matches!(extension.to_str(), Some("yaml" | "yml" | "json"))
        && (content.is_empty() || is_broken())
}

/// What the last backup found wrong with the keys.
pub fn recorded_damage(data_dir: &Path) -> Option<String> {
    match sampan_data_dir::unless_foreign(disk::read_text(&data_dir.join(DAMAGE_FILE))) {
        Ok(problem) => problem.map(|problem| {
            format!(
                "the last backup is marked as damaged, because {}",
                problem.replace('\n', " ")
            )
        }),
        Err(error) => Some(error.to_string()),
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
