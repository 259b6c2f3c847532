//! Pulls container images. Upstream counterpart: `images/image_manager`.

mod credentials;
mod download;
mod fallback;
mod gc;
pub mod inspect;
pub mod lookup;
mod name;
pub mod protocol;
pub mod pull_records;
mod requested;
pub mod sharing;
mod site;
mod usage;
pub mod volumes;

use crate::backoff::go_duration;
use crate::config::security::ImageUser;
use crate::events::container_reference;
use crate::pod;
use crate::runtime::images::Imported;
use crate::settings::Settings;
use crate::text;
use crate::updates::ContainerImage;
use credentials::Login;
use download::{Download, Downloads, Resumption};
use fallback::{Fallback, NO_RESPONSE, SilentRegistries, is_outage};
use jiff::SignedDuration;
use k8s_openapi::api::core::v1::{Container, ObjectReference, Pod, Secret};
use protocol::Resolution;
use pull_records::PullRecords;
use requested::RequestedPulls;
use sampan_client::recorder::reference_to;
use sampan_client::{Client, Recorder};
use sampan_cri::import::Transfer;
use sampan_cri::runtime::v1::{
    AuthConfig, ImageSpec, ImageStatusRequest, PodSandboxConfig, PullImageRequest,
};
use sampan_cri::{Channel, Containerd, Images, Runtime};
use sampan_reasons::kubelet::{PULL_FAILED, USING_CACHED_IMAGE};
use sampan_util::task;
use sharing::{Sharing, TransferLocks};
use site::Tickets;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tokio::sync::{Semaphore, watch};
use tokio::time::Instant;

/// Why an image is unavailable; `reason` appears in the container's status.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ImageFailure {
    pub reason: &'static str,
    pub message: String,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LocalImage {
    /// The runtime's image ID.
    pub id: String,
    pub user: ImageUser,
}

struct ImageRequest<'a> {
    pod: &'a Pod,
    /// `None` for an image volume.
    container: Option<&'a Container>,
    /// What events refer to.
    about: ObjectReference,
    /// The name as the Pod spells it.
    asked: &'a str,
    policy: &'a str,
    sandbox: &'a PodSandboxConfig,
}

#[derive(Clone)]
pub struct Puller {
    images: Images,
    client: Client,
    recorder: Recorder,
    slots: Arc<Semaphore>,
    settings: Arc<Settings>,
    runtime: Runtime,
    containerd: Containerd,
    requested: RequestedPulls,
    sharing: Option<Sharing>,
    transfers: Arc<TransferLocks>,
    downloads: Arc<Downloads>,
    tickets: Arc<Tickets>,
    silent: Arc<SilentRegistries>,
    rate_limits: Arc<lookup::RateLimits>,
    imported: watch::Receiver<Imported>,
    records: PullRecords,
    gc: Arc<gc::GcState>,
}

impl Puller {
    pub fn new(
        channel: Channel,
        client: Client,
        recorder: Recorder,
        settings: &Arc<Settings>,
        sharing: Option<Sharing>,
        imported: watch::Receiver<Imported>,
    ) -> Self {
        Self {
            images: Images::new(channel.clone()),
            containerd: Containerd::new(channel.clone()),
            requested: RequestedPulls::default(),
            runtime: Runtime::new(channel),
            client,
            recorder,
            slots: Arc::new(Semaphore::new(settings.parallel_pulls)),
            settings: Arc::clone(settings),
            sharing,
            transfers: Arc::default(),
            downloads: Arc::default(),
            tickets: Arc::new(Tickets::new(site::MAX_TICKETS)),
            silent: Arc::default(),
            rate_limits: Arc::default(),
            imported,
            records: PullRecords::new(&settings.agent_dir),
            gc: Arc::new(gc::GcState::load(&settings.agent_dir)),
        }
    }

    pub fn images(&self) -> &Images {
        &self.images
    }

    /// Frees what interrupted downloads have stored, for a disk that is too full.
    async fn discard_suspended_downloads(&self) {
        if let Some(importer) = self.importer() {
            importer.discard_suspended_transfers().await;
        }
    }

