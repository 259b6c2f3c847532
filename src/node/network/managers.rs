//! Keeps the host's network managers away from our links.
//!
//! A profile for "any Ethernet device", as netplan writes for Raspberry Pi OS, also matches a veth. A machine that boots
//! before its switch then gives its LAN address to one of our links. So each manager gets a setting that names these
//! links and nothing else. It rereads its configuration, and is never restarted.

mod config;
mod control;

use std::path::Path;

use sampan_host::Journal;
use sampan_netlink::route::{Connection, Link};

use self::control::Presence;
use crate::names::is_host_link;
use crate::overlay::LINKS;
use crate::settings::{NODE_LINK, NODE_LINK_PEER};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Manager {
    Nm,
    Networkd,
    Dhcpcd,
}

const MANAGERS: [Manager; 3] = [Manager::Nm, Manager::Networkd, Manager::Dhcpcd];

impl Manager {
    fn name(self) -> &'static str {
        match self {
            Self::Nm => "NetworkManager",
            Self::Networkd => "systemd-networkd",
            Self::Dhcpcd => "dhcpcd",
        }
    }
}

#[derive(Debug, thiserror::Error)]
enum Error {
    #[error(transparent)]
    Journal(#[from] sampan_host::Error),
    #[error(transparent)]
    File(#[from] sampan_util::disk::Error),
    #[error("cannot run `{command}`: {source}")]
    Spawn {
        command: String,
        source: std::io::Error,
    },
    #[error("`{command}` failed: {reason}")]
    Command { command: String, reason: String },
}

/// Excludes our links from every manager of this machine, and takes back those that one has claimed. Call it before the
/// links are created or repaired. A failure does not stop the network: [`problems`] then reports the manager.
pub(crate) fn exclude_links(journal: &Journal) {
    for manager in MANAGERS {
        if let Err(error) = exclude_from(manager, journal) {
            let manager = manager.name();
            tracing::warn!(manager, %error, "failed to exclude our links from a network manager");
        }
    }
}

fn exclude_from(manager: Manager, journal: &Journal) -> Result<(), Error> {
    let root = Path::new("/");
    match control::presence(manager) {
        Presence::Running => {}
        // It may start later in this boot.
        Presence::Stopped if config::is_set_up(manager, root) => {
            return config::ensure(manager, root, journal).map(drop);
        }
        Presence::Stopped | Presence::OtherNamespace => return Ok(()),
    }

    let is_new = config::ensure(manager, root, journal)?;
    let mut claimed = own_links();
    claimed.retain(|link| control::has_claimed(manager, root, link.index).unwrap_or(is_new));
    if is_new || !claimed.is_empty() {
        tracing::info!(
            manager = manager.name(),
            "excluding our links from a network manager"
        );
        control::reload(manager)?;
    }
    // A Pod's link may be gone by now, which must not keep the others claimed.
    let released = Vec::from_iter(claimed.iter().map(|l| control::release(manager, &l.name)));
    released.into_iter().collect()
}

/// A message for each running manager that may still configure our links. It only reads files.
pub fn problems() -> Vec<String> {
    let running = MANAGERS
        .into_iter()
        .filter(|manager| control::presence(*manager) == Presence::Running);
    let indexes = || Vec::from_iter(own_links().iter().map(|link| link.index));
    running
        .filter_map(|manager| problem(manager, Path::new("/"), &indexes()))
        .collect()
}

fn problem(manager: Manager, root: &Path, link_indexes: &[u32]) -> Option<String> {
    let name = manager.name();
    let Some(path) = config::find(manager, root) else {
        return Some(format!(
            "{name} may give this machine's address to one of Sampan's links. Restart sampan; if its log then says that it \
             cannot write /{}, begin that file with these lines and reload {name}: {}",
            config::paths(manager)[0],
            Vec::from_iter(
                config::setting(manager)
                    .lines()
                    .map(|line| format!("`{line}`"))
            )
            .join(", "),
        ));
    };
    let is_claimed = |index: &u32| control::has_claimed(manager, root, *index) == Some(true);
    link_indexes.iter().any(is_claimed).then(|| {
        format!(
            "{name} manages Sampan's links although /{path} excludes them, and may give them this machine's address. \
             Narrow the setting that takes precedence over that file, then restart sampan"
        )
    })
}

/// The names of our links, apart from those of Pods.
fn fixed_names() -> impl Iterator<Item = &'static str> {
    [NODE_LINK, NODE_LINK_PEER].into_iter().chain(LINKS)
}

/// Empty if netlink fails, which the caller's own use of it reports.
fn own_links() -> Vec<Link> {
    let links = Connection::open().and_then(|mut kernel| kernel.links());
    let mut links = links.unwrap_or_default();
    links.retain(|link| is_host_link(&link.name) || fixed_names().any(|name| name == link.name));
    links
}

#[cfg(test)]
mod tests;
