//! `sampan inspect`: writes a support bundle without Secrets, keys or tokens.

use std::fs::File;
use std::io::{Read as _, Seek as _, SeekFrom};
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use clap::{ArgMatches, Command};
use flate2::Compression;
use flate2::write::GzEncoder;
use jiff::Timestamp;
use sampan_backup::Sources;
use sampan_check::inspect::{Redactor, inspect};
use sampan_config::Settings;
use sampan_data_dir::replaced::timestamp;
use sampan_installer::programs::{capture, command};

use crate::backup::{output, output_argument, size};
use crate::connection::{self, SERVER_OPTIONS};
use crate::options::local_command;
use crate::print;
use crate::status::ClientConfig;

const MAX_FILE_BYTES: u64 = 4 << 20;
const SUBCOMMANDS: &[&str] = &["status", "check", "certificate check"];
const API_PATHS: &[&str] = &["/readyz?verbose", "/metrics"];
const PROGRAMS: &[(&str, &str)] = &[
    ("host/uname", "uname -a"),
    ("host/disks", "df -hl"),
    ("host/addresses", "ip address"),
    ("host/routes", "ip route show table all"),
    ("host/nftables", "nft list ruleset"),
    ("host/containerd", "containerd --version"),
];
const FILES: &[(&str, &str)] = &[
    ("logs/sampan", "/var/log/sampan.log"),
    ("host/os-release", "/etc/os-release"),
    ("host/resolv.conf", "/etc/resolv.conf"),
    ("host/meminfo", "/proc/meminfo"),
    ("host/loadavg", "/proc/loadavg"),
    ("host/cgroups", "/proc/cgroups"),
];

/// Names and contents.
type Entries = Vec<(String, Vec<u8>)>;

pub(crate) fn cli() -> Command {
    local_command("inspect", SERVER_OPTIONS)
        .about("Write a support bundle")
.long_about("Write a support bundle: health, logs, host facts and objects, without Secrets, keys or tokens")
        .mut_arg("write-kubeconfig", |argument| argument.short(None))
        .arg(output_argument("sampan-inspect-NODE-TIME.tar.gz"))
}

pub(crate) fn run(matches: &ArgMatches) -> anyhow::Result<()> {
    let settings = connection::settings_for_trial_too(matches)?;
    let (sources, mut entries) = connection::block_on(async {
        let flushed = crate::backup::flush(&settings).await;
        let sources = flushed.map_or_else(|_| Sources::of(&settings), |it| it.sources);
        Ok((sources, from_api(&settings).await))
    })?;
    entries.extend(from_machine(&settings));
    // Last, so that it knows every Secret that the logs can quote.
    let mut inspection = inspect(&settings, &sources);
    let environment = sampan_installer::environment::installed().unwrap_or_default();
    let tokens = environment
        .iter()
        .filter(|(name, _)| name.ends_with("TOKEN"));
    tokens.for_each(|(_, token)| inspection.redactor.add_token(token));
    for (kind, lines) in inspection.objects {
        entries.push((format!("objects/{kind}.jsonl"), lines.into()));
    }
    let counts = inspection.counts.iter();
    let counts: String = counts.map(|(kind, n)| format!("{n} {kind}\n")).collect();
    entries.push(("objects/counts.txt".into(), counts.into()));
    let mut summary = vec![
        format!("sampan {}", crate::version::VERSION),
        options(&settings),
    ];
    summary.extend(inspection.problems.iter().cloned());
    entries.push(("summary.txt".into(), (summary.join("\n") + "\n").into()));

    let time = timestamp(Timestamp::now());
    let name = format!("sampan-inspect-{}-{time}", sources.server);
    let path = output(matches)?.unwrap_or_else(|| format!("./{name}.tar.gz").into());
    let bundle = pack(&name, &entries, &inspection.redactor)?;
    sampan_pki::files::write_atomic(&std::path::absolute(&path)?, &bundle, 0o600)?;
    for problem in &inspection.problems {
        print::warn(format_args!(
            "sampan: warning: not in the bundle: {problem}"
        ));
    }
    print::say(format_args!(
        "wrote {}: {} files, {}\nSecrets, keys and tokens are left out. Names, addresses and logs are not: read it before you share it.",
        path.display(),
        entries.len(),
        size(bundle.len() as u64)
    ));
    Ok(())
}

