//! A model of DRBD 8.4 with `fencing=resource-and-stonith`, for one volume on three nodes.

use crate::protocol::replica::{Action, Record};
use crate::protocol::{Device, Disk, Link};

pub(super) const NODES: [&str; 3] = ["a", "b", "c"];

#[derive(Debug, Clone, Default)]
pub(super) struct Files {
    pub(super) record: Record,
    pub(super) key: String,
    pub(super) is_formatted: bool,
    /// The last write that the copy has.
    pub(super) data: u64,
    /// It lacks earlier blocks, whatever its metadata says.
    pub(super) has_holes: bool,
    /// The blocks of a resync are only in the disk's cache.
    has_unflushed_blocks: bool,
    /// The bitmap marks the blocks in which the copies differ.
    has_marked_blocks: bool,
    /// The bitmap marks every block.
    needs_full_resync: bool,
    /// The node's marks beside the copy.
    pub(super) is_clean: bool,
    is_resyncing: bool,
    /// DRBD's data generations. The copy with more of them is the newer one.
    generations: Vec<u64>,
    /// The flags in DRBD's metadata.
    saved: Device,
    has_crashed_as_primary: bool,
}

#[derive(Debug, Default)]
pub(super) struct Host {
    pub(super) files: Option<Files>,
    pub(super) device: Option<Device>,
    pub(super) is_mounted: bool,
    /// What the app has written without a flush. The disk takes one page in each step of the kernel.
    pub(super) dirty_pages: u32,
    /// The key that the kernel expects of its peer.
    pub(super) peer_key: Option<String>,
    pub(super) has_skipped_sync: bool,
    pub(super) has_interrupted_resync: bool,
    peer: Option<usize>,
    /// The peer's second state packet, in which it calls itself inconsistent, is still on its way.
    awaits_late_packet: bool,
    /// That packet came after the peer had become up to date, so the kernel sends it no writes.
    is_misled: bool,
    /// The standby's token in a running comparison.
    comparison: Option<u32>,
}

#[derive(Debug, Default)]
pub(super) struct Kernels {
    pub(super) hosts: [Host; 3],
    /// The last write that an app saw succeed.
    pub(super) acknowledged: u64,
    /// The dirty pages that never reached a disk.
    pub(super) dropped_pages: u32,
    pub(super) violation: Option<&'static str>,
    counter: u64,
}

impl Kernels {
    fn unique(&mut self) -> u64 {
        self.counter += 1;
        self.counter
    }

    fn device(&mut self, node: usize) -> &mut Device {
        self.hosts[node].device.as_mut().unwrap()
    }

    fn files(&mut self, node: usize) -> &mut Files {
        self.hosts[node].files.as_mut().unwrap()
    }

    fn new_generation(&mut self, node: usize) {
        let generation = self.unique();
        self.files(node).generations.push(generation);
    }

    /// Tells each peer of the other's state, and writes the metadata.
    fn propagate(&mut self) {
        for node in 0..NODES.len() {
            if let Some(peer) = self.hosts[node].peer {
                let (other, own) = (*self.device(peer), self.device(node));
                (own.peer_disk, own.peer_primary) = (other.disk, other.primary);
                if self.hosts[node].is_misled {
                    self.device(node).peer_disk = other.disk.min(Disk::Inconsistent);
                }
            }
            if let Some(device) = self.hosts[node].device.filter(Device::is_attached) {
                self.files(node).saved = device;
                self.device(node).differs =
                    device.is_synchronised() && self.files(node).has_marked_blocks;
            }
        }
    }

    /// A growth that the link has interrupted, and that the next connection has completed.
    pub(super) fn grow_unsynchronised(&mut self, node: usize) {
        self.files(node).has_marked_blocks = true;
        self.device(node).grown = true;
        self.propagate();
    }

    pub(super) fn has_data(&self) -> bool {
        let mut copies = self.hosts.iter().flat_map(|host| &host.files);
        copies.any(|files| self.is_current(files) && files.saved.disk > Disk::Inconsistent)
    }

    pub(super) fn is_current(&self, files: &Files) -> bool {
        files.data == self.acknowledged && !files.has_holes
    }

