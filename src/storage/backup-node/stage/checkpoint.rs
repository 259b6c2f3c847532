//! Keeps the main file of an SQLite database in WAL mode unchanged while its app goes on committing.
//!
//! Only a checkpoint writes to that file, so we hold the lock that a checkpoint needs. See <https://sqlite.org/walformat.html>.
//! These are open file description locks: they conflict with SQLite's, and outlast the closing of our other descriptors.

use std::fs::{File, Metadata};
use std::io;
use std::ops::Range;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::{FileExt as _, MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use sampan_volumes_backup_repository::control::Reserve;

use super::entry::{Entry, timestamp_step};

/// In the main file. Without a share of it, the last connection to close would checkpoint regardless of other locks.
const SHARED_LOCK: Range<i64> = 0x4000_0002..0x4000_0200;
/// In the index, as is the next.
const CHECKPOINT_LOCK: Range<i64> = 121..122;
/// Each connection has a share of it. One that finds none rebuilds the index, for which it needs the checkpoint lock.
const CONNECTION_LOCK: Range<i64> = 128..129;
const INDEX_HEADER_BYTES: usize = 48;
pub(super) const LOG_HEADER_BYTES: u64 = 32;
const FRAME_HEADER_BYTES: u64 = 24;

/// For a running checkpoint to end.
const BUSY_TIMEOUT: Duration = Duration::from_secs(30);
/// For an app that connects anew for each request.
const CLOSED_TIMEOUT: Duration = Duration::from_secs(1);
const RETRY_INTERVAL: Duration = Duration::from_millis(1);
const WATCH_INTERVAL: Duration = Duration::from_millis(100);

/// The beginning of a log, which stays as it is for as long as the log has this salt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Committed {
    pub(super) salt: [u8; 8],
    pub(super) bytes: u64,
}

impl Committed {
    /// Reads both copies of an index's header. They differ while it is written, and after a crash in the middle of that.
    fn parse(headers: &[u8; 2 * INDEX_HEADER_BYTES]) -> Option<Self> {
        let (header, second) = headers.split_at(INDEX_HEADER_BYTES);
        let is_initialized = header[12] == 1;
        if header != second || !is_initialized {
            return None;
        }
        let page_bytes = match u16::from_ne_bytes(*header[14..].first_chunk()?) {
            1 => 1 << 16,
            bytes => u64::from(bytes),
        };
        let bytes = match u32::from_ne_bytes(*header[16..].first_chunk()?) {
            // The log's own header is yet to be written.
            0 => 0,
            frames => LOG_HEADER_BYTES + u64::from(frames) * (FRAME_HEADER_BYTES + page_bytes),
        };
        let salt = *header[32..].first_chunk()?;
        Some(Self { salt, bytes })
    }

    fn read(index: &File) -> Option<Self> {
        let mut headers = [0; 2 * INDEX_HEADER_BYTES];
        index.read_exact_at(&mut headers, 0).ok()?;
        Self::parse(&headers)
    }
}

/// The locks on one database, which end when it is dropped.
struct Lock {
    /// Relative to the volume.
    path: PathBuf,
    main: File,
    index: File,
    log: Entry,
    /// The index was unreadable at the last check.
    was_torn: bool,
}

/// Why a database is not locked yet.
enum Obstacle {
    Busy,
    /// It has no connection that uses an index.
    Closed,
}

impl Lock {
    /// `logs` are the write-ahead log and its index.
    fn try_new(path: &Path, main: &File, [log, index]: [Entry; 2]) -> Result<Self, Obstacle> {
        let index = open(&index, true).map_err(|_| Obstacle::Closed)?;
        // An index without a connection may be from before a power cut, and our share would make the app trust it.
        if !has_reader(&index, CONNECTION_LOCK) {
            return Err(Obstacle::Closed);
        }
        let is_locked = try_lock(&index, libc::F_RDLCK, CONNECTION_LOCK)
            && try_lock(&index, libc::F_WRLCK, CHECKPOINT_LOCK);
        if !is_locked || Committed::read(&index).is_none() {
            return Err(Obstacle::Busy);
        }
        Ok(Self {
            path: path.to_owned(),
            main: main.try_clone().map_err(|_| Obstacle::Closed)?,
            index,
            log,
            was_torn: false,
        })
    }

    /// Whether the app needs its checkpoints back: its log is filling the disk, or it has to repair the index.
    fn is_harmful(&mut self, reserve: &Reserve) -> bool {
        let is_torn = Committed::read(&self.index).is_none();
        let stays_torn = std::mem::replace(&mut self.was_torn, is_torn) && is_torn;
        let log = self.log.path();
        let has_grown = log
            .metadata()
            .is_ok_and(|now| now.len() > self.log.metadata.len());
        stays_torn || (has_grown && reserve.check(&log, 0).is_err())
    }
}

/// The locks on the databases of a volume. Any of them may be given up at any time, so a caller checks after it has read.
#[derive(Default)]
pub(crate) struct CheckpointLocks {
    held: Arc<Mutex<Vec<Lock>>>,
    /// The watching thread ends with it.
    _alive: Option<mpsc::Sender<()>>,
}

