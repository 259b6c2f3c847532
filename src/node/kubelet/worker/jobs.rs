//! The actions of a plan as futures, each returning a [`JobResult`] to the worker. A failed job
//! waits out its back-off before it returns, so that it is not retried at once.

use crate::cgroup::{self, Cgroups};
use crate::config;
use crate::context::Context;
use crate::dirs::PodDirs;
use crate::events::container_reference;
use crate::objects::PodObjects;
use crate::pod;
use crate::qos;
use crate::retained;
use crate::runtime::binaries::{CRUN, RUNC};
use crate::runtime::features::{self, Feature};
use crate::shim_groups::{ANNOTATION, Reservation};
use crate::start::{sandbox_config, stop_container};
use crate::state::PodRuntime;
use crate::text;
use crate::user_namespaces::{self, IdRange};
use crate::volumes::certificate::PodCertificates;
use crate::volumes::token::Tokens;
use crate::volumes::{self, MountedVolumes, resolve};
use crate::worker::disk::PodFileLock;
use crate::{docker, hooks, plan, strays};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Container, Pod, ResourceRequirements};
use sampan_client::{DeleteOptions, Patch};
use sampan_cri::Error;
use sampan_cri::runtime::v1::{
    RemoveContainerRequest, RemovePodSandboxRequest, RunPodSandboxRequest, StatusRequest,
    StopPodSandboxRequest, UpdateContainerResourcesRequest,
};
use sampan_reasons::kubelet::MOUNT_FAILED;
use sampan_util::task;
use serde_json::{Value, json};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

const RETRY: sampan_util::Backoff =
    sampan_util::Backoff::new(Duration::from_millis(500), Duration::from_secs(10));

/// The volumes that were set up, and whether that is all of them.
#[derive(Debug, Default)]
pub struct MountOutcome {
    pub volumes: MountedVolumes,
    pub tokens: Tokens,
    pub renew_at: Option<Timestamp>,
    pub is_complete: bool,
}

/// The resources applied to containers, and the error if any.
#[derive(Debug, Default)]
pub struct ResizeOutcome {
    pub applied: Vec<(String, ResourceRequirements)>,
    pub pod_resources: Option<ResourceRequirements>,
    pub error: Option<String>,
}

#[derive(Debug)]
pub enum JobResult {
    Mounted(Box<MountOutcome>),
    /// With its id.
    SandboxCreated(Result<String, ()>),
    /// The sequence that was to start these containers has ended.
    Started(Vec<String>),
    /// The `preStop` hook of the container with this id has ended.
    PreStopEnded(String),
    /// These three with the id, and whether it worked.
    Killed(String, bool),
    SandboxStopped(String, bool),
    Removed(String, bool),
    Resized(Box<ResizeOutcome>),
    Released(bool),
    Deleted(bool),
    Purged(bool),
    Reported(Option<Box<Pod>>),
}

/// A container to be stopped.
#[derive(Debug)]
pub struct KillRequest {
    pub id: String,
    pub name: String,
    pub message: String,
    pub grace: i64,
    /// The address for an HTTP hook. The Pod's status may lack it, as that of a static Pod does.
    pub pod_ip: String,
    /// Its `preStop` hook has been started before.
    pub has_hook_begun: bool,
    /// Attempts before this one that failed.
    pub failures: u32,
}

/// What every job of a pod needs.
#[derive(Clone)]
pub struct JobContext {
    pub context: Arc<Context>,
    pub pod: Arc<Pod>,
    pub dirs: PodDirs,
    pub disk: Arc<PodFileLock>,
}

pub(crate) fn apply_cgroup(cgroups: &Cgroups, pod: &Pod) -> Result<(), String> {
    let resources = cgroup::pod_resources(pod);
    cgroups
        .apply_pod(qos::class(pod), pod::uid(pod), &resources)
        .map_err(|error| format!("unable to ensure pod container exists: {error}"))
}

async fn pause(failures: u32) {
    tokio::time::sleep(RETRY.delay(failures)).await;
}

