//! Replaces a server's state with a backup, and keeps the old state.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use rustix::fs::{CWD, RenameFlags, renameat_with};
use rustix::io::Errno;
use sampan_cluster::backup::{self, CONFIG, DATA, Manifest};
use sampan_data_dir::Scratch;
use sampan_installer::arguments::{ARGUMENTS_COPY, ARGUMENTS_FILE};
use sampan_installer::last_start::LastStart;
use sampan_pki::PrivateKey;
use sampan_pki::files::{check_regular_file, create_private_dir, write_atomic};
use sampan_store::sqlite::Snapshot;
use sampan_util::disk;

use super::credentials::{self, NODES, RestoredRevocations};
use super::keys;
use super::stage::{self, Unpacked, Verified};
use crate::trial::TrialRecord;

/// Proves to the cluster that this machine owns its node's name.
const NODE_NAME_KEY: &str = "tls/node-name.key";
/// Directories that no backup holds and that move on to the restored server.
const CARRIED_OVER: &[&str] = &["release", "logs"];

/// Reads the whole backup and writes nothing.
pub fn verify_checksums(file: &Path, passphrase: Option<&str>) -> anyhow::Result<Manifest> {
    Ok(backup::read(File::open(file)?, passphrase, |_| Ok(()))?)
}

/// A backup that is unpacked and verified, inside the data directory. Dropping it leaves everything as it was.
pub struct Restore {
    pub verified: Verified,
    /// The files that are damaged in the backup, and were taken from this machine instead.
    pub repaired: Vec<PathBuf>,
    data_dir: PathBuf,
    scratch: Scratch,
    /// Keeps `sampan replaced` from removing the scratch directory.
    _scratch_lock: File,
}

#[derive(Debug, Default)]
pub struct Restored {
    /// Holds what was replaced.
    pub replaced: Option<PathBuf>,
    /// The configuration files that were written.
    pub config: Vec<PathBuf>,
    /// Holds the configuration files that were not restored, and differ from this machine's.
    pub skipped_config: Option<PathBuf>,
    /// This machine's own `node-name.key`, if that was kept although it is damaged.
    pub damaged_name_key: Option<PathBuf>,
    pub keys: sampan_pki::rotation::RestoredKeys,
    pub revocations: RestoredRevocations,
    /// The names of the restored Secrets in `kube-system`, some of which grant access.
    pub system_secrets: BTreeSet<String>,
}

impl Restore {
    /// The server may still run.
    pub fn prepare(file: &Path, passphrase: Option<&str>, data_dir: &Path) -> anyhow::Result<Self> {
        let data_dir = super::sources::absolute(data_dir);
        let server_dir = data_dir.join("server");
        sampan_installer::data_disk::check(&data_dir)?;
        crate::refuse_witness(&data_dir)?;
        anyhow::ensure!(
            disk::exists(&server_dir)? || !disk::exists(&data_dir.join("agent/tls/server-ca.crt"))?,
            "this machine is an agent: to make it the server, {}",
            sampan_data_dir::MOVE_ASIDE
        );
        disk::create_dir(&data_dir, disk::EXECUTABLE)?;
        let scratch = Scratch::create(&data_dir, "restore")?;
        let scratch_lock = File::open(&scratch.path)?;
        // NFS cannot lock a directory, which must not prevent a restore.
        drop(scratch_lock.lock());
        // A store that cannot be read is the usual reason for a restore.
        let database = super::database(&server_dir);
        let mut seen = Snapshot::open(&database)
            .and_then(|current| current.check())
            .unwrap_or(0);
        // Revisions that are too high do no harm.
        if disk::exists(&sampan_etcd::Marker::path(&database.directory)).unwrap_or(true) {
            seen = seen.max(sampan_etcd::clock_revision());
        }
        let staged = scratch.path.join("backup");
        let unpacked = stage::unpack(file, passphrase, &staged, seen)?;
        let repaired = repair(&unpacked, &data_dir, &staged)?;
        let verified = unpacked.verify()?;

        let server_dir = staged.join(DATA).join("server");
        let mark = |name| disk::write_volatile(&server_dir.join(name), disk::PRIVATE, io::empty());
        mark(sampan_data_dir::RESTORED_STORE)?;
        mark(sampan_data_dir::NEW_BRANCH_FILE)?;
        mark(sampan_data_dir::RESTORED_REBOOTS)?;
        if verified.manifest.replicated {
            mark(sampan_data_dir::RESTORED_MEMBER)?;
        }
        Ok(Self {
            verified,
            repaired,
            data_dir,
            scratch,
            _scratch_lock: scratch_lock,
        })
    }

