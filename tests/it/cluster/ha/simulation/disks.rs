//! Disks that go back in time, flip bits, hang or are slow, one scenario at a time.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use sampan_store::raft::LostWrites;
use sampan_store::{Error, RangeQuery, Role, Store};
use tokio::time::{Instant, sleep};

use super::world::{HUNG, RECORDED, World, flip};
use super::{FAST_DISK, create, creation, finish, simulate};
use crate::cluster::faults::disk::Unsynced;
use crate::cluster::ha::history::{Outcome, Violations};

fn scenario(run: impl AsyncFnOnce(&Arc<World>)) {
    simulate(run(&World::new(0)));
}

async fn acknowledged(world: &World, machine: usize, name: &str) {
    let outcome = create(world, machine, name).await;
    assert!(
        matches!(outcome, Some(Outcome::Acknowledged(_))),
        "{name}: {outcome:?}"
    );
    // The marks travel with the next heartbeats.
    sleep(Duration::from_secs(1)).await;
}

async fn barrier(world: &World, machine: usize) -> Result<(), Error> {
    world.boot(machine).unwrap().store.barrier().unwrap().await
}

fn cut(world: &World, machines: impl IntoIterator<Item = usize>) {
    for machine in machines {
        world.cut_power(machine, Unsynced::Written);
    }
}

async fn start(world: &Arc<World>, machines: impl IntoIterator<Item = usize>) {
    for machine in machines {
        world.power_on(machine, FAST_DISK).await;
    }
}

/// Machines 1 and 2 start without 0, the only one with all writes; they must wait for it, and then 1 is replaced.
async fn assert_waits_for_the_intact_server(world: &Arc<World>) {
    start(world, [1, 2]).await;
    sleep(Duration::from_secs(30)).await;
    let refused = barrier(world, 1).await;
    assert!(
        matches!(refused, Err(Error::Inconsistent { .. })),
        "{refused:?}"
    );
    assert_eq!(barrier(world, 2).await, Err(Error::NoQuorum));
    start(world, [0]).await;
    assert_eq!(finish(world).await, Violations::default());
    assert_eq!(world.replaced_machines(), [1]);
}

#[test]
fn a_follower_with_an_old_image_is_replaced_while_the_others_run() {
    scenario(async |world| {
        world.form(FAST_DISK).await;
        let image = world.image(1);
        acknowledged(world, 0, "after").await;
        world.roll_back(1, image);
        start(world, [1]).await;
        assert_eq!(finish(world).await, Violations::default());
        assert_eq!(world.replaced_machines(), [1]);
        assert_eq!(world.lost_keys(1), None);
    });
}

#[test]
fn a_peer_remembers_across_a_power_cut_that_an_image_is_old() {
    scenario(async |world| {
        world.form(FAST_DISK).await;
        let image = world.image(1);
        acknowledged(world, 0, "seen-by-all").await;
        cut(world, [2]);
        acknowledged(world, 0, "missed-by-2").await;
        cut(world, [0]);
        world.roll_back(1, image);
        assert_waits_for_the_intact_server(world).await;
    });
}

#[test]
fn a_member_notices_by_itself_that_its_log_has_lost_its_end() {
    let damages: [fn(&std::path::Path); 3] = [
        // A power cut can leave the progress file far behind.
        |log| {
            flip(log, b"w-03w-03");
            std::fs::remove_file(log.with_file_name("raft.progress")).unwrap();
        },
        |log| flip(log, b"w-07w-07"),
        |log| {
            let content = std::fs::read(log).unwrap();
            let at = content.windows(8).position(|one| one == b"w-03w-03");
            std::fs::write(log, &content[..at.unwrap()]).unwrap();
        },
    ];
    let formats = [("raft.db-wal", true), ("raft.journal", false)];
    for ((file, is_on_trial), damage) in formats
        .into_iter()
        .flat_map(|format| damages.map(|damage| (format, damage)))
    {
        scenario(async |world| {
            world.is_on_trial.store(is_on_trial, Ordering::Relaxed);
            world.form(FAST_DISK).await;
            // Until the members have chosen their format.
            sleep(Duration::from_secs(3)).await;
            cut(world, [2]);
            for number in 0..8 {
                create(world, 1, &format!("w-{number:02}")).await;
            }
            cut(world, [0, 1]);
            damage(&world.files(1).directory.join(file));
            assert_waits_for_the_intact_server(world).await;
        });
    }
}

/// Three writes go into the journals, and then the power fails and the second rots on the `damaged` machines.
async fn rot_after_a_power_cut(world: &World, machines: usize, damaged: &[usize]) {
    // Until the members have chosen their format.
    sleep(Duration::from_secs(3)).await;
    // Without a pause, in which the state would be written.
    for name in ["first", "second", "third"] {
        create(world, 0, name).await;
    }
    // A write is acknowledged before the last member has it.
    for machine in 0..machines {
        barrier(world, machine).await.unwrap();
    }
    cut(world, 0..machines);
    for machine in damaged {
        let journal = world.files(*machine).directory.join("raft.journal");
        flip(&journal, b"secondsecond");
    }
}

