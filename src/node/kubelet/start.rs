//! Starting containers, one after another. Upstream counterpart: `startContainer` of `kuberuntime`.

use std::sync::Arc;

use k8s_openapi::api::core::v1::{Container, Pod, PodStatus, ResourceRequirements};
use sampan_cri::runtime::v1::{
    ContainerConfig, CreateContainerRequest, Mount, PodSandboxConfig, RemoveContainerRequest,
    StartContainerRequest, StopContainerRequest,
};
use sampan_types::keys;
use tokio::time::Duration;

use crate::config::security::Profiles;
use crate::config::{self, container, sandbox};
use crate::context::Context;
use crate::dirs::PodDirs;
use crate::env::{EnvSources, Environment, environment};
use crate::events::container_reference;
use crate::images::LocalImage;
use crate::mounts::image::DeclaredVolumes;
use crate::objects::PodObjects;
use crate::pod::{self, ContainerKind};
use crate::retained::{self, NextRun};
use crate::runtime::binaries::CRUN;
use crate::runtime::features::{self, Feature, FeatureError};
use crate::runtime::shims;
use crate::state::{PodRuntime, RunState, Sandbox};
use crate::updates::{self, RunKind};
use crate::user_namespaces::{self, IdRange};
use crate::volumes::{MountedVolumes, deadline};
use crate::worker::disk::PodFileLock;
use crate::worker::jobs::{JobContext, KillRequest};
use crate::{docker, env_file, hooks, host_devices, hosts, mounts, resolv, strays, text};

/// Why a container did not start.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ContainerStartError {
    pub reason: String,
    pub message: String,
}

/// Progress that a start sequence reports to its worker.
#[derive(Debug, Clone, PartialEq)]
pub enum StartProgress {
    /// The container exists and its process runs; its hook may still be busy.
    Running(Box<StartedRun>),
    Started(String),
    Failed(String, ContainerStartError),
}

/// A started run and the resources applied to it.
#[derive(Debug, Clone, PartialEq)]
pub struct StartedRun {
    pub id: String,
    pub resources: ResourceRequirements,
    pub pod_resources: Option<ResourceRequirements>,
}

/// A sequence of containers to start in one sandbox.
pub struct StartSequence {
    pub context: Arc<Context>,
    pub pod: Arc<Pod>,
    pub dirs: PodDirs,
    pub sandbox: Sandbox,
    pub runtime: PodRuntime,
    pub volumes: MountedVolumes,
    pub objects: Arc<PodObjects>,
    pub disk: Arc<PodFileLock>,
    pub names: Vec<String>,
    /// Held during `StartContainer`, which must not be cancelled: containerd would leave a task that cannot be removed.
    pub start_call: Arc<tokio::sync::Mutex<()>>,
    /// As last reported.
    pub status: PodStatus,
}

impl StartSequence {
    /// Starts all; a plain init container that fails ends the sequence.
    pub async fn run(self, report: impl Fn(StartProgress)) {
        let (attempt, group) = (self.sandbox.attempt, self.sandbox.shim_group.as_deref());
        let config = match sandbox_config(&self.context, &self.pod, &self.dirs, attempt, group) {
            Ok(config) => config,
            Err(message) => {
                for name in &self.names {
                    let failure = config_failure(message.clone());
                    report(StartProgress::Failed(name.clone(), failure));
                }
                return;
            }
        };
        for name in &self.names {
            let Some((kind, container)) = pod::find_container(&self.pod, name) else {
                continue;
            };
            match self.start(&container, &config, &report).await {
                Ok(()) => report(StartProgress::Started(name.clone())),
                Err(failure) => {
                    report(StartProgress::Failed(name.clone(), failure));
                    if kind == ContainerKind::Init && !pod::is_sidecar(&container) {
                        return;
                    }
                }
            }
        }
    }

