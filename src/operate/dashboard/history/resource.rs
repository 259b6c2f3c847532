//! The history as the custom resource `UptimeHistory`, and the Lease that says until when it is current.

use jiff::Timestamp;
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{MicroTime, ObjectMeta};
use sampan_client::{Client, Error, crd};
use sampan_types::crd::{CustomResource, array, object};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::History;

pub(super) const NAME: &str = "cluster";
pub(super) const LEASE_NAMESPACE: &str = "kube-system";
pub(super) const LEASE: &str = "sampan-history";
/// The Lease's holder never changes, so that each update is a renewal, which a single server does not sync.
const MANAGER: &str = "history";
/// No sum of stored numbers can overflow.
const MAX_SECONDS: i64 = 1 << 40;

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct UptimeHistory {
    metadata: ObjectMeta,
    pub(super) status: History,
}

sampan_types::custom_resource!(
    UptimeHistory,
    "history.sampan.io",
    "uptimehistories",
    ClusterResourceScope
);
impl sampan_client::Resource for UptimeHistory {}

impl CustomResource for UptimeHistory {
    /// It has lists and no maps, as `managedFields` would repeat each key of a map.
    fn schema() -> Value {
        let text = json!({"type": "string"});
        let flag = json!({"type": "boolean"});
        let seconds = json!({"type": "integer", "minimum": -MAX_SECONDS, "maximum": MAX_SECONDS});

        let reference = object(json!({"kind": text, "namespace": text, "name": text}));
        let state = json!({"type": "string", "enum": ["up", "degraded", "down", "stopped"]});
        let period = object(
            json!({"from": seconds, "to": seconds, "up": seconds, "degraded": seconds, "down": seconds, "stopped": seconds}),
        );
        let restarts = object(json!({"time": seconds, "count": seconds}));
        let app = object(
            json!({"object": reference, "state": state, "since": seconds, "periods": array(period), "restarts": array(restarts)}),
        );
        let incident = object(json!({
            "key": text, "critical": flag, "cause": text, "affects": array(reference), "from": seconds, "to": seconds, "endedUnseen": flag,
        }));
        object(json!({"status": object(json!({"apps": array(app), "incidents": array(incident)}))}))
    }
}

impl UptimeHistory {
    /// Empty if none is stored yet.
    pub(super) async fn load(client: &Client) -> Result<Self, Error> {
        Ok(client.get_opt(None, NAME).await?.unwrap_or_default())
    }

    /// Brings the CRD of a stored history up to date. That of an earlier release would drop the newer fields.
    pub(super) async fn update_crd(&self, client: &Client) -> Result<(), Error> {
        if self.metadata.resource_version.is_some() {
            crd::define::<Self>(client).await?;
        }
        Ok(())
    }

    /// Fails if the stored object has changed since it was loaded.
    pub(super) async fn save(&mut self, client: &Client) -> Result<(), Error> {
        let stored = match self.metadata.resource_version {
            Some(_) => client.update(self).await?,
            None => {
                self.metadata.name = Some(NAME.to_owned());
                crd::define_and_create(client, self).await?
            }
        };
        self.metadata = stored.metadata;
        Ok(())
    }
}

/// The time of the Lease's last renewal, or 0.
pub(super) async fn confirmed_until(client: &Client) -> Result<i64, Error> {
    let lease: Option<Lease> = client.get_opt(Some(LEASE_NAMESPACE), LEASE).await?;
    let renewed = lease.and_then(|lease| lease.spec?.renew_time);
    Ok(renewed.map_or(0, |time| time.0.as_second()))
}

/// Records that the stored states still held at this time.
pub(super) async fn confirm(client: &Client, time: Timestamp) -> Result<(), Error> {
    let lease = json!({"spec": {"holderIdentity": MANAGER, "renewTime": MicroTime(time)}});
    let manager = client.with_field_manager(MANAGER);
    manager
        .apply::<Lease>(Some(LEASE_NAMESPACE), LEASE, lease)
        .await
}
