//! Runs the real planners against the model of the kernel, over a network that delays and reorders.

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use sampan_types::replicated::Decision;

use super::Removed;
use super::kernel::{Kernels, NODES};
use crate::protocol::arbiter::{self, Move, Presence};
use crate::protocol::replica::{self, Action};
use crate::protocol::{Device, Disk, Endpoint, Link, Mode, Report, State, Trust};

#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Faults {
    pub(super) is_off: bool,
    /// It cannot reach the datastore.
    pub(super) is_offline: bool,
    /// It cannot reach its peer.
    pub(super) is_cut: bool,
    /// Sampan is stopped, and the kernel goes on.
    pub(super) is_stopped: bool,
    /// The leader's verdict on the node is wrong.
    pub(super) is_misjudged: bool,
    pub(super) cannot_mount: bool,
    /// A process keeps the volume open.
    pub(super) cannot_release: bool,
    /// A record waits for the disk while any node has more dirty pages than this.
    pub(super) records_below: Option<u32>,
    /// Its shutdown or uninstall has begun.
    pub(super) is_stopping: bool,
    /// Its Node is deleted.
    pub(super) is_gone: bool,
    pub(super) is_drained: bool,
    /// Its report has neither progress nor proofs, as one that 0.4.0 has stored.
    pub(super) is_outdated: bool,
}

pub(super) struct Cluster {
    pub(super) kernels: Kernels,
    pub(super) state: State,
    pub(super) faults: [Faults; 3],
    pub(super) has_quorum: bool,
    /// A disk was lost or the datastore restored, so the volume may need its owner.
    pub(super) has_lost_state: bool,
    pub(super) wanted: Option<Move>,
    pub(super) trace: Vec<String>,
    removed: Option<Removed>,
    random: StdRng,
    timeline: u64,
    backups: Vec<State>,
    /// What each node has read last.
    views: [Option<State>; 3],
    in_flight: Vec<(usize, Report)>,
    /// Each node's request for a proof. It expires while the node is away.
    proof_requests: [u32; 3],
}

pub(super) fn index(node: &str) -> usize {
    NODES.iter().position(|one| *one == node).unwrap()
}

impl Cluster {
    pub(super) fn new(seed: u64, removed: Option<Removed>, [primary, standby]: [&str; 2]) -> Self {
        let mut cluster = Self {
            kernels: Kernels::default(),
            state: State::default(),
            faults: Default::default(),
            has_quorum: true,
            has_lost_state: false,
            wanted: None,
            trace: Vec::new(),
            removed,
            random: StdRng::seed_from_u64(seed),
            timeline: 0,
            backups: Vec::new(),
            views: Default::default(),
            in_flight: Vec::new(),
            proof_requests: [0, 1, 2],
        };
        cluster.state.create(primary, standby);
        cluster.backups.push(cluster.state.clone());
        cluster.settle();
        cluster
    }

    fn one_in(&mut self, count: u32) -> bool {
        self.random.random_ratio(1, count)
    }

    /// Bursts of faults, each followed by a few steps or by many.
    pub(super) fn storm(&mut self, may_lose_state: bool) {
        for _ in 0..30 {
            self.fault(may_lose_state);
            for _ in 0..[0, 4, 15, 50, 120][self.random.random_range(0..5)] {
                self.random_step();
            }
        }
        (self.faults, self.wanted) = Default::default();
    }

    fn fault(&mut self, may_lose_state: bool) {
        let node = self.random.random_range(0..NODES.len());
        let kind = self
            .random
            .random_range(0..if may_lose_state { 21 } else { 18 });
        self.trace.push(format!("fault {kind} on {}", NODES[node]));
        match kind {
            0..=2 => {
                if kind == 2 {
                    self.kernels.degrade(node, Disk::Outdated);
                    self.kernels.stop(node);
                }
                self.kernels.crash(node);
                (self.faults[node].is_off, self.views[node]) = (kind == 0, None);
            }
            3..=5 => {
                self.kernels.cut(node);
                (self.faults[node].is_cut, self.faults[node].is_offline) = (true, kind > 3);
            }
            6 => self.faults[node].is_offline = true,
            7 => self.faults[node].is_stopped = true,
            8 => self.faults[node].is_misjudged = true,
            9 | 10 => self.kernels.degrade(node, Disk::Diskless),
            11 => {
                self.wanted = Move::towards(&self.state.assignment, NODES[node], None);
                for host in self.kernels.hosts.iter_mut().filter(|host| host.is_mounted) {
                    host.dirty_pages = 1;
                }
            }
            12..=14 => self.faults[node] = Faults::default(),
            15..=17 => self.faults = Default::default(),
            18 => {
                self.kernels.crash(node);
                (self.kernels.hosts[node].files, self.has_lost_state) = (None, true);
            }
            _ => self.restore(),
        }
    }

