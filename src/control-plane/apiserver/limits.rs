//! Limits that apply to every request.

use std::time::Duration;

/// Upstream's limit.
pub const MAX_BODY_BYTES: usize = 3 * 1024 * 1024;

/// The maximum duration of any request except a watch or a stream.
pub const MAX_TIMEOUT: Duration = Duration::from_secs(60);
