//! A model of a Pod with two claims, on which the plans are carried out. A number stands for a volume's content, and 0 for none.
#![allow(clippy::unwrap_used)]

use std::collections::{BTreeMap, BTreeSet};

use jiff::tz::TimeZone;
use jiff::{SignedDuration, Timestamp};
use rand::rngs::StdRng;
use rand::{Rng as _, SeedableRng as _};
use serde_json::json;

use super::deleted::DeletedVolumes;
use super::selection::Selection;
use super::source::{Copies, Source};
use super::{PlanError, protection, relocate, restore, retention};
use crate::repository::config::Policy;
use crate::repository::snapshot::{Consistency, Snapshot};
use crate::tests::volume;
use crate::{TrashedVolume, Volume};

const CLAIMS: [&str; 2] = ["photos", "db"];
const OURS: &str = "ours";

#[derive(Default)]
struct World {
    seed: u64,
    now: Timestamp,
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
            claim: volume.host(),
            volume: volume.name,
            node: volume.node,
            deleted: self.now,
            ..TrashedVolume::default()
        });
    }

    /// A failed backup, and that of another cluster's namesake, hold something else than the volume.
    fn back_up(&mut self, volume: &Volume, consistency: Consistency, cluster: &str) {
        let (id, is_good) = (
            self.next(),
            consistency != Consistency::Incomplete && cluster == OURS,
        );
        let snapshot = Snapshot {
            id: id.to_string(),
            host: volume.host(),
            time: self.now,
            uploaded: self.now,
            consistency,
            cluster: cluster.to_owned(),
            volume: if cluster == OURS {
                volume.name.clone()
            } else {
                "theirs".to_owned()
            },
            bytes: if is_good {
                self.content[&volume.name]
            } else {
                id
            },
            ..Snapshot::default()
        };
        if is_good {
            self.last_good.insert(volume.name.clone(), snapshot.clone());
        }
        self.copies.snapshots.push(snapshot);
    }

    /// The content of the claim's newest good copy.
    fn newest(&self, claim: &str, with_trash: bool) -> Option<u64> {
        let host = volume(claim).host();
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
            .map(|one| (one.time, one.bytes));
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

    fn relocate(&mut self, from: &str, to: &str, is_dead: bool) {
        let volumes = Vec::from_iter(self.bound.values().filter(|one| one.node == from).cloned());
        let dead = Vec::from_iter(is_dead.then(|| from.to_owned()));
        let Ok(plan) = relocate::plan(&volumes, &dead, &self.copies, &Selection::default()) else {
            let lacks_copy = volumes
                .iter()
                .any(|one| self.newest(&one.claim.name, false).is_none());
            return assert!(is_dead && lacks_copy, "seed {}", self.seed);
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
            self.back_up(&volume, Consistency::Stopped, OURS);
        }
        for (volume, source) in plan.lost {
            let own = self.last_good.get(&volume.name).map(|one| one.bytes);
            let expected = own.or(self.newest(&volume.claim.name, false));
            if own != expected {
                self.reached.insert("moved before its first snapshot");
            }
            let content = self.read(&source, to);
            assert_eq!(content, expected.unwrap_or(0), "seed {}", self.seed);
            self.content.insert(volume.name, content);
        }
        for volume in self.bound.values_mut() {
            to.clone_into(&mut volume.node);
        }
    }

    fn prune(&mut self, policy: &Policy, clock: Timestamp) {
        let (all, existing) = (
            self.copies.snapshots.clone(),
            self.bound.values().map(|one| one.name.clone()).collect(),
        );
        self.deleted.count(&all, &existing, OURS, policy, clock);
        let expired = self.deleted.expired(policy);
        let plan = retention::plan(&all, policy, OURS, &expired, &clock.to_zoned(TimeZone::UTC));
        for one in self
            .copies
            .snapshots
            .extract_if(.., |one| plan.snapshots.contains(one.id.as_str()))
        {
            assert_eq!(one.cluster, OURS, "seed {}", self.seed);
            if self.last_good.get(&one.volume) == Some(&one) {
                let is_announced =
                    self.warnings.matches(&one.volume).count() >= policy.keep_deleted_days as usize;
                assert!(
                    is_announced && !existing.contains(&one.volume),
                    "seed {}: lost {one:?}",
                    self.seed
                );
                self.last_good.remove(&one.volume);
                self.reached.insert("announced expiry");
            }
        }
        self.warnings.extend(self.deleted.warnings(policy));
    }

    /// What each volume would get if the whole cluster were lost now.
    fn check_recovery(&mut self) {
        for volume in self.bound.values() {
            let planned = restore::recovery(volume, &self.copies.snapshots, None, false);
            if planned == Ok(None) {
                assert_eq!(
                    self.newest(&volume.claim.name, false),
                    None,
                    "seed {}",
                    self.seed
                );
                self.reached.insert("recovered empty");
            }
            assert_eq!(
                planned.ok().flatten(),
                self.last_good.get(&volume.name),
                "seed {}",
                self.seed
            );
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
        match (random.random_range(0..24), self.bound.get(claim).cloned()) {
            (0 | 1, _) => self.restore(&[claim]),
            (2 | 3, _) => self.restore(&CLAIMS),
            (4 | 5, _) => self.relocate(node, other, random.random()),
            (6..9, _) => {
                let [keep_daily, keep_weekly, keep_monthly] =
                    [(); 3].map(|()| random.random_range(0..3));
                let policy = Policy {
                    keep_daily,
                    keep_weekly,
                    keep_monthly,
                    keep_deleted_days: 5,
                    ..Policy::default()
                };
                // The server's clock may be years off.
                self.prune(
                    &policy,
                    self.now + SignedDuration::from_hours(20_000 * random.random_range(-1..=1_i64)),
                );
            }
            (9..16, None) => self.create(claim, node, 0),
            (_, None) => {}
            (9 | 10, _) => self.delete(claim),
            (11, _) => self.terminating.extend([claim.to_owned()]),
            (12, Some(volume)) => self.back_up(&volume, Consistency::Frozen, "theirs"),
            (13..17, Some(volume)) => {
                let content = self.next();
                self.content.insert(volume.name, content);
            }
            (17..20, Some(volume)) => self.back_up(&volume, Consistency::Incomplete, OURS),
            (_, Some(volume)) => self.back_up(
                &volume,
                Consistency::ALL[random.random_range(0..3_usize)],
                OURS,
            ),
        }
    }
}

#[test]
fn no_sequence_loses_the_last_good_copy_of_a_volume() {
    let mut reached = BTreeSet::new();
    for seed in 0..300 {
        let mut random = StdRng::seed_from_u64(seed);
        let copies = Copies {
            cluster: OURS.to_owned(),
            ..Copies::default()
        };
        let mut world = World {
            seed,
            copies,
            now: Timestamp::constant(1_780_000_000, 0),
            ..World::default()
        };
        for _ in 0..200 {
            world.step(&mut random);
            world.check_recovery();
        }
        reached.extend(world.reached);
    }
    assert_eq!(
        Vec::from_iter(reached),
        [
            "announced expiry",
            "from the trash",
            "mixed restore refused",
            "moved before its first snapshot",
            "moved empty",
            "recovered empty"
        ]
    );
}

#[test]
fn a_stored_count_of_days_is_read() {
    let stored = json!({"pvc-1": {"claim": "a/b", "days": 179, "counted": "2026-07-01T00:00:00Z"}});
    let (deleted, policy): (DeletedVolumes, _) =
        (serde_json::from_value(stored).unwrap(), Policy::default());
    assert!(deleted.expired(&policy).is_empty() && deleted.warnings(&policy).len() == 1);
}
