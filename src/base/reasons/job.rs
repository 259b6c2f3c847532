//! The Job controller's events.

/// The reason of the warning that says how a container last ended, when its Job fails and its Pod is deleted.
pub const LAST_EXIT: &str = "LastContainerExit";
