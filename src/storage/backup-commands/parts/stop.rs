//! Finds all Pods that reach a volume, and has the hold stop them.

use std::collections::BTreeSet;

use anyhow::Context as _;
use k8s_openapi::api::core::v1::Pod;
use sampan_client::pod::{self, node_of};
use sampan_message::Title;
use sampan_types::app::App;
use sampan_volumes::claims_in_use;
use sampan_volumes_backup_core::overlap::Overlap;
use sampan_volumes_backup_core::plan::protection::check_survives;
use sampan_volumes_backup_core::plan::users::Mount;
use sampan_volumes_backup_core::{Volume, uses_any};

use crate::parts::hold::Hold;
use crate::parts::hold::others::owner;
use crate::parts::hold::pods::Jobs;
use crate::parts::users::users_of;
use crate::{Admin, Cluster};

/// Fails if stopping the Pods of these volumes would let a claim go: one of theirs, or any other of those Pods.
pub(crate) async fn check_can_hold(cluster: &Cluster, volumes: &[Volume]) -> anyhow::Result<()> {
    let Some(first) = volumes.first() else {
        return Ok(());
    };
    let mut pods = cluster.pods(&first.claim.namespace).await?;
    pods.retain(|pod| uses_any(pod, volumes));

    let held = Vec::from_iter(volumes.iter().map(|volume| volume.claim.clone()));
    let mut keys = held.clone();
    keys.extend(
        pods.iter()
            .flat_map(claims_in_use)
            .filter(|key| !held.contains(key)),
    );
    for key in keys {
        match cluster.claim(&key).await? {
            Some(claim) => check_survives(&claim, held.contains(&key))?,
            None => anyhow::ensure!(
                !held.contains(&key),
                "claim {} was deleted meanwhile; run the command again",
                Title::of(&key.namespace, &key.name)
            ),
        }
    }
    Ok(())
}

/// Returns when the Pods have ended; at once for those of `dead` nodes.
pub(crate) async fn stop_pods(
    admin: &Admin,
    hold: &mut Hold,
    volumes: &[Volume],
    command: &str,
    dead: &[String],
    jobs: Jobs,
) -> anyhow::Result<()> {
    let Admin { cluster, holds, .. } = admin;
    // Hours may have passed at the prompt and in the download.
    check_can_hold(cluster, volumes).await?;
    hold.add_claims(volumes);
    holds.save(hold).await?;
    let reason = format!("`{command}` is under way; if it was interrupted, run it again");
    let reachable = volumes
        .iter()
        .filter_map(|volume| Volume::of(&volume.object));
    let reachable = Vec::from_iter(reachable.filter(|volume| !dead.contains(&volume.node)));
    stop_other_users(admin, hold, &reachable, &reason).await?;
    holds
        .stop_own_pods(hold, volumes, &reason, dead, jobs)
        .await?;
    Ok(())
}

/// Returns when those Pods have ended. The ones that replace them wait.
async fn stop_other_users(
    admin: &Admin,
    hold: &mut Hold,
    volumes: &[Volume],
    reason: &str,
) -> anyhow::Result<()> {
    let Admin {
        cluster,
        tasks,
        holds,
        dialog,
    } = admin;
    let mut pods = BTreeSet::new();
    // A Pod may have started before its path was held, so this repeats until it finds no further path.
    let mut enforced = BTreeSet::new();
    loop {
        let count = enforced.len();
        let found = users_of(cluster, tasks, dialog, volumes).await?;
        for user in found.iter().flat_map(|(_, users)| users) {
            if let Overlap::HostMount(mount_point) = &user.overlap {
                anyhow::bail!(
                    "{} uses the volume through the host's mount at {}, which would stay on the old copy; stop that app and unmount it first",
                    user.mount.app,
                    mount_point.display()
                );
            }
        }

        // A Pod that has a held claim stops and waits with that.
        let is_held = |mount: &Mount| {
            volumes
                .iter()
                .any(|held| mount.claim.as_ref() == Some(&held.claim))
        };
        let mounts = found
            .iter()
            .flat_map(|(_, users)| users)
            .map(|user| &user.mount);
        let own = BTreeSet::from_iter(
            mounts
                .filter(|mount| is_held(mount))
                .filter_map(|mount| mount.pod.clone()),
        );

        for (volume, mut users) in found {
            users.retain(|user| {
                user.must_stop()
                    && !is_held(&user.mount)
                    && user.mount.pod.as_ref().is_none_or(|pod| !own.contains(pod))
            });
            for mount in users.into_iter().map(|user| user.mount) {
                if enforced.insert((
                    volume.node.clone(),
                    mount.source.clone(),
                    mount.pod.is_some(),
                )) {
                    holds
                        .hold_path(hold, &volume, mount.source, reason)
                        .await
                        .with_context(|| cannot_keep(&mount.app))?;
                    tasks
                        .sync_with(&volume.node, &volume)
                        .await
                        .with_context(|| cannot_keep(&mount.app))?;
                }
                pods.extend(mount.pod);
            }
        }
        if enforced.len() == count {
            break;
        }
    }

    let mut running = Vec::new();
    for key in pods {
        let found = cluster
            .client
            .get_opt::<Pod>(key.namespace(), &key.name)
            .await?;
        if let Some(pod) = found.filter(|pod| !node_of(pod).is_empty()) {
            check_can_stop(cluster, &pod).await?;
            running.push(pod);
        }
    }
    holds.stop_other_pods(hold, &running).await?;
    Ok(())
}

async fn check_can_stop(cluster: &Cluster, pod: &Pod) -> anyhow::Result<()> {
    anyhow::ensure!(
        owner(pod, "Node").is_none(),
        "the static Pod {} uses the volume; first move its manifest away",
        pod::name(pod)
    );
    for key in claims_in_use(pod) {
        if let Some(claim) = cluster.claim(&key).await? {
            check_survives(&claim, false)?;
        }
    }
    Ok(())
}

fn cannot_keep(app: &App) -> String {
    format!("cannot keep {app} off the volume, so stop it first")
}
