//! The record of acknowledged writes that a damaged log or database may have lost. It stays pending in the store's directory, across
//! restarts and a reset, until the server has told the owner.

use std::fmt::Write as _;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use sampan_util::disk;

use super::{MemberId, log_file, wire};
use crate::{Change, Class, Error, Revision, SqliteOptions, Transaction, sqlite};

const FORMAT: u32 = 1;
const PREFIX: &str = "lost-writes-";
const PENDING: &str = "pending";
/// A summary names no more runs of entries than this.
const MAX_LISTED_GAPS: usize = 5;

/// One incident.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LostWrites {
    /// Names the incident, in letters, digits and dashes.
    pub id: String,
    /// What is damaged, what is lost and what was recovered.
    pub summary: String,
    /// The intact writes that were not applied, in order.
    pub withheld: Vec<WithheldWrite>,
    pub path: PathBuf,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WithheldWrite {
    pub key: String,
    /// `None` for a deletion.
    pub value: Option<Bytes>,
}

impl LostWrites {
    /// The incidents that have not been reported yet.
    pub fn pending(options: &SqliteOptions) -> Result<Vec<Self>, Error> {
        let mut pending = Vec::new();
        for path in disk::list(&options.directory)?.unwrap_or_default() {
            if let Some(id) = pending_id(&path)
                && let Some(sealed) = disk::read(&path)?
            {
                pending.push(Self::decode(id, &path, &sealed));
            }
        }
        pending.sort_by(|a, b| a.id.cmp(&b.id));
        Ok(pending)
    }

    /// The record is retained, as it holds the withheld values that are encrypted.
    pub fn mark_reported(&self) -> Result<(), Error> {
        std::fs::rename(&self.path, self.path.with_extension("reported"))
            .map_err(|error| Error::io(&self.path, error))
    }

    /// Records that a single server went back to an older state. `ceiling` tells its incidents apart, so that a repeated
    /// attempt leaves only one.
    pub(crate) fn record_rollback(
        options: &SqliteOptions,
        ceiling: Revision,
        summary: String,
    ) -> Result<(), Error> {
        let stored = wire::Loss {
            format: FORMAT,
            summary,
            withheld: Vec::new(),
        };
        let name = format!("{PREFIX}rollback-{ceiling}.{PENDING}");
        sqlite::write_sealed(&options.directory.join(name), &wire::encode(&stored))
    }

    fn decode(id: &str, path: &Path, sealed: &[u8]) -> Self {
        let stored = log_file::unseal::<wire::Loss>(sealed);
        let stored = stored.ok().filter(|stored| stored.format == FORMAT);
        let stored = stored.unwrap_or_else(|| wire::Loss {
            summary: format!("their record {} cannot be read", path.display()),
            ..wire::Loss::default()
        });
        let withheld = stored.withheld.into_iter().map(|write| WithheldWrite {
            key: write.key,
            value: write.value,
        });
        Self {
            id: id.to_owned(),
            summary: stored.summary,
            withheld: withheld.collect(),
            path: path.to_owned(),
        }
    }
}

/// The incident's id, if the path is that of a pending record.
fn pending_id(path: &Path) -> Option<&str> {
    (path.extension()? == PENDING).then_some(())?;
    path.file_stem()?.to_str()?.strip_prefix(PREFIX)
}

/// What a recovery could not bring back.
#[derive(Default)]
pub(super) struct Loss {
    pub(super) damage: Vec<String>,
    pub(super) gaps: Vec<RangeInclusive<u64>>,
    pub(super) is_end_unknown: bool,
    /// The number of durable writes after the first gap that were applied.
    pub(super) recovered: usize,
    pub(super) withheld: Vec<Transaction>,
}

/// Lease renewals and Events are not worth the owner's attention.
pub(super) fn is_durable(transaction: &Transaction) -> bool {
    let mut mutations = transaction.mutations();
    mutations.any(|mutation| mutation.class == Class::Durable)
}

impl Loss {
    pub(super) fn summary(&self) -> String {
        let mut parts = self.damage.clone();
        if !self.gaps.is_empty() {
            let describe = |gap: &RangeInclusive<u64>| match gap.end() - gap.start() {
                0 => gap.start().to_string(),
                _ => format!("{} to {}", gap.start(), gap.end()),
            };
            let listed = self.gaps.iter().take(MAX_LISTED_GAPS).map(describe);
            let mut text = format!("lost log entries: {}", Vec::from_iter(listed).join(", "));
            if self.gaps.len() > MAX_LISTED_GAPS {
                let _ = write!(text, " and {} more", self.gaps.len() - MAX_LISTED_GAPS);
            }
            parts.push(text);
        }
        if self.is_end_unknown {
            parts.push("it is unknown where the log ended".to_owned());
        }
        if self.recovered + self.withheld.len() > 0 {
            parts.push(format!(
                "later writes: {} applied, {} not applied",
                self.recovered,
                self.withheld.len()
            ));
        }
        parts.join("; ")
    }

    /// Stores the record. `position` tells a member's incidents apart, so that a repeated attempt leaves only one.
    pub(super) fn record(
        &self,
        options: &SqliteOptions,
        member: MemberId,
        position: u64,
    ) -> Result<(), Error> {
        let summary = self.summary();
        tracing::error!(what = summary, "acknowledged writes may be lost");
        let mutations = self.withheld.iter().flat_map(Transaction::mutations);
        let withheld = mutations.map(|mutation| wire::WithheldWrite {
            key: mutation.key.to_string(),
            value: match &mutation.change {
                Change::Put(value) => Some(value.clone()),
                Change::Delete => None,
            },
        });
        let stored = wire::Loss {
            format: FORMAT,
            summary,
            withheld: withheld.collect(),
        };
        let name = format!("{PREFIX}{:08x}-{position}.{PENDING}", member >> 32);
        sqlite::write_sealed(&options.directory.join(name), &wire::encode(&stored))
    }
}
