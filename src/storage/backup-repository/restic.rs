//! Runs restic 0.14 or newer at low priority, with credentials in its environment. restic never outlives this process.

mod transcript;

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, BufRead as _, BufReader, Read, Write as _};
use std::os::fd::AsRawFd as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, RecvTimeoutError, SyncSender};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal};
use sampan_client::Client;
use sampan_config::Settings;
use sampan_config::settings::NodeLink;
use sampan_message::{Untrusted, command};
use sampan_util::file_system::share_disk;
use serde_json::Value;

use self::transcript::{Line, Transcript};
use crate::control::{Control, NoSpace, Reserve};
use crate::disk_watch::DiskWatch;
use crate::lock::{self, ClusterNodes, LockHolder, LockWatcher};
use crate::read::{self, Output, ServerReader};
use crate::{Repository, branch, slow_link};

const INHERITED: [&str; 12] = [
    "PATH",
    "HOME",
    "TMPDIR",
    "SSH_AUTH_SOCK",
    "SSL_CERT_FILE",
    "SSL_CERT_DIR",
    "HTTP_PROXY",
    "HTTPS_PROXY",
    "NO_PROXY",
    "http_proxy",
    "https_proxy",
    "no_proxy",
];
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long restic may transfer nothing: until it has the repository open, and afterwards.
const OPEN_TIMEOUT: Duration = Duration::from_secs(120);
const STALL_TIMEOUT: Duration = Duration::from_mins(30);
/// What counts as a transfer within each: more than progress lines and the renewal of a lock, and under 10 kbit/s.
const OPEN_STEP_BYTES: u64 = 128 << 10;
const STALL_STEP_BYTES: u64 = 1 << 20;
/// How long restic has to remove its lock when it is stopped: usually, and when its link has just dropped.
const STOP_TIMEOUT: Duration = Duration::from_secs(3);
const STOP_TIMEOUT_AFTER_DROP: Duration = Duration::from_secs(60);
const LOCK_RETRY: Duration = Duration::from_secs(3);
/// How long a repository that has been open before may be unreachable, and the time between two attempts.
const REOPEN_TIMEOUT: Duration = Duration::from_secs(20);
const REOPEN_INTERVAL: Duration = Duration::from_secs(2);
const ID_LENGTH: usize = 64;
const MAX_MESSAGE_CHARS: usize = 600;
/// The exit code of a backup that lacks files.
const INCOMPLETE: i32 = 3;

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(
        "restic is not installed on this machine; install it, for example with `apt install restic`"
    )]
    NotInstalled,
    #[error("the password does not open the repository {0}")]
    WrongPassword(String),
    #[error(
        "there is no repository at {0}; a directory must be mounted at that path on every node"
    )]
    NoDirectory(String),
    #[error("cannot open the repository {address}: {reason}")]
    Unreachable { address: String, reason: String },
    #[error(
        "the repository is locked; a lock is removed once its node confirms that its process has ended, or this machine has seen it unchanged for 30 minutes: {0}"
    )]
    Locked(String),
    #[error("restic could not read all files: {message}")]
    Incomplete {
        message: String,
        /// All that it lacks was deleted while restic ran.
        is_only_vanished: bool,
    },
    #[error(
        "some files cannot be restored ({message}); `{}` restores the rest",
        command!("sampan volume restore --partial")
    )]
    Damaged {
        message: String,
        /// As the snapshot names them.
        files: BTreeSet<String>,
    },
    #[error("restic failed: {0}")]
    Failed(String),
    #[error(transparent)]
    NoSpace(#[from] NoSpace),
    /// The call is then repeated with smaller ones.
    #[error("restic's packs do not fit between two drops of the link")]
    PacksTooLarge,
    #[error("that is no ID of a snapshot")]
    InvalidId,
    #[error("the listing is larger than {} MiB: add --shallow, or name a directory with --path", .0 >> 20)]
    TooMuchOutput(usize),
    #[error("this needs the repository itself: run it on a server")]
    NeedsServer,
    #[error(transparent)]
    OnServer(anyhow::Error),
    #[error("cancelled")]
    Cancelled,
    #[error("cannot run restic: {0}")]
    Io(#[from] io::Error),
}

impl Error {
    /// Whether the backend has responded that there is no repository. A backend that does not respond proves nothing.
    pub(super) fn proves_absence(&self) -> bool {
        match self {
            Self::NoDirectory(_) => true,
            Self::Unreachable { reason, .. } => reason.contains("does not exist"),
            _ => false,
        }
    }

    fn is_outage(&self) -> bool {
        matches!(self, Self::Unreachable { .. }) && !self.proves_absence()
    }
}

#[derive(Clone)]
pub struct Restic {
    pub repository: Repository,
    pub control: Control,
    pub reserve: Reserve,
    /// How long to wait for another process's lock.
    pub lock_timeout: Duration,
    pub has_cache: bool,
    pub data_dir: PathBuf,
    /// Set on a server, which can query them about their locks.
    pub nodes: Option<ClusterNodes>,
    /// Whether a run has succeeded. On a fast link, a repository that is unreachable from the start is reported at once.
    pub has_succeeded: Arc<AtomicBool>,
    /// Set by `--link`, or once a run has shown it.
    pub is_link_slow: Arc<AtomicBool>,
    /// Set for a command that goes through a kubeconfig. It can then only [read](Self::read).
    pub server: Option<ServerReader>,
}

/// One run of restic.
#[derive(Default)]
pub struct Call<'a> {
    pub arguments: &'a [&'a str],
    pub directory: Option<&'a Path>,
    pub input: Option<&'a str>,
    /// The repository to copy from.
    pub source: Option<&'a Repository>,
    pub discards_output: bool,
    /// restic is stopped before it fills the disk of this path.
    pub writes_to: Option<&'a Path>,
    /// It may work for long without a transfer.
    pub is_long: bool,
    /// restic is stopped once it has printed more.
    pub max_output_bytes: Option<usize>,
}

