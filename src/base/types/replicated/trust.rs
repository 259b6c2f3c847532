//! Whether a copy holds what DRBD's metadata says it does.
//!
//! DRBD believes its metadata, but a power cut can lose blocks that it has counted as written, and a disk can be put back from
//! an image. So a copy that was not stopped cleanly is unverified until a comparison finds it equal to its peer.

use serde::{Deserialize, Serialize};

/// A node's knowledge about its copy, which it records and reports. The default is that of a copy or a node of 0.3.0.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Trust {
    /// The copy has only been stopped cleanly since it was created or last found equal to its peer.
    pub verified: bool,
    /// The copy is known to lack writes that its metadata claims. It neither connects nor serves, unless the owner promotes it.
    pub suspect: bool,
    /// How often the copy was attached. A count below the last reported one shows that the disk went back in time.
    pub attachments: u64,
    /// A random number for the present attachment, so that an earlier comparison does not count for it.
    pub token: u32,
    /// The standby's token in the last comparison that this node ran and that found no difference.
    pub matched_token: Option<u32>,
}

impl Trust {
    /// The trust in a blank copy, which gets all of its data from a format or a full resync.
    pub fn of_new_copy() -> Self {
        Self {
            verified: true,
            ..Self::default()
        }
    }

    /// Whether a version that tracks trust has attached the copy.
    pub fn is_tracked(&self) -> bool {
        self.attachments > 0
    }

    /// Whether the copy is as 0.3.0 left it. A later version's copy is verified in its first attachment.
    pub fn is_inherited(&self) -> bool {
        !self.verified && self.attachments <= 1
    }

    pub fn note_attachment(&mut self, was_stopped_cleanly: bool, token: u32) {
        self.verified &= was_stopped_cleanly;
        self.attachments = self.attachments.saturating_add(1);
        self.token = token;
        self.matched_token = None;
    }

    /// Notes on the primary that a whole comparison found no difference.
    pub fn note_match(&mut self, standby_token: u32) {
        self.verified = true;
        self.matched_token = Some(standby_token);
    }

    /// Whether the primary has compared the present attachment of the standby.
    pub fn has_matched(&self, standby: &Self) -> bool {
        standby.is_tracked() && self.matched_token == Some(standby.token)
    }
}
