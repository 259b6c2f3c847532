//! The result of the last check, as the custom resource `updatechecks.images.sampan.io`. Its CRD comes with the first check.

use std::collections::BTreeMap;
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use sampan_client::client::target_of;
use sampan_client::crd::{self, SINGLETON};
use sampan_client::{Client, Resource, optional};
use sampan_types::crd::{CustomResource, array, object, whole};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::UpdatesError;
use crate::inventory::{UsedImage, Version};

const FORMAT: u64 = 1;
/// These keep the object well below the store's limit.
const MAX_IMAGES: usize = 800;
const MAX_BYTES: usize = 800_000;
const MAX_CONFLICTS: u32 = 5;
const SCHEMA_DELAY: Duration = Duration::from_millis(300);

/// What is known of newer images, for the whole cluster.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct UpdateCheck {
    metadata: ObjectMeta,
    format: u64,
    /// When the check for the weekly message last ran.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub weekly_check_at: Option<Timestamp>,
    pub images: Vec<CheckedImage>,
}

/// The result for one version of an app's image.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct CheckedImage {
    pub namespace: String,
    /// See [`App::name`](sampan_types::app::App::name).
    pub app: String,
    pub image: String,
    /// The version that was compared with the tag, or empty.
    pub running: String,
    pub status: CheckStatus,
    /// Why it was not checked.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub reason: String,
    /// If the image was not checked, this is from an earlier check.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub update: Option<NewerImage>,
    /// If the tags could not be listed, this is from an earlier check.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub newer_tags: Option<NewerVersions>,
}

/// The newest tags of the same form as the one that runs. At least one is set.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct NewerVersions {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub same_major: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub newer_major: Option<String>,
    pub seen_at: Timestamp,
}

/// What a check has found.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum CheckStatus {
    UpToDate,
    UpdateAvailable,
    /// The tag leads to an image that the owner has tried and undone.
    Undone,
    /// Left out on purpose, such as a pinned image.
    Skipped,
    #[default]
    #[serde(other)]
    Failed,
}

/// Where a tag leads now.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct NewerImage {
    pub digest: String,
    /// The image ID for the platform that runs it.
    pub id: String,
    pub seen_at: Timestamp,
}

impl CheckedImage {
    pub fn new(image: &UsedImage, status: CheckStatus) -> Self {
        Self {
            namespace: image.app.namespace.clone(),
            app: image.app.name.clone(),
            image: image.name.clone(),
            running: match &image.version {
                Version::Known(version) => version.clone(),
                _ => String::new(),
            },
            status,
            ..Self::default()
        }
    }

    /// Whether the result still holds for this image. Stopping an app does not update it.
    pub fn is_about(&self, image: &UsedImage) -> bool {
        let is_same_version = match &image.version {
            Version::Known(version) => *version == self.running,
            Version::NotRunning => true,
            Version::Pinned | Version::Imported => self.running.is_empty(),
        };
        is_same_version
            && self.namespace == image.app.namespace
            && self.app == image.app.name
            && self.image == image.name
    }

    /// The newest tag in the major version that runs. A newer major version is not counted as an update.
    pub fn newer_version(&self) -> Option<&str> {
        self.newer_tags.as_ref()?.same_major.as_deref()
    }

    pub fn has_update(&self) -> bool {
        self.update.is_some() || self.newer_version().is_some()
    }

    pub fn is_checked(&self) -> bool {
        !matches!(self.status, CheckStatus::Skipped | CheckStatus::Failed)
    }
}

impl UpdateCheck {
    /// The result for an image that this check could not check, with the update that an earlier one has found.
    pub fn complete(&self, mut result: CheckedImage, image: &UsedImage) -> CheckedImage {
        let mut earlier = self.images.iter().filter(|old| old.is_about(image));
        if !result.is_checked()
            && let Some(old) = earlier.find(|old| old.update.is_some())
        {
            result.running.clone_from(&old.running);
            result.update.clone_from(&old.update);
        }
        result
    }

    /// The newer tags that an earlier check has found for an image.
    pub fn newer_tags(&self, image: &UsedImage) -> Option<NewerVersions> {
        let mut earlier = self.images.iter().filter(|old| old.is_about(image));
        earlier.find_map(|old| old.newer_tags.clone())
    }

    /// Takes in the results for some apps. Those of the other apps stay while their images are in use.
    pub fn merge(&mut self, results: &[CheckedImage], used: &[UsedImage]) {
        self.images.retain(|old| {
            let is_replaced =
                |new: &CheckedImage| new.namespace == old.namespace && new.app == old.app;
            !results.iter().any(is_replaced) && used.iter().any(|image| old.is_about(image))
        });
        for result in results {
            if !self.images.contains(result) {
                self.images.push(result.clone());
            }
        }

        // If not all fit, the namespaces take turns, so that one with many images crowds no other out.
        self.images.sort_by_key(|image| !image.has_update());
        let mut counts = BTreeMap::new();
        let mut ranked = Vec::from_iter(self.images.drain(..).map(|image| {
            let count = counts.entry(image.namespace.clone()).or_insert(0_usize);
            *count += 1;
            (*count, image)
        }));
        ranked.sort_by_key(|(turn, _)| *turn);

        let mut free = MAX_BYTES;
        for (_, image) in ranked {
            if let Some(left) = free.checked_sub(json!(image).to_string().len())
                && self.images.len() < MAX_IMAGES
            {
                free = left;
                self.images.push(image);
            }
        }
    }
}