    fn note(&self, container: &Container, warning: bool, reason: &str, message: String) {
        let about = container_reference(&self.pod, &container.name);
        self.context
            .recorder
            .record(about, warning, reason, message);
    }

    fn failed(&self, container: &Container, failure: ContainerStartError) -> ContainerStartError {
        if user_namespaces::is_requested(&self.pod) {
            crate::metrics::count_user_namespace(false);
        }
        self.note(
            container,
            true,
            "Failed",
            format!("Error: {}", failure.message),
        );
        failure
    }

    async fn start(
        &self,
        container: &Container,
        sandbox: &PodSandboxConfig,
        report: &impl Fn(StartProgress),
    ) -> Result<(), ContainerStartError> {
        let puller = &self.context.puller;
        let image = puller.ensure(&self.pod, container, sandbox).await;
        let image = image.map_err(|missing| {
            self.note(
                container,
                true,
                "Failed",
                format!("Error: {}", missing.reason),
            );
            ContainerStartError {
                reason: missing.reason.to_owned(),
                message: missing.message,
            }
        })?;
        let restart_count = self.restart_count(container);
        let run = if restart_count == 0 {
            RunKind::First
        } else {
            RunKind::Restart
        };
        // Before the snapshot of an update, which needs the SQLite logs that the previous Pod hands back.
        let next_run = Box::pin(retained::claim(self, container, &image.id, restart_count)).await;
        let next_run =
            next_run.map_err(|error| self.failed(container, create_failure(error.to_string())))?;
        // Before the configuration, which may fill a volume from the image.
        Box::pin(updates::report(
            &self.context,
            &self.pod,
            &self.volumes,
            container,
            &image.id,
            run,
            self.runtime.latest(&container.name).is_none(),
        ))
        .await
        .map_err(|deferred| {
            let failure = ContainerStartError {
                reason: deferred.reason.to_owned(),
                message: deferred.message,
            };
            self.failed(container, failure)
        })?;
        let mut config = self
            .configure(container, image, restart_count)
            .await
            .map_err(|message| self.failed(container, config_failure(message)))?;
        let supported = self.require_user_namespace().await;
        supported.map_err(|message| self.failed(container, config_failure(message)))?;
        user_namespaces::join(&mut config, sandbox);
        if restart_count > 0 {
            self.resize_pod_cgroup().await;
        }
        self.stop_predecessors(container).await?;
        let launch = Box::pin(self.launch(container, &config, sandbox, next_run.as_ref()));
        let id = self.context.start_limit.run(launch).await?;
        self.note(container, false, "Started", "Container started".to_owned());
        report(StartProgress::Running(Box::new(StartedRun {
            id: id.clone(),
            resources: container.resources.clone().unwrap_or_default(),
            pod_resources: pod::spec(&self.pod).resources.clone(),
        })));
        self.link_log(container, &id, restart_count);
        self.after_start(container, &id).await
    }

    async fn stop_predecessors(&self, container: &Container) -> Result<(), ContainerStartError> {
        let has_ended = |cgroup: &str| {
            let mut runs = self.runtime.runs(&container.name);
            runs.any(|run| run.state != RunState::Running && cgroup.contains(&run.id))
        };
        let stopped = strays::stop(&self.context, &self.pod, has_ended).await;
        stopped.map_err(|error| self.failed(container, run_failure(error.to_string())))
    }

