//! The state that the leader and the two nodes of a volume share.

use std::collections::BTreeMap;
use std::net::IpAddr;

use serde::{Deserialize, Deserializer, Serialize};

use super::Trust;

/// One copy of a volume.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Replica {
    pub node: String,
    /// The epoch in which the copy was assigned, and the only one in which the node may create it.
    pub since: u64,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Mode {
    /// The blank copies connect, and the primary formats them. Nothing is mounted.
    #[default]
    Creating,
    /// The copies connect. The kernel freezes writes when it loses a standby that is up to date.
    Paired,
    /// The primary flushes, unmounts and steps down, for a switchover.
    Releasing,
    /// The primary disconnects, so that what it then reports of its copy stays true.
    IsolatingPrimary,
    /// The standby does the same, which also freezes the primary.
    IsolatingStandby,
    /// The primary writes without the standby, and stays disconnected.
    Alone,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Assignment {
    /// Grows with every change of the other fields.
    pub epoch: u64,
    pub mode: Mode,
    pub primary: Replica,
    pub standby: Replica,
    /// The owner has chosen the primary, and accepts what its copy lacks.
    pub forced: bool,
}

impl Assignment {
    pub fn nodes(&self) -> [&str; 2] {
        [&self.primary.node, &self.standby.node]
    }

    pub fn replica_on(&self, node: &str) -> Option<&Replica> {
        [&self.primary, &self.standby]
            .into_iter()
            .find(|one| one.node == node)
    }

    pub fn peer_of(&self, node: &str) -> &Replica {
        if self.primary.node == node {
            &self.standby
        } else {
            &self.primary
        }
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct State {
    pub assignment: Assignment,
    /// The standby has caught up since the primary was last allowed to write alone, and is verified.
    pub in_sync: bool,
    /// A standby that differs from the primary. The kernel forgets that when it reconnects.
    pub rejected: Option<Replica>,
    /// The datastore's timeline when this was written. A restore changes it.
    pub timeline: u64,
    /// The datastore has gone back in time, and the assignment is being read back from the disks.
    pub recovering: bool,
    /// Former standby copies, which hold nothing that the primary lacks, unless their own records say otherwise.
    pub superseded: Vec<Replica>,
    /// By node. A node may write only its own.
    #[serde(deserialize_with = "valid_reports")]
    pub reports: BTreeMap<String, Report>,
}

/// One node's invalid report must not hide the volume from the others.
fn valid_reports<'de, D: Deserializer<'de>>(
    input: D,
) -> Result<BTreeMap<String, Report>, D::Error> {
    let all = BTreeMap::<String, serde_json::Value>::deserialize(input)?.into_iter();
    Ok(all
        .filter_map(|(node, report)| Some((node, serde_json::from_value(report).ok()?)))
        .collect())
}

impl State {
    /// The node's last report, unless it is from before a restore.
    pub fn report(&self, node: &str) -> Option<&Report> {
        self.reports
            .get(node)
            .filter(|report| report.timeline == self.timeline)
    }

    /// The last report about this very copy.
    pub fn report_of(&self, replica: &Replica) -> Option<&Report> {
        let report = self.report(&replica.node)?;
        (report.assignment.as_ref()?.replica_on(&replica.node)? == replica).then_some(report)
    }

    pub fn last_device(&self, replica: &Replica) -> Option<Device> {
        self.report_of(replica)?.device
    }

    /// What the node saw after it had adopted the present assignment. Nothing else counts as evidence.
    pub fn device(&self, replica: &Replica) -> Option<Device> {
        let report = self.report(&replica.node)?;
        report
            .device
            .filter(|_| report.assignment.as_ref() == Some(&self.assignment))
    }

    /// What the node last reported about this very copy.
    pub fn trust(&self, replica: &Replica) -> Option<Trust> {
        let report = self.report_of(replica)?;
        if report.assignment.as_ref()?.epoch == report.trust_epoch {
            Some(report.trust)
        } else {
            Some(Trust::default())
        }
    }

    pub fn is_verified(&self, replica: &Replica) -> bool {
        self.trust(replica)
            .is_some_and(|trust| trust.verified && !trust.suspect)
    }

    pub fn is_suspect(&self, replica: &Replica) -> bool {
        self.trust(replica).is_some_and(|trust| trust.suspect)
    }

    /// Whether a resync cannot repair the standby, so that it has to be moved aside and built anew.
    pub fn is_standby_rejected(&self) -> bool {
        let standby = &self.assignment.standby;
        self.rejected.as_ref() == Some(standby) || self.is_suspect(standby)
    }

    /// Whether a kernel knows of blocks that the standby lacks and that no resync is going to bring.
    pub fn has_difference(&self) -> bool {
        let [primary, standby] =
            [&self.assignment.primary, &self.assignment.standby].map(|copy| self.device(copy));
        primary.is_some_and(|device| device.differs || device.is_stalled())
            || standby.is_some_and(|device| device.differs)
    }

    /// Whether a growth accounts for the difference, so that a resync is enough.
    pub fn is_difference_from_growth(&self) -> bool {
        let devices =
            [&self.assignment.primary, &self.assignment.standby].map(|copy| self.device(copy));
        let mut differing = devices.iter().flatten().filter(|device| device.differs);
        differing.clone().count() > 0 && differing.all(|device| device.grown)
    }

    /// Whether both kernels say that they are connected, up to date and without a difference.
    pub fn do_kernels_agree(&self) -> bool {
        [&self.assignment.primary, &self.assignment.standby]
            .into_iter()
            .all(|copy| {
                self.device(copy)
                    .is_some_and(|device| device.is_synchronised() && !device.differs)
            })
    }

    /// Whether the node has looked, and has no copy.
    pub fn is_missing(&self, node: &str) -> bool {
        self.report(node)
            .is_some_and(|one| one.assignment.is_none() && one.error.is_none())
    }

    /// The primary's last word on [`Report::flushing`].
    pub fn flushing(&self) -> Option<bool> {
        self.report_of(&self.assignment.primary)?.flushing
    }

    /// The same as the standby sees it, which still tells when the primary's node has fallen silent.
    pub fn witnessed_flushing(&self) -> Option<bool> {
        self.report_of(&self.assignment.standby)?.flushing
    }

    /// Whether the standby could take over, and waits only because the primary may have writes in its page cache.
    pub fn awaits_primary(&self) -> bool {
        let is_standby_ready = self
            .device(&self.assignment.standby)
            .is_some_and(|device| device.is_proven() && device.peer_primary);
        let is_waiting = match self.assignment.mode {
            Mode::Releasing => true,
            Mode::Paired => [self.flushing(), self.witnessed_flushing()].contains(&Some(true)),
            _ => false,
        };
        is_waiting && is_standby_ready && self.in_sync && !self.recovering
    }

    /// The requests that a serving primary confirms; see [`Report::proof_request`].
    pub fn proof_requests(&self) -> Vec<u32> {
        let reports = self.reports.values();
        reports.filter_map(|report| report.proof_request).collect()
    }

    /// Whether the primary was serving after this request was made. Any other report may be from a node that has died since.
    pub fn has_proof(&self, request: u32) -> bool {
        let primary = &self.assignment.primary;
        let is_serving = self
            .device(primary)
            .is_some_and(|device| device.is_writable() && !device.hung);
        let has_confirmed = self
            .report_of(primary)
            .is_some_and(|report| report.proofs.contains(&request));
        has_confirmed && is_serving && self.is_mounted() && !self.is_suspect(primary)
    }

    /// Whether Pods can use the volume on the primary.
    pub fn is_mounted(&self) -> bool {
        self.assignment.mode != Mode::Releasing
            && self
                .report_of(&self.assignment.primary)
                .is_some_and(|one| one.mounted)
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Report {
    /// That of the state which the node has read last.
    pub timeline: u64,
    /// The one on its disk.
    pub assignment: Option<Assignment>,
    pub device: Option<Device>,
    pub trust: Trust,
    /// The epoch in which `trust` was reported. A report is a merge patch, so a node that goes back to 0.3.0 leaves both behind.
    pub trust_epoch: u64,
    pub endpoint: Option<Endpoint>,
    pub mounted: bool,
    /// The primary is writing out its page cache and makes progress, or its node is stopping and does that next. A standby says
    /// what its kernel sees of that. `None` from a release before 0.5.0, which cannot tell.
    pub flushing: Option<bool>,
    /// A random number from a node with a superseded copy, which it deletes only once the primary has repeated that number.
    pub proof_request: Option<u32>,
    /// The requests that the primary has seen.
    pub proofs: Vec<u32>,
    pub file_bytes: u64,
    /// 0 until this node has formatted or resized the file system.
    pub filesystem_bytes: u64,
    /// When it last compared the copies, or else created its own, in seconds since 1970.
    pub compared_at: i64,
    pub disk_pressure: bool,
    pub error: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Endpoint {
    pub address: IpAddr,
    /// The copy's X25519 key. The two copies derive their shared secret, so the datastore holds none.
    pub public_key: String,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Link {
    #[default]
    StandAlone,
    Connecting,
    Connected,
    Resyncing,
    Comparing,
}

/// DRBD's disk states, the worst first.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Disk {
    #[default]
    Unknown,
    Diskless,
    Inconsistent,
    Outdated,
    /// Whole, but of unknown age: the state after each attach.
    Consistent,
    UpToDate,
}

/// The kernel's view of a copy.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Device {
    pub link: Link,
    pub primary: bool,
    pub peer_primary: bool,
    pub disk: Disk,
    pub peer_disk: Disk,
    pub frozen: bool,
    /// Attached or resynchronised so recently that the peer may not know, and so may write on without this copy. The blocks of
    /// the resync may not be flushed yet either.
    pub unsettled: bool,
    /// The kernel has refused the peer, because each copy has writes of its own.
    pub diverged: bool,
    /// Both copies count as up to date, but blocks are marked as different.
    pub differs: bool,
    /// The marks came with a growth, not from a comparison. A device that grows while it reconnects marks all of its new part.
    pub grown: bool,
    /// The disk has requests, and has completed none for a long time.
    pub hung: bool,
    pub bytes: u64,
}

impl Device {
    pub fn is_connected(&self) -> bool {
        self.link >= Link::Connected
    }

    pub fn is_attached(&self) -> bool {
        self.disk >= Disk::Inconsistent
    }

    pub fn is_synchronised(&self) -> bool {
        self.is_connected() && self.disk == Disk::UpToDate && self.peer_disk == Disk::UpToDate
    }

    /// Whether the kernel sends the connected peer neither writes nor a resync, as after a state packet that came late.
    pub fn is_stalled(&self) -> bool {
        self.link == Link::Connected
            && self.disk == Disk::UpToDate
            && self.peer_disk == Disk::Inconsistent
    }

    /// Whether the end of the link would freeze a primary, here or on the peer.
    pub fn freezes_without_link(&self) -> bool {
        (self.primary || self.peer_primary) && self.is_synchronised()
    }

    pub fn is_writable(&self) -> bool {
        self.primary && !self.frozen && self.disk == Disk::UpToDate
    }

    /// Whether the copy has stayed attached and up to date since it was last connected.
    pub fn is_proven(&self) -> bool {
        self.disk == Disk::UpToDate && (self.primary || !self.unsettled)
    }
}
