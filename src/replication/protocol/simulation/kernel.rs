//! A model of DRBD 8.4 with `fencing=resource-and-stonith`, for one volume on three nodes.

use crate::protocol::replica::{Action, Record};
use crate::protocol::{Device, Disk, Link};

pub(super) const NODES: [&str; 3] = ["a", "b", "c"];

#[derive(Debug, Default)]
pub(super) struct Files {
    pub(super) record: Record,
    pub(super) key: String,
    pub(super) is_formatted: bool,
    /// The last write that the copy has.
    pub(super) data: u64,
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
    /// The key that the kernel expects of its peer.
    pub(super) peer_key: Option<String>,
    peer: Option<usize>,
}

#[derive(Debug, Default)]
pub(super) struct Kernels {
    pub(super) hosts: [Host; 3],
    /// The last write that an app saw succeed.
    pub(super) acknowledged: u64,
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
            }
            if let Some(device) = self.hosts[node].device.filter(Device::is_attached) {
                self.files(node).saved = device;
            }
        }
    }

    pub(super) fn has_data(&self) -> bool {
        let mut copies = self.hosts.iter().flat_map(|host| &host.files);
        copies.any(|files| files.data == self.acknowledged && files.saved.disk > Disk::Inconsistent)
    }

    pub(super) fn cut(&mut self, node: usize) {
        let Some(peer) = self.hosts[node].peer else {
            return;
        };
        for side in [node, peer] {
            self.hosts[side].peer = None;
            let device = self.device(side);
            (device.link, device.peer_primary) = (Link::Connecting, false);
            if !matches!(device.peer_disk, Disk::Inconsistent | Disk::Outdated) {
                (device.peer_disk, device.frozen) = (Disk::Unknown, device.primary);
            }
        }
        self.propagate();
    }

    pub(super) fn crash(&mut self, node: usize) {
        self.cut(node);
        (self.hosts[node].device, self.hosts[node].is_mounted) = (None, false);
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
        self.device(node).disk = disk;
        if let Some(peer) = peer {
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
            } else if is_source_whole {
                device.disk = Disk::UpToDate;
            }
        }
        self.propagate();
    }

    /// Ends a resync towards this node. The link may break before the source hears of that.
    pub(super) fn catch_up(&mut self, node: usize, is_heard: bool) {
        let Some(source) = self.hosts[node].peer else {
            return;
        };
        let device = self.device(node);
        device.unsettled &= !device.is_synchronised();
        if (device.link, device.disk) != (Link::Resyncing, Disk::Inconsistent) {
            return;
        }

        (device.link, device.disk) = (Link::Connected, Disk::UpToDate);
        self.device(source).link = Link::Connected;
        self.files(node).data = self.files(source).data;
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

    /// Returns whether the write was acknowledged.
    pub(super) fn write(&mut self, node: usize) -> bool {
        if !self.hosts[node].is_mounted || self.device(node).frozen {
            return false;
        }
        let (copies, before, next) = (self.reached(node), self.acknowledged, self.unique());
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
                    ..Files::default()
                });
            }
            Action::Record(record) => self.files(node).record = record,
            Action::MoveAside | Action::Delete => self.hosts[node].files = None,
            Action::Attach => self.attach(node),
            Action::Stop => self.crash(node),
            Action::Connect => {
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
                }
            }
            Action::Promote => self.device(node).primary = true,
            Action::PromoteAlone { forced }
                if forced || self.device(node).disk >= Disk::Consistent =>
            {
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
                for copy in self.reached(node) {
                    self.files(copy).data = 0;
                }
            }
            Action::Mount => self.hosts[node].is_mounted = true,
            Action::Release => {
                (self.hosts[node].is_mounted, self.device(node).primary) = (false, false)
            }
        }
        self.propagate();
    }

    fn attach(&mut self, node: usize) {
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
