//! A model of a Pod with two claims, on which the plans are carried out. A number stands for a volume's content, and 0 for none.
//!
//! Besides deletions and failed backups, it draws failed and partial listings, wrong clocks, a twin of the cluster, and machines
//! of equal host names. Stale directories and disks that are put back are in the model of [`super::order`].
#![allow(clippy::unwrap_used)]

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use jiff::tz::TimeZone;
use jiff::{SignedDuration, Timestamp};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use sampan_types::backup::{Consistency, Policy, Status};
use sampan_types::keys;
use sampan_volumes::local_storage::trash::TrashedVolume;
use serde_json::json;

use super::deleted::DeletedVolumes;
use super::lock::WatchedLocks;
use super::presence::Presence;
use super::selection::Selection;
use super::source::{Copies, Source};
use super::{PlanError, history, protection, relocate, restore, retention};
use crate::Volume;
use crate::snapshot::{CLUSTER, Snapshot};
use crate::tests::volume;

const CLAIMS: [&str; 2] = ["photos", "db"];
const OURS: &str = "ours";
const SEEDS: u64 = 150;

/// A rule of version 0.3, which the model can use in place of the present one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum OldRule {
    WhatIsNotListedIsAbsent,
    ClocksOrderSnapshots,
    ARestoreKeepsTheIdentity,
    HostNamesIdentifyLocks,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Writer {
    Us,
    /// Restored from our backup onto a spare machine, and left running.
    Twin,
    /// An unrelated cluster with claims of the same names.
    Stranger,
}

/// The lock of an upload on another machine than the one that prunes.
struct Upload {
    began: u64,
    has_equal_host_name: bool,
    is_alive: bool,
}

#[derive(Default)]
struct World {
    seed: u64,
    old_rule: Option<OldRule>,
    /// The true time.
    now: Timestamp,
    /// By how much the clock of the node that takes snapshots is wrong.
    skew: SignedDuration,
    /// The twin's lineage.
    twin: Option<String>,
    /// By the IDs of snapshots: who wrote each, and the true time of that.
    written: BTreeMap<String, (Writer, Timestamp)>,
    upload: Option<Upload>,
    locks: WatchedLocks,
    serial: u64,
    /// By claim.
    bound: BTreeMap<String, Volume>,
    terminating: BTreeSet<String>,
    /// By volume, whether bound or in the trash.
    content: BTreeMap<String, u64>,
    /// A snapshot's `bytes` are its content.
    copies: Copies,
    deleted: DeletedVolumes,
    /// What the owner relies on, kept apart from what the planners see: each volume's last good snapshot.
    last_good: BTreeMap<String, Snapshot>,
    warnings: String,
    reached: BTreeSet<&'static str>,
}

impl World {
    fn next(&mut self) -> u64 {
        self.now += SignedDuration::from_secs(1);
        self.serial += 1;
        self.serial
    }

    fn create(&mut self, claim: &str, node: &str, content: u64) {
        let name = format!("pvc-{:05}", self.next());
        self.content.insert(name.clone(), content);
        self.bound.insert(
            claim.to_owned(),
            Volume {
                name,
                node: node.to_owned(),
                ..volume(claim)
            },
        );
    }

    fn delete(&mut self, claim: &str) {
        let volume = self.bound.remove(claim).unwrap();
        self.terminating.remove(claim);
        self.copies.trash.push(TrashedVolume {
            claim: volume.claim_name(),
            volume: volume.name,
            node: volume.node,
            deleted: self.now,
            ..TrashedVolume::default()
        });
    }

