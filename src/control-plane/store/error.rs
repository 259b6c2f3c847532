//! The store's error type.

use crate::Revision;

/// Cloneable, because a failed transaction returns its error to every writer in the batch.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The change expected the key to be absent.
    #[error("the key exists at revision {revision}")]
    KeyExists { revision: Revision },
    /// The change expected another revision; `current` is `None` where the key does not exist.
    #[error("the key is at revision {current:?}, not at the expected one")]
    RevisionMismatch { current: Option<Revision> },
    /// A guard or a further mutation of the transaction did not hold.
    #[error("another write came first")]
    Contended,
    /// Nothing was written.
    #[error(
        "this server cannot reach a majority of the cluster's servers (no quorum); see `sampan member list`"
    )]
    NoQuorum,
    /// Nothing was written.
    #[error(
        "the cluster has a quorum but did not respond in time; a server or its disk is slow, see `sampan member list`"
    )]
    Timeout,
    #[error("this server's disk has not completed a write to {file} for {seconds} s")]
    DiskTimeout { file: &'static str, seconds: u64 },
    /// This member cannot verify that its data matches the cluster's.
    #[error("this server does not serve, because {reason}")]
    Inconsistent { reason: String },
    /// This member's files must be moved aside. `servers` are the addresses of its known peers.
    #[error("this server has to join again as a new member, because {reason}")]
    Superseded {
        reason: String,
        servers: Vec<String>,
    },
    /// The write may have happened, or may still happen.
    #[error(
        "the cluster's leader did not confirm the write in time; it may or may not have been stored"
    )]
    Unknown,
    #[error("this server is not the leader any more")]
    NotLeader,
    #[error("the cluster refuses this server: {reason}")]
    NotMember { reason: String },
    #[error(
        "the database belongs to a member of an HA cluster, whose log raft.db is missing; run `sampan server --cluster-reset` to go on as a single server"
    )]
    Replicated,
    #[error("this server has never received the cluster's data; reset another one")]
    NeverJoined,
    /// The revision has been compacted; `oldest` is the first one that can still be read.
    #[error("the revision has been compacted; the oldest available is {oldest}")]
    Compacted { oldest: Revision },
    #[error("revision {asked} is in the future; the newest one is {current}")]
    FutureRevision { asked: Revision, current: Revision },
    /// Deletions still succeed, and so do updates of existing keys as long as they fit.
    #[error(
        "the disk of the database is full: delete objects or files; creates resume when there is free space"
    )]
    NoSpace,
    #[error("the database is read-only: make its disk writable again")]
    ReadOnly,
    /// Any further write to the file would be lost.
    #[error(
        "the database file {path} was removed or replaced while it was in use: writes are disabled"
    )]
    Lost { path: String },
    /// The truncated data is unrecoverable, and later writes would not be found at the next start.
    #[error(
        "the database file {path} was truncated by another process while it was in use: writes are disabled, and the \
         next start needs manual recovery"
    )]
    Cut { path: String },
    /// The remaining data can be any earlier state, even an empty cluster, so the operator must accept it explicitly.
    #[error(
        "the database {path} was truncated by another process while it was in use, and acknowledged writes are lost. To \
         restore a backup: `sampan restore FILE`, which moves the damaged files aside. To continue with what is left, which \
         may be nothing: rename the empty marker {mark}. Then start again. {path}.good, if it exists, is an earlier copy"
    )]
    WasCut { path: String, mark: String },
    /// Another process holds SQLite's lock on the database.
    #[error(
        "the database is locked by another process (an SQLite shell or a backup?): writes fail until it releases the \
         lock"
    )]
    Busy,
    /// The operator must choose which of the two files the cluster continues with.
    #[error(
        "the database file {path} was removed or replaced while it was in use, and all acknowledged writes were saved in \
         {rescued}. To continue with the saved data (recommended): move {path}, {path}-wal and {path}-shm \
         aside where they exist, then rename {rescued} to {path}. To continue with {path} as it is now (it was moved back, or a backup \
         was restored): move {rescued} aside. Then start again"
    )]
    Rescued { path: String, rescued: String },
    /// The write queue is full.
    #[error("too many pending writes")]
    Overloaded,
    /// The store has not started, or is shutting down.
    #[error("the store is not available")]
    Unavailable,
    #[error("the database at {path} is damaged: {what}")]
    Corrupt { path: String, what: String },
    /// The file was written by a newer version.
    #[error(
        "the database has format {found}, but this version supports up to {known}; upgrade sampan or restore a backup"
    )]
    Format { found: i64, known: i64 },
    /// Another process has the database open.
    #[error("the database at {path} is in use by another process")]
    Locked { path: String },
    #[error("database I/O error: {what}")]
    Io { what: String },
}

impl Error {
    /// A corruption error whose path [`Error::at`] fills in later.
    pub(crate) fn damaged(what: impl Into<String>) -> Self {
        Self::Corrupt {
            path: String::new(),
            what: what.into(),
        }
    }

    /// Names the file in an error that names none, as SQLite's do not.
    pub(crate) fn at(self, file: &std::path::Path) -> Self {
        match self {
            Self::Corrupt { path, what } if path.is_empty() => Self::Corrupt {
                path: file.display().to_string(),
                what,
            },
            Self::Io { what } if !what.contains(&*file.with_file_name("").to_string_lossy()) => {
                Self::Io {
                    what: format!("{}: {what}", file.display()),
                }
            }
            // SQLite also falls back to reading if a failing disk refuses the first attempt to open a file.
            Self::ReadOnly => Self::Io {
                what: format!("{}: it could only be opened read-only", file.display()),
            },
            error => error,
        }
    }

    pub(crate) fn io(path: &std::path::Path, error: std::io::Error) -> Self {
        Self::Io {
            what: format!("{}: {error}", path.display()),
        }
    }
}

impl From<sampan_util::disk::Error> for Error {
    fn from(error: sampan_util::disk::Error) -> Self {
        Self::Io {
            what: error.to_string(),
        }
    }
}

/// Detects a schema mismatch, for which SQLite has no error code. The statements are constant, so the file is at fault.
fn is_schema_mismatch(error: &rusqlite::Error) -> bool {
    let text = error.to_string();
    let forms = [
        "unsupported file format",
        "no such table",
        "no such column",
        "malformed",
    ];
    forms.iter().any(|form| text.contains(form))
}

fn is_misread(error: &rusqlite::Error) -> bool {
    use rusqlite::Error as E;
    matches!(
        error,
        E::FromSqlConversionFailure(..)
            | E::QueryReturnedNoRows
            | E::InvalidColumnType(..)
            | E::IntegralValueOutOfRange(..)
            | E::Utf8Error(..)
    )
}

impl From<rusqlite::Error> for Error {
    fn from(error: rusqlite::Error) -> Self {
        use rusqlite::ErrorCode as Code;
        match error.sqlite_error_code() {
            Some(Code::DiskFull) => Self::NoSpace,
            Some(Code::ReadOnly) => Self::ReadOnly,
            Some(Code::DatabaseBusy) => Self::Busy,
            Some(Code::DatabaseCorrupt | Code::NotADatabase) => Self::Corrupt {
                path: String::new(),
                what: error.to_string(),
            },
            Some(Code::Unknown) if is_schema_mismatch(&error) => Self::Corrupt {
                path: String::new(),
                what: error.to_string(),
            },
            // The value that was read cannot have been written by the store.
            None if is_misread(&error) => Self::Corrupt {
                path: String::new(),
                what: error.to_string(),
            },
            _ => Self::Io {
                what: error.to_string(),
            },
        }
    }
}
