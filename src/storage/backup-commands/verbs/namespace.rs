//! `sampan restore --namespace`: creates what a namespace has lost, and leaves what exists as it is.

mod directories;
mod earlier;
mod generations;
mod objects;
mod observe;
mod run;
mod steps;
#[cfg(test)]
mod tests;

use sampan_volumes_backup_core::plan::namespace::SavedNamespace;
use sampan_volumes_backup_repository::config::Config;

use crate::Admin;
use crate::parts::operation::{Operation, Plan, execute};
use earlier::earlier_data;
use observe::observe;
use run::Returner;

pub struct RestoredNamespace {
    /// The number of objects that were missing.
    pub objects: usize,
    /// One line for each copy of a claim's data that the claim does not have, with the command that brings it back.
    pub earlier_data: Vec<String>,
}

/// `origin` describes the backup.
pub async fn restore_namespace(
    admin: &Admin,
    saved: &SavedNamespace,
    origin: &str,
) -> anyhow::Result<RestoredNamespace> {
    let Admin {
        cluster,
        tasks,
        holds,
        dialog,
    } = admin;
    let mut snapshots = Vec::new();
    if Config::load(&cluster.client).await?.policy().is_some() {
        snapshots = cluster.snapshots().await.unwrap_or_else(|error| {
            dialog.note(&format!(
                "warning: the repository may hold earlier data: {error:#}"
            ));
            Vec::new()
        });
    }
    let earlier_data = earlier_data(cluster, tasks, dialog, saved, &snapshots).await?;

    let operation = Operation::Return {
        namespace: saved.name.clone(),
    };
    let mut record = holds.open_for(&operation).await?;
    let (mut facts, uids) = observe(cluster, tasks, dialog, saved, &snapshots).await?;
    facts.has_record = record.exists();
    // An interrupted run has passed this, and may have written the project's own files since.
    if !facts.has_record {
        Box::pin(directories::check_are_current(admin, saved, &facts)).await?;
    }

    let plan = Plan::new(operation, steps::steps(&facts), record.checkpoint());
    let confirmed = plan
        .confirm(|steps| dialog.ask_all(steps::questions(steps, origin, &facts, dialog)))
        .await?;
    let mut returner = Returner::new(admin, &saved.name, &facts, uids);
    if let Err(error) = execute(confirmed, holds, &mut record, &mut returner).await {
        admin.abandon().await;
        return Err(error);
    }
    let errors = returner.into_errors();
    anyhow::ensure!(errors.is_empty(), errors.join("\n"));
    Ok(RestoredNamespace {
        objects: facts.missing.len(),
        earlier_data,
    })
}
