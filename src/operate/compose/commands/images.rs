//! Has a kubelet pull and inspect the project's images.

use std::collections::BTreeMap;
use std::time::Duration;

use sampan_api::json::Json as _;
use sampan_kubelet::images::inspect::{
    ImageDetails, PULL_PATH, PullPolicy, PullRequest, PullResponse,
};
use sampan_message::command;
use sampan_types::keys;

use super::api::{is_schedulable, is_server};
use super::docker_images::with_built_images;
use super::error::{CommandError, Result};
use super::facts::Survey;
use super::image_changes::PulledImage;
use super::updates::present_images;
use super::{Choices, Session, versions};
use crate::convert;
use crate::model::{BUILT, Project};
use crate::plan::{ImageFacts, ImageHealthcheck};

/// Failures in a row without any progress in between.
const MAX_FAILURES: u32 = 4;
const RETRY_STEP: Duration = Duration::from_secs(2);

impl Session {
    /// `sampan compose pull`. Returns the failures, none of which stops the other images.
    pub async fn pull(
        &self,
        project: &Project,
        choices: &Choices,
        is_quiet: bool,
    ) -> Result<Vec<String>> {
        let survey = self.survey(project, choices).await?;
        let project = &with_built_images(project, &survey);
        let node = pulling_node(&survey)?;
        let deployed = present_images(&survey.record, &self.live_objects().await?);
        let undone = survey.record.annotation(keys::COMPOSE_UNDONE);
        let mut failures = Vec::new();
        let mut pulled = BTreeMap::new();
        for image in convert::images(project) {
            if matches!(
                policy_of(project, &image, None),
                None | Some(PullPolicy::Never)
            ) {
                continue;
            }
            let recorded = versions::recorded(&survey.record)
                .get(image.as_str())
                .copied();
            // A registry may have a stranger's image under the name of a local build.
            let mut services = project.services.values();
            if services
                .any(|service| service.build.is_some() && service.image.as_ref() == Some(&image))
                && let Some(digest) = recorded
            {
                let pinned = format!("{image}@{digest}");
                match self.ready_image(node, &pinned, PullPolicy::Missing).await {
                    Ok(Some(stored)) if stored.digest.is_some() => {}
                    Ok(Some(_)) => {
                        self.note(&format!("{image}: built locally, so no registry was asked"));
                        continue;
                    }
                    lost => {
                        failures.extend(lost.err().map(|error| error.to_string()));
                        failures.push(format!(
                            "{image}: not pulled, because node {node} has lost the project's version, which may be a \
                             local build. `{}` builds it again, and `{}` takes the registry's image",
                            command!("sampan compose up --build"),
                            command!("sampan compose up --pull always")
                        ));
                        continue;
                    }
                }
            }
            let before = match recorded {
                Some(digest) => Some(digest.to_owned()),
                None => self.cached_digest(node, &image).await,
            };
            match self
                .request_image(node, &image, PullPolicy::Always, is_quiet)
                .await
            {
                Ok(PullResponse::Ready {
                    warning: Some(warning),
                    ..
                }) => failures.push(format!("{image}: {warning}")),
                Ok(PullResponse::Ready { image: details, .. }) => {
                    let details = self
                        .keep_equal_version(node, &image, recorded, *details)
                        .await?;
                    if !is_quiet {
                        let result = PulledImage {
                            name: &image,
                            before: before.as_deref(),
                            after: details.digest.as_deref(),
                        };
                        self.note(&result.describe(&deployed, undone.unwrap_or_default()));
                    }
                    pulled.insert(image, image_facts(details));
                }
                Ok(_) => failures.push(format!("{image}: not found")),
                Err(error) => failures.push(error.to_string()),
            }
        }
        if !survey.record.is_null() {
            self.record_versions(&survey.record, project, &pulled)
                .await?;
        }
        Ok(failures)
    }

