//! The second half of a check: the newer versions of the tags that name one.

use jiff::Timestamp;
use sampan_api::json::Json as _;
use sampan_kubelet::images::lookup::{LookupRequest, LookupResponse, NewerTags, VersionTag};
use sampan_updates::inventory::{UsedImage, Version};
use sampan_updates::record::{CheckStatus, CheckedImage, NewerVersions, UpdateCheck};
use sampan_util::text::bounded;

use super::{Checker, LookupTransport, MAX_REASON_BYTES, NODE_GONE, choose_nodes};

/// Why the tags were not listed, as a reason for the owner.
#[derive(Debug)]
struct NotListed(String);

impl<T: LookupTransport> Checker<'_, T> {
    pub(super) async fn add_newer_tags(
        &mut self,
        image: &UsedImage,
        result: &mut CheckedImage,
        last: &UpdateCheck,
    ) {
        match self.list(image, result).await {
            Ok(tags) => record(result, tags),
            Err(NotListed(reason)) => {
                result.newer_tags = last.newer_tags(image);
                if result.status == CheckStatus::UpToDate {
                    result.status = CheckStatus::Skipped;
                    let reason = format!("cannot look for a newer version: {reason}");
                    result.reason = bounded(&reason, MAX_REASON_BYTES);
                }
            }
        }
    }

    /// Empty for an image that has no versions in a registry.
    async fn list(
        &mut self,
        image: &UsedImage,
        result: &CheckedImage,
    ) -> Result<NewerTags, NotListed> {
        let (repository, tag) = image.repository_and_tag().unwrap_or_default();
        let Some(version) = VersionTag::parse(tag) else {
            return Ok(NewerTags::default());
        };
        let running = match &image.version {
            Version::Known(running) => running,
            Version::Pinned => &image.name,
            Version::Imported | Version::NotRunning => {
                return Err(NotListed(result.reason.clone()));
            }
        };
        let nodes = choose_nodes(self.nodes, image).into_iter();
        let node = nodes.min_by_key(|node| self.obstacle(node).is_some());
        let node = node.ok_or_else(|| NotListed(NODE_GONE.to_owned()))?;
        if let Some((_, reason)) = self.obstacle(node) {
            return Err(NotListed(reason));
        }

        let request = LookupRequest {
            image: format!("{repository}:{tag}"),
            running: running.clone(),
            namespace: image.app.namespace.clone(),
            pull_secrets: image.pull_secrets.iter().cloned().collect(),
            lists_tags: true,
        };
        match self.look_up(node.name(), &request).await {
            // The tags are printed, and come from a node.
            LookupResponse::Listed(tags) => {
                Ok(version.newest(tags.same_major.iter().chain(&tags.newer_major)))
            }
            LookupResponse::Imported => Ok(NewerTags::default()),
            LookupResponse::Failed { message, .. } => Err(NotListed(message)),
            LookupResponse::Unchanged | LookupResponse::Changed { .. } => {
                Err(NotListed(format!("node {} needs an upgrade", node.name())))
            }
        }
    }
}

fn record(result: &mut CheckedImage, tags: NewerTags) {
    if tags == NewerTags::default() {
        return;
    }
    // A tag that the registry has dropped, or a pinned one, is outdated all the same.
    if tags.same_major.is_some() && result.status != CheckStatus::Undone {
        result.status = CheckStatus::UpdateAvailable;
        result.reason.clear();
    }
    result.newer_tags = Some(NewerVersions {
        same_major: tags.same_major,
        newer_major: tags.newer_major,
        seen_at: Timestamp::now(),
    });
}
