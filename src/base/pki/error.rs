//! Errors for keys, certificates and tokens.

use std::path::{Path, PathBuf};

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("cannot read {path}: {source}")]
    Read {
        path: PathBuf,
        source: std::io::Error,
    },
    #[error("cannot write {path}: {source}")]
    Write {
        path: PathBuf,
        source: std::io::Error,
    },
    #[error("no {what} in the PEM text")]
    NoPem { what: &'static str },
    #[error("the private key cannot be used: {reason}")]
    Key { reason: String },
    #[error("the certificate cannot be read: {reason}")]
    Certificate { reason: String },
    #[error("the certificate request cannot be read: {reason}")]
    Request { reason: String },
    #[error("the certificate request is not signed by its own key")]
    RequestSignature,
    #[error("unknown key usage {0:?}")]
    UnknownUsage(String),
    #[error("the random number generator failed")]
    Random,
    #[error("cannot issue a certificate valid after the year 9999; check this machine's clock")]
    Date,
    #[error("the key cannot sign")]
    Sign,
    #[error("invalid token: {reason}")]
    Token { reason: &'static str },
    #[error("invalid join token: expected K10<sha256>::server:<password> or the password alone")]
    JoinToken,
    #[error("{path} does not match its key: restore both, or remove both to regenerate them")]
    Mismatch { path: PathBuf },
    /// A key or a certificate that is part of an identity, and so is never generated again unasked.
    #[error("{path} is {problem}. {remedy}")]
    Identity {
        path: PathBuf,
        problem: String,
        remedy: &'static str,
    },
    #[error(transparent)]
    Disk(#[from] sampan_util::disk::Error),
    #[error("invalid CA rotation record: {reason}")]
    Rotation { reason: String },
    #[error("{path}: {source}. Copy the file from another server or from a backup")]
    RotationFile { path: PathBuf, source: Box<Error> },
    #[error("cannot use {file}: {reason}")]
    Custom { file: String, reason: String },
}

impl Error {
    /// The error for an identity's file at `path` that failed to parse with this error.
    pub fn in_identity(self, path: &Path, remedy: &'static str) -> Self {
        Self::Identity {
            path: path.to_owned(),
            problem: format!("damaged: {self}"),
            remedy,
        }
    }
}