    /// Creates and starts the container, and returns its ID. A start that fails because the machine stalled is
    /// repeated, and does not count as a run.
    async fn launch(
        &self,
        container: &Container,
        config: &ContainerConfig,
        sandbox: &PodSandboxConfig,
        next_run: Option<&NextRun>,
    ) -> Result<String, ContainerStartError> {
        const MAX_ATTEMPTS: u32 = 5;
        let runtime = &self.context.runtime;
        let mut attempts = 0;
        loop {
            let id = self.create(container, config.clone(), sandbox).await?;
            if let Some(next_run) = next_run
                && let Err(error) = Box::pin(next_run.attach(self, container, &id)).await
            {
                // If this fails too, the planner replaces the run that never started.
                drop(
                    runtime
                        .remove_container(RemoveContainerRequest { container_id: id })
                        .await,
                );
                return Err(self.failed(container, create_failure(error.to_string())));
            }
            self.note(container, false, "Created", "Container created".to_owned());
            let request = StartContainerRequest {
                container_id: id.clone(),
            };
            let uninterrupted = self.start_call.lock().await;
            let Err(error) = runtime.start_container(request).await else {
                return Ok(id);
            };
            drop(uninterrupted);

            let message = text::message(&error).replace(&id, &container.name);
            let request = RemoveContainerRequest { container_id: id };
            let is_undone = shims::is_stalled_start(&message)
                && runtime.remove_container(request).await.is_ok();
            attempts += 1;
            if !is_undone || attempts == MAX_ATTEMPTS {
                if self.sandbox.is_on_crun {
                    self.context.report_crun_failure(&message);
                }
                return Err(self.failed(container, run_failure(message)));
            }
        }
    }

    /// A container that restarts takes the resources of the spec, which a resize may have raised
    /// beyond the pod's cgroup.
    async fn resize_pod_cgroup(&self) {
        let Some(cgroups) = self.context.cgroups.clone() else {
            return;
        };
        let pod = Arc::clone(&self.pod);
        let applied = self
            .disk
            .run(move || crate::worker::jobs::apply_cgroup(&cgroups, &pod));
        if let Some(Err(problem)) = applied.await {
            tracing::debug!(%problem, "failed to resize a pod's cgroup before a restart");
        }
    }

    async fn create(
        &self,
        container: &Container,
        config: ContainerConfig,
        sandbox: &PodSandboxConfig,
    ) -> Result<String, ContainerStartError> {
        let request = CreateContainerRequest {
            pod_sandbox_id: self.sandbox.id.clone(),
            config: Some(config),
            sandbox_config: Some(sandbox.clone()),
        };
        let created = docker::create::container(&self.context, &self.pod, container, request);
        let created = Box::pin(created).await;
        created.map_err(|error| self.failed(container, create_failure(error.to_string())))
    }

    async fn configure(
        &self,
        container: &Container,
        image: LocalImage,
        restart_count: u32,
    ) -> Result<ContainerConfig, String> {
        let context = &self.context;
        // A static pod may host the API server, so it must not wait for the Service informer.
        if !pod::is_static(&self.pod) {
            context.services.synced().await;
        }
        let namespace = pod::namespace(&self.pod);
        let mut services = context.services.list(Some(namespace));
        if namespace != "default" {
            services.extend(context.services.get(Some("default"), "kubernetes"));
        }
        let around = context.downward_api_for(self.pod_ips());
        self.probe_volumes(container).await?;
        let (unresolved, volumes) = (container.clone(), self.volumes.clone());
        let resolved = self
            .disk
            .run(move || env_file::resolve(unresolved, &volumes))
            .await;
        let resolved = resolved.ok_or("the pod is being stopped")??;
        let environment = environment(&EnvSources {
            pod: &self.pod,
            container: &resolved,
            objects: &*self.objects,
            services: &services,
            downward_api: &around,
        })?;
        let identity = Box::pin(docker::prepare(self, container, &image.id, &environment))
            .await
            .map_err(|error| error.to_string())?;
        let mounts = self.mounts(container, &image.id, &environment).await?;
        let seccomp_dir = context.dirs.seccomp.to_string_lossy();
        let mut config = container::render(container::ContainerInputs {
            pod: &self.pod,
            container,
            restart_count,
            image_ref: image.id,
            image_user: identity.user().unwrap_or(image.user),
            environment: &environment,
            mounts,
            target: self.target(container)?,
            profiles: Profiles {
                seccomp_dir: &seccomp_dir,
            },
            node_memory: context.node_memory,
            cgroup_files: context.container_files(),
        })?;
        identity.add_groups(&mut config);
        mounts::add_groups(&self.volumes, &mut config);
        self.limit_recursive_mounts(container, &mut config).await?;
        config.devices = mounts::devices(container, &self.volumes)?;
        self.grant_host_devices(container, &mut config).await?;
        let claimed = context.dra.devices(&self.pod, &self.dirs, container).await;
        config.cdi_devices = claimed.map_err(|error| error.to_string())?;
        context
            .devices
            .allocate(&self.pod, &self.dirs, container, &mut config)
            .await?;
        let mut limits = config.linux.iter().flat_map(|linux| &linux.resources);
        let mut cgroups = context.cgroups.iter();
        if limits.any(|limits| limits.memory_limit_in_bytes > 0)
            && cgroups.any(|cgroups| !cgroups.hierarchy().has_controller("memory"))
        {
            return Err(
                "cannot enforce the memory limit: the memory cgroup is disabled on this node; \
                        `sampan check` on the node shows how to enable it"
                    .to_owned(),
            );
        }
        Ok(config)
    }

