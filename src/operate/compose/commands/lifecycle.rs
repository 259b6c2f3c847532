//! `sampan compose stop`, `start` and `restart`. As under Docker, they apply no change of the file.

use std::collections::BTreeSet;
use std::time::Duration;

use sampan_api::json::Json as _;
use sampan_volumes_backup_commands::DataChoice;
use serde_json::{Value, json};

use super::api::{WORKLOAD_KINDS, Write, is_ours, pod_spec, title};
use super::changes::{Change, Changes, known_services};
use super::down::next_to_stop;
use super::error::{CommandError, Result};
use super::{Choices, Session, UpOptions, convert_offline};
use crate::convert::names;
use crate::model::Project;
use crate::plan::{Container, Plan, Workload, WorkloadKind};

/// How long services may take to be ready after a start.
const START_TIMEOUT: Duration = Duration::from_secs(600);

/// The arguments of `stop`, `start` and `restart`.
#[derive(Clone, Debug, Default)]
pub struct StartOptions {
    pub services: Vec<String>,
    pub restarts: bool,
    pub no_deps: bool,
    pub timeout_seconds: Option<u32>,
    /// `None` after a restore or an undo, when older data is what the owner chose.
    pub newer_data: Option<DataChoice>,
}

impl Session {
    /// Ends the services' Pods, dependents first, and keeps all other objects.
    pub async fn stop(&self, project: Option<&Project>, options: &StartOptions) -> Result<()> {
        let live = self.workloads().await?;
        let mut pending = self.select(&live, project, &options.services).await?;
        let named = BTreeSet::from_iter(options.services.iter().map(|name| names::label(name)));
        for service in &options.services {
            let host = live.iter().find(|workload| has_service(workload, service));
            if let Some(host) = host.filter(|host| !named.contains(host.name())) {
                return Err(CommandError::SharedPod {
                    service: service.clone(),
                    host: host.name().to_owned(),
                });
            }
        }

        while !pending.is_empty() {
            let next = next_to_stop(&pending, project);
            let mut pods = Vec::new();
            for workload in next.iter().filter(|workload| !has_ended(workload)) {
                self.note(&format!("{}: stopping", workload.name()));
                self.scale(workload, 0).await?;
                pods.extend(self.stop_pods(workload, options.timeout_seconds).await?);
            }
            for pod in &pods {
                self.wait_until_gone(pod, options.timeout_seconds).await?;
            }
            pending.retain(|workload| !next.contains(workload));
        }
        Ok(())
    }

    /// Starts or restarts the services in the order of `depends_on`, and waits until they are ready.
    pub async fn start_services(
        &self,
        project: Option<&Project>,
        options: &StartOptions,
    ) -> Result<()> {
        let live = self.workloads().await?;
        let mut chosen = self.select(&live, project, &options.services).await?;
        if chosen.is_empty() {
            return Err(CommandError::NotCreated);
        }
        // Without a valid file, all start at once and with one replica.
        let planned =
            project.and_then(|project| convert_offline(project, &Choices::default(), "any").ok());
        let planned = planned.unwrap_or_default().workloads;
        let is_related = |other: &Value, own: &Value| {
            if options.restarts {
                depends(&planned, other, own) == Some(true)
            } else {
                depends(&planned, own, other).is_some()
            }
        };
        while let Some(related) = live.iter().find(|other| {
            !options.no_deps
                && !chosen.contains(other)
                && chosen.iter().any(|own| is_related(other, own))
        }) {
            chosen.push(related);
        }

        if let Some(choice) = options.newer_data {
            Box::pin(self.settle_newer_data(&chosen, choice)).await?;
            if let Some(project) = project {
                Box::pin(self.update_file_copies(project, &chosen)).await?;
            }
        }

        let mut plan = Plan::default();
        let mut changes = Changes::new();
        for object in chosen {
            if object["kind"] == "Job"
                && (options.restarts || is_stopped(object) || has_ended(object))
            {
                changes.insert(title(object), Change::Replace);
            } else if options.restarts || is_stopped(object) {
                changes.insert(title(object), Change::Start);
            }
            let own = planned
                .iter()
                .find(|workload| workload.name == object.name());
            plan.workloads.push(as_running(object, own));
        }
        let rollout = UpOptions {
            wait_timeout: Some(START_TIMEOUT),
            // Each Pod is deleted in its turn, and keeps its files. Its controller replaces it, so a lost connection leaves nothing stopped.
            force_recreate: options.restarts,
            stop_timeout_seconds: options.timeout_seconds,
            ..UpOptions::default()
        };
        self.roll_out(&plan, &changes, &rollout, None).await
    }

