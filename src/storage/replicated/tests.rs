#![allow(clippy::unwrap_used)]

use std::sync::Arc;

use k8s_openapi::api::core::v1::PersistentVolume;
use sampan_replication::protocol::State;
use sampan_replication::protocol::arbiter::Move;
use sampan_types::keys;
use sampan_types::replicated::{Decision, Health, Phase, Spec};
use serde_json::{Value, from_value, json};

use super::cluster::Cluster;
use super::placement::{Obstacle, Placement};
use super::{advice, lifecycle, new_volume, refer};

/// Three servers, and a bound claim for each pair of nodes.
fn cluster(pairs: &[[&str; 2]]) -> Cluster {
    let mut cluster = Cluster::default();
    for name in ["a", "b", "c"] {
        let status = json!({"conditions": [{"type": "Ready", "status": "True"}], "allocatable": {"pods": "10"}});
        let node = json!({"metadata": {"name": name, "labels": {"name": name}}, "spec": {}, "status": status});
        cluster
            .nodes
            .insert(name.into(), Arc::new(from_value(node).unwrap()));
        cluster.voters.push(name.into());
    }
    for (number, [primary, standby]) in pairs.iter().enumerate() {
        let name = number.to_string();
        let mut volume = new_volume(
            &name,
            Spec {
                claim: format!("home/{name}"),
                persistent_volume: name.clone(),
                ..Spec::default()
            },
        );
        let state = volume.status.replication.insert(State::default());
        state.create(primary, standby);
        (state.in_sync, volume.status.phase) = (true, Phase::Bound);

        let metadata = json!({"namespace": "home", "name": name});
        let mut persistent: PersistentVolume = from_value(
            json!({"metadata": metadata, "spec": {"persistentVolumeReclaimPolicy": "Delete"}}),
        )
        .unwrap();
        refer(&mut persistent, &volume);
        cluster.claims.push(Arc::new(
            from_value(json!({"metadata": metadata, "spec": {"volumeName": name}})).unwrap(),
        ));
        cluster.persistent_volumes.push(persistent);
        cluster.volumes.push(volume);
    }
    cluster
}

/// With one Pod that uses all claims.
fn moves(cluster: &mut Cluster, mut spec: Value) -> Vec<Option<Move>> {
    let claims = cluster.claims.iter().map(|one| json!({"name": one.metadata.name, "persistentVolumeClaim": {"claimName": one.metadata.name}}));
    (spec["volumes"], spec["containers"]) = (claims.collect(), json!([]));
    let metadata = json!({"namespace": "home", "name": "db", "uid": "1", "creationTimestamp": "2026-01-01T00:00:00Z"});
    cluster.pods = vec![Arc::new(
        from_value(json!({"metadata": metadata, "spec": spec})).unwrap(),
    )];
    cluster
        .volumes
        .iter()
        .map(|volume| {
            Placement {
                cluster,
                volume,
                failed: Vec::new(),
            }
            .next_move()
        })
        .collect()
}

#[test]
fn a_volume_moves_only_for_a_pod_that_cannot_run_where_it_is() {
    let mut cluster = cluster(&[["a", "b"]]);
    assert_eq!(moves(&mut cluster, json!({})), [None]);
    assert_eq!(
        moves(&mut cluster, json!({"nodeSelector": {"name": "none"}})),
        [None]
    );
    assert_eq!(
        moves(&mut cluster, json!({"nodeSelector": {"name": "b"}})),
        [Some(Move::SwitchOver)]
    );
    assert_eq!(
        moves(&mut cluster, json!({"nodeSelector": {"name": "c"}})),
        [Some(Move::Rebuild("c".into()))]
    );

    Arc::make_mut(cluster.nodes.get_mut("a").unwrap()).spec =
        from_value(json!({"unschedulable": true})).unwrap();
    assert_eq!(moves(&mut cluster, json!({"nodeName": "a"})), [None]);
    assert_eq!(moves(&mut cluster, json!({})), [Some(Move::SwitchOver)]);
}

#[test]
fn the_claims_of_a_pod_follow_the_one_that_failed_over_and_share_a_standby() {
    let mut split = cluster(&[["b", "a"], ["a", "b"]]);
    split.volumes[0].status.moved_at = from_value(json!("2026-02-01T00:00:00Z")).unwrap();
    assert_eq!(moves(&mut split, json!({})), [None, Some(Move::SwitchOver)]);
    assert_eq!(
        moves(
            &mut cluster(&[["a", "b"], ["a", "c"]]),
            json!({"nodeName": "a"})
        ),
        [None, Some(Move::Rebuild("b".into()))]
    );
}