    async fn grant_host_devices(
        &self,
        container: &Container,
        config: &mut ContainerConfig,
    ) -> Result<(), String> {
        if pod::annotation(&self.pod, keys::DEVICES).is_none() {
            return Ok(());
        }
        let pod = Arc::clone(&self.pod);
        let container = container.clone();
        let found = self
            .disk
            .run(move || host_devices::find(&pod, &container, &mut |_| {}));
        let found = found.await.ok_or("the pod is being stopped")?;
        host_devices::grant(&found.map_err(|error| error.to_string())?, config);
        Ok(())
    }

    /// On a runtime without recursive read-only mounts, `IfPossible` falls back to a plain one and `Enabled` fails.
    async fn limit_recursive_mounts(
        &self,
        container: &Container,
        config: &mut ContainerConfig,
    ) -> Result<(), String> {
        if !config.mounts.iter().any(|mount| mount.recursive_read_only) {
            return Ok(());
        }
        let mut wanted = container.volume_mounts.iter().flatten();
        let is_required =
            wanted.any(|mount| mount.recursive_read_only.as_deref() == Some("Enabled"));

        let handler = if self.sandbox.is_on_crun {
            CRUN.to_owned()
        } else {
            self.context.runtime_handler(&self.pod).await?
        };
        match features::require(&self.context.runtime, &handler, Feature::RecursiveReadOnly).await {
            Err(FeatureError::Unsupported { .. }) if !is_required => {
                config
                    .mounts
                    .iter_mut()
                    .for_each(|mount| mount.recursive_read_only = false);
                Ok(())
            }
            result => result.map_err(|error| error.to_string()),
        }
    }

    /// The runtime may have been rolled back since it created the sandbox, and an older one would ignore the namespace.
    async fn require_user_namespace(&self) -> Result<(), String> {
        if !user_namespaces::is_requested(&self.pod) {
            return Ok(());
        }
        let handler = self.context.runtime_handler(&self.pod).await?;
        let supported = features::require(&self.context.runtime, &handler, Feature::UserNamespaces);
        supported.await.map_err(|error| error.to_string())
    }

    /// A volume may have stopped responding since it was mounted. The runtime would then hang as it creates the container.
    async fn probe_volumes(&self, container: &Container) -> Result<(), String> {
        let mounts = container.volume_mounts.iter().flatten();
        for volume in mounts.filter_map(|mount| self.volumes.get(&mount.name)) {
            deadline::probe(&volume.path)
                .await
                .map_err(|error| error.to_string())?;
        }
        Ok(())
    }

    /// Creates the symlink for log collectors in the background.
    fn link_log(&self, container: &Container, id: &str, restart_count: u32) {
        let Some(links) = self.context.log_links.clone() else {
            return;
        };
        let (pod, disk) = (Arc::clone(&self.pod), Arc::clone(&self.disk));
        let (name, id) = (container.name.clone(), id.to_owned());
        sampan_util::task::spawn("log-link", async move {
            let linked = disk.run(move || links.add(&pod, &name, &id, restart_count));
            if let Some(Err(error)) = linked.await {
                tracing::debug!(%error, "failed to create a container log symlink");
            }
        });
    }

