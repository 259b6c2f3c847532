//! The Raft store under seeded power cuts, partitions, lost messages, and disks that fail, hang, flip bits and go back
//! in time. `SAMPAN_TEST_SEED` runs one seed, or is the first of the long form.

mod disks;
mod world;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use sampan_store::{
    Change, Class, Error, Expect, Mutation, NoSink, RangeQuery, Role, SqliteStore, Store,
    Transaction,
};
use tokio::time::{sleep, timeout};

use super::history::{Outcome, State, Violations};
use crate::cluster::faults::disk::Unsynced;
use crate::support::{in_time, long, seed_or};
use world::{HUNG, RECORDED, World};

const FAST_DISK: Duration = Duration::from_millis(1);

fn simulate<T>(run: impl Future<Output = T>) -> T {
    let mut builder = tokio::runtime::Builder::new_current_thread();
    builder
        .enable_time()
        .start_paused(true)
        .build()
        .unwrap()
        .block_on(run)
}

fn mutation(key: &str, expect: Expect, change: Change) -> Mutation {
    Mutation {
        key: key.into(),
        expect,
        change,
        class: Class::Durable,
        attachment: None,
    }
}

fn creation(name: &str) -> Mutation {
    mutation(
        &format!("{RECORDED}{name}"),
        Expect::Absent,
        Change::Put(name.repeat(20).into()),
    )
}

async fn create(world: &World, machine: usize, name: &str) -> Option<Outcome> {
    let boot = world.boot(machine)?;
    let outcome = match boot.store.commit(creation(name)).await {
        _ if !boot.cache.is_powered() => Outcome::Unknown,
        Ok(revision) => Outcome::Acknowledged(revision),
        Err(
            Error::NoQuorum
            | Error::Timeout
            | Error::DiskTimeout { .. }
            | Error::Inconsistent { .. }
            | Error::Unavailable,
        ) => Outcome::Refused,
        Err(Error::Unknown) => Outcome::Unknown,
        Err(Error::KeyExists { .. }) => Outcome::Duplicated,
        Err(error) => panic!("{error}"),
    };
    world.history.wrote(format!("{RECORDED}{name}"), outcome);
    Some(outcome)
}

async fn write_forever(world: Arc<World>, machine: usize) {
    for number in 0..=u64::MAX {
        create(&world, machine, &format!("{machine}-{number}")).await;
        // Updates and deletions, which snapshots and compaction have to get right.
        if let Some(boot) = world.boot(machine).filter(|_| number % 2 == 0) {
            let change = if number % 3 == 0 {
                Change::Delete
            } else {
                Change::Put("x".into())
            };
            let _ = boot
                .store
                .commit(mutation(
                    &format!("/churn/{}", world.pick(0..8)),
                    Expect::Any,
                    change,
                ))
                .await;
        }
        sleep(Duration::from_millis(world.pick(1..400))).await;
    }
}

async fn read_forever(world: Arc<World>, machine: usize) {
    loop {
        if let (Some(key), Some(boot)) = (world.history.last_acknowledged(), world.boot(machine))
            && boot.store.barrier().unwrap().await.is_ok()
            && boot.cache.is_powered()
        {
            let seen = boot.cache.state.lock().unwrap().get(&key).copied();
            world.history.read(key, seen);
        }
        sleep(Duration::from_millis(world.pick(1..400))).await;
    }
}

/// A disk that loses data is one fault; with a second server down as well, writes may be lost.
async fn corrupt_disk(world: &Arc<World>, victim: usize) {
    world.wait_healthy().await;
    world.corrupted.lock().unwrap().insert(victim);
    if world.pick(0..2) == 0 {
        let image = world.image(victim);
        sleep(Duration::from_millis(world.pick(2_000..4_000))).await;
        world.roll_back(victim, image);
    } else {
        world.cut_power(victim, Unsynced::Written);
        world.flip_any_bit(victim);
    }
    sleep(Duration::from_millis(world.pick(1..2_000))).await;
    world.power_on(victim, FAST_DISK).await;
    world.wait_healthy().await;
}

