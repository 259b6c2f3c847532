//! What a caller of the [rules](crate::rules) knows about one thing, or why it does not know.

use std::fmt::Display;

use sampan_client::Error;

const FORBIDDEN: u16 = 403;

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Fact<T> {
    Known(T),
    /// The read has failed, with this error. The work must not start.
    Failed(String),
    /// The caller is not allowed to read it, or has no way to. That is no obstacle, or the work could never start.
    Inaccessible,
    /// Another step of the same work asks the rules with this fact.
    CheckedElsewhere,
}

impl<T> Fact<T> {
    /// The result of a read that the caller is always allowed.
    pub fn required(read: Result<T, impl Display>) -> Self {
        read.map_or_else(|error| Self::Failed(format!("{error:#}")), Self::Known)
    }

    /// The result of a request that the API server may forbid this caller.
    pub fn if_allowed(read: Result<T, Error>) -> Self {
        match read {
            Err(Error::Api(status)) if status.code == FORBIDDEN => Self::Inaccessible,
            read => Self::required(read),
        }
    }
}
