//! Copies into a volume in memory at the Pod's expense.
//!
//! The kernel charges a page of a tmpfs to the cgroup of the process that writes it, and a thread cannot have a memory
//! cgroup of its own. So a child process makes the copy, in a cgroup below the Pod's. The charge outlasts both.

use std::ffi::OsString;
use std::fs::{self, File};
use std::io;
use std::os::fd::AsFd as _;
use std::os::unix::process::{CommandExt as _, ExitStatusExt as _};
use std::path::Path;
use std::process::{Command, ExitCode};

use super::copy::copy_tree;
use super::fd_path;

/// The name by which the executable is called to run [`main`].
pub const PROGRAM_NAME: &str = "sampan-fill";
/// In cgroup v2, the Pod's own cgroup can hold no process.
const CGROUP_NAME: &str = "fill";
/// The magic numbers of tmpfs and ramfs.
const IN_MEMORY: [u32; 2] = [0x0102_1994, 0x8584_58f6];

/// Whether the files of this directory take memory that the kernel cannot reclaim.
pub(super) fn is_in_memory(directory: &File) -> io::Result<bool> {
    let kind = rustix::fs::fstatfs(directory)?.f_type;
    Ok(IN_MEMORY.contains(&(kind as u32)))
}

/// Like [`copy_tree`], charged to the memory cgroup with this directory. Blocking.
pub(super) fn copy(source: &File, target: &File, pod_cgroup: &Path) -> io::Result<()> {
    let cgroup = pod_cgroup.join(CGROUP_NAME);
    fs::create_dir_all(&cgroup)?;
    let output = Command::new("/proc/self/exe")
        .arg0(PROGRAM_NAME)
        .arg(&cgroup)
        .env_clear()
        .stdin(File::open(fd_path(source))?)
        .stdout(File::open(fd_path(target))?)
        .output();
    if let Err(error) = fs::remove_dir(&cgroup) {
        tracing::debug!(%error, "failed to remove the cgroup of a fill; it goes with the Pod's");
    }

    let output = output?;
    if output.status.success() {
        return Ok(());
    }
    let message = String::from_utf8_lossy(&output.stderr);
    Err(io::Error::other(match output.status.signal() {
        Some(libc::SIGKILL) => "its files count against the Pod's memory, and do not fit".into(),
        Some(_) => format!("the copy ended with {}", output.status),
        None => message.trim().to_owned(),
    }))
}

/// The child process. Its argument is the cgroup to join; its standard input and output are the two directories.
pub fn main(arguments: &[OsString]) -> ExitCode {
    match join_and_copy(arguments) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("{error}");
            ExitCode::FAILURE
        }
    }
}

fn join_and_copy(arguments: &[OsString]) -> io::Result<()> {
    let [cgroup] = arguments else {
        return Err(io::Error::other("expected the directory of a cgroup"));
    };
    // With the kubelet's score, the OOM killer would take the Pod's containers first.
    fs::write("/proc/self/oom_score_adj", "1000")?;
    fs::write(Path::new(cgroup).join("cgroup.procs"), "0")?;

    let source = File::from(io::stdin().as_fd().try_clone_to_owned()?);
    let target = File::from(io::stdout().as_fd().try_clone_to_owned()?);
    copy_tree(&source, &target)
}
