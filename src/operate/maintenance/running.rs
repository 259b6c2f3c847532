//! Reads from the API which maintenance is running.

use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::jiff::{SignedDuration, Timestamp};
use sampan_client::{Client, Error, crd};
use sampan_types::reboot::RebootPlan;

use crate::rules::UPGRADE_LEASE;

/// That of the [`UPGRADE_LEASE`].
pub const LEASE_NAMESPACE: &str = "kube-system";
/// Longer than an upgrade and its rollback can take.
const LEASE_DURATION: SignedDuration = SignedDuration::from_mins(40);

/// The node whose turn it is in a run of reboots.
pub async fn rebooting_node(client: &Client) -> Result<Option<String>, Error> {
    let plan: RebootPlan = crd::singleton(client).await?;
    Ok(plan.run.and_then(|run| run.node().map(str::to_owned)))
}

pub async fn upgrade_lease(client: &Client) -> Result<Option<Lease>, Error> {
    client.get_opt(Some(LEASE_NAMESPACE), UPGRADE_LEASE).await
}

/// The holder of the [`UPGRADE_LEASE`], unless that has expired.
pub fn upgrading_server(lease: Option<&Lease>) -> Option<String> {
    let lease = lease?;
    let since = lease.metadata.creation_timestamp.as_ref()?.0;
    let holder = lease
        .spec
        .as_ref()
        .and_then(|spec| spec.holder_identity.clone());
    (Timestamp::now().duration_since(since) <= LEASE_DURATION).then(|| holder.unwrap_or_default())
}