    /// The servers that this machine can become.
    pub fn servers(&self) -> anyhow::Result<BTreeSet<String>> {
        let manifest = &self.verified.manifest;
        let mut names = BTreeSet::from([manifest.server.clone()]);
        if manifest.replicated || manifest.etcd {
            let nodes =
                stage::unpacked_objects(&self.scratch.path.join("backup"), manifest, &|key| {
                    key.starts_with(NODES)
                })?;
            let servers = nodes.iter().filter(|(_, node)| {
                node["metadata"]["labels"]["node-role.kubernetes.io/control-plane"].is_string()
            });
            names.extend(servers.map(|(key, _)| key[NODES.len()..].to_owned()));
        }
        Ok(names)
    }

    /// Makes this machine another server than the one that took the backup, whose identity and static Pods are left out.
    pub fn become_server(&mut self, name: &str) -> anyhow::Result<()> {
        let servers = self.servers()?;
        anyhow::ensure!(
            servers.contains(name),
            "it knows no server {name}, only {}",
            Vec::from_iter(servers).join(", ")
        );
        let staged = self.scratch.path.join("backup");
        disk::remove(&staged.join(keys::NODE_NAME_KEY))?;
        self.verified
            .files
            .retain(|file| !file.starts_with(Path::new(DATA).join("agent")));

        let record = Path::new(DATA).join(sampan_data_dir::RESTORED_NODE_NAME);
        write_atomic(&staged.join(&record), name.as_bytes(), 0o600)?;
        self.verified.files.push(record);
        Ok(())
    }

    /// The backup's objects with these keys.
    pub fn objects(
        &self,
        is_wanted: &dyn Fn(&str) -> bool,
    ) -> anyhow::Result<Vec<(String, serde_json::Value)>> {
        let staged = self.scratch.path.join("backup");
        stage::unpacked_objects(&staged, &self.verified.manifest, is_wanted)
    }

    /// The keys of the objects that this server has and the backup lacks.
    pub fn keys_that_go(&self) -> anyhow::Result<BTreeSet<String>> {
        let keys_in = |data_dir: &Path| {
            let mut keys = BTreeSet::new();
            Snapshot::open(&super::database(&data_dir.join("server")))?.scan(|record| {
                keys.insert(record.key.to_string());
                anyhow::Ok(())
            })?;
            anyhow::Ok(keys)
        };
        let database = super::database(&self.data_dir.join("server"));
        anyhow::ensure!(
            !disk::exists(&sampan_etcd::Marker::path(&database.directory))?,
            "they are in etcd"
        );
        let staged = self.scratch.path.join("backup").join(DATA);
        Ok(&keys_in(&self.data_dir)? - &keys_in(&staged)?)
    }

    /// Makes the restored server a trial, which is a single server whatever the backup's was.
    pub fn make_trial(&self, record: &TrialRecord) -> anyhow::Result<()> {
        let staged = self.scratch.path.join("backup").join(DATA);
        if self.verified.manifest.replicated {
            fs::remove_file(staged.join("server").join(sampan_data_dir::RESTORED_MEMBER))?;
        }
        record.write(&staged)
    }

    /// Has the restored server bring back the volumes too.
    pub fn recover_volumes(&self, recovery: &impl serde::Serialize) -> anyhow::Result<()> {
        let server_dir = self.scratch.path.join("backup").join(DATA).join("server");
        Ok(write_atomic(
            &server_dir.join(sampan_data_dir::RECOVERY_FILE),
            &serde_json::to_vec(recovery)?,
            0o600,
        )?)
    }

