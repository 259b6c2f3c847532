//! Carries out the steps that bring a namespace back.

use sampan_api::meta;
use sampan_client::{Patch, optional};
use sampan_volumes_backup_core::file_snapshot::FileChoice;
use sampan_volumes_backup_core::plan::namespace::{Phase, SavedObject};
use serde_json::json;

use super::objects::{Uids, bind_again, create_object, read_object, restore_ownership};
use super::steps::{Facts, ReturnStep};
use super::{directories, generations};
use crate::parts::create::Creator;
use crate::parts::hold::Hold;
use crate::parts::operation::Runner;
use crate::parts::project_files::restore_and_note_files;
use crate::verbs::backup::snapshot_restored;
use crate::{Admin, RestoredVolume};

/// An object that cannot be created does not stop the others of its phase.
pub(super) struct Returner<'a> {
    admin: &'a Admin,
    namespace: &'a str,
    creator: Creator<'a>,
    uids: Uids,
    /// The names of the PersistentVolumes whose directories are checked.
    marked: Vec<String>,
    placed: Vec<RestoredVolume>,
    /// The first phase in which something has failed.
    failed: Option<Phase>,
    errors: Vec<String>,
    /// Why directories are not back. That keeps no workload from being created, because its Pods wait by themselves.
    unrestored: Vec<String>,
    /// Why the last attempt has not written a project's own files.
    unwritten: Vec<String>,
}

impl<'a> Returner<'a> {
    pub(super) fn new(
        admin: &'a Admin,
        namespace: &'a str,
        facts: &'a Facts<'a>,
        uids: Uids,
    ) -> Self {
        Self {
            admin,
            namespace,
            creator: Creator::new(admin, &facts.copies, None),
            uids,
            marked: Vec::new(),
            placed: Vec::new(),
            failed: (!facts.errors.is_empty()).then_some(Phase::Claim),
            errors: facts.errors.clone(),
            unrestored: Vec::new(),
            unwritten: Vec::new(),
        }
    }

    /// All that has not come back.
    pub(super) fn into_errors(mut self) -> Vec<String> {
        if self.failed.is_some_and(|phase| phase <= Phase::Claim) {
            self.errors.push(
                "the workloads were not created; run the command again to continue".to_owned(),
            );
        }
        [self.errors, self.unrestored, self.unwritten].concat()
    }

    fn fail(&mut self, phase: Phase, error: String) {
        self.failed = Some(self.failed.map_or(phase, |earlier| earlier.min(phase)));
        self.errors.push(error);
    }

    fn check_created(
        &mut self,
        object: &SavedObject,
        created: Result<(), impl Into<anyhow::Error>>,
    ) {
        if let Err(error) = created {
            self.fail(
                object.phase,
                format!("cannot create {}: {:#}", object.title(), error.into()),
            );
        }
    }
}

impl<'a> Runner<Hold> for Returner<'a> {
    type Step = ReturnStep<'a>;

    async fn run(&mut self, step: &ReturnStep<'a>, record: &mut Hold) -> anyhow::Result<()> {
        if self.failed.is_some_and(|phase| step.is_blocked_by(phase)) {
            return Ok(());
        }
        let Admin {
            cluster,
            tasks,
            holds,
            dialog,
        } = self.admin;
        let client = &cluster.client;
        match step {
            ReturnStep::Create(_, objects) => {
                for object in objects {
                    let created = create_object(client, dialog, object, object.manifest()).await;
                    self.check_created(object, created);
                }
            }
            ReturnStep::MarkDirectories(claims) => {
                self.marked = directories::mark(client, dialog, claims).await?
            }
            ReturnStep::RestoreFiles | ReturnStep::RestoreNestedFiles => {
                let choice = FileChoice::default();
                let errors = restore_and_note_files(client, tasks, dialog, self.namespace, &choice);
                self.unwritten = errors.await;
            }
            ReturnStep::Bind(claim) => {
                self.check_created(claim, bind_again(client, dialog, claim).await)
            }
            ReturnStep::CreateEmpty(claim) => {
                let mut manifest = claim.manifest();
                meta::remove(&mut manifest, &["spec", "volumeName"]);
                self.check_created(claim, create_object(client, dialog, claim, manifest).await);
            }
            ReturnStep::Restore(step, _, claim) => match self.creator.run(*step, claim).await {
                Ok(placed) => self.placed.extend(placed),
                Err(error) => self.fail(Phase::Claim, format!("{error:#}")),
            },
            ReturnStep::Label(claim) => {
                let patch = Patch::Merge(json!({"metadata": claim.manifest()["metadata"]}));
                let patched = optional(client.patch_raw(&claim.target, &patch).await);
                self.check_created(claim, patched.map(drop));
            }
            ReturnStep::AwaitDirectories => {
                self.unrestored = directories::await_recovery(client, dialog, &self.marked).await?
            }
            ReturnStep::AnnounceWorkloads(workloads) => {
                generations::announce(client, workloads).await?
            }
            ReturnStep::Adopt(_, objects) => {
                for object in objects {
                    // A failure is reported by the step that knows all owners.
                    drop(restore_ownership(client, object, &self.uids).await);
                }
            }
            ReturnStep::RecordCreated(objects) => {
                let mut workloads = Vec::new();
                for object in objects {
                    let present = read_object(client, object, &mut self.uids).await?;
                    workloads.extend(present.filter(|_| object.phase == Phase::Workload));
                }
                generations::record(client, &workloads).await?;
            }
            ReturnStep::SetOwners(objects) => {
                for object in objects {
                    if let Err(error) = restore_ownership(client, object, &self.uids).await {
                        let error = format!("cannot set the owners of {}: {error}", object.title());
                        self.fail(Phase::Admission, error);
                    }
                }
            }
            ReturnStep::Release => drop(holds.release(record).await?),
            ReturnStep::Snapshot => snapshot_restored(cluster, tasks, dialog, &self.placed).await,
        }
        Ok(())
    }
}
