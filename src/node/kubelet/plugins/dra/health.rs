//! The health of DRA devices: drivers stream it, and Pods show it in `allocatedResourcesStatus`.

use super::api::{self, Device, DeviceHealth, HealthResponse};
use super::record::{self, ClaimRecord};
use super::{CALL_TIMEOUT, PluginClient};
use k8s_openapi::api::core::v1::{Container, ResourceHealth, ResourceStatus};
use sampan_util::{Backoff, task};
use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until};
use tokio_util::task::AbortOnDropHandle;

const DEFAULT_TTL_SECONDS: u32 = 30;
const MAX_MESSAGE_LEN: usize = 1024;
const RETRY: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(30));

/// The last report about a device.
pub struct HealthReport {
    health: &'static str,
    message: String,
    expires_at: Instant,
}

/// Reports by `DRIVER/POOL/DEVICE`. The health of any other device is unknown.
pub type HealthReports = BTreeMap<String, HealthReport>;

/// The health of the node's devices. Clones share it.
#[derive(Clone, Default)]
pub struct HealthMonitor(watch::Sender<HealthReports>);

impl HealthMonitor {
    pub fn changes(&self) -> watch::Receiver<HealthReports> {
        self.0.subscribe()
    }

    /// Follows a driver until the result is dropped; `None` if it has no health service.
    pub fn follow(
        &self,
        driver: &str,
        endpoint: &Path,
        versions: &[String],
    ) -> Option<AbortOnDropHandle<Option<()>>> {
        let is_offered = |service: &&str| versions.iter().any(|version| version == service);
        let service = api::HEALTH_SERVICES.into_iter().find(is_offered)?;
        let stream = HealthStream {
            reports: self.0.clone(),
            prefix: format!("{driver}/"),
        };
        let client = PluginClient::new(endpoint, service, CALL_TIMEOUT);
        Some(AbortOnDropHandle::new(task::spawn(
            "dra-health",
            stream.run(client),
        )))
    }

    /// A container's `allocatedResourcesStatus`.
    pub(super) fn status(
        &self,
        records: &[ClaimRecord],
        container: &Container,
    ) -> Vec<ResourceStatus> {
        let mut statuses = Vec::new();
        for reference in record::references(container) {
            let request = reference.request.as_deref().unwrap_or_default();
            let mut resources = Vec::new();
            for record in records
                .iter()
                .filter(|record| record.pod_claim == reference.name)
            {
                let devices = record.devices.iter().flatten();
                let devices = devices.filter(|device| record::serves(device, request));
                resources.extend(devices.map(|device| self.of_device(&record.driver, device)));
            }

            // Devices can share their first CDI ID, and the API refuses duplicates. The worst health wins.
            resources.sort_by_key(|resource| {
                let health = resource.health.as_deref();
                (
                    resource.resource_id.clone(),
                    health != Some("Unhealthy"),
                    health == Some("Healthy"),
                )
            });
            resources.dedup_by(|a, b| a.resource_id == b.resource_id);
            if !resources.is_empty() {
                let name = format!("claim:{}/{request}", reference.name);
                statuses.push(ResourceStatus {
                    name: name.trim_end_matches('/').to_owned(),
                    resources: Some(resources),
                });
            }
        }
        statuses
    }

    fn of_device(&self, driver: &str, device: &Device) -> ResourceHealth {
        let id = format!("{driver}/{}/{}", device.pool_name, device.device_name);
        let reports = self.0.borrow();
        let report = reports.get(&id);
        ResourceHealth {
            health: Some(report.map_or("Unknown", |report| report.health).to_owned()),
            message: report
                .map(|report| report.message.clone())
                .filter(|message| !message.is_empty()),
            resource_id: device.cdi_device_ids.first().cloned().unwrap_or(id),
        }
    }
}

/// Receives the reports of one driver, and withdraws them when it is dropped.
struct HealthStream {
    reports: watch::Sender<HealthReports>,
    /// `DRIVER/`, with which the IDs of its devices start.
    prefix: String,
}

