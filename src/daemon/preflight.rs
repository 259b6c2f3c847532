//! Preflight checks, run before anything is changed: at every start, and alone by `--check`.

use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr, TcpListener};

use anyhow::Context;
use sampan_cluster::info;
use sampan_config::{Settings, conflicts};
use sampan_data_dir::MOVE_ASIDE;
use sampan_kubelet::runtime::registries::Registries;
use sampan_network::host_facts;
use sampan_pki::JoinToken;
use sampan_util::disk;

use crate::components::{self, Disabled};
use crate::node::NodeIdentity;
use crate::{access, admission, audit, controlplane, encryption, identity};

/// Validates a server's settings; returns its node, if it has one.
pub(crate) fn server(settings: &Settings) -> anyhow::Result<Option<NodeIdentity>> {
    if has_joined(settings)? && !disk::exists(&settings.server_dir())? {
        anyhow::bail!(
            "{} is the data directory of an agent, and a server would stop its Pods: use another --data-dir, or \
             {MOVE_ASIDE}",
            settings.data_dir.display()
        );
    }
    crate::witness::check(settings)?;
    if settings.witness {
        check_token(settings)?;
        crate::datastore::check(settings)?;
        return Ok(None);
    }
    Disabled::of(settings)?;
    sampan_pki::files::check_regular_file(&settings.write_kubeconfig).context(
        "option --write-kubeconfig: expected a regular file, or a path that does not exist yet",
    )?;
    crate::group::of_kubeconfig(settings)?;
    check_token(settings)?;
    crate::datastore::check(settings)?;
    controlplane::static_tokens(settings)?;
    audit::check(settings)?;
    identity::check(settings)?;
    access::check(settings)?;
    encryption::check(settings)?;
    sampan_backup::schedule::parse(settings)?;
    if settings.backups.s3.is_enabled {
        sampan_volumes_backup_repository::Repository::of_s3_options(&settings.backups.s3)?;
    }
    admission::configuration(settings)?;
    components::scheduler::configuration(settings)?;
    if let Some(before) = info::read_cache(&controlplane::cluster_file(settings)) {
        let now = controlplane::cluster_info(settings, String::new())?;
        refuse_change(&before, &now)?;
    }
    if settings.disable_agent {
        return Ok(None);
    }
    need_root(
        "a server runs containers and sets up their network",
        ", or run the control plane alone with --disable-agent",
    )?;
    let node = NodeIdentity::of(settings)?;
    refuse_own_addresses(settings, &node.ips)?;
    Ok(Some(node))
}

/// Validates an agent's settings; returns its node.
pub(crate) fn agent(settings: &Settings) -> anyhow::Result<NodeIdentity> {
    settings
        .server
        .as_ref()
        .context("an agent needs --server, the URL of a server to join")?;
    if disk::exists(&settings.server_dir().join("db"))? {
        anyhow::bail!(
            "{} is the data directory of a server: use another --data-dir, or {MOVE_ASIDE}",
            settings.data_dir.display()
        );
    }
    Disabled::of(settings)?;
    if !check_token(settings)? && !has_joined(settings)? {
        return Err(sampan_cluster::join::JoinError::NoToken.into());
    }
    need_root("an agent runs containers and sets up their network", "")?;
    NodeIdentity::of(settings)
}

pub(crate) fn has_joined(settings: &Settings) -> Result<bool, disk::Error> {
    disk::exists(&settings.agent_dir().join("tls/server-ca.crt"))
}

/// Tells a user who may not look into the data directory to become root, before a read of it fails.
pub(crate) fn check_access(settings: &Settings) -> anyhow::Result<()> {
    let reads = [
        has_joined(settings),
        disk::exists(&settings.server_dir().join("db")),
    ];
    let mut errors = reads.into_iter().filter_map(Result::err);
    let Some(denied) = errors.find(|error| error.kind() == ErrorKind::PermissionDenied) else {
        return Ok(());
    };
    need_root(
        &format!("{denied}; it is in the data directory"),
        ", or choose another one with --data-dir",
    )
}