#[test]
fn no_copy_is_given_up_for_a_node_that_could_not_hold_one() {
    let mut cluster = cluster(&[["a", "b"], ["a", "b"]]);
    let state = cluster.volumes[1].status.replication.as_mut().unwrap();
    state.apply(Decision::Rebuild("c".into()));
    state.apply(Decision::ConfirmSync);
    assert_eq!(
        moves(&mut cluster, json!({"nodeName": "a"})),
        [Some(Move::Rebuild("c".into())), None]
    );
}

#[test]
fn a_volume_returns_to_a_pod_that_no_controller_would_replace() {
    let mut cluster = cluster(&[["b", "a"]]);
    cluster.volumes[0].status.moved_at = from_value(json!("2026-02-01T00:00:00Z")).unwrap();
    assert_eq!(
        moves(&mut cluster, json!({"nodeName": "a"})),
        [Some(Move::SwitchOver)]
    );
}

#[test]
fn a_new_volume_avoids_nodes_that_the_quorum_depends_on() {
    let (mut cluster, volume) = (cluster(&[]), new_volume("new", Spec::default()));
    let pair = |cluster: &Cluster| {
        Placement {
            cluster,
            volume: &volume,
            failed: Vec::new(),
        }
        .pair()
        .map(|pair| pair.concat())
    };
    assert_eq!(pair(&cluster), Ok("ab".into()));
    cluster.voters.truncate(1);
    assert_eq!(pair(&cluster), Ok("bc".into()));
    cluster.nodes.remove("c");
    assert_eq!(pair(&cluster), Err(Obstacle::ThirdVote));
    cluster.nodes.remove("b");
    assert_eq!(pair(&cluster), Err(Obstacle::SecondNode));
}

#[test]
fn only_a_reclaimed_or_replaced_volume_goes_to_the_trash() {
    let after = |change: fn(&mut Cluster)| {
        let mut cluster = cluster(&[["a", "b"]]);
        change(&mut cluster);
        lifecycle::phase(&cluster, &cluster.volumes[0])
    };
    assert_eq!(after(|all| all.persistent_volumes.clear()), Phase::Bound);
    assert_eq!(after(|all| all.claims.clear()), Phase::Bound);
    assert_eq!(
        after(|all| all.volumes[0].metadata.deletion_timestamp =
            from_value(json!("2026-01-01T00:00:00Z")).unwrap()),
        Phase::Bound
    );
    assert_eq!(
        after(|all| all.volumes[0].status.phase = Phase::Trashed),
        Phase::Bound
    );
    assert_eq!(
        after(|all| all.persistent_volumes[0].status =
            from_value(json!({"phase": "Released"})).unwrap()),
        Phase::Trashed
    );
    assert_eq!(
        after(|all| all.persistent_volumes[0].metadata.annotations = None),
        Phase::Trashed
    );
}

#[test]
fn only_a_volume_that_is_known_to_be_deleted_expires() {
    let expires = |timeline, change: fn(&mut Cluster)| {
        let (mut cluster, now) = (cluster(&[["a", "b"]]), jiff::Timestamp::now());
        change(&mut cluster);
        let mut volume = cluster.volumes[0].clone();
        lifecycle::follow(&cluster, &mut volume, timeline, now);
        volume.status.replication.as_mut().unwrap().timeline = timeline;
        lifecycle::follow(&cluster, &mut volume, timeline, now);
        assert_eq!(volume.status.phase, Phase::Trashed);
        lifecycle::time_left(&volume, now).is_some()
    };
    let deleted = |all: &mut Cluster| {
        all.persistent_volumes[0].status = from_value(json!({"phase": "Released"})).unwrap()
    };
    let replaced = |all: &mut Cluster| all.persistent_volumes[0].metadata.annotations = None;
    let being_filled = |all: &mut Cluster| {
        all.persistent_volumes.clear();
        all.volumes[0].status.phase = Phase::Pending;
        all.volumes[0].spec.awaits_data = true;
    };

    let (same, restored) = (0, 1);
    assert!(expires(same, deleted));
    assert!(!expires(same, replaced));
    assert!(!expires(restored, deleted));
    assert!(!expires(restored, being_filled));
}

#[test]
fn a_standby_that_could_not_run_the_pod_is_named() {
    for (selector, expected) in [(json!({}), None), (json!({"name": "a"}), Some("b"))] {
        let mut cluster = cluster(&[["a", "b"]]);
        moves(
            &mut cluster,
            json!({"nodeName": "a", "nodeSelector": selector}),
        );
        Arc::make_mut(&mut cluster.pods[0]).status =
            from_value(json!({"phase": "Running"})).unwrap();
        let placement = Placement {
            cluster: &cluster,
            volume: &cluster.volumes[0],
            failed: Vec::new(),
        };
        assert_eq!(placement.unsuitable_standby().map(String::as_str), expected);
    }
}