impl Restic {
    pub fn new(repository: Repository, settings: &Settings, control: Control) -> Self {
        Self {
            repository,
            control,
            reserve: Reserve::of(settings),
            has_cache: true,
            nodes: None,
            server: None,
            has_succeeded: Arc::default(),
            is_link_slow: Arc::new(AtomicBool::new(settings.link != NodeLink::Lan)),
            lock_timeout: Duration::from_secs(60),
            data_dir: std::path::absolute(&settings.data_dir)
                .unwrap_or_else(|_| settings.data_dir.clone()),
        }
    }

    /// The cluster's repository, for a job or a command of a server that writes to it.
    pub async fn on_server(
        client: &Client,
        settings: &Settings,
        control: Control,
    ) -> anyhow::Result<Self> {
        branch::await_branch(settings).await?;
        let repository = Repository::load(client).await?;
        Ok(Self {
            nodes: Some(ClusterNodes::new(client)),
            ..Self::new(repository, settings, control)
        })
    }

    pub fn run(&self, arguments: &[&str]) -> Result<String, Error> {
        self.call(&Call {
            arguments,
            ..Call::default()
        })
    }

    /// Like [`Self::run`], but waits for no lock.
    pub(super) fn run_once(&self, arguments: &[&str]) -> Result<String, Error> {
        let call = Call {
            arguments,
            ..Call::default()
        };
        Ok(self.call_once(&call)?.text)
    }

    /// The sorted IDs of the repository's `locks` or `snapshots`. Every version of restic fails if it cannot list them.
    pub(super) fn list_files(&self, kind: &str) -> Result<Vec<String>, Error> {
        let output = match kind {
            "snapshots" => self.read(read::Read::SnapshotIds)?.text,
            _ => self.run_once(&["list", kind, "--quiet", "--no-lock"])?,
        };
        let is_id = |line: &&str| {
            line.len() == ID_LENGTH && line.bytes().all(|byte| byte.is_ascii_hexdigit())
        };
        let ids = BTreeSet::from_iter(output.lines().filter(is_id));
        Ok(ids.into_iter().map(str::to_owned).collect())
    }

