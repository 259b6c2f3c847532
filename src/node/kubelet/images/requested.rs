//! Pulls that a client requests before there is a Pod. Each runs in a task of its own, and the client polls for it.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use parking_lot::Mutex;
use sampan_cri::import::reference::canonical;
use sampan_util::task;
use tokio::sync::watch;

use super::fallback::is_outage;
use super::inspect::{ConfigBlob, ImageDetails, PullPolicy, PullRequest, PullResponse};
use super::protocol::{ImageQuery, MAX_MESSAGE_BYTES, QuerySubject, is_digest_of};
use super::sharing::SharingError;
use super::{Puller, name};

/// Well below the timeouts of the API server and of proxies.
const POLL_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a result waits for a client that has lost its connection.
const RESULT_TTL: Duration = Duration::from_secs(600);
const MAX_REQUESTS: usize = 256;

/// `None` while the pull runs.
type PullResult = watch::Receiver<Option<PullResponse>>;

/// The requests whose result has not been delivered yet.
#[derive(Clone, Default)]
pub(super) struct RequestedPulls(Arc<Mutex<HashMap<PullRequest, PullResult>>>);

#[derive(Debug, thiserror::Error)]
enum PullError {
    #[error("invalid image name: {0}")]
    Name(String),
    #[error("cannot look up whether the image was imported: {0}")]
    Import(SharingError),
    #[error(transparent)]
    Runtime(#[from] sampan_cri::Error),
    #[error("cannot read the image's configuration from containerd: {0}")]
    Unreadable(sampan_cri::Error),
    #[error("the image's configuration is malformed or larger than 4 MiB")]
    Malformed,
    #[error("the node has {MAX_REQUESTS} pull requests pending")]
    TooMany,
}

impl From<PullError> for PullResponse {
    fn from(error: PullError) -> Self {
        let is_transient = match &error {
            PullError::Import(error) => error.is_outage(),
            PullError::Runtime(error) | PullError::Unreadable(error) => is_transient(error),
            PullError::TooMany => true,
            PullError::Name(_) | PullError::Malformed => false,
        };
        Self::Failed {
            message: error.to_string(),
            is_transient,
        }
    }
}

/// Whether the registry or the runtime is down, as opposed to refusing.
fn is_transient(error: &sampan_cri::Error) -> bool {
    error.is_unavailable() || is_outage(&error.to_string())
}

impl RequestedPulls {
    /// Waits for a while for the result. `pull` is run unless an equal one is under way.
    async fn poll(
        &self,
        request: &PullRequest,
        pull: impl Future<Output = PullResponse> + Send + 'static,
    ) -> Option<PullResponse> {
        let Some(mut result) = self.join(request, pull) else {
            return Some(PullError::TooMany.into());
        };
        let ended = tokio::time::timeout(POLL_TIMEOUT, result.wait_for(Option::is_some));
        let response = ended.await.ok()?.ok().and_then(|response| response.clone());
        self.0.lock().remove(request);
        response
    }

    /// `None` if there are too many requests.
    fn join(
        &self,
        request: &PullRequest,
        pull: impl Future<Output = PullResponse> + Send + 'static,
    ) -> Option<PullResult> {
        let mut all = self.0.lock();
        if let Some(result) = all.get(request) {
            return Some(result.clone());
        }
        if all.len() >= MAX_REQUESTS {
            return None;
        }

        let running = all.iter().find(|(other, result)| {
            other.image == request.image
                && other.policy == request.policy
                && result.borrow().is_none()
        });
        let result = running.map_or_else(|| self.spawn(pull), |(_, result)| result.clone());
        all.insert(request.clone(), result.clone());
        Some(result)
    }

    fn spawn(&self, pull: impl Future<Output = PullResponse> + Send + 'static) -> PullResult {
        let (sender, result) = watch::channel(None);
        let pulls = self.clone();
        task::spawn("requested-pull", async move {
            sender.send_replace(Some(pull.await));
            if tokio::time::timeout(RESULT_TTL, sender.closed())
                .await
                .is_err()
            {
                let own = sender.subscribe();
                pulls
                    .0
                    .lock()
                    .retain(|_, result| !result.same_channel(&own));
            }
        });
        result
    }
}

impl Puller {
    /// Starts the pull or joins it, and responds with its result or its progress.
    pub(crate) async fn pull_on_request(&self, request: PullRequest) -> PullResponse {
        let image = match name::with_default_tag(&request.image) {
            // An ID is in no repository.
            Ok(id) if id.starts_with("sha256:") => id,
            Ok(image) => canonical(&image),
            Err(error) => return PullError::Name(error.to_string()).into(),
        };
        let request = PullRequest {
            image: image.clone(),
            ..request
        };

        let puller = self.clone();
        let policy = request.policy;
        let pull = task::boxed(async move {
            puller
                .obtain(&image, policy)
                .await
                .unwrap_or_else(Into::into)
        });
        if let Some(response) = self.requested.poll(&request, pull).await {
            return response;
        }
        let state = self.download_state(&request.image).await;
        PullResponse::Pulling {
            stored_bytes: state.map_or(0, |state| state.stored_bytes),
        }
    }