/// Chosen one by one: the configuration files themselves may hold passwords under any key.
fn options(settings: &Settings) -> String {
    format!(
        "data-dir: {:?}\nserver: {:?}\ncluster-init: {}\ndatastore-endpoint: {:?}\ncluster-cidr: {:?}\nservice-cidr: {:?}\nnode-ip: {:?}\ndisable: {:?}\n\
         disable-agent: {}\ncontainer-runtime-endpoint: {:?}",
        settings.data_dir,
        settings.server,
        settings.cluster_init,
        settings.etcd.endpoints,
        settings.cluster_cidrs,
        settings.service_cidrs,
        settings.node_ips,
        settings.disable,
        settings.disable_agent,
        settings.container_runtime_endpoint,
    )
}

async fn from_api(settings: &Settings) -> Entries {
    let mut entries = Entries::new();
    for path in API_PATHS {
        let get = async {
            let transport = ClientConfig::of(settings)?.transport("sampan-inspect")?;
            anyhow::Ok(transport.get_path(path).await?.to_vec())
        };
        let body = get.await;
        let body = body.unwrap_or_else(|error| sampan_util::chain(&*error).into());
        let name = path.split('?').next().unwrap_or(path);
        entries.push((format!("api{name}.txt"), body));
    }
    entries
}

/// What is missing on this machine is left out; the output of a command that fails is wanted.
fn from_machine(settings: &Settings) -> Entries {
    let mut entries = Entries::new();
    let mut add = |name: &str, content: Vec<u8>| entries.push((format!("{name}.txt"), content));
    for words in SUBCOMMANDS {
        let mut own = std::process::Command::new("/proc/self/exe");
        own.args(words.split(' '));
        own.arg("--data-dir").arg(&settings.data_dir);
        let address = settings.local_address();
        own.arg(format!("--https-listen-port={}", address.port()));
        own.arg(format!("--bind-address={}", address.ip()));
        let (Ok(text) | Err(text)) = capture(&mut own);
        add(&words.replace(' ', "-"), text.into());
    }
    let unit = sampan_installer::systemd_unit_name();
    let journal = format!("journalctl -u {unit} -n 20000 --no-pager");
    for (name, line) in [("logs/journal", journal.as_str())].iter().chain(PROGRAMS) {
        let (Ok(text) | Err(text)) = capture(&mut command(line));
        add(name, text.into());
    }
    let runtime_log = settings.agent_dir().join("containerd/containerd.log");
    let files = FILES
        .iter()
        .map(|(name, path)| (*name, PathBuf::from(path)));
    for (name, path) in files.chain([("logs/containerd", runtime_log)]) {
        if let Ok(content) = tail(&path) {
            add(name, content);
        }
    }
    entries
}

fn tail(path: &Path) -> std::io::Result<Vec<u8>> {
    let mut file = File::open(path)?;
    let skipped = file.metadata()?.len().saturating_sub(MAX_FILE_BYTES);
    file.seek(SeekFrom::Start(skipped))?;
    let mut content = Vec::new();
    file.take(MAX_FILE_BYTES).read_to_end(&mut content)?;
    if skipped > 0 {
        // Half a secret would not be recognized.
        let line = content.iter().position(|byte| *byte == b'\n');
        content.drain(..line.unwrap_or(0));
    }
    Ok(content)
}

fn pack(directory: &str, entries: &Entries, redactor: &Redactor) -> anyhow::Result<Vec<u8>> {
    let mut archive = tar::Builder::new(GzEncoder::new(Vec::new(), Compression::default()));
    for (name, content) in entries {
        let content = redactor.redact(content);
        let mut header = tar::Header::new_gnu();
        header.set_size(content.len() as u64);
        header.set_mode(0o600);
        header.set_mtime(Timestamp::now().as_second().unsigned_abs());
        let appended = archive.append_data(&mut header, format!("{directory}/{name}"), &*content);
        appended.with_context(|| format!("cannot pack {name}"))?;
    }
    Ok(archive.into_inner()?.finish()?)
}
