//! Carries out the [steps](MoveStep) that take volumes to another node.

use std::collections::BTreeMap;

use anyhow::Context as _;
use k8s_openapi::api::core::v1::{Node, PersistentVolume};
use sampan_client::nodes;
use sampan_message::Title;
use sampan_types::backup::Consistency;
use sampan_volumes_backup_core::Volume;
use sampan_volumes_backup_core::plan::source::Source;

use super::steps::MoveStep;
use super::{moved, moved_static, moving_destination, retire};
use crate::parts::hold::Hold;
use crate::parts::hold::pods::Jobs;
use crate::parts::install::install;
use crate::parts::operation::Runner;
use crate::parts::replicated::{await_switch_over, replicate_to};
use crate::parts::stop::stop_pods;
use crate::verbs::backup::capture;
use crate::{Admin, RestoredVolume};

pub(crate) struct Mover<'a> {
    admin: &'a Admin,
    target: &'a Node,
    /// The command that continues after an interruption.
    command: &'a str,
    dead: &'a [String],
    jobs: Jobs,
    /// The last snapshot of each volume, by its name.
    snapshots: BTreeMap<String, Source>,
    replacements: Vec<PersistentVolume>,
    pub(crate) placed: Vec<RestoredVolume>,
}

impl<'a> Mover<'a> {
    pub(crate) fn new(
        admin: &'a Admin,
        target: &'a Node,
        command: &'a str,
        dead: &'a [String],
        jobs: Jobs,
    ) -> Self {
        Self {
            admin,
            target,
            command,
            dead,
            jobs,
            snapshots: BTreeMap::new(),
            replacements: Vec::new(),
            placed: Vec::new(),
        }
    }

    async fn snapshot(&mut self, volumes: &[&Volume]) -> anyhow::Result<()> {
        let Admin { cluster, tasks, .. } = self.admin;
        let volumes = Vec::from_iter(volumes.iter().copied().cloned());
        let captured = capture(&cluster.client, tasks, &volumes, &[]).await?;
        for volume in volumes {
            let mut snapshots = captured.iter().map(|captured| &captured.snapshot);
            let snapshot = snapshots.find(|snapshot| {
                snapshot.volume == volume.name && snapshot.consistency == Consistency::Stopped
            });
            let snapshot = snapshot.with_context(|| {
                format!(
                    "something still writes to claim {}",
                    Title::of_key(&volume.claim_name())
                )
            })?;
            self.snapshots
                .insert(volume.name, Source::whole(snapshot.clone()));
        }
        Ok(())
    }

    fn source<'s>(
        &'s self,
        volume: &Volume,
        planned: Option<&'s Source>,
    ) -> anyhow::Result<&'s Source> {
        let source = planned.or(self.snapshots.get(&volume.name));
        source.with_context(|| format!("volume {} has got no last snapshot", volume.name))
    }

    async fn install(&mut self, volume: &Volume, planned: Option<&Source>) -> anyhow::Result<()> {
        let Admin {
            cluster,
            tasks,
            dialog,
            ..
        } = self.admin;
        let (to, destination) = (nodes::name(self.target), moving_destination(volume));
        let source = self.source(volume, planned)?;
        let installed = install(
            &cluster.client,
            tasks,
            dialog,
            to,
            &destination,
            source,
            None,
        )
        .await?;
        // Anew, for its hold and its latest status.
        let present = cluster.volume_of(&volume.claim).await?;
        self.replacements.push(if volume.is_static {
            moved_static(&present, self.target)?
        } else {
            moved(&present.object, self.target, &installed.path)?
        });
        self.placed.push(installed);
        Ok(())
    }

    async fn retire(&mut self, volume: &Volume, hold: &Hold) -> anyhow::Result<()> {
        let Admin {
            cluster,
            tasks,
            dialog,
            ..
        } = self.admin;
        let original = if volume.is_static {
            format!("{}:{}", volume.node, volume.path.display())
        } else {
            retire(&cluster.client, tasks, dialog, hold, &volume.node, volume).await?
        };
        let claim = volume.claim_name();
        if let Some(placed) = self.placed.iter_mut().find(|placed| placed.claim == claim) {
            placed.replaced = Some(original);
        }
        Ok(())
    }
}

impl<'a> Runner<Hold> for Mover<'a> {
    type Step = MoveStep<'a>;

    async fn run(&mut self, step: &MoveStep<'a>, hold: &mut Hold) -> anyhow::Result<()> {
        let Admin {
            cluster,
            tasks,
            holds,
            dialog,
        } = self.admin;
        let to = nodes::name(self.target);
        match *step {
            MoveStep::Replicate(volumes) => {
                replicate_to(&cluster.client, dialog, volumes, to).await?
            }
            MoveStep::Stop(volumes) => {
                tasks.cancel_stale_tasks(to, volumes).await?;
                stop_pods(
                    self.admin,
                    hold,
                    volumes,
                    self.command,
                    self.dead,
                    self.jobs,
                )
                .await?;
            }
            MoveStep::SwitchOver(volume) => {
                let placed = await_switch_over(&cluster.client, dialog, volume, to).await?;
                self.placed.push(placed);
            }
            MoveStep::Snapshot(ref volumes) => self.snapshot(volumes).await?,
            MoveStep::Fetch(volume, planned) => {
                let source = self.source(volume, planned)?;
                tasks.fetch(to, &moving_destination(volume), source).await?;
            }
            MoveStep::Install(volume, planned) => self.install(volume, planned).await?,
            MoveStep::Share(volume) => {
                let present = cluster.volume_of(&volume.claim).await?;
                self.replacements.push(moved_static(&present, self.target)?);
            }
            MoveStep::Switch => {
                holds
                    .commit(hold, std::mem::take(&mut self.replacements))
                    .await?
            }
            MoveStep::Retire(volume) => self.retire(volume, hold).await?,
            MoveStep::Start => holds.start_pods(hold).await?,
        }
        Ok(())
    }
}
