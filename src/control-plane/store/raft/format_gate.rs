//! Decides when a member switches to log format 2. A sole server may be upgraded from any release, and a rollback after a
//! crash must find format 1, so the switch waits until this member has passed its upgrade's health gate.

use super::node::Node;

impl Node {
    pub(super) fn switch_log_format_if_due(&self) {
        if self.log.may_use_journal() {
            return;
        }
        // A marker that cannot be examined may exist, and the switch would prevent a rollback.
        let mut marker = self.options.trial_marker.iter();
        if !marker.any(|path| sampan_util::disk::exists(path).unwrap_or(true)) {
            self.log.allow_journal();
        }
    }
}
