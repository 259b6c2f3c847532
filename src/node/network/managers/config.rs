//! The setting that excludes our links from each manager, and the file that holds it. Paths are relative to `root`.

use std::path::Path;

use sampan_host::{Change, Journal};
use sampan_util::disk;

use super::{Error, Manager, fixed_names};
use crate::names::{HOST_LINK_DIGITS, HOST_LINK_PREFIX};

const HEADER: &str = "# Written by sampan, and removed by `sampan uninstall`.\n";

/// Where the setting goes: into the first that can be written, since `/etc` may be read-only. NetworkManager gives
/// precedence to the last name, and systemd-networkd to the first.
pub(super) fn paths(manager: Manager) -> &'static [&'static str] {
    match manager {
        Manager::Nm => &[
            "etc/NetworkManager/conf.d/zz-sampan.conf",
            "run/NetworkManager/conf.d/zz-sampan.conf",
        ],
        Manager::Networkd => &[
            "etc/systemd/network/00-00-sampan.network",
            "run/systemd/network/00-00-sampan.network",
        ],
        Manager::Dhcpcd => &["etc/dhcpcd.conf"],
    }
}

pub(super) fn setting(manager: Manager) -> String {
    let patterns = |digit: &str| {
        let pods = format!("{HOST_LINK_PREFIX}{}", digit.repeat(HOST_LINK_DIGITS));
        Vec::from_iter(fixed_names().map(str::to_owned).chain([pods]))
    };
    match manager {
        // A section of our own, because `unmanaged-devices` is a single list that the owner may use. NetworkManager's
        // patterns have no character classes.
        Manager::Nm => format!(
            "[device-sampan]\nmatch-device=interface-name:{}\nmanaged=0",
            patterns("?").join(";interface-name:")
        ),
        Manager::Networkd => format!(
            "[Match]\nName={}\n[Link]\nUnmanaged=yes",
            patterns("[0-9a-f]").join(" ")
        ),
        // It adds up all such lines.
        Manager::Dhcpcd => format!("denyinterfaces {}", patterns("[0-9a-f]").join(" ")),
    }
}

/// Whether a manager that does not run is likely to. Many systems have dhcpcd only as the client for single interfaces,
/// and systemd-networkd without a network.
pub(super) fn is_set_up(manager: Manager, root: &Path) -> bool {
    let exists = |path: &str| disk::exists(&root.join(path)).unwrap_or(false);
    let has_network = |directory: &str| {
        let files = disk::list(&root.join(directory)).ok().flatten();
        let mut files = files.into_iter().flatten();
        files.any(|file| file.extension().is_some_and(|end| end == "network"))
    };
    match manager {
        Manager::Nm => exists("etc/NetworkManager"),
        Manager::Networkd => {
            has_network("etc/systemd/network") || has_network("run/systemd/network")
        }
        Manager::Dhcpcd => {
            exists("etc/systemd/system/multi-user.target.wants/dhcpcd.service")
                || exists("etc/init.d/dhcpcd")
        }
    }
}

/// The file that has the setting.
pub(super) fn find(manager: Manager, root: &Path) -> Option<&'static str> {
    let setting = setting(manager);
    paths(manager).iter().copied().find(|path| {
        let content = disk::read(&root.join(path)).ok().flatten();
        let content = content.unwrap_or_default();
        let text = String::from_utf8_lossy(&content);
        let has_line = |wanted: &str| text.lines().any(|line| line.trim() == wanted);
        setting.lines().all(has_line)
    })
}

/// Writes the setting unless it is in place, and returns whether it did.
pub(super) fn ensure(manager: Manager, root: &Path, journal: &Journal) -> Result<bool, Error> {
    if find(manager, root).is_some() {
        return Ok(false);
    }
    let mut outcome = Ok(false);
    for path in paths(manager) {
        match write(manager, &root.join(path), journal) {
            Ok(()) => return Ok(true),
            Err(error) => outcome = outcome.and(Err(error)),
        }
    }
    outcome
}

fn write(manager: Manager, path: &Path, journal: &Journal) -> Result<(), Error> {
    let setting = setting(manager);
    // dhcpcd has no drop-in directory.
    if manager == Manager::Dhcpcd {
        let change = Change::Line {
            path: path.to_owned(),
            line: setting.clone(),
        };
        return recorded(journal, change, || {
            sampan_host::line::prepend(path, &setting).map(drop)
        });
    }

    if let Some(directory) = path.parent()
        && !disk::exists(directory)?
    {
        let change = Change::Directory {
            path: directory.to_owned(),
            recursive: false,
        };
        recorded(journal, change, || {
            disk::create_dir(directory, disk::EXECUTABLE)
        })?;
    }
    let change = Change::File {
        path: path.to_owned(),
    };
    let content = format!("{HEADER}{setting}\n");
    recorded(journal, change, || {
        disk::write(path, disk::PUBLIC, content.as_bytes())
    })
}

/// Records a change and makes it. One that fails leaves no entry, which an uninstall could not undo on a read-only disk.
fn recorded(
    journal: &Journal,
    change: Change,
    make: impl FnOnce() -> Result<(), disk::Error>,
) -> Result<(), Error> {
    let was_recorded = journal.contains(&change);
    let id = journal.record(change)?;
    let made = make();
    if made.is_err() && !was_recorded {
        journal.forget_entry(id)?;
    }
    Ok(made?)
}
