//! Owners and dependents under random creation, orphaning and deletion: no object with an owner is collected, and every
//! object that lost its last owner is.

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use k8s_openapi::api::apps::v1::ReplicaSet;
use k8s_openapi::api::core::v1::{ConfigMap, Secret};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};
use sampan_api::Verb;
use sampan_client::{DeleteOptions, Patch, Propagation, Request, Resource};
use serde_json::json;

use super::{Cluster, Counts, ROUNDS, STEPS, World, seeds};
use crate::fixtures::object;
use crate::{garbage, owner};

/// An object of any of the kinds here.
#[derive(Clone)]
struct Thing {
    metadata: ObjectMeta,
    reference: OwnerReference,
    kind: usize,
}

fn things_of<K: Resource>(server: &Cluster, kind: usize) -> impl Iterator<Item = Thing> {
    server.all::<K>().into_iter().map(move |object| {
        let reference = OwnerReference {
            controller: None,
            ..owner::controller_reference(&object)
        };
        let metadata = object.metadata().clone();
        Thing {
            metadata,
            reference,
            kind,
        }
    })
}

fn things(server: &Cluster) -> Vec<Thing> {
    let first = things_of::<ConfigMap>(server, 0);
    let others = things_of::<Secret>(server, 1).chain(things_of::<ReplicaSet>(server, 2));
    first.chain(others).collect()
}

fn has(thing: &Thing, finalizer: &str) -> bool {
    let mut finalizers = thing.metadata.finalizers.iter().flatten();
    finalizers.any(|one| one == finalizer)
}

/// Whether its dependents stay with it.
fn holds(thing: &Thing) -> bool {
    !(owner::is_deleting(&thing.metadata) && has(thing, "foregroundDeletion"))
}

fn owners(thing: &Thing) -> impl Iterator<Item = &OwnerReference> {
    thing.metadata.owner_references.iter().flatten()
}

/// The collector deletes neither an object without owner references nor one with a live owner.
fn judge(request: &Request, server: &Cluster) -> Option<String> {
    if request.verb != Verb::Delete {
        return None;
    }
    let all = things(server);
    let target = &request.target;
    let plurals = ["configmaps", "secrets", "replicasets"];
    let victim = all.iter().find(|thing| {
        plurals[thing.kind] == target.resource.resource && thing.metadata.name == target.name
    })?;
    let mut left = all.iter().filter(|thing| holds(thing));
    let left = left.find(|thing| owners(victim).any(|owner| owner.uid == thing.reference.uid));
    let name = owner::name(&victim.metadata);
    if let Some(left) = left {
        return Some(format!("{name} goes, {} owns it", left.reference.name));
    }
    (owners(victim).next().is_none()).then(|| format!("{name} goes, which is free"))
}

async fn make(world: &mut World, number: usize) {
    let all = things(&world.server);
    let mut owners: Vec<OwnerReference> = Vec::new();
    for _ in 0..world.pick(&[0, 1, 1, 1, 2]) {
        if !all.is_empty() {
            let owner = &all[world.pick(&(0..all.len()).collect::<Vec<_>>())];
            let mut reference = owner.reference.clone();
            reference.block_owner_deletion = Some(world.one_in(2));
            if owners.iter().all(|known| known.uid != reference.uid) {
                owners.push(reference);
            }
        }
    }
    let body = json!({"metadata": {"namespace": "ns", "name": format!("t{number}"), "ownerReferences": owners}});
    match world.pick(&[0, 1, 2]) {
        0 => drop(
            world
                .client
                .create::<ConfigMap>(&object(body))
                .await
                .unwrap(),
        ),
        1 => drop(world.client.create::<Secret>(&object(body)).await.unwrap()),
        _ => drop(
            world
                .client
                .create::<ReplicaSet>(&object(body))
                .await
                .unwrap(),
        ),
    }
}

async fn delete<K: Resource>(world: &World, name: &str, how: Propagation) {
    let options = DeleteOptions::default().propagation(how);
    let gone = world.client.delete::<K>(Some("ns"), name, &options);
    gone.await.unwrap();
}

async fn free<K: Resource>(world: &World, name: &str) {
    let change = Patch::Merge(json!({"metadata": {"ownerReferences": null}}));
    let edited = world.client.patch::<K>(Some("ns"), name, &change);
    edited.await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn what_has_lost_its_last_owner_goes_and_nothing_else() {
    let mut total = Counts::default();
    for seed in seeds() {
        let mut world = World::new(seed, Arc::new(judge));
        world.run_from(|context| garbage::run(context).boxed());
        let mut made = 0;
        for _ in 0..ROUNDS {
            for _ in 0..STEPS {
                let all = things(&world.server);
                if world.one_in(30) {
                    world.restart();
                } else if all.len() < 4 || world.one_in(2) {
                    made += 1;
                    make(&mut world, made).await;
                } else {
                    world.counts.edits += 1;
                    let one = all[world.pick(&(0..all.len()).collect::<Vec<_>>())].clone();
                    let name = owner::name(&one.metadata);
                    let how = [
                        Propagation::Background,
                        Propagation::Foreground,
                        Propagation::Orphan,
                    ];
                    let how = how.into_iter().nth(world.pick(&[0, 1, 2])).unwrap();
                    match (owner::is_deleting(&one.metadata), world.one_in(4), one.kind) {
                        (true, ..) => {}
                        (_, true, 0) => free::<ConfigMap>(&world, name).await,
                        (_, true, 1) => free::<Secret>(&world, name).await,
                        (_, true, _) => free::<ReplicaSet>(&world, name).await,
                        (_, _, 0) => delete::<ConfigMap>(&world, name, how).await,
                        (_, _, 1) => delete::<Secret>(&world, name, how).await,
                        _ => delete::<ReplicaSet>(&world, name, how).await,
                    }
                }
                world.pass(Duration::from_millis(30)).await;
            }
            world.pass(Duration::from_secs(3600)).await;
            let all = things(&world.server);
            for thing in &all {
                let name = owner::name(&thing.metadata);
                assert!(
                    !owner::is_deleting(&thing.metadata),
                    "seed {seed}: {name} does not go"
                );
                let is_there =
                    |owner: &OwnerReference| all.iter().any(|one| one.reference.uid == owner.uid);
                let is_free = owners(thing).next().is_none();
                assert!(
                    is_free || owners(thing).any(is_there),
                    "seed {seed}: {name} stays"
                );
            }
        }
        world.end(&mut total);
    }
    total.print_summary("garbage");
}