    pub(super) fn cut(&mut self, node: usize) {
        let Some(peer) = self.hosts[node].peer else {
            return;
        };
        for side in [node, peer] {
            let host = &mut self.hosts[side];
            host.peer = None;
            host.awaits_late_packet = false;
            host.is_misled = false;
            host.comparison = None;
            let device = self.device(side);
            (device.link, device.peer_primary) = (Link::Connecting, false);
            if !matches!(device.peer_disk, Disk::Inconsistent | Disk::Outdated) {
                (device.peer_disk, device.frozen) = (Disk::Unknown, device.primary);
            }
        }
        self.propagate();
    }

    /// A power cut, which loses the disk's cache.
    pub(super) fn crash(&mut self, node: usize) {
        self.cut(node);
        self.dropped_pages += std::mem::take(&mut self.hosts[node].dirty_pages);
        self.hosts[node].device = None;
        self.hosts[node].is_mounted = false;
        self.lose_cache(node);
    }

    fn lose_cache(&mut self, node: usize) {
        if let Some(files) = &mut self.hosts[node].files {
            files.has_holes |= std::mem::take(&mut files.has_unflushed_blocks);
        }
    }

    pub(super) fn stop(&mut self, node: usize) {
        if self.hosts[node]
            .device
            .is_some_and(|device| device.is_attached())
        {
            let files = self.files(node);
            files.has_unflushed_blocks = false;
            files.is_clean = true;
        }
        self.crash(node);
    }

    fn flush(&mut self, node: usize) {
        self.hosts[node].has_interrupted_resync = false;
        let files = self.files(node);
        files.has_unflushed_blocks = false;
        files.is_resyncing = false;
    }

    /// The peer goes on without a freeze, as it does after the standby's clean shutdown.
    pub(super) fn degrade(&mut self, node: usize, disk: Disk) {
        let Some(device) = self.hosts[node].device.filter(|device| device.disk > disk) else {
            return;
        };
        let peer = self.hosts[node].peer;
        if disk == Disk::Outdated && !device.peer_primary {
            return;
        }
        // No protocol survives the failure of the only good disk.
        let is_peer_damaged = peer.is_some_and(|peer| {
            let files = self.files(peer);
            files.has_holes || files.has_unflushed_blocks
        });
        if is_peer_damaged {
            return;
        }
        self.device(node).disk = disk;
        if disk == Disk::Diskless {
            self.lose_cache(node);
        }
        if let Some(peer) = peer {
            self.hosts[node].comparison = None;
            self.hosts[peer].comparison = None;
            (self.device(node).link, self.device(peer).link) = (Link::Connected, Link::Connected);
            if device.peer_disk == Disk::UpToDate && (device.primary || device.peer_primary) {
                self.new_generation(peer);
            }
        }
        self.propagate();
    }

    pub(super) fn handshake(&mut self, one: usize, other: usize) {
        let accepts = |own: usize, peer: usize| {
            let is_waiting = self.hosts[own]
                .device
                .is_some_and(|device| device.link == Link::Connecting && device.is_attached());
            is_waiting
                && self.hosts[own].peer_key.as_ref()
                    == self.hosts[peer].files.as_ref().map(|files| &files.key)
        };
        if !accepts(one, other) || !accepts(other, one) {
            return;
        }

        let mut pair = [one, other];
        pair.sort_by_key(|&node| {
            let (device, files) = (*self.device(node), self.files(node));
            (
                device.disk > Disk::Inconsistent,
                files.generations.len(),
                device.primary,
                files.has_crashed_as_primary,
            )
        });
        let target = pair[0];
        let [older, newer] = pair.map(|node| self.files(node).generations.clone());
        let [is_target_whole, is_source_whole] =
            pair.map(|node| self.device(node).disk > Disk::Inconsistent);
        if self.device(target).primary || (is_target_whole && !newer.starts_with(&older)) {
            for node in pair {
                (self.device(node).link, self.device(node).diverged) = (Link::StandAlone, true);
            }
            return;
        }

        let has_crashed = pair
            .map(|node| std::mem::take(&mut self.files(node).has_crashed_as_primary))
            .contains(&true);
        let needs_resync = is_source_whole && (older != newer || has_crashed || !is_target_whole);
        for (node, peer) in [(one, other), (other, one)] {
            self.hosts[node].peer = Some(peer);
            let device = self.device(node);
            (device.link, device.frozen) = (
                if needs_resync {
                    Link::Resyncing
                } else {
                    Link::Connected
                },
                false,
            );
            if needs_resync && node == target {
                (device.disk, device.unsettled) = (Disk::Inconsistent, true);
                let files = self.files(node);
                files.is_resyncing = true;
                files.has_unflushed_blocks = true;
            } else if is_source_whole {
                device.disk = Disk::UpToDate;
            } else {
                self.hosts[node].awaits_late_packet = true;
            }
        }
        self.propagate();
    }

