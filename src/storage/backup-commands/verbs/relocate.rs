//! `sampan volume move`.

pub(crate) mod runner;
pub(crate) mod steps;

use std::collections::BTreeSet;

use anyhow::Context as _;
use k8s_openapi::api::core::v1::{Node, PersistentVolume, Pod};
use sampan_client::{Client, ObjectKey, optional, pod};
use sampan_message::{Title, command};
use sampan_types::keys;
use sampan_volumes::REPLACED;
use sampan_volumes::local_storage::PROVISIONED_BY;
use sampan_volumes::local_storage::controller::node_affinity;
use sampan_volumes_backup_core::plan::relocate::{self, MovePlan};
use sampan_volumes_backup_core::plan::source::{Copies, Source};
use sampan_volumes_backup_core::task::{self, Action, Destination};
use sampan_volumes_backup_core::{Volume, group_of, uses_any};
use sampan_volumes_backup_repository::restic::Restic;

use crate::parts::choice::question_of_choice;
use crate::parts::consent;
use crate::parts::hold::pods::Jobs;
use crate::parts::hold::{Hold, authored};
use crate::parts::operation::{Operation, Plan, execute};
use crate::parts::stop::check_can_hold;
use crate::parts::users::describe_other_users;
use crate::{Admin, AppContents, Cluster, Dialog, RestoredVolume, Selection, Tasks, destination};
use runner::Mover;
use steps::MoveStep;

/// A move, as it was observed before the question.
#[derive(Default)]
struct Relocation {
    /// Those that are not on the target yet.
    volumes: Vec<Volume>,
    /// `None` unless they go through the repository.
    sources: Option<MovePlan>,
    copies: Copies,
    dead: Vec<String>,
    /// The lines about other apps, if one of those loses access to the data.
    stranded: Option<String>,
}

/// Moves a claim's volume together with the others of its Pods. `selection` applies if their node is dead.
pub async fn relocate(
    admin: &Admin,
    claim: &ObjectKey,
    to: &str,
    selection: &Selection,
    app: Option<&AppContents>,
) -> anyhow::Result<Vec<RestoredVolume>> {
    let Admin {
        cluster,
        holds,
        dialog,
        ..
    } = admin;
    let target = cluster
        .client
        .get_opt::<Node>(None, to)
        .await?
        .with_context(|| format!("there is no node {to}"))?;
    let mut hold = holds.open_to_move(std::slice::from_ref(claim)).await?;
    let observed = observe(admin, claim, &target, selection, &hold, app).await;
    if observed.is_err() {
        holds.offer_to_end(&mut hold).await;
    }
    let found = observed?;

    let steps = steps::volume_move(&found.volumes, found.sources.as_ref());
    let operation = Operation::MoveVolume { to: to.to_owned() };
    let confirmed = Plan::new(operation, steps, hold.checkpoint())
        .confirm(|steps| {
            consent::ask(
                holds,
                dialog,
                &mut hold,
                questions(dialog, steps, &found, to, selection, app),
            )
        })
        .await?;

    let command = format!(
        "sampan volume move {} -n {} --to {to}{}",
        claim.name,
        claim.namespace,
        selection.options()
    );
    let mut mover = Mover::new(admin, &target, &command, &found.dead, Jobs::of(app));
    hold.add_claims(&found.volumes);
    execute(confirmed, holds, &mut hold, &mut mover).await?;
    Ok(mover.placed)
}