    /// The digest that a tag has on the node. A failure is left to the pull that follows.
    async fn cached_digest(&self, node: &str, image: &str) -> Option<String> {
        let cached = self.request_image(node, image, PullPolicy::Never, true);
        match cached.await {
            Ok(PullResponse::Ready { image, .. }) => image.digest,
            _ => None,
        }
    }

    /// Pulls only the images of selected services, and none in a dry run. `flag` is the value of `--pull`.
    pub(super) async fn inspect_images(
        &self,
        project: &Project,
        survey: &Survey,
        flag: Option<PullPolicy>,
        is_dry_run: bool,
    ) -> Result<BTreeMap<String, ImageFacts>> {
        let mut facts = survey.taken_images.clone();
        let node = match pulling_node(survey) {
            Err(_) if is_dry_run => return Ok(facts),
            node => node?,
        };
        let recorded = versions::recorded(&survey.record);
        for name in convert::images(project) {
            if facts.contains_key(&name) {
                continue;
            }
            let policy = policy_of(project, &name, flag).filter(|_| !is_dry_run);
            let is_needed = policy.is_some();
            match self
                .resolve_image(node, &name, &recorded, policy.unwrap_or(PullPolicy::Never))
                .await?
            {
                Some(image) => {
                    facts.insert(name, image_facts(image));
                }
                None if !is_needed => {}
                _ => {
                    return Err(CommandError::ImageAbsent {
                        image: name,
                        node: node.to_owned(),
                    });
                }
            }
        }
        Ok(facts)
    }

    /// Keeps to the recorded digest, unless the registry was asked for the tag or a new import has taken its name.
    pub(super) async fn resolve_image(
        &self,
        node: &str,
        name: &str,
        versions: &BTreeMap<&str, &str>,
        policy: PullPolicy,
    ) -> Result<Option<ImageDetails>> {
        let recorded = versions.get(name).copied();
        let tag_policy = if recorded.is_some() && policy == PullPolicy::Missing {
            PullPolicy::Never
        } else {
            policy
        };
        if let PullResponse::Ready { image, warning } =
            self.request_image(node, name, tag_policy, false).await?
        {
            if let Some(warning) = &warning {
                self.warn(&format!("{name}: {warning}"));
            }
            let is_fresh = policy == PullPolicy::Always && warning.is_none();
            let is_current = match image.digest.as_deref() {
                Some(cached) => recorded == Some(cached),
                None => !versions.contains_key(format!("{name}@{}", image.id).as_str()),
            };
            if is_fresh || is_current || recorded.is_none() {
                return Ok(Some(
                    self.keep_equal_version(node, name, recorded, *image)
                        .await?,
                ));
            }
        }

        let Some(digest) = recorded else {
            return Ok(None);
        };
        let pinned = format!("{name}@{digest}");
        match self.request_image(node, &pinned, policy, false).await {
            Ok(PullResponse::Ready { image, .. }) => Ok(Some(ImageDetails {
                digest: Some(digest.to_owned()),
                ..*image
            })),
            Ok(_) => Ok(None),
            // containerd's words for a 404.
            Err(CommandError::Pull { message, node, .. }) if message.contains(": not found") => {
                Err(CommandError::VersionGone {
                    image: name.to_owned(),
                    digest: digest.to_owned(),
                    node,
                })
            }
            Err(error) => Err(error),
        }
    }

    /// Gives a pulled image the `recorded` digest if that stands for the same ID. A registry renews an index whenever another
    /// architecture is added, which is no update.
    pub(super) async fn keep_equal_version(
        &self,
        node: &str,
        name: &str,
        recorded: Option<&str>,
        mut pulled: ImageDetails,
    ) -> Result<ImageDetails> {
        if let Some(digest) =
            recorded.filter(|digest| pulled.digest.as_ref().is_some_and(|new| new != digest))
            && let PullResponse::Ready { image, .. } = self
                .request_image(node, &format!("{name}@{digest}"), PullPolicy::Never, true)
                .await?
            && image.id == pulled.id
        {
            pulled.digest = Some(digest.to_owned());
        }
        Ok(pulled)
    }

