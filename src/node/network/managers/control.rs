//! Finds a running manager, reads which links it has claimed, and runs its command-line tool.

use std::io::read_to_string;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::{Duration, Instant};

use sampan_host::change::current_namespace;
use sampan_host::programs;
use sampan_util::disk;

use super::{Error, Manager};

/// A manager that hangs must not keep the Pods from their network.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Of the dhcpcd that serves all interfaces, from version 9 on and before. One for a single interface has another file.
const DHCPCD_PID_FILES: [&str; 2] = ["/run/dhcpcd/pid", "/run/dhcpcd.pid"];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Presence {
    Running,
    /// It runs, but cannot see our links.
    OtherNamespace,
    Stopped,
}

pub(super) fn presence(manager: Manager) -> Presence {
    let namespace = |process: &PathBuf| Some(process.join("ns/net").metadata().ok()?.ino());
    let namespaces = Vec::from_iter(processes(manager).iter().filter_map(namespace));
    if namespaces.contains(&current_namespace()) {
        Presence::Running
    } else if namespaces.is_empty() {
        Presence::Stopped
    } else {
        Presence::OtherNamespace
    }
}

/// The manager's directories in `/proc`.
fn processes(manager: Manager) -> Vec<PathBuf> {
    let proc = Path::new("/proc");
    let name = match manager {
        Manager::Nm => "NetworkManager",
        // The kernel keeps 15 bytes of a name.
        Manager::Networkd => "systemd-network",
        Manager::Dhcpcd => {
            let pid = |file: &&str| read(Path::new(file))?.trim().parse::<u32>().ok();
            let pids = DHCPCD_PID_FILES.iter().filter_map(pid);
            return pids.map(|pid| proc.join(pid.to_string())).collect();
        }
    };
    let mut all = disk::list(proc).ok().flatten().unwrap_or_default();
    all.retain(|process| read(&process.join("comm")).is_some_and(|comm| comm.trim_end() == name));
    all
}

fn read(path: &Path) -> Option<String> {
    disk::read_text(path).ok().flatten()
}

/// Whether the manager's state file says that it manages the link. `None` for dhcpcd, which has no such file.
pub(super) fn has_claimed(manager: Manager, root: &Path, link_index: u32) -> Option<bool> {
    let (directory, signs): (_, &[&str]) = match manager {
        Manager::Nm => ("run/NetworkManager/devices", &["managed=true"]),
        Manager::Networkd => (
            "run/systemd/netif/links",
            &[
                "ADMIN_STATE=configuring",
                "ADMIN_STATE=configured",
                "ADMIN_STATE=failed",
            ],
        ),
        Manager::Dhcpcd => return None,
    };
    let state = read(&root.join(directory).join(link_index.to_string())).unwrap_or_default();
    Some(state.lines().any(|line| signs.contains(&line)))
}

/// Makes the manager reread its configuration, without configuring the owner's links again.
pub(super) fn reload(manager: Manager) -> Result<(), Error> {
    let command = match manager {
        Manager::Nm => "nmcli general reload conf",
        Manager::Networkd => "networkctl reload",
        // It rereads its file, and then rebinds only the named interface, which does not exist.
        Manager::Dhcpcd => "dhcpcd --rebind sampan-none",
    };
    run(command).map(drop)
}

/// Takes back a link that the manager claimed before it had our setting. That may remove our own addresses and routes.
pub(super) fn release(manager: Manager, link: &str) -> Result<(), Error> {
    match manager {
        Manager::Nm => {
            // An unmanaged link would keep the address and the default route of an active profile.
            let state = run(&format!("nmcli -g GENERAL.STATE device show {link}"))?;
            if state.contains("(connect") && !state.contains("externally") {
                run(&format!("nmcli device disconnect {link}"))?;
            }
            run(&format!("nmcli device set {link} managed no")).map(drop)
        }
        // The reload does it.
        Manager::Networkd => Ok(()),
        Manager::Dhcpcd => run(&format!("dhcpcd --release {link}")).map(drop),
    }
}

/// Runs a line of plain words, and returns its short output.
fn run(line: &str) -> Result<String, Error> {
    let cannot_run = |source| Error::Spawn {
        command: line.to_owned(),
        source,
    };
    let failed = |reason: &str| Error::Command {
        command: line.to_owned(),
        reason: reason.trim().to_owned(),
    };
    let mut child = programs::command(line)
        .env("LC_ALL", "C")
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .map_err(cannot_run)?;

    let deadline = Instant::now() + COMMAND_TIMEOUT;
    let status = loop {
        if let Some(status) = child.try_wait().map_err(cannot_run)? {
            break status;
        }
        if Instant::now() > deadline {
            child
                .kill()
                .and_then(|()| child.wait())
                .map_err(cannot_run)?;
            return Err(failed("timed out"));
        }
        std::thread::sleep(POLL_INTERVAL);
    };

    if !status.success() {
        let text = child.stderr.and_then(|pipe| read_to_string(pipe).ok());
        return Err(failed(&text.unwrap_or_else(|| status.to_string())));
    }
    let text = child.stdout.and_then(|pipe| read_to_string(pipe).ok());
    Ok(text.unwrap_or_default())
}
