//! A seeded simulation of power cuts, partitions, delayed messages, slow and lost disks, and restores. It has to pass with the protocol as it
//! is, and to fail without each of its rules.

#![allow(clippy::unwrap_used)]

mod cluster;
mod kernel;

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use sampan_types::replicated::Decision;

use super::arbiter::{Move, has_quorum_without};
use super::replica::{Action, Record};
use super::{Mode, State, Trust};
use cluster::{Cluster, index};
use kernel::NODES;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Removed {
    /// A report counts only in the epoch in which it was made.
    Epochs,
    /// A copy goes on alone only if it has stayed attached and up to date in this boot.
    Proof,
    /// That proof is given after the copy has disconnected.
    Isolation,
    /// The peer must have known that the copy was up to date.
    Settling,
    TakeoverNeedsInSync,
    ResumeNeedsGrant,
    DiscardOnlyAfterPromotion,
    RolesFromDisks,
    RestoreClearsInSync,
    OfflineBootWaits,
    NoForce,
    NoSecondFormat,
    ClaimsMoveTogether,
    ThirdVote,
    /// A volume is created over a new connection, and is in sync only if both kernels agree. 0.3.0 lacked this.
    Agreement,
    /// An interrupted resync is done again in full, and a copy that lost power is compared. 0.3.0 lacked this.
    DistrustAfterPowerCut,
    /// A switchover waits for the primary's demotion. 0.4.0 forced it after a minute.
    NoReleaseTimeout,
    /// A primary that is flushing keeps the volume, although it records nothing or its node has stopped. 0.4.0 lacked this.
    FlushReports,
    /// A former standby is deleted only once the primary has responded. 0.4.0 believed the last reports.
    ProofBeforeDeletion,
    /// A former standby is deleted only if its own record shows it to be older. 0.4.0 believed the datastore.
    OrderOfCopies,
    /// The standby reports the writes of a release, for a primary that has fallen silent.
    WitnessedWrites,
    /// A stop is signalled through the kernel, for a primary on which Sampan does not run.
    StopSignal,
}

type Scenario = fn(u64, Option<Removed>) -> Result<(), String>;

fn seeds() -> u64 {
    if std::env::var("SAMPAN_TEST_LONG").is_ok_and(|long| long == "1") {
        20_000
    } else {
        1000
    }
}

fn verdict(cluster: &Cluster, holds: bool, otherwise: &str) -> Result<(), String> {
    match cluster.kernels.violation.or((!holds).then_some(otherwise)) {
        None => Ok(()),
        Some(what) => Err(format!(
            "{}\n{:?}\n{what}",
            cluster.trace.join("\n"),
            cluster.state
        )),
    }
}

fn after_storm(seed: u64, removed: Option<Removed>, may_lose_state: bool) -> Cluster {
    let mut cluster = Cluster::new(seed, removed, ["a", "b"]);
    cluster.storm(may_lose_state);
    cluster.settle();
    cluster
}

fn safety(seed: u64, removed: Option<Removed>) -> Result<(), String> {
    verdict(&after_storm(seed, removed, seed % 2 == 1), true, "")
}

/// The volume heals by itself unless state was lost or the primary's copy is suspect, and then with the owner's command.
fn safety_and_healing(seed: u64, removed: Option<Removed>) -> Result<(), String> {
    let mut cluster = after_storm(seed, removed, seed % 2 == 1);
    if !cluster.kernels.has_data() {
        return verdict(&cluster, cluster.has_lost_state, "the data is gone");
    }

    let has_suspect_primary = cluster.state.is_suspect(&cluster.state.assignment.primary);
    if (cluster.has_lost_state || has_suspect_primary)
        && !(cluster.write() && cluster.state.in_sync)
    {
        let kernels = &cluster.kernels;
        let is_current = |node: &str| {
            kernels.hosts[index(node)]
                .files
                .as_ref()
                .is_some_and(|files| kernels.is_current(files))
        };
        NODES
            .into_iter()
            .filter(|node| is_current(node))
            .find_map(|node| cluster.state.force(node));
        cluster.settle();
    }
    let has_healed = cluster.write() && cluster.state.in_sync;
    verdict(&cluster, has_healed, "the volume did not heal")
}

