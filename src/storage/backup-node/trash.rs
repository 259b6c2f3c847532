//! The tasks that list, restore and delete the volumes in the trash.

use std::path::Path;

use sampan_client::ObjectKey;
use sampan_volumes::local_storage::trash::{Trash, TrashedVolume};
use sampan_volumes_backup_core::Volume;
use sampan_volumes_backup_core::task::reply::{Done, Placed, TrashListing};
use sampan_volumes_backup_core::task::{Destination, Outcome};
use sampan_volumes_backup_core::update::record::ImageRecord;
use sampan_volumes_backup_repository::blocking;
use serde_json::json;

use crate::fetch::Directory;
use crate::{TaskRun, Worker, record_file};

/// A report has to fit into an annotation.
const MAX_TRASH_REPORT_BYTES: usize = 128 << 10;

impl Worker {
    pub(super) fn trash(&self) -> Trash {
        Trash::new(&self.settings.agent_dir())
    }

    /// Reports the volumes of these claims, or else all.
    pub(super) async fn list_trash(&self, claims: &[String]) -> Outcome<TrashListing> {
        let mut outcome = Outcome::<TrashListing>::default();
        let (trash, mut bytes) = (self.trash(), 0);
        let listed = blocking(move || Ok((trash.list(), trash.check_readable()))).await;
        let (all, readable) = match listed {
            Ok(listed) => listed,
            Err(error) => return Outcome::failed(format!("node {}: {error:#}", self.name)),
        };
        outcome.error = readable
            .err()
            .map(|error| format!("node {}: {error}", self.name));
        for mut entry in all
            .into_iter()
            .rev()
            .filter(|one| claims.is_empty() || claims.contains(&one.claim))
        {
            entry.template.take_if(|template| {
                claims.is_empty() || json!(template).to_string().len() > MAX_TRASH_REPORT_BYTES / 2
            });
            bytes += json!(entry).to_string().len();
            if bytes > MAX_TRASH_REPORT_BYTES {
                outcome.error = Some(format!(
                    "only the newest volumes of node {} are listed",
                    self.name
                ));
                break;
            }
            outcome.reply.trash.push(entry);
        }
        outcome
    }
}

impl TaskRun<'_> {
    pub(super) async fn delete_trashed(&self, trashed: String) -> anyhow::Result<Done> {
        let trash = self.worker.trash();
        blocking(move || Ok(trash.delete(&trash.get(&trashed)?)?)).await?;
        Ok(Done {})
    }

    pub(super) async fn install_trashed(
        &self,
        destination: Destination,
        trashed: &str,
        is_dry_run: bool,
    ) -> anyhow::Result<Placed> {
        if !is_dry_run {
            self.check_is_unused(&destination).await?;
        }
        let present = Volume::get(&self.client, &destination.volume).await?;
        let is_new = present.is_none();
        anyhow::ensure!(
            present.is_none_or(|volume| !volume.is_static),
            "a static volume cannot take data from the trash"
        );
        let mut path = self.path_of(&destination).await?;
        let (trash, trashed) = (self.worker.trash(), trashed.to_owned());
        let name = destination.volume.clone();
        let claim = ObjectKey::new(&destination.namespace, &destination.claim);
        let agent_dir = self.worker.settings.agent_dir();
        let installed = blocking(move || {
            let entry = trash.get(&trashed)?;
            let record = record_of(&agent_dir, &entry, &destination.claim_name());
            if is_new {
                // On the disk that has the data.
                path = entry
                    .origin
                    .with_file_name(path.file_name().unwrap_or_default());
            }
            let replaced = Directory::new(&destination.volume, &path)
                .install_trashed(&trash, &entry, is_dry_run)?;
            let reply = Placed {
                replaced,
                path: Some(path),
            };
            Ok((reply, record))
        });
        let (reply, record) = installed.await?;
        if let Some(path) = reply.path.as_ref().filter(|_| !is_dry_run) {
            self.guard()
                .exchange_record(&claim, path, record, reply.replaced.as_deref())
                .await;
            self.record_filled(&name, path, None).await?;
        }
        Ok(reply)
    }
}

/// The record that `claim` gets with the data of this entry, if that has one. Blocking.
fn record_of(agent_dir: &Path, entry: &TrashedVolume, claim: &str) -> Option<ImageRecord> {
    let (namespace, name) = entry.claim.split_once('/')?;
    let path = entry.unclaimed_path.as_ref().unwrap_or(&entry.origin);
    let mut record = record_file::edit(
        agent_dir,
        &ObjectKey::new(namespace, name),
        path,
        |record| record.clone(),
    )
    .ok()?;
    // Its copies are found by the name of their claim.
    if entry.claim != claim {
        record.updates.clear();
    }
    (!record.images.is_empty()).then_some(record)
}