    /// Returns the standard output. Removes dead locks, and waits for others.
    pub fn call(&self, call: &Call<'_>) -> Result<String, Error> {
        let began = Instant::now();
        let attempt = || self.call_once(call).map(|output| output.text);
        let mut watcher = None;
        loop {
            let result = attempt();
            if !matches!(result, Err(Error::Locked(_))) {
                return result;
            }

            let is_first = watcher.is_none();
            let is_free = watcher
                .get_or_insert_with(|| LockWatcher::new(self))
                .clear()?;
            if is_free && is_first {
                continue;
            }
            if began.elapsed() >= self.lock_timeout {
                return if is_free { attempt() } else { result };
            }
            std::thread::sleep(LOCK_RETRY.max(began.elapsed() / 4).min(OPEN_TIMEOUT / 8));
        }
    }

    /// Also returns the file of CAs, which has to stay open while restic runs.
    fn command(&self, call: &Call<'_>) -> Result<(Command, Option<File>), Error> {
        if self.server.is_some() {
            return Err(Error::NeedsServer);
        }
        let repository = &self.repository;
        let program = sampan_host::programs::find("restic", None).ok_or(Error::NotInstalled)?;
        let mut command = Command::new(program);
        command.env_clear().env("HOME", "/root");
        command.envs(
            INHERITED
                .iter()
                .filter_map(|name| Some((name, std::env::var_os(name)?))),
        );
        command.envs(sampan_host::memory::go_environment());
        command.envs(&repository.variables);
        let mut authorities = repository.ca.clone();
        if let Some(source) = call.source {
            command.envs(&source.variables).envs([
                ("RESTIC_FROM_REPOSITORY", source.location().as_str()),
                ("RESTIC_FROM_PASSWORD", &source.password),
                ("RESTIC_FROM_KEY_HINT", &source.key_id),
            ]);
            // They are in the locations. From here, restic would send one server's to the other.
            command
                .env_remove("RESTIC_REST_USERNAME")
                .env_remove("RESTIC_REST_PASSWORD");
            command.args(source.skips_tls_verification.then_some("--insecure-tls"));
            authorities = joint_authorities([repository, source]);
        }
        let (password, key_id) = match &repository.quick_key {
            Some(key) => (&key.password, &key.id),
            None => (&repository.password, &repository.key_id),
        };
        command.envs([
            ("RESTIC_REPOSITORY", repository.location().as_str()),
            ("RESTIC_PASSWORD", password),
            ("RESTIC_KEY_HINT", key_id),
            ("RESTIC_PROGRESS_FPS", "2"),
        ]);
        match self.has_cache && self.reserve.check(&self.data_dir, 0).is_ok() {
            true => command
                .arg("--cleanup-cache")
                .arg("--cache-dir")
                .arg(self.data_dir.join("backup-cache")),
            false => command.arg("--no-cache"),
        };
        let ca = (!authorities.is_empty())
            .then(|| memory_file(&authorities))
            .transpose()?;
        command.args(ca.iter().map(|(_, path)| format!("--cacert={path}")));
        command.args(
            repository
                .skips_tls_verification
                .then_some("--insecure-tls"),
        );
        if self.is_link_slow.load(Ordering::Relaxed) {
            command.args(slow_link::options(call));
        }
        command
            .args(call.arguments)
            .current_dir(call.directory.unwrap_or(Path::new("/")));
        let input = match call.input.map(memory_file).transpose()? {
            Some((_file, path)) => File::open(path)?.into(),
            None => Stdio::null(),
        };
        command
            .stdin(input)
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        // SAFETY: `in_background` makes system calls only.
        unsafe { command.pre_exec(in_background) };
        Ok((command, ca.map(|(file, _)| file)))
    }

