//! What `up` says at its end: where the services answer, and what protects their data.

use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use sampan_api::json::Json as _;
use sampan_message::{Title, command};
use sampan_volumes_backup_core::Volume;
use sampan_volumes_backup_core::schedule::Frequency;
use sampan_volumes_backup_repository::config::Config;
use serde_json::Value;

use super::Session;
use super::api::{has_finished, has_pool_address, workload_of};
use super::error::{CommandError, Result};
use super::facts::Survey;
use super::files::SavedFiles;
use super::rollout::service_name;
use crate::plan::{Claim, ClaimSource, Plan, PublishedPort, Workload};

const ADDRESS_TIMEOUT: Duration = Duration::from_secs(30);

impl Session {
    pub(super) async fn summary(
        &self,
        plan: &Plan,
        survey: &Survey,
        files: SavedFiles,
    ) -> Result<Vec<String>> {
        let home = survey.options.home_node.as_deref().unwrap_or_default();
        let mut addresses = Vec::new();
        let mut exited = Vec::new();
        let pods = self.pods().await?;
        for workload in &plan.workloads {
            let mut own = pods.iter().filter(|pod| workload_of(pod) == workload.name);
            if workload.replicas > 0 && own.all(has_finished) {
                exited.push(service_name(workload).to_owned());
            }
            if let Some(pod) = pods.iter().find(|pod| {
                workload_of(pod) == workload.name && pod.is_ready() && !pod.is_deleting()
            }) {
                addresses.extend(self.addresses(workload, pod).await?);
            }
        }

        let has_backups = Config::load(&self.admin.cluster.client)
            .await?
            .policy()
            .is_some();
        let volumes = self
            .admin
            .cluster
            .volumes()
            .await
            .map_err(|error| CommandError::Volumes(error.into()))?;
        let mut covered = Vec::new();
        let mut left_out = Vec::from_iter(
            files
                .left_out
                .iter()
                .map(|(path, reason)| format!("{}: {reason}", path.display())),
        );
        // The claims may be new. If their titles cannot be read, the summary has their names.
        self.admin
            .cluster
            .volume_titles()
            .await
            .unwrap_or_default()
            .register();
        for claim in &plan.claims {
            match volumes.iter().find(|(volume, _)| {
                volume.claim.namespace == self.namespace && volume.claim.name == claim.name
            }) {
                Some((_, Frequency::Never)) => {
                    left_out.push(format!("{}: it has opted out", Title::own(&claim.name)))
                }
                Some((volume, _)) => covered.push(describe(claim, volume)),
                None => left_out.push(format!(
                    "{}: it has no volume that Sampan backs up",
                    Title::own(&claim.name)
                )),
            }
        }
        let volumes_heading = if has_backups {
            "Volumes, which backups include".to_owned()
        } else {
            format!(
                "Volumes, NOT backed up until you run `{}`",
                command!("sampan backup setup")
            )
        };

        let files_heading = if has_backups {
            "Files, which backups include as they are now"
        } else {
            "Files, which backups will include too"
        };
        let files = Vec::from_iter((!files.kept.is_empty()).then(|| files.kept.join(", ")));

        let pinned = plan
            .workloads
            .iter()
            .filter(|workload| !workload.pins.is_empty());
        let pinned = pinned
            .map(|workload| format!("{}: {}", service_name(workload), workload.pins.join("; ")));
        let state = if pods.iter().all(has_finished) {
            "has no running service"
        } else {
            "is up"
        };
        let mut lines = vec![format!(
            "Project {} {state}, in namespace {}.",
            self.project_name, self.namespace
        )];
        for (heading, entries) in [
            ("Services that have exited", exited),
            ("Addresses", addresses),
            (
                "Routes NOT served until you add --confirm-routes",
                Vec::from_iter(plan.withheld.clone()),
            ),
            (&volumes_heading, covered),
            (files_heading, files),
            ("Left out of backups", left_out),
            (&format!("Services pinned to node {home}"), pinned.collect()),
        ] {
            if !entries.is_empty() {
                lines.push(format!("{heading}:\n  {}", entries.join("\n  ")));
            }
        }
        if plan.claims.iter().any(|claim| claim.replicate) {
            lines.push(format!(
                "A replicated volume does not grow by itself: use `{}`.",
                command!("sampan compose up --size NAME=20Gi")
            ));
        }
        Ok(lines)
    }

    async fn addresses(&self, workload: &Workload, pod: &Value) -> Result<Vec<String>> {
        let name = service_name(workload);
        let mut lines = Vec::from_iter(workload.urls.iter().map(|url| format!("{name}: {url}")));
        for port in &workload.ports {
            let (addresses, remark) = match &port.load_balancer {
                Some(name) => {
                    let service = self.wait_for_addresses(name).await?;
                    let remark = localhost_remark(workload, port, &service);
                    (external_addresses(&service), remark.to_owned())
                }
                None => (
                    Vec::from_iter(port.address.or(pod.text("status.hostIP").parse().ok())),
                    format!(" on node {}", pod.text("spec.nodeName")),
                ),
            };
            let sockets = Vec::from_iter(
                addresses
                    .iter()
                    .map(|address| SocketAddr::new(*address, port.published).to_string()),
            );
            lines.push(format!(
                "{name}: {} ({}){remark}",
                sockets.join(", "),
                port.protocol
            ));
        }
        Ok(lines)
    }

    /// Returns the Service once it has an external address.
    async fn wait_for_addresses(&self, service: &str) -> Result<Value> {
        let began = Instant::now();
        let mut waiter = self.waiter("Service", service)?;
        while began.elapsed() < ADDRESS_TIMEOUT {
            let found = self.get("Service", service).await?.unwrap_or_default();
            if !external_addresses(&found).is_empty() {
                return Ok(found);
            }
            waiter.wait().await;
        }
        self.explain("service", service).await;
        Err(CommandError::Unpublished(service.to_owned()))
    }
}

/// A load balancer's port is on the loopback if it is a TCP port at the nodes' addresses, or a `hostPort` has it too.
fn localhost_remark(workload: &Workload, port: &PublishedPort, service: &Value) -> &'static str {
    let is_relayed = port.protocol == "TCP" && !has_pool_address(service);
    let is_on_host = |other: &PublishedPort| {
        other.load_balancer.is_none()
            && other.published == port.published
            && other.protocol == port.protocol
    };
    if is_relayed || workload.ports.iter().any(is_on_host) {
        ""
    } else {
        "; unlike under Docker, not on localhost"
    }
}

pub(super) fn external_addresses(service: &Value) -> Vec<IpAddr> {
    let entries = service.list("status.loadBalancer.ingress").iter();
    entries
        .filter_map(|entry| entry.text("ip").parse().ok())
        .collect()
}

fn describe(claim: &Claim, volume: &Volume) -> String {
    let capacity = volume
        .object
        .spec
        .as_ref()
        .and_then(|spec| spec.capacity.as_ref()?.get("storage"));
    let location = match capacity {
        Some(capacity) if volume.replicated().is_some() => {
            format!("replicated, holds up to {}", capacity.0)
        }
        _ => format!("on node {}", volume.node),
    };
    match &claim.source {
        ClaimSource::Bind { path } if volume.is_static => {
            format!("{}: {} {location}", Title::own(&claim.name), path.display())
        }
        ClaimSource::Bind { path } => format!(
            "{}: {location}; {} is no longer used",
            Title::own(&claim.name),
            path.display()
        ),
        _ => format!("{}: {location}", Title::own(&claim.name)),
    }
}