    /// Turns the volume into one that 0.3.0 has left, and runs the present rules from now on.
    pub(super) fn upgrade(&mut self) {
        self.removed = None;
        self.views = Default::default();
        for host in &mut self.kernels.hosts {
            if let Some(files) = &mut host.files {
                files.record.trust = Trust::default();
            }
        }
        for report in self.state.reports.values_mut() {
            report.trust = Trust::default();
        }
    }

    /// Begins a shutdown or an uninstall: Sampan announces it and stops, and the device goes once it is flushed.
    pub(super) fn begin_shutdown(&mut self, node: usize) {
        self.faults[node].is_stopping = true;
        self.round(false);
        self.faults[node].is_stopped = true;
    }

    fn restore(&mut self) {
        self.backups
            .truncate(self.random.random_range(1..=self.backups.len()));
        (self.state, self.has_lost_state) = (self.backups.last().unwrap().clone(), true);
        self.timeline += 1;
    }

    fn random_step(&mut self) {
        let (node, had_data) = (
            self.random.random_range(0..NODES.len()),
            self.kernels.has_data(),
        );
        match self.random.random_range(0..10) {
            0..=4 => {
                let is_fresh = !self.one_in(4);
                self.run_node(node, is_fresh);
            }
            5 | 6 => {
                let is_heard = !self.one_in(4);
                self.run_kernel(node, is_heard);
            }
            _ => {
                for (node, report) in std::mem::take(&mut self.in_flight) {
                    match self.one_in(3) {
                        true => self.in_flight.push((node, report)),
                        false => drop(self.state.reports.insert(NODES[node].into(), report)),
                    }
                }
                let has_waited = self.one_in(4);
                self.run_arbiter(has_waited);
            }
        }
        self.check(had_data);
    }

    fn check(&mut self, had_data: bool) {
        if had_data && !self.kernels.has_data() {
            self.kernels.violation = Some("the last current copy was discarded");
        }
        self.write();
    }

    /// An app writes wherever the volume is mounted.
    pub(super) fn write(&mut self) -> bool {
        [0, 1, 2]
            .map(|node| self.kernels.write(node))
            .contains(&true)
    }

    /// Runs everything in turn and without delays, until nothing happens any more.
    pub(super) fn settle(&mut self) {
        let mut idle_rounds = 0;
        for _ in 0..200 {
            let events = self.trace.len();
            self.round(idle_rounds >= 3);

            idle_rounds = if self.trace.len() == events {
                idle_rounds + 1
            } else {
                0
            };
            if idle_rounds > 4 && !(0..NODES.len()).any(|node| self.kernels.is_writing_back(node)) {
                return;
            }
        }
    }

    /// One step of every node and kernel, and then of the leader. `has_waited` ends any of its timeouts.
    pub(super) fn round(&mut self, has_waited: bool) {
        let had_data = self.kernels.has_data();
        for node in 0..NODES.len() {
            self.run_node(node, true);
            self.run_kernel(node, true);
        }
        for (node, report) in self.in_flight.drain(..) {
            self.state.reports.insert(NODES[node].into(), report);
        }
        self.run_arbiter(has_waited);
        self.check(had_data);
    }

    fn run_kernel(&mut self, node: usize, is_heard: bool) {
        if self.kernels.is_writing_back(node) {
            self.kernels.hosts[node].dirty_pages -= 1;
            if self.kernels.hosts[node].dirty_pages == 0 {
                self.trace.push(format!("{}: flushed", NODES[node]));
            }
        }

        let Faults {
            is_stopping,
            is_stopped,
            is_off,
            ..
        } = self.faults[node];
        if is_stopping && is_stopped && !is_off && !self.kernels.is_writing_back(node) {
            self.trace.push(format!("{}: off", NODES[node]));
            self.kernels.stop(node);
            self.faults[node].is_off = true;
        }

        if self.one_in(3) {
            self.kernels.deliver_late_packet(node);
        }
        self.kernels.finish_comparison(node);
        self.kernels.catch_up(node, is_heard);
        let peer = (node + 1) % NODES.len();
        if !self.faults[node].is_cut && !self.faults[peer].is_cut {
            self.kernels.handshake(node, peer);
        }
    }