async fn inject_fault(world: &Arc<World>) {
    let random_machine = world.pick(0..3) as usize;
    let victim = world
        .leader()
        .filter(|_| world.pick(0..3) > 0)
        .unwrap_or(random_machine);
    let others = (0..3).filter(|other| *other != victim);
    let unsynced = [Unsynced::Gone, Unsynced::Mixed, Unsynced::Written][world.pick(0..3) as usize];
    match world.pick(0..12) {
        0..=2 => world.cut_power(victim, unsynced),
        3 => (0..3).for_each(|machine| world.cut_power(machine, unsynced)),
        4 => world
            .blocked
            .lock()
            .unwrap()
            .extend(others.flat_map(|other| [(victim, other), (other, victim)])),
        5 => world
            .blocked
            .lock()
            .unwrap()
            .extend(others.map(|other| (victim, other))),
        6 => world
            .blocked
            .lock()
            .unwrap()
            .extend(others.map(|other| (other, victim))),
        7 => world.loss.store(10, Ordering::Relaxed),
        8 | 9 => return corrupt_disk(world, victim).await,
        10 => {
            world.boot(victim).unwrap().latency.send_replace(HUNG);
            sleep(Duration::from_millis(world.pick(1..12_000))).await;
        }
        _ => world
            .boot(victim)
            .unwrap()
            .disk
            .failing_syncs
            .store(4, Ordering::Relaxed),
    }
    let is_brief = world.pick(0..3) == 0;
    sleep(Duration::from_millis(
        world.pick(1..if is_brief { 200 } else { 7_000 }),
    ))
    .await;
    world.blocked.lock().unwrap().clear();
    world.loss.store(0, Ordering::Relaxed);
    for machine in 0..3 {
        match world.boot(machine) {
            Some(boot) => {
                boot.disk.failing_syncs.store(0, Ordering::Relaxed);
                boot.latency
                    .send_modify(|latency| *latency = Duration::from_millis(30).min(*latency));
            }
            None => {
                world
                    .power_on(machine, Duration::from_millis(world.pick(1..30)))
                    .await
            }
        }
    }
    sleep(Duration::from_millis(world.pick(1..3_000))).await;
}

/// Within a minute, which leaves time to send a lost snapshot again.
async fn catches_up(world: &World, machine: usize) -> bool {
    let store = &world.boot(machine).unwrap().store;
    let wait = async {
        while store.barrier().unwrap().await.is_err() {
            sleep(Duration::from_secs(1)).await;
        }
    };
    timeout(Duration::from_secs(60), wait).await.is_ok()
}

/// Waits until all members have caught up, compares their caches with their files, and checks the history.
async fn finish(world: &World) -> Violations {
    // Whatever is still on its way has arrived or is lost by then.
    sleep(Duration::from_secs(11)).await;
    world.wait_healthy().await;
    let (mut replicas, mut contents) = (Vec::new(), Vec::new());
    for machine in 0..3 {
        let boot = world.boot(machine).unwrap();
        assert!(
            catches_up(world, machine).await,
            "the cluster has recovered"
        );
        let query = RangeQuery {
            prefix: "/".to_owned(),
            ..RangeQuery::default()
        };
        let records = boot.store.range(query).await.unwrap().records;
        let stored: State = records
            .iter()
            .map(|record| (record.key.to_string(), record.revision))
            .collect();
        assert_eq!(stored, *boot.cache.state.lock().unwrap());
        replicas.push(stored);
        contents.push(records);
    }
    assert!(
        contents.iter().all(|records| *records == contents[0]),
        "the replicas differ"
    );
    for (machine, replica) in replicas.iter_mut().enumerate() {
        replica.retain(|key, _| key.starts_with(RECORDED));
        world.cut_power(machine, Unsynced::Gone);
    }
    sleep(Duration::from_secs(15)).await;
    world.history.check(&replicas)
}

/// No quorum can record the new addresses first, and each member passes on what it knows of the leader's.
#[test]
fn two_members_come_back_with_other_addresses() {
    for seed in 0..12 {
        let world = World::new(seed);
        simulate(async {
            world.form(FAST_DISK).await;
            let stays = 1 + seed as usize % 2;
            let moved = [0, 3 - stays];
            for machine in moved {
                world.cut_power(machine, Unsynced::Written);
                world.moved.lock().unwrap().insert(machine);
            }
            for machine in moved {
                sleep(Duration::from_millis(world.pick(0..1_500))).await;
                world.power_on(machine, FAST_DISK).await;
            }
            world.wait_healthy().await;
            for machine in 0..3 {
                let outcome = create(&world, machine, &format!("through-{machine}")).await;
                let is_stored = matches!(outcome, Some(Outcome::Acknowledged(_)));
                assert!(is_stored, "seed {seed}, machine {machine}: {outcome:?}");
            }
        });
    }
}