impl CheckpointLocks {
    /// Locks those of these databases that can be locked. `logs_of` opens the write-ahead log and the index of one.
    pub(super) fn acquire(
        databases: Vec<(PathBuf, Entry)>,
        logs_of: &dyn Fn(&Path) -> Option<[Entry; 2]>,
        reserve: &Reserve,
    ) -> io::Result<Self> {
        let opened = databases
            .into_iter()
            .filter_map(|(path, entry)| Some((path, open(&entry, false).ok()?)));
        let mut waiting = Vec::from_iter(opened);
        if waiting.is_empty() {
            return Ok(Self::default());
        }
        let locks = Self::watched(reserve.clone())?;

        let began = Instant::now();
        while !waiting.is_empty() {
            waiting.retain(|(path, main)| {
                let is_shared = try_lock(main, libc::F_RDLCK, SHARED_LOCK);
                let logs = logs_of(path).filter(|_| is_shared).ok_or(Obstacle::Closed);
                match logs.and_then(|logs| Lock::try_new(path, main, logs)) {
                    Ok(lock) => {
                        locks.held.lock().push(lock);
                        false
                    }
                    Err(Obstacle::Busy) => began.elapsed() < BUSY_TIMEOUT,
                    Err(Obstacle::Closed) => began.elapsed() < CLOSED_TIMEOUT,
                }
            });
            std::thread::sleep(RETRY_INTERVAL);
        }

        // So that any later write to a main file shows in its timestamp.
        let step = |lock: &Lock| Some(timestamp_step(&lock.main.metadata().ok()?));
        let longest = locks.held.lock().iter().filter_map(step).max();
        std::thread::sleep(longest.unwrap_or_default());
        Ok(locks)
    }

    fn watched(reserve: Reserve) -> io::Result<Self> {
        let held = Arc::<Mutex<Vec<Lock>>>::default();
        let (alive, ended) = mpsc::channel::<()>();
        let watched = Arc::clone(&held);
        std::thread::Builder::new().spawn(move || {
            while ended.recv_timeout(WATCH_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                watched.lock().retain_mut(|lock| !lock.is_harmful(&reserve));
            }
        })?;
        Ok(Self {
            held,
            _alive: Some(alive),
        })
    }

    /// Whether the database at this path in the volume has been locked all along.
    pub(super) fn holds(&self, path: &Path) -> bool {
        self.held.lock().iter().any(|lock| lock.path == path)
    }

    /// Whether this is the main file of a locked database.
    pub(crate) fn protects(&self, file: &Metadata) -> bool {
        let is_its = |lock: &Lock| lock.main.metadata().is_ok_and(|main| is_same(&main, file));
        self.held.lock().iter().any(is_its)
    }

    /// `None` unless this is the log of a locked database.
    pub(super) fn committed(&self, file: &Metadata) -> Option<Committed> {
        let held = self.held.lock();
        let lock = held.iter().find(|lock| is_same(&lock.log.metadata, file))?;
        Committed::read(&lock.index)
    }
}

impl Drop for CheckpointLocks {
    fn drop(&mut self) {
        self.held.lock().clear();
    }
}

fn is_same(one: &Metadata, other: &Metadata) -> bool {
    (one.dev(), one.ino()) == (other.dev(), other.ino())
}

fn open(entry: &Entry, is_writable: bool) -> io::Result<File> {
    if !entry.metadata.is_file() {
        return Err(io::ErrorKind::InvalidInput.into());
    }
    File::options()
        .read(true)
        .write(is_writable)
        .custom_flags(libc::O_NONBLOCK)
        .open(entry.path())
}

fn try_lock(file: &File, kind: libc::c_int, bytes: Range<i64>) -> bool {
    fcntl(file, libc::F_OFD_SETLK, kind, bytes).is_some()
}

fn has_reader(file: &File, bytes: Range<i64>) -> bool {
    fcntl(file, libc::F_OFD_GETLK, libc::F_WRLCK, bytes) == Some(libc::F_RDLCK)
}

/// Returns the kind of lock that the kernel reports. rustix has no locks on ranges.
fn fcntl(
    file: &File,
    command: libc::c_int,
    kind: libc::c_int,
    bytes: Range<i64>,
) -> Option<libc::c_int> {
    /// The kernel's `flock64`, which these commands take also where libc's `flock` has offsets of 32 bits.
    #[repr(C)]
    struct Request {
        kind: libc::c_short,
        whence: libc::c_short,
        start: i64,
        length: i64,
        pid: libc::pid_t,
    }
    let mut request = Request {
        kind: kind.try_into().ok()?,
        whence: 0,
        start: bytes.start,
        length: bytes.end - bytes.start,
        pid: 0,
    };
    // SAFETY: the descriptor is open, and `request` has the layout that both commands read and write.
    let result = unsafe { libc::fcntl(file.as_raw_fd(), command, &raw mut request) };
    (result == 0).then_some(request.kind.into())
}