#[test]
fn a_sole_voter_with_a_bad_frame_waits_for_its_learner() {
    scenario(async |world| {
        world.found(FAST_DISK).await;
        world.join(1).await;
        rot_after_a_power_cut(world, 2, &[0]).await;
        for machine in [0, 1] {
            start(world, [machine]).await;
            sleep(Duration::from_secs(20)).await;
            let error = barrier(world, 0).await.unwrap_err().to_string();
            assert!(error.contains("--cluster-reset` there"), "{error}");
        }
    });
}

#[test]
fn voters_that_all_have_a_bad_frame_go_on_and_save_the_later_writes() {
    scenario(async |world| {
        world.form(FAST_DISK).await;
        rot_after_a_power_cut(world, 3, &[0, 1, 2]).await;
        start(world, 0..3).await;
        world.wait_healthy().await;
        // A member that sees a leader before it resumes is replaced instead.
        let losses = (0..3).flat_map(|machine| LostWrites::pending(&world.files(machine)).unwrap());
        let losses: Vec<LostWrites> = losses.collect();
        assert!(losses.len() >= 2, "{losses:?}");
        for loss in losses {
            let keys = Vec::from_iter(loss.withheld.into_iter().map(|write| write.key));
            assert_eq!(keys, [format!("{RECORDED}third")]);
        }
    });
}

/// Nothing can tell machines 1 and 2 that a write is missing, so the loss is unavoidable.
#[test]
fn writes_that_a_majority_has_lost_are_kept_and_never_served() {
    // With many, the returning server would get a snapshot, and with none, it has the longer log.
    for later_writes in [0, 3, 60] {
        scenario(async |world| {
            world.form(FAST_DISK).await;
            acknowledged(world, 0, "common").await;
            cut(world, [2]);
            let image = world.image(1);
            for name in ["lost-1", "lost-2"] {
                let store = &world.boot(0).unwrap().store;
                store.commit(creation(name)).await.unwrap();
            }
            sleep(Duration::from_secs(1)).await;
            world.boot(0).unwrap().cache.forget_streams();
            world.boot(1).unwrap().cache.forget_streams();
            cut(world, [0]);
            world.roll_back(1, image);
            start(world, [1, 2]).await;
            world.until("a leader", || world.leader().is_some()).await;
            for number in 0..later_writes {
                create(world, 2, &format!("later-{number}")).await;
            }
            start(world, [0]).await;
            let old = world.boot(0).unwrap();
            assert!(old.store.barrier().unwrap().await.is_err());
            old.cache.forget_streams();
            world.wait_healthy().await;
            assert_eq!(world.replaced_machines(), [0]);
            let lost = ["lost-1", "lost-2"].map(|name| format!("{RECORDED}{name}"));
            assert_eq!(world.lost_keys(0), Some(lost.to_vec()));
            assert_eq!(finish(world).await, Violations::default());
        });
    }
}

#[test]
fn an_image_from_before_the_joins_does_not_displace_the_majority() {
    for own_writes in [0, 60] {
        scenario(async |world| {
            world.found(FAST_DISK).await;
            acknowledged(world, 0, "old").await;
            let image = world.image(0);
            world.join(1).await;
            world.join(2).await;
            world.wait_healthy().await;
            acknowledged(world, 1, "new").await;
            cut(world, [1, 2]);
            world.roll_back(0, image);
            start(world, [0]).await;
            let alone = world.boot(0).unwrap();
            alone.cache.forget_streams();
            for number in 0..own_writes {
                let write = creation(&format!("alone-{number}"));
                alone.store.commit(write).await.unwrap();
            }
            start(world, [1]).await;
            sleep(Duration::from_secs(10)).await;
            assert!(barrier(world, 0).await.is_err());
            start(world, [2]).await;
            world.wait_healthy().await;
            assert_eq!(world.replaced_machines(), [0]);
            assert_eq!(world.lost_keys(0).map(|keys| keys.len()), Some(own_writes));
            assert_eq!(finish(world).await, Violations::default());
        });
    }
}

/// As after restoring three virtual machines from one night's backup.
#[test]
fn images_of_all_servers_from_different_moments_make_a_cluster_again() {
    scenario(async |world| {
        world.form(FAST_DISK).await;
        let mut images = Vec::new();
        for machine in [1, 2, 0] {
            acknowledged(world, 0, &format!("before-{machine}")).await;
            images.push((machine, world.image(machine)));
        }
        for (machine, image) in images {
            world.roll_back(machine, image);
        }
        start(world, [0, 1, 2]).await;
        assert_eq!(finish(world).await, Violations::default());
    });
}

/// Flips a bit of the row of `name` in a running member's file, and makes SQLite forget the intact page.
async fn damage_row(world: &World, machine: usize, name: &str) {
    let store = &world.boot(machine).unwrap().store;
    store.flush().await.unwrap();
    let database = world.files(machine).directory.join("state.db");
    let other = rusqlite::Connection::open(&database).unwrap();
    let change = "UPDATE log SET value = CAST('9' || substr(value, 2) AS BLOB) WHERE key = ?1";
    assert_eq!(other.execute(change, [format!("{RECORDED}{name}")]), Ok(1));
}

