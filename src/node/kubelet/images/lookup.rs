//! Finds out whether a tag still leads to the image that runs, and which tags are newer. It stores nothing.
//!
//! containerd has no call that resolves a tag without pulling it, so `client` speaks the distribution protocol itself.

mod client;
mod login;
mod proxy;
mod rate_limits;
#[cfg(test)]
mod tests;
mod versions;

use std::time::Duration;

use k8s_openapi::api::core::v1::Secret;
use sampan_cri::import::reference::canonical;
use sampan_cri::runtime::v1::AuthConfig;
use sampan_util::text::bounded;
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use super::protocol::is_digest_of;
use super::{Puller, credentials, name};
use crate::runtime::registries::{Registries, access};
use client::{RegistryError, Repository};
use proxy::Proxies;
pub(super) use rate_limits::RateLimits;
pub use versions::{NewerTags, VersionTag};

/// On a kubelet: takes a [`LookupRequest`], and returns a [`LookupResponse`].
pub const LOOKUP_PATH: &str = "/images/lookup";
/// For all mirrors together. It is below the timeout of API clients.
pub const LOOKUP_TIMEOUT: Duration = Duration::from_secs(50);
const HOST_TIMEOUT: Duration = Duration::from_secs(20);
/// For all pages of a list of tags.
const LIST_TIMEOUT: Duration = Duration::from_secs(45);
const MAX_MESSAGE_BYTES: usize = 300;

/// Asks whether a tag has moved, or which tags are newer.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct LookupRequest {
    /// A name without a digest.
    pub image: String,
    /// The version to compare with: `REPOSITORY@DIGEST`, or an image ID.
    pub running: String,
    pub namespace: String,
    /// The node reads them itself, which it may only for its own Pods.
    pub pull_secrets: Vec<String>,
    /// Whether it asks for [`LookupResponse::Listed`].
    #[serde(default)]
    pub lists_tags: bool,
}

/// Where a tag leads, for the node's platform.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "state", rename_all = "camelCase")]
pub enum LookupResponse {
    Unchanged,
    /// `digest` is that of the tag, and `id` that of the platform's image.
    Changed {
        digest: String,
        id: String,
    },
    Listed(NewerTags),
    /// No registry was asked: it may have a stranger's image of that name.
    Imported,
    Failed {
        message: String,
        kind: FailureKind,
    },
}

/// Tells the caller whether the registry's other images are worth a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum FailureKind {
    Unreachable,
    RateLimited,
    #[serde(other)]
    Other,
}

