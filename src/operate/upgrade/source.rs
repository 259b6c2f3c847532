//! Where a new executable comes from.

use std::fs::{self, File};
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use sampan_cluster::ha::record::Record;
use sampan_cluster::release::{BASE, ROLLOUT, checksum};
use sampan_config::Settings;

use super::download::{Download, Outage, Patience, check_size};

/// A directory with an executable, and perhaps with checksums and their signature.
#[derive(Clone)]
pub(super) struct Source {
    pub(super) directory: String,
    pub(super) protocol: Protocol,
    pub(super) choice: Choice,
    /// Other directories with the same files, for while this one is unreachable.
    mirrors: Vec<String>,
    patience: Patience,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Protocol {
    File,
    Web,
    /// Verified against the cluster's CA in `tls`, with the client certificate of that name.
    Server {
        tls: PathBuf,
        client: &'static str,
    },
}

/// Which file of the directory is the executable.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Choice {
    Named(String),
    /// The one that the checksums list for this architecture.
    Listed,
    /// The same, if the checksums have this checksum themselves.
    Rollout(String),
    /// The one that a server gives to joining machines, listed or not.
    Served {
        installed: PathBuf,
    },
}

impl Source {
    /// With a checksum to go by, a URL may name a file of any name.
    pub(super) fn parse(text: &str, has_checksum: bool) -> Self {
        let is_url = text.starts_with("http://") || text.starts_with("https://");
        let (parent, last) = text.rsplit_once('/').unwrap_or((".", text));
        let is_directory = match is_url {
            true => parent.ends_with(":/") || !last.starts_with("sampan-linux-") && !has_checksum,
            false => Path::new(text).is_dir(),
        };
        let (directory, choice) = match is_directory || last.is_empty() {
            true => (text.trim_end_matches('/'), Choice::Listed),
            false => (parent, Choice::Named(last.to_owned())),
        };
        Self {
            directory: directory.to_owned(),
            protocol: if is_url {
                Protocol::Web
            } else {
                Protocol::File
            },
            choice,
            mirrors: Vec::new(),
            patience: Patience::for_command(),
        }
    }

    /// The other interpretation of a URL whose last segment was treated as a file name.
    pub(super) fn as_directory(&self) -> Option<Self> {
        match (&self.protocol, &self.choice) {
            (Protocol::Web, Choice::Named(last)) if !last.starts_with("sampan-linux-") => {
                Some(Self {
                    directory: format!("{}/{last}", self.directory),
                    choice: Choice::Listed,
                    ..self.clone()
                })
            }
            _ => None,
        }
    }

    /// One for each server that this machine knows.
    pub(super) fn servers(
        settings: &Settings,
        is_agent: bool,
        choice: &Choice,
    ) -> anyhow::Result<Vec<Self>> {
        let (urls, tls, client): (Vec<String>, _, _) = if is_agent {
            let tls = settings.agent_dir().join("tls");
            let urls = serde_json::from_slice(&fs::read(tls.join("servers.json"))?)?;
            (urls, tls, "client-kubelet")
        } else {
            let record = Record::read(&settings.server_dir()).unwrap_or_default();
            let others = record.others().filter(|member| !member.witness);
            let urls = others.map(|member| format!("https://{}", member.address));
            let urls = [settings.local_url()].into_iter().chain(urls).collect();
            (urls, settings.server_dir().join("tls"), "client-admin")
        };
        let protocol = Protocol::Server { tls, client };
        let is_rollout = matches!(choice, Choice::Rollout(_));
        let suffix = if is_rollout {
            format!("/{ROLLOUT}")
        } else {
            String::new()
        };
        let directories = Vec::from_iter(urls.iter().map(|url| format!("{url}{BASE}{suffix}")));
        let shared_patience = Patience::for_order();

        let source = |directory: &String| {
            let mut source = Self {
                directory: directory.clone(),
                protocol: protocol.clone(),
                choice: choice.clone(),
                mirrors: Vec::new(),
                patience: Patience::for_command(),
            };
            // Outside a rollout, servers may run different executables.
            if is_rollout {
                source.mirrors.extend(
                    directories
                        .iter()
                        .filter(|other| *other != directory)
                        .cloned(),
                );
                source.patience = shared_patience.clone();
            }
            source
        };
        Ok(directories.iter().map(source).collect())
    }

    /// Leaves nothing at `target` if it fails.
    pub(super) fn get(&self, name: &str, target: &Path, max_bytes: u64) -> anyhow::Result<()> {
        drop(fs::remove_file(target));
        let got = self.complete(name, target, max_bytes);
        if got.is_err() {
            drop(fs::remove_file(target));
        }
        got
    }

    /// Like [`Self::get`], but an incomplete download stays in `partials` for the next run, under its checksum `sum`.
    pub(super) fn get_resumable(
        &self,
        name: &str,
        sum: &str,
        partials: &Path,
        target: &Path,
        max_bytes: u64,
    ) -> anyhow::Result<()> {
        if self.protocol == Protocol::File {
            return self.get(name, target, max_bytes);
        }
        let partial = partials.join(sum);
        let is_resumed = partial.exists();
        if !is_resumed {
            drop(fs::remove_dir_all(partials));
            sampan_pki::files::create_private_dir(partials)?;
        }

        let mut got = self.complete(name, &partial, max_bytes);
        // A power cut may have damaged the part from the earlier run.
        if got.is_ok() && is_resumed && checksum(&partial)? != sum {
            got = self.get(name, &partial, max_bytes);
        }
        match &got {
            Ok(()) => fs::rename(&partial, target)?,
            Err(error) if error.is::<Outage>() && partial.exists() => return got,
            Err(_) => {}
        }
        drop(fs::remove_dir_all(partials));
        got
    }

    /// Gets what `target` lacks of the file.
    fn complete(&self, name: &str, target: &Path, max_bytes: u64) -> anyhow::Result<()> {
        let location = format!("{}/{name}", self.directory);
        let got = if self.protocol == Protocol::File {
            copy(Path::new(&location), target, max_bytes)
        } else {
            let download = Download {
                protocol: &self.protocol,
                target,
                max_bytes,
                patience: &self.patience,
            };
            let mut urls = vec![location.clone()];
            urls.extend(self.mirrors.iter().map(|mirror| format!("{mirror}/{name}")));
            download.run(&urls)
        };
        got.with_context(|| format!("cannot get {location}"))
    }
}

fn copy(source: &Path, target: &Path, max_bytes: u64) -> anyhow::Result<()> {
    anyhow::ensure!(source.metadata()?.is_file(), "it is not a regular file");
    check_size(source, max_bytes)?;
    std::io::copy(&mut File::open(source)?, &mut File::create(target)?)?;
    Ok(())
}
