//! `sampan compose ps`: the project's containers, as the cluster alone knows them.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use sampan_api::json::Json as _;
use serde::Serialize;
use serde_json::{Value, json};

use super::Session;
use super::api::{container_status, has_finished, pod_spec, workload_of};
use super::changes::known_services;
use super::error::{CommandError, Result};
use super::lifecycle::is_stopped;
use super::summary::external_addresses;
use crate::convert::names;
use crate::model::Project;

/// A container, with the field names and states of `docker compose ps`.
#[derive(Clone, Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct ContainerRow {
    /// The name of its Pod, or of its workload after `stop`.
    pub name: String,
    pub service: String,
    pub image: String,
    pub state: ContainerState,
    /// Empty without a health check.
    pub health: &'static str,
    pub exit_code: i64,
    pub restarts: i64,
    pub node: String,
    pub ports: String,
    /// Its name within the Pod.
    #[serde(skip)]
    pub(super) container: String,
    /// The runtime's ID of its latest run; empty before the first.
    #[serde(skip)]
    pub(super) id: String,
    /// Whether it is a service of a Compose project, whose node has the log of its earlier runs.
    #[serde(skip)]
    pub(super) is_of_project: bool,
}

/// The state of a container, in Docker's terms.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum ContainerState {
    Created,
    Running,
    Restarting,
    Removing,
    Exited,
}

impl fmt::Display for ContainerState {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(formatter)
    }
}

impl Session {
    /// The containers of these services, or of all. The `project` only supplies the services' own spelling.
    pub async fn ps(
        &self,
        project: Option<&Project>,
        services: &[String],
    ) -> Result<Vec<ContainerRow>> {
        if self.record().await?.is_null() {
            self.warn(&format!(
                "project {} is not in this cluster",
                self.project_name
            ));
        }
        let mut pods = self.pods().await?;
        for workload in self.workloads().await? {
            let has_pod = pods.iter().any(|pod| workload_of(pod) == workload.name());
            if is_stopped(&workload) && !has_pod {
                let metadata = &workload["metadata"];
                pods.push(json!({"metadata": metadata, "spec": pod_spec(&workload), "status": {"phase": "Succeeded"}}));
            }
        }
        let rows = rows(&pods, &self.list("Service").await?, project, services);
        let known = project.map(known_services).unwrap_or_default();
        for service in services {
            let name = names::label(service);
            if !known.contains(&name) && rows.iter().all(|row| row.container != name) {
                return Err(CommandError::NoSuchService(service.clone()));
            }
        }
        Ok(rows)
    }
}

pub(super) fn rows(
    pods: &[Value],
    balancers: &[Value],
    project: Option<&Project>,
    services: &[String],
) -> Vec<ContainerRow> {
    let in_file = project
        .iter()
        .flat_map(|project| project.services.keys().chain(&project.disabled));
    let spellings = Vec::from_iter(services.iter().chain(in_file));

    let mut rows = Vec::new();
    for pod in pods {
        for container in pod
            .list("spec.initContainers")
            .iter()
            .chain(pod.list("spec.containers"))
        {
            let name = container.text("name");
            let status = container_status(pod, name);
            let service = spellings
                .iter()
                .find(|service| names::label(service) == name);
            rows.push(ContainerRow {
                name: pod.name().to_owned(),
                service: service.map_or(name, |service| service.as_str()).to_owned(),
                image: container.text("image").to_owned(),
                state: state(pod, status),
                health: health(container, status),
                exit_code: status.int("state.terminated.exitCode"),
                restarts: status.int("restartCount"),
                node: pod.text("spec.nodeName").to_owned(),
                ports: ports(container, balancers).join(", "),
                container: name.to_owned(),
                id: status.text("containerID").to_owned(),
                is_of_project: !workload_of(pod).is_empty(),
            });
        }
    }
    rows.retain(|row| services.is_empty() || services.contains(&row.service));
    rows
}

fn state(pod: &Value, status: &Value) -> ContainerState {
    if has_finished(pod) {
        ContainerState::Exited
    } else if pod.is_deleting() {
        ContainerState::Removing
    } else if status.has("state.running") {
        ContainerState::Running
    } else if status.has("state.terminated") || status.has("lastState.terminated") {
        ContainerState::Restarting
    } else {
        ContainerState::Created
    }
}

fn health(container: &Value, status: &Value) -> &'static str {
    if !container.has("readinessProbe") || !status.has("state.running") {
        ""
    } else if status["ready"] == true {
        "healthy"
    } else if status["started"] == false {
        "starting"
    } else {
        "unhealthy"
    }
}

fn ports(container: &Value, balancers: &[Value]) -> Vec<String> {
    let describe = |address: IpAddr, port: &Value, published: &str, target: &str| {
        let socket = SocketAddr::new(
            address,
            u16::try_from(port.int(published)).unwrap_or_default(),
        );
        format!(
            "{socket}->{}/{}",
            port.int(target),
            port.text("protocol").to_ascii_lowercase()
        )
    };
    let mut ports = Vec::new();
    for port in container
        .list("ports")
        .iter()
        .filter(|port| port.has("hostPort"))
    {
        let address = port
            .text("hostIP")
            .parse()
            .unwrap_or(Ipv4Addr::UNSPECIFIED.into());
        ports.push(describe(address, port, "hostPort", "containerPort"));
    }
    for service in balancers
        .iter()
        .filter(|service| container["name"] == workload_of(service))
    {
        if let Some(address) = external_addresses(service).first() {
            ports.extend(
                service
                    .list("spec.ports")
                    .iter()
                    .map(|port| describe(*address, port, "port", "targetPort")),
            );
        }
    }
    ports
}