    async fn obtain(&self, image: &str, policy: PullPolicy) -> Result<PullResponse, PullError> {
        let ready = |details, warning| PullResponse::Ready {
            image: Box::new(details),
            warning,
        };
        let local = self.find_local(image).await?;
        let is_local_import = local
            .as_ref()
            .is_some_and(|local| self.is_import(local, image));
        let policy = match self.import_details(image).await {
            Ok(Some(mut details)) => {
                let config = self.local_config(&details.id).await.ok();
                details.command = config.and_then(|config| config.command());
                return Ok(ready(details, None));
            }
            Ok(None) => policy,
            // The server that holds the import may be down.
            Err(_) if is_local_import => PullPolicy::Never,
            Err(error) => return Err(PullError::Import(error)),
        };

        let (id, warning) = match (policy, local.map(|local| local.id)) {
            (PullPolicy::Never, None) => return Ok(PullResponse::Absent),
            (PullPolicy::Never | PullPolicy::Missing, Some(id)) => (id, None),
            (_, cached) => self.pull_or_keep(image, cached).await?,
        };
        let config = self.local_config(&id).await?;
        let mut details = ImageDetails {
            command: config.command(),
            ..config.into_details(&id)
        };
        if !is_local_import {
            details.digest = self.repository_digest(image, &id).await?;
        }
        Ok(ready(details, warning))
    }

    async fn local_config(&self, id: &str) -> Result<ConfigBlob, PullError> {
        let blob = self.containerd.read_blob(id, MAX_MESSAGE_BYTES).await;
        let blob = blob.map_err(PullError::Unreadable)?;
        serde_json::from_slice(&blob).map_err(|_| PullError::Malformed)
    }

    /// An image may have several. The choice is stable, since a change replaces Pods.
    async fn repository_digest(&self, image: &str, id: &str) -> Result<Option<String>, PullError> {
        let mut names = self.status(id).await?.unwrap_or_default().repo_digests;
        names.retain(|name| is_digest_of(name, image));
        let chosen = names.iter().min_by_key(|name| (*name != image, *name));
        Ok(chosen.and_then(|name| Some(name.split_once('@')?.1.to_owned())))
    }

    /// A node gets the layers of an import only for a Pod, so a server describes it.
    pub(super) async fn import_details(
        &self,
        image: &str,
    ) -> Result<Option<ImageDetails>, SharingError> {
        if self.importer().is_none() {
            return Ok(None);
        }
        self.query(ImageQuery {
            namespace: String::new(),
            pod: String::new(),
            image: image.to_owned(),
            subject: QuerySubject::ImportDetails,
        })
        .await
    }

    /// The pulled image's ID, or the `cached` one with a warning if the registry is down from the start.
    async fn pull_or_keep(
        &self,
        image: &str,
        cached: Option<String>,
    ) -> Result<(String, Option<String>), PullError> {
        let _slot = self.slots.acquire().await;
        // An external runtime keeps track of its downloads itself.
        let download = self.begin_download(image).await.ok();
        if let Some(download) = &download {
            download.is_waiting.store(false, Ordering::Relaxed);
        }
        let pulled = self
            .pull_without_pod(image, &self.node_logins(image), download.as_deref())
            .await;

        let is_outage = pulled.as_ref().is_err_and(is_transient);
        let mut is_suspended = false;
        if let Some(download) = &download {
            is_suspended = is_outage && download.transfer.stored_bytes().await > 0;
            if !is_outage {
                download.end_pull(&pulled).await;
            }
        }
        match (pulled, cached) {
            (Err(error), Some(id))
                if is_outage && !is_suspended && self.settings.image_fallback =>
            {
                let warning =
                    format!("the registry cannot be reached, so the cached image is used: {error}");
                Ok((id, Some(warning)))
            }
            (pulled, _) => Ok((pulled?, None)),
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;

    const HOUR: Duration = Duration::from_secs(3600);

    fn request(id: &str) -> PullRequest {
        PullRequest {
            image: "app:1".to_owned(),
            policy: PullPolicy::Always,
            request_id: id.to_owned(),
        }
    }

    fn result(name: &str) -> PullResponse {
        PullError::Name(name.to_owned()).into()
    }

    async fn slow_pull(name: &str) -> PullResponse {
        sleep(HOUR).await;
        result(name)
    }

    #[tokio::test(start_paused = true)]
    async fn a_long_pull_runs_once_and_outlasts_its_clients() {
        let pulls = RequestedPulls::default();
        assert_eq!(pulls.poll(&request("a"), slow_pull("first")).await, None);
        assert_eq!(pulls.poll(&request("b"), slow_pull("second")).await, None);
        sleep(HOUR).await;

        assert_eq!(pulls.poll(&request("late"), slow_pull("new")).await, None);
        for id in ["a", "b"] {
            assert_eq!(
                pulls.poll(&request(id), slow_pull("third")).await,
                Some(result("first"))
            );
        }
        assert_eq!(pulls.poll(&request("a"), slow_pull("retry")).await, None);
    }

    #[tokio::test(start_paused = true)]
    async fn abandoned_requests_are_limited_and_expire() {
        let pulls = RequestedPulls::default();
        for id in 0..=MAX_REQUESTS {
            let is_accepted = pulls
                .join(&request(&id.to_string()), slow_pull(""))
                .is_some();
            assert_eq!(is_accepted, id < MAX_REQUESTS);
        }
        sleep(HOUR + RESULT_TTL * 2).await;
        assert!(pulls.0.lock().is_empty());
    }
}