#[test]
fn seeded_faults_lose_no_write_and_show_nothing_stale() {
    let count = match std::env::var_os("SAMPAN_TEST_SEED") {
        _ if long() => 2_000,
        Some(_) => 1,
        None => 6,
    };
    let first = seed_or(0);
    let mut seeds = first..first;
    let (mut totals, mut snapshots, mut replaced) = ([0; 3], 0, 0);
    for seed in in_time(first..first + count) {
        seeds.end = seed + 1;
        let world = World::new(seed);
        let run = async {
            world.form(FAST_DISK).await;
            let mut clients = tokio::task::JoinSet::new();
            for machine in 0..3 {
                clients.spawn(write_forever(world.clone(), machine));
                clients.spawn(read_forever(world.clone(), machine));
            }
            for _ in 0..6 {
                inject_fault(&world).await;
            }
            assert!(clients.try_join_next().is_none(), "a client panicked");
            clients.shutdown().await;
            assert_eq!(finish(&world).await, Violations::default());
            let corrupted = world.corrupted.lock().unwrap();
            let mut replaced = world.replaced_machines().into_iter();
            assert!(
                replaced.all(|machine| corrupted.contains(&machine)),
                "a sound disk was replaced"
            );
        };
        let result = crate::support::scenarios::catch(|| simulate(run));
        result.unwrap_or_else(|panic| panic!("seed {seed}: {panic}"));
        for (total, count) in totals.iter_mut().zip(world.history.counts()) {
            *total += count;
        }
        replaced += world.replaced_machines().len();
        // Two are those of the joiners.
        snapshots += world.snapshots.load(Ordering::Relaxed) - 2;
    }
    let [writes, reads, events] = totals;
    println!(
        "simulation, seeds {seeds:?}: {writes} writes, {reads} reads, {events} events, {snapshots} snapshots, {replaced} members replaced; no violation"
    );
    assert!(
        writes > 0
            && reads > 0
            && events > 0
            && ((snapshots > 0 && replaced > 0) || seeds.count() == 1)
    );
}

/// openraft's default lets a restarted leader resume its term, and reuse the ids of entries that it had not synced.
#[test]
fn a_leader_that_returns_at_once_overwrites_nothing() {
    let world = World::new(0);
    simulate(async {
        world.form(Duration::from_millis(100)).await;
        assert_eq!(world.leader(), Some(0));
        // Both followers store it, and one applies it, before the leader's slow disk has it.
        assert!(matches!(
            create(&world, 1, "before").await,
            Some(Outcome::Acknowledged(_))
        ));
        world.cut_power(0, Unsynced::Gone);
        world.power_on(0, FAST_DISK).await;
        assert!(matches!(
            create(&world, 0, "after").await,
            Some(Outcome::Acknowledged(_))
        ));
        assert_eq!(finish(&world).await, Violations::default());
    });
}

/// As when a server loses power while it installs one: its connection stays silent.
#[test]
fn a_snapshot_that_gets_no_response_is_sent_again() {
    let world = World::new(0);
    simulate(async {
        world.form(FAST_DISK).await;
        create(&world, 2, "only-in-snapshots").await;
        sleep(Duration::from_secs(1)).await;
        world.cut_power(2, Unsynced::Written);
        for number in 0..80 {
            create(&world, 0, &number.to_string()).await;
            sleep(Duration::from_millis(200)).await;
        }
        *world.doomed.lock().unwrap() = Some(b"only-in-snapshots");
        world.power_on(2, FAST_DISK).await;
        assert!(catches_up(&world, 2).await);
        assert_eq!(*world.doomed.lock().unwrap(), None);
        assert_eq!(finish(&world).await, Violations::default());
    });
}

/// The objects of a converted store are in no log entry, so replaying the log would not bring them.
#[test]
fn joiners_get_what_was_stored_before_the_conversion() {
    let world = World::new(0);
    let standalone = SqliteStore::open(world.files(0)).unwrap();
    standalone.start(Arc::new(NoSink)).unwrap();
    let revision = simulate(standalone.commit(creation("old"))).unwrap();
    world
        .history
        .wrote(format!("{RECORDED}old"), Outcome::Acknowledged(revision));
    drop(standalone);
    simulate(async {
        world.form(FAST_DISK).await;
        assert_eq!(
            create(&world, 2, "new").await,
            Some(Outcome::Acknowledged(revision + 1))
        );
        assert_eq!(finish(&world).await, Violations::default());
    });
}