    /// Fails for what would fail [`Restore::apply`] and can be known while the server still runs. Changes nothing.
    pub fn check(&self, with_config: bool) -> anyhow::Result<()> {
        self.plan(with_config).map(drop)
    }

    /// Reads all that decides what is replaced, and tries the directories that get files.
    fn plan(&self, with_config: bool) -> anyhow::Result<Plan> {
        let staged = self.scratch.path.join("backup");
        let mut plan = Plan::default();
        // The machine keeps its identity unless that is known to be of another cluster.
        if is_same_cluster(&self.data_dir, &staged).unwrap_or(true) {
            plan.peer_key = self.peer_key(&staged)?;
        }
        let is_peer = plan.peer_key.is_some();
        let with_config =
            with_config && !is_peer && self.verified.manifest.data_dir == self.data_dir;

        for name in &self.verified.files {
            let (target, is_config) = match name.strip_prefix(DATA) {
                Ok(below) if below.starts_with("server") || is_peer => continue,
                Ok(below) => (self.data_dir.join(below), false),
                Err(_) => (Path::new("/").join(name.strip_prefix(CONFIG)?), true),
            };
            let is_same = has_same_content(&staged.join(name), &target);
            if is_config && !with_config {
                plan.skips_config |= !is_same.unwrap_or(false);
            } else if !is_same.context(
                "a file cannot be kept before it is replaced: repair it, or move it aside",
            )? {
                check_writable(&target)?;
                plan.files.push((name.clone(), target));
            }
        }
        Ok(plan)
    }

    /// This machine's `node-name.key`, if the machine is another server of the backup's cluster.
    fn peer_key(&self, staged: &Path) -> anyhow::Result<Option<Vec<u8>>> {
        let of_backup = disk::read(&staged.join(keys::NODE_NAME_KEY))?;
        let own = disk::read(&self.data_dir.join("server").join(NODE_NAME_KEY));
        if let Ok(Some(key)) = &own
            && is_key(key)
        {
            return Ok(own?.filter(|own| Some(own) != of_backup.as_ref()));
        }

        // A damaged key differs from every other, so the node's name has to tell.
        let is_peer = of_backup.is_none() || is_other_node(&self.data_dir, &self.verified.manifest);
        Ok(if is_peer { own? } else { None })
    }

    /// The server must be stopped. Configuration files outside the data directory are restored if `with_config` is set, unless
    /// they describe another data directory or another server of this machine's cluster.
    pub fn apply(mut self, with_config: bool) -> anyhow::Result<Restored> {
        let _lock = sampan_data_dir::lock(&self.data_dir)?;
        let staged = self.scratch.path.join("backup");
        let replaced = self.scratch.path.join("replaced");
        let prepared = self.prepare_swap(with_config, &staged, &replaced);
        let (plan, mut restored) = prepared.context("nothing was replaced")?;

        self.scratch.is_retained = true;
        let server_dir = self.data_dir.join("server");
        let aside = replaced.join("server");
        replace_directory(&server_dir, &staged.join(DATA).join("server"), &aside)
            .with_context(|| format!("cannot replace {}", server_dir.display()))?;
        let incomplete = || {
            format!(
                "the restore is incomplete, so run it again; what was replaced so far is in {}",
                replaced.display()
            )
        };
        disk::sync_parent(&server_dir).with_context(incomplete)?;
        let targets = Vec::from_iter(plan.files.iter().map(|(_, target)| target.as_path()));
        LastStart::forget(&self.data_dir, &targets).with_context(incomplete)?;
        for (name, target) in plan.files {
            install_file(&staged.join(&name), &target).with_context(incomplete)?;
            restored
                .config
                .extend(name.starts_with(CONFIG).then_some(target));
        }

        if self.verified.manifest.damaged_files.is_empty() {
            // The damaged keys have been replaced. If this fails, the next backup withdraws the warning.
            drop(disk::remove(
                &self.data_dir.join(super::create::DAMAGE_FILE),
            ));
        }

        restored.skipped_config = plan.skips_config.then(|| staged.join(CONFIG));
        drop(fs::remove_dir_all(match restored.skipped_config {
            Some(_) => staged.join(DATA),
            None => staged,
        }));
        // Only if it is empty.
        drop(fs::remove_dir(&self.scratch.path));
        restored.replaced = disk::exists(&replaced).unwrap_or(true).then_some(replaced);
        Ok(restored)
    }

