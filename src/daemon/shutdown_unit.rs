//! Ends the containers at a shutdown that finds Sampan stopped. systemd would otherwise wait 90 s for them.
//! The same unit keeps the disks mounted until the containers have ended. OpenRC's script runs the same program.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};
use std::time::Duration;

use sampan_installer::SHUTDOWN_UNIT;

/// The name under which the unit runs this executable.
pub const PROGRAM_NAME: &str = "sampan-end-containers";
const DATA_DIR: &str = "SAMPAN_DATA_DIR";

/// How long systemd has to wait while the containers end, and then the replicated volumes are flushed and stopped.
pub(crate) fn stop_timeout(flush_timeout: Duration) -> Duration {
    flush_timeout.saturating_add(Duration::from_secs(120))
}

/// Leaves a transient unit that has no process, and that systemd stops after Sampan's own.
pub(crate) fn leave(data_dir: &Path, stop_timeout: Duration) {
    let is_systemd_service =
        ["NOTIFY_SOCKET", "INVOCATION_ID"].map(|name| std::env::var_os(name).is_some());
    let ([true, true], Some(executable)) = (
        is_systemd_service,
        sampan_installer::Upgrade::executable_of(data_dir),
    ) else {
        return;
    };
    let mut variable = OsString::from(format!("--setenv={DATA_DIR}="));
    variable.push(data_dir);
    let program = format!("-@{}", executable.display());

    // This fails if the unit is there already.
    let result = Command::new("systemd-run")
        .args(["--no-block", "--remain-after-exit", "--unit", SHUTDOWN_UNIT])
        .args([
            "--description=Containers of Sampan",
            "--property=Before=sampan.service",
        ])
        .arg("--property=After=network.target remote-fs.target")
        // Since drbd-utils 9.26 this unit takes every DRBD device down, and replicated volumes must outlive their Pods.
        .arg("--property=After=drbd-graceful-shutdown.service")
        .args(
            mount_units()
                .split_whitespace()
                .map(|unit| format!("--property=After={}", unit.replace('\\', r"\\"))),
        )
        .arg(format!("--property=ExecStop={program} {PROGRAM_NAME}"))
        .arg(format!(
            "--property=TimeoutStopSec={}",
            stop_timeout.as_secs()
        ))
        .arg(variable)
        .arg("true")
        .output();
    tracing::debug!(?result, "ran systemd-run");
}

/// systemd unmounts a `nofail` disk as soon as a shutdown begins, unless a unit is ordered after it. Disks that are not mounted
/// are left out, because a restart of Sampan would wait for them.
fn mount_units() -> String {
    let escaped = Command::new("systemd-escape")
        .args(["--path", "--suffix=mount", "/"])
        .args(sampan_util::fstab::mounted())
        .output();
    escaped
        .map(|output| String::from_utf8_lossy(&output.stdout).into_owned())
        .unwrap_or_default()
}

/// The unit's stop command. Stopping the unit by hand leaves the containers alone.
pub fn main() -> ExitCode {
    let data_dir = std::env::var_os(DATA_DIR).map(PathBuf::from);
    let Some(data_dir) = data_dir.or_else(sampan_installer::data_location::installed_data_dir)
    else {
        return ExitCode::FAILURE;
    };
    crate::logging::init(false);
    if crate::process::is_openrc_stopping() || crate::process::is_systemd_stopping() {
        sampan_uninstall::end_containers(&data_dir);
    }
    ExitCode::SUCCESS
}
