//! Decides between an `up` that goes on after its snapshot, and another command that withdraws that update as interrupted.
//!
//! No command can tell whether an `up` still runs. So both compare and swap one annotation before they act, and only one succeeds.

use sampan_api::json::Json as _;
use sampan_types::keys;
use sampan_volumes_backup_commands as data;
use sampan_volumes_backup_core::Volume;
use sampan_volumes_backup_core::update::workload::Images;
use serde_json::json;

use super::Session;
use super::api::Write;
use super::error::{CommandError, Result};
use super::updates::{image_lines, present_images};

/// The marker's last line once a command has begun to withdraw the update.
const WITHDRAWN: &str = "withdrawn";

/// The value of [`keys::COMPOSE_PENDING_UPDATE`]: the update's ID, and then a line for each image from before it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct UpdateMarker {
    id: String,
    before: String,
    is_withdrawn: bool,
}

impl UpdateMarker {
    pub(super) fn new(id: &str, before: &Images) -> Self {
        Self::parse(&format!("{id}\n{}", image_lines(before)))
    }

    fn parse(text: &str) -> Self {
        let (id, rest) = text.split_once('\n').unwrap_or((text, ""));
        let before = rest.strip_suffix(WITHDRAWN);
        Self {
            id: id.to_owned(),
            before: before.unwrap_or(rest).to_owned(),
            is_withdrawn: before.is_some(),
        }
    }

    fn text(&self) -> String {
        let end = if self.is_withdrawn { WITHDRAWN } else { "" };
        format!("{}\n{}{end}", self.id, self.before)
    }

    fn withdrawn(&self) -> Self {
        Self {
            is_withdrawn: true,
            ..self.clone()
        }
    }

    /// Whether an image has changed since, so that the snapshot may be needed.
    fn has_begun(&self, present: &Images) -> bool {
        let before = Vec::from_iter(self.before.lines());
        image_lines(present)
            .lines()
            .any(|line| !before.contains(&line))
    }
}

impl Session {
    pub(super) async fn set_marker(&self, marker: &UpdateMarker) -> Result<()> {
        self.annotate(
            "Namespace",
            &self.namespace,
            keys::COMPOSE_PENDING_UPDATE,
            Some(&marker.text()),
        )
        .await
    }

    /// Fails if another command has withdrawn or replaced the update.
    pub(super) async fn commit_update(&self, marker: &UpdateMarker) -> Result<()> {
        if self.swap_marker(Some(marker), None).await? {
            return Ok(());
        }
        // A node may have taken its snapshot after the withdrawal.
        self.restore_marker(marker).await;
        Err(CommandError::ConcurrentUpdate)
    }

    /// Leaves an update that has failed for the next command to withdraw.
    pub(super) async fn restore_marker(&self, marker: &UpdateMarker) {
        if let Err(error) = self.swap_marker(None, Some(marker)).await {
            self.warn(&format!("the update may stay recorded: {error}"));
        }
    }

    /// Has the nodes forget an update that never began. Its snapshot lacks what the old version has written since.
    pub(super) async fn withdraw_interrupted_update(&self) -> Result<()> {
        let record = self.record().await?;
        let Some(text) = record.annotation(keys::COMPOSE_PENDING_UPDATE) else {
            return Ok(());
        };
        let marker = UpdateMarker::parse(text);
        if marker.has_begun(&present_images(&record, &self.workloads().await?)) {
            return self.swap_marker(Some(&marker), None).await.map(drop);
        }
        self.withdraw_update(&marker).await
    }

    pub(super) async fn withdraw_update(&self, marker: &UpdateMarker) -> Result<()> {
        let withdrawn = marker.withdrawn();
        if !self.swap_marker(Some(marker), Some(&withdrawn)).await? {
            return Err(CommandError::ConcurrentUpdate);
        }

        let mut volumes = Volume::list(&self.admin.cluster.client).await?;
        volumes.retain(|volume| volume.claim.namespace == self.namespace);
        let claims = Vec::from_iter(volumes.into_iter().map(|volume| volume.claim));
        let (protected, obstacles) =
            data::protectable(&self.admin.cluster, &self.admin.tasks, &claims).await;
        if !data::withdraw(
            &self.admin.tasks,
            &self.admin.dialog,
            &protected,
            &marker.id,
        )
        .await
        {
            return Err(CommandError::InterruptedUpdate);
        }
        for obstacle in &obstacles {
            self.warn(&format!(
                "a volume may keep the snapshot of an update that never began: {obstacle}"
            ));
        }
        if obstacles.is_empty() {
            self.swap_marker(Some(&withdrawn), None).await?;
        }
        Ok(())
    }

    /// Returns false, and changes nothing, unless the marker is the `expected` one.
    async fn swap_marker(
        &self,
        expected: Option<&UpdateMarker>,
        new: Option<&UpdateMarker>,
    ) -> Result<bool> {
        loop {
            let record = self.record().await?;
            if record
                .annotation(keys::COMPOSE_PENDING_UPDATE)
                .map(UpdateMarker::parse)
                .as_ref()
                != expected
            {
                return Ok(false);
            }
            let metadata = json!({
                "name": self.namespace,
                "resourceVersion": record.text("metadata.resourceVersion"),
                "annotations": {keys::COMPOSE_PENDING_UPDATE: new.map(UpdateMarker::text)},
            });
            let patch = json!({"kind": "Namespace", "metadata": metadata});
            match self.write(Write::Merge, &patch).await {
                Err(CommandError::Write { source, .. }) if source.is_conflict() => {}
                written => return written.map(|_| true),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use sampan_volumes_backup_core::update::ContainerImage;

    use super::*;

    #[test]
    fn an_update_counts_as_interrupted_only_while_the_old_images_are_in_place() {
        let images = |name| Images::from([("Job/web/web".to_owned(), ContainerImage::named(name))]);
        let pending = UpdateMarker::parse("7f\nJob/web/web=app:1\n");
        let withdrawn = UpdateMarker::parse("7f\nJob/web/web=app:1\nwithdrawn");
        assert_eq!(UpdateMarker::new("7f", &images("app:1")), pending);

        for marker in [&pending, &withdrawn] {
            assert_eq!(marker.id, "7f");
            assert_eq!(UpdateMarker::parse(&marker.text()), *marker);
            assert_eq!(marker.withdrawn(), withdrawn);
            assert!(!marker.has_begun(&images("app:1")));
            assert!(marker.has_begun(&images("app:2")));
        }
    }
}
