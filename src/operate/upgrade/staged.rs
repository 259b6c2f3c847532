//! A verified copy of a source, in the layout of a release directory. A server publishes it once it runs that release.

use std::fs::{self, File};
use std::io::{self, Read as _, Seek as _};
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use flate2::Compression;
use flate2::write::GzEncoder;
use sampan_cluster::release::{
    self, ROLLOUT, SIGNATURE, SUMS, checksum, executable_names, is_program, own_architecture,
    runtime_name,
};
use sampan_config::Settings;
use sampan_installer::signature::KEY_FILE;

use super::command::warn;
use super::download::Outage;
use super::policy::{Index, Policy, Rejection};
use super::source::{Choice, Protocol, Source};

const MAX_INDEX_BYTES: u64 = 1 << 20;
const MAX_PROGRAM_BYTES: u64 = 1 << 30;
const DOWNLOAD: &str = "download";

pub(super) struct Staged {
    directory: PathBuf,
    /// Of the executable for this machine.
    name: String,
    /// If not, the source is a lone executable, and the checksums are our own.
    pub(super) is_release: bool,
    /// The result of the signature check, for the user.
    pub(super) verdict: Option<String>,
    /// Where it came from, and what else is there.
    source: Source,
    index: Index,
}

impl Staged {
    /// From the first source that works. With `is_whole`, also gets the programs for other machines.
    pub(super) fn from_any(
        sources: &[Source],
        policy: &Policy,
        directory: &Path,
        is_whole: bool,
    ) -> anyhow::Result<Self> {
        let mut failures = Vec::new();
        for source in sources {
            match Self::get(source, policy, directory, is_whole) {
                Err(error) if matches!(source.protocol, Protocol::Server { .. }) => {
                    failures.push(error)
                }
                result => return result,
            }
        }
        if let Some(rejected) = failures.iter().position(|error| error.is::<Rejection>()) {
            return Err(failures.swap_remove(rejected));
        }
        if !failures.is_empty() && failures.iter().all(|error| error.is::<Outage>()) {
            return Err(failures.swap_remove(0).context("no server can be reached"));
        }
        let advice = match sources.first().map(|source| &source.choice) {
            Some(Choice::Rollout(_)) => {
                "the release of this order. Run `sudo sampan upgrade --cluster SOURCE` on a server"
                    .to_owned()
            }
            _ => format!(
                "{}. Upgrade the servers first; one of another architecture needs a release directory in DATA-DIR/server/release",
                release::own_file()
            ),
        };
        let failures: Vec<String> = failures.iter().map(|error| format!("{error:#}")).collect();
        anyhow::bail!("no server provides {advice}\n{}", failures.join("\n"))
    }