/// Makes the first claim `ReadWriteMany`, with a Pod for each spec. One that has a node is running.
fn share(cluster: &mut Cluster, specs: &[Value]) {
    let claim = Arc::make_mut(&mut cluster.claims[0]);
    claim.spec.as_mut().unwrap().access_modes = Some(vec!["ReadWriteMany".into()]);
    cluster.pods.clear();
    for (number, spec) in specs.iter().enumerate() {
        let mut spec = spec.clone();
        spec["volumes"] = json!([{"name": "data", "persistentVolumeClaim": {"claimName": "0"}}]);
        spec["containers"] = json!([]);
        let status = if spec["nodeName"].is_string() {
            json!({"phase": "Running"})
        } else {
            json!({"conditions": [{"type": "PodScheduled", "status": "False", "reason": "Unschedulable"}]})
        };
        let name = format!("web-{number}");
        let metadata = json!({
            "namespace": "home", "name": name, "uid": name, "labels": {"pod": name}, "creationTimestamp": "2026-01-01T00:00:00Z",
        });
        let pod = json!({"metadata": metadata, "spec": spec, "status": status});
        cluster.pods.push(Arc::new(from_value(pod).unwrap()));
    }
}

fn placement(cluster: &Cluster) -> Placement<'_> {
    Placement {
        cluster,
        volume: &cluster.volumes[0],
        failed: Vec::new(),
    }
}

fn limit_pods(cluster: &mut Cluster, node: &str, max: &str) {
    let node = Arc::make_mut(cluster.nodes.get_mut(node).unwrap());
    node.status.as_mut().unwrap().allocatable = from_value(json!({"pods": max})).unwrap();
}

#[test]
fn a_shared_volume_stays_with_its_pods_and_goes_where_most_of_them_fit() {
    let on = |node| json!({"nodeName": node});
    let only = |node| json!({"nodeSelector": {"name": node}});
    for (specs, expected) in [
        (vec![on("c"), on("a")], None),
        (vec![only("b"), on("a")], None),
        (vec![only("c"), only("b"), only("a")], None),
        (vec![json!({}), only("b")], Some(Move::SwitchOver)),
        (vec![json!({}), only("c")], Some(Move::Rebuild("c".into()))),
    ] {
        let mut cluster = cluster(&[["a", "b"]]);
        share(&mut cluster, &specs);
        assert_eq!(placement(&cluster).next_move(), expected, "{specs:?}");
    }
}

#[test]
fn a_new_shared_volume_goes_where_all_of_its_pods_fit() {
    let mut cluster = cluster(&[["a", "b"]]);
    cluster.volumes[0].status.replication = None;
    share(&mut cluster, &[json!({}), json!({})]);
    Arc::make_mut(&mut cluster.claims[0]).metadata.annotations =
        from_value(json!({sampan_client::volume_claims::SELECTED_NODE: "c"})).unwrap();
    assert_eq!(placement(&cluster).pair(), Ok(["c", "a"]));
    limit_pods(&mut cluster, "c", "1");
    assert_eq!(placement(&cluster).pair(), Ok(["a", "b"]));
}