/// Ends the primary, and expects the standby to take over.
fn fails_over(cluster: &mut Cluster) -> Result<(), String> {
    let [primary, standby] = cluster.state.assignment.nodes().map(index);
    cluster.kernels.crash(primary);
    cluster.faults[primary].is_off = true;
    cluster.settle();
    let is_writable = cluster.kernels.write(standby);
    verdict(cluster, is_writable, "the standby did not take over")
}

/// A drain, a shutdown or both find dirty pages in front of a slow disk, and the standby gets every one of them.
fn planned_move(seed: u64, removed: Option<Removed>) -> Result<(), String> {
    let mut random = StdRng::seed_from_u64(seed);
    let mut cluster = Cluster::new(seed, removed, ["a", "b"]);
    let shuts_down = random.random_bool(0.5);
    cluster.faults[0].is_outdated = !shuts_down && random.random_bool(0.3);
    cluster.settle();

    let pages = random.random_range(1..60);
    cluster.kernels.hosts[0].dirty_pages = pages;
    for faults in &mut cluster.faults[..2] {
        faults.records_below = random
            .random_bool(0.5)
            .then(|| random.random_range(0..pages));
    }
    // The Pod is evicted by a drain, or else because its node is silent.
    cluster.wanted = Some(Move::SwitchOver);
    if shuts_down {
        for _ in 0..random.random_range(0..6) {
            cluster.round(false);
        }
        cluster.begin_shutdown(0);
    }
    moves_every_page(&mut cluster)
}

fn moves_every_page(cluster: &mut Cluster) -> Result<(), String> {
    cluster.settle();
    let is_writable = cluster.kernels.write(1);
    verdict(cluster, is_writable, "the standby did not take over")?;
    let is_whole = cluster.kernels.dropped_pages + cluster.kernels.hosts[0].dirty_pages == 0;
    verdict(cluster, is_whole, "a planned move dropped dirty pages")
}

/// Right after a drain the Node is deleted or revoked, or Sampan stops there, perhaps before it has heard of the move.
fn silence_after_drain(seed: u64, removed: Option<Removed>) -> Result<(), String> {
    let mut random = StdRng::seed_from_u64(seed);
    let mut cluster = Cluster::new(seed, removed, ["a", "b"]);
    cluster.kernels.hosts[0].dirty_pages = random.random_range(1..60);
    cluster.faults[0].records_below = random.random_bool(0.5).then_some(0);
    cluster.faults[0].is_drained = true;
    cluster.wanted = Some(Move::SwitchOver);

    let is_gone = random.random_bool(0.7);
    for _ in random.random_range(0..4)..if is_gone { 3 } else { 4 } {
        cluster.round(false);
    }
    let faults = &mut cluster.faults[0];
    faults.is_gone = is_gone;
    faults.is_offline = random.random_bool(0.5);
    faults.is_stopped = random.random_bool(0.5);
    moves_every_page(&mut cluster)
}

/// A shutdown finds Sampan stopped, and the Pod is evicted during the flush.
fn unannounced_shutdown(seed: u64, removed: Option<Removed>) -> Result<(), String> {
    let mut cluster = Cluster::new(seed, removed, ["a", "b"]);
    cluster.faults[0].is_stopped = true;
    cluster.settle();
    cluster.kernels.hosts[0].dirty_pages = StdRng::seed_from_u64(seed).random_range(1..60);
    cluster.faults[0].is_stopping = true;
    cluster.faults[0].is_gone = seed % 2 == 1;
    cluster.wanted = Some(Move::SwitchOver);
    moves_every_page(&mut cluster)
}

/// A standby that was replaced returns. It keeps its copy while both current nodes are dead, although they still count as ready.
fn former_standby_returns(seed: u64, removed: Option<Removed>) -> Result<(), String> {
    let mut cluster = Cluster::new(seed, removed, ["a", "b"]);
    let switch_off = |cluster: &mut Cluster, node: usize| {
        cluster.kernels.crash(node);
        cluster.faults[node].is_off = true;
    };
    switch_off(&mut cluster, 1);
    cluster.wanted = Some(Move::Rebuild("c".into()));
    cluster.settle();
    verdict(&cluster, cluster.state.in_sync, "no new standby was built")?;

    for node in [0, 2] {
        switch_off(&mut cluster, node);
        cluster.faults[node].is_misjudged = seed % 2 == 1;
    }
    cluster.faults[1].is_off = false;
    cluster.settle();
    let can_promote = cluster.state.clone().force("b").is_some();
    verdict(&cluster, can_promote, "the last reachable copy is gone")?;

    cluster.faults = Default::default();
    cluster.settle();
    let is_deleted = cluster.trace.contains(&"b: Delete".to_owned());
    verdict(&cluster, is_deleted, "the former copy was never deleted")
}