    /// Repeats the request until the image is ready or absent.
    pub(super) async fn request_image(
        &self,
        node: &str,
        image: &str,
        policy: PullPolicy,
        is_quiet: bool,
    ) -> Result<PullResponse> {
        let path = format!("/api/v1/nodes/{node}/proxy{PULL_PATH}");
        let request_id = format!("{:x}", rand::random::<u128>());
        let body = serde_json::to_vec(&PullRequest {
            image: image.to_owned(),
            policy,
            request_id,
        })?;
        let mut failures = 0;
        let mut max_stored = 0;
        loop {
            let sent = self.access.transport.raw(
                http::Method::POST,
                &path,
                "application/json",
                body.clone().into(),
            );
            let response = match sent.await {
                Ok(bytes) => serde_json::from_slice(&bytes)?,
                Err(error) => PullResponse::Failed {
                    is_transient: error
                        .status()
                        .is_none_or(|status| status.code == 429 || status.code >= 500),
                    message: error.to_string(),
                },
            };
            let phase = match response {
                PullResponse::Pulling { stored_bytes } => {
                    if stored_bytes > max_stored {
                        max_stored = stored_bytes;
                        failures = 0;
                    }
                    format!("pulling, {} MiB so far", stored_bytes >> 20)
                }
                PullResponse::Failed {
                    message,
                    is_transient,
                } => {
                    failures += 1;
                    if !is_transient || failures == MAX_FAILURES {
                        return Err(CommandError::Pull {
                            image: image.to_owned(),
                            node: node.to_owned(),
                            message,
                        });
                    }
                    tokio::time::sleep(RETRY_STEP * failures).await;
                    format!("retrying: {message}")
                }
                done => return Ok(done),
            };
            if !is_quiet {
                self.phase(format!("{image}: {phase}"));
            }
        }
    }
}

/// The home node, or else another; a server before an agent, which may be on a metered link.
pub(super) fn pulling_node(survey: &Survey) -> Result<&str> {
    let others = survey.nodes.iter().filter(|node| is_schedulable(node));
    let other = others.min_by_key(|node| !is_server(node));
    let node = survey.home().filter(|home| home.is_ready()).or(other);
    Ok(node.ok_or(CommandError::NoReadyNode)?.name())
}

/// The most eager policy among the selected services that use the image; `None` if none does.
pub(super) fn policy_of(
    project: &Project,
    image: &str,
    flag: Option<PullPolicy>,
) -> Option<PullPolicy> {
    let selected = project
        .selected
        .iter()
        .filter_map(|name| project.services.get(name));
    let users = selected.filter(|service| service.image.as_deref() == Some(image));
    let own_policy = |text: Option<&str>| match text {
        Some("never" | "build") => PullPolicy::Never,
        None | Some("missing" | "if_not_present") => PullPolicy::Missing,
        // Also `daily` and the like: nodes do not record when they last asked.
        Some(_) => PullPolicy::Always,
    };
    let policies = Vec::from_iter(users.map(|service| match service.pull_policy.as_deref() {
        Some(BUILT) => PullPolicy::Never,
        text => flag.unwrap_or(own_policy(text)),
    }));
    [PullPolicy::Always, PullPolicy::Missing, PullPolicy::Never]
        .into_iter()
        .find(|policy| policies.contains(policy))
}

pub(super) fn image_facts(image: ImageDetails) -> ImageFacts {
    let ports = image.exposed_ports.iter();
    ImageFacts {
        tcp_ports: ports
            .filter_map(|port| port.trim_end_matches("/tcp").parse().ok())
            .collect(),
        id: image.id,
        digest: image.digest,
        superseded: None,
        shell: image.shell,
        command: image.command,
        volumes: image.volumes,
        healthcheck: image.healthcheck.map(|check| ImageHealthcheck {
            test: check.test,
            interval: check.interval,
            timeout: check.timeout,
            start_period: check.start_period,
            retries: check.retries,
        }),
    }
}