#[test]
fn a_standby_must_fit_all_pods_at_once() {
    let term = json!({"topologyKey": "name", "labelSelector": {"matchLabels": {"pod": "web-1"}}});
    let affinity =
        json!({"podAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [term]}});
    let mut cluster = cluster(&[["a", "b"]]);
    share(
        &mut cluster,
        &[
            json!({"nodeName": "a", "affinity": affinity}),
            json!({"nodeName": "a"}),
        ],
    );
    assert_eq!(placement(&cluster).unsuitable_standby(), None);
    limit_pods(&mut cluster, "b", "1");
    assert_eq!(placement(&cluster).unsuitable_standby().unwrap(), "b");
}

#[test]
fn a_pod_that_cannot_join_the_others_is_named() {
    let on = |node| json!({"nodeName": node});
    for (specs, is_blocked) in [
        ([on("a"), on("a")], false),
        ([json!({}), json!({})], false),
        ([on("a"), json!({})], true),
        ([on("a"), on("c")], true),
    ] {
        let mut cluster = cluster(&[["a", "b"]]);
        share(&mut cluster, &specs);
        let warnings = advice::warnings(&cluster, &cluster.volumes[0]);
        assert_eq!(warnings.len(), usize::from(is_blocked), "{specs:?}");
        for warning in warnings {
            assert!(
                warning
                    .message
                    .starts_with("Pod web-1 cannot run on node a")
            );
            assert!(warning.message.ends_with("volume move 0 -n home --to b"));
        }
    }
}

#[test]
fn a_volume_that_was_deleted_while_in_use_still_goes_to_the_trash() {
    // Also within the same second, and with a clock that has gone back.
    for now in [
        "2026-03-01T00:00:00Z",
        "2026-02-01T00:00:00Z",
        "2026-01-01T00:00:00Z",
    ] {
        let mut cluster = cluster(&[["a", "b"]]);
        let mut volume = cluster.volumes[0].clone();
        volume.metadata.deletion_timestamp = from_value(json!("2026-02-01T00:00:00Z")).unwrap();
        let mut phase_in = |cluster: &Cluster| {
            lifecycle::follow(cluster, &mut volume, 0, now.parse().unwrap());
            volume.status.phase
        };

        let mut persistent = cluster.persistent_volumes.remove(0);
        assert_eq!(phase_in(&cluster), Phase::Bound);
        cluster.claims.clear();
        persistent.status = from_value(json!({"phase": "Released"})).unwrap();
        cluster.persistent_volumes.push(persistent);
        assert_eq!(phase_in(&cluster), Phase::Trashed);
        cluster.persistent_volumes.clear();
        assert_eq!(phase_in(&cluster), Phase::Trashed, "{now}");
    }
}

#[test]
fn a_deletion_empties_the_trash_and_ends_a_retained_volume() {
    let mut cluster = cluster(&[["a", "b"]]);
    cluster.claims.clear();
    cluster.persistent_volumes.clear();
    let mut volume = cluster.volumes[0].clone();
    volume.metadata.deletion_timestamp = from_value(json!("2026-02-01T00:00:00Z")).unwrap();
    assert_eq!(lifecycle::phase(&cluster, &volume), Phase::Deleting);

    volume.status.phase = Phase::Trashed;
    volume.status.trashed_at = volume.metadata.deletion_timestamp.clone();
    assert_eq!(lifecycle::phase(&cluster, &volume), Phase::Deleting);
}

#[test]
fn a_cordoned_node_with_the_last_current_copy_is_a_problem() {
    let running = json!({"nodeName": "a"});
    for (cordoned, in_sync, pod, expected) in [
        ("a", false, &running, (Health::Degraded, true)),
        ("a", false, &json!({}), (Health::Unavailable, true)),
        ("a", true, &running, (Health::Degraded, false)),
        ("b", false, &running, (Health::Degraded, false)),
    ] {
        let mut cluster = cluster(&[["a", "b"]]);
        moves(&mut cluster, pod.clone());
        Arc::make_mut(cluster.nodes.get_mut(cordoned).unwrap()).spec =
            from_value(json!({"unschedulable": true})).unwrap();
        let mut volume = cluster.volumes[0].clone();
        volume.status.health = Health::Degraded;
        volume.status.replication.as_mut().unwrap().in_sync = in_sync;

        advice::flag_drained_copy(&cluster, &mut volume);
        let has_remedy = volume.status.remedy.as_deref() == Some("kubectl uncordon a");
        assert_eq!(
            (volume.status.health, has_remedy),
            expected,
            "{cordoned} {in_sync} {pod}"
        );
    }
}

#[test]
fn a_drain_is_remembered_after_the_deletion_of_the_node() {
    for (is_cordoned, pod, expected) in [
        (true, json!({}), true),
        (true, json!({"nodeName": "a"}), false),
        (false, json!({}), false),
    ] {
        let mut cluster = cluster(&[["a", "b"]]);
        moves(&mut cluster, pod);
        Arc::make_mut(cluster.nodes.get_mut("a").unwrap()).spec =
            from_value(json!({"unschedulable": is_cordoned})).unwrap();
        let mut volume = cluster.volumes[0].clone();
        volume.status.cordoned = !is_cordoned;
        volume.status.cordoned = cluster.was_primary_cordoned(&volume);

        cluster.nodes.remove("a");
        assert_eq!(cluster.is_drained(&volume), expected);
    }
}

#[test]
fn a_snapshot_is_advised_in_place_of_a_standby_that_is_older() {
    for (degraded_revision, expected) in [
        (Some(10), "is newer sampan volume restore 0 -n home"),
        (Some(30), " promote"),
        (None, "may be newer promote"),
    ] {
        let mut cluster = cluster(&[["a", "b"]]);
        let status = json!({"position": {"generation": 0, "sequence": 20}}).to_string();
        let annotations = &mut cluster.persistent_volumes[0].metadata.annotations;
        let annotations = annotations.get_or_insert_default();
        annotations.insert(keys::BACKUP_STATUS.to_owned(), status);

        let mut volume = cluster.volumes[0].clone();
        volume.status.replication.as_mut().unwrap().in_sync = false;
        volume.status.degraded_revision = degraded_revision;
        volume.status.remedy = Some("promote".to_owned());
        advice::prefer_newer_snapshot(&cluster, &mut volume, "b");

        let message = &volume.status.message;
        let verdict = message.trim_start_matches("; the last snapshot ");
        let verdict = verdict.trim_end_matches(" than the copy on node b");
        assert_eq!(
            format!("{verdict} {}", volume.status.remedy.unwrap()),
            expected
        );
    }
}
