//! Prepares a machine for its volumes: the module, the tools and the runtime directory.

use std::fs::{self, Permissions};
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::Path;

use parking_lot::Mutex;
use rustix::mount::{self, MountFlags, MountPropagationFlags, UnmountFlags};
use sampan_host::{Change, Journal};
use sampan_util::disk;

use super::{
    Error, InstallTools, RUNTIME, VOLUMES, at, is_owned_by, make_directory, run, status, write,
};

/// A link to the agent directory, made last.
pub(super) const OWNER: &str = "owner";
/// The writable side of [`VOLUMES`].
pub(super) const MOUNT_POINTS: &str = "/run/sampan-replicas/mount-points";
const HELPER_PARAMETER: &str = "/sys/module/drbd/parameters/usermode_helper";
/// This sizes the module's memory pools, and does not limit the number of devices.
const MODULE_OPTIONS: &str = "drbd minor_count=1";
/// The package of the tools loads the module at each boot, by default with 34 MiB more.
const MODULE_FILE: &str = "/etc/modprobe.d/sampan-drbd.conf";

/// The kernel passes an event, and a name that ends in the slot. Exit code 4 lets a node write alone; 1 leaves writes frozen.
/// A lost link or a resync voids a comparison. A resync goes on without its mark, as the comparison after a power cut covers that.
const HELPER: &str = r#"#!/bin/sh
slot=${0%/*}/${2##*-}
case $1 in
fence-peer)
    rm -f "$slot/comparison"
    if [ -e "$slot/grant" ]; then exit 4; else exit 1; fi ;;
before-resync-source) rm -f "$slot/comparison" ;;
before-resync-target)
    : >"$slot/unsettled"
    dd if=/dev/null of="$slot/copy/resyncing" conv=fsync || true ;;
split-brain) : >"$slot/diverged" ;;
esac
"#;

pub(crate) fn prepare(
    agent_dir: &Path,
    journal: &Journal,
    install_tools: Option<InstallTools>,
) -> Result<(), Error> {
    static PREPARING: Mutex<()> = Mutex::new(());
    let _preparing = PREPARING.lock();
    if !disk::exists(status::PATH.as_ref())? {
        run(&format!("modprobe {MODULE_OPTIONS}"))
            .map_err(|error| Error::NoModule(error.to_string()))?;
    }

    if !is_owned_by(agent_dir)? {
        check_module(&status::read()?)?;
        if let Some(install_tools) = install_tools {
            write_module_options(journal)?;
            install_tools().map_err(Error::Install)?;
        }
        create_runtime_directory()?;
        at(Path::new(RUNTIME).join(OWNER), |link| {
            symlink(agent_dir, link)
        })?;
    }
    write_helper()?;
    write(HELPER_PARAMETER, &format!("{RUNTIME}/helper"))
}

/// Checks `/proc/drbd` before the first use of the module.
///
/// DRBD 9 is refused in its 8.4 mode too, because one writer is guaranteed only by 8.4's fencing.
fn check_module(status: &str) -> Result<(), Error> {
    let version = status.split_whitespace().nth(1).unwrap_or("unknown");
    if !version.starts_with("8.4.") {
        return Err(Error::ModuleVersion(version.to_owned()));
    }
    // The helper is a setting of the whole machine.
    if status.contains(" cs:") {
        return Err(Error::Foreign);
    }
    Ok(())
}

/// Replaces the helper of an earlier version too. The kernel may be running it.
fn write_helper() -> Result<(), Error> {
    let helper = Path::new(RUNTIME).join("helper");
    let scratch = helper.with_extension("new");
    write(&scratch, HELPER)?;
    at(scratch, |path| {
        fs::set_permissions(path, Permissions::from_mode(0o700))?;
        fs::rename(path, helper)
    })
}

fn write_module_options(journal: &Journal) -> Result<(), Error> {
    if !disk::exists(MODULE_FILE.as_ref())? {
        journal.record(Change::File {
            path: MODULE_FILE.into(),
        })?;
        if let Err(error) = write(MODULE_FILE, &format!("options {MODULE_OPTIONS}\n")) {
            tracing::warn!(%error, "the drbd module may take more memory after the next boot");
        }
    }
    Ok(())
}

fn create_runtime_directory() -> Result<(), Error> {
    make_directory(RUNTIME)?;
    // An earlier attempt may have got this far.
    let _ = mount::unmount(RUNTIME, UnmountFlags::DETACH);
    at(RUNTIME, |path| {
        mount::mount(
            "tmpfs",
            path,
            "tmpfs",
            MountFlags::NOSUID | MountFlags::NODEV,
            c"mode=700,size=16m",
        )
    })?;

    // A container runtime creates a missing host path. Here that must fail, or an app would start on an empty directory.
    make_directory(MOUNT_POINTS)?;
    make_directory(VOLUMES)?;
    at(VOLUMES, |path| {
        mount::mount_bind(MOUNT_POINTS, path)?;
        mount::mount_remount(path, MountFlags::BIND | MountFlags::RDONLY, "")?;
        mount::mount_change(path, MountPropagationFlags::PRIVATE)?;
        mount::mount_change(path, MountPropagationFlags::SHARED)
    })
}

pub(super) fn undo() -> Result<(), Error> {
    at(RUNTIME, |path| mount::unmount(path, UnmountFlags::DETACH))?;
    at(RUNTIME, |path| fs::remove_dir(path))?;
    // This resets the helper.
    run("modprobe -r drbd").or_else(|_| write(HELPER_PARAMETER, "/sbin/drbdadm"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_unused_module_of_version_8_4_is_accepted() {
        let unused = "version: 8.4.11 (api:1/proto:86-101)\nsrcversion: 0\n";
        assert!(check_module(unused).is_ok());

        let used = format!("{unused} 0: cs:Connected ro:Primary/Secondary\n");
        assert!(matches!(check_module(&used), Err(Error::Foreign)));

        let later = "version: 9.3.3 (api:2/proto:86-123) (compat 8.4)\n";
        assert!(
            matches!(check_module(later), Err(Error::ModuleVersion(found)) if found == "9.3.3")
        );
    }
}