    /// Carries over what stays of this machine, and copies the files that go to `replaced`. Writes only to the scratch directory.
    fn prepare_swap(
        &self,
        with_config: bool,
        staged: &Path,
        replaced: &Path,
    ) -> anyhow::Result<(Plan, Restored)> {
        let plan = self.plan(with_config)?;
        let old = self.data_dir.join("server");
        let new = staged.join(DATA).join("server");
        let mut restored = Restored {
            keys: sampan_pki::rotation::carry_over(&old.join("tls"), &new.join("tls"))?,
            ..Restored::default()
        };
        if let Some(key) = &plan.peer_key {
            write_atomic(&new.join(NODE_NAME_KEY), key, disk::PRIVATE)?;
            restored.damaged_name_key = (!is_key(key)).then(|| old.join(NODE_NAME_KEY));
        }
        restored.revocations = match is_same_cluster(&self.data_dir, staged) {
            Ok(true) => credentials::carry_over(&self.data_dir, &new)?,
            Ok(false) => RestoredRevocations::OfBackup,
            Err(error) => RestoredRevocations::Lost(error.into()),
        };
        restored.system_secrets = credentials::system_secrets(&new)?;

        for (name, target) in &plan.files {
            if is_file(target)? {
                copy(target, &replaced.join(name))?;
            }
        }
        let synced = File::open(staged).and_then(|directory| Ok(rustix::fs::syncfs(directory)?));
        synced.map_err(|cause| disk::Error::unwritable(staged, cause))?;
        Ok((plan, restored))
    }
}

/// What a restore changes besides the server directory.
#[derive(Default)]
struct Plan {
    /// See [`Restore::peer_key`]. Such a machine keeps its identity and its configuration.
    peer_key: Option<Vec<u8>>,
    /// The names in the backup of the files that differ from this machine's, with their places.
    files: Vec<(PathBuf, PathBuf)>,
    skips_config: bool,
}

fn is_key(content: &[u8]) -> bool {
    str::from_utf8(content).is_ok_and(|text| PrivateKey::from_pem(text).is_ok())
}

fn is_other_node(data_dir: &Path, manifest: &Manifest) -> bool {
    matches!(sampan_data_dir::read_node_name(data_dir), Ok(Some(name)) if name != manifest.server)
}

/// Whether this machine's server and the unpacked backup are of one cluster. Fails if an unreadable file might have shown that.
fn is_same_cluster(data_dir: &Path, staged: &Path) -> Result<bool, disk::Error> {
    // The encryption keys identify the cluster if its CA is damaged, or was rotated.
    let names = ["server/tls/server-ca.crt", "server/cred/encryption-keys"];
    match names.map(|name| has_same_content(&staged.join(DATA).join(name), &data_dir.join(name))) {
        [Ok(true), _] | [_, Ok(true)] => Ok(true),
        [by_authority, by_keys] => by_authority.and(by_keys),
    }
}

