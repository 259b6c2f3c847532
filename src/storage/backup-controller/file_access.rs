//! Takes a deleted Node's access to the files of Compose projects away, so that a later machine of its name cannot read them.
//!
//! Only the Roles go. The records stay, because they may be the only copy of those files.

use std::path::PathBuf;
use std::sync::Arc;

use k8s_openapi::api::core::v1::Node;
use k8s_openapi::api::rbac::v1::{Role, RoleBinding};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use sampan_client::{DeleteOptions, Error, ListParams, Reconcile, Reconciler, optional};
use sampan_util::disk;
use sampan_volumes_backup_core::project_files::{NAME_PREFIX, is_record_of, readers};
use sampan_volumes_backup_repository::NAMESPACE;
use sampan_volumes_backup_repository::config::Config;

use crate::{RESTORE_RETRY, project_files};

pub(super) struct Revoker {
    /// Exists until a restore of the cluster has marked the records that are to be written.
    pub(super) recovery_file: PathBuf,
}

fn name(metadata: &ObjectMeta) -> &str {
    metadata.name.as_deref().unwrap_or_default()
}

impl Reconcile for Revoker {
    async fn reconcile(&mut self, api: &Reconciler) -> Result<(), Error> {
        let is_ours = |binding: &RoleBinding| name(&binding.metadata).starts_with(NAME_PREFIX);
        let bindings = api
            .follow_with(Some(NAMESPACE), ListParams::default(), is_ours)
            .await;
        let mut bindings = bindings.named(Some(NAMESPACE), NAME_PREFIX);
        if bindings.is_empty() {
            return Ok(());
        }

        let is_ours = |role: &Role| name(&role.metadata).starts_with(NAME_PREFIX);
        let roles = api
            .follow_with(Some(NAMESPACE), ListParams::default(), is_ours)
            .await;
        let nodes = api.follow::<Node>(|_| true).await;
        bindings.retain(|binding| {
            roles
                .get(Some(NAMESPACE), name(&binding.metadata))
                .is_some()
        });
        let exists = |node: &str| nodes.get(None, node).is_some();
        if revoked(&bindings, exists, &[]).is_empty() {
            return Ok(());
        }
        if matches!(disk::exists(&self.recovery_file), Ok(true)) {
            api.again_after(RESTORE_RETRY);
            return Ok(());
        }

        let config = Config::load(&api.client).await?;
        let pending = Vec::from_iter(
            project_files::pending(&config)
                .into_iter()
                .map(|(name, _)| name),
        );
        for role in revoked(&bindings, exists, &pending) {
            let options = DeleteOptions::default();
            optional(
                api.client
                    .delete::<Role>(Some(NAMESPACE), role, &options)
                    .await,
            )?;
        }
        Ok(())
    }
}

/// The names of the Roles whose nodes are all gone. Pure.
///
/// After a restore of the cluster, the owner replaces machines under their old names. So a `pending` record stays readable
/// until it is written, and so does its project's key.
fn revoked<'a>(
    bindings: &'a [Arc<RoleBinding>],
    exists: impl Fn(&str) -> bool,
    pending: &[&str],
) -> Vec<&'a str> {
    let is_awaited = |role: &str| {
        let project = role
            .strip_prefix(NAME_PREFIX)
            .and_then(|rest| rest.strip_suffix(".key"));
        let is_its_record =
            |record: &&str| project.is_some_and(|project| is_record_of(project, record));
        pending.contains(&role) || pending.iter().any(is_its_record)
    };
    let orphaned = bindings
        .iter()
        .filter(|binding| !readers(binding).any(&exists));
    let roles = orphaned.map(|binding| name(&binding.metadata));
    roles.filter(|role| !is_awaited(role)).collect()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use sampan_volumes_backup_core::file_key;
    use sampan_volumes_backup_core::project_files::{ProjectFiles, RecordLocation};

    use super::*;

    #[test]
    fn a_deleted_node_loses_its_roles_unless_a_restore_waits_for_it() {
        let record = RecordLocation::of("wiki", "pi");
        let [.., of_record] = record.objects(&ProjectFiles::default(), "uid");
        let [_, of_key] = file_key::access("wiki", "uid", &["pi"]);
        let [_, of_moving_key] = file_key::access("shop", "uid", &["pi", "nas"]);
        let bindings = [of_record, of_key, of_moving_key]
            .map(|binding| Arc::new(serde_json::from_value(binding).unwrap()));

        assert!(revoked(&bindings, |_| true, &[]).is_empty());
        let without_pi = |node: &str| node == "nas";
        assert_eq!(
            revoked(&bindings, without_pi, &[]),
            [record.name.clone(), file_key::name("wiki")]
        );
        assert!(revoked(&bindings, without_pi, &[&record.name]).is_empty());
    }
}