impl JobContext {
    fn warn(&self, reason: &str, message: String) {
        self.context.recorder.warning(&*self.pod, reason, message);
    }

    /// The work cannot be interrupted, and may be healthy: `fsGroup` takes long on many files.
    async fn warn_while_slow<T>(&self, work: impl Future<Output = T>) -> T {
        const INTERVAL: Duration = Duration::from_secs(120);
        let mut work = std::pin::pin!(work);
        loop {
            if let Ok(done) = tokio::time::timeout(INTERVAL, &mut work).await {
                return done;
            }
            let message = "Setting up the volumes takes over two minutes: a file system hangs, or fsGroup is \
                applied to many files (see fsGroupChangePolicy)";
            self.warn("FailedMount", message.to_owned());
        }
    }

    /// Sets up all volumes, or brings their content up to date.
    pub async fn mount(
        self,
        held: Arc<PodObjects>,
        certificates: Arc<PodCertificates>,
        mut tokens: Tokens,
        pod_ips: Vec<String>,
    ) -> JobResult {
        held.synced().await;
        certificates.wait_briefly().await;
        let trust_bundles = held.trust_bundles().await;
        tokens.key = self.context.token_key.clone();
        let around = self.context.downward_api_for(&pod_ips);
        let mut resolved = resolve::resolve_all(
            &resolve::VolumeSources {
                pod: &self.pod,
                objects: &*held,
                trust_bundles: trust_bundles.as_deref(),
                certificates: &certificates,
                downward_api: &around,
                client: &self.context.client,
                images: &self.context.image_volumes,
                recovery_file: self.context.settings.recovery_file.as_deref(),
            },
            &mut tokens,
        )
        .await;
        volumes::mount_external(
            &self.context,
            &self.pod,
            &self.dirs,
            &mut resolved,
            &mut tokens,
        )
        .await;
        let renew_at = resolved.renew_at;
        let pod = Arc::clone(&self.pod);
        let dirs = self.dirs.clone();
        let applied = self
            .disk
            .run(move || volumes::apply_all(&pod, &dirs, resolved));
        let applied = self.warn_while_slow(applied).await.unwrap_or_default();
        for warning in applied.warnings {
            self.warn(warning.reason, warning.message);
        }
        for (name, problem) in &applied.failed {
            let message = MOUNT_FAILED.format([name, problem]);
            self.warn("FailedMount", message);
        }
        JobResult::Mounted(Box::new(MountOutcome {
            volumes: applied.mounted,
            tokens,
            renew_at,
            is_complete: applied.failed.is_empty(),
        }))
    }

    pub async fn create_sandbox(
        self,
        attempt: u32,
        replaces: Option<String>,
        failures: u32,
    ) -> JobResult {
        if let Err(error) = self.context.dra.prepare(&self.pod, &self.dirs).await {
            let message = format!("Failed to prepare dynamic resources: {error}");
            self.warn("FailedPrepareDynamicResources", message);
            pause(failures).await;
            return JobResult::SandboxCreated(Err(()));
        }
        let created = self.try_create_sandbox(attempt, replaces).await;
        if user_namespaces::is_requested(&self.pod) {
            crate::metrics::count_user_namespace(created.is_ok());
        }
        match created {
            Ok(id) => JobResult::SandboxCreated(Ok(id)),
            Err(problem) => {
                let message = format!("Failed to create pod sandbox: {problem}");
                self.warn("FailedCreatePodSandBox", message);
                pause(failures).await;
                JobResult::SandboxCreated(Err(()))
            }
        }
    }