    /// A failed backup, and that of another cluster, hold something else than the volume.
    fn back_up(&mut self, volume: &Volume, consistency: Consistency, writer: Writer) {
        let id = self.next();
        let (cluster, name) = match (writer, &self.twin) {
            (Writer::Us, _) => (self.copies.cluster.clone(), volume.name.as_str()),
            (Writer::Twin, Some(twin)) => (twin.clone(), volume.name.as_str()),
            (Writer::Twin, None) => return,
            (Writer::Stranger, _) => ("theirs".to_owned(), "theirs"),
        };
        let is_good = consistency != Consistency::Incomplete && writer == Writer::Us;
        // Either the listing or the datastore's revision may have fallen back.
        let order = match id % 3 {
            0 => history::next(&[], &cluster, id),
            1 => history::next(&self.copies.snapshots, &cluster, 0),
            _ => history::next(&self.copies.snapshots, &cluster, id),
        };
        let snapshot = Snapshot {
            id: id.to_string(),
            host: volume.claim_name(),
            time: self.now + self.skew,
            uploaded: self.now + self.skew,
            consistency,
            cluster,
            order,
            volume: name.to_owned(),
            node: volume.node.clone(),
            bytes: if is_good {
                self.content[&volume.name]
            } else {
                id
            },
            ..Snapshot::default()
        };

        if is_good {
            let status = Status {
                position: Some(snapshot.position()),
                ..Status::succeeded(snapshot.time)
            };
            let bound = self.bound.get_mut(&volume.claim.name).unwrap();
            bound.object.metadata.annotations =
                Some([(keys::BACKUP_STATUS.to_owned(), json!(status).to_string())].into());
            self.last_good.insert(volume.name.clone(), snapshot.clone());
        }
        self.store(snapshot, writer);
    }

    fn store(&mut self, snapshot: Snapshot, writer: Writer) {
        self.written.insert(snapshot.id.clone(), (writer, self.now));
        self.copies.snapshots.push(snapshot);
        if self.old_rule == Some(OldRule::ClocksOrderSnapshots) {
            self.copies.snapshots.sort_by_key(|snapshot| snapshot.time);
        } else {
            history::sort(&mut self.copies.snapshots);
        }
    }

    /// The lineage of a cluster that is restored from ours now.
    fn branch(&mut self) -> String {
        let (name, parent) = (self.next(), &self.copies.cluster);
        if self.old_rule == Some(OldRule::ARestoreKeepsTheIdentity) {
            return parent.clone();
        }
        format!("{parent}/{name}")
    }

    /// What a listing shows. restic may report nothing at all, leave snapshots out in silence, or warn of those.
    fn list(&self, random: &mut StdRng) -> Copies {
        let mut listed = self.copies.clone();
        match random.random_range(0..8) {
            0 => listed.snapshots.clear(),
            1 => listed.snapshots.retain(|_| random.random_bool(0.7)),
            2 => {
                let skipped = listed.snapshots.extract_if(.., |_| random.random_bool(0.3));
                listed.unreadable = skipped.map(|snapshot| snapshot.id).collect();
            }
            _ => {}
        }
        listed
    }

    fn is_whole(&self, listed: &Copies) -> bool {
        listed.snapshots.len() == self.copies.snapshots.len()
    }

    /// Nothing orders a snapshot and a trashed volume that has none of its own on its node, and a wrong date may misguide.
    fn is_ambiguous(&self, claim: &str) -> bool {
        let host = volume(claim).claim_name();
        let last = self
            .copies
            .of_lineage()
            .rfind(|snapshot| snapshot.host == host);
        let is_unordered = |entry: &TrashedVolume| {
            let own = self.last_good.get(&entry.volume);
            entry.claim == host && own.is_none_or(|own| own.node != entry.node)
        };
        self.copies.trash.iter().any(is_unordered)
            && last.is_some_and(|last| last.time != self.written[&last.id].1)
    }

    /// The content of the claim's newest good copy.
    fn newest(&self, claim: &str, with_trash: bool) -> Option<u64> {
        let host = volume(claim).claim_name();
        let trashed = self
            .copies
            .trash
            .iter()
            .filter(|one| with_trash && one.claim == host)
            .map(|one| (one.deleted, self.content[&one.volume]));
        let stored = self
            .last_good
            .values()
            .filter(|one| one.host == host)
            .map(|one| (self.written[&one.id].1, one.bytes));
        trashed.chain(stored).max().map(|(_, content)| content)
    }

