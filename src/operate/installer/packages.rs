//! Installs the container runtime and other tools from the distribution, without ever removing a package.

use std::path::Path;
use std::time::{Duration, Instant};

use sampan_config::settings::DefaultRuntime;

use crate::programs::{self, capture, command};
use crate::{Error, Manager, Report};

/// Each program with its package.
const RUNTIME: [(&str, &str); 2] = [("containerd", "containerd"), ("runc", "runc")];

/// What apt, apk, pacman and zypper print while another process holds their lock. dnf waits by itself.
const BUSY_MESSAGES: [&str; 4] = [
    "Could not get lock",
    "Unable to lock database",
    "unable to lock database",
    "System management is locked",
];
/// The automatic upgrades after the first boot of a small board can take this long.
const BUSY_TIMEOUT: Duration = Duration::from_secs(30 * 60);
/// For a package that the node can do without.
const OPTIONAL_BUSY_TIMEOUT: Duration = Duration::from_secs(60);
const BUSY_INTERVAL: Duration = Duration::from_secs(2);

/// How hard an installation tries.
#[derive(Clone, Copy)]
struct Effort {
    refreshes: bool,
    busy_timeout: Duration,
}

const REQUIRED: Effort = Effort {
    refreshes: true,
    busy_timeout: BUSY_TIMEOUT,
};

struct PackageManager {
    name: &'static str,
    refresh: Option<&'static str>,
    /// Prints `Remv NAME` for each package that an installation would remove.
    simulate: Option<&'static str>,
    install: &'static str,
}

const fn plain(name: &'static str, install: &'static str) -> PackageManager {
    PackageManager {
        name,
        refresh: None,
        simulate: None,
        install,
    }
}

const MANAGERS: &[PackageManager] = &[
    PackageManager {
        name: "apt-get",
        refresh: Some("update -qq"),
        simulate: Some("install -s --no-install-recommends"),
        install: "install -y -qq --no-install-recommends --no-remove",
    },
    plain("apk", "add --quiet"),
    plain(
        "dnf",
        "install -y -q --setopt=clean_requirements_on_remove=False",
    ),
    plain("pacman", "-S --noconfirm --needed"),
    plain("zypper", "--non-interactive install --no-recommends"),
];

/// Installs what is missing of the runtime and returns those packages. `requested` is `--default-runtime`.
pub fn ensure_runtime(
    data_dir: &Path,
    requested: Option<DefaultRuntime>,
    report: Report,
) -> Result<Vec<String>, Error> {
    // The node also looks there.
    let private_bin = data_dir.join("agent/bin");
    let mut added = ensure(&RUNTIME, Some(&private_bin), REQUIRED, report)?;
    // Debian's package starts a daemon, which would only take memory: the node runs its own.
    if added.iter().any(|name| name == "containerd") && Manager::detect() == Manager::Systemd {
        report(match programs::run("systemctl disable --now containerd") {
            Ok(()) => "disabled the package's containerd service: sampan runs its own".to_owned(),
            Err(error) => format!("warning: {error}"),
        });
    }

    if requested == Some(DefaultRuntime::Crun) {
        let effort = Effort {
            refreshes: added.is_empty(),
            busy_timeout: OPTIONAL_BUSY_TIMEOUT,
        };
        match ensure(&[("crun", "crun")], Some(&private_bin), effort, report) {
            Ok(crun) => added.extend(crun),
            Err(error) => report(format!("warning: Pods will run on runc: {error}")),
        }
    }
    Ok(added)
}

pub fn ensure_restic(report: Report) -> Result<(), Error> {
    ensure_tools(&[("restic", "restic")], report)
}

pub fn ensure_drbd(report: Report) -> Result<(), Error> {
    ensure_tools(
        &[("drbdsetup", "drbd-utils"), ("mke2fs", "e2fsprogs")],
        report,
    )
}

/// Installs the programs that are missing, and notes their packages for `sampan uninstall`.
fn ensure_tools(tools: &[(&str, &str)], report: Report) -> Result<(), Error> {
    let added = ensure(tools, None, REQUIRED, report)?;
    if !added.is_empty()
        && let Some(mut manifest) = crate::Manifest::read()?
    {
        manifest.packages.extend(added);
        manifest.write()?;
    }
    Ok(())
}

fn ensure(
    tools: &[(&str, &str)],
    private_bin: Option<&Path>,
    effort: Effort,
    report: Report,
) -> Result<Vec<String>, Error> {
    let missing: Vec<String> = tools
        .iter()
        .filter(|(program, _)| programs::find(program, private_bin).is_none())
        .map(|&(_, package)| package.to_owned())
        .collect();
    if missing.is_empty() {
        return Ok(missing);
    }
    let packages = missing.join(" ");
    let failed = |reason: String| Error::Packages {
        packages: packages.clone(),
        reason,
    };
    let manager = MANAGERS
        .iter()
        .find(|manager| programs::find(manager.name, None).is_some())
        .ok_or_else(|| failed("found none of apt, apk, dnf, pacman and zypper".to_owned()))?;
    let run = |arguments: &str, packages: &[String]| {
        let mut command = command(&format!("{} {arguments}", manager.name));
        capture(
            command
                .args(packages)
                .env("LC_ALL", "C")
                // Ubuntu's needrestart would restart the service that runs this.
                .env("NEEDRESTART_SUSPEND", "1")
                .env("DEBIAN_FRONTEND", "noninteractive"),
        )
    };
    report(format!("installing {packages} with {}", manager.name));
    if let Some(Err(output)) = manager
        .refresh
        .filter(|_| effort.refreshes)
        .map(|refresh| when_free(|| run(refresh, &[]), effort.busy_timeout, report))
    {
        // One broken repository fails the refresh, and may not be the one we need.
        report(format!(
            "warning: cannot refresh the package lists: {output}"
        ));
    }
    if let Some(Ok(output)) = manager.simulate.map(|simulate| run(simulate, &missing)) {
        let lines = output.lines().filter_map(|line| line.strip_prefix("Remv "));
        let removed: Vec<&str> = lines.filter_map(|line| line.split(' ').next()).collect();
        if !removed.is_empty() {
            let removed = removed.join(" ");
            return Err(Error::PackageConflict { packages, removed });
        }
    }
    when_free(
        || run(manager.install, &missing),
        effort.busy_timeout,
        report,
    )
    .map_err(|output| failed(output + hint(manager.name)))?;
    Ok(missing)
}

/// Repeats a command while another process uses the package manager.
fn when_free(
    run: impl Fn() -> Result<String, String>,
    timeout: Duration,
    report: Report,
) -> Result<String, String> {
    let deadline = Instant::now() + timeout;
    let is_busy = |line: &&str| BUSY_MESSAGES.iter().any(|message| line.contains(message));
    let mut is_reported = false;
    loop {
        let result = run();
        let busy = result
            .as_ref()
            .err()
            .and_then(|output| output.lines().find(is_busy));
        let Some(line) = busy.filter(|_| Instant::now() < deadline) else {
            return result;
        };
        if !is_reported {
            report(format!("waiting for the package manager: {line}"));
            is_reported = true;
        }
        std::thread::sleep(BUSY_INTERVAL);
    }
}

/// The usual cause of a failure. Adding a repository or upgrading the system is the owner's decision.
fn hint(manager: &str) -> &'static str {
    match manager {
        "dnf" => {
            " (on Rocky Linux and AlmaLinux, containerd.io is in Docker's repository, and restic is in EPEL)"
        }
        "pacman" => " (if the package database is outdated, run pacman -Syu first)",
        _ => "",
    }
}