#[derive(Debug, thiserror::Error)]
enum LookupError {
    #[error("invalid image name: {0}")]
    Name(String),
    #[error("cannot tell whether the image was imported: {0}")]
    Import(#[from] super::sharing::SharingError),
    #[error(transparent)]
    Runtime(#[from] sampan_cri::Error),
    #[error(transparent)]
    Disk(#[from] sampan_util::disk::Error),
    #[error("the registry has a hand-written hosts.toml, which only containerd reads")]
    HandWritten,
    #[error("no response in time")]
    Timeout,
}

fn failed(error: impl ToString, kind: FailureKind) -> LookupResponse {
    let message = bounded(&error.to_string(), MAX_MESSAGE_BYTES);
    LookupResponse::Failed { message, kind }
}

/// What is known of the version that runs.
#[derive(Default)]
struct RunningImage {
    /// `None` if the node lacks the image.
    id: Option<String>,
    /// Its digests in the tag's repository.
    digests: Vec<String>,
}

/// One lookup, with all that it needs of the node.
struct Lookup<'a> {
    /// A canonical name with a tag.
    image: &'a str,
    running: RunningImage,
    lists_tags: bool,
    architecture: &'a str,
    logins: Vec<AuthConfig>,
    proxies: Proxies,
    rate_limits: &'a RateLimits,
}

impl Puller {
    pub(crate) async fn look_up(&self, request: &LookupRequest) -> LookupResponse {
        match timeout(LOOKUP_TIMEOUT, Box::pin(self.try_look_up(request))).await {
            Ok(Ok(response)) => response,
            Ok(Err(error)) => failed(error, FailureKind::Other),
            Err(_) => failed(LookupError::Timeout, FailureKind::Unreachable),
        }
    }

    async fn try_look_up(&self, request: &LookupRequest) -> Result<LookupResponse, LookupError> {
        let image = canonical(&name::with_default_tag(&request.image).map_err(LookupError::Name)?);
        if image.contains('@') {
            return Err(LookupError::Name("it has a digest".to_owned()));
        }
        let Some(running) = self.running_image(&image, &request.running).await? else {
            return Ok(LookupResponse::Imported);
        };
        if access::is_overridden(&self.settings.agent_dir, name::registry(&image))? {
            return Err(LookupError::HandWritten);
        }

        let mut secrets = Vec::new();
        for name in &request.pull_secrets {
            // As in a pull, a Secret that cannot be read grants nothing.
            let secret = self.client.get::<Secret>(Some(&request.namespace), name);
            secrets.extend(secret.await);
        }
        let mut logins = credentials::for_image(&secrets, &image);
        logins.extend(self.node_logins(&image));

        let lookup = Lookup {
            image: &image,
            running,
            lists_tags: request.lists_tags,
            architecture: self.settings.architecture,
            logins: logins.into_iter().map(|login| login.auth).collect(),
            proxies: Proxies::from_environment(),
            rate_limits: &self.rate_limits,
        };
        Ok(lookup.run(&self.settings.registries).await)
    }

    /// `None` if the name stands for an import or an archive.
    async fn running_image(
        &self,
        image: &str,
        reference: &str,
    ) -> Result<Option<RunningImage>, LookupError> {
        // What Docker has built is imported under a digest, and not under its tag.
        let with_digest = reference.contains('@').then(|| canonical(reference));
        let own_names = Vec::from_iter(with_digest.as_deref().into_iter().chain([image]));
        let archives = self.imported.borrow().clone().unwrap_or_default();
        for name in &own_names {
            if archives.contains(*name) || self.import_details(name).await?.is_some() {
                return Ok(None);
            }
        }

        let mut running = RunningImage::default();
        let mut names = Vec::from_iter(with_digest.clone());
        if let Some(local) = self
            .status(with_digest.as_deref().unwrap_or(reference))
            .await?
        {
            if self.records.get(&local.id).is_some_and(|record| {
                own_names
                    .iter()
                    .any(|name| record.imported_as.contains(*name))
            }) {
                return Ok(None);
            }
            running.id = Some(local.id);
            names.extend(local.repo_digests);
        }

        names.retain(|name| is_digest_of(name, image));
        let digests = names.iter().filter_map(|name| name.split_once('@'));
        running.digests = digests.map(|(_, digest)| digest.to_owned()).collect();
        // Only a pull gives an image a digest in its repository.
        Ok((!running.digests.is_empty()).then_some(running))
    }
}

impl Lookup<'_> {
    /// Tries each mirror, and on it each login, until one knows the tag.
    async fn run(&self, registries: &Registries) -> LookupResponse {
        let mut errors = Vec::new();
        for host in registries.hosts(name::registry(self.image)) {
            let attempts = async {
                let mut result = Err(RegistryError::Denied);
                for login in login::for_host(&self.logins, &host.host, host.is_mirror) {
                    let mut repository =
                        Repository::new(&host, self.image, login, &self.proxies, self.rate_limits);
                    result = if self.lists_tags {
                        self.list(&mut repository).await
                    } else {
                        self.compare(&mut repository).await
                    };
                    // Some registries hide a private repository behind a 404.
                    if !matches!(
                        result,
                        Err(RegistryError::Denied
                            | RegistryError::NotFound
                            | RegistryError::NoTagList)
                    ) {
                        break;
                    }
                }
                result
            };
            let (patience, too_slow) = if self.lists_tags {
                (LIST_TIMEOUT, RegistryError::TooManyTags)
            } else {
                (HOST_TIMEOUT, RegistryError::Timeout)
            };
            match timeout(patience, attempts).await.unwrap_or(Err(too_slow)) {
                Ok(response) => return response,
                Err(error) => errors.push((host.host, error)),
            }
        }

        // If one host has responded, it may serve another image.
        let mut kinds = Vec::from_iter(errors.iter().map(|(_, error)| error.kind()));
        kinds.dedup();
        let kind = match kinds[..] {
            [kind] => kind,
            _ => FailureKind::Other,
        };
        let messages = errors.iter().map(|(host, error)| format!("{host} {error}"));
        failed(Vec::from_iter(messages).join("; "), kind)
    }

    fn tag(&self) -> &str {
        self.image.rsplit(':').next().unwrap_or_default()
    }

    async fn list(&self, repository: &mut Repository<'_>) -> Result<LookupResponse, RegistryError> {
        let Some(running) = VersionTag::parse(self.tag()) else {
            return Ok(LookupResponse::Listed(NewerTags::default()));
        };
        let is_wanted = |tag: &str| tag == self.tag() || running.is_followed_by(tag);
        let tags = repository.tags(is_wanted).await?;
        // Such a list is incomplete, and does not show that the tag is the newest.
        if tags.is_empty() {
            return Err(RegistryError::NoTagList);
        }
        Ok(LookupResponse::Listed(running.newest(&tags)))
    }

    async fn compare(
        &self,
        repository: &mut Repository<'_>,
    ) -> Result<LookupResponse, RegistryError> {
        let tag = self.tag();
        // Registries do not count a HEAD as a pull, and it settles most lookups.
        let digest = repository.digest_of(tag).await?;
        if digest.is_some_and(|digest| self.running.digests.contains(&digest)) {
            return Ok(LookupResponse::Unchanged);
        }

        // An index also changes when only another platform's image does.
        let newest = repository.resolve(tag, self.architecture).await?;
        let running_id = match (&self.running.id, self.running.digests.first()) {
            (None, Some(digest)) => match repository.resolve(digest, self.architecture).await {
                Ok(running) => Some(running.id),
                Err(RegistryError::NotFound) => None,
                Err(error) => return Err(error),
            },
            (id, _) => id.clone(),
        };
        if running_id.as_ref() == Some(&newest.id) {
            return Ok(LookupResponse::Unchanged);
        }
        Ok(LookupResponse::Changed {
            digest: newest.digest,
            id: newest.id,
        })
    }
}