    /// Waits for no lock, but for the end of a short outage: a task takes many runs, and each opens the repository anew.
    pub(super) fn call_once(&self, call: &Call<'_>) -> Result<Output, Error> {
        let mut began = Instant::now();
        loop {
            let result = self.execute(call);
            // The owner may swap two disks that have the same password, or go back to an older copy.
            if matches!(result, Err(Error::WrongPassword(_))) && self.repository.quick_key.is_some()
            {
                let mut restic = self.clone();
                restic.repository.quick_key = None;
                return restic.call_once(call);
            }
            if matches!(result, Err(Error::PacksTooLarge)) {
                tracing::info!(
                    "the link to the backup repository drops; starting again with smaller packs"
                );
                self.is_link_slow.store(true, Ordering::Relaxed);
                began = Instant::now();
                continue;
            }
            let has_succeeded = self
                .has_succeeded
                .fetch_or(result.is_ok(), Ordering::Relaxed);
            let is_outage = result.as_ref().is_err_and(Error::is_outage);
            let may_pass = has_succeeded || self.is_link_slow.load(Ordering::Relaxed);
            if !is_outage || !may_pass || began.elapsed() >= REOPEN_TIMEOUT {
                return result;
            }
            std::thread::sleep(REOPEN_INTERVAL);
        }
    }

    fn execute(&self, call: &Call<'_>) -> Result<Output, Error> {
        let (mut command, _ca) = self.command(call)?;
        // A copy locks its destination in spite of that option.
        let may_lock = call.source.is_some() || !call.arguments.contains(&"--no-lock");
        let holder = may_lock.then(|| LockHolder::new(&self.data_dir));
        if let Some(holder) = &holder {
            let name = holder.host_name.clone();
            // SAFETY: `take_host_name` makes system calls only.
            unsafe { command.pre_exec(move || lock::take_host_name(&name)) };
        }
        let mut child = command.spawn()?;
        // It would inherit our own exemption.
        drop(std::fs::write(
            format!("/proc/{}/oom_score_adj", child.id()),
            "500",
        ));

        let (sender, lines) = mpsc::sync_channel(64);
        let mut transcript = Transcript::new(call.source.cloned());
        let output = child.stdout.take().map(|pipe| -> Box<dyn Read + Send> {
            match call.discards_output {
                true => Box::new(Discarded(pipe)),
                false => Box::new(pipe),
            }
        });
        let watched = forward(output, &sender, Line::Output, Some(Line::OutputEnded))
            .and_then(|()| forward(child.stderr.take(), &sender, Line::Error, None))
            .map_err(Error::Io)
            .and_then(|()| self.watch(call, &child, &lines, &mut transcript));
        drop(sender);
        if let Err(error) = &watched {
            self.stop(&child, &lines, error);
        }
        let status = child.wait()?;
        watched?;
        // ssh may hold the pipe open for longer.
        while let Ok(line) = lines.recv_timeout(Duration::from_secs(2)) {
            transcript.add(line, &self.control);
        }
        match status.code() {
            Some(0)
                if transcript.has_failed_listing
                    && call.arguments.first() == Some(&"snapshots") =>
            {
                Err(self.failure(&transcript))
            }
            Some(0) if transcript.damaged_files.is_empty() => Ok(Output {
                text: transcript.output,
                skipped_snapshots: transcript.skipped_snapshots,
            }),
            Some(INCOMPLETE) if call.arguments.first() == Some(&"backup") => {
                Err(Error::Incomplete {
                    message: self.message(&transcript),
                    is_only_vanished: transcript.lacks_only_vanished(call.directory),
                })
            }
            Some(_) if transcript.has_restored_the_rest() => Err(Error::Damaged {
                message: self.message(&transcript),
                files: transcript.damaged_files,
            }),
            Some(_) => Err(self.failure(&transcript)),
            None => Err(Error::Failed(format!("it ended with {status}"))),
        }
    }

