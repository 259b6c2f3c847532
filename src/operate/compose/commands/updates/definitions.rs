//! Saves the mounts, variables and commands of services for an undo, and keeps those that an undo has brought back.

use sampan_api::json::Json as _;
use sampan_volumes_backup_core::update::definition::{Definition, SecretData, merge_maps};
use sampan_volumes_backup_core::update::saved::{
    ProjectHistory, SavedService, SavedSet, Services, save_services, service_secret,
};
use sampan_volumes_backup_core::update::undo::UndoPlan;
use sampan_volumes_backup_core::update::workload;
use serde_json::Value;

use crate::commands::Session;
use crate::commands::api::named_claims;
use crate::commands::error::Result;
use crate::plan::Workload;

impl Session {
    pub(super) async fn save(&self, set: SavedSet<'_>, services: &Services) -> Result<()> {
        let client = &self.admin.cluster.client;
        Ok(save_services(client, &self.namespace, set, services).await?)
    }

    /// Saves the services for the time that their workloads do not exist, if their next update gets a snapshot.
    pub(super) async fn remember_services(&self) -> Result<()> {
        if !self.has_snapshots_before_updates().await? {
            return Ok(());
        }
        let history = ProjectHistory::of(&self.live_objects().await?);
        self.save(SavedSet::Down, &history.present).await
    }

    /// Saves both sides of an undo, by which `up` tells the undone update from later edits. The file may still have an update of the
    /// services that are `undone_before`.
    pub(super) async fn remember_undo(
        &self,
        plan: &UndoPlan,
        undone_before: &[&str],
    ) -> Result<()> {
        let history = ProjectHistory::of(&self.live_objects().await?);
        let restored = restored_services(plan, &history);
        let mut undone = history.present;
        undone.retain(|name, _| restored.contains_key(name) && !undone_before.contains(&&**name));
        self.save(SavedSet::Undone, &undone).await?;
        self.save(SavedSet::Restored, &restored).await
    }

    /// Has those of an undo's services that `down` has removed count as restored.
    pub(super) async fn remember_restored(&self, plan: &UndoPlan) -> Result<()> {
        let history = ProjectHistory::of(&self.live_objects().await?);
        let mut restored = restored_services(plan, &history);
        restored.retain(|_, service| service.saved_at.is_some());
        self.save(SavedSet::Down, &restored).await
    }
}

/// The services whose images go back, as the undo leaves them.
fn restored_services(plan: &UndoPlan, history: &ProjectHistory) -> Services {
    let saved = plan.saved_for.as_deref();
    let saved = saved.and_then(|id| history.set(SavedSet::Update(id)));
    let restore = |key: &String| {
        let owner = workload::of_key(key);
        let name = workload::name_of(owner);
        let mut service = history.present.get(name)?.clone();
        if let Some(earlier) = plan.definitions.get(owner) {
            earlier.apply(&mut service.template);
        }
        if let Some(earlier) = saved.and_then(|all| all.get(name)) {
            service.secrets.extend(earlier.secrets.clone());
        }
        Some((name.to_owned(), service))
    };
    plan.images.keys().filter_map(restore).collect()
}

/// Gives a workload that keeps its earlier image the mounts, variables and commands that came back with that. What the owner has
/// edited since the undo applies.
pub(super) fn keep_restored(planned: &mut Workload, history: &ProjectHistory) {
    let name = planned.object.name();
    let saved = |set| {
        let services = history.set(set)?;
        if let Some(own) = services.get(name) {
            return Some(own.clone());
        }
        let (service, _) = name.rsplit_once("-run-")?;
        Some(renamed(services.get(service)?, service, name))
    };
    let Some((undone, restored)) = &saved(SavedSet::Undone).zip(saved(SavedSet::Restored)) else {
        return;
    };
    let own = Definition::of(workload::template(&planned.object));
    let mut merged = Definition::merge(
        &Definition::of(&undone.template),
        &Definition::of(&restored.template),
        &own,
    );
    let secrets = merge_secrets(planned, undone, restored);
    merged.keep_sources(&own, &secrets);
    workload::set_definition(&mut planned.object, &merged);
    let claims = named_claims(&planned.object).into_iter();
    planned.claims.extend(claims.map(str::to_owned));

    // They come first, as in any plan.
    planned
        .supporting
        .retain(|object| object["kind"] != "Secret" || !secrets.contains_key(object.name()));
    let objects = secrets
        .iter()
        .map(|(name, data)| service_secret(&planned.object, name, data));
    planned.supporting.splice(..0, objects);
}