async fn observe(
    admin: &Admin,
    claim: &ObjectKey,
    target: &Node,
    selection: &Selection,
    hold: &Hold,
    app: Option<&AppContents>,
) -> anyhow::Result<Relocation> {
    let Admin {
        cluster,
        tasks,
        dialog,
        ..
    } = admin;
    let to = sampan_client::nodes::name(target);
    let pods = cluster.pods(&claim.namespace).await?;
    let mut volumes = group(cluster, claim, hold, &pods).await?;
    volumes.retain(|volume| volume.node != to);
    if volumes.is_empty() {
        dialog.note(&format!(
            "claim {} is on node {to} already",
            Title::of(&claim.namespace, &claim.name)
        ));
        return Ok(Relocation::default());
    }
    check_can_hold(cluster, &volumes).await?;
    pods.iter()
        .filter(|pod| uses_any(pod, &volumes))
        .try_for_each(|pod| check_fits(pod, target))?;
    anyhow::ensure!(tasks.is_alive(to).await?, "node {to} is not ready");
    if volumes.iter().all(|volume| volume.replicated().is_some()) {
        anyhow::ensure!(
            selection.at.is_none(),
            "a replicated volume moves with its present data; remove --at"
        );
        return Ok(Relocation {
            volumes,
            ..Relocation::default()
        });
    }
    // These follow their Pods.
    volumes.retain(|volume| volume.replicated().is_none());

    let mut dead = Vec::new();
    for node in BTreeSet::from_iter(volumes.iter().map(|volume| &volume.node)) {
        if !tasks.is_alive(node).await? {
            dead.push(node.clone());
        }
    }
    // This also finds a repository that is down before any Pod is stopped.
    let list = if dead.is_empty() {
        Restic::list
    } else {
        Restic::list_verified
    };
    let copies = Copies {
        unclaimed: cluster.unclaimed().await?,
        ..Copies::default()
    };
    let copies = cluster.with_snapshots(copies, list).await?;
    let sources = relocate::plan(&volumes, &dead, &copies, selection)?;
    for (volume, source) in &sources.lost {
        for line in copies.alternatives(&volume.claim, Some(source)) {
            dialog.note(&format!(
                "note: {line} to `{}`",
                command!("sampan volume restore")
            ));
        }
    }
    let (others, is_shared) = describe_other_users(cluster, tasks, dialog, &volumes, app).await?;
    if !is_shared && !others.is_empty() {
        dialog.note(others.trim_start());
    }
    Ok(Relocation {
        volumes,
        sources: Some(sources),
        copies,
        dead,
        stranded: is_shared.then_some(others),
    })
}