/// The standby takes over and dies, and a datastore that is put back lets the former primary go on. When the standby returns,
/// its copy is kept, whether or not it was replaced meanwhile.
fn diverged_standby_returns(seed: u64, removed: Option<Removed>) -> Result<(), String> {
    let mut cluster = Cluster::new(seed, removed, ["a", "b"]);
    let image = cluster.state.clone();
    cluster.kernels.cut(0);
    cluster.faults[0].is_cut = true;
    cluster.faults[0].is_offline = true;
    cluster.settle();
    let has_third_copy = seed % 3 == 2;
    if has_third_copy {
        cluster.wanted = Some(Move::Rebuild("c".into()));
        cluster.settle();
    }
    let is_writable = cluster.kernels.write(1);
    verdict(&cluster, is_writable, "the standby did not take over")?;

    cluster.faults = Default::default();
    for node in [1, 2] {
        cluster.kernels.crash(node);
        cluster.faults[node].is_off = true;
    }
    cluster.state = image;
    cluster.settle();
    // The epochs pass those that the nodes have recorded.
    for _ in 0..10 {
        cluster.state.apply(Decision::Enter(Mode::Alone));
    }
    if seed % 3 == 1 {
        cluster.faults[2].is_off = false;
        cluster.wanted = Some(Move::Rebuild("c".into()));
    }
    cluster.settle();

    cluster.faults[1].is_off = false;
    cluster.settle();
    // That the app has gone on with older data is the premise.
    cluster.kernels.violation = None;
    let is_kept = cluster.trace.contains(&"b: MoveAside".to_owned());
    verdict(&cluster, is_kept, "a copy that had diverged was not kept")?;
    verdict(&cluster, cluster.state.in_sync, "no new standby was built")
}

/// A volume of 0.3.0, whose standby may be blank or have holes, heals and then fails over.
fn upgrade(seed: u64, _: Option<Removed>) -> Result<(), String> {
    let mut cluster = Cluster::new(seed, Some(Removed::Agreement), ["a", "b"]);
    if seed % 2 == 1 {
        cluster.kernels.cut(1);
        cluster.settle();
    }
    cluster.kernels.hosts[1].files.as_mut().unwrap().has_holes |= seed.is_multiple_of(3);

    cluster.upgrade();
    cluster.settle();
    fails_over(&mut cluster)
}

/// The datastore goes back in time without a restore.
fn server_put_back(seed: u64, _: Option<Removed>) -> Result<(), String> {
    let mut cluster = Cluster::new(seed, None, ["a", "b"]);
    let image = cluster.state.clone();
    let victim = seed as usize % 2;
    cluster.kernels.crash(victim);
    cluster.faults[victim].is_off = true;
    cluster.settle();
    cluster.faults[victim].is_off = false;
    cluster.settle();

    cluster.state = image;
    cluster.settle();
    fails_over(&mut cluster)
}

/// Either copy goes back in time, to an image with the same data generation.
fn copy_put_back(seed: u64, _: Option<Removed>) -> Result<(), String> {
    let mut cluster = Cluster::new(seed, None, ["a", "b"]);
    let victim = seed as usize % 2;
    cluster.kernels.stop(victim);
    let image = cluster.kernels.hosts[victim].files.clone();
    cluster.settle();

    cluster.kernels.stop(victim);
    cluster.kernels.hosts[victim].files = image;
    cluster.kernels.hosts[victim]
        .files
        .as_mut()
        .unwrap()
        .has_holes = true;
    cluster.settle();
    fails_over(&mut cluster)
}