    /// Every download fills the disk, so that all of the trash gives way.
    fn read(&mut self, source: &Source, node: &str) -> u64 {
        match source {
            Source::Snapshot(snapshot, _) => {
                self.copies.trash.clear();
                snapshot.bytes
            }
            Source::Trash(entry) => {
                assert!(
                    self.copies.trash.contains(entry) && entry.node == node,
                    "seed {}: {entry:?} is out of reach",
                    self.seed
                );
                self.copies.trash.retain(|one| one != entry);
                self.reached.insert("from the trash");
                self.content[&entry.volume]
            }
            Source::BeforeUpdate(_) => unreachable!("only an undo chooses it"),
            Source::Empty(_) => {
                self.reached.insert("moved empty");
                0
            }
        }
    }

    fn stop_pod(&mut self) -> bool {
        let is_allowed = self.bound.keys().all(|name| {
            let deleted = self.terminating.contains(name).then_some(self.now);
            let claim = serde_json::from_value(json!({"metadata": {"deletionTimestamp": deleted}}))
                .unwrap();
            protection::check_survives(&claim, true).is_ok()
        });
        assert_eq!(
            is_allowed,
            self.terminating.is_empty(),
            "seed {}",
            self.seed
        );
        is_allowed
    }

    fn restore(&mut self, claims: &[&str]) {
        if let Some(claim) = claims.iter().find(|claim| self.is_ambiguous(claim)) {
            // The owner is asked.
            let key = volume(claim).claim;
            let chosen = self.copies.choose(&key, &Selection::default()).unwrap();
            let rivals = self.copies.rivals_of(&key, &chosen);
            assert!(!rivals.is_empty(), "seed {}", self.seed);
            return;
        }
        let expected = BTreeMap::from_iter(
            claims
                .iter()
                .map(|claim| (*claim, self.newest(claim, true))),
        );
        let observed = claims
            .iter()
            .map(|claim| (volume(claim).claim, self.bound.get(*claim).cloned()));
        let plan = match restore::plan(
            observed.collect(),
            &self.copies,
            &Selection::default(),
            None,
        ) {
            Ok(plan) => plan,
            Err(PlanError::TrashAtRisk(_)) if claims.len() > 1 => {
                self.reached.insert("mixed restore refused");
                return;
            }
            Err(PlanError::TrashElsewhere { .. }) => return,
            Err(error) => {
                return assert!(
                    expected.values().all(Option::is_none),
                    "seed {}: {error}",
                    self.seed
                );
            }
        };
        let seed = self.seed;
        let check = |claim: &str, content| {
            assert!(
                expected[claim].is_none() || expected[claim] == content,
                "seed {seed}: {claim} gets {content:?} of {expected:?}"
            )
        };

        for (claim, _) in plan.skipped {
            check(&claim.name, None);
        }
        for (claim, source, node) in plan.create {
            let node = node.unwrap_or_else(|| match &source {
                Source::Trash(entry) => entry.node.clone(),
                _ => "a".to_owned(),
            });
            let content = self.read(&source, &node);
            check(&claim.name, Some(content));
            self.create(&claim.name, &node, content);
        }
        if !self.stop_pod() {
            return;
        }
        for (volume, source) in plan.replace {
            let content = self.read(&source, &volume.node);
            check(&volume.claim.name, Some(content));
            self.content.insert(volume.name, content);
        }
    }

    fn relocate(&mut self, from: &str, to: &str, is_dead: bool, listed: &Copies) {
        let is_whole = self.is_whole(listed);
        let volumes = Vec::from_iter(self.bound.values().filter(|one| one.node == from).cloned());
        let dead = Vec::from_iter(is_dead.then(|| from.to_owned()));
        let Ok(plan) = relocate::plan(&volumes, &dead, listed, &Selection::default()) else {
            let lacks_copy = volumes
                .iter()
                .any(|one| self.newest(&one.claim.name, false).is_none());
            return assert!(is_dead && (lacks_copy || !is_whole), "seed {}", self.seed);
        };
        assert_eq!(
            if is_dead {
                plan.lost.len()
            } else {
                plan.present.len()
            },
            volumes.len()
        );
        if !self.stop_pod() {
            return;
        }

        for volume in plan.present {
            self.back_up(&volume, Consistency::Stopped, Writer::Us);
        }
        for (volume, source) in plan.lost {
            let own = self.last_good.get(&volume.name).map(|one| one.bytes);
            let expected = own.or(self.newest(&volume.claim.name, false));
            if own != expected {
                self.reached.insert("moved before its first snapshot");
            }
            let content = self.read(&source, to);
            // The cluster records nothing of a claim's earlier volumes.
            if is_whole || own.is_some() {
                assert_eq!(content, expected.unwrap_or(0), "seed {}", self.seed);
            }
            self.content.insert(volume.name, content);
        }
        for volume in self.bound.values_mut() {
            to.clone_into(&mut volume.node);
        }
    }

