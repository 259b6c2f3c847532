//! The audit log file, with rotation by size and pruning of old backups.
//!
//! Names and limits match upstream's (`audit-2026-07-01T12-00-00.000.log`), so that existing tools find the files.

use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use flate2::Compression;
use flate2::write::GzEncoder;
use jiff::{Timestamp, ToSpan as _};
use parking_lot::Mutex;
use sampan_util::disk;

const COMPRESSED: &str = ".gz";
const TIME: &str = "%Y-%m-%dT%H-%M-%S%.3f";

/// The rotation size and the retention of backups. Zero means no limit.
#[derive(Debug, Clone, Default)]
pub struct Limits {
    pub bytes: u64,
    pub days: u32,
    pub backups: usize,
    pub compress: bool,
}

pub struct LogFile {
    path: PathBuf,
    limits: Limits,
    file: File,
    /// Serializes the pruning of backups.
    tidying: Arc<Mutex<()>>,
}

impl LogFile {
    pub fn open(path: &Path, limits: Limits) -> io::Result<Self> {
        if let Some(folder) = path
            .parent()
            .filter(|folder| !folder.as_os_str().is_empty())
        {
            std::fs::DirBuilder::new()
                .recursive(true)
                .mode(0o700)
                .create(folder)?;
        }
        Ok(Self {
            file: open(path)?,
            path: path.to_owned(),
            limits,
            tidying: Arc::default(),
        })
    }

    /// Writes whole lines.
    pub fn write(&mut self, lines: &[u8], now: Timestamp) -> io::Result<()> {
        // Another process may have truncated or removed the file.
        let found = self.file.metadata()?;
        let length = u64::try_from(lines.len()).unwrap_or(u64::MAX);
        let full = self.limits.bytes > 0
            && found.is_file()
            && found.len() > 0
            && found.len().saturating_add(length) > self.limits.bytes;
        if full {
            self.rotate(now)?;
        } else if found.nlink() == 0 {
            self.file = open(&self.path)?;
        }
        self.file.write_all(lines)
    }

    fn rotate(&mut self, now: Timestamp) -> io::Result<()> {
        let free = (0..1000)
            .map(|more: i64| {
                backup(
                    &self.path,
                    now.saturating_add(more.milliseconds()).unwrap_or(now),
                )
            })
            .find(|path| matches!(disk::entry(path), Ok(None)));
        let aside = free.ok_or_else(|| io::Error::from(io::ErrorKind::AlreadyExists))?;
        std::fs::rename(&self.path, &aside)?;
        self.file = open(&self.path)?;
        let (path, limits) = (self.path.clone(), self.limits.clone());
        let tidying = self.tidying.clone();
        let work = move || {
            let _alone = tidying.lock();
            if let Err(error) = prune(&path, &limits, now) {
                tracing::warn!(%error, path = %path.display(), "failed to clean up old audit logs");
            }
        };
        // Compressing a full file takes seconds and must not block requests.
        std::thread::Builder::new()
            .name("audit-backups".to_owned())
            .spawn(work)
            .map(drop)
    }
}

fn open(path: &Path) -> io::Result<File> {
    OpenOptions::new()
        .create(true)
        .append(true)
        .mode(0o600)
        .open(path)
}

/// A file's stem and its extension, including the dot.
fn parts(path: &Path) -> (String, String) {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    match name.rfind('.') {
        Some(dot) => (name[..dot].to_owned(), name[dot..].to_owned()),
        None => (name.into_owned(), String::new()),
    }
}

fn backup(path: &Path, at: Timestamp) -> PathBuf {
    let (name, extension) = parts(path);
    let time = at.to_zoned(jiff::tz::TimeZone::UTC).strftime(TIME);
    path.with_file_name(format!("{name}-{time}{extension}"))
}

/// The rotation time in a file's name, if it is a backup of this log.
fn time_of(path: &Path, file: &str) -> Option<Timestamp> {
    let (name, extension) = parts(path);
    let plain = file.strip_suffix(COMPRESSED).unwrap_or(file);
    let time = plain.strip_prefix(&name)?.strip_prefix('-')?;
    let time = time.strip_suffix(&extension)?;
    let time = jiff::civil::DateTime::strptime(TIME, time).ok()?;
    Some(time.to_zoned(jiff::tz::TimeZone::UTC).ok()?.timestamp())
}