    fn get(
        source: &Source,
        policy: &Policy,
        directory: &Path,
        is_whole: bool,
    ) -> anyhow::Result<Self> {
        drop(fs::remove_dir_all(directory));
        sampan_pki::files::create_private_dir(directory)?;
        let mut staged = Self {
            directory: directory.to_owned(),
            name: String::new(),
            is_release: false,
            verdict: None,
            source: source.clone(),
            index: Index::default(),
        };
        let is_release = |nested: &Source| {
            let index = staged.get_index(nested, policy);
            index.is_ok_and(|index| index.files().iter().any(|(_, name)| is_program(name)))
        };
        let nested = source.as_directory().filter(is_release);
        let source = nested.as_ref().unwrap_or(source);
        let index = staged.get_index(source, policy)?;
        let download = directory.join(DOWNLOAD);
        let get = || staged.get_first(source, &index, policy, &download);
        let (signed, name) = match &source.choice {
            // The download comes first: a server that is down must not look like one without a signature. And a server that has
            // never been upgraded has none, but then there is nothing to do either.
            Choice::Served { installed } => {
                let name = get()?;
                if name == release::own_file() && is_gzip(&mut File::open(&download)?)? {
                    let encoded = download.with_extension("gz");
                    fs::rename(&download, &encoded)?;
                    unpack(&encoded, &download).with_context(|| format!("cannot unpack {name}"))?;
                    fs::remove_file(encoded)?;
                }
                match super::local::is_same(&download, installed)? {
                    true => (None, name),
                    false => (policy.signed_checksums(&index)?, name),
                }
            }
            // Nor must a mistyped name look unsigned.
            Choice::Named(_) => {
                let name = get()?;
                (policy.signed_checksums(&index)?, name)
            }
            _ => (policy.signed_checksums(&index)?, get()?),
        };
        let (actual, listed) = (checksum(&download)?, index.checksum(&name));
        // A server may run something newer than its release directory has.
        let expected = listed
            .as_deref()
            .filter(|_| !matches!(source.choice, Choice::Served { .. }));
        policy.check_file(&name, &actual, expected, signed.as_deref())?;

        let [packed, plain] = executable_names(own_architecture());
        staged.is_release = listed.as_ref() == Some(&actual) && (name == packed || name == plain);
        staged.name = match (staged.is_release, is_gzip(&mut File::open(&download)?)?) {
            (true, _) => name,
            (false, true) => packed,
            (false, false) => plain,
        };
        fs::rename(download, staged.executable())?;
        if !staged.is_release {
            drop(fs::remove_file(directory.join(SIGNATURE)));
            fs::write(directory.join(SUMS), format!("{actual}  {}\n", staged.name))?;
        }
        // Other machines take the runtime from this copy, and do not learn where it came from.
        if is_whole
            && staged.is_release
            && index
                .files()
                .iter()
                .any(|(_, name)| name.starts_with("runtime-"))
        {
            require_covered_runtime(source, policy, signed.is_some())?;
        }
        let has_others = is_whole && staged.is_release && staged.get_others(source, &index);
        // `--sha256` covers one file.
        let is_proven = signed.is_some() || policy.sha256.is_some() && !has_others;
        if source.directory.starts_with("http://") && !is_proven {
            warn(format_args!(
                "sampan: warning: plain http:// without a signature: anyone on the way can replace the download and its \
                 checksums. Use https://, a key in {KEY_FILE}, or --sha256 (which covers this machine's executable only)"
            ));
        }
        staged.verdict = match (&signed, &policy.keys, &index.signature) {
            (Some(_), ..) => Some("the signature is valid".to_owned()),
            (None, Some(_), _) if policy.allow_unsigned => {
                Some("warning: --allow-unsigned: no signature was checked".to_owned())
            }
            (None, None, Some(_)) => Some(format!(
                "the signature was not checked: there is no key in {KEY_FILE}"
            )),
            _ => None,
        };
        (staged.source, staged.index) = (source.clone(), index);
        Ok(staged)
    }

    /// The checksum of the container runtime for this machine, if the source lists one.
    pub(super) fn runtime_checksum(&self) -> Option<String> {
        self.index.checksum(&runtime_name(own_architecture()))
    }

    /// Downloads and verifies that runtime, and returns its path.
    pub(super) fn get_runtime(&self, policy: &Policy) -> anyhow::Result<PathBuf> {
        // An executable that is installed already has passed without a signature.
        let is_signed = policy.signed_checksums(&self.index)?.is_some();
        require_covered_runtime(&self.source, policy, is_signed)?;

        let name = runtime_name(own_architecture());
        let path = self.directory.join(&name);
        if !path.exists() {
            self.get_program(&self.source, &self.index, &name, &path)?;
        }
        let actual = checksum(&path)?;
        if self.runtime_checksum().as_ref() != Some(&actual) {
            return Err(Rejection::Checksum { name, actual }.into());
        }
        Ok(path)
    }

