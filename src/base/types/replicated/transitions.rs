//! The changes of a volume's state.

use super::state::{Assignment, Disk, Mode, Replica, State};

/// Exceeds the epochs that a lost datastore may have issued, but no disk has recorded.
const EPOCH_GAP: u64 = 1000;
const MAX_SUPERSEDED: usize = 16;

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Decision {
    Enter(Mode),
    /// Exchanges the roles as well.
    Swap(Mode),
    ConfirmSync,
    /// Ends `in_sync`, so that nothing fails over.
    RevokeSync,
    /// Gives up a standby that differs.
    RejectStandby,
    Rebuild(String),
    BeginRecovery {
        timeline: u64,
    },
    /// Takes a later assignment from a disk.
    Learn(Assignment),
    EndRecovery,
}

impl State {
    pub fn apply(&mut self, decision: Decision) {
        let assignment = &mut self.assignment;
        match decision {
            Decision::Enter(mode) => self.enter(mode, 1),
            Decision::Swap(mode) => {
                std::mem::swap(&mut assignment.primary, &mut assignment.standby);
                self.enter(mode, 1);
            }
            Decision::ConfirmSync => self.in_sync = true,
            Decision::RevokeSync => self.in_sync = false,
            Decision::RejectStandby => self.rejected = Some(assignment.standby.clone()),
            Decision::Rebuild(node) => {
                if !self.is_standby_rejected() && !self.has_diverged() {
                    self.supersede(self.assignment.standby.clone());
                }
                self.rejected = None;
                self.enter(Mode::Alone, 1);
                self.assignment.standby = self.new_replica(&node);
            }
            Decision::BeginRecovery { timeline } => {
                // A new timeline voids the reports by itself. Without one they are deleted, and the nodes send them again.
                if timeline == self.timeline {
                    self.reports
                        .retain(|node, _| assignment.replica_on(node).is_none());
                }
                self.timeline = timeline;
                self.recovering = true;
                self.in_sync = false;
            }
            Decision::Learn(later) => *assignment = later,
            Decision::EndRecovery => {
                (assignment.epoch, self.recovering) =
                    (assignment.epoch.saturating_add(EPOCH_GAP), false)
            }
        }
    }

    /// Starts over with two blank copies. Nodes move aside what they have, unless it was never in use.
    pub fn create(&mut self, primary: &str, standby: &str) {
        if self.assignment.mode == Mode::Creating && self.assignment.epoch > 0 && !self.recovering {
            self.supersede(self.assignment.primary.clone());
            self.supersede(self.assignment.standby.clone());
        }
        // The new copies get a snapshot, which may be older than a former standby.
        if self.recovering {
            self.superseded.clear();
        }
        self.enter(Mode::Creating, if self.recovering { EPOCH_GAP } else { 1 });
        (self.assignment.primary, self.assignment.standby) =
            (self.new_replica(primary), self.new_replica(standby));
    }

    /// The owner's choice of a copy. The other one is moved aside and built anew. `None` if the node has no whole copy.
    pub fn force(&mut self, node: &str) -> Option<()> {
        let report = self.report(node)?;
        report
            .device
            .filter(|device| device.disk > Disk::Inconsistent)?;
        let recorded = report.assignment.clone()?;
        let other = self.assignment.peer_of(node).node.clone();

        self.assignment.epoch = self.assignment.epoch.max(recorded.epoch);
        self.enter(Mode::Alone, EPOCH_GAP);
        // A disk that came from another machine has a record that does not name this node.
        let own = recorded.replica_on(node).cloned();
        self.assignment.primary = own.unwrap_or_else(|| self.new_replica(node));
        self.assignment.standby = self.new_replica(&other);
        self.assignment.forced = true;
        self.rejected = None;
        self.superseded.clear();
        Some(())
    }

    /// The owner's choice not to wait for the primary's page cache. `None` unless the standby on this node waits for that.
    pub fn force_switchover(&mut self, node: &str) -> Option<()> {
        (self.awaits_primary() && self.assignment.standby.node == node)
            .then(|| self.enter(Mode::IsolatingStandby, 1))
    }

    /// Whether the kernels have refused each other, because each copy has writes of its own.
    pub fn has_diverged(&self) -> bool {
        [&self.assignment.primary, &self.assignment.standby]
            .into_iter()
            .any(|copy| self.device(copy).is_some_and(|device| device.diverged))
    }

    fn enter(&mut self, mode: Mode, epochs: u64) {
        self.assignment.epoch = self.assignment.epoch.saturating_add(epochs);
        (
            self.assignment.mode,
            self.assignment.forced,
            self.recovering,
        ) = (mode, false, false);
        self.in_sync &= !matches!(mode, Mode::Alone | Mode::Creating);
    }

    fn new_replica(&self, node: &str) -> Replica {
        Replica {
            node: node.to_owned(),
            since: self.assignment.epoch,
        }
    }

    fn supersede(&mut self, replica: Replica) {
        self.superseded.insert(0, replica);
        self.superseded.truncate(MAX_SUPERSEDED);
    }
}
