//! The log of a retained container's earlier runs. Each is appended once it has ended. Blocking.

use std::fs::{self, File};
use std::io::{self, BufRead as _, BufReader, ErrorKind, Seek as _, SeekFrom, Write as _};
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

use sampan_util::disk::{self, PRIVATE};

use super::Error;
use super::store::RetainedContainer;
use crate::log_rotation::rotated_files;

/// Saves the record with the log of a new run.
pub(super) fn begin_run(
    container: &mut RetainedContainer,
    log: PathBuf,
    limit: u64,
) -> Result<(), Error> {
    if container.record.log.as_ref() != Some(&log) {
        end_run(container, limit);
        container.record.log = Some(log);
    }
    Ok(container.save()?)
}

/// Appends the log of the latest run, and takes it off the record. At least the last `limit` bytes stay.
///
/// A log that cannot be saved, as on a full disk, keeps no Pod from starting or from going.
pub(super) fn end_run(container: &mut RetainedContainer, limit: u64) {
    let Some(log) = container.record.log.take() else {
        return;
    };
    let retained = container.log();
    let rotated = rotated_files(&log).unwrap_or_default();
    let saved = rotated
        .last()
        .into_iter()
        .chain([&log])
        .try_for_each(|part| {
            append(part, &retained)?;
            trim(&retained, limit)
        });
    if let Err(error) = saved.as_ref()
        && error.kind() != ErrorKind::NotFound
    {
        tracing::warn!(log = %log.display(), %error, "failed to retain a container's log");
    }
}

fn append(source: &Path, target: &Path) -> io::Result<()> {
    let mut source = File::open(source)?;
    let mut options = File::options();
    options.read(true).append(true).create(true).mode(PRIVATE);
    let mut target = options.open(target)?;

    // A power cut may have left half a line.
    let mut last = *b"\n";
    if let Some(offset) = target.metadata()?.len().checked_sub(1) {
        target.read_exact_at(&mut last, offset)?;
    }
    if last != *b"\n" {
        target.write_all(b"\n")?;
    }
    io::copy(&mut source, &mut target)?;
    target.sync_data()
}

/// Cuts the log to `limit` only at twice that size, so that a crash loop does not rewrite it each time.
fn trim(log: &Path, limit: u64) -> io::Result<()> {
    let size = fs::metadata(log)?.len();
    if size <= limit.saturating_mul(2) {
        return Ok(());
    }
    let mut rest = BufReader::new(File::open(log)?);
    rest.seek(SeekFrom::Start(size - limit))?;
    rest.skip_until(b'\n')?;
    disk::write(log, PRIVATE, rest).map_err(io::Error::other)
}

/// The lines of a log, counted up to `max`. An absent one has none.
pub(crate) fn count_lines(log: &Path, max: u64) -> io::Result<u64> {
    let mut file = match File::open(log) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(0),
        opened => BufReader::new(opened?),
    };
    let mut count = 0;
    while count < max && file.skip_until(b'\n')? > 0 {
        count += 1;
    }
    Ok(count)
}