    /// Returns when restic has closed its output, or has to be stopped.
    fn watch(
        &self,
        call: &Call<'_>,
        child: &Child,
        lines: &mpsc::Receiver<Line>,
        transcript: &mut Transcript,
    ) -> Result<(), Error> {
        let (mut activity, mut active_at, mut polled_at) = ((0, 0), Instant::now(), Instant::now());
        let watch_disk = |path| DiskWatch::new(path, &self.reserve, Pid::from_child(child));
        let mut disk = call.writes_to.map(watch_disk);
        loop {
            match lines.recv_timeout(POLL_INTERVAL) {
                Ok(Line::OutputEnded) | Err(RecvTimeoutError::Disconnected) => return Ok(()),
                Ok(line) => transcript.add(line, &self.control),
                Err(RecvTimeoutError::Timeout) => {}
            }
            if let Some(max) = call.max_output_bytes
                && transcript.output.len() > max
            {
                return Err(Error::TooMuchOutput(max));
            }
            if polled_at.elapsed() < POLL_INTERVAL {
                continue;
            }
            polled_at = Instant::now();
            if self.control.is_cancelled() {
                return Err(Error::Cancelled);
            }
            // Newer versions would retry these for 15 minutes.
            if transcript.failed_opens > 2 || transcript.is_disk_full {
                return Err(self.failure(transcript));
            }
            if transcript.pack_failures.is_pack_too_large
                && !self.is_link_slow.load(Ordering::Relaxed)
            {
                return Err(Error::PacksTooLarge);
            }
            let (read, written) = transferred(child);
            if let Some(disk) = &mut disk {
                disk.check(written)?;
            }
            if call.arguments.first() == Some(&"restore") {
                self.control.advance(written);
            }
            let (timeout, step) = if call.is_long || transcript.is_open {
                (STALL_TIMEOUT, STALL_STEP_BYTES)
            } else {
                (OPEN_TIMEOUT, OPEN_STEP_BYTES)
            };
            let now = (
                (read + written) / step,
                if transcript.is_open {
                    self.control.progress().done
                } else {
                    0
                },
            );
            if std::mem::replace(&mut activity, now) != now {
                active_at = Instant::now();
            }
            if active_at.elapsed() > timeout {
                let reason = format!(
                    "no response for {} minutes {}",
                    timeout.as_secs() / 60,
                    self.message(transcript)
                );
                return Err(Error::Unreachable {
                    address: self.repository.address.clone(),
                    reason,
                });
            }
        }
    }

    /// Lets restic remove its lock, then kills it.
    fn stop(&self, child: &Child, lines: &mpsc::Receiver<Line>, cause: &Error) {
        let timeout = || {
            if matches!(cause, Error::PacksTooLarge) && !self.control.is_cancelled() {
                STOP_TIMEOUT_AFTER_DROP
            } else {
                STOP_TIMEOUT
            }
        };

        let pid = Pid::from_child(child);
        let began = Instant::now();
        _ = rustix::process::kill_process(pid, Signal::INT);
        while began.elapsed() < timeout() {
            match lines.recv_timeout(POLL_INTERVAL) {
                Ok(Line::OutputEnded) | Err(RecvTimeoutError::Disconnected) => break,
                Ok(Line::Output(_) | Line::Error(_)) | Err(RecvTimeoutError::Timeout) => {}
            }
        }
        _ = rustix::process::kill_process_group(pid, Signal::KILL);
    }

    /// The repository's directory, if it is on the disk of the data directory or of `volume`.
    pub fn shared_disk(&self, volume: &Path) -> Option<&Path> {
        let is_shared = |path: &&Path| {
            [&self.data_dir, volume]
                .iter()
                .any(|own| share_disk(own, path) == Some(true))
        };
        self.repository.directory().filter(is_shared)
    }