impl HealthStream {
    async fn run(self, client: PluginClient) {
        for failures in 0.. {
            match self.receive(&client).await {
                // Upstream's library lists the service for drivers that do not implement it.
                Err(status) if status.code() == tonic::Code::Unimplemented => return,
                result => tracing::debug!(
                    driver = self.prefix,
                    ?result,
                    "a device health stream has ended"
                ),
            }
            self.withdraw(|_| true);
            sleep(RETRY.delay(failures)).await;
        }
    }

    async fn receive(&self, client: &PluginClient) -> Result<(), tonic::Status> {
        let mut stream = client
            .stream::<HealthResponse>("NodeWatchResources", ())
            .await?;
        loop {
            tokio::select! {
                response = stream.message() => match response? {
                    Some(response) => response.devices.into_iter().for_each(|device| self.accept(device)),
                    None => return Ok(()),
                },
                () = self.expire_next() => {}
            }
        }
    }

    fn accept(&self, mut device: DeviceHealth) {
        let id = device.device.unwrap_or_default();
        let id = format!("{}{}/{}", self.prefix, id.pool_name, id.device_name);
        let ttl = u32::try_from(device.health_check_timeout_seconds)
            .ok()
            .filter(|seconds| *seconds > 0);
        device
            .message
            .truncate(device.message.floor_char_boundary(MAX_MESSAGE_LEN));
        let report = HealthReport {
            health: match device.health {
                api::HEALTHY => "Healthy",
                api::UNHEALTHY => "Unhealthy",
                _ => "Unknown",
            },
            message: device.message,
            expires_at: Instant::now()
                + Duration::from_secs(ttl.unwrap_or(DEFAULT_TTL_SECONDS).into()),
        };

        self.reports.send_if_modified(|reports| {
            let differs =
                |old: &HealthReport| old.health != report.health || old.message != report.message;
            let has_changed = reports.get(&id).is_none_or(differs);
            reports.insert(id, report);
            has_changed
        });
    }

    /// Waits until a report is too old, and withdraws it.
    async fn expire_next(&self) {
        let own_expiry = |(id, report): (&String, &HealthReport)| {
            id.starts_with(&self.prefix).then_some(report.expires_at)
        };
        let next = self.reports.borrow().iter().filter_map(own_expiry).min();
        let Some(next) = next else {
            return std::future::pending().await;
        };
        sleep_until(next).await;
        self.withdraw(|report| report.expires_at <= next);
    }

    fn withdraw(&self, is_void: impl Fn(&HealthReport) -> bool) {
        self.reports.send_if_modified(|reports| {
            let before = reports.len();
            reports.retain(|id, report| !(id.starts_with(&self.prefix) && is_void(report)));
            reports.len() != before
        });
    }
}

impl Drop for HealthStream {
    fn drop(&mut self) {
        self.withdraw(|_| true);
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn health_is_unknown_once_its_report_is_old_or_its_driver_gone() {
        let monitor = HealthMonitor::default();
        let stream = HealthStream {
            reports: monitor.0.clone(),
            prefix: "gpu.test/".to_owned(),
        };
        let shown = || monitor.of_device("gpu.test", &Device::default());
        let report = DeviceHealth {
            health: api::UNHEALTHY,
            message: "€".repeat(400),
            ..DeviceHealth::default()
        };

        stream.accept(report.clone());
        assert_eq!(shown().health.unwrap(), "Unhealthy");
        assert_eq!(shown().message.unwrap().len(), 1023);
        let changes = monitor.changes();
        stream.accept(report.clone());
        assert!(!changes.has_changed().unwrap());

        stream.expire_next().await;
        assert_eq!(shown().health.unwrap(), "Unknown");
        stream.accept(report);
        drop(stream);
        assert_eq!(shown().health.unwrap(), "Unknown");
    }
}
