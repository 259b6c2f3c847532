//! Starts helm with a clean environment, and keeps it from the host's files where the kernel has Landlock.
//!
//! Checking arguments is not enough for that: a chart's `values.schema.json` can make helm read any path.

use std::ffi::OsString;
use std::fs;
use std::io::{self, Read as _};
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use landlock::{
    ABI, Access as _, AccessFs, Ruleset, RulesetAttr as _, RulesetCreatedAttr as _, RulesetError,
    path_beneath_rules,
};
use rustix::mount::{MountPropagationFlags, mount_bind, mount_change};
use rustix::thread::{UnshareFlags, unshare_unsafe};
use tokio::process::{Child, Command};

use super::command::{KUBECONFIG_FILE, REGISTRY_FILE, REPOSITORIES_FILE};
use super::service::HostEntry;

const HOSTS: &str = "/etc/hosts";
const STANDARD_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";
/// For a proxy that intercepts TLS, or a private CA.
const TRUST_VARIABLES: [&str; 2] = ["SSL_CERT_FILE", "SSL_CERT_DIR"];
const NO_PROXY: [&str; 2] = ["NO_PROXY", "no_proxy"];
#[rustfmt::skip]
const PROXY_VARIABLES: [&str; 6] = ["HTTP_PROXY", "http_proxy", "HTTPS_PROXY", "https_proxy", "ALL_PROXY", "all_proxy"];

/// Relative to the run's directory.
const LOCATIONS: [(&str, &str); 8] = [
    ("HOME", ""),
    ("TMPDIR", ""),
    ("KUBECONFIG", KUBECONFIG_FILE),
    ("HELM_CACHE_HOME", ".cache"),
    ("HELM_CONFIG_HOME", ".config"),
    ("HELM_DATA_HOME", ".data"),
    ("HELM_REGISTRY_CONFIG", REGISTRY_FILE),
    ("HELM_REPOSITORY_CONFIG", REPOSITORIES_FILE),
];

/// Libraries, time zones, trusted CAs and the resolver's files, as distributions place them.
#[rustfmt::skip]
const READABLE: &[&str] = &[
    "/lib", "/lib64", "/usr/lib", "/usr/lib64", "/etc/ld.so.cache", "/nix/store", "/dev/urandom",
    "/etc/localtime", "/usr/share/zoneinfo",
    "/etc/ssl/certs", "/etc/ssl/cert.pem", "/etc/ssl/ca-bundle.pem", "/etc/pki/tls/certs", "/etc/pki/ca-trust", "/etc/ca-certificates",
    "/usr/share/ca-certificates", "/usr/local/share/ca-certificates", "/var/lib/ca-certificates",
    HOSTS, "/etc/resolv.conf", "/etc/nsswitch.conf", "/etc/host.conf", "/etc/gai.conf", "/etc/services",
];

#[derive(Clone)]
pub(super) struct Sandbox {
    helm: PathBuf,
    directory: PathBuf,
    pub(super) environment: Vec<(&'static str, OsString)>,
    /// Takes the place of the host's file.
    hosts_file: Option<PathBuf>,
    is_confined: bool,
}

impl Sandbox {
    pub(super) fn new(
        helm: &Path,
        directory: &Path,
        api_address: IpAddr,
        repository: Option<&HostEntry>,
    ) -> io::Result<Self> {
        let is_confined = is_plain_executable(helm);
        let mut direct = Vec::from_iter(repository.iter().flat_map(|one| one.names.clone()));
        direct.extend((!api_address.is_loopback()).then(|| api_address.to_string()));
        let mut environment = inherited(|name| std::env::var_os(name), &direct);
        environment.extend(LOCATIONS.map(|(name, path)| (name, directory.join(path).into())));
        // Helm looks there for credential helpers, which would give it the logins of the host's root.
        let path = match is_confined {
            true => directory.join(".bin").into(),
            false => STANDARD_PATH.into(),
        };
        environment.push(("PATH", path));
        let go_settings = sampan_host::memory::go_environment().into_iter();
        environment.extend(go_settings.map(|(name, value)| (name, value.into())));
        let mut hosts_file = None;
        if let Some(HostEntry { address, names }) = repository {
            let own = fs::read_to_string(HOSTS).unwrap_or_default();
            let path = hosts_file.insert(directory.join(".hosts"));
            fs::write(path, format!("{address} {}\n{own}", names.join(" ")))?;
        }
        Ok(Self {
            helm: helm.to_owned(),
            directory: directory.to_owned(),
            environment,
            hosts_file,
            is_confined,
        })
    }

