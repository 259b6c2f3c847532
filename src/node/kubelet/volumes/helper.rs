//! Volumes that a program of the host mounts: NFS exports, and local block devices with a file system.
//!
//! The programs run as child processes with a timeout and without any shared lock or thread, so a
//! server that hangs holds up only the Pods that use it.

use super::{Error, mount};
use crate::runtime::binaries;
use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;
use sampan_util::task;
use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::process::{Output, Stdio};
use std::time::Duration;
use tokio::io::AsyncReadExt;

const TIMEOUT: Duration = Duration::from_secs(120);
/// Formatting or checking a large disk on a small board takes minutes, and must not be cut short.
const FORMAT_TIMEOUT: Duration = Duration::from_secs(3600);
const NFS_PACKAGE: &str = "nfs-common (Debian, Ubuntu, Raspberry Pi OS) or nfs-utils";
pub(super) const PLUGINS: [&str; 2] = ["kubernetes.io~nfs", "kubernetes.io~local-device"];

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MountSource {
    Nfs { server: String, path: String },
    Device { path: PathBuf, fs_type: String },
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HelperMount {
    pub source: MountSource,
    pub options: Vec<String>,
    pub read_only: bool,
}

impl HelperMount {
    pub(super) fn plugin(&self) -> &'static str {
        PLUGINS[usize::from(matches!(self.source, MountSource::Device { .. }))]
    }

    fn options(&self, read_only: bool) -> String {
        let mut options = self.options.clone();
        if read_only {
            options.push("ro".to_owned());
        }
        if options.is_empty() {
            "defaults".to_owned()
        } else {
            options.join(",")
        }
    }

    /// Does nothing if it is mounted already, and then does not touch it either.
    pub async fn mount(&self, programs: &Path, target: &Path) -> Result<(), Error> {
        if mount::is_mount_point(target).map_err(Error::file("cannot read", target))? {
            return Ok(());
        }
        super::make_dir(target, 0o750)?;
        let (options, target) = (self.options(self.read_only), target.as_os_str());
        match &self.source {
            MountSource::Nfs { server, path } => {
                let export = nfs_export(server, path)?;
                let helper = Program::find(programs, "mount.nfs", NFS_PACKAGE)?;
                helper
                    .succeed(
                        &[export.as_ref(), target, "-o".as_ref(), options.as_ref()],
                        TIMEOUT,
                    )
                    .await
            }
            MountSource::Device { path, fs_type } => {
                if !self.read_only {
                    let prepare =
                        format_or_check(programs.to_owned(), path.clone(), fs_type.clone());
                    // A task of its own: deleting the Pod must not leave half a file system, or half a repair.
                    task::spawn_plain(prepare)
                        .await
                        .map_err(|error| Error::Source(error.to_string()))??;
                }
                let program = Program::find(programs, "mount", "mount")?;
                let mount = async |options: String| {
                    let arguments = [
                        "-t".as_ref(),
                        fs_type.as_ref(),
                        "-o".as_ref(),
                        options.as_ref(),
                        path.as_os_str(),
                        target,
                    ];
                    program.succeed(&arguments, TIMEOUT).await
                };
                match mount(options).await {
                    // The kernel refuses this while another Pod writes. The containers still get it read-only.
                    Err(_) if self.read_only && is_in_use(path) => mount(self.options(false)).await,
                    result => result,
                }
            }
        }
    }
}

/// A block device that is mounted cannot be opened exclusively.
fn is_in_use(device: &Path) -> bool {
    let flags = OFlags::RDONLY | OFlags::EXCL | OFlags::CLOEXEC;
    rustix::fs::open(device, flags, Mode::empty()).is_err_and(|error| error == Errno::BUSY)
}

/// `server:/path`. The server is a Pod author's text, and must not become an option of the helper.
fn nfs_export(server: &str, path: &str) -> Result<String, Error> {
    let is_legal = |c: char| c.is_ascii_alphanumeric() || "-._:[]%".contains(c);
    if server.starts_with('-') || !server.chars().all(is_legal) {
        return Err(Error::Source(format!(
            "NFS server {server:?} is not a host name or an address"
        )));
    }
    Ok(match server.parse::<std::net::Ipv6Addr>() {
        Ok(address) => format!("[{address}]:{path}"),
        Err(_) => format!("{server}:{path}"),
    })
}

/// Formats a device on which blkid finds nothing: no file system, partition table, RAID or encryption header. Checks any other.
async fn format_or_check(programs: PathBuf, device: PathBuf, fs_type: String) -> Result<(), Error> {
    const NOTHING_FOUND: i32 = 2;
    /// Two Pods of one claim may both find it blank.
    static FORMATTING: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());
    let _formatting = FORMATTING.lock().await;
    // blkid also finds nothing on a device that it cannot read.
    let readable = async {
        tokio::fs::File::open(&device)
            .await?
            .read_exact(&mut [0; 4096])
            .await
    };
    readable
        .await
        .map_err(Error::file("cannot read", &device))?;
    let blkid = Program::find(&programs, "blkid", "util-linux")?;
    let probe = blkid
        .run(&["-p".as_ref(), device.as_os_str()], TIMEOUT)
        .await?;
    if probe.status.code() != Some(NOTHING_FOUND) || !probe.stderr.is_empty() {
        return check(&programs, &device).await;
    }
    if !fs_type.bytes().all(|byte| byte.is_ascii_alphanumeric()) {
        return Err(Error::Source(format!(
            "{fs_type:?} is not a file system type"
        )));
    }
    tracing::info!(device = %device.display(), fs_type, "formatting a blank local volume");
    let mkfs = Program::find(
        &programs,
        &format!("mkfs.{fs_type}"),
        &format!("with the tools for {fs_type}"),
    )?;
    mkfs.succeed(&[device.as_os_str()], FORMAT_TIMEOUT).await
}