    /// Whether the repository is free for a prune, once dead locks are removed.
    fn unlock(&mut self, is_confirmed: bool) -> bool {
        let Some(upload) = &self.upload else {
            return true;
        };
        let now = Duration::from_secs(self.now.as_second().unsigned_abs());
        let refreshes = if upload.is_alive {
            now.as_secs() / 300
        } else {
            0
        };
        self.locks
            .observe(&[format!("{}-{refreshes}", upload.began)], now, |_| {
                upload.began.to_string()
            });

        let is_dead = if self.old_rule == Some(OldRule::HostNamesIdentifyLocks) {
            // Its process is not on the machine that prunes.
            upload.has_equal_host_name || !upload.is_alive
        } else {
            self.locks
                .possibly_alive(now, |_| is_confirmed && !upload.is_alive)
                .is_empty()
        };
        if is_dead {
            assert!(
                !upload.is_alive,
                "seed {}: a running upload is pruned",
                self.seed
            );
            self.upload = None;
            self.reached.insert("dead lock removed");
        }
        is_dead
    }

    fn prune(&mut self, policy: &Policy, clock: Timestamp, listed: &Copies) {
        let bound = Vec::from_iter(self.bound.values().cloned());
        if retention::check_listing(listed, &bound, true).is_err() {
            assert!(!self.is_whole(listed), "seed {}", self.seed);
            self.reached.insert("prune refused");
            return;
        }
        // restic frees the data of all that it does not list.
        for last in bound
            .iter()
            .filter_map(|volume| self.last_good.get(&volume.name))
        {
            assert!(listed.snapshots.contains(last), "seed {}", self.seed);
        }

        let (all, cluster) = (&listed.snapshots, &listed.cluster);
        let existing = bound.into_iter().map(|volume| volume.name).collect();
        self.deleted.count(all, &existing, cluster, policy, clock);
        let expired = self.deleted.expired(policy);
        let plan = retention::plan(
            all,
            policy,
            cluster,
            &expired,
            &clock.to_zoned(TimeZone::UTC),
        );
        let is_expired = |snapshot: &mut Snapshot| plan.snapshots.contains(snapshot.id.as_str());
        for gone in Vec::from_iter(self.copies.snapshots.extract_if(.., is_expired)) {
            assert!(
                self.written[&gone.id].0 == Writer::Us && gone.cluster == *cluster,
                "seed {}",
                self.seed
            );
            if self.last_good.get(&gone.volume) != Some(&gone) {
                continue;
            }
            let is_announced =
                self.warnings.matches(&gone.volume).count() >= policy.keep_deleted_days as usize;
            assert!(
                is_announced && !existing.contains(&gone.volume),
                "seed {}: lost {gone:?}",
                self.seed
            );
            self.reached.insert("announced expiry");

            // Those of an ancestor, and those dated in the future, are left.
            self.last_good.remove(&gone.volume);
            if let Some(left) = self
                .copies
                .of_lineage()
                .rfind(|left| left.volume == gone.volume)
            {
                self.last_good.insert(gone.volume, left.clone());
            }
        }
        self.warnings.extend(self.deleted.warnings(policy));
    }

    fn check_twins_prune(&self, policy: &Policy) {
        let Some(twin) = &self.twin else {
            return;
        };
        let now = self.now.to_zoned(TimeZone::UTC);
        let plan = retention::plan(&self.copies.snapshots, policy, twin, &BTreeSet::new(), &now);
        for id in plan.snapshots {
            assert_eq!(self.written[id].0, Writer::Twin, "seed {}", self.seed);
        }
    }