    fn get_index(&self, source: &Source, policy: &Policy) -> anyhow::Result<Index> {
        let get = |name| {
            let path = self.directory.join(name);
            source.get(name, &path, MAX_INDEX_BYTES)?;
            anyhow::Ok(fs::read(path)?)
        };
        let sums = match (get(SUMS), &source.choice) {
            (Ok(sums), _) => sums,
            (Err(error), _) if error.is::<Outage>() => return Err(error),
            (Err(error), Choice::Listed | Choice::Rollout(_)) => return Err(error),
            (Err(error), _) if source.protocol == Protocol::Web && policy.sha256.is_none() => {
                return Err(error.context("a download needs --sha256, or a SHA256SUMS beside it"));
            }
            (Err(_), _) => return Ok(Index::default()),
        };
        if let Choice::Rollout(id) = &source.choice {
            anyhow::ensure!(
                self.id()? == *id,
                "{} has another release",
                source.directory
            );
        }
        let text = |bytes: Vec<u8>| String::from_utf8_lossy(&bytes).into_owned();
        let signature = match get(SIGNATURE) {
            Err(error) if error.is::<Outage>() => return Err(error),
            signature => signature.ok().map(text),
        };
        Ok(Index {
            sums: Some(sums),
            signature,
        })
    }

    /// Gets this machine's executable. Returns the name that it has at the source, or the first failure.
    fn get_first(
        &self,
        source: &Source,
        index: &Index,
        policy: &Policy,
        target: &Path,
    ) -> anyhow::Result<String> {
        let mut failure = None;
        for name in candidates(source, index, policy)? {
            match self.get_program(source, index, &name, target) {
                Ok(()) => return Ok(name),
                Err(error) if error.is::<Outage>() => return Err(error),
                Err(error) => failure = failure.or(Some(error)),
            }
        }
        Err(failure.context("the source has no executable")?)
    }

    /// Only a file whose checksum is known can be resumed by a later run.
    fn get_program(
        &self,
        source: &Source,
        index: &Index,
        name: &str,
        target: &Path,
    ) -> anyhow::Result<()> {
        let is_served =
            matches!(source.choice, Choice::Served { .. }) && name == release::own_file();
        let Some(sum) = index.checksum(name).filter(|_| !is_served) else {
            return source.get(name, target, MAX_PROGRAM_BYTES);
        };
        let partials = self.directory.with_extension("partial");
        source.get_resumable(name, &sum, &partials, target, MAX_PROGRAM_BYTES)
    }

    /// Whether it got any. A copy of a release may lack some; that matters only if a machine needs them.
    fn get_others(&self, source: &Source, index: &Index) -> bool {
        let mut has_any = false;
        for (sum, name) in index.files() {
            let path = self.directory.join(&name);
            if !is_program(&name) || path.exists() {
                continue;
            }
            let got = self
                .get_program(source, index, &name, &path)
                .and_then(|()| {
                    anyhow::ensure!(
                        checksum(&path)? == sum,
                        "{name} does not match its SHA-256 checksum"
                    );
                    Ok(())
                });
            has_any |= got.is_ok();
            if let Err(error) = got {
                drop(fs::remove_file(path));
                warn(format_args!(
                    "sampan: warning: other machines will lack a file: {error:#}"
                ));
            }
        }
        has_any
    }

    /// The ID of this release in an upgrade order.
    pub(super) fn id(&self) -> io::Result<String> {
        checksum(&self.directory.join(SUMS))
    }

    /// For this machine; it may be packed.
    pub(super) fn executable(&self) -> PathBuf {
        self.directory.join(&self.name)
    }

    pub(super) fn has_executable_for(&self, architecture: &str) -> bool {
        let exists = |name: &String| is_program(name) && self.directory.join(name).exists();
        executable_names(architecture).iter().any(exists)
    }

    pub(super) fn unpack(&self, target: &Path) -> anyhow::Result<()> {
        unpack(&self.executable(), target).with_context(|| format!("cannot unpack {}", self.name))
    }