/// Two claims of a Pod go through different faults.
fn reunion(seed: u64, removed: Option<Removed>) -> Result<(), String> {
    let [lead, mut other] = [seed, !seed].map(|seed| after_storm(seed, removed, false));
    let [primary, standby] = lead.state.assignment.nodes();
    for _ in 0..3 {
        other.wanted = Move::towards(&other.state.assignment, primary, Some(standby))
            .filter(|_| removed != Some(Removed::ClaimsMoveTogether));
        other.settle();
    }
    verdict(
        &other,
        other.state.assignment.nodes() == [primary, standby],
        "a Pod's claims are on different nodes",
    )
}

/// Whichever machines vote, a volume that was placed survives the death of either of its nodes.
fn single_death(seed: u64, removed: Option<Removed>) -> Result<(), String> {
    let layouts = ["a", "a b", "a b witness", "a b c", "outside"];
    let voters = Vec::from_iter(
        layouts[seed as usize % layouts.len()]
            .split(' ')
            .map(str::to_owned),
    );
    let is_eligible =
        |node: &&str| removed == Some(Removed::ThirdVote) || has_quorum_without(&voters, node);
    let [primary, standby, ..] = Vec::from_iter(NODES.into_iter().filter(is_eligible))[..] else {
        return (voters.len() == 2)
            .then_some(())
            .ok_or(format!("no placement with the voters {voters:?}"));
    };

    let mut cluster = Cluster::new(seed, removed, [primary, standby]);
    let victim = [primary, standby][seed as usize % 2];
    cluster.kernels.crash(index(victim));
    cluster.faults[index(victim)].is_off = true;
    cluster.has_quorum = voters.len() > 2 || !voters.contains(&victim.to_owned());
    cluster.settle();
    let is_writable = cluster.write();
    verdict(&cluster, is_writable, "one death stopped the volume")
}

#[test]
fn no_acknowledged_write_is_lost_and_volumes_heal() {
    let first: u64 =
        std::env::var("SAMPAN_TEST_SEED").map_or(0, |seed| seed.parse().expect("a number"));
    for (scenario, seeds) in [
        (safety_and_healing as Scenario, seeds()),
        (planned_move, 300),
        (silence_after_drain, 200),
        (unannounced_shutdown, 20),
        (former_standby_returns, 4),
        (diverged_standby_returns, 6),
        (reunion, 30),
        (single_death, 10),
        (upgrade, 60),
        (server_put_back, 4),
        (copy_put_back, 4),
    ] {
        for seed in first..first + seeds {
            if let Err(trace) = scenario(seed, None) {
                panic!("{trace} (seed {seed})");
            }
        }
    }
}

#[test]
fn a_ready_node_that_records_nothing_does_not_block_a_switchover() {
    for (silent, survivor) in [("a", "b"), ("b", "a")] {
        let mut cluster = Cluster::new(0, None, ["a", "b"]);
        let faults = &mut cluster.faults[index(silent)];
        (faults.is_stopped, faults.is_misjudged) = (true, true);
        cluster.wanted = Some(Move::SwitchOver);
        cluster.settle();
        assert!(
            cluster.kernels.write(index(survivor)),
            "{:#?}",
            cluster.trace
        );
    }
}

#[test]
fn a_switchover_that_is_stuck_waits_until_the_owner_forces_it() {
    let mut cluster = Cluster::new(0, None, ["a", "b"]);
    assert_eq!(cluster.state.force_switchover("b"), None);
    cluster.faults[0].cannot_release = true;
    cluster.wanted = Some(Move::SwitchOver);
    cluster.settle();
    assert_eq!(cluster.state.assignment.mode, Mode::Releasing);
    assert_eq!(cluster.state.force_switchover("a"), None);

    cluster.state.force_switchover("b").unwrap();
    cluster.settle();
    assert!(cluster.kernels.write(1) && cluster.state.in_sync);
    assert!(!cluster.trace.contains(&"a: MoveAside".to_owned()));
    assert_eq!(cluster.kernels.violation, None);
}

#[test]
fn a_primary_that_dies_or_hangs_while_it_flushes_is_replaced() {
    for (dies, is_gone) in [(true, false), (false, false), (true, true), (false, true)] {
        let mut cluster = Cluster::new(0, None, ["a", "b"]);
        cluster.kernels.hosts[0].dirty_pages = 1000;
        cluster.wanted = Some(Move::SwitchOver);
        cluster.settle();
        assert_eq!(cluster.state.flushing(), Some(true));

        cluster.faults[0].is_drained = true;
        cluster.faults[0].is_gone = is_gone;
        cluster.faults[0].is_offline = is_gone;
        if dies {
            cluster.kernels.crash(0);
            cluster.faults[0].is_off = true;
        } else {
            cluster.kernels.hosts[0].device.as_mut().unwrap().hung = true;
        }
        cluster.settle();
        assert!(cluster.kernels.write(1), "{:#?}", cluster.trace);
    }
}