    /// Ensures that the container's image is present, according to its pull policy.
    pub async fn ensure(
        &self,
        pod: &Pod,
        container: &Container,
        sandbox: &PodSandboxConfig,
    ) -> Result<LocalImage, ImageFailure> {
        let asked = container.image.as_deref().unwrap_or_default();
        let about = container_reference(pod, &container.name);
        let policy = container.image_pull_policy.as_deref().unwrap_or_default();
        self.get(&ImageRequest {
            pod,
            container: Some(container),
            about,
            asked,
            policy,
            sandbox,
        })
        .await
        .inspect(|image| {
            self.gc
                .record_use(&image.id, usage::container_key(pod, &container.name))
        })
    }

    /// The version of the local image `reference`, which a Pod calls `name`.
    pub(crate) async fn identify(&self, name: &str, reference: &str) -> ContainerImage {
        let mut image = ContainerImage::named(name);
        let Ok(Some(found)) = self.status(reference).await else {
            // A digest is no ID, and would pass for another version.
            if !reference.contains('@') {
                reference.clone_into(&mut image.id);
            }
            return image;
        };
        let canonical = sampan_cri::import::reference::canonical(name);
        let own = found
            .repo_digests
            .iter()
            .filter(|digest| protocol::is_digest_of(digest, &canonical));
        if let Some(pinned) = own.min().filter(|_| image.digest.is_empty()) {
            image.digest = ContainerImage::named(pinned).digest;
        }
        image.id = found.id;
        image
    }

    /// Like [`Self::ensure`], for an image volume.
    pub async fn ensure_for_volume(
        &self,
        pod: &Pod,
        asked: &str,
        policy: &str,
    ) -> Result<LocalImage, ImageFailure> {
        let sandbox = PodSandboxConfig::default();
        self.get(&ImageRequest {
            pod,
            container: None,
            about: reference_to(pod),
            asked,
            policy,
            sandbox: &sandbox,
        })
        .await
    }

    /// Pulls a missing sandbox image that needs the node's credentials; the runtime would pull it without them.
    pub async fn ensure_private_sandbox_image(&self, image: &str) -> Result<(), sampan_cri::Error> {
        let logins = self.node_logins(image);
        if !logins.is_empty() && self.find_local(image).await?.is_none() {
            self.pull_with(image, &logins, &PodSandboxConfig::default(), None)
                .await?;
        }
        Ok(())
    }

    async fn get(&self, request: &ImageRequest<'_>) -> Result<LocalImage, ImageFailure> {
        let ImageRequest {
            pod, asked, policy, ..
        } = *request;
        let about = request.about.clone();
        let image = name::with_default_tag(asked).map_err(|error| {
            let message = format!("Failed to apply default image tag {asked:?}: {error}");
            self.recorder
                .record(about.clone(), true, "InspectFailed", message.clone());
            ImageFailure {
                reason: "InvalidImageName",
                message,
            }
        })?;

        let resolution = self.resolve(pod, &image).await;
        if let Some(found) = Box::pin(self.get_import(request, &image, resolution.as_ref())).await?
        {
            return Ok(found);
        }

        if policy != "Always" {
            if let Some(found) = self.find(&about, &image).await?
                && self.may_use(pod, &image, &found.id).await
            {
                let message = format!(
                    "Container image {asked:?} already present on machine and can be accessed by the pod"
                );
                self.recorder.record(about, false, "Pulled", message);
                return Ok(found);
            }
            if policy == "Never" {
                let message =
                    format!("Container image {asked:?} is not present with pull policy of Never");
                self.recorder
                    .record(about, true, "ErrImageNeverPull", message.clone());
                return Err(ImageFailure {
                    reason: "ErrImageNeverPull",
                    message,
                });
            }
        }
        Box::pin(self.pull_or_fall_back(request, &image, resolution.as_ref())).await
    }