/// Replaces the damaged files of a backup by this machine's, if that has the same cluster. Returns those that load afterwards.
fn repair(unpacked: &Unpacked, data_dir: &Path, staged: &Path) -> anyhow::Result<Vec<PathBuf>> {
    let damage = unpacked.damage()?.into_iter();
    let mut names = BTreeSet::from_iter(
        damage
            .filter(|found| !found.is_derived())
            .map(|found| found.file),
    );
    names.extend(unpacked.manifest.damaged_files.iter().cloned());
    names.retain(|name| keys::names().any(|known| known == *name));
    if is_other_node(data_dir, &unpacked.manifest) {
        names.remove(Path::new(keys::NODE_NAME_KEY));
    }
    if names.is_empty() || !is_same_cluster(data_dir, staged).unwrap_or(false) {
        return Ok(Vec::new());
    }

    let mut copied = Vec::new();
    for name in names {
        let own = data_dir.join(name.strip_prefix(DATA)?);
        // If this machine's is unusable too, the verification names the file.
        if copy(&own, &staged.join(&name)).is_ok() {
            copied.push((name, own));
        }
    }
    let left = unpacked.damage()?;
    copied.retain(|(name, _)| left.iter().all(|found| found.file != *name));
    Ok(copied.into_iter().map(|(_, own)| own).collect())
}

/// A link that leads nowhere counts as absent: a restore writes the file that it names.
fn is_file(path: &Path) -> Result<bool, disk::Error> {
    match fs::metadata(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        found => found
            .map(|found| found.is_file())
            .map_err(|cause| disk::Error::unreadable(path, cause)),
    }
}

fn has_same_content(first: &Path, second: &Path) -> Result<bool, disk::Error> {
    Ok(is_file(first)? && is_file(second)? && disk::read(first)? == disk::read(second)?)
}

/// Writes and removes a file in the nearest directory that exists, which may be read-only or full.
fn check_writable(target: &Path) -> anyhow::Result<()> {
    check_regular_file(target)?;
    let target = fs::canonicalize(target).unwrap_or_else(|_| target.to_owned());
    for directory in target.ancestors().skip(1) {
        if disk::is_dir(directory)? {
            let probe = directory.join(".sampan-restore");
            let written = disk::write(&probe, disk::PRIVATE, &b"\n"[..]);
            let removed = disk::remove(&probe);
            return written
                .and(removed)
                .map_err(|error| disk::Error::unwritable(&target, error.into_cause()).into());
        }
    }
    Ok(())
}

/// In one step where the file system can: a server that started in between would create an empty cluster.
fn replace_directory(target: &Path, source: &Path, aside: &Path) -> anyhow::Result<()> {
    if !disk::exists(target)? {
        return Ok(fs::rename(source, target)?);
    }

    create_private_dir(aside.parent().unwrap_or(aside))?;
    fs::rename(source, aside)?;
    if let Err(error) = renameat_with(CWD, aside, CWD, target, RenameFlags::EXCHANGE) {
        fs::rename(aside, source)?;
        if !matches!(error, Errno::INVAL | Errno::NOSYS) {
            return Err(io::Error::from(error).into());
        }
        fs::rename(target, aside)?;
        if let Err(error) = fs::rename(source, target) {
            let moved_back = fs::rename(aside, target);
            moved_back.with_context(|| {
                format!("move {} back before you start the server", aside.display())
            })?;
            return Err(error.into());
        }
    }
    // If this fails, they stay with what was replaced.
    for name in CARRIED_OVER {
        drop(fs::rename(aside.join(name), target.join(name)));
    }
    Ok(())
}

/// With its mode.
fn copy(from: &Path, to: &Path) -> anyhow::Result<()> {
    let found = disk::metadata(from)?.zip(disk::read(from)?);
    let (metadata, content) = found.with_context(|| format!("{} is missing", from.display()))?;
    Ok(write_atomic(to, &content, metadata.mode() & 0o777)?)
}

fn install_file(source: &Path, target: &Path) -> anyhow::Result<()> {
    if target.starts_with(sampan_installer::k3s::MANIFESTS_DIR) {
        create_private_dir(Path::new(sampan_installer::k3s::MANIFESTS_DIR))?;
    }
    if target == Path::new(ARGUMENTS_FILE) {
        disk::remove(Path::new(ARGUMENTS_COPY))?;
    }
    // Not private: users read the kubeconfig in /etc/sampan.
    disk::create_dir(target.parent().unwrap_or(target), disk::EXECUTABLE)?;
    copy(source, target)
}