    async fn try_create_sandbox(
        &self,
        attempt: u32,
        replaces: Option<String>,
    ) -> Result<String, String> {
        // Nothing of a Pod should run when it needs a new sandbox.
        let stopped = strays::stop(&self.context, &self.pod, |_| true).await;
        stopped.map_err(|error| error.to_string())?;

        if let Some(old) = replaces {
            let message = "Pod sandbox changed, it will be killed and re-created.";
            self.context
                .recorder
                .normal(&*self.pod, "SandboxChanged", message);
            // Its network may still be set up although its process is gone.
            self.stop_sandbox_now(&old)
                .await
                .map_err(|e| text::grpc(&e))?;
        }
        self.prepare_host().await?;
        let image = self.context.ensure_sandbox_image().await;
        image.map_err(|error| format!("sandbox image: {}", sampan_util::chain(&error)))?;
        if let Some(image) = &self.context.settings.pause_image {
            let pulled = self
                .context
                .puller
                .ensure_private_sandbox_image(image)
                .await;
            pulled.map_err(|error| format!("sandbox image: {}", text::grpc(&error)))?;
        }
        let mut handler = self.context.runtime_handler(&self.pod).await?;
        let may_share_shim = handler.is_empty() || handler == RUNC;
        if handler.is_empty() {
            handler.push_str(Box::pin(self.context.default_handler(&self.pod)).await);
        }
        self.prepare_user_namespace(&handler).await?;
        Box::pin(self.warn_if_strict_groups_are_ignored()).await;
        let run = Box::pin(self.run_sandbox(attempt, &handler, may_share_shim));
        self.context.start_limit.run(run).await
    }

    /// The shim is reserved only now. If the founder of its group still waited for its turn, other Pods would give up
    /// on that group and start shims of their own.
    async fn run_sandbox(
        &self,
        attempt: u32,
        handler: &str,
        may_share_shim: bool,
    ) -> Result<String, String> {
        let reservation = self.reserve_shim(handler, may_share_shim).await?;
        let group = reservation.as_ref().map(Reservation::name);
        let request = RunPodSandboxRequest {
            config: Some(sandbox_config(
                &self.context,
                &self.pod,
                &self.dirs,
                attempt,
                group,
            )?),
            runtime_handler: handler.to_owned(),
        };
        let reply = self.context.runtime.run_pod_sandbox(request).await;
        let reply = reply.map_err(|error| text::grpc(&error));
        if let Err(message) = &reply
            && handler == CRUN
        {
            self.context.report_crun_failure(message);
        }
        let id = reply?.pod_sandbox_id;
        if self.context.shim_groups.pin(&id)
            && let Some(reservation) = reservation
        {
            reservation.confirm(&id);
        }
        Ok(id)
    }

