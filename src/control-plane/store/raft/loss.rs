//! The record of acknowledged writes that a damaged log may have lost. It stays pending in the store's directory, across
//! restarts and a reset, until the server has told the owner.

use std::fmt::Write as _;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};

use bytes::Bytes;

use super::{MemberId, wire};
use crate::{Change, Class, Error, SqliteOptions, Transaction, sqlite};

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
        let failed = |error| Error::io(&options.directory, error);
        let mut pending = Vec::new();
        for entry in std::fs::read_dir(&options.directory).map_err(failed)? {
            pending.extend(Self::read(&entry.map_err(failed)?.path()));
        }
        pending.sort_by(|a, b| a.id.cmp(&b.id));
        Ok(pending)
    }

    /// The record is retained, as it holds the withheld values that are encrypted.
    pub fn mark_reported(&self) -> Result<(), Error> {
        std::fs::rename(&self.path, self.path.with_extension("reported"))
            .map_err(|error| Error::io(&self.path, error))
    }

    fn read(path: &Path) -> Option<Self> {
        (path.extension()? == PENDING).then_some(())?;
        let id = path.file_stem()?.to_str()?.strip_prefix(PREFIX)?;
        let stored = sqlite::read_sealed(path).and_then(wire::decode::<wire::Loss>);
        let stored = stored.ok().filter(|stored| stored.format == FORMAT);
        let stored = stored.unwrap_or_else(|| wire::Loss {
            summary: format!("their record {} cannot be read", path.display()),
            ..wire::Loss::default()
        });
        let withheld = stored.withheld.into_iter().map(|write| WithheldWrite {
            key: write.key,
            value: write.value,
        });
        Some(Self {
            id: id.to_owned(),
            summary: stored.summary,
            withheld: withheld.collect(),
            path: path.to_owned(),
        })
    }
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
