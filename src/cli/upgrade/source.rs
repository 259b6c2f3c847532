//! Gets the new executable and verifies its checksum. Downloads use curl or wget, as `install.sh` does: they know the machine's
//! proxies and CAs.

use std::fs::{self, File};
use std::io::Read as _;
use std::path::Path;
use std::process::Command;

use anyhow::Context as _;
use sampan_cluster::release::{BASE, checksum, checksums, own_file};
use sampan_config::Settings;
use sampan_installer::programs::{self, capture};

const SUMS: &str = "SHA256SUMS";

/// Puts the unpacked executable at `target`.
pub(super) fn fetch(source: &str, sha256: Option<&str>, target: &Path) -> anyhow::Result<()> {
    let is_url = source.starts_with("http://") || source.starts_with("https://");
    let (parent, last) = source.rsplit_once('/').unwrap_or((".", source));
    let is_directory = match is_url {
        true => parent.ends_with(":/") || !last.starts_with("sampan-linux-") && sha256.is_none(),
        false => Path::new(source).is_dir(),
    };
    let directory = match is_directory || last.is_empty() {
        true => source.trim_end_matches('/'),
        false => parent,
    };
    let get = |name: &str| {
        let location = format!("{directory}/{name}");
        let got = match is_url {
            true => download(&location, target),
            false => copy(Path::new(&location), target),
        };
        got.with_context(|| format!("cannot get {location}"))
    };
    let sums = match get(SUMS) {
        Ok(()) => checksums(&sampan_util::file::read_text(target)?),
        Err(error) if is_url && sha256.is_none() => {
            return Err(error.context("a download needs --sha256, or a SHA256SUMS beside it"));
        }
        Err(_) => Vec::new(),
    };
    let listed = |name: &str| sums.iter().find(|(_, listed)| listed == name);
    let name = match directory == parent && !last.is_empty() {
        true => last.to_owned(),
        false => {
            let found = listed(&format!("{}.gz", own_file())).or(listed(&own_file()));
            let missing = || format!("{directory}/{SUMS} lists no {}", own_file());
            found.with_context(missing)?.1.clone()
        }
    };
    let expected = sha256.or(listed(&name).map(|(sum, _)| sum.as_str()));
    anyhow::ensure!(
        expected.is_some() || !is_url,
        "{directory}/{SUMS} does not list {name}; pass --sha256"
    );
    get(&name)?;
    if let Some(expected) = expected {
        anyhow::ensure!(
            checksum(target)?.eq_ignore_ascii_case(expected.trim()),
            "{name} does not match its SHA-256 checksum: it is truncated, corrupt or another file"
        );
    }
    gunzip(target).with_context(|| format!("cannot unpack {name}"))
}

/// The node's certificate authenticates it, and TLS protects the download.
pub(super) fn fetch_from_servers(settings: &Settings, target: &Path) -> anyhow::Result<()> {
    let tls = settings.agent_dir().join("tls");
    let servers: Vec<String> = serde_json::from_slice(&fs::read(tls.join("servers.json"))?)?;
    let mut failures = Vec::new();
    for server in servers {
        for suffix in ["", ".gz"] {
            let url = format!("{server}{BASE}/{}{suffix}", own_file());
            let mut curl = curl(&url, target).context("upgrading from a server needs curl")?;
            curl.args(["--noproxy", "*"]);
            curl.arg("--cacert").arg(tls.join("server-ca.crt"));
            curl.arg("--cert").arg(tls.join("client-kubelet.crt"));
            curl.arg("--key").arg(tls.join("client-kubelet.key"));
            match capture(&mut curl) {
                Ok(_) => return gunzip(target),
                Err(output) => failures.push(format!("{url}: {output}")),
            }
        }
    }
    anyhow::bail!(
        "no server provides {}. Upgrade the servers first; one of another architecture needs a release directory in \
         DATA-DIR/server/release\n{}",
        own_file(),
        failures.join("\n")
    )
}

fn copy(source: &Path, target: &Path) -> anyhow::Result<()> {
    anyhow::ensure!(source.metadata()?.is_file(), "it is not a regular file");
    std::io::copy(&mut File::open(source)?, &mut File::create(target)?)?;
    Ok(())
}

fn curl(url: &str, target: &Path) -> Option<Command> {
    let mut curl = Command::new(programs::find("curl", None)?);
    curl.args("-fsSL --globoff --connect-timeout 10 --speed-limit 1 --speed-time 30".split(' '));
    curl.arg("-o").arg(target).arg("--url").arg(url);
    Some(curl)
}

fn download(url: &str, target: &Path) -> anyhow::Result<()> {
    let wget = || {
        let mut wget = Command::new(programs::find("wget", None)?);
        wget.args(["-q", "-T", "30", "-O"]).arg(target).arg(url);
        Some(wget)
    };
    let command = curl(url, target).or_else(wget);
    let output = capture(&mut command.context("downloading needs curl or wget")?);
    output.map(drop).map_err(anyhow::Error::msg)
}

fn gunzip(path: &Path) -> anyhow::Result<()> {
    let (mut packed, mut magic) = (File::open(path)?, [0; 2]);
    packed.read_exact(&mut magic).context("the file is empty")?;
    if magic == [0x1f, 0x8b] {
        fs::remove_file(path)?;
        let mut unpacked = flate2::read::GzDecoder::new(magic.chain(packed));
        std::io::copy(&mut unpacked, &mut File::create(path)?)?;
    }
    Ok(())
}
