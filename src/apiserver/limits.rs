//! Limits that apply to every request.

use std::time::Duration;

/// Upstream's limit.
pub const MAX_BODY_BYTES: usize = 3 * 1024 * 1024;

/// The longest that any request but a watch or a stream may take.
pub const MAX_TIMEOUT: Duration = Duration::from_secs(60);