/// A service as the `copy` that `run` makes of it, whose container and Secrets have names of their own.
fn renamed(saved: &SavedService, service: &str, copy: &str) -> SavedService {
    let rename = |name: &str| name.replacen(service, copy, 1);
    let mut text = saved.template.to_string();
    for name in saved.secrets.keys() {
        text = text.replace(&format!("\"{name}\""), &format!("\"{}\"", rename(name)));
    }
    let mut template: Value = text.parse().unwrap_or_default();
    let containers = template
        .pointer_mut("/spec/containers")
        .and_then(Value::as_array_mut);
    for container in containers
        .into_iter()
        .flatten()
        .filter(|own| own["name"] == service)
    {
        container["name"] = copy.into();
    }
    SavedService {
        template,
        secrets: saved
            .secrets
            .iter()
            .map(|(name, data)| (rename(name), data.clone()))
            .collect(),
        saved_at: saved.saved_at,
    }
}

/// The Secrets that have data once the undone changes are taken out. Any other stays as it is planned.
fn merge_secrets(planned: &Workload, undone: &SavedService, restored: &SavedService) -> SecretData {
    let own = planned
        .supporting
        .iter()
        .filter(|object| object["kind"] == "Secret");
    let own = own.filter_map(|secret| {
        Some((
            secret.name().to_owned(),
            secret["data"].as_object()?.clone(),
        ))
    });
    let own = SecretData::from_iter(own);
    let merge = |name: &String| {
        let [undone, restored, own] = [&undone.secrets, &restored.secrets, &own]
            .map(|all| all.get(name).cloned().unwrap_or_default());
        let merged = merge_maps(&undone, &restored, &own);
        (!merged.is_empty()).then(|| (name.clone(), merged))
    };
    own.keys()
        .chain(restored.secrets.keys())
        .filter_map(merge)
        .collect()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use sampan_volumes_backup_core::update::saved::objects;

    use super::*;
    use crate::commands::testing::{deployed, planned};

    fn file(service: &str) -> String {
        format!(
            "{{services: {{db: {{image: db, restart: always, {service}}}}}, volumes: {{rows: {{}}, index: {{}}}}}}"
        )
    }

    #[test]
    fn up_keeps_what_an_undo_has_brought_back_and_applies_later_edits() {
        let old = "volumes: ['rows:/db/data'], command: serve";
        let new = "volumes: ['rows:/db', 'index:/index'], command: migrate";
        for (restored, undone, edited, expected) in [
            (
                "{A: old}",
                "{A: new, B: new}",
                "{A: new, B: new}",
                "{A: old}",
            ),
            (
                "{A: old}",
                "{A: new, B: new}",
                "{A: new, B: edit}",
                "{A: old, B: edit}",
            ),
            ("{A: old}", "{}", "{}", "{A: old}"),
            ("{}", "{A: new}", "{A: new, B: edit}", "{B: edit}"),
        ] {
            let with =
                |rest: &str, variables: &str| file(&format!("{rest}, environment: {variables}"));
            let services = |text: &str| ProjectHistory::of(&deployed(text)).present;
            let mut saved = objects(SavedSet::Undone, &services(&with(new, undone)));
            saved.extend(objects(SavedSet::Restored, &services(&with(old, restored))));

            let mut workload = planned(&with(new, edited)).1.workloads.remove(0);
            keep_restored(&mut workload, &ProjectHistory::of(&saved));
            workload.supporting.push(workload.object);
            let kept = &ProjectHistory::of(&workload.supporting).present["db"];
            let wanted = &services(&with(old, expected))["db"];
            assert_eq!(
                Definition::of(&kept.template),
                Definition::of(&wanted.template),
                "{expected}"
            );
            assert_eq!(kept.secrets, wanted.secrets, "{expected}");
        }
    }
}