    /// An import takes the place of the registry, whatever the pull policy.
    async fn get_import(
        &self,
        request: &ImageRequest<'_>,
        image: &str,
        resolution: Option<&Resolution>,
    ) -> Result<Option<LocalImage>, ImageFailure> {
        let found = self.ensure_import(request.pod, image, resolution).await;
        if let (Err(error), Some(container), true) =
            (&found, request.container, self.settings.image_fallback)
            && let Some(previous) = self.previous_image(request.pod, container).await
            && self.may_use(request.pod, image, &previous.id).await
        {
            let message = format!(
                "The import of {image:?} cannot be copied, so the cached image {} is used: {error}",
                previous.id
            );
            self.note(request, true, USING_CACHED_IMAGE, message);
            return Ok(Some(previous));
        }

        let found = found.map_err(|error| {
            self.pull_failure(request, format!("cannot copy the imported image: {error}"))
        })?;
        if found.is_some() {
            self.note(
                request,
                false,
                "Pulled",
                format!("Container image {image:?} was imported into the cluster"),
            );
        } else if let Some(known) = resolution
            .filter(|known| known.imported.is_none() && !known.imported_architectures.is_empty())
        {
            let (imported, own) = (
                known.imported_architectures.join(", "),
                self.settings.architecture,
            );
            self.note(
                request,
                true,
                "ImageNotImported",
                format!("Image {image:?} was imported for {imported}, but this node is {own}"),
            );
        }
        Ok(found)
    }

    async fn pull_or_fall_back(
        &self,
        request: &ImageRequest<'_>,
        image: &str,
        resolution: Option<&Resolution>,
    ) -> Result<LocalImage, ImageFailure> {
        let fallback = self.fallback(request, image, resolution).await;
        let has_fallback = matches!(fallback, Fallback::Local(_) | Fallback::OnServers(_));
        self.note(
            request,
            false,
            "Pulling",
            format!("Pulling image {:?}", request.asked),
        );
        let asked_at = Instant::now();
        // An external runtime keeps track of its downloads itself.
        let download = self.begin_download(image).await.ok();
        let download = download.as_deref();
        if let Some(download) = download {
            if resolution.is_some() {
                self.prefetch(request.pod, download).await;
            }
            download.is_waiting.store(false, Ordering::Relaxed);
        }

        let pulled = self
            .pull(request, image, download, asked_at, has_fallback)
            .await;
        let is_resumable = pulled.as_ref().is_err_and(|error| is_outage(error));
        if let Some(download) = download.filter(|_| !is_resumable) {
            download.end_pull(&pulled).await;
        }
        let error = match pulled {
            Ok(found) => return Ok(found),
            Err(error) if is_resumable => error,
            Err(error) => return Err(self.pull_failure(request, error)),
        };

        let found = match fallback {
            Fallback::Local(found) => Ok(found),
            Fallback::OnServers(offers) => match download {
                Some(download) => self
                    .install(request.pod, download, &offers)
                    .await
                    .map_err(|cause| format!("{error}; cannot copy it from a server: {cause}")),
                None => Err(error.clone()),
            },
            Fallback::Missing(id) => Err(format!(
                "{error}; only {id}, which the workload last ran, may start without the registry"
            )),
            Fallback::Withheld => Err(format!(
                "{error}; the restart waits for the registry while the old Pods serve"
            )),
            Fallback::None => Err(error.clone()),
        };
        let found = found.map_err(|error| self.pull_failure(request, error))?;
        let message = format!(
            "The registry of {image:?} cannot be reached, so the cached image {} is used: {error}",
            found.id
        );
        self.note(request, true, USING_CACHED_IMAGE, message);
        Ok(found)
    }

    fn note(&self, request: &ImageRequest<'_>, is_warning: bool, reason: &str, message: String) {
        self.recorder
            .record(request.about.clone(), is_warning, reason, message);
    }

    fn pull_failure(&self, request: &ImageRequest<'_>, error: String) -> ImageFailure {
        self.note(
            request,
            true,
            "Failed",
            PULL_FAILED.format([&request.asked, &error]),
        );
        explain(request.asked, error)
    }

    /// Whether the Pod could have pulled the cached image itself.
    async fn may_use(&self, pod: &Pod, image: &str, id: &str) -> bool {
        match self.records.get(id) {
            Some(record) if !record.is_public => record.allows(&self.logins(pod, image).await),
            _ => true,
        }
    }

    /// An image that was there without a record, from an archive for example, stays usable by every Pod.
    async fn record_pull(&self, id: &str, before: Option<LocalImage>, login: Option<&Login>) {
        self.gc.record_use(id, None);
        if before.is_some_and(|before| before.id == id) && self.records.get(id).is_none() {
            return;
        }
        let (records, id, login) = (self.records.clone(), id.to_owned(), login.cloned());
        let added = task::spawn_blocking(move || records.add(&id, login.as_ref()));
        if let Ok(Err(error)) = added.await {
            tracing::warn!(%error, "failed to record which credentials pulled an image");
        }
    }