/// Removes backups beyond the age and count limits, and compresses the rest if configured.
fn prune(path: &Path, limits: &Limits, now: Timestamp) -> io::Result<()> {
    let folder = match path.parent() {
        Some(folder) if !folder.as_os_str().is_empty() => folder,
        _ => Path::new("."),
    };
    let mut backups = Vec::new();
    for file in disk::list(folder)?.unwrap_or_default() {
        if let Some(time) = time_of(
            path,
            &file.file_name().unwrap_or_default().to_string_lossy(),
        ) {
            backups.push((time, file));
        }
    }
    backups.sort_by(|one, other| other.cmp(one));
    let oldest = now.saturating_sub((24 * i64::from(limits.days)).hours());
    for (index, (time, file)) in backups.into_iter().enumerate() {
        let too_many = limits.backups > 0 && index >= limits.backups;
        let too_old = limits.days > 0 && oldest.as_ref().is_ok_and(|oldest| time < *oldest);
        if too_many || too_old {
            std::fs::remove_file(&file)?;
        } else if limits.compress && !file.to_string_lossy().ends_with(COMPRESSED) {
            compress(&file)?;
        }
    }
    Ok(())
}

fn compress(file: &Path) -> io::Result<()> {
    let mut name = file.as_os_str().to_owned();
    name.push(COMPRESSED);
    let target = PathBuf::from(name);
    let unfinished = target.with_extension("gz.unfinished");
    let out = OpenOptions::new()
        .create(true)
        .write(true)
        .truncate(true)
        .mode(0o600)
        .open(&unfinished)?;
    let mut encoder = GzEncoder::new(out, Compression::default());
    io::copy(&mut File::open(file)?, &mut encoder)?;
    encoder.finish()?.sync_all()?;
    std::fs::rename(&unfinished, &target)?;
    std::fs::remove_file(file)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::io::Read as _;
    use std::time::{Duration, Instant};

    use super::*;

    fn folder(name: &str) -> PathBuf {
        let path = std::env::temp_dir().join(format!("sampan-audit-{name}-{}", std::process::id()));
        if path.exists() {
            std::fs::remove_dir_all(&path).unwrap();
        }
        path
    }

    fn files(folder: &Path) -> Vec<String> {
        let entries = std::fs::read_dir(folder).unwrap();
        let mut names: Vec<String> = entries
            .map(|entry| entry.unwrap().file_name().into_string().unwrap())
            .collect();
        names.sort();
        names
    }

    fn eventually(folder: &Path, expected: &[&str]) {
        let until = Instant::now() + Duration::from_secs(10);
        while files(folder) != expected {
            assert!(Instant::now() < until, "{:?}", files(folder));
            std::thread::yield_now();
        }
    }

    #[test]
    fn full_files_are_put_aside_and_thinned_out() {
        let folder = folder("full");
        let path = folder.join("logs/audit.log");
        let limits = Limits {
            bytes: 10,
            days: 2,
            backups: 2,
            compress: true,
        };
        let mut log = LogFile::open(&path, limits).unwrap();
        let at = |text: &str| text.parse::<Timestamp>().unwrap();
        let day = |day: u8| at(&format!("2026-01-0{day}T00:00:00.5Z"));
        log.write(b"12345\n", day(1)).unwrap();
        log.write(b"123\n", day(1)).unwrap();
        let logs = folder.join("logs");
        assert_eq!(files(&logs), ["audit.log"]);
        for (today, expected) in [
            (1, vec!["audit-2026-01-01T00-00-00.500.log.gz", "audit.log"]),
            (
                2,
                vec![
                    "audit-2026-01-01T00-00-00.500.log.gz",
                    "audit-2026-01-02T00-00-00.500.log.gz",
                    "audit.log",
                ],
            ),
            (9, vec!["audit-2026-01-09T00-00-00.500.log.gz", "audit.log"]),
        ] {
            log.write(b"another day\n", day(today)).unwrap();
            eventually(&logs, &expected);
        }
        let first = File::open(logs.join("audit-2026-01-09T00-00-00.500.log.gz")).unwrap();
        let mut text = String::new();
        flate2::read::GzDecoder::new(first)
            .read_to_string(&mut text)
            .unwrap();
        assert_eq!(text, "another day\n");
        std::fs::remove_dir_all(folder).unwrap();
    }

    #[test]
    fn a_file_that_others_removed_is_made_again() {
        let folder = folder("gone");
        let path = folder.join("audit");
        let mut log = LogFile::open(&path, Limits::default()).unwrap();
        std::fs::remove_file(&path).unwrap();
        log.write(b"a\n", Timestamp::now()).unwrap();
        assert_eq!(std::fs::read_to_string(&path).unwrap(), "a\n");
        let mode = std::fs::metadata(&path).unwrap().mode();
        assert_eq!(mode & 0o777, 0o600);
        std::fs::remove_dir_all(folder).unwrap();
    }

    #[test]
    fn only_own_backups_are_found() {
        let path = Path::new("/x/audit.log");
        for (name, is) in [
            ("audit-2026-01-01T00-00-00.500.log", true),
            ("audit-2026-01-01T00-00-00.500.log.gz", true),
            ("audit-2026-01-01T00-00-00.500.txt", false),
            ("audit.log", false),
            ("other-2026-01-01T00-00-00.500.log", false),
            ("audit-notes.log", false),
        ] {
            assert_eq!(time_of(path, name).is_some(), is, "{name}");
        }
    }
}