    fn run_node(&mut self, node: usize, is_fresh: bool) {
        let faults = self.faults[node];
        if faults.is_off || faults.is_stopped || faults.is_offline {
            self.proof_requests[node] += 3;
        }
        if faults.is_off || faults.is_stopped {
            return;
        }
        if is_fresh && !faults.is_offline {
            let view = self.views[node].insert(self.state.clone());
            if self.removed == Some(Removed::ProofBeforeDeletion) {
                for report in view.reports.values_mut() {
                    report.proofs.push(self.proof_requests[node]);
                }
            }
        }

        let trusts_metadata = self.removed == Some(Removed::DistrustAfterPowerCut);
        if let Some(files) = &mut self.kernels.hosts[node].files {
            files.is_clean |= trusts_metadata;
        }
        let action = self.plan(node);
        let is_blocked = action
            .as_ref()
            .is_some_and(|action| self.is_blocked(node, action));
        let is_flushing = (is_blocked && self.kernels.is_writing_back(node)) || faults.is_stopping;
        if let Some(action) = action.filter(|_| !is_blocked) {
            self.trace.push(format!("{}: {action:?}", NODES[node]));
            self.kernels.act(node, action);
        }

        let Some(view) = self.views[node].as_ref().filter(|_| !faults.is_offline) else {
            return;
        };
        let host = &self.kernels.hosts[node];
        let files = host.files.as_ref();
        let is_superseded =
            files.is_some_and(|files| replica::is_superseded(NODES[node], &files.record, view));
        let gives_proof = !faults.is_outdated && host.device.is_some_and(|device| device.primary);
        let report = Report {
            proof_request: is_superseded.then_some(self.proof_requests[node]),
            proofs: if gives_proof {
                view.proof_requests()
            } else {
                Vec::new()
            },
            timeline: view.timeline,
            assignment: files.map(|files| files.record.assignment.clone()),
            endpoint: files.map(|files| Endpoint {
                address: [10, 0, 0, 1].into(),
                public_key: files.key.clone(),
            }),
            filesystem_bytes: files.is_some_and(|files| files.is_formatted).into(),
            device: host.device,
            mounted: host.is_mounted,
            flushing: (!faults.is_outdated).then_some(is_flushing || self.witnesses_flush(node)),
            trust: files.map(|files| files.record.trust).unwrap_or_default(),
            trust_epoch: files.map_or(0, |files| files.record.assignment.epoch),
            error: faults.cannot_mount.then(|| "e2fsck failed".to_owned()),
            ..Report::default()
        };
        if view.reports.get(NODES[node]) != Some(&report) {
            self.in_flight.push((node, report));
        }
    }

    /// Whether a standby's kernel gets the writes of a release, or the signal of a stop.
    fn witnesses_flush(&self, node: usize) -> bool {
        let host = &self.kernels.hosts[node];
        let has_primary = host.device.is_some_and(|device| device.peer_primary);
        let Some(files) = host.files.as_ref().filter(|_| has_primary) else {
            return false;
        };
        let assignment = &files.record.assignment;
        let peer = index(&assignment.peer_of(NODES[node]).node);

        let gets_writes = assignment.mode == Mode::Releasing && self.kernels.is_writing_back(peer);
        let gets_signal = self.faults[peer].is_stopping && self.faults[peer].is_stopped;
        (gets_writes && self.removed != Some(Removed::WitnessedWrites))
            || (gets_signal && self.removed != Some(Removed::StopSignal))
    }

    /// Whether the action has to wait, for a slow disk or for a process.
    fn is_blocked(&self, node: usize, action: &Action) -> bool {
        let faults = self.faults[node];
        let hosts = &self.kernels.hosts;
        match action {
            Action::Release => faults.cannot_release || hosts[node].dirty_pages > 0,
            Action::Record(_) => faults
                .records_below
                .is_some_and(|max| hosts.iter().any(|host| host.dirty_pages > max)),
            _ => false,
        }
    }

    fn plan(&self, node: usize) -> Option<Action> {
        let host = &self.kernels.hosts[node];
        let record = host.files.as_ref().map(|files| &files.record);
        let observed = replica::Observed {
            node: NODES[node],
            state: self.views[node].as_ref(),
            record,
            device: host.device.map(|device| self.distorted_device(device)),
            is_mounted: host.is_mounted,
            is_formatted: host.files.as_ref().is_some_and(|files| files.is_formatted),
            is_link_current: host.peer_key.as_ref()
                == record.and_then(|record| Some(&record.peer.as_ref()?.public_key)),
            may_connect: true,
            proof_request: Some(self.proof_requests[node]),
            has_skipped_sync: host.has_skipped_sync && self.removed != Some(Removed::Agreement),
            has_interrupted_resync: host.has_interrupted_resync
                && self.removed != Some(Removed::DistrustAfterPowerCut),
        };

        let mut planned = replica::plan(&observed);
        if self.removed == Some(Removed::OrderOfCopies)
            && planned == Some(Action::MoveAside)
            && let Some((record, state)) = record.zip(observed.state)
            && replica::is_superseded(NODES[node], record, state)
        {
            planned = Some(Action::Delete);
        }
        let planned =
            planned.filter(|action| *action != Action::Mount || !self.faults[node].cannot_mount);
        planned.or_else(|| {
            let device = host
                .device
                .filter(|_| record.is_some_and(|one| one.assignment.primary.node == NODES[node]))?;
            let is_waiting = !device.primary && !device.is_connected();
            match self.removed? {
                Removed::OfflineBootWaits if is_waiting && observed.state.is_none() => {
                    Some(Action::PromoteAlone { forced: false })
                }
                Removed::NoForce if is_waiting => Some(Action::PromoteAlone { forced: true }),
                Removed::ResumeNeedsGrant if device.frozen => Some(Action::Resume),
                Removed::NoSecondFormat if device.primary && !observed.is_formatted => {
                    Some(Action::Format)
                }
                _ => None,
            }
        })
    }

