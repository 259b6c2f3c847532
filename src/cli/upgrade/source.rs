//! Where a new executable comes from. Downloads use curl or wget, as `install.sh` does: they know the machine's proxies and CAs.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Context as _;
use sampan_cluster::ha::record::Record;
use sampan_cluster::release::{BASE, ROLLOUT};
use sampan_config::Settings;
use sampan_installer::programs::{self, capture};

/// A directory with an executable, and perhaps with checksums and their signature.
#[derive(Clone)]
pub(super) struct Source {
    pub(super) directory: String,
    pub(super) protocol: Protocol,
    pub(super) choice: Choice,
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
        }
    }

    /// The other interpretation of a URL whose last segment was treated as a file name.
    pub(super) fn as_directory(&self) -> Option<Self> {
        match (&self.protocol, &self.choice) {
            (Protocol::Web, Choice::Named(last)) if !last.starts_with("sampan-linux-") => {
                Some(Self {
                    directory: format!("{}/{last}", self.directory),
                    protocol: Protocol::Web,
                    choice: Choice::Listed,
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
        let source = |url: String| Self {
            directory: match choice {
                Choice::Rollout(_) => format!("{url}{BASE}/{ROLLOUT}"),
                _ => format!("{url}{BASE}"),
            },
            protocol: protocol.clone(),
            choice: choice.clone(),
        };
        Ok(urls.into_iter().map(source).collect())
    }

    /// Leaves nothing at `target` if it fails.
    pub(super) fn get(&self, name: &str, target: &Path, max_bytes: u64) -> anyhow::Result<()> {
        let location = format!("{}/{name}", self.directory);
        let got = match &self.protocol {
            Protocol::File => copy(Path::new(&location), target, max_bytes),
            protocol => download(protocol, &location, target, max_bytes),
        };
        if got.is_err() {
            drop(fs::remove_file(target));
        }
        got.with_context(|| format!("cannot get {location}"))
    }
}

fn check_size(path: &Path, max_bytes: u64) -> anyhow::Result<()> {
    let mebibytes = max_bytes >> 20;
    anyhow::ensure!(
        path.metadata()?.len() <= max_bytes,
        "it is larger than {mebibytes} MiB"
    );
    Ok(())
}

fn copy(source: &Path, target: &Path, max_bytes: u64) -> anyhow::Result<()> {
    anyhow::ensure!(source.metadata()?.is_file(), "it is not a regular file");
    check_size(source, max_bytes)?;
    std::io::copy(&mut File::open(source)?, &mut File::create(target)?)?;
    Ok(())
}

fn download(protocol: &Protocol, url: &str, target: &Path, max_bytes: u64) -> anyhow::Result<()> {
    let curl = || {
        let mut curl = Command::new(programs::find("curl", None)?);
        curl.args("-fsS --globoff --connect-timeout 10 --speed-limit 1 --speed-time 30".split(' '));
        curl.arg("--max-filesize").arg(max_bytes.to_string());
        curl.arg("-o").arg(target).arg("--url").arg(url);
        Some(curl)
    };
    let wget = || {
        let mut wget = Command::new(programs::find("wget", None)?);
        wget.args(["-q", "-T", "30", "-O"]).arg(target).arg(url);
        Some(wget)
    };
    let mut command = match (protocol, curl()) {
        (Protocol::Server { tls, client }, curl) => {
            let mut curl = curl.context("upgrading from a server needs curl")?;
            curl.args(["--noproxy", "*"]);
            curl.arg("--cacert").arg(tls.join("server-ca.crt"));
            // Instead of the default directory, whose public CAs curl would trust as well.
            curl.arg("--capath").arg(target.with_file_name(""));
            curl.arg("--cert").arg(tls.join(format!("{client}.crt")));
            curl.arg("--key").arg(tls.join(format!("{client}.key")));
            curl
        }
        (_, Some(mut curl)) => {
            curl.arg("-L");
            curl
        }
        (_, None) => wget().context("downloading needs curl or wget")?,
    };
    capture(&mut command).map_err(anyhow::Error::msg)?;
    check_size(target, max_bytes)
}
