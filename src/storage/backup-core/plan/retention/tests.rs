#![allow(clippy::unwrap_used)]

use k8s_openapi::jiff::Timestamp;
use k8s_openapi::jiff::tz::TimeZone;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use sampan_types::keys;

use super::*;

#[test]
fn the_last_of_each_period_is_kept() {
    let days = [
        "01-30", "01-31", "02-10", "02-20", "03-07", "03-08", "03-09", "03-10", "03-11", "03-12",
        "03-13", "12-01",
    ];
    let all = days.map(|day| Snapshot {
        id: day.to_owned(),
        receipt: Some(day[..2].replace("02", day)),
        uploaded: format!("2026-{day}T12:00:00Z").parse().unwrap(),
        consistency: Consistency::Frozen,
        ..Snapshot::default()
    });
    let policy = Policy {
        keep_daily: 4,
        keep_weekly: 2,
        keep_monthly: 3,
        ..Policy::default()
    };
    let now = "2026-07-01T00:00:00Z"
        .parse::<Timestamp>()
        .unwrap()
        .to_zoned(TimeZone::UTC);
    let plan = plan(&all, &policy, "", &BTreeSet::new(), &now);
    assert_eq!(plan.snapshots, ["01-30", "02-10", "03-07", "03-09"].into());
    assert_eq!(plan.receipts, ["02-10"].into());
}

#[test]
fn a_damaged_status_keeps_a_prune_from_trusting_the_listing() {
    let mut volume = crate::tests::volume("db");
    let copies = Copies {
        snapshots: vec![Snapshot {
            host: volume.claim_name(),
            consistency: Consistency::Frozen,
            ..Snapshot::default()
        }],
        ..Copies::default()
    };
    let mut check = |text: String| {
        volume.object.metadata.annotations = Some([(keys::BACKUP_STATUS.into(), text)].into());
        let checked = check_listing(&copies, std::slice::from_ref(&volume), false);
        (checked.is_ok(), volume.status())
    };
    assert!(check("{}".to_owned()).0);
    for text in [r#"{"lastSuccess":"2026-07"#, "", r#"{"format":2}"#] {
        let (is_trusted, status) = check(text.to_owned());
        assert!(!is_trusted && status.error.is_some(), "{text}");

        // A failed backup rewrites the annotation, and knows no more.
        let failed = status.failed(Timestamp::UNIX_EPOCH, "no space".to_owned());
        assert!(!check(serde_json::json!(failed).to_string()).0, "{text}");
    }
}

/// A cluster that takes a snapshot and prunes, both by the same clock. An ID is the snapshot's sequence number.
struct Pruner {
    host: &'static str,
    all: Vec<Snapshot>,
    sequence: u64,
}

impl Pruner {
    const START: Timestamp = Timestamp::constant(1_800_000_000, 0);

    /// With a daily snapshot on each of the 200 days before day 0.
    fn new(host: &'static str) -> Self {
        let mut pruner = Self {
            host,
            all: Vec::new(),
            sequence: 0,
        };
        (-200..0).for_each(|day| pruner.back_up(day));
        pruner
    }

    fn back_up(&mut self, day: i64) {
        let clock = Self::START + SignedDuration::from_hours(24 * day);
        self.sequence += 1;
        let mut snapshot = Snapshot {
            id: self.sequence.to_string(),
            host: self.host.to_owned(),
            cluster: "ours".to_owned(),
            time: clock,
            uploaded: clock,
            consistency: Consistency::Frozen,
            ..Snapshot::default()
        };
        snapshot.order.sequence = self.sequence;
        self.all.push(snapshot);

        let listed = self.all.clone();
        let now = clock.to_zoned(TimeZone::UTC);
        let plan = plan(&listed, &Policy::default(), "ours", &BTreeSet::new(), &now);
        self.all
            .retain(|snapshot| !plan.snapshots.contains(snapshot.id.as_str()));
    }

    fn ids(&self) -> BTreeSet<String> {
        let ids = self.all.iter().map(|snapshot| snapshot.id.clone());
        ids.collect()
    }
}

#[test]
fn a_wrong_clock_costs_no_snapshot() {
    const EPOCH: i64 = -20_833;
    for seed in 0..20 {
        let mut random = StdRng::seed_from_u64(seed);
        let host = ["home/photos", CLUSTER][random.random_range(0..2_usize)];
        let mut right = Pruner::new(host);
        let mut erring = Pruner::new(host);
        for day in 0..40 {
            if random.random_bool(0.2) {
                let wrong = [EPOCH, day - 365, day - 100, day + 365, day + 3000];
                let first = wrong[random.random_range(0..wrong.len())];
                for wrong_day in first..first + random.random_range(1..5_i64) {
                    erring.back_up(wrong_day);
                    right.sequence += 1;
                    assert!(erring.ids().is_superset(&right.ids()), "seed {seed}");
                }
            }
            right.back_up(day);
            erring.back_up(day);
            assert!(erring.ids().is_superset(&right.ids()), "seed {seed}");
        }
    }
}

#[test]
fn a_clock_that_is_days_or_weeks_ahead_costs_no_snapshot() {
    for lead in [3, 5, 12, 31, 44] {
        for days in [1, 2, 10, 25] {
            let mut right = Pruner::new(CLUSTER);
            let mut erring = Pruner::new(CLUSTER);
            let earlier = right.ids();
            for day in 0..80 {
                right.back_up(day);
                erring.back_up(if day < days { day + lead } else { day });
                // Those that the wrong clock has dated stand for other days.
                let needed = &right.ids() & &earlier;
                assert!(erring.ids().is_superset(&needed), "{lead} {days} {day}");
            }
        }
    }
}

