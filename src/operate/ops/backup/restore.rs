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
use sampan_pki::files::{create_private_dir, write_atomic};
use sampan_store::sqlite::Snapshot;

use super::credentials::{self, NODES, RestoredRevocations};
use super::stage::{self, Scratch, Verified};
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
    data_dir: PathBuf,
    scratch: Scratch,
}

#[derive(Debug, Default)]
pub struct Restored {
    /// Holds what was replaced.
    pub replaced: Option<PathBuf>,
    /// The configuration files that were written.
    pub config: Vec<PathBuf>,
    /// Holds the configuration files that were not restored, and differ from this machine's.
    pub skipped_config: Option<PathBuf>,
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
        crate::data_dir::refuse_witness(&data_dir)?;
        anyhow::ensure!(
            server_dir.exists() || !data_dir.join("agent/tls/server-ca.crt").exists(),
            "this machine is an agent: to make it the server, {}",
            crate::data_dir::MOVE_ASIDE
        );
        fs::create_dir_all(&data_dir)
            .with_context(|| format!("cannot create {}", data_dir.display()))?;
        let scratch = Scratch::create(&data_dir, "restore")?;
        // A store that cannot be read is the usual reason for a restore.
        let database = super::database(&server_dir);
        let mut seen = Snapshot::open(&database)
            .and_then(|current| current.check())
            .unwrap_or(0);
        if sampan_etcd::Marker::path(&database.directory).exists() {
            seen = seen.max(sampan_etcd::clock_revision());
        }
        let staged = scratch.path.join("backup");
        let verified = stage::unpack(file, passphrase, &staged, seen)?;
        let server_dir = staged.join(DATA).join("server");
        fs::write(server_dir.join(crate::data_dir::RESTORED_STORE), "")?;
        fs::write(server_dir.join(crate::data_dir::NEW_BRANCH_FILE), "")?;
        if verified.manifest.replicated {
            fs::write(server_dir.join(crate::data_dir::RESTORED_MEMBER), "")?;
        }
        Ok(Self {
            verified,
            data_dir,
            scratch,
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
        drop(fs::remove_file(
            staged.join(DATA).join("server").join(NODE_NAME_KEY),
        ));
        self.verified
            .files
            .retain(|file| !file.starts_with(Path::new(DATA).join("agent")));

        let record = Path::new(DATA).join(crate::data_dir::RESTORED_NODE_NAME);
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
            !sampan_etcd::Marker::path(&database.directory).exists(),
            "they are in etcd"
        );
        let staged = self.scratch.path.join("backup").join(DATA);
        Ok(&keys_in(&self.data_dir)? - &keys_in(&staged)?)
    }

    /// Makes the restored server a trial, which is a single server whatever the backup's was.
    pub fn make_trial(&self, record: &TrialRecord) -> anyhow::Result<()> {
        let staged = self.scratch.path.join("backup").join(DATA);
        if self.verified.manifest.replicated {
            fs::remove_file(staged.join("server").join(crate::data_dir::RESTORED_MEMBER))?;
        }
        record.write(&staged)
    }

    /// Has the restored server bring back the volumes too.
    pub fn recover_volumes(&self, recovery: &impl serde::Serialize) -> anyhow::Result<()> {
        let server_dir = self.scratch.path.join("backup").join(DATA).join("server");
        Ok(write_atomic(
            &server_dir.join(crate::data_dir::RECOVERY_FILE),
            &serde_json::to_vec(recovery)?,
            0o600,
        )?)
    }

