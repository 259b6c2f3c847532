//! Chooses the image that starts when its registry cannot be reached.

use std::collections::HashMap;
use std::time::{Duration, SystemTime};

use k8s_openapi::api::core::v1::{Container, Pod};
use parking_lot::{Mutex, MutexGuard};
use sampan_cri::import::reference::canonical;
use sampan_cri::runtime::v1::{ContainerFilter, ListContainersRequest};
use tokio::time::Instant;

use super::protocol::{ImageVersion, Offer, Resolution};
use super::{ImageRequest, LocalImage, Puller, name};
use crate::config::labels;
use crate::pod;

/// For this long after a timeout, other containers do not wait for the same registry.
const SILENCE_TTL: Duration = Duration::from_secs(30);

// CRI has no error codes for these, so the runtime's text decides. Each phrase has a space, which no image name has.
const REFUSALS: [&str; 6] = [
    "401 Unauthorized",
    "403 Forbidden",
    "404 Not Found",
    ": not found",
    "access denied",
    "authorization failed",
];
const OUTAGES: [&str; 13] = [
    NO_RESPONSE,
    "failed to do request",
    "dial tcp",
    "read tcp",
    "connection lost",
    "stream error",
    // containerd 1.7 and later cancel a pull that makes no progress.
    "context canceled",
    "i/o timeout",
    "connection reset",
    "handshake timeout",
    "unexpected EOF",
    ": EOF",
    "tls: ",
];
pub(super) const NO_RESPONSE: &str = "the registry did not respond in time";

/// Whether a pull failed through the network, a rate limit or a server error, and not because the registry refused it.
pub(super) fn is_outage(error: &str) -> bool {
    let is_outage_code = |text: &str| {
        matches!(
            text.split(' ').next().unwrap_or_default().parse(),
            Ok(429 | 500..=599_u16)
        )
    };
    let has_code = error.contains(" status") && error.split(": ").any(is_outage_code);
    is_network_error(error) || (has_code && !is_refusal(error))
}

/// Whether a pull failed without a response of the registry, or in the middle of one.
pub(super) fn is_network_error(error: &str) -> bool {
    !is_refusal(error) && OUTAGES.iter().any(|phrase| error.contains(phrase))
}

pub(super) fn is_refusal(error: &str) -> bool {
    REFUSALS.iter().any(|phrase| error.contains(phrase))
}

pub(super) enum Fallback {
    Local(LocalImage),
    OnServers(Vec<Offer>),
    /// The workload last ran the image with this ID, which is not to be had.
    Missing(String),
    /// A restart is to fetch the newest image, and the old Pods serve meanwhile.
    Withheld,
    None,
}

/// When each registry last let a pull time out.
#[derive(Default)]
pub(super) struct SilentRegistries(Mutex<HashMap<String, Instant>>);

impl SilentRegistries {
    fn add(&self, image: &str) {
        self.current()
            .insert(name::registry(image).to_owned(), Instant::now());
    }

    pub(super) fn contains(&self, image: &str) -> bool {
        self.current().contains_key(name::registry(image))
    }

    fn current(&self) -> MutexGuard<'_, HashMap<String, Instant>> {
        let mut all = self.0.lock();
        all.retain(|_, since| since.elapsed() < SILENCE_TTL);
        all
    }
}

impl Puller {
    pub(super) async fn fallback(
        &self,
        request: &ImageRequest<'_>,
        image: &str,
        resolution: Option<&Resolution>,
    ) -> Fallback {
        let pod = request.pod;
        if !self.settings.image_fallback {
            return Fallback::None;
        }
        if let Some(container) = request.container
            && let Some(local) = self.previous_image(pod, container).await
            && self.may_use(pod, image, &local.id).await
        {
            return Fallback::Local(local);
        }

        if request.policy == "Always" && resolution.is_some_and(|known| known.awaits_registry) {
            return Fallback::Withheld;
        }

        // Only a server knows what other Pods of the workload have run.
        if resolution.is_none() && pod.metadata.owner_references.is_some() {
            return Fallback::None;
        }
        let last_run = resolution.and_then(|known| known.last_run.as_deref());
        let version = ImageVersion::new(image, last_run);
        if let Ok(Some(local)) = self.find_local(&version.name).await
            && let Ok(Some(status)) = self.status(&local.id).await
            && version.matches(&self.summarize(status))
            && self.may_use(pod, image, &local.id).await
        {
            return Fallback::Local(local);
        }

        match (self.server_offers(pod, &version).await, last_run) {
            (offers, _) if !offers.is_empty() => Fallback::OnServers(offers),
            (_, Some(id)) => Fallback::Missing(id.to_owned()),
            (_, None) => Fallback::None,
        }
    }

    /// The image of this container's last run. The Pod's status has it if a power cut took the runtime's record.
    pub(super) async fn previous_image(
        &self,
        pod: &Pod,
        container: &Container,
    ) -> Option<LocalImage> {
        let filter = Some(ContainerFilter {
            label_selector: labels::container_labels(pod, container),
            ..ContainerFilter::default()
        });
        let runs = self
            .runtime
            .list_containers(ListContainersRequest { filter })
            .await
            .ok()?
            .containers;
        let id = match runs
            .into_iter()
            .max_by_key(|run| run.metadata.as_ref().map(|metadata| metadata.attempt))
        {
            Some(run) => (*run.annotations.get(labels::HASH)?
                == format!("{:x}", pod::container_hash(container)))
            .then_some(run.image_ref)?,
            None => {
                let (status, image) =
                    (pod.status.as_ref()?, canonical(container.image.as_deref()?));
                let mut all = status
                    .container_statuses
                    .iter()
                    .chain(&status.init_container_statuses)
                    .flatten();
                all.find(|one| {
                    one.name == container.name
                        && canonical(&one.image) == image
                        && !one.image_id.is_empty()
                })?
                .image_id
                .clone()
            }
        };
        self.inspect(&id).await.ok()?
    }

    /// Returns if a pull that begins now has fetched nothing by the timeout. containerd itself waits for 30 s or more.
    pub(super) async fn registry_silence(&self, image: &str) {
        let started = SystemTime::now();
        tokio::time::sleep(self.settings.registry_timeout).await;
        if let Some(importer) = self.importer()
            && matches!(
                importer
                    .has_downloaded(name::registry(image), started)
                    .await,
                Ok(false)
            )
        {
            return self.silent.add(image);
        }
        std::future::pending().await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_network_errors_rate_limits_and_server_errors_are_outages() {
        for (error, expected) in [
            (
                "failed to do request: Head \"https://r/v2/\": dial tcp: lookup r: no such host",
                true,
            ),
            (
                "failed with status code [manifests latest]: 429 Too Many Requests",
                true,
            ),
            (
                "unexpected status from HEAD request to https://r/v2/: 503 Service Unavailable",
                true,
            ),
            (
                "failed to fetch anonymous token: unexpected status: 522",
                true,
            ),
            (
                "failed with status code [manifests 503]: 401 Unauthorized",
                false,
            ),
            (
                "failed with status code [manifests latest]: 403 Forbidden",
                false,
            ),
            (
                "failed with status code [manifests 500]: 400 Bad Request",
                false,
            ),
            (
                "failed to copy: read tcp 192.0.2.1:4->192.0.2.2:443: read: connection timed out",
                true,
            ),
            (
                "failed commit on ref \"layer-1\": unexpected commit digest",
                false,
            ),
            ("r:500/app:503: not found", false),
            ("failed to extract layer: no space left on device", false),
        ] {
            assert_eq!(is_outage(error), expected, "{error}");
        }
    }
}
