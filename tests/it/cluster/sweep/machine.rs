//! A machine that is cheap to copy: a directory in memory, which `boot.c` runs as the root of namespaces of its own.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io::{BufRead, BufReader};
use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};

use crate::support::run;

pub const EXECUTABLE: &str = "/usr/local/bin/sampan";
/// The same executable as another file, as if it had just been downloaded.
pub const DOWNLOADED: &str = "/opt/sampan";
pub const INJECTOR: &str = "/opt/inject";
/// Larger files are executables. Copies of a machine share them, so they are never damaged.
const MAX_COPIED_BYTES: u64 = 20 << 20;
/// Larger files are executables, or reserved space whose length is all that counts.
const MAX_HASHED_BYTES: u64 = 8 << 20;

/// The directory of one sweep, with its programs and its machines.
pub struct Workspace {
    directory: PathBuf,
    next: AtomicU32,
}

impl Workspace {
    /// Not a `Scratch`, which would uninstall the machines' nodes from the host.
    pub fn new(executable: &Path) -> Self {
        let directory = PathBuf::from(format!("/dev/shm/st{}-sweep", std::process::id()));
        fs::create_dir(&directory).unwrap();
        let workspace = Self {
            directory,
            next: AtomicU32::new(0),
        };

        for name in ["boot", "inject"] {
            let source = format!(
                "{}/tests/it/cluster/sweep/{name}.c",
                env!("CARGO_MANIFEST_DIR")
            );
            let program = workspace.directory.join(name);
            run(Command::new("cc").arg("-o").arg(program).arg(source));
        }
        for name in ["installed", "downloaded"] {
            fs::copy(executable, workspace.directory.join(name)).unwrap();
        }
        workspace
    }

    /// A machine that has the executable and nothing else of Sampan.
    pub fn blank(&self) -> Machine {
        let machine = self.empty();
        for directory in ["/usr/local/bin", "/opt", "/tmp", "/var/lib", "/var/log"] {
            fs::create_dir_all(machine.path(directory)).unwrap();
        }
        symlink("../run", machine.path("/var/run")).unwrap();
        machine.write("/etc/passwd", "root:x:0:0::/root:/bin/sh\n");
        machine.write("/etc/group", "root:x:0:\n");
        machine.write("/etc/hosts", "127.0.0.1 localhost\n");
        machine.write("/etc/resolv.conf", "nameserver 10.97.0.1\n");
        let crun = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/tools/wrappers/crun");
        fs::copy(crun, machine.path("/usr/local/bin/crun")).unwrap();

        for (name, path) in [
            ("installed", EXECUTABLE),
            ("downloaded", DOWNLOADED),
            ("inject", INJECTOR),
        ] {
            fs::hard_link(self.directory.join(name), machine.path(path)).unwrap();
        }
        machine
    }

    pub fn copy(&self, original: &Machine) -> Machine {
        let mut machine = self.empty();
        machine.mounts = original.mounts.clone();
        copy_tree(&original.root, &machine.root);
        machine
    }

    fn empty(&self) -> Machine {
        let number = self.next.fetch_add(1, Ordering::Relaxed);
        Machine {
            root: self.directory.join(number.to_string()),
            mounts: Vec::new(),
        }
    }
}

impl Drop for Workspace {
    fn drop(&mut self) {
        remove_tree(&self.directory);
    }
}

fn remove_tree(directory: &Path) {
    if let Err(error) = fs::remove_dir_all(directory) {
        eprintln!("cannot remove {}: {error}", directory.display());
    }
}

/// Sockets are left out.
fn copy_tree(source: &Path, target: &Path) {
    let metadata = source.symlink_metadata().unwrap();
    if metadata.is_dir() {
        fs::create_dir(target).unwrap();
        fs::set_permissions(target, metadata.permissions()).unwrap();
        for entry in fs::read_dir(source).unwrap() {
            let name = entry.unwrap().file_name();
            copy_tree(&source.join(&name), &target.join(&name));
        }
    } else if metadata.is_symlink() {
        symlink(fs::read_link(source).unwrap(), target).unwrap();
    } else if metadata.len() > MAX_COPIED_BYTES || source.ends_with(&INJECTOR[1..]) {
        // A program that was just written cannot be run while another thread's child still has it open.
        fs::hard_link(source, target).unwrap();
    } else if metadata.len() > MAX_HASHED_BYTES {
        File::create(target)
            .unwrap()
            .set_len(metadata.len())
            .unwrap();
    } else if metadata.is_file() {
        fs::copy(source, target).unwrap();
    }
}

pub fn digest(content: impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    content.hash(&mut hasher);
    hasher.finish()
}

/// Faster than [`digest`] in a build without optimization.
pub fn checksum(content: &[u8]) -> u64 {
    let mut crc = flate2::Crc::new();
    crc.update(content);
    u64::from(crc.amount()) << 32 | u64::from(crc.sum())
}

/// The checksum of each regular file of a machine, by its path there.
pub type Files = BTreeMap<String, u64>;

pub struct Machine {
    root: PathBuf,
    /// The bind mounts of each boot: a directory of the machine, and where it appears.
    pub mounts: Vec<(&'static str, String)>,
}

impl Machine {
    /// Where the test finds a path of the machine.
    pub fn path(&self, path: &str) -> PathBuf {
        self.root.join(path.trim_start_matches('/'))
    }