#[test]
fn a_damaged_row_is_neither_read_nor_copied_nor_sent() {
    scenario(async |world| {
        world.found(FAST_DISK).await;
        acknowledged(world, 0, "balance").await;
        damage_row(world, 0, "balance").await;
        world.join(1).await;
        sleep(Duration::from_secs(30)).await;
        let (first, joiner) = (world.boot(0).unwrap(), world.boot(1).unwrap());
        assert!(!joiner.store.has_joined());
        let target = world.files(0).directory.join("copy");
        for error in [
            first.store.disk_problem(),
            first.store.range(RangeQuery::default()).await.err(),
            first.store.backup(target.clone()).await.err(),
        ] {
            assert!(matches!(error, Some(Error::Corrupt { .. })), "{error:?}");
        }
        assert!(!target.exists());
        let mut members = first.store.members().into_iter();
        assert!(members.all(|one| one.has_disk_fault == one.is_voter));
        // No other server has the data, so this one goes on with what it has in memory.
        acknowledged(world, 0, "later").await;
    });
}

#[test]
fn the_scrub_replaces_damaged_members_without_losing_the_quorum() {
    for damaged in [&[1][..], &[0], &[0, 2]] {
        scenario(async |world| {
            world.form(FAST_DISK).await;
            acknowledged(world, 0, "balance").await;
            for machine in damaged {
                damage_row(world, *machine, "balance").await;
            }
            let all_replaced = || world.replaced_machines() == damaged;
            world.until("the damage is found", all_replaced).await;
            assert_eq!(finish(world).await, Violations::default());
        });
    }
}

#[test]
fn a_member_whose_state_differs_takes_a_fresh_copy() {
    scenario(async |world| {
        world.form(FAST_DISK).await;
        world.garble(2, b"balancebalance");
        acknowledged(world, 0, "balance").await;
        assert!(barrier(world, 2).await.is_err() || world.replaced_machines() == [2]);
        let replaced = || world.replaced_machines() == [2];
        world.until("it is replaced", replaced).await;
        world.wait_healthy().await;
        assert_eq!(world.lost_keys(2), Some(vec![format!("{RECORDED}balance")]));
        assert_eq!(finish(world).await, Violations::default());
    });
}

#[test]
fn two_states_without_a_majority_are_not_served_until_the_third_decides() {
    scenario(async |world| {
        world.form(FAST_DISK).await;
        cut(world, [1]);
        world.garble(2, b"balancebalance");
        acknowledged(world, 0, "balance").await;
        sleep(Duration::from_secs(5)).await;
        for machine in [0, 2] {
            let error = barrier(world, machine).await.unwrap_err().to_string();
            assert!(error.contains("no version has a majority"), "{error}");
        }
        start(world, [1]).await;
        assert_eq!(finish(world).await, Violations::default());
        assert_eq!(world.replaced_machines(), [2]);
    });
}

#[test]
fn a_leader_whose_disk_hangs_hands_over_and_stops_serving() {
    scenario(async |world| {
        world.form(FAST_DISK).await;
        let hung = world.boot(0).unwrap();
        hung.latency.send_replace(HUNG);
        let since = Instant::now();
        acknowledged(world, 1, "first").await;
        assert_eq!(barrier(world, 0).await, Err(Error::Timeout));
        let has_yielded = || {
            *hung.store.role().borrow() == Role::NoQuorum
                && world.leader().is_some_and(|leader| leader != 0)
        };
        world.until("another leader", has_yielded).await;
        assert!(since.elapsed() < Duration::from_secs(15));
        for error in [hung.store.disk_problem(), barrier(world, 0).await.err()] {
            assert!(
                matches!(error, Some(Error::DiskTimeout { .. })),
                "{error:?}"
            );
        }
        acknowledged(world, 1, "second").await;
        hung.latency.send_replace(FAST_DISK);
        assert_eq!(finish(world).await, Violations::default());
        assert!(world.replaced_machines().is_empty());
    });
}

/// The simulation delays every job, also those without a sync, so `ha::disks` checks the writes.
#[test]
fn disks_that_take_two_seconds_elect_a_leader_and_keep_it() {
    let slow = Duration::from_secs(2);
    for latencies in [[slow, slow], [slow, FAST_DISK], [FAST_DISK, slow]] {
        scenario(async |world| {
            world.form(FAST_DISK).await;
            let boots = [1, 2].map(|machine| world.boot(machine).unwrap());
            for (boot, latency) in boots.iter().zip(latencies) {
                boot.latency.send_replace(latency);
            }
            cut(world, [0]);
            world.until("a leader", || world.leader().is_some()).await;
            let term = boots[0].store.leader();
            for number in 0..10 {
                create(world, 2, &number.to_string()).await;
            }
            assert_eq!(boots[0].store.leader(), term);
            for boot in boots {
                boot.latency.send_replace(FAST_DISK);
            }
            start(world, [0]).await;
            assert_eq!(finish(world).await, Violations::default());
        });
    }
}