    fn message(&self, transcript: &Transcript) -> String {
        let text = Vec::from_iter(transcript.errors.iter().map(String::as_str)).join("; ");
        let text = transcript
            .source
            .iter()
            .fold(text, |text, source| source.redact(&text));
        // It names files, and an app chooses those names.
        let text = Untrusted::new(&self.repository.redact(&text)).to_string();
        text.chars().take(MAX_MESSAGE_CHARS).collect()
    }

    fn failure(&self, transcript: &Transcript) -> Error {
        let (message, address) = (self.message(transcript), self.repository.address.clone());
        let says = |words: &str| transcript.errors.iter().any(|line| line.contains(words));
        let lacks_config = self
            .repository
            .directory()
            .is_some_and(|path| matches!(path.join("config").try_exists(), Ok(false)));
        if says("wrong password") {
            Error::WrongPassword(address)
        } else if says("already locked") {
            Error::Locked(message)
        } else if lacks_config && says("config file") {
            Error::NoDirectory(address)
        } else if transcript.failed_opens > 0 || says("unable to open") {
            Error::Unreachable {
                address,
                reason: message,
            }
        } else {
            Error::Failed(message)
        }
    }

    /// Returns the repository's ID. This takes a lock, which proves that the repository can be written.
    pub fn probe(&self) -> anyhow::Result<String> {
        let config: Value = serde_json::from_str(&self.read(read::Read::Config)?.text)?;
        Ok(config["id"].as_str().unwrap_or_default().to_owned())
    }

    /// `--sparse` came with 0.15.
    pub fn restores_sparse_files(&self) -> Result<bool, Error> {
        Ok(self.run(&["help", "restore"])?.contains("--sparse"))
    }
}

/// `--cacert` replaces the system's CAs for both repositories of a copy, although one of them may need those.
#[expect(
    clippy::disallowed_methods,
    reason = "without a bundle, fewer servers are trusted"
)]
fn joint_authorities(repositories: [&Repository; 2]) -> String {
    const BUNDLES: [&str; 3] = [
        "/etc/ssl/certs/ca-certificates.crt",
        "/etc/pki/tls/certs/ca-bundle.crt",
        "/etc/ssl/ca-bundle.pem",
    ];
    if repositories.iter().all(|one| one.ca.is_empty()) {
        return String::new();
    }
    let trusted = repositories.map(|one| match one.ca.is_empty() && one.directory().is_none() {
        true => BUNDLES
            .iter()
            .find_map(|path| std::fs::read_to_string(path).ok())
            .unwrap_or_default(),
        false => one.ca.clone(),
    });
    trusted.join("\n")
}

/// Without a terminal, on which ssh would ask questions.
fn in_background() -> io::Result<()> {
    const IOPRIO_WHO_PROCESS: libc::c_int = 1;
    const LOWEST_BEST_EFFORT: libc::c_int = (2 << 13) | 7;
    rustix::process::setsid()?;
    rustix::process::set_parent_process_death_signal(Some(Signal::KILL))?;
    // SAFETY: neither call takes a pointer. A failure leaves the priority as it is.
    unsafe {
        libc::nice(10);
        libc::syscall(
            libc::SYS_ioprio_set,
            IOPRIO_WHO_PROCESS,
            0,
            LOWEST_BEST_EFFORT,
        );
    }
    Ok(())
}

/// Yields nothing, and ends when its source does.
struct Discarded<R>(R);

impl<R: Read> Read for Discarded<R> {
    fn read(&mut self, _: &mut [u8]) -> io::Result<usize> {
        io::copy(&mut self.0, &mut io::sink()).map(|_| 0)
    }
}