sampan_types::custom_resource!(
    UpdateCheck,
    "images.sampan.io",
    "updatechecks",
    ClusterResourceScope
);
impl Resource for UpdateCheck {}

impl CustomResource for UpdateCheck {
    fn schema() -> Value {
        let text = json!({"type": "string"});
        let time = json!({"type": "string", "format": "date-time"});
        let update = whole(json!({"digest": text, "id": text, "seenAt": time}));
        let newer_tags = object(json!({"sameMajor": text, "newerMajor": text, "seenAt": time}));
        let image = object(json!({
            "namespace": text, "app": text, "image": text, "running": text, "status": text, "reason": text, "update": update,
            "newerTags": newer_tags,
        }));
        object(
            json!({"format": {"type": "integer", "minimum": 1}, "weeklyCheckAt": time, "images": array(image)}),
        )
    }
}

fn decode(object: &[u8]) -> Result<UpdateCheck, UpdatesError> {
    let object: Value = serde_json::from_slice(object)?;
    if object["format"]
        .as_u64()
        .is_some_and(|format| format > FORMAT)
    {
        return Err(UpdatesError::NewerFormat);
    }
    Ok(UpdateCheck::deserialize(object)?)
}

/// Empty before the first check.
pub async fn load(client: &Client) -> Result<UpdateCheck, UpdatesError> {
    let target = target_of::<UpdateCheck>(None, Some(SINGLETON));
    match optional(client.get_raw(&target).await)? {
        Some(object) => decode(&object),
        None => Ok(UpdateCheck::default()),
    }
}

/// Changes the stored result, or creates it.
pub async fn store(client: &Client, change: impl Fn(&mut UpdateCheck)) -> Result<(), UpdatesError> {
    let mut conflicts = 0;
    loop {
        let mut record = load(client).await?;
        change(&mut record);
        record.format = FORMAT;
        let written = match record.metadata.name.replace(SINGLETON.to_owned()) {
            None => crd::define_and_create(client, &record).await,
            Some(_) => client.update(&record).await,
        };
        match written {
            // An older CRD has pruned a field. The API server takes a moment to follow the new one.
            Ok(stored) if stored.images != record.images && conflicts < MAX_CONFLICTS => {
                conflicts += 1;
                crd::define::<UpdateCheck>(client).await?;
                tokio::time::sleep(SCHEMA_DELAY).await;
            }
            Ok(_) => return Ok(()),
            Err(error)
                if (error.is_conflict() || error.is_already_exists())
                    && conflicts < MAX_CONFLICTS =>
            {
                conflicts += 1;
            }
            Err(error) => return Err(error.into()),
        }
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::inventory::tests::{chart, project};

    const FORMAT_1: &str = include_str!("record/format-1.json");

    /// The result that the tag now leads to `sha256:b`.
    pub(crate) fn outdated(image: &UsedImage) -> CheckedImage {
        let update = NewerImage {
            digest: "sha256:b".to_owned(),
            id: "sha256:id".to_owned(),
            seen_at: Timestamp::UNIX_EPOCH,
        };
        CheckedImage {
            update: Some(update),
            ..CheckedImage::new(image, CheckStatus::UpdateAvailable)
        }
    }

    #[test]
    fn format_1_is_read_and_written_unchanged() -> Result<(), UpdatesError> {
        let stored: Value = serde_json::from_str(FORMAT_1)?;
        let record = decode(FORMAT_1.as_bytes())?;
        assert_eq!(json!(record), stored);
        assert!(sampan_types::crd::pruned_fields(&stored, &UpdateCheck::schema()).is_empty());

        let waiting = crate::still_waiting(&record, &project("app:1@sha256:a").images());
        assert_eq!(
            Vec::from_iter(waiting.keys().map(|app| app.title())),
            ["notes"]
        );
        Ok(())
    }

    #[test]
    fn one_namespace_crowds_no_other_out() {
        let own = chart("app:1", "app@sha256:a").images().remove(0);
        let guest = |index: usize| CheckedImage {
            namespace: "guest".to_owned(),
            image: format!("{index}{}", "a".repeat(1200)),
            ..outdated(&own)
        };
        let results = Vec::from_iter((0..MAX_IMAGES).map(guest).chain([outdated(&own)]));
        let mut record = UpdateCheck::default();
        record.merge(&results, &[]);
        assert!(record.images.contains(&outdated(&own)));
        assert!(json!(record).to_string().len() < MAX_BYTES + 2 * MAX_IMAGES);
    }

    #[test]
    fn a_newer_format_is_refused() {
        let newer = decode(br#"{"format": 2, "images": "anything"}"#);
        assert!(matches!(newer, Err(UpdatesError::NewerFormat)));
    }

    #[test]
    fn only_a_successful_check_or_a_change_of_the_app_forgets_an_update() {
        let used = [project("app:1@sha256:a"), chart("app:1", "app@sha256:a")];
        let used = used.map(|inventory| inventory.images().remove(0));
        let mut record = UpdateCheck::default();
        record.merge(&used.each_ref().map(outdated), &used);

        for (status, waiting) in [(CheckStatus::Failed, 2), (CheckStatus::UpToDate, 1)] {
            let result = record.complete(CheckedImage::new(&used[0], status), &used[0]);
            record.merge(&[result], &used);
            assert_eq!(crate::still_waiting(&record, &used).len(), waiting);
            assert_eq!(record.images.len(), 2);
        }
        record.merge(&[], &used[..1]);
        assert_eq!(
            record.images,
            [CheckedImage::new(&used[0], CheckStatus::UpToDate)]
        );
    }
}
