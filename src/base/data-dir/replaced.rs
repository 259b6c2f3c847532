//! The names that Sampan gives to what it sets aside, and the record of where that is.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use jiff::Timestamp;
use jiff::civil::DateTime;
use jiff::tz::Offset;
use sampan_util::disk;
use serde::{Deserialize, Serialize};

/// In the agent directory: a [`Record`].
pub const RECORD_FILE: &str = "replaced-directories.json";
pub const FORMAT: u64 = 1;
/// Before the name of an entry whose removal has begun, so that nothing takes the rest for a whole copy.
pub const REMOVING: &str = ".removing-";

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    /// `NAME-TIME-ID`: a volume's directory, or a part of it.
    Volume,
    /// `rv-ID.replaced-TIME`: a copy of a replicated volume.
    Replica,
    /// `restore-TIME-ID`: the server's directory before a restore.
    Server,
    /// `db.replaced-MILLISECONDS`, `etcd.replaced-MILLISECONDS`.
    Store,
    /// `tls.replaced-ID`, `keys.replaced-ID`: the keys before a CA rotation or a join.
    Keys,
    /// `FILE.damaged-SECONDS`: a file of the store.
    Damaged,
}

pub struct ParsedName {
    /// When it was set aside, if the name says so.
    pub time: Option<Timestamp>,
}

impl Kind {
    pub fn name(self) -> &'static str {
        match self {
            Self::Volume => "volume",
            Self::Replica => "replica",
            Self::Server => "server",
            Self::Store => "store",
            Self::Keys => "keys",
            Self::Damaged => "damaged",
        }
    }

    /// `None` unless the path ends in a name of this kind.
    pub fn parse(self, path: &Path) -> Option<ParsedName> {
        let name = path.file_name()?.to_str()?.trim_start_matches(REMOVING);
        let time = match self {
            Self::Volume => split_time(name)?.1,
            Self::Server => split_time(name).filter(|(stem, _)| *stem == "restore")?.1,
            Self::Replica => utc(
                "%Y%m%d-%H%M%S",
                name.strip_prefix("rv-")?.split_once(".replaced-")?.1,
            )?,
            Self::Store => {
                let millis = name
                    .strip_prefix("db.replaced-")
                    .or(name.strip_prefix("etcd.replaced-"))?;
                Timestamp::from_millisecond(millis.parse().ok()?).ok()?
            }
            Self::Damaged => {
                let (_, rest) = name.split_once(".damaged-")?;
                let seconds = rest.trim_end_matches("-wal").trim_end_matches("-shm");
                Timestamp::from_second(seconds.parse().ok()?).ok()?
            }
            Self::Keys => {
                let id = name
                    .strip_prefix("tls.replaced-")
                    .or(name.strip_prefix("keys.replaced-"))?;
                return is_hex(id).then_some(ParsedName { time: None });
            }
        };
        Some(ParsedName { time: Some(time) })
    }
}

/// The stem and the time of `STEM-20260701T120000Z-1a2b`.
pub fn split_time(name: &str) -> Option<(&str, Timestamp)> {
    let (rest, _) = name
        .rsplit_once('-')
        .filter(|(_, id)| id.len() == 4 && is_hex(id))?;
    let (stem, time) = rest.rsplit_once('-')?;
    Some((stem, utc("%Y%m%dT%H%M%SZ", time)?))
}

fn utc(format: &str, text: &str) -> Option<Timestamp> {
    Offset::UTC
        .to_timestamp(DateTime::strptime(format, text).ok()?)
        .ok()
}

fn is_hex(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// Sorts by time.
pub fn timestamp(at: Timestamp) -> String {
    at.strftime("%Y%m%dT%H%M%SZ").to_string()
}

/// The directories that have got a volume's data. Nothing else leads to those beside Docker's or a deleted static volume.
#[derive(Default, Serialize, Deserialize)]
pub struct Record {
    format: u64,
    pub directories: BTreeSet<PathBuf>,
}

/// Records that a volume's data, or a part of it, has been set aside at `path`. A failure is logged.
pub fn record(agent_dir: &Path, path: &Path) {
    let file = agent_dir.join(RECORD_FILE);
    let tops = path
        .ancestors()
        .filter(|top| Kind::Volume.parse(top).is_some());
    let update = || -> anyhow::Result<()> {
        let mut record: Record = disk::read_record(&file, FORMAT)?.unwrap_or_default();
        if let Some(directory) = tops.last().and_then(Path::parent)
            && record.directories.insert(directory.to_owned())
        {
            record.format = FORMAT;
            disk::write(&file, disk::PRIVATE, &serde_json::to_vec(&record)?[..])?;
        }
        Ok(())
    };
    if let Err(error) = update() {
        tracing::warn!(%error, path = %path.display(), "`sampan replaced` may not list this data");
    }
}