    async fn find(
        &self,
        about: &ObjectReference,
        image: &str,
    ) -> Result<Option<LocalImage>, ImageFailure> {
        self.find_local(image).await.map_err(|error| {
            let message = format!("Failed to inspect image {image:?}: {}", text::grpc(&error));
            self.recorder
                .record(about.clone(), true, "InspectFailed", message.clone());
            ImageFailure {
                reason: "ImageInspectError",
                message,
            }
        })
    }

    /// Looks up a local image. If it is missing, waits for the archive import and retries, to avoid
    /// a needless pull.
    async fn find_local(&self, image: &str) -> Result<Option<LocalImage>, sampan_cri::Error> {
        let mut imported = self.imported.clone();
        let is_complete = imported.borrow().is_some();
        let found = self.inspect(image).await?;
        if found.is_some() || is_complete {
            return Ok(found);
        }
        // The sender is dropped at shutdown.
        drop(imported.wait_for(Option::is_some).await);
        self.inspect(image).await
    }

    async fn status(
        &self,
        image: &str,
    ) -> Result<Option<sampan_cri::runtime::v1::Image>, sampan_cri::Error> {
        let request = ImageStatusRequest {
            image: Some(spec(image)),
            verbose: false,
        };
        Ok(self.images.image_status(request).await?.image)
    }

    async fn inspect(&self, image: &str) -> Result<Option<LocalImage>, sampan_cri::Error> {
        Ok(self.status(image).await?.map(|found| LocalImage {
            user: image_user(found.uid.map(|u| u.value), found.username),
            id: found.id,
        }))
    }

    /// Fails with the runtime's message. With a fallback, it does not wait long for a silent registry.
    async fn pull(
        &self,
        request: &ImageRequest<'_>,
        image: &str,
        download: Option<&Download>,
        asked_at: Instant,
        has_fallback: bool,
    ) -> Result<LocalImage, String> {
        let check_silence = || match has_fallback && self.silent.contains(image) {
            true => Err(NO_RESPONSE),
            false => Ok(()),
        };
        check_silence()?;
        // Pulls without a fallback may hold all slots for as long as containerd waits for a silent registry.
        let _slot = tokio::select! {
            slot = self.slots.acquire() => slot.ok(),
            () = tokio::time::sleep(self.settings.registry_timeout), if has_fallback => None,
        };
        check_silence()?;

        let (asked, started_at) = (request.asked, Instant::now());
        let logins = self.logins(request.pod, image).await;
        let before = self.inspect(image).await.unwrap_or_default();
        let pulled = tokio::select! {
            biased;
            pulled = self.pull_resuming(image, &logins, request.sandbox, download) => pulled,
            () = self.registry_silence(image), if has_fallback => return Err(NO_RESPONSE.to_owned()),
        };
        let (reference, login) = pulled.map_err(|error| text::grpc(&error))?;

        let found = self
            .status(&reference)
            .await
            .map_err(|error| text::grpc(&error))?;
        let id = found.as_ref().map_or(&reference, |found| &found.id);
        self.record_pull(id, before, login).await;
        let size = found.as_ref().map_or(0, |i| i.size);
        let took = |since: Instant| {
            let millis = i64::try_from(since.elapsed().as_millis()).unwrap_or(i64::MAX);
            go_duration(SignedDuration::from_millis(millis))
        };
        let message = format!(
            "Successfully pulled image {asked:?} in {} ({} including waiting). Image size: {size} bytes.",
            took(started_at),
            took(asked_at)
        );
        self.note(request, false, "Pulled", message);
        let user = found.map(|i| image_user(i.uid.map(|u| u.value), i.username));
        Ok(LocalImage {
            id: reference,
            user: user.unwrap_or_default(),
        })
    }

    /// Pulls without events, records who may use the image, and returns its ID.
    async fn pull_without_pod(
        &self,
        image: &str,
        logins: &[Login],
        download: Option<&Download>,
    ) -> Result<String, sampan_cri::Error> {
        let before = self.inspect(image).await?;
        let sandbox = PodSandboxConfig::default();
        let (id, login) = self
            .pull_resuming(image, logins, &sandbox, download)
            .await?;
        self.record_pull(&id, before, login).await;
        Ok(id)
    }

