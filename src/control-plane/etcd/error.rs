//! etcd errors.

use std::path::PathBuf;

use tonic::Code;

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    #[error("option --datastore-{option}: {}: {reason}", path.display())]
    File {
        option: &'static str,
        path: PathBuf,
        reason: String,
    },
    #[error("cannot connect to etcd: {0}")]
    Connect(String),
    #[error("etcd did not respond in time")]
    Timeout,
    #[error("a request to etcd failed: {message}")]
    Request { code: Code, message: String },
    #[error(
        "etcd has exceeded its space quota: run `etcdctl compact`, `etcdctl defrag` and `etcdctl alarm disarm`, or raise its \
         --quota-backend-bytes"
    )]
    NoSpace,
    #[error("etcd has compacted the revision")]
    Compacted,
    #[error("etcd has not reached the revision")]
    FutureRevision,
    /// The changes since the last known state cannot be had.
    #[error("the watch on etcd cannot continue: {0}")]
    Discontinuity(&'static str),
    #[error(
        "etcd holds no Sampan cluster, but this server has been part of one: check --datastore-endpoint, restore etcd's \
         snapshot, or run `sampan restore FILE`"
    )]
    NoCluster,
    #[error(
        "etcd holds another cluster than this server's, or one that was restored from a backup: check --datastore-endpoint, or \
         stop this server and run `sampan member rejoin`"
    )]
    OtherCluster,
    #[error("the data in etcd has format {0}, which this version cannot read; upgrade sampan")]
    Format(u32),
    #[error("the value of {0} in etcd was not written by Sampan; delete it, or restore a backup")]
    Malformed(String),
    #[error("cannot copy {key} to etcd: {reason}")]
    Import { key: String, reason: String },
    #[error(transparent)]
    Store(#[from] sampan_store::Error),
}

impl Error {
    /// Whether another attempt, perhaps at another member, can succeed.
    pub fn is_transient(&self) -> bool {
        match self {
            Self::Connect(_) | Self::Timeout => true,
            Self::Request { .. } => !self.is_refusal(),
            _ => false,
        }
    }

    /// Whether etcd has turned the request down before proposing it.
    pub(crate) fn is_refusal(&self) -> bool {
        matches!(
            self,
            Self::Request {
                code: Code::InvalidArgument
                    | Code::ResourceExhausted
                    | Code::PermissionDenied
                    | Code::Unauthenticated
                    | Code::Unimplemented,
                ..
            }
        )
    }

    /// etcd's errors share a few status codes, so its own clients also match on the message.
    pub(crate) fn says(&self, text: &str) -> bool {
        matches!(self, Self::Request { message, .. } if message.contains(text))
    }
}

impl From<tonic::Status> for Error {
    fn from(status: tonic::Status) -> Self {
        let message = match std::error::Error::source(&status) {
            Some(source) => sampan_util::chain(source),
            None => status.message().to_owned(),
        };
        match message.strip_prefix("etcdserver: mvcc: ") {
            Some("database space exceeded") => Self::NoSpace,
            Some("required revision has been compacted") => Self::Compacted,
            Some("required revision is a future revision") => Self::FutureRevision,
            _ => Self::Request {
                code: status.code(),
                message,
            },
        }
    }
}

impl From<Error> for sampan_store::Error {
    fn from(error: Error) -> Self {
        match error {
            Error::Store(error) => error,
            error if error.says("too many requests") => Self::Overloaded,
            error if error.is_transient() => Self::Inconsistent {
                reason: error.to_string(),
            },
            error => Self::Io {
                what: error.to_string(),
            },
        }
    }
}