    fn pod_ips(&self) -> &[String] {
        if pod::is_host_network(&self.pod) {
            &self.context.downward_api.host_ips
        } else {
            &self.sandbox.ips
        }
    }

    async fn mounts(
        &self,
        container: &Container,
        image: &str,
        environment: &Environment,
    ) -> Result<Vec<Mount>, String> {
        let mut volumes = pod::spec(&self.pod).volumes.iter().flatten();
        let declared = if volumes.any(|volume| volume.persistent_volume_claim.is_some()) {
            let images = sampan_cri::Images::new(self.context.channel.clone());
            DeclaredVolumes::of(&images, image)
                .await
                .map_err(|error| text::message(&error))?
        } else {
            DeclaredVolumes::default()
        };

        let (pod, container) = (Arc::clone(&self.pod), container.clone());
        let (dirs, volumes) = (self.dirs.clone(), self.volumes.clone());
        let (environment, pod_ips) = (environment.clone(), self.pod_ips().to_vec());
        let cluster_domain = self.context.names.cluster_domain.clone();
        let context = Arc::clone(&self.context);
        self.disk
            .run(move || {
                let logs = dirs.container_logs(&container.name);
                std::fs::create_dir_all(&logs).map_err(|error| {
                    format!(
                        "create container log directory for container {} failed: {error}",
                        container.name
                    )
                })?;
                mounts::prepare(&mounts::MountInputs {
                    pod: &pod,
                    container: &container,
                    dirs: &dirs,
                    volumes: &volumes,
                    environment: &environment,
                    pod_ips: &pod_ips,
                    cluster_domain: &cluster_domain,
                    declared: &declared,
                    warn: &|message| context.recorder.warning(&*pod, "HiddenFiles", message),
                })
            })
            .await
            .unwrap_or_else(|| Err("the pod is being stopped".to_owned()))
    }

    /// One more than the last run, or than the newest log of a run the runtime has forgotten.
    fn restart_count(&self, container: &Container) -> u32 {
        if let Some(latest) = self.runtime.latest(&container.name) {
            return latest.restart_count + 1;
        }
        let logs = self.dirs.container_logs(&container.name);
        let Ok(entries) = std::fs::read_dir(logs) else {
            return 0;
        };
        let runs = entries.flatten().filter_map(|entry| {
            let name = entry.file_name();
            let (count, rest) = name.to_str()?.split_once('.')?;
            rest.starts_with("log").then_some(())?;
            count.parse::<u32>().ok()
        });
        let reported = crate::status::min_restart_count(&self.status, &container.name);
        runs.max().map_or(0, |last| last + 1).max(reported)
    }

    /// The id of an ephemeral container's target container.
    fn target(&self, container: &Container) -> Result<Option<String>, String> {
        let spec = pod::spec(&self.pod);
        let mut ephemeral = spec.ephemeral_containers.iter().flatten();
        let target = ephemeral
            .find(|e| e.name == container.name)
            .and_then(|e| e.target_container_name.as_deref())
            .filter(|name| !name.is_empty());
        let Some(target) = target else {
            return Ok(None);
        };
        match self.runtime.latest(target) {
            Some(instance) => Ok(Some(instance.id.clone())),
            None => Err(format!("unable to find target container {target}")),
        }
    }