#[test]
fn a_regular_schedule_is_not_taken_for_a_jump() {
    for interval in [1, 2, 7] {
        let mut pruner = Pruner::new(CLUSTER);
        for step in 0..400 {
            pruner.back_up(step * interval);
            let newest_first = Vec::from_iter(pruner.all.iter().rev());
            assert!(
                step < 40 || unproven_jumps(&newest_first).is_empty(),
                "{interval} {step}"
            );
        }
    }
}

#[test]
fn snapshots_expire_again_after_a_long_pause() {
    let mut pruner = Pruner::new(CLUSTER);
    let before = pruner.ids();
    (100..120).for_each(|day| pruner.back_up(day));
    assert!(pruner.ids().is_superset(&before));
    (120..320).for_each(|day| pruner.back_up(day));
    assert!(pruner.ids().is_disjoint(&before));

    // Nor does a quarterly schedule keep everything.
    (1..40).for_each(|quarter| pruner.back_up(320 + 91 * quarter));
    assert_eq!(pruner.all.len(), 7 + MAX_JUMPS);
}

#[test]
fn a_period_that_comes_twice_counts_once() {
    let days = ["01-09", "01-01", "01-02", "01-01", "01-02", "01-01"];
    let all = Vec::from_iter(days.iter().enumerate().map(|(index, day)| Snapshot {
        id: index.to_string(),
        uploaded: format!("1970-{day}T12:00:00Z").parse().unwrap(),
        ..Snapshot::default()
    }));
    let mut newest = all[5].clone();
    newest.uploaded += SignedDuration::from_hours(24 * 20);
    let newest_first = Vec::from_iter([&newest].into_iter().chain(all.iter().rev()));
    let policy = Policy {
        keep_daily: 4,
        keep_weekly: 0,
        keep_monthly: 0,
        ..Policy::default()
    };
    let now = Pruner::START.to_zoned(TimeZone::UTC);
    assert!(kept_by_policy(&newest_first, &policy, &now).contains(&&all[0].id));
}

/// Two clusters share a repository and the names of their claims. Claims are created again and moved, backups fail, and some
/// nodes record no cluster.
#[test]
fn no_history_loses_the_last_good_snapshot_of_a_volume_or_cluster() {
    for seed in 0..100 {
        let mut random = StdRng::seed_from_u64(seed);
        let mut now = Timestamp::constant(1_780_000_000, 0);
        let (mut all, mut last_good) = (Vec::<Snapshot>::new(), BTreeMap::new());
        let (mut generations, mut node, mut forgotten) = ([0_u32; 2], 0_u32, 0_u32);
        for step in 0..200 {
            now += SignedDuration::from_mins(1 << random.random_range(0..15_u32));
            let index: usize = random.random_range(0..2);
            let cluster = ["one", "two"][index];
            match random.random_range(0..20) {
                0 => generations[index] += 1,
                1 => node += 1,
                2..5 => {
                    let [keep_daily, keep_weekly, keep_monthly] =
                        [(); 3].map(|()| random.random_range(0..4));
                    let policy = Policy {
                        keep_daily,
                        keep_weekly,
                        keep_monthly,
                        ..Policy::default()
                    };
                    // The pruning server's clock may be years off.
                    let clock =
                        now + SignedDuration::from_hours(20_000 * random.random_range(-1..=1_i64));
                    let before = all.clone();
                    let plan = plan(
                        &before,
                        &policy,
                        cluster,
                        &BTreeSet::new(),
                        &clock.to_zoned(TimeZone::UTC),
                    );
                    for one in all.extract_if(.., |one| plan.snapshots.contains(one.id.as_str())) {
                        assert!(
                            ["", cluster].contains(&one.cluster.as_str()),
                            "seed {seed}: {one:?}"
                        );
                        assert!(
                            last_good.values().all(|id| *id != one.id),
                            "seed {seed}: {one:?}"
                        );
                        forgotten += 1;
                    }
                    let mut needed = all.iter().filter_map(|one| one.receipt.as_deref());
                    assert!(needed.all(|id| !plan.receipts.contains(id)), "seed {seed}");
                }
                _ => {
                    let consistency = Consistency::ALL[random.random_range(0..4_usize)];
                    let is_good = consistency != Consistency::Incomplete;
                    for host in
                        &["home/photos", CLUSTER, "home/db"][..random.random_range(1..=3_usize)]
                    {
                        let (volume, is_old) = match *host {
                            CLUSTER => (String::new(), false),
                            _ => (
                                format!("{cluster}-{host}-{}", generations[index]),
                                random.random_bool(0.2),
                            ),
                        };
                        let id = format!("{step}-{host}");
                        if is_good {
                            last_good.insert(
                                (cluster, volume.clone(), consistency == Consistency::Live),
                                id.clone(),
                            );
                        }
                        all.push(Snapshot {
                            id,
                            host: (*host).to_owned(),
                            volume,
                            cluster: if is_old { "" } else { cluster }.to_owned(),
                            node: node.to_string(),
                            consistency,
                            receipt: is_good.then(|| step.to_string()),
                            uploaded: now,
                            ..Snapshot::default()
                        });
                    }
                }
            }
        }
        assert!(forgotten > 0, "seed {seed}");
    }
}