/// None unless data is given up, or another app loses it.
fn questions(
    dialog: &Dialog,
    steps: &[MoveStep<'_>],
    found: &Relocation,
    to: &str,
    selection: &Selection,
    app: Option<&AppContents>,
) -> Vec<String> {
    let lost = Vec::from_iter(steps.iter().filter_map(steps::loss));
    let mut all = Vec::new();
    if selection.is_newest() {
        all = choice_questions(dialog, &found.copies, &lost, app);
    }
    all.extend(loss_question(dialog, &lost, to, app));
    all.extend(found.stranded.iter().map(|others| {
        format!("These apps stay where they are, and lose access to the data:{others}\nMove it?")
    }));
    all
}

/// The claim's volume, the others of its Pods, and those of an interrupted command.
async fn group(
    cluster: &Cluster,
    claim: &ObjectKey,
    hold: &Hold,
    pods: &[Pod],
) -> anyhow::Result<Vec<Volume>> {
    let all = Vec::from_iter(
        cluster
            .volumes()
            .await?
            .into_iter()
            .map(|(volume, _)| volume),
    );
    let mut volumes = group_of(&cluster.volume_of(claim).await?, &all, pods);
    let is_resumed = |volume: &&Volume| {
        hold.claims().any(|claim| claim == volume.claim)
            && volumes.iter().all(|other| other.name != volume.name)
    };
    volumes.extend(Vec::from_iter(all.iter().filter(is_resumed).cloned()));
    Ok(volumes)
}

/// One for each source that is not proven to be its volume's newest copy.
pub(crate) fn choice_questions(
    dialog: &Dialog,
    copies: &Copies,
    lost: &[(&Volume, &Source)],
    app: Option<&AppContents>,
) -> Vec<String> {
    let question = |(volume, source): &(&Volume, &Source)| {
        question_of_choice(
            dialog,
            &copies.of_volume(&volume.name),
            &volume.claim,
            source,
            app,
        )
    };
    lost.iter().filter_map(question).collect()
}

/// Asked before the volumes of a dead node are given up for their snapshots.
pub(crate) fn loss_question(
    dialog: &Dialog,
    lost: &[(&Volume, &Source)],
    to: &str,
    app: Option<&AppContents>,
) -> Option<String> {
    let (first, _) = lost.first()?;
    let lines = lost
        .iter()
        .map(|(_, source)| format!("\n  {}", dialog.describe(source, app)));
    Some(format!(
        "Node {} cannot provide the data. What was written there after this is left behind:{}\nStart on node {to} with that?",
        first.node,
        String::from_iter(lines)
    ))
}

/// Has the node that a volume has left move its directory aside, and returns where to.
pub(crate) async fn retire(
    client: &Client,
    tasks: &Tasks,
    dialog: &Dialog,
    hold: &Hold,
    node: &str,
    volume: &Volume,
) -> anyhow::Result<String> {
    // It waits on the Node until the machine returns.
    let retire = Action::Retire {
        volume: volume.name.clone(),
        path: volume.path.clone(),
    };
    optional(task::submit(client, node, retire, true).await)?;
    // Other users must not start on the directory before it has gone.
    let has_users = hold.has_paths_on(node);
    if has_users && let Err(error) = tasks.sync_with(node, volume).await {
        dialog.note(&format!(
            "warning: other apps may start on the old copy: {error:#}"
        ));
    }
    Ok(format!(
        "{node}:{}",
        volume.path.with_file_name(REPLACED).display()
    ))
}

/// Catches the usual reasons for which the Pod would not start there.
fn check_fits(pod: &Pod, node: &Node) -> anyhow::Result<()> {
    let name = node.metadata.name.as_deref().unwrap_or_default();
    let is_cordoned = node
        .spec
        .as_ref()
        .is_some_and(|spec| spec.unschedulable == Some(true));
    anyhow::ensure!(!is_cordoned, "nothing was moved: node {name} is cordoned");
    for (key, value) in pod::spec(pod).node_selector.iter().flatten() {
        let has_label = node
            .metadata
            .labels
            .as_ref()
            .is_some_and(|labels| labels.get(key) == Some(value));
        anyhow::ensure!(
            has_label,
            "nothing was moved: Pod {} has the nodeSelector {key}={value}, which node {name} does not match; change it in the workload first, or for a Compose project use `{}`",
            pod::name(pod),
            command!("sampan app move")
        );
    }
    Ok(())
}

/// A static volume keeps its path on the other node.
pub(crate) fn moving_destination(volume: &Volume) -> Destination {
    Destination {
        keeps_path: volume.is_static,
        ..destination(volume)
    }
}

/// The same directory on another node. It keeps the identity that its snapshots have.
fn moved_static(old: &Volume, node: &Node) -> anyhow::Result<PersistentVolume> {
    let name = sampan_client::nodes::name(node);
    let mut metadata = authored(&old.object.metadata);
    let annotations = metadata.annotations.get_or_insert_default();
    for (key, value) in [
        (keys::VOLUME_NODE, name),
        (keys::MOVED_TO, name),
        (keys::ORIGINAL_UID, old.original_uid()),
    ] {
        annotations.insert(key.to_owned(), value.to_owned());
    }
    annotations.remove(keys::RECOVER);

    let mut spec = old.object.spec.clone().unwrap_or_default();
    spec.node_affinity = serde_json::from_value(node_affinity(node))?;
    Ok(PersistentVolume {
        metadata,
        spec: Some(spec),
        status: None,
    })
}

pub(crate) fn moved(
    old: &PersistentVolume,
    node: &Node,
    path: &str,
) -> anyhow::Result<PersistentVolume> {
    let (mut metadata, mut spec) = (
        authored(&old.metadata),
        old.spec.clone().unwrap_or_default(),
    );
    let annotations = metadata.annotations.get_or_insert_default();
    annotations.extend([keys::VOLUME_NODE, keys::MOVED_TO].map(|key| {
        (
            key.to_owned(),
            node.metadata.name.clone().unwrap_or_default(),
        )
    }));
    annotations.insert(
        PROVISIONED_BY.to_owned(),
        keys::LOCAL_PATH_PROVISIONER.to_owned(),
    );
    annotations.remove(keys::RECOVER);
    path.clone_into(&mut spec.local.get_or_insert_default().path);
    spec.node_affinity = serde_json::from_value(node_affinity(node))?;
    Ok(PersistentVolume {
        metadata,
        spec: Some(spec),
        status: None,
    })
}