/// Repairs what is safe to repair, as upstream does. Only errors that remain keep the device from being mounted.
async fn check(programs: &Path, device: &Path) -> Result<(), Error> {
    /// A bit of fsck's exit code.
    const ERRORS_LEFT: i32 = 4;
    if is_in_use(device) {
        return Ok(());
    }
    let Ok(fsck) = Program::find(programs, "fsck", "util-linux") else {
        tracing::warn!(device = %device.display(), "fsck is not installed, so the volume is not checked");
        return Ok(());
    };

    let arguments = ["-a".as_ref(), device.as_os_str()];
    let output = fsck.run(&arguments, FORMAT_TIMEOUT).await?;
    let report = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    let (device, report) = (device.display(), report.trim());
    match output.status.code() {
        Some(0) => Ok(()),
        Some(code) if code & ERRORS_LEFT == 0 => {
            tracing::warn!(%device, code, "fsck: {report}");
            Ok(())
        }
        _ => Err(Error::Source(format!(
            "fsck found errors on {device} that it cannot repair by itself; copy the device, then run `fsck {device}`: {report}"
        ))),
    }
}

struct Program(PathBuf);

impl Program {
    fn find(own: &Path, name: &str, package: &str) -> Result<Self, Error> {
        let missing = || {
            Error::Source(format!(
                "{name} is not installed on this node: install the package {package}"
            ))
        };
        binaries::locate(own, name).map(Self).ok_or_else(missing)
    }

    async fn run(&self, arguments: &[&OsStr], limit: Duration) -> Result<Output, Error> {
        let mut command = tokio::process::Command::new(&self.0);
        command
            .args(arguments)
            .env_remove("NOTIFY_SOCKET")
            .stdin(Stdio::null())
            .kill_on_drop(true);
        let late = |_| {
            Error::Source(format!(
                "{} timed out after {} s",
                self.0.display(),
                limit.as_secs()
            ))
        };
        let output = tokio::time::timeout(limit, command.output())
            .await
            .map_err(late)?;
        output.map_err(Error::file("cannot run", &self.0))
    }

    async fn succeed(&self, arguments: &[&OsStr], limit: Duration) -> Result<(), Error> {
        let Output {
            status,
            stdout,
            stderr,
        } = self.run(arguments, limit).await?;
        if status.success() {
            return Ok(());
        }
        let output = [stderr, stdout].concat();
        let output = String::from_utf8_lossy(&output);
        Err(Error::Source(format!(
            "{} failed: {status}: {}",
            self.0.display(),
            output.trim()
        )))
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn the_server_stays_one_operand() {
        assert_eq!(nfs_export("nas.lan", "/a b").unwrap(), "nas.lan:/a b");
        assert_eq!(nfs_export("fd00::1", "/x").unwrap(), "[fd00::1]:/x");
        assert!(nfs_export("-oremount", "/x").is_err() && nfs_export("a,b", "/x").is_err());
    }

    #[tokio::test]
    async fn a_file_system_is_repaired_or_else_not_mounted() {
        let programs = Path::new("/nowhere");
        let image = std::env::temp_dir().join(format!("sampan-fsck-{}", std::process::id()));
        std::fs::File::create(&image)
            .unwrap()
            .set_len(4 << 20)
            .unwrap();
        let prepare = || format_or_check(programs.to_owned(), image.clone(), "ext4".to_owned());
        let debugfs = async |request: &str| {
            let program = Program::find(programs, "debugfs", "e2fsprogs").unwrap();
            let arguments = ["-wR".as_ref(), request.as_ref(), image.as_os_str()];
            String::from_utf8(program.run(&arguments, TIMEOUT).await.unwrap().stdout).unwrap()
        };
        prepare().await.unwrap();

        debugfs("ssv state 2").await;
        assert!(debugfs("stats").await.contains("with errors"));
        prepare().await.unwrap();
        assert!(!debugfs("stats").await.contains("with errors"));

        debugfs("clri <2>").await;
        debugfs("ssv state 2").await;
        let error = prepare().await.unwrap_err().to_string();
        assert!(error.contains("cannot repair"), "{error}");
        std::fs::remove_file(&image).unwrap();
    }

    #[test]
    fn a_missing_helper_names_its_package() {
        let error = Program::find("/nowhere".as_ref(), "mount.nfs-missing", NFS_PACKAGE)
            .err()
            .unwrap();
        assert!(
            error.to_string().contains("install the package nfs-common"),
            "{error}"
        );
    }
}