    /// The project's Deployments, StatefulSets and Jobs.
    pub(super) async fn workloads(&self) -> Result<Vec<Value>> {
        let mut workloads = Vec::new();
        for kind in WORKLOAD_KINDS {
            workloads.extend(self.list(kind).await?);
        }
        workloads.retain(|workload| is_ours(workload) && !workload.is_deleting());
        Ok(workloads)
    }

    /// Sets a workload's replicas. A Job without any is suspended.
    pub(super) async fn scale(&self, workload: &Value, replicas: i64) -> Result<()> {
        let spec = if workload["kind"] == "Job" {
            json!({"suspend": replicas == 0})
        } else {
            json!({"replicas": replicas})
        };
        let patch =
            json!({"kind": workload["kind"], "metadata": {"name": workload.name()}, "spec": spec});
        self.write(Write::Merge, &patch).await.map(drop)
    }

    /// The workloads of the named services, or else of all active ones.
    async fn select<'a>(
        &self,
        live: &'a [Value],
        project: Option<&Project>,
        services: &[String],
    ) -> Result<Vec<&'a Value>> {
        if self.record().await?.is_null() {
            return Err(CommandError::NotCreated);
        }
        let known = project.map(known_services).unwrap_or_default();
        for service in services {
            if !known.contains(&names::label(service))
                && !live.iter().any(|workload| has_service(workload, service))
            {
                return Err(CommandError::NoSuchService(service.clone()));
            }
        }

        let mut wanted = Vec::from_iter(services);
        if wanted.is_empty() {
            wanted.extend(project.iter().flat_map(|project| project.services.keys()));
        }
        let is_wanted = |workload: &&Value| {
            wanted.is_empty() || wanted.iter().any(|service| has_service(workload, service))
        };
        Ok(live.iter().filter(is_wanted).collect())
    }
}

pub(super) fn is_stopped(workload: &Value) -> bool {
    workload["spec"]["replicas"] == 0 || workload["spec"]["suspend"] == true
}

fn has_ended(workload: &Value) -> bool {
    workload
        .holds("Complete")
        .or(workload.holds("Failed"))
        .is_some()
}

fn containers(workload: &Value) -> impl Iterator<Item = &Value> {
    let spec = pod_spec(workload);
    spec.list("initContainers")
        .iter()
        .chain(spec.list("containers"))
}

fn has_service(workload: &Value, service: &str) -> bool {
    containers(workload).any(|container| container["name"] == names::label(service))
}

/// If one workload depends on the other, whether it restarts with it.
fn depends(planned: &[Workload], dependent: &Value, other: &Value) -> Option<bool> {
    let own = planned
        .iter()
        .find(|workload| workload.name == dependent.name())?;
    let dependencies = own
        .depends_on
        .iter()
        .filter(|dependency| dependency.workload == other.name());
    dependencies.map(|dependency| dependency.restart).max()
}

/// Describes a live workload as it is to run. The file supplies only the order, and the replicas after `stop`.
fn as_running(live: &Value, planned: Option<&Workload>) -> Workload {
    let metadata = json!({"name": live.name(), "namespace": live.namespace(), "labels": live["metadata"]["labels"]});
    let mut object = json!({"apiVersion": live["apiVersion"], "kind": live["kind"], "metadata": metadata, "spec": live["spec"]});
    let kind = match live.text("kind") {
        "Job" => WorkloadKind::Job,
        "StatefulSet" => WorkloadKind::StatefulSet,
        _ => WorkloadKind::Deployment,
    };
    if kind == WorkloadKind::Job {
        // The server generates these anew for the Job that replaces this one.
        if let Some(spec) = object["spec"].as_object_mut() {
            spec.retain(|key, _| key != "selector" && key != "suspend");
        }
        if let Some(labels) = object["spec"]["template"]["metadata"]["labels"].as_object_mut() {
            labels.retain(|key, _| !key.ends_with("controller-uid") && !key.ends_with("job-name"));
        }
    } else if is_stopped(live) {
        object["spec"]["replicas"] = planned.map_or(1, |workload| workload.replicas).into();
    }

    let describe = |container: &Value| Container {
        service: container.text("name").to_owned(),
        name: container.text("name").to_owned(),
        image_command: None,
        image: container.text("image").to_owned(),
        health_timeout: container.has("readinessProbe").then_some(START_TIMEOUT),
    };
    let replicas = object
        .int("spec.replicas")
        .max(object.int("spec.parallelism"));
    Workload {
        name: live.name().to_owned(),
        kind,
        replicas: u32::try_from(replicas).unwrap_or(1),
        containers: containers(live).map(describe).collect(),
        depends_on: planned
            .map(|workload| workload.depends_on.clone())
            .unwrap_or_default(),
        supporting: Vec::new(),
        object,
        claims: BTreeSet::new(),
        pins: Vec::new(),
        ports: Vec::new(),
        urls: Vec::new(),
    }
}