    /// Compresses a lone executable for the other machines. A release stays as it is, since its checksums may be signed.
    pub(super) fn compress(&mut self) -> anyhow::Result<()> {
        let [packed, _] = executable_names(own_architecture());
        if self.is_release || self.name == packed {
            return Ok(());
        }
        let plain = self.executable();
        let target = self.directory.join(&packed);
        let mut encoder = GzEncoder::new(File::create(&target)?, Compression::default());
        io::copy(&mut File::open(&plain)?, &mut encoder)?;
        encoder.finish()?;

        fs::write(
            self.directory.join(SUMS),
            format!("{}  {packed}\n", checksum(&target)?),
        )?;
        fs::remove_file(plain)?;
        self.name = packed;
        Ok(())
    }

    /// Makes it the server's release directory; another release there becomes `release.previous`. Only with `is_rollout` do
    /// machines take it on an order.
    pub(super) fn publish(&self, settings: &Settings, is_rollout: bool) -> io::Result<()> {
        let target = release::directory(settings);
        let is_same = checksum(&target.join(SUMS)).ok() == Some(self.id()?);
        if !is_same && target.symlink_metadata().is_ok() {
            let aside = target.with_extension("previous");
            drop(fs::remove_dir_all(&aside));
            fs::rename(&target, aside)?;
        }
        fs::create_dir_all(&target)?;
        for entry in fs::read_dir(&self.directory)? {
            let entry = entry?;
            File::open(entry.path())?.sync_all()?;
            fs::rename(entry.path(), target.join(entry.file_name()))?;
        }
        if is_rollout {
            File::create(target.join(ROLLOUT))?;
        }
        File::open(target)?.sync_all()
    }
}

impl Drop for Staged {
    fn drop(&mut self) {
        drop(fs::remove_dir_all(&self.directory));
    }
}

/// A user who passes `--sha256` with plain HTTP does not trust the checksums of the source.
fn require_covered_runtime(
    source: &Source,
    policy: &Policy,
    is_signed: bool,
) -> anyhow::Result<()> {
    anyhow::ensure!(
        is_signed || policy.sha256.is_none() || !source.directory.starts_with("http://"),
        "--sha256 does not cover the container runtime: use https://, a local directory, or a key in {KEY_FILE}"
    );
    Ok(())
}

/// The names under which the source may have this machine's executable.
fn candidates(source: &Source, index: &Index, policy: &Policy) -> anyhow::Result<Vec<String>> {
    let (directory, [packed, plain]) = (&source.directory, executable_names(own_architecture()));
    match &source.choice {
        Choice::Served { .. } => Ok(vec![plain, packed]),
        Choice::Named(name) => {
            let has_checksum = policy.sha256.is_some() || index.checksum(name).is_some();
            anyhow::ensure!(
                has_checksum || source.protocol == Protocol::File,
                "{directory}/{SUMS} does not list {name}; pass --sha256"
            );
            Ok(vec![name.clone()])
        }
        Choice::Listed | Choice::Rollout(_) => {
            let mut names = vec![packed, plain.clone()];
            names.retain(|name| index.checksum(name).is_some());
            anyhow::ensure!(!names.is_empty(), "{directory}/{SUMS} lists no {plain}");
            Ok(names)
        }
    }
}

/// Copies an executable that may be gzipped.
fn unpack(source: &Path, target: &Path) -> anyhow::Result<()> {
    let mut file = File::open(source)?;
    let mut target = File::create(target)?;
    let length = if is_gzip(&mut file)? {
        let unpacked = flate2::read::GzDecoder::new(file);
        io::copy(&mut unpacked.take(MAX_PROGRAM_BYTES + 1), &mut target)?
    } else {
        io::copy(&mut file, &mut target)?
    };
    anyhow::ensure!(length <= MAX_PROGRAM_BYTES, "it is larger than 1 GiB");
    Ok(())
}

fn is_gzip(file: &mut File) -> anyhow::Result<bool> {
    let mut magic = [0; 2];
    file.read_exact(&mut magic).context("the file is empty")?;
    file.rewind()?;
    Ok(magic == [0x1f, 0x8b])
}
