//! What a reboot needs to know of this machine.

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use k8s_openapi::jiff::Timestamp;
use sampan_util::disk;

/// The Node condition that shows [`pending_reboot`].
pub const CONDITION: &str = "RebootRequired";
const MARKERS: [&str; 2] = ["/run/reboot-required", "/run/reboot-needed"];
/// The limit of `timedatectl`, which the kernel's estimate reaches without NTP.
const MAX_CLOCK_ERROR_MICROS: libc::c_long = 16_000_000;

/// Why the machine needs a reboot, if it does.
pub fn pending_reboot() -> Result<Option<String>, disk::Error> {
    for marker in MARKERS {
        if disk::exists(Path::new(marker))? {
            return Ok(Some(format!("{marker} exists")));
        }
    }

    let system = rustix::system::uname();
    let running = system.release().to_string_lossy();
    let uptime = rustix::time::clock_gettime(rustix::time::ClockId::Boottime);
    let booted_at = Timestamp::now().as_second() - uptime.tv_sec;
    for modules in disk::list(Path::new("/lib/modules"))?.unwrap_or_default() {
        let release = modules.file_name().unwrap_or_default().to_string_lossy();
        // A kernel that the last boot has passed over would be passed over again.
        if is_newer_kernel(&release, &running)
            && disk::metadata(&modules.join("kernel"))?
                .is_some_and(|files| files.ctime() > booted_at)
        {
            return Ok(Some(format!("kernel {release} is installed")));
        }
    }
    Ok(None)
}

/// Whether a release is a later one of the running kernel's flavour.
pub(super) fn is_newer_kernel(release: &str, running: &str) -> bool {
    let (version, flavour) = parse_kernel(release);
    let (running_version, running_flavour) = parse_kernel(running);
    flavour == running_flavour && version > running_version
}

/// The numbers of a release's version, and the words of its flavour, which may have digits too, as `rpi-2712` has.
fn parse_kernel(release: &str) -> (Vec<u64>, Vec<&str>) {
    // These name a distribution's release or archive, and may be followed by the number of a rebuild.
    const TAGS: [&str; 7] = ["", "deb", "bpo", "fc", "el", "arch", "zen"];
    let is_of_version = |word: &&str| TAGS.contains(&word.trim_end_matches(char::is_numeric));
    let words = release.split(['.', '-', '+', '_']);
    let version = words
        .clone()
        .take_while(is_of_version)
        .filter_map(|word| word.trim_start_matches(char::is_alphabetic).parse().ok());
    (version.collect(), words.skip_while(is_of_version).collect())
}

pub(super) fn is_clock_synchronised() -> bool {
    // SAFETY: the structure holds only integers, and with `modes` at zero the call only fills it in.
    unsafe {
        let mut state: libc::timex = std::mem::zeroed();
        libc::adjtimex(&raw mut state) >= 0 && state.maxerror < MAX_CLOCK_ERROR_MICROS
    }
}

/// Whether restic writes here, as for the leader's backup of the cluster or its prune.
pub(super) fn is_backing_up() -> Result<bool, disk::Error> {
    let processes = disk::list(Path::new("/proc"))?.unwrap_or_default();
    Ok(processes.iter().any(|process| is_backup(process)))
}

/// Whether this directory of `/proc` is that of a restic which writes.
///
/// Only root's processes outside containers count: any account, and any Pod, can call itself restic.
pub fn is_backup(process: &Path) -> bool {
    let pid_namespace = |process: &Path| std::fs::read_link(process.join("ns/pid")).ok();
    let command_line = disk::read(&process.join("cmdline")).ok().flatten();
    command_line.is_some_and(|line| is_writing_restic(&line))
        && sampan_lock::process::is_trusted(process)
        && pid_namespace(process) == pid_namespace(Path::new("/proc/self"))
}

fn is_writing_restic(command_line: &[u8]) -> bool {
    let mut words = command_line.split(|byte| *byte == 0);
    words
        .next()
        .is_some_and(|program| program.ends_with(b"restic"))
        && words.any(|word| {
            matches!(
                word,
                b"backup" | b"copy" | b"forget" | b"prune" | b"restore"
            )
        })
}

pub(super) fn boot_id() -> Result<Option<String>, disk::Error> {
    let text = disk::read_text(Path::new("/proc/sys/kernel/random/boot_id"))?;
    Ok(text.map(|text| text.trim().to_owned()))
}