    /// Pulls again after a network error or with a new token, for as long as the pull gains data.
    async fn pull_resuming<'a>(
        &self,
        image: &str,
        logins: &'a [Login],
        sandbox: &PodSandboxConfig,
        download: Option<&Download>,
    ) -> Result<(String, Option<&'a Login>), sampan_cri::Error> {
        let Some(Download { transfer, .. }) = download else {
            return self.pull_with(image, logins, sandbox, None).await;
        };
        let mut resumption = Resumption::new(transfer.stored_bytes().await);
        loop {
            let error = match self.pull_with(image, logins, sandbox, Some(transfer)).await {
                Err(error) => error,
                pulled => return pulled,
            };
            let stored_bytes = transfer.stored_bytes().await;
            if !resumption
                .wait_to_pull(&error.to_string(), stored_bytes)
                .await
            {
                return Err(error);
            }
            tracing::info!(image, %error, "resuming an interrupted pull");
        }
    }

    /// Tries each login in turn, or pulls anonymously if there is none.
    async fn pull_with<'a>(
        &self,
        image: &str,
        logins: &'a [Login],
        sandbox: &PodSandboxConfig,
        transfer: Option<&Transfer>,
    ) -> Result<(String, Option<&'a Login>), sampan_cri::Error> {
        let pull = |auth: Option<AuthConfig>| {
            let request = PullImageRequest {
                image: Some(spec(image)),
                auth,
                sandbox_config: Some(sandbox.clone()),
            };
            async move {
                match transfer {
                    Some(transfer) => transfer.pull(request).await,
                    None => self.images.pull_image(request).await,
                }
            }
        };
        let mut last = None;
        for login in logins {
            match pull(Some(login.auth.clone())).await {
                Ok(reply) => return Ok((reply.image_ref, Some(login))),
                // An outage must not hide an earlier refusal.
                Err(error) if last.is_some() && is_outage(&error.to_string()) => {}
                Err(error) => last = Some(error),
            }
        }
        match last {
            Some(error) => Err(error),
            None => Ok((pull(None).await?.image_ref, None)),
        }
    }

    async fn logins(&self, pod: &Pod, image: &str) -> Vec<Login> {
        let names = pod::spec(pod).image_pull_secrets.iter().flatten();
        let (mut secrets, mut missing) = (Vec::new(), Vec::new());
        // Charts render an empty name where no secret is set.
        for reference in names.filter(|reference| !reference.name.is_empty()) {
            let namespace = Some(pod::namespace(pod));
            match self.client.get::<Secret>(namespace, &reference.name).await {
                Ok(secret) => secrets.push(secret),
                Err(_) => missing.push(reference.name.as_str()),
            }
        }
        if !missing.is_empty() {
            let message = format!(
                "Unable to retrieve some image pull secrets ({}); attempting to pull the image may not succeed.",
                missing.join(", ")
            );
            self.recorder
                .warning(pod, "FailedToRetrieveImagePullSecret", message);
        }
        let mut logins = credentials::for_image(&secrets, image);
        logins.extend(self.node_logins(image));
        logins
    }

    fn node_logins(&self, image: &str) -> Vec<Login> {
        let all = self
            .settings
            .registries
            .credentials(name::registry(image))
            .into_iter();
        all.map(|auth| Login { auth, secret: None }).collect()
    }
}

fn spec(image: &str) -> ImageSpec {
    ImageSpec {
        image: image.to_owned(),
        ..ImageSpec::default()
    }
}

/// An image that names no user runs as root.
fn image_user(uid: Option<i64>, name: String) -> ImageUser {
    let is_named = !name.is_empty();
    ImageUser {
        uid: uid.or((!is_named).then_some(0)),
        name: if uid.is_some() { String::new() } else { name },
    }
}

/// Two failures have their own reasons, which the runtime prefixes to its message.
fn explain(asked: &str, error: String) -> ImageFailure {
    let marks = [
        ("RegistryUnavailable", "the registry is unavailable"),
        (
            "SignatureValidationFailed",
            "the signature validation failed",
        ),
    ];
    for (reason, words) in marks {
        if let Some(rest) = error.strip_prefix(reason) {
            return ImageFailure {
                reason,
                message: format!("image pull failed for {asked} because {words}{rest}"),
            };
        }
    }
    ImageFailure {
        reason: crate::status::ERR_IMAGE_PULL,
        message: error,
    }
}
