//! Patches: JSON patch, JSON merge patch and strategic merge patch, on trees.
//! Server-side apply is in [`crate::managed`].

use serde_json::Value;

use crate::field::{ErrorList, Path, shortened};
use crate::status::{Cause, Details, Reason, Status};

mod json;
mod merge;
mod strategic;

pub use json::{apply as apply_json, unknown_members};
pub use merge::apply as apply_merge;
pub use strategic::apply as apply_strategic;

/// The maximum number of operations in a JSON patch.
pub const MAX_OPERATIONS: usize = 10_000;
/// The maximum number of elements with the same key in a list of a strategic merge patch: each merge traverses the
/// result of all earlier ones.
const MAX_MERGES: usize = 32;
/// The maximum total size of the `copy` operations of one JSON patch, in bytes of JSON.
pub const MAX_COPIED: usize = 3 << 20;
/// The maximum depth of an operation's result: that of its path plus that of its value.
pub const MAX_DEPTH: usize = 100;

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PatchError {
    /// The patch cannot be parsed.
    #[error("error decoding patch: {0}")]
    Malformed(String),
    #[error("The allowed maximum operations in a JSON patch is {MAX_OPERATIONS}, got {0}")]
    TooManyOperations(usize),
    /// Has the list's merge key.
    #[error("more than {MAX_MERGES} elements of a list have the same {0}")]
    TooManyMerges(String),
    /// The patch cannot be applied to the object.
    #[error("{0}")]
    Inapplicable(String),
    /// A `test` operation failed.
    #[error("testing value {0} failed: test failed")]
    TestFailed(String),
    /// A strategic merge patch that contradicts itself or its type.
    #[error("{0}")]
    BadDirective(String),
    /// The patch has the wrong format for its type; the response has no further details.
    #[error("{0}")]
    BadFormat(String),
    /// Strategic merge of a type without merge keys.
    #[error(
        "the body of the request was in an unknown format - accepted media types include: \
         application/json-patch+json, application/merge-patch+json, application/apply-patch+yaml"
    )]
    Unsupported,
}

impl PatchError {
    pub fn to_status(&self) -> Status {
        match self {
            Self::Malformed(_) | Self::BadFormat(_) => Status::bad_request(self.to_string()),
            Self::TooManyOperations(_) | Self::TooManyMerges(_) => Status::new(
                Reason::RequestEntityTooLarge,
                format!("Request entity too large: {self}"),
            ),
            Self::Inapplicable(_) | Self::TestFailed(_) => Status::new(
                Reason::Invalid,
                "the server rejected our request due to an error in our request",
            )
            .with_details(Details::default()),
            Self::BadDirective(_) => Status::new(Reason::Unknown, self.to_string()),
            Self::Unsupported => Status::new(Reason::UnsupportedMediaType, self.to_string()),
        }
    }
}

/// The error for a patch whose result is not a valid object of its kind.
pub fn bad_result(shown: &Value, why: &str) -> Status {
    const MAX_SHOWN_CHARS: usize = 16_000;
    let text = shown.to_string();
    let mut errors = ErrorList::new();
    errors.invalid(&Path::new("patch"), shortened(&text, MAX_SHOWN_CHARS), why);
    let mut status = errors.to_status("", "", "");
    // The details hold only the cause.
    if let Some(details) = &mut status.details {
        let causes: Vec<Cause> = std::mem::take(&mut details.causes);
        **details = Details {
            causes,
            ..Details::default()
        };
    }
    status
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_error_for_a_long_unknown_name_is_short() {
        let patch = json!([{"op": "remove", "path": "/a", "ü".repeat(250_000): 1}]);
        let errors = unknown_members(&patch);
        let expected = format!("json patch unknown field \"[0].{}...\"", "ü".repeat(512));
        assert_eq!(errors, [expected]);
        assert!(bad_result(&patch, &errors[0]).message.len() < 40_000);
    }
}