#[test]
fn a_deposed_leaders_fenced_write_is_never_stored() {
    let world = World::new(0);
    simulate(async {
        world.form(FAST_DISK).await;
        let old = world.boot(0).unwrap();
        let Role::Leader(term) = *old.store.role().borrow() else {
            panic!("machine 0 founded the cluster")
        };
        world
            .blocked
            .lock()
            .unwrap()
            .extend([(0, 1), (1, 0), (0, 2), (2, 0)]);
        let fenced = old.store.transact(Transaction {
            term: Some(term),
            ..creation("fenced").into()
        });
        let plain = old.store.commit(creation("plain"));
        world
            .until("another leader", || {
                world.leader().is_some_and(|leader| leader != 0)
            })
            .await;
        world.blocked.lock().unwrap().clear();
        assert_eq!(fenced.await, Err(Error::NotLeader));
        world
            .history
            .wrote(format!("{RECORDED}fenced"), Outcome::Refused);
        // A client's write is sent on to the new leader instead.
        world.history.wrote(
            format!("{RECORDED}plain"),
            Outcome::Acknowledged(plain.await.unwrap()),
        );
        assert_eq!(finish(&world).await, Violations::default());
    });
}

#[test]
fn a_leader_whose_disk_refuses_all_writes_stops_nothing() {
    let world = World::new(0);
    simulate(async {
        world.form(FAST_DISK).await;
        world
            .boot(0)
            .unwrap()
            .disk
            .failing_syncs
            .store(1, Ordering::Relaxed);
        for number in 0..20 {
            let outcome = create(&world, 1, &number.to_string()).await;
            assert!(
                matches!(outcome, Some(Outcome::Acknowledged(_))),
                "{outcome:?}"
            );
            sleep(Duration::from_millis(500)).await;
        }
        assert_ne!(world.leader(), Some(0), "it hands leadership over");
        let stalled = world.boot(0).unwrap();
        assert!(stalled.store.disk_problem().is_some() && stalled.store.status().problem.is_none());
        stalled.disk.failing_syncs.store(0, Ordering::Relaxed);
        assert_eq!(finish(&world).await, Violations::default());
    });
}

#[test]
fn a_sole_voter_needs_no_other_member() {
    let world = World::new(0);
    let serves_after_a_while = async |name| {
        sleep(Duration::from_secs(60)).await;
        assert_eq!(world.leader(), Some(0));
        world
            .boot(0)
            .unwrap()
            .store
            .barrier()
            .unwrap()
            .await
            .unwrap();
        let outcome = create(&world, 0, name).await;
        assert!(
            matches!(outcome, Some(Outcome::Acknowledged(_))),
            "{name}: {outcome:?}"
        );
    };
    simulate(async {
        world.found(FAST_DISK).await;
        serves_after_a_while("alone").await;
        world.join(1).await;
        serves_after_a_while("with-a-learner").await;
        world.cut_power(1, Unsynced::Gone);
        serves_after_a_while("with-a-dead-learner").await;
        world.power_on(1, FAST_DISK).await;
        world.join(2).await;
        assert_eq!(finish(&world).await, Violations::default());
    });
}

/// A member that has missed purged entries needs a snapshot, which shows the purge.
#[test]
fn members_that_restart_often_purge_their_logs() {
    let world = World::new(0);
    simulate(async {
        world.form(FAST_DISK).await;
        world.cut_power(2, Unsynced::Gone);
        for round in 0..8 {
            for machine in 0..2 {
                world.cut_power(machine, Unsynced::Gone);
                world.power_on(machine, FAST_DISK).await;
            }
            sleep(Duration::from_secs(10)).await;
            for write in 0..5 {
                let outcome = create(&world, 0, &format!("{round}-{write}")).await;
                assert!(
                    matches!(outcome, Some(Outcome::Acknowledged(_))),
                    "{outcome:?}"
                );
            }
        }

        let before = world.snapshots.load(Ordering::Relaxed);
        world.power_on(2, FAST_DISK).await;
        world.wait_healthy().await;
        assert!(world.snapshots.load(Ordering::Relaxed) > before);
        assert_eq!(finish(&world).await, Violations::default());
    });
}