    /// What each volume would get if the whole cluster were lost now, or if the owner restored it.
    fn check_recovery(&mut self, listed: &Copies) {
        let (seed, is_whole) = (self.seed, self.is_whole(listed));
        for volume in self.bound.values() {
            let expected = self.last_good.get(&volume.name);
            let planned = if self.old_rule == Some(OldRule::WhatIsNotListedIsAbsent) {
                let own = listed
                    .of_lineage()
                    .rfind(|snapshot| snapshot.volume == volume.name);
                let is_listed = listed
                    .snapshots
                    .iter()
                    .any(|snapshot| snapshot.host == volume.claim_name());
                match own {
                    Some(own) => Presence::Present(own),
                    None if is_listed => continue,
                    None => Presence::Absent,
                }
            } else {
                restore::recovery(volume, listed, None, false)
            };
            match planned {
                Presence::Present(snapshot) => assert_eq!(Some(snapshot), expected, "seed {seed}"),
                Presence::Absent => {
                    let has_copy = self.newest(&volume.claim.name, false).is_some();
                    assert!(expected.is_none() && !(is_whole && has_copy), "seed {seed}");
                    self.reached.insert("recovered empty");
                }
                Presence::Unknown(reason) if expected.is_some() => {
                    assert!(!is_whole, "seed {seed}: {reason}");
                    self.reached.insert("recovery waits");
                }
                Presence::Unknown(_) => {}
            }

            let claims = vec![(volume.claim.clone(), Some(volume.clone()))];
            if !is_whole
                && expected.is_some()
                && let Ok(plan) = restore::plan(claims, listed, &Selection::default(), None)
                && let Some(snapshot) = plan.replace[0].1.snapshot()
            {
                assert_eq!(Some(snapshot), expected, "seed {seed}");
            }
        }
    }

    fn draw_prune(&mut self, random: &mut StdRng) {
        let [keep_daily, keep_weekly, keep_monthly] = [(); 3].map(|()| random.random_range(0..3));
        let policy = Policy {
            keep_daily,
            keep_weekly,
            keep_monthly,
            keep_deleted_days: 5,
            ..Policy::default()
        };
        self.check_twins_prune(&policy);
        if self.unlock(random.random()) {
            let listed = self.list(random);
            self.prune(&policy, self.now + wrong_clock(random), &listed);
        }
    }

    fn draw_accident(&mut self, random: &mut StdRng) {
        match (random.random_range(0..12), &mut self.upload) {
            (0..4, _) => self.skew = wrong_clock(random),
            (4, _) => self.twin = Some(self.branch()),
            (5, _) => self.copies.cluster = self.branch(),
            (6..8, None) => {
                self.upload = Some(Upload {
                    began: self.next(),
                    has_equal_host_name: random.random(),
                    is_alive: true,
                });
            }
            (_, Some(upload)) => upload.is_alive = false,
            (_, None) => {}
        }
    }

    fn step(&mut self, random: &mut StdRng) {
        self.now += SignedDuration::from_mins(1 << random.random_range(0..14_u32));
        let claim = CLAIMS[random.random_range(0..2_usize)];
        let (node, other) = if random.random_bool(0.7) {
            ("a", "b")
        } else {
            ("b", "a")
        };
        match (random.random_range(0..28), self.bound.get(claim).cloned()) {
            (0 | 1, _) => self.restore(&[claim]),
            (2 | 3, _) => self.restore(&CLAIMS),
            (4 | 5, _) => {
                let listed = self.list(random);
                self.relocate(node, other, random.random(), &listed);
            }
            (6..9, _) => self.draw_prune(random),
            (24 | 25, _) => self.draw_accident(random),
            (9..16, None) => self.create(claim, node, 0),
            (_, None) => {}
            (9 | 10, _) => self.delete(claim),
            (11, _) => self.terminating.extend([claim.to_owned()]),
            (12, Some(volume)) => self.back_up(&volume, Consistency::Frozen, Writer::Stranger),
            (26 | 27, Some(volume)) => self.back_up(&volume, Consistency::Frozen, Writer::Twin),
            (13..17, Some(volume)) => {
                let content = self.next();
                self.content.insert(volume.name, content);
            }
            (17..20, Some(volume)) => self.back_up(&volume, Consistency::Incomplete, Writer::Us),
            (_, Some(volume)) => self.back_up(
                &volume,
                Consistency::ALL[random.random_range(0..3_usize)],
                Writer::Us,
            ),
        }
    }
}