    /// `None` unless it is a regular file that the machine has for itself.
    pub fn read(&self, path: &str) -> Option<Vec<u8>> {
        let metadata = self.path(path).symlink_metadata().ok()?;
        let is_own = metadata.is_file() && metadata.len() <= MAX_COPIED_BYTES;
        is_own.then(|| fs::read(self.path(path)).unwrap())
    }

    pub fn text(&self, path: &str) -> String {
        String::from_utf8_lossy(&self.read(path).unwrap_or_default()).into_owned()
    }

    pub fn write(&self, path: &str, content: impl AsRef<[u8]>) {
        let path = self.path(path);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, content).unwrap();
    }

    pub fn write_script(&self, path: &str, script: &str) {
        self.write(path, format!("#!/bin/sh\n{script}\n"));
        fs::set_permissions(self.path(path), fs::Permissions::from_mode(0o755)).unwrap();
    }

    pub fn inode(&self, path: &str) -> Option<u64> {
        Some(self.path(path).symlink_metadata().ok()?.ino())
    }

    /// The files with a wanted path. One that a running process removes meanwhile is left out.
    pub fn files(&self, is_wanted: impl Fn(&str) -> bool) -> Files {
        let mut files = Files::new();
        let mut directories = vec![self.root.clone()];
        while let Some(directory) = directories.pop() {
            for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
                let path = entry.path();
                let name = path.to_string_lossy()[self.root.as_os_str().len()..].to_owned();
                match entry.metadata() {
                    Ok(found) if found.is_dir() => directories.push(path),
                    Ok(found) if found.is_file() && is_wanted(&name) => {
                        if found.len() > MAX_HASHED_BYTES {
                            files.insert(name, found.len());
                        } else if let Ok(content) = fs::read(path) {
                            files.insert(name, checksum(&content));
                        }
                    }
                    _ => {}
                }
            }
        }
        files
    }

    /// Only a machine that runs a node needs the host's control groups.
    pub fn boot(&self, has_cgroups: bool) -> Boot<'_> {
        let mut command = Command::new(self.root.with_file_name("boot"));
        command.arg(&self.root);
        for (source, target) in &self.mounts {
            command.arg(self.path(source)).arg(target);
        }
        if has_cgroups {
            command.args(["/sys/fs/cgroup", "/sys/fs/cgroup"]);
        }
        command.stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut holder = command.spawn().unwrap();

        let mut line = String::new();
        let mut output = BufReader::new(holder.stdout.take().unwrap());
        output.read_line(&mut line).unwrap();
        Boot {
            machine: self,
            holder,
            first_process: line.trim().parse().expect("the machine does not boot"),
            processes: Vec::new(),
        }
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        remove_tree(&self.root);
    }
}

/// A running machine. Dropping it kills all its processes.
pub struct Boot<'a> {
    pub machine: &'a Machine,
    holder: Child,
    first_process: u32,
    processes: Vec<Child>,
}

/// A process that [`Boot::spawn`] has started.
#[derive(Clone, Copy)]
pub struct Process(usize);

impl Boot<'_> {
    pub fn command(&self, program: &str) -> Command {
        let mut command = Command::new("nsenter");
        command
            .arg(format!("--target={}", self.first_process))
            .args(["--mount", "--net", "--pid", "--uts", "--", program])
            .env_clear()
            .env("PATH", "/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin")
            .stdin(Stdio::null());
        command
    }

    pub fn shell(&self, line: &str) -> String {
        run(self.command("sh").args(["-ec", line]))
    }

    /// Runs a shell line in the background, with its output in a new file `log`.
    pub fn spawn(&mut self, line: &str, log: &str) -> Process {
        self.machine.write(log, "");
        let log = File::options().append(true).open(self.machine.path(log));
        let log = log.unwrap();
        let mut command = self.command("sh");
        command.args(["-ec", line]);
        command.stdout(log.try_clone().unwrap()).stderr(log);
        self.processes.push(command.spawn().unwrap());
        Process(self.processes.len() - 1)
    }

    /// Whether the process has succeeded; `None` while it runs.
    pub fn result(&mut self, process: Process) -> Option<bool> {
        let status = self.processes[process.0].try_wait().unwrap();
        status.map(|status| status.success())
    }

    /// Whether every thread sleeps. Unlike the passing of time, that tells the same on a busy host.
    pub fn is_idle(&self) -> bool {
        let list = |directory: PathBuf| fs::read_dir(directory).into_iter().flatten().flatten();
        let processes = list(format!("/proc/{}/root/proc", self.first_process).into())
            .filter(|entry| entry.file_name().as_encoded_bytes()[0].is_ascii_digit());
        let mut threads = processes.flat_map(|process| list(process.path().join("task")));
        !threads.any(|thread| {
            let stat = fs::read_to_string(thread.path().join("stat")).unwrap_or_default();
            stat.contains(") R ") || stat.contains(") D ")
        })
    }
}

impl Drop for Boot<'_> {
    fn drop(&mut self) {
        drop(self.holder.stdin.take());
        for process in self.processes.iter_mut().chain([&mut self.holder]) {
            let _ended = process.wait();
        }
    }
}