    async fn after_start(
        &self,
        container: &Container,
        id: &str,
    ) -> Result<(), ContainerStartError> {
        let hook = container
            .lifecycle
            .as_ref()
            .and_then(|l| l.post_start.as_ref());
        let Some(hook) = hook else {
            return Ok(());
        };
        let pod_ip = self.pod_ips().first().cloned().unwrap_or_default();
        let done = hooks::run(&self.context.handlers, hook, container, id, &pod_ip).await;
        let Err(message) = done else {
            return Ok(());
        };
        tracing::info!(pod = %pod::describe(&self.pod), container = %container.name, %message, "a postStart hook failed");
        let words = "PostStartHook failed".to_owned();
        self.note(container, true, "FailedPostStartHook", words);
        let job = JobContext {
            context: Arc::clone(&self.context),
            pod: Arc::clone(&self.pod),
            dirs: self.dirs.clone(),
            disk: Arc::clone(&self.disk),
        };
        Box::pin(job.kill(KillRequest {
            id: id.to_owned(),
            name: container.name.clone(),
            message: "FailedPostStartHook".to_owned(),
            grace: crate::plan::termination_grace(&self.pod),
            pod_ip,
            has_hook_begun: false,
            failures: 0,
        }))
        .await;
        Err(ContainerStartError {
            reason: "PostStartHookError".to_owned(),
            message,
        })
    }
}

fn run_failure(message: String) -> ContainerStartError {
    ContainerStartError {
        reason: "RunContainerError".to_owned(),
        message,
    }
}

fn create_failure(message: String) -> ContainerStartError {
    ContainerStartError {
        reason: "CreateContainerError".to_owned(),
        message,
    }
}

fn config_failure(message: String) -> ContainerStartError {
    ContainerStartError {
        reason: "CreateContainerConfigError".to_owned(),
        message,
    }
}

/// Stops the container, killing it after `grace` seconds.
pub async fn stop_container(
    context: &Context,
    id: &str,
    grace: i64,
) -> Result<(), sampan_cri::Error> {
    /// Time for the runtime to clean up after a kill.
    const SLACK: Duration = Duration::from_secs(120);
    let request = StopContainerRequest {
        container_id: id.to_owned(),
        timeout: grace,
    };
    let wait = Duration::from_secs(u64::try_from(grace).unwrap_or_default()) + SLACK;
    match tokio::time::timeout(wait, context.runtime.stop_container(request)).await {
        Ok(Err(error)) if !error.is_not_found() => Err(error),
        // On a timeout, the next observation of the runtime decides what to do.
        _ => Ok(()),
    }
}

/// The configuration of the pod's sandbox, which goes with most calls about it.
pub fn sandbox_config(
    context: &Context,
    pod: &Pod,
    dirs: &PodDirs,
    attempt: u32,
    shim_group: Option<&str>,
) -> Result<PodSandboxConfig, String> {
    let (resolv, warnings) = resolv::for_pod(pod, &context.names, context.host_names.read());
    for warning in warnings {
        context.recorder.warning(pod, "DNSConfigForming", warning);
    }
    let hostname = if pod::is_host_network(pod) {
        String::new()
    } else {
        hosts::kernel_hostname(pod, &context.names.cluster_domain)?
    };
    let class = crate::qos::class(pod);
    let cgroups = context.cgroups.as_ref();
    let mut config = config::sandbox::render(sandbox::SandboxInputs {
        pod,
        attempt,
        resolv,
        hostname,
        confines_itself: context.settings.pause_confines_itself,
        is_runtime_managed: context.settings.is_runtime_managed,
        shim_group,
        log_directory: dirs.logs.to_string_lossy().into_owned(),
        cgroup_parent: cgroups
            .map(|c| c.pod_path(class, pod::uid(pod)))
            .unwrap_or_default(),
    });

    // Pod Security lets such a Pod run as root with `/proc` unmasked, so it must never start without its namespace.
    if user_namespaces::is_requested(pod) {
        let range = IdRange::read(&dirs.root).map_err(|error| error.to_string())?;
        let range = range.ok_or(
            "the Pod's sandbox has no user namespace: delete the Pod to have it created again",
        )?;
        range.apply_to_sandbox(&mut config);
    }
    Ok(config)
}