    async fn reserve_shim(
        &self,
        handler: &str,
        may_share: bool,
    ) -> Result<Option<Reservation<'_>>, String> {
        let context = &self.context;
        let annotations = self.pod.metadata.annotations.as_ref();
        if context.settings.is_runtime_managed
            && annotations.is_some_and(|all| all.contains_key(ANNOTATION))
        {
            let message =
                format!("{ANNOTATION} has no effect: the node chooses which Pods share a shim");
            self.warn("AnnotationIgnored", message);
        }
        if !may_share {
            return Ok(None);
        }
        let groups = &context.shim_groups;
        let reserved = groups.reserve(&context.runtime, handler, pod::is_critical(&self.pod));
        reserved.await.map_err(|error| text::grpc(&error))
    }

    async fn warn_if_strict_groups_are_ignored(&self) {
        let context = pod::spec(&self.pod).security_context.as_ref();
        if context.and_then(|context| context.supplemental_groups_policy.as_deref())
            != Some("Strict")
        {
            return;
        }
        let status = self.context.runtime.status(StatusRequest::default()).await;
        if status.is_ok_and(|status| {
            status
                .features
                .is_none_or(|features| !features.supplemental_groups_policy)
        }) {
            let message = "supplementalGroupsPolicy: Strict needs containerd 2.0, so the containers also get the groups \
                that their image lists for their user";
            self.warn("SupplementalGroupsPolicyNotSupported", message.to_owned());
        }
    }

    /// Creates the pod's cgroup and log directory.
    async fn prepare_host(&self) -> Result<(), String> {
        let (pod, cgroups) = (Arc::clone(&self.pod), self.context.cgroups.clone());
        let logs = self.dirs.logs.clone();
        let made = self.disk.run(move || {
            cgroups.map_or(Ok(()), |cgroups| apply_cgroup(&cgroups, &pod))?;
            std::fs::create_dir_all(logs)
                .map_err(|error| format!("cannot create the log directory: {error}"))
        });
        made.await
            .unwrap_or_else(|| Err("the pod is being stopped".to_owned()))
    }

    async fn prepare_cgroup(&self) -> Result<(), String> {
        let Some(cgroups) = self.context.cgroups.clone() else {
            return Ok(());
        };
        let pod = Arc::clone(&self.pod);
        let made = self.disk.run(move || apply_cgroup(&cgroups, &pod));
        made.await.unwrap_or(Ok(()))
    }

    async fn prepare_user_namespace(&self, handler: &str) -> Result<(), String> {
        if !user_namespaces::is_requested(&self.pod) {
            return Ok(());
        }
        let supported = features::require(&self.context.runtime, handler, Feature::UserNamespaces);
        supported.await.map_err(|error| error.to_string())?;

        let dirs = self.dirs.clone();
        let range = self.disk.run(move || IdRange::allocate(&dirs)).await;
        range
            .ok_or("the pod is being stopped")?
            .map(drop)
            .map_err(|error| error.to_string())
    }

    /// Runs the `preStop` hook, if there is one and time remains, then stops the container. Retries
    /// skip both the event and the hook.
    pub async fn kill(self, kill: KillRequest) -> JobResult {
        let KillRequest {
            id,
            name,
            grace,
            failures,
            ..
        } = kill;
        let about = container_reference(&self.pod, &name);
        if failures == 0 {
            self.context
                .recorder
                .record(about, false, "Killing", kill.message);
        }
        let mut left = grace;
        let mut least = if grace > 0 { 1 } else { plan::MINIMUM_GRACE };
        if !kill.has_hook_begun
            && failures == 0
            && let Some(seconds) = self.run_pre_stop(&id, &name, &kill.pod_ip, grace).await
        {
            left -= seconds;
            least = plan::MINIMUM_GRACE;
        }
        let signalled =
            docker::stop_signal::send(&self.context, &self.pod, &name, &id, left.max(least));
        let stopped = stop_container(&self.context, &id, Box::pin(signalled).await).await;
        if let Err(error) = &stopped {
            let message = format!("error killing pod: {}", text::grpc(error));
            self.warn("FailedKillPod", message);
            pause(failures).await;
        }
        JobResult::Killed(id, stopped.is_ok())
    }

    /// Runs the `preStop` hook of a container that is killed later.
    pub async fn pre_stop(self, id: String, name: String, pod_ip: String, grace: i64) -> JobResult {
        self.run_pre_stop(&id, &name, &pod_ip, grace).await;
        JobResult::PreStopEnded(id)
    }

    /// Returns the seconds that the hook took; `None` if there is none, or no time for it.
    async fn run_pre_stop(&self, id: &str, name: &str, pod_ip: &str, grace: i64) -> Option<i64> {
        let (_, container) = pod::find_container(&self.pod, name).filter(|_| grace > 0)?;
        let hook = container.lifecycle.as_ref()?.pre_stop.as_ref()?;

        let started = Instant::now();
        let run = hooks::run(&self.context.handlers, hook, &container, id, pod_ip);
        let limit = Duration::from_secs(grace.unsigned_abs());
        if let Ok(Err(problem)) = tokio::time::timeout(limit, run).await {
            tracing::info!(pod = %pod::describe(&self.pod), container = name, %problem, "a preStop hook failed");
            let about = container_reference(&self.pod, name);
            let message = "PreStopHook failed".to_owned();
            self.context
                .recorder
                .record(about, true, "FailedPreStopHook", message);
        }
        Some(started.elapsed().as_secs().cast_signed())
    }

    async fn stop_sandbox_now(&self, id: &str) -> Result<(), Error> {
        self.context.shim_groups.leave(id).await;
        let request = StopPodSandboxRequest {
            pod_sandbox_id: id.to_owned(),
        };
        match self.context.runtime.stop_pod_sandbox(request).await {
            Err(error) if !error.is_not_found() => Err(error),
            _ => Ok(()),
        }
    }

    pub async fn stop_sandbox(self, id: String, failures: u32) -> JobResult {
        let stopped = self.stop_sandbox_now(&id).await;
        if let Err(error) = &stopped {
            self.warn(
                "FailedKillPod",
                format!("error killing pod: {}", text::grpc(error)),
            );
            pause(failures).await;
        }
        JobResult::SandboxStopped(id, stopped.is_ok())
    }

    async fn remove_container_now(&self, id: &str) -> Result<(), Error> {
        let request = RemoveContainerRequest {
            container_id: id.to_owned(),
        };
        match self.context.runtime.remove_container(request).await {
            Err(error) if !error.is_not_found() => Err(error),
            _ => Ok(()),
        }
    }

    /// Removes one run with its log.
    pub async fn remove_container(
        self,
        id: String,
        (name, restart_count): (String, u32),
        failures: u32,
    ) -> JobResult {
        if let Err(error) = self.remove_container_now(&id).await {
            tracing::debug!(%error, "failed to remove a container");
            pause(failures).await;
            return JobResult::Removed(id, false);
        }
        if let Some(links) = &self.context.log_links {
            links.remove(&self.pod, &name, &id);
        }
        let log = config::container::log_path(&name, restart_count);
        retained::save_logs(&self.context, self.dirs.logs.join(log)).await;
        crate::log_rotation::remove(&self.dirs.logs, &name, restart_count).await;
        JobResult::Removed(id, true)
    }

    /// Removes one run, and leaves its log.
    pub async fn free_container(self, id: String, failures: u32) -> JobResult {
        let removed = self.remove_container_now(&id).await;
        if let Err(error) = &removed {
            tracing::debug!(%error, "failed to remove a container");
            pause(failures).await;
        }
        JobResult::Removed(id, removed.is_ok())
    }

    async fn remove_sandbox_now(&self, id: &str) -> Result<(), Error> {
        let request = RemovePodSandboxRequest {
            pod_sandbox_id: id.to_owned(),
        };
        let removed = self.context.runtime.remove_pod_sandbox(request).await;
        self.context.shim_groups.unpin_unused();
        match removed {
            Err(error) if !error.is_not_found() => Err(error),
            _ => Ok(()),
        }
    }

    pub async fn remove_sandbox(self, id: String, failures: u32) -> JobResult {
        let removed = self.remove_sandbox_now(&id).await;
        if let Err(error) = &removed {
            tracing::debug!(%error, "failed to remove a sandbox");
            pause(failures).await;
        }
        JobResult::Removed(id, removed.is_ok())
    }

    /// Resizes running containers in place, along with the pod's cgroup.
    pub async fn resize(self, runs: Vec<(String, String)>, failures: u32) -> JobResult {
        self.note_resize("ResizeStarted", "Pod resize started", "");
        let outcome = match self.check_memory_limits(&runs).await {
            Ok(()) => self.apply_resize(runs).await,
            Err(error) => ResizeOutcome {
                error: Some(error),
                ..ResizeOutcome::default()
            },
        };
        match &outcome.error {
            None => self.note_resize("ResizeCompleted", "Pod resize completed", ""),
            Some(error) => {
                self.note_resize("ResizeError", "Pod resize error", error);
                pause(failures).await;
            }
        }
        JobResult::Resized(Box::new(outcome))
    }

    async fn check_memory_limits(&self, runs: &[(String, String)]) -> Result<(), String> {
        let Some(cgroups) = self.context.cgroups.clone() else {
            return Ok(());
        };
        let (pod, runs) = (Arc::clone(&self.pod), runs.to_vec());
        let check = move || super::memory_limits::check(&cgroups, &pod, &runs);
        self.disk.run(check).await.unwrap_or(Ok(()))
    }

    async fn apply_resize(&self, runs: Vec<(String, String)>) -> ResizeOutcome {
        // Growing needs the pod's bounds to grow first, shrinking needs them to shrink last.
        let _grown = self.prepare_cgroup().await;
        let mut outcome = ResizeOutcome {
            pod_resources: pod::spec(&self.pod).resources.clone(),
            ..ResizeOutcome::default()
        };
        for (id, name) in runs {
            match self.resize_container(&id, &name).await {
                Ok(resources) => outcome.applied.push((id, resources)),
                Err(error) => outcome.error = Some(error),
            }
        }
        if let Err(error) = self.prepare_cgroup().await {
            outcome.error.get_or_insert(error);
        }
        outcome
    }

    async fn resize_container(&self, id: &str, name: &str) -> Result<ResourceRequirements, String> {
        let Some((_, container)) = pod::find_container(&self.pod, name) else {
            return Err(format!("container {name} not found"));
        };
        let node_memory = self.context.node_memory;
        let files = self.context.container_files();
        let mut resources = config::container::resources(&self.pod, &container, node_memory, files);
        docker::create::set_memory(&self.context, &self.pod, &container, &mut resources);
        let request = UpdateContainerResourcesRequest {
            container_id: id.to_owned(),
            linux: Some(resources),
            ..UpdateContainerResourcesRequest::default()
        };
        let updated = self.context.runtime.update_container_resources(request);
        updated.await.map_err(|error| text::grpc(&error))?;
        Ok(container.resources.clone().unwrap_or_default())
    }

    fn note_resize(&self, reason: &str, words: &str, error: &str) {
        let spec = pod::spec(&self.pod);
        let rows = |containers: &[Container]| -> Vec<Value> {
            let row = |c: &Container| json!({"name": c.name, "resources": c.resources});
            containers.iter().map(row).collect()
        };
        let mut summary = json!({"containers": rows(&spec.containers),
            "generation": self.pod.metadata.generation});
        if let Some(init) = &spec.init_containers {
            summary["initContainers"] = Value::Array(rows(init));
        }
        if !error.is_empty() {
            summary["error"] = error.into();
        }
        let message = format!("{words}: {summary}");
        let recorder = &self.context.recorder;
        if error.is_empty() {
            recorder.normal(&*self.pod, reason, message);
        } else {
            recorder.warning(&*self.pod, reason, message);
        }
    }

    /// Takes down mounts, cgroup and the network of a dead sandbox once nothing runs any more.
    pub async fn release(self, dead_sandbox: Option<String>, failures: u32) -> JobResult {
        // A failure must not hold the volumes. The purge tries again.
        if let Some(id) = dead_sandbox
            && let Err(error) = self.stop_sandbox_now(&id).await
        {
            let message = format!("error killing pod: {}", text::grpc(&error));
            self.warn("FailedKillPod", message);
        }

        let dirs = self.dirs.clone();
        let cgroups = self.context.cgroups.clone();
        let uid = pod::uid(&self.pod).to_owned();
        if let Err(error) = Box::pin(retained::release(&self.context, &uid)).await {
            self.warn("FailedKillPod", format!("error killing pod: {error}"));
            pause(failures).await;
            return JobResult::Released(false);
        }
        let forgotten = match volumes::of_images(&dirs) {
            Ok(images) => self.context.image_volumes.forget(&uid, &images).await,
            Err(error) => Err(error.to_string()),
        };
        if let Err(problem) = forgotten {
            tracing::warn!(pod = %pod::describe(&self.pod), %problem, "failed to release a pod's image volumes");
            pause(failures).await;
            return JobResult::Released(false);
        }
        self.context.devices.release(&uid, &dirs).await;
        let is_unpublished = Box::pin(self.tear_down_csi()).await;
        let unprepared = self.context.dra.unprepare(&self.pod, &dirs).await;
        if let Err(error) = &unprepared {
            let message = format!("Failed to unprepare dynamic resources: {error}");
            self.warn("FailedUnprepareDynamicResources", message);
        }
        if !is_unpublished || unprepared.is_err() {
            // A driver may fail for days, and must not keep Secrets and network shares mounted meanwhile.
            let others = self.disk.run(move || volumes::release_all_but_csi(&dirs));
            if let Some(Err(error)) = others.await {
                tracing::warn!(pod = %pod::describe(&self.pod), %error, "failed to release a pod's files");
            }
            pause(failures).await;
            return JobResult::Released(false);
        }
        let released = self.disk.release(move || -> Result<(), String> {
            volumes::release(&dirs).map_err(|e| e.to_string())?;
            IdRange::release(&dirs);
            match cgroups {
                Some(cgroups) => cgroups.remove_pod(&uid).map_err(|e| e.to_string()),
                None => Ok(()),
            }
        });
        match released.await {
            Some(Ok(())) => JobResult::Released(true),
            other => {
                if let Some(Err(problem)) = other {
                    tracing::warn!(pod = %pod::describe(&self.pod), %problem, "failed to release a pod's files");
                }
                pause(failures).await;
                JobResult::Released(false)
            }
        }
    }

    /// Returns whether all CSI volumes are gone. Each failure gets an event.
    async fn tear_down_csi(&self) -> bool {
        let result = self.context.csi.tear_down(&self.dirs).await;
        for error in result.as_ref().err().into_iter().flatten() {
            let message = format!("UnmountVolume.TearDown failed: {error}");
            self.warn("FailedUnMount", message);
        }
        result.is_ok()
    }

    /// Deletes the Pod with a uid precondition. If it has been replaced, the watch reports that,
    /// which ends the retries.
    pub async fn delete(self, failures: u32) -> JobResult {
        let options = DeleteOptions::uid(pod::uid(&self.pod)).grace_period(0);
        let (namespace, name) = (pod::namespace(&self.pod), pod::name(&self.pod));
        let client = &self.context.client;
        match client.delete::<Pod>(Some(namespace), name, &options).await {
            Ok(()) => JobResult::Deleted(true),
            Err(error) if error.is_not_found() => JobResult::Deleted(true),
            Err(error) => {
                tracing::warn!(pod = %pod::describe(&self.pod), %error, "failed to delete a pod");
                pause(failures).await;
                JobResult::Deleted(false)
            }
        }
    }

    /// Removes everything that is left of a pod whose object is gone.
    pub async fn purge(self, runtime: PodRuntime, failures: u32) -> JobResult {
        match self.try_purge(runtime).await {
            Ok(()) => JobResult::Purged(true),
            Err(problem) => {
                tracing::warn!(pod = %pod::describe(&self.pod), %problem, "failed to clean up a pod");
                pause(failures).await;
                JobResult::Purged(false)
            }
        }
    }

    async fn try_purge(&self, runtime: PodRuntime) -> Result<(), String> {
        for instance in &runtime.instances {
            self.remove_container_now(&instance.id)
                .await
                .map_err(|e| text::grpc(&e))?;
        }
        for sandbox in &runtime.sandboxes {
            self.stop_sandbox_now(&sandbox.id)
                .await
                .map_err(|e| text::grpc(&e))?;
            self.remove_sandbox_now(&sandbox.id)
                .await
                .map_err(|e| text::grpc(&e))?;
        }
        retained::save_logs(&self.context, self.dirs.logs.clone()).await;
        let (root, logs) = (self.dirs.root.clone(), self.dirs.logs.clone());
        let (pod, links) = (Arc::clone(&self.pod), self.context.log_links.clone());
        let removed = task::spawn_blocking(move || {
            if let Some(links) = links {
                links.remove_all(&pod);
            }
            volumes::remove(&root)?;
            volumes::remove(&logs)
        });
        match removed.await {
            Ok(result) => result.map_err(|e| e.to_string()),
            Err(error) => Err(error.to_string()),
        }
    }

    /// Patches the status; the result has the updated Pod.
    pub async fn report(self, patch: Value, failures: u32) -> JobResult {
        let (namespace, name) = (pod::namespace(&self.pod), pod::name(&self.pod));
        let client = &self.context.client;
        let patch = Patch::Strategic(patch);
        let reply = client.patch_status::<Pod>(Some(namespace), name, &patch);
        match reply.await {
            Ok(pod) => JobResult::Reported(Some(Box::new(pod))),
            Err(error) => {
                if !error.is_not_found() {
                    tracing::warn!(pod = %pod::describe(&self.pod), %error, "failed to update a pod's status");
                }
                pause(failures).await;
                JobResult::Reported(None)
            }
        }
    }
}