    pub(super) fn deliver_late_packet(&mut self, node: usize) {
        if std::mem::take(&mut self.hosts[node].awaits_late_packet) {
            let device = *self.device(node);
            self.hosts[node].is_misled = device.peer_disk == Disk::UpToDate
                && self.files(node).record.assignment.primary.node == NODES[node];
            self.propagate();
        }
    }

    /// Ends the comparison that this node runs, and records a match as its agent does.
    pub(super) fn finish_comparison(&mut self, node: usize) {
        let Some(token) = self.hosts[node].comparison.take() else {
            return;
        };
        let peer = self.hosts[node].peer.unwrap();
        self.device(node).link = Link::Connected;
        self.device(peer).link = Link::Connected;

        let [own, other] = [node, peer].map(|side| {
            let files = self.files(side);
            (files.data, files.has_holes)
        });
        if own == other {
            self.files(node).record.trust.note_match(token);
        } else {
            self.files(node).has_marked_blocks = true;
        }
        self.propagate();
    }

    /// Ends a resync towards this node. The link may break before the source hears of that.
    pub(super) fn catch_up(&mut self, node: usize, is_heard: bool) {
        let Some(source) = self.hosts[node].peer else {
            return;
        };
        let device = *self.device(node);
        if device.unsettled && device.is_synchronised() {
            self.flush(node);
            self.device(node).unsettled = false;
        }
        let device = self.device(node);
        if (device.link, device.disk) != (Link::Resyncing, Disk::Inconsistent) {
            return;
        }

        (device.link, device.disk) = (Link::Connected, Disk::UpToDate);
        self.device(source).link = Link::Connected;
        self.files(node).data = self.files(source).data;
        let is_full = std::mem::take(&mut self.files(node).needs_full_resync);
        let are_marked =
            [node, source].map(|side| std::mem::take(&mut self.files(side).has_marked_blocks));
        if is_full || are_marked.contains(&true) {
            self.files(node).has_holes = self.files(source).has_holes;
        }
        self.files(node).generations = self.files(source).generations.clone();
        if !is_heard {
            self.cut(node);
            if self.device(source).primary {
                self.new_generation(source);
            }
        }
        self.propagate();
    }

    /// The copies that a write on this node reaches.
    fn reached(&self, node: usize) -> Vec<usize> {
        let pair = [node].into_iter().chain(self.hosts[node].peer);
        pair.filter(|&one| {
            self.hosts[one]
                .device
                .is_some_and(|device| device.disk == Disk::UpToDate)
        })
        .collect()
    }

    /// A misled kernel only marks a write in its bitmap.
    fn withhold_from_peer(&mut self, node: usize) {
        if let Some(peer) = self.hosts[node].peer.filter(|_| self.hosts[node].is_misled) {
            self.files(node).has_marked_blocks = true;
            self.files(peer).has_holes = true;
        }
    }

    /// Whether the node has dirty pages, and its disk takes them.
    pub(super) fn is_writing_back(&self, node: usize) -> bool {
        let host = &self.hosts[node];
        host.dirty_pages > 0
            && host
                .device
                .is_some_and(|device| !device.frozen && !device.hung)
    }