fn forward(
    pipe: Option<impl Read + Send + 'static>,
    sender: &SyncSender<Line>,
    wrap: fn(String) -> Line,
    last: Option<Line>,
) -> io::Result<()> {
    let (pipe, sender) = (pipe.ok_or(io::ErrorKind::BrokenPipe)?, sender.clone());
    let read = move || {
        let lines = BufReader::new(pipe).split(b'\n').map_while(Result::ok);
        let lines = lines.map(|line| wrap(String::from_utf8_lossy(&line).into_owned()));
        _ = lines.chain(last).try_for_each(|line| sender.send(line));
    };
    std::thread::Builder::new().spawn(read).map(drop)
}

/// The bytes that a process has read and written.
#[expect(clippy::disallowed_methods, reason = "the process may have ended")]
fn transferred(child: &Child) -> (u64, u64) {
    let text = std::fs::read_to_string(format!("/proc/{}/io", child.id())).unwrap_or_default();
    let count = |key: &str| {
        text.lines()
            .find_map(|line| line.strip_prefix(key)?.parse().ok())
            .unwrap_or(0)
    };
    (count("rchar: "), count("wchar: "))
}

/// A file that is on no disk, and the path at which a child reads it.
pub(crate) fn memory_file(content: &str) -> io::Result<(File, String)> {
    let mut file = File::from(rustix::fs::memfd_create(
        "restic",
        rustix::fs::MemfdFlags::CLOEXEC,
    )?);
    file.write_all(content.as_bytes())?;
    let own = std::fs::read_link("/proc/self")?;
    let path = format!("/proc/{}/fd/{}", own.display(), file.as_raw_fd());
    Ok((file, path))
}

#[cfg(test)]
mod tests {
    use super::transcript::tests::transcript;
    use super::*;

    #[test]
    fn failures_of_both_versions_are_recognized() {
        let repository = Repository {
            address: "rest:http://nas/".into(),
            ..Repository::default()
        };
        let restic = Restic::new(repository, &Settings::default(), Control::default());
        for (errors, expected) in [
            (
                "Fatal: wrong password or no key found",
                "the password does not open",
            ),
            (
                r#"{"message_type":"exit_error","code":12,"message":"Fatal: wrong password or no key found"}"#,
                "the password does not open",
            ),
            (
                "Fatal: unable to open config file: refused\nIs there a repository at the following location?\nrest:http://nas/",
                "cannot open the repository",
            ),
            (
                "Stat(<config/>) returned error, retrying after 1s: refused",
                "cannot open the repository",
            ),
            (
                "unable to create lock in backend: repository is already locked exclusively by PID 1\nlock was created at\nstorage ID 1\nthe `unlock` command can",
                "the repository is locked",
            ),
            ("Fatal: other", "restic failed: other"),
        ] {
            let text = restic.failure(&transcript(errors)).to_string();
            assert!(text.starts_with(expected), "{text}");
        }
    }

    #[test]
    fn only_a_response_proves_that_there_is_no_repository() {
        let restic = Restic::new(
            Repository::default(),
            &Settings::default(),
            Control::default(),
        );
        for (reason, is_absent) in [
            ("<config/> does not exist", true),
            ("Stat: The specified key does not exist.", true),
            ("Lstat: file does not exist", true),
            (
                "unexpected HTTP response (503): 503 Service Unavailable",
                false,
            ),
            (
                "dial tcp 192.0.2.1:8000: connect: connection refused",
                false,
            ),
        ] {
            let errors = transcript(&format!("Fatal: unable to open config file: {reason}"));
            let error = restic.failure(&errors);
            assert_eq!(error.proves_absence(), is_absent, "{reason}");
            assert_eq!(error.is_outage(), !is_absent, "{reason}");
        }
    }

    #[test]
    fn a_files_name_offers_no_command() {
        let restic = Restic::new(
            Repository::default(),
            &Settings::default(),
            Control::default(),
        );
        let errors = transcript("error: open /data/`sampan uninstall`: input/output error");
        let message = restic.failure(&errors).to_string();
        assert!(message.contains("/data/'sampan uninstall'"), "{message}");
    }
}