    /// Mount namespaces and Landlock apply to a thread and its children, so each start has a thread of its own.
    pub(super) async fn spawn(&self, arguments: &[String]) -> io::Result<Child> {
        let mut command = Command::new(&self.helm);
        command
            .args(arguments)
            .env_clear()
            .envs(self.environment.iter().cloned())
            .current_dir(&self.directory)
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .kill_on_drop(true);
        let (sandbox, runtime) = (self.clone(), tokio::runtime::Handle::current());
        let (sender, receiver) = tokio::sync::oneshot::channel();
        std::thread::Builder::new().spawn(move || {
            let _context = runtime.enter();
            drop(sender.send(sandbox.enter().and_then(|()| command.spawn())));
        })?;
        receiver.await.map_err(io::Error::other)?
    }

    fn enter(&self) -> io::Result<()> {
        if let Some(file) = &self.hosts_file {
            replace_hosts(file).map_err(|error| {
                io::Error::other(format!(
                    "a repository behind a Service needs root and {HOSTS}: {error}"
                ))
            })?;
        }
        match self.is_confined {
            true => self.confine().map_err(io::Error::other),
            false => Ok(()),
        }
    }

    /// Does nothing on a kernel without Landlock.
    fn confine(&self) -> Result<(), RulesetError> {
        let (all, read) = (AccessFs::from_all(ABI::V3), AccessFs::from_read(ABI::V3));
        let trusted = self.environment.iter();
        let trusted = trusted.filter(|(name, _)| TRUST_VARIABLES.contains(name));
        let trusted = trusted.flat_map(|(_, paths)| std::env::split_paths(paths));
        let readable = READABLE.iter().map(PathBuf::from).chain(trusted);
        let writable = [self.directory.as_path(), Path::new("/dev/null")];
        Ruleset::default()
            .handle_access(all)?
            .create()?
            .add_rules(path_beneath_rules(writable, all))?
            .add_rules(path_beneath_rules(readable, read))?
            .add_rules(path_beneath_rules([&self.helm], read))?
            .restrict_self()
            .map(drop)
    }
}

fn replace_hosts(file: &Path) -> rustix::io::Result<()> {
    // SAFETY: file descriptors stay shared with the other threads.
    unsafe { unshare_unsafe(UnshareFlags::NEWNS) }?;
    let downstream = MountPropagationFlags::REC | MountPropagationFlags::DOWNSTREAM;
    mount_change("/", downstream)?;
    mount_bind(file, HOSTS)
}

/// A script, a snap or a version manager's shim starts other programs, and we cannot know what they need.
fn is_plain_executable(helm: &Path) -> bool {
    let mut magic = [0; 4];
    let read = fs::File::open(helm).and_then(|mut file| file.read_exact(&mut magic));
    let target = helm.canonicalize().unwrap_or_default();
    let name = target.file_name().unwrap_or_default().to_string_lossy();
    read.is_ok() && magic == *b"\x7fELF" && name.starts_with("helm")
}

/// What helm gets of the server's environment. The hosts in `direct` bypass a proxy.
pub(super) fn inherited(
    variable: impl Fn(&str) -> Option<OsString>,
    direct: &[String],
) -> Vec<(&'static str, OsString)> {
    let names = PROXY_VARIABLES.into_iter().chain(NO_PROXY);
    let found = |name| Some((name, variable(name).filter(|value| !value.is_empty())?));
    let mut all = Vec::from_iter(names.chain(TRUST_VARIABLES).filter_map(found));
    if !direct.is_empty() && all.iter().any(|(name, _)| PROXY_VARIABLES.contains(name)) {
        let given = NO_PROXY.into_iter().find_map(found);
        let given = given.map(|(_, list)| list.to_string_lossy().into_owned());
        let list = Vec::from_iter(given.into_iter().chain(direct.to_vec())).join(",");
        all.retain(|(name, _)| !NO_PROXY.contains(name));
        all.extend(NO_PROXY.map(|name| (name, list.clone().into())));
    }
    all
}
