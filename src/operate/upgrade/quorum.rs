//! Lets the servers of an HA cluster restart one at a time, and only while the others have a quorum.

use anyhow::Context as _;
use k8s_openapi::api::coordination::v1::Lease;
use sampan_client::{Client, DeleteOptions, HttpsTransport};
use sampan_cluster::ha::members::MemberView;
use sampan_config::Settings;
use sampan_maintenance::fact::Fact;
use sampan_maintenance::rules::{UPGRADE_LEASE, Work, may_start};
use sampan_maintenance::running::{self, LEASE_NAMESPACE as NAMESPACE};
use serde_json::json;

use super::command::warn;

const RELEASE_ATTEMPTS: u32 = 10;

pub(super) struct UpgradeLease {
    uid: String,
}

/// `None` on a single server.
pub(super) async fn acquire(
    transport: &HttpsTransport,
    client: &Client,
    server: &str,
) -> anyhow::Result<Option<UpgradeLease>> {
    let members = async || {
        sampan_maintenance::members::list(transport)
            .await
            .context("nothing was done")
    };
    if members().await?.len() < 2 {
        return Ok(None);
    }
    let held = running::upgrade_lease(client).await;
    let holder = held
        .as_ref()
        .map(|lease| running::upgrading_server(lease.as_ref()));
    let work = Work::Upgrade {
        upgrading_server: Fact::required(holder),
        members: Fact::CheckedElsewhere,
        rebooting: Fact::CheckedElsewhere,
    };
    may_start(work, server)?;
    if let Some(held) = held? {
        let uid = held.metadata.uid.unwrap_or_default();
        UpgradeLease { uid }.release(client).await;
    }
    let lease = json!({"metadata": {"name": UPGRADE_LEASE, "namespace": NAMESPACE}, "spec": {"holderIdentity": server}});
    let created = client
        .create::<Lease>(&serde_json::from_value(lease)?)
        .await;
    let created = created.context("nothing was done: cannot acquire the upgrade Lease")?;
    let lease = UpgradeLease {
        uid: created.metadata.uid.unwrap_or_default(),
    };
    match members().await.and_then(|all| may_restart(&all, server)) {
        Ok(warning) => {
            warning.into_iter().for_each(warn);
            Ok(Some(lease))
        }
        Err(error) => {
            lease.release(client).await;
            Err(error)
        }
    }
}

/// A witness has no API, and so takes no Lease.
pub(super) async fn check_witness(
    transport: &HttpsTransport,
    settings: &Settings,
) -> anyhow::Result<()> {
    let members = sampan_maintenance::members::list(transport)
        .await
        .context("nothing was done")?;
    let own = sampan_backup::Sources::of(settings).server;
    may_restart(&members, &own)?.into_iter().for_each(warn);
    Ok(())
}

impl UpgradeLease {
    /// If this fails, the Lease expires.
    pub(super) async fn release(self, client: &Client) {
        let options = DeleteOptions::uid(self.uid);
        // The next server waits for this, and the leader may be changing.
        for _ in 0..RELEASE_ATTEMPTS {
            match client
                .delete::<Lease>(Some(NAMESPACE), UPGRADE_LEASE, &options)
                .await
            {
                Err(error) if !error.is_not_found() && !error.is_conflict() => {
                    tokio::time::sleep(std::time::Duration::from_secs(1)).await;
                }
                _ => return,
            }
        }
    }
}

/// Returns a warning if the cluster is too small to keep its quorum anyway.
fn may_restart(members: &[MemberView], server: &str) -> anyhow::Result<Option<&'static str>> {
    let work = Work::Upgrade {
        upgrading_server: Fact::CheckedElsewhere,
        members: Fact::Known(members),
        rebooting: Fact::CheckedElsewhere,
    };
    may_start(work, server)?;
    if members.iter().any(|member| member.etcd) {
        let serves = |other: &MemberView| other.name != server && other.responsive == Some(true);
        let warning =
            "sampan: warning: no other server is up, so the API is down during the restart";
        return Ok((!members.iter().any(serves)).then_some(warning));
    }
    let voters: Vec<&MemberView> = members.iter().filter(|member| member.voter).collect();
    let is_needed = voters.len() < 3 && voters.iter().any(|voter| voter.name == server);
    Ok(is_needed.then_some(
        "sampan: warning: with fewer than three voters the API is down during the restart",
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_server_restarts_only_if_the_others_have_a_quorum() {
        // Upper case is up; `l` is a learner; a cluster with `X` is on etcd.
        let verdict = |cluster: &str, server| {
            let member = |letter: char| MemberView {
                name: letter.to_lowercase().to_string(),
                etcd: cluster.contains('X'),
                voter: !letter.eq_ignore_ascii_case(&'l'),
                responsive: Some(letter.is_uppercase()),
                ..MemberView::default()
            };
            let members: Vec<_> = cluster.chars().map(member).collect();
            let verdict = may_restart(&members, server).ok();
            verdict.map(|warning| warning.is_some())
        };
        assert_eq!(verdict("ABC", "a"), Some(false));
        assert_eq!(verdict("ABc", "a"), None);
        assert_eq!(verdict("ABcL", "a"), None);
        assert_eq!(verdict("ABcL", "l"), Some(false));
        assert_eq!(verdict("ABCDe", "a"), Some(false));
        assert_eq!(verdict("ABCde", "a"), None);
        assert_eq!(verdict("Xbc", "b"), Some(false));
        assert_eq!(verdict("Xbc", "x"), Some(true));
        assert_eq!(verdict("AL", "a"), Some(true));
    }
}