/// Missing directories are created, so the nearest existing ancestor must be a directory.
pub(crate) fn check_paths(settings: &Settings) -> anyhow::Result<()> {
    let path = &settings.data_dir;
    let found = path.ancestors().find_map(|above| {
        let metadata = std::fs::metadata(above).ok()?;
        Some((above, metadata))
    });
    match found {
        Some((above, metadata)) if !metadata.is_dir() => anyhow::bail!(
            "option --data-dir: {}: {} is {}; expected a directory, or a path where one can be created",
            path.display(),
            above.display(),
            sampan_util::file::describe_type(&metadata)
        ),
        _ => Ok(()),
    }
}

/// Only for `--check`: at a start an invalid file holds up the container runtime, never the API server.
pub(crate) fn registries(settings: &Settings) -> anyhow::Result<()> {
    if settings.container_runtime_endpoint.is_none() {
        Registries::read(&settings.private_registry)?;
    }
    Ok(())
}

/// Whether a token was given; fails if it is malformed.
fn check_token(settings: &Settings) -> anyhow::Result<bool> {
    let token = sampan_cluster::token::given(settings)?;
    let parsed = token.as_deref().map(JoinToken::parse).transpose()?;
    Ok(parsed.is_some())
}

fn need_root(why: &str, or: &str) -> anyhow::Result<()> {
    if rustix::process::geteuid().is_root() {
        return Ok(());
    }
    anyhow::bail!("{why}, which needs root: run it as root (sudo){or}")
}

/// Checks the detected addresses for conflicts; configured ones are checked with the settings.
fn refuse_own_addresses(settings: &Settings, addresses: &[IpAddr]) -> anyhow::Result<()> {
    match conflicts::with_machine(settings, addresses)
        .into_iter()
        .next()
    {
        Some(conflict) => Err(conflict.into()),
        None => Ok(()),
    }
}

/// Checks that this machine has the node's addresses. Only for `--check`: at startup an address may come later.
pub(crate) fn has_addresses(wanted: &[IpAddr]) -> anyhow::Result<()> {
    let all = host_facts::addresses().context("cannot read this machine's addresses")?;
    match wanted
        .iter()
        .find(|ip| !all.contains(ip) && **ip != crate::placeholder::ADDRESS)
    {
        None => Ok(()),
        Some(ip) => {
            let is_useful = |ip: &&IpAddr| !ip.is_loopback();
            let all: Vec<String> = all
                .iter()
                .filter(is_useful)
                .map(IpAddr::to_string)
                .collect();
            anyhow::bail!(
                "option --node-ip={ip}: this machine does not have that address; it has {}",
                all.join(", ")
            )
        }
    }
}

/// Checks that the API port is free or already ours. Only for `--check`: at startup the previous process may still be
/// exiting.
pub(crate) fn has_port(settings: &Settings) -> anyhow::Result<()> {
    crate::api_listener::check_first(&settings.bind_addresses)?;
    let port = settings.https_listen_port;
    for address in &settings.bind_addresses {
        let taken = match TcpListener::bind((*address, port)) {
            Ok(_) => false,
            Err(error) => error.kind() == ErrorKind::AddrInUse,
        };
        if taken && !sampan_data_dir::listens(&settings.data_dir, port) {
            anyhow::bail!(
                "option --https-listen-port={port}: something else listens on {}; choose another port",
                SocketAddr::new(*address, port)
            );
        }
    }
    Ok(())
}

/// Refuses changes to the settings that Nodes, Services and certificates depend on.
pub(crate) fn refuse_change(
    before: &info::ClusterInfo,
    now: &info::ClusterInfo,
) -> anyhow::Result<()> {
    match info::difference(before, now) {
        None => Ok(()),
        Some(difference) => anyhow::bail!(
            "{difference}; existing nodes, Pods and Services depend on it. Use the original value, \
             or another --data-dir for a new cluster"
        ),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn data_lies_in_a_folder() {
        let check = |path: &str| {
            check_paths(&Settings {
                data_dir: path.into(),
                ..Settings::default()
            })
        };
        for (path, what) in [("/dev/null", "a device"), ("/proc/self/stat/x/y", "a file")] {
            let told = check(path).unwrap_err().to_string();
            assert!(
                told.starts_with(&format!("option --data-dir: {path}: ")),
                "{told}"
            );
            assert!(told.contains(what), "{told}");
        }
        assert!(check("/var/lib/there/is/none").is_ok());
        assert!(check("/tmp").is_ok());
    }
}