#[test]
fn a_busy_app_on_a_silent_node_does_not_keep_the_volume() {
    for (is_revoked, rounds) in [(false, 0), (true, 0), (true, 1), (true, 3)] {
        let mut cluster = Cluster::new(0, None, ["a", "b"]);
        cluster.kernels.hosts[0].dirty_pages = 1000;
        cluster.faults[0].is_offline = true;
        cluster.faults[0].is_misjudged = is_revoked;
        cluster.wanted = Some(Move::SwitchOver);
        for _ in 0..rounds {
            cluster.round(false);
        }
        cluster.faults[0].is_gone = is_revoked;
        cluster.settle();
        assert!(cluster.kernels.write(1), "{:#?}", cluster.trace);
    }
}

#[test]
fn a_standby_that_is_rebuilt_in_place_is_deleted_only_with_a_proof() {
    let has_done = |cluster: &Cluster, step: &str| cluster.trace.iter().any(|done| done == step);
    for is_proof_late in [false, true] {
        let mut cluster = Cluster::new(0, None, ["a", "b"]);
        cluster.faults[0].is_outdated = is_proof_late;
        cluster.wanted = Some(Move::Rebuild("b".into()));
        cluster.settle();
        assert_eq!(has_done(&cluster, "b: Delete"), !is_proof_late);

        cluster.faults[0].is_outdated = false;
        cluster.settle();
        assert!(cluster.state.in_sync && has_done(&cluster, "b: Delete"));
        assert!(!has_done(&cluster, "b: MoveAside"));
    }
}

#[test]
fn a_standby_of_0_3_0_takes_over_only_when_the_owner_promotes_it() {
    let mut cluster = Cluster::new(0, None, ["a", "b"]);
    cluster.upgrade();
    assert!(cluster.state.in_sync && fails_over(&mut cluster).is_err());

    cluster.state.force("b").unwrap();
    cluster.settle();
    assert!(cluster.kernels.write(1));
}

#[test]
fn the_returning_copy_is_left_alone_until_the_surviving_one_is_mounted() {
    for is_forced in [false, true] {
        let mut cluster = Cluster::new(0, None, ["a", "b"]);
        cluster.faults[1].cannot_mount = true;
        assert!(fails_over(&mut cluster).is_err());
        if is_forced {
            cluster.state.force("b").unwrap();
        }
        cluster.kernels.hosts[1].files.as_mut().unwrap().has_holes = true;

        cluster.faults[0].is_off = false;
        cluster.settle();
        assert_eq!(cluster.state.assignment.mode, Mode::Alone);
        cluster.state.force("a").unwrap();
        cluster.settle();
        assert!(cluster.kernels.write(0) && cluster.state.in_sync);
        assert_eq!(cluster.kernels.violation, None);
    }
}

#[test]
fn a_standby_that_differs_is_moved_aside() {
    let mut cluster = Cluster::new(0, None, ["a", "b"]);
    cluster.kernels.hosts[1].files.as_mut().unwrap().has_holes = true;
    cluster.upgrade();
    cluster.settle();
    assert!(cluster.state.in_sync && cluster.trace.contains(&"b: MoveAside".to_owned()));
}

#[test]
fn the_marks_of_an_interrupted_growth_are_resynchronised() {
    for marked in [&[0][..], &[1], &[0, 1]] {
        let mut cluster = Cluster::new(0, None, ["a", "b"]);
        for node in marked {
            cluster.kernels.grow_unsynchronised(*node);
        }
        cluster.settle();
        let trace = &cluster.trace;
        assert!(
            cluster.state.in_sync && cluster.state.do_kernels_agree(),
            "{trace:#?}"
        );
        assert!(!trace.contains(&"b: MoveAside".to_owned()), "{trace:#?}");
    }
}