    fn run_arbiter(&mut self, has_waited: bool) {
        let [primary, standby] = self.state.assignment.nodes().map(|node| {
            let faults = self.faults[index(node)];
            let is_silent = faults.is_off || faults.is_offline || faults.is_stopped;
            if faults.is_gone {
                Presence::Gone
            } else if is_silent == faults.is_misjudged {
                Presence::Ready
            } else {
                Presence::NotReady
            }
        });
        let observed = arbiter::Observed {
            timeline: self.timeline,
            primary,
            standby,
            is_drained: self.faults[index(&self.state.assignment.primary.node)].is_drained,
            wanted: self.wanted.clone(),
        };
        let proposal = arbiter::decide(&self.distorted_state(), &observed);
        let has_timed_out = has_waited
            && self.state.assignment.mode == Mode::Releasing
            && self.state.awaits_primary()
            && self.state.do_kernels_agree();
        let decision = match (self.removed, &self.wanted, proposal) {
            _ if !self.has_quorum => return,
            (Some(Removed::DiscardOnlyAfterPromotion), Some(Move::Rebuild(_)), _) => {
                Decision::Rebuild(self.state.assignment.standby.node.clone())
            }
            (Some(Removed::NoReleaseTimeout), _, None) if has_timed_out => {
                Decision::Enter(Mode::IsolatingStandby)
            }
            (_, _, Some((decision, delay))) if has_waited || delay.is_zero() => decision,
            _ => return,
        };

        self.trace.push(format!(
            "leader: {decision:?} at epoch {}",
            self.state.assignment.epoch
        ));
        if !matches!(
            decision,
            Decision::Enter(_) | Decision::ConfirmSync | Decision::RevokeSync
        ) {
            self.wanted = None;
        }
        let was_in_sync = self.state.in_sync;
        self.state.apply(decision);
        match self.removed {
            Some(Removed::RolesFromDisks) => self.state.recovering = false,
            Some(Removed::RestoreClearsInSync) if self.state.recovering => {
                self.state.in_sync = was_in_sync
            }
            _ => {}
        }
        self.backups.push(self.state.clone());
    }

    /// The device as 0.3.0 read it: it ignored marked blocks, and created a volume beside any standby that had a disk.
    fn distorted_device(&self, mut device: Device) -> Device {
        if self.removed == Some(Removed::Agreement) {
            device.differs = false;
            if device.is_stalled() && self.state.assignment.mode == Mode::Creating {
                device.peer_disk = Disk::UpToDate;
            } else if device.is_stalled() {
                device.link = Link::Resyncing;
            }
        }
        device
    }

    /// The state as an arbiter without the removed check would read it.
    fn distorted_state(&self) -> State {
        let mut state = self.state.clone();
        state.in_sync |= self.removed == Some(Removed::TakeoverNeedsInSync);
        let is_isolating = matches!(
            state.assignment.mode,
            Mode::IsolatingPrimary | Mode::IsolatingStandby
        );
        for report in state.reports.values_mut() {
            let Some(device) = &mut report.device else {
                continue;
            };
            *device = self.distorted_device(*device);
            match self.removed {
                Some(Removed::Epochs) => report.assignment = Some(state.assignment.clone()),
                Some(Removed::Proof) if device.disk == Disk::Consistent => {
                    (device.disk, device.unsettled) = (Disk::UpToDate, false)
                }
                Some(Removed::FlushReports) => report.flushing = Some(false),
                Some(Removed::Settling) => device.unsettled = false,
                Some(Removed::Isolation) if is_isolating => {
                    (device.link, report.assignment) =
                        (Link::StandAlone, Some(state.assignment.clone()))
                }
                _ => {}
            }
            // A report that passes for a later epoch does so with its trust.
            report.trust_epoch = report.assignment.as_ref().map_or(0, |last| last.epoch);
        }
        state
    }
}