    /// The server must be stopped. Configuration files outside the data directory are restored if `with_config` is set, unless
    /// they describe another data directory or another server of this machine's cluster.
    pub fn apply(mut self, with_config: bool) -> anyhow::Result<Restored> {
        let _lock = crate::data_dir::lock(&self.data_dir)?;
        let staged = self.scratch.path.join("backup");
        let replaced = self.scratch.path.join("replaced");
        let (old, new) = (
            self.data_dir.join("server"),
            staged.join(DATA).join("server"),
        );
        let keys = sampan_pki::rotation::carry_over(&old.join("tls"), &new.join("tls"))?;
        let is_same = |name: &str| has_same_content(&old.join(name), &new.join(name));
        let is_peer = is_same("tls/server-ca.crt")
            && old.join(NODE_NAME_KEY).exists()
            && !is_same(NODE_NAME_KEY);
        if is_peer {
            fs::copy(old.join(NODE_NAME_KEY), new.join(NODE_NAME_KEY))?;
        }
        // The encryption keys identify the cluster if its CA is damaged, or was rotated and is not carried over.
        let is_same_cluster = is_same("tls/server-ca.crt") || is_same("cred/encryption-keys");
        let revocations = match is_same_cluster {
            true => credentials::carry_over(&self.data_dir, &new)?,
            false => RestoredRevocations::OfBackup,
        };
        let system_secrets = credentials::system_secrets(&new)?;
        let with_config =
            with_config && !is_peer && self.verified.manifest.data_dir == self.data_dir;
        rustix::fs::syncfs(File::open(&staged)?)?;

        self.scratch.is_retained = true;
        let failed = || format!("what was replaced so far is in {}", replaced.display());
        replace_directory(&old, &new, &replaced.join("server"))
            .with_context(|| format!("cannot replace {}", old.display()))?;
        let mut restored = Restored {
            keys,
            revocations,
            system_secrets,
            ..Restored::default()
        };
        for name in &self.verified.files {
            let source = staged.join(name);
            let (target, is_config) = match name.strip_prefix(DATA) {
                Ok(below) if below.starts_with("server") || is_peer => continue,
                Ok(below) => (self.data_dir.join(below), false),
                Err(_) => (Path::new("/").join(name.strip_prefix(CONFIG)?), true),
            };
            if has_same_content(&source, &target) {
                continue;
            }
            if is_config && !with_config {
                restored.skipped_config = Some(staged.join(CONFIG));
                continue;
            }
            replace_file(&target, &source, &replaced.join(name)).with_context(failed)?;
            restored.config.extend(is_config.then_some(target));
        }
        drop(fs::remove_dir_all(match restored.skipped_config {
            Some(_) => staged.join(DATA),
            None => staged,
        }));
        // Only if it is empty.
        drop(fs::remove_dir(&self.scratch.path));
        restored.replaced = replaced.exists().then_some(replaced);
        Ok(restored)
    }
}

fn has_same_content(one: &Path, other: &Path) -> bool {
    let read = |path: &Path| path.is_file().then(|| fs::read(path).ok()).flatten();
    read(one).is_some_and(|content| Some(content) == read(other))
}

/// In one step where the file system can: a server that started in between would create an empty cluster.
fn replace_directory(target: &Path, source: &Path, aside: &Path) -> anyhow::Result<()> {
    if !target.exists() {
        fs::rename(source, target)?;
    } else {
        create_private_dir(aside.parent().unwrap_or(aside))?;
        fs::rename(source, aside)?;
        match renameat_with(CWD, aside, CWD, target, RenameFlags::EXCHANGE) {
            Err(Errno::INVAL | Errno::NOSYS) => {
                fs::rename(aside, source)?;
                fs::rename(target, aside)?;
                fs::rename(source, target)?;
            }
            result => result.map_err(io::Error::from)?,
        }
        for name in CARRIED_OVER {
            drop(fs::rename(aside.join(name), target.join(name)));
        }
    }
    Ok(File::open(target.parent().unwrap_or(target))?.sync_all()?)
}

fn replace_file(target: &Path, source: &Path, aside: &Path) -> anyhow::Result<()> {
    let copy = |from: &Path, to: &Path| -> anyhow::Result<()> {
        let mode = fs::metadata(from)?.mode() & 0o777;
        Ok(write_atomic(to, &fs::read(from)?, mode)?)
    };
    if target.is_file() {
        copy(target, aside)?;
    }
    if target.starts_with(sampan_installer::k3s::MANIFESTS_DIR) {
        create_private_dir(Path::new(sampan_installer::k3s::MANIFESTS_DIR))?;
    }
    // Not private: users read the kubeconfig in /etc/sampan.
    fs::create_dir_all(target.parent().unwrap_or(target))?;
    copy(source, target)
}