/// A clock is right, or years off.
fn wrong_clock(random: &mut StdRng) -> SignedDuration {
    SignedDuration::from_hours(20_000 * random.random_range(-1..=1_i64))
}

/// Panics if data is lost. Returns the rare situations that it has reached.
fn run(seed: u64, old_rule: Option<OldRule>) -> BTreeSet<&'static str> {
    let mut random = StdRng::seed_from_u64(seed);
    let mut world = World {
        seed,
        old_rule,
        now: Timestamp::constant(1_780_000_000, 0),
        ..World::default()
    };
    OURS.clone_into(&mut world.copies.cluster);
    let backup = Snapshot {
        host: CLUSTER.to_owned(),
        cluster: OURS.to_owned(),
        consistency: Consistency::Frozen,
        ..Snapshot::default()
    };
    world.store(backup, Writer::Us);

    for _ in 0..200 {
        world.step(&mut random);
        let listed = world.list(&mut random);
        world.check_recovery(&listed);
    }
    world.reached
}

#[test]
fn no_sequence_loses_the_last_good_copy_of_a_volume() {
    let reached = BTreeSet::from_iter((0..SEEDS).flat_map(|seed| run(seed, None)));
    assert_eq!(
        Vec::from_iter(reached),
        [
            "announced expiry",
            "dead lock removed",
            "from the trash",
            "mixed restore refused",
            "moved before its first snapshot",
            "moved empty",
            "prune refused",
            "recovered empty",
            "recovery waits"
        ]
    );
}

#[test]
fn each_rule_of_version_0_3_loses_data_in_some_sequence() {
    for rule in [
        OldRule::WhatIsNotListedIsAbsent,
        OldRule::ClocksOrderSnapshots,
        OldRule::ARestoreKeepsTheIdentity,
        OldRule::HostNamesIdentifyLocks,
    ] {
        let fails = |seed| std::panic::catch_unwind(|| run(seed, Some(rule))).is_err();
        assert!((0..SEEDS).any(fails), "{rule:?}");
    }
}

#[test]
fn a_claim_of_a_restored_namespace_starts_empty_only_on_proof() {
    let snapshot = |host: &str, volume: &str, consistency| Snapshot {
        host: host.to_owned(),
        volume: volume.to_owned(),
        consistency,
        ..Snapshot::default()
    };
    let is_absent = |change: &dyn Fn(&mut Copies)| {
        let mut copies = Copies {
            snapshots: vec![snapshot(CLUSTER, "", Consistency::Frozen)],
            cluster: OURS.to_owned(),
            silent_nodes: vec!["b".to_owned()],
            ..Copies::default()
        };
        change(&mut copies);
        matches!(
            copies.find_volume(&volume("db").claim, "pvc-db", Some("a")),
            Presence::Absent
        )
    };
    assert!(is_absent(&|_| ()));
    assert!(!is_absent(&|copies| copies.snapshots.clear()));
    assert!(!is_absent(&|copies| copies
        .unreadable
        .extend(["aa".to_owned()])));
    assert!(!is_absent(&|copies| copies
        .silent_nodes
        .push("a".to_owned())));
    assert!(!is_absent(&|copies| copies.snapshots.push(snapshot(
        "home/db",
        "pvc-db",
        Consistency::Incomplete
    ))));
}

#[test]
fn a_stored_count_of_days_is_read() {
    let stored = json!({"pvc-1": {"claim": "a/b", "days": 179, "counted": "2026-07-01T00:00:00Z"}});
    let (deleted, policy): (DeletedVolumes, _) =
        (serde_json::from_value(stored).unwrap(), Policy::default());
    assert!(deleted.expired(&policy).is_empty() && deleted.warnings(&policy).len() == 1);
}
