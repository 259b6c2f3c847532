//! Makes and stores the notices of expiring certificates. Their CRD is created with the first object.

use std::collections::BTreeMap;
use std::time::SystemTime;

use sampan_client::{Client, DeleteOptions, Error, crd, optional, unless_gone};
use sampan_pki::CertificateInfo;
use sampan_pki::expiry::MAX_LEAF_NOTICE;
use sampan_types::certificate::{ExpiringCertificate, Notice};
use sampan_util::text::is_unprintable;
use serde_json::json;

use crate::{DAY, seconds};

/// By the names of their objects.
pub(super) type Notices = BTreeMap<String, Notice>;

/// `None` while the end is far off. `what` starts the message.
pub(super) fn new(
    source: &str,
    what: &str,
    certificate: &CertificateInfo,
    command: &str,
    now: SystemTime,
) -> Option<Notice> {
    (certificate.warn_at() <= now).then(|| Notice {
        source: source.to_owned(),
        message: format!("{what} {}", certificate.describe_end(now)).replace(is_unprintable, " "),
        command: command.to_owned(),
        expired: certificate.has_expired(now),
        last_seen: seconds(now),
    })
}

pub(super) fn is_recent(notice: &Notice, now: SystemTime) -> bool {
    notice.last_seen.abs_diff(seconds(now)) < DAY as u64
}

/// Whether its client or server is gone, or it was written under a wrong clock. It outlasts a client's certificate.
pub(super) fn has_lapsed(notice: &Notice, now: SystemTime) -> bool {
    notice.last_seen.abs_diff(seconds(now)) > MAX_LEAF_NOTICE.as_secs()
}

pub(super) async fn list(client: &Client) -> Result<Notices, Error> {
    let all = crd::list::<ExpiringCertificate>(client).await?.into_iter();
    Ok(all
        .filter_map(|object| Some((object.metadata.name?, object.spec)))
        .collect())
}

pub(super) async fn delete(client: &Client, name: &str) -> Result<(), Error> {
    let options = DeleteOptions::default();
    unless_gone(
        client
            .delete::<ExpiringCertificate>(None, name, &options)
            .await,
    )
}

pub(super) async fn store(client: &Client, name: &str, notice: &Notice) -> Result<(), Error> {
    tracing::warn!(next = notice.command, "{}", notice.message);
    let client = client.with_field_manager("sampan-certificates");
    let write = || client.apply::<ExpiringCertificate>(None, name, json!({"spec": notice}));
    if optional(write().await)?.is_none() {
        crd::define::<ExpiringCertificate>(&client).await?;
        crd::once_served(crd::ESTABLISH_TIMEOUT, write).await?;
    }
    Ok(())
}
