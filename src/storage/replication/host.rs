//! What replicated volumes need of a machine. Everything here blocks.

pub(crate) mod device;
pub(crate) mod files;
mod filesystem;
mod firewall;
pub(crate) mod progress;
pub(crate) mod setup;
mod shutdown;
mod status;

use std::io::{self, Read as _};
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use sampan_util::disk;

pub(crate) use device::Slot;
pub use device::port;
pub use shutdown::{FlushFailure, StopReason, announce_stop, begin_stop, stop_all};

/// A tmpfs of our own, because the kernel runs a helper from it and `/run` may forbid that.
const RUNTIME: &str = "/run/sampan-replicas";
/// The same on every node, as a PersistentVolume has one path.
pub const VOLUMES: &str = "/run/sampan-replicas/volumes";
/// Pods get this directory of the file system, since some databases refuse one with a `lost+found`.
const DATA: &str = "data";
/// In the storage directory it holds the copies, and in the agent directory a link to each.
pub const REPLICAS: &str = "replicas";

const COMMAND_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(10);
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Installs the packages of DRBD's tools, if they are missing.
pub type InstallTools = fn() -> Result<(), InstallError>;
pub type InstallError = Box<dyn std::error::Error + Send + Sync>;

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("{}: {cause}", path.display())]
    File { path: PathBuf, cause: io::Error },
    #[error("{command} failed: {output}")]
    Command {
        command: String,
        code: Option<i32>,
        output: String,
    },
    #[error("the kernel has no drbd module ({0}); on Ubuntu, install linux-modules-extra")]
    NoModule(String),
    #[error("another program uses DRBD on this node")]
    Foreign,
    #[error(
        "its drbd module is version {0}, and only 8.4 is supported; boot a kernel that has it, or remove drbd-dkms. The copy is kept"
    )]
    ModuleVersion(String),
    #[error(
        "its address {0} is public, and DRBD does not encrypt; set --node-ip to an address of a LAN or a VPN"
    )]
    PublicAddress(IpAddr),
    #[error("{0}; `sampan volume trash` shows what deleted claims still take")]
    NoSpace(io::Error),
    #[error("{cause}; once you have checked the app's data, remove the replaced copy: rm -r {}", aside.display())]
    NoSpaceBesideReplaced { cause: io::Error, aside: PathBuf },
    #[error("volume {0} already has the same device on this node")]
    SlotTaken(String),
    #[error("{} is damaged, or from a newer version", .0.display())]
    Record(PathBuf),
    #[error(
        "volume {volume} was stopped as in a power cut, because {cause}: what the app had not flushed itself may be lost"
    )]
    NotFlushed { volume: String, cause: FlushFailure },
    #[error(
        "volume {0} has lost its standby before all data was written; start Sampan again to keep that data, or repeat this command to give it up"
    )]
    FrozenInFlush(String),
    #[error(transparent)]
    Disk(#[from] disk::Error),
    #[error("cannot restrict the volume's port: {0}")]
    Firewall(#[from] sampan_netlink::Error),
    #[error(transparent)]
    Install(InstallError),
    #[error(transparent)]
    Journal(#[from] sampan_host::Error),
    #[error(transparent)]
    NotMounted(#[from] sampan_util::fstab::NotMounted),
}

/// Adds the path to the error of a file operation.
pub(crate) fn at<T, E: Into<io::Error>>(
    path: impl AsRef<Path>,
    operation: impl FnOnce(&Path) -> Result<T, E>,
) -> Result<T, Error> {
    operation(path.as_ref()).map_err(|error| Error::File {
        path: path.as_ref().to_owned(),
        cause: error.into(),
    })
}

fn read_required(path: &Path) -> Result<String, Error> {
    let text = disk::read_text(path)?;
    at(path, |_| text.ok_or(io::ErrorKind::NotFound))
}

/// The target of a symbolic link, or `None` if there is no link.
pub(crate) fn read_link(path: &Path) -> Result<Option<PathBuf>, Error> {
    if disk::entry(path)?.is_some_and(|entry| entry.is_symlink()) {
        at(path, |path| path.read_link()).map(Some)
    } else {
        Ok(None)
    }
}

fn write(path: impl AsRef<Path>, text: &str) -> Result<(), Error> {
    at(path, |path| std::fs::write(path, text))
}

fn make_directory(path: impl AsRef<Path>) -> Result<(), Error> {
    use std::os::unix::fs::DirBuilderExt as _;
    at(path, |path| {
        std::fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(path)
    })
}

fn unless_missing(result: io::Result<()>) -> io::Result<()> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result,
    }
}

/// The directory that Pods mount. It exists only on the primary.
pub fn data_path(volume: &str) -> PathBuf {
    Path::new(VOLUMES).join(volume).join(DATA)
}

/// The inverse of [`data_path`].
pub fn volume_at(path: &Path) -> Option<&str> {
    let volume = path.parent()?.file_name()?.to_str()?;
    (data_path(volume) == path).then_some(volume)
}

/// False if that is unknown, so that nothing is read from or written to the bare mount point.
pub fn is_mounted(volume: &str) -> bool {
    let slot = Slot::of(volume).ok().flatten();
    slot.is_some_and(|slot| slot.details().is_ok_and(|details| details.is_mounted))
}

/// Runs a line of plain words.
fn run(line: &str) -> Result<(), Error> {
    run_within(COMMAND_TIMEOUT, &mut sampan_host::programs::command(line))
}

/// Work that a frozen volume can block runs in a child, so that Sampan itself can always exit.
fn run_within(timeout: Duration, command: &mut Command) -> Result<(), Error> {
    // Later arguments may hold the shared secret.
    let name = format!(
        "{} {}",
        command.get_program().display(),
        command.get_args().next().unwrap_or_default().display()
    );
    let failed = |code, output: String| Error::Command {
        command: name.clone(),
        code,
        output,
    };
    command.env("PATH", "/usr/sbin:/usr/bin:/sbin:/bin");
    command.env("LC_ALL", "C");
    let spawned = command
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn();
    let mut child = spawned.map_err(|error| failed(None, error.to_string()))?;

    let started = Instant::now();
    while started.elapsed() < timeout {
        match child
            .try_wait()
            .map_err(|error| failed(None, error.to_string()))?
        {
            None => {
                std::thread::sleep((started.elapsed() / 10).clamp(POLL_INTERVAL, MAX_POLL_INTERVAL))
            }
            Some(status) if status.success() => return Ok(()),
            Some(status) => {
                let mut output = String::new();
                drop(
                    child
                        .stderr
                        .take()
                        .map(|mut pipe| pipe.read_to_string(&mut output)),
                );
                return Err(failed(
                    status.code(),
                    format!("{} ({status})", output.trim().replace('\n', "; ")),
                ));
            }
        }
    }

    drop(child.kill());
    drop(std::thread::Builder::new().spawn(move || child.wait()));
    Err(failed(None, format!("no result within {timeout:?}")))
}

/// Whether this agent has prepared the machine. True if that is unknown, so that a stop is tried and names the error.
pub fn is_in_use_by(agent_dir: &Path) -> bool {
    is_owned_by(agent_dir).unwrap_or(true)
}

fn is_owned_by(agent_dir: &Path) -> Result<bool, Error> {
    let owner = read_link(&Path::new(RUNTIME).join(setup::OWNER))?;
    Ok(owner.is_some_and(|owner| owner == agent_dir))
}