    /// Returns whether the write was acknowledged.
    pub(super) fn write(&mut self, node: usize) -> bool {
        if !self.hosts[node].is_mounted || self.device(node).frozen {
            return false;
        }
        let (copies, before, next) = (self.reached(node), self.acknowledged, self.unique());
        self.withhold_from_peer(node);
        if copies
            .first()
            .is_some_and(|&served| self.files(served).has_holes)
        {
            self.violation = Some("an app was served a copy with holes");
        }
        for &copy in &copies {
            if std::mem::replace(&mut self.files(copy).data, next) != before {
                self.violation = Some("an app wrote to a copy that lacks an acknowledged write");
            }
            self.acknowledged = next;
        }
        !copies.is_empty()
    }

    pub(super) fn act(&mut self, node: usize, action: Action) {
        match action {
            Action::Create(record) => {
                let (key, saved) = (
                    self.unique().to_string(),
                    Device {
                        disk: Disk::Inconsistent,
                        ..Device::default()
                    },
                );
                self.hosts[node].files = Some(Files {
                    record,
                    key,
                    saved,
                    is_clean: true,
                    needs_full_resync: true,
                    ..Files::default()
                });
            }
            Action::Record(record) => self.files(node).record = record,
            Action::MoveAside | Action::Delete => self.hosts[node].files = None,
            Action::Attach => self.attach(node),
            Action::Track => self.note_attachment(node),
            Action::Stop => self.stop(node),
            Action::Invalidate => {
                self.files(node).needs_full_resync = true;
                self.hosts[node].has_interrupted_resync = false;
            }
            Action::Compare(token) => {
                self.hosts[node].comparison = Some(token);
                for side in [node, self.hosts[node].peer.unwrap()] {
                    self.device(side).link = Link::Comparing;
                }
            }
            Action::Connect => {
                self.hosts[node].has_skipped_sync = false;
                self.hosts[node].has_interrupted_resync = false;
                self.hosts[node].peer_key = self
                    .files(node)
                    .record
                    .peer
                    .clone()
                    .map(|peer| peer.public_key);
                self.device(node).link = Link::Connecting;
            }
            Action::Disconnect => {
                self.cut(node);
                self.device(node).link = Link::StandAlone;
            }
            Action::Initialise => {
                for side in [node, self.hosts[node].peer.unwrap()] {
                    self.device(side).disk = Disk::UpToDate;
                    self.files(side).needs_full_resync = false;
                }
                self.hosts[node].has_skipped_sync = true;
            }
            Action::Promote => {
                self.flush(node);
                self.device(node).primary = true;
            }
            Action::PromoteAlone { forced }
                if forced || self.device(node).disk >= Disk::Consistent =>
            {
                self.flush(node);
                let device = self.device(node);
                (device.primary, device.disk, device.peer_disk) =
                    (true, Disk::UpToDate, Disk::Outdated);
                self.new_generation(node);
            }
            Action::PromoteAlone { .. } => {}
            Action::Resume => {
                self.device(node).frozen = false;
                self.new_generation(node);
            }
            Action::Format => {
                self.files(node).is_formatted = true;
                self.withhold_from_peer(node);
                for copy in self.reached(node) {
                    self.files(copy).data = 0;
                }
            }
            Action::Mount => self.hosts[node].is_mounted = true,
            Action::Release if self.hosts[node].dirty_pages > 0 => {}
            Action::Release => {
                (self.hosts[node].is_mounted, self.device(node).primary) = (false, false)
            }
        }
        self.propagate();
    }

    fn note_attachment(&mut self, node: usize) {
        let token = self.unique().try_into().unwrap();
        let files = self.files(node);
        let is_clean = std::mem::take(&mut files.is_clean);
        files.record.trust.note_attachment(is_clean, token);
    }

    fn attach(&mut self, node: usize) {
        self.note_attachment(node);
        self.hosts[node].has_interrupted_resync = self.files(node).is_resyncing;
        self.hosts[node].has_skipped_sync = false;
        let files = self.files(node);
        let saved = files.saved;
        files.has_crashed_as_primary |= saved.primary;
        let (disk, peer_disk) = match saved.peer_disk {
            Disk::Inconsistent | Disk::Outdated => (saved.disk, Disk::Outdated),
            _ => (saved.disk.min(Disk::Consistent), Disk::Unknown),
        };
        self.hosts[node].device = Some(Device {
            disk,
            peer_disk,
            unsettled: true,
            ..Device::default()
        });
    }
}