#[test]
fn a_primary_that_cannot_mount_is_kept_away_from_its_standby() {
    let mut cluster = Cluster::new(0, None, ["a", "b"]);
    cluster.faults[0].cannot_mount = true;
    cluster.kernels.hosts[0].is_mounted = false;
    cluster.upgrade();
    cluster.settle();
    assert_eq!(cluster.state.assignment.mode, Mode::Alone);

    cluster.state.force("b").unwrap();
    cluster.settle();
    assert!(cluster.kernels.write(1), "{:#?}", cluster.trace);
}

#[test]
fn the_only_current_copy_that_is_put_back_and_attached_offline_does_not_serve() {
    let mut cluster = Cluster::new(0, None, ["a", "b"]);
    let image = cluster.kernels.hosts[0].files.clone();
    cluster.kernels.crash(1);
    cluster.faults[1].is_off = true;
    cluster.settle();
    assert!(cluster.kernels.write(0));

    cluster.kernels.crash(0);
    cluster.kernels.hosts[0].files = image;
    cluster.kernels.act(0, Action::Attach);
    cluster.settle();
    assert!(!cluster.kernels.write(0), "{:#?}", cluster.trace);
    assert!(cluster.state.is_suspect(&cluster.state.assignment.primary));
}

#[test]
fn a_primary_whose_disk_hangs_is_replaced() {
    let mut cluster = Cluster::new(0, None, ["a", "b"]);
    cluster.kernels.hosts[0].device.as_mut().unwrap().hung = true;
    cluster.settle();
    assert!(cluster.kernels.write(1), "{:#?}", cluster.trace);
}

#[test]
fn the_disk_of_a_dead_node_can_be_promoted_in_another_machine() {
    let mut cluster = Cluster::new(0, None, ["a", "b"]);
    for node in [0, 1] {
        cluster.kernels.crash(node);
        cluster.faults[node].is_off = true;
    }
    cluster.kernels.hosts[2].files = cluster.kernels.hosts[0].files.take();
    cluster.settle();

    cluster.state.force("c").unwrap();
    cluster.settle();
    assert!(cluster.kernels.write(2), "{:#?}", cluster.trace);
    assert_eq!(cluster.kernels.violation, None);
}

/// Too rare for the seeds of a short run.
#[test]
fn a_blank_copy_that_was_created_from_a_restored_state_does_not_end_the_recovery() {
    let mut cluster = Cluster::new(0, None, ["a", "b"]);
    cluster.state = State::default();
    cluster.state.create("a", "b");
    cluster.kernels.crash(0);
    cluster.kernels.act(
        0,
        Action::Create(Record {
            assignment: cluster.state.assignment.clone(),
            peer: None,
            trust: Trust::of_new_copy(),
        }),
    );
    cluster.state.recovering = true;
    cluster.settle();
    assert!(cluster.state.recovering && !cluster.write());
}

#[test]
fn the_removal_of_each_rule_is_caught() {
    use Removed::*;
    let all = [
        Epochs,
        Proof,
        Isolation,
        Settling,
        TakeoverNeedsInSync,
        ResumeNeedsGrant,
        DiscardOnlyAfterPromotion,
        RolesFromDisks,
        RestoreClearsInSync,
        OfflineBootWaits,
        NoForce,
        NoSecondFormat,
        ClaimsMoveTogether,
        ThirdVote,
        Agreement,
        DistrustAfterPowerCut,
        NoReleaseTimeout,
        FlushReports,
        ProofBeforeDeletion,
        OrderOfCopies,
        WitnessedWrites,
        StopSignal,
    ];
    let is_missed = |removed: &Removed| {
        let scenario: Scenario = match removed {
            ClaimsMoveTogether => reunion,
            ThirdVote => single_death,
            ProofBeforeDeletion => former_standby_returns,
            OrderOfCopies => diverged_standby_returns,
            WitnessedWrites => silence_after_drain,
            StopSignal => unannounced_shutdown,
            NoReleaseTimeout | FlushReports => planned_move,
            _ => safety,
        };
        let caught = (0..seeds()).find(|seed| scenario(*seed, Some(*removed)).is_err());
        eprintln!("{removed:?}: caught at seed {caught:?}");
        caught.is_none()
    };
    assert_eq!(Vec::from_iter(all.into_iter().filter(is_missed)), []);
}
