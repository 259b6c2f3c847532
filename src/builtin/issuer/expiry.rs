//! Announces the end of the certificates that nothing renews. It runs on every server, also without the ingress.
//!
//! `sources` decides what is about to expire. Each finding is stored as a `notice`, which the list of problems shows.

mod notice;
mod sources;

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use k8s_openapi::api::core::v1::{ConfigMap, Pod, Secret};
use sampan_client::{Client, Error, ListParams, Reconcile, Reconciler};
use sampan_ingress::issuing::{HOME_CA_CERTIFICATE, HostStatus, NAME, NAMESPACE, STATUS};
use sampan_pki::expiry::ADMIN;
use sampan_pki::{CertificateInfo, ServerPki};
use sampan_util::{disk, task};
use tokio::sync::watch;

use self::notice::Notices;
use crate::ledger::entry;
use crate::{secrets, short_hash};

/// Notices come weeks ahead, so they need no exact timer.
const INTERVAL: Duration = Duration::from_secs(3600);
/// While there is a notice, which a replaced file or a deleted Pod may end.
const RECHECK: Duration = Duration::from_secs(30);
/// The source of the notices that the leader maintains.
const CLUSTER: &str = "cluster";

/// Keeps the notices current. The caller wakes it when the CAs, the leader or the clock change.
pub struct Monitor {
    /// This server's name.
    pub server: String,
    pub pki: watch::Receiver<Arc<ServerPki>>,
    /// The certificate files that this server's options name, with those options.
    pub files: Vec<(&'static str, PathBuf)>,
    pub is_leader: Box<dyn Fn() -> bool + Send + Sync>,
}

impl Reconcile for Monitor {
    async fn reconcile(&mut self, api: &Reconciler) -> Result<(), Error> {
        let now = SystemTime::now();
        let stored = notice::list(&api.client).await?;
        let is_leader = (self.is_leader)();
        let own = format!("server/{}", self.server);
        let mut wanted = self.of_files(&own, &stored, now).await;
        if is_leader {
            wanted.extend(self.of_cluster(api, now).await?);
        }
        api.again_after(if wanted.is_empty() { INTERVAL } else { RECHECK });

        for (name, notice) in &stored {
            let is_maintained = notice.source == own || (is_leader && notice.source == CLUSTER);
            if !wanted.contains_key(name)
                && (is_maintained || (is_leader && notice::has_lapsed(notice, now)))
            {
                notice::delete(&api.client, name).await?;
            }
        }
        for (name, notice) in &wanted {
            if !stored
                .get(name)
                .is_some_and(|old| old.message == notice.message && notice::is_recent(old, now))
            {
                notice::store(&api.client, name, notice).await?;
            }
        }
        Ok(())
    }
}

impl Monitor {
    /// A file that cannot be read keeps the notice that it has.
    async fn of_files(&self, source: &str, stored: &Notices, now: SystemTime) -> Notices {
        let mut notices = Notices::new();
        for (option, path) in &self.files {
            let name = format!("{option}-{}", short_hash(&self.server));
            let file = path.clone();
            let pem = task::spawn_blocking(move || disk::read_text(&file)).await;
            let certificate = pem.ok().and_then(|pem| sources::end_of_file(&pem.ok()??));
            let notice = if let Some(certificate) = certificate {
                let what = format!(
                    "The certificate in {} ({option} of server {})",
                    path.display(),
                    self.server
                );
                let command = format!(
                    "sudo cp NEW.crt {}   # on that server, and its key if that is new too",
                    sampan_util::text::shell_word(&path.to_string_lossy())
                );
                notice::new(source, &what, &certificate, &command, now)
            } else {
                tracing::warn!(path = %path.display(), "cannot read when the certificate expires");
                stored.get(&name).cloned()
            };
            notices.extend(notice.map(|notice| (name, notice)));
        }
        notices
    }

    async fn of_cluster(&self, api: &Reconciler, now: SystemTime) -> Result<Notices, Error> {
        let by_name = ListParams::fields(format!("metadata.name={NAME}"));
        let maps = api
            .follow_with::<ConfigMap>(Some(NAMESPACE), by_name, |_| true)
            .await;
        let map = maps.get(Some(NAMESPACE), NAME).unwrap_or_default();
        let mut notices = of_mounted_secrets(api, entry(&map, STATUS), now).await?;
        let home_ca = sources::home_ca(entry(&map, HOME_CA_CERTIFICATE), now);
        notices.extend(home_ca.map(|notice| ("home-ca".to_owned(), notice)));
        let cluster_ca = sources::cluster_ca(&self.pki.borrow(), now);
        notices.extend(cluster_ca.map(|notice| ("cluster-ca".to_owned(), notice)));
        Ok(notices)
    }
}

/// The TLS Secrets that Pods mount. Those of routes are problems by the `status` of their hosts.
async fn of_mounted_secrets(
    api: &Reconciler,
    status: &str,
    now: SystemTime,
) -> Result<Notices, Error> {
    let hosts = HostStatus::list(status).into_iter();
    let routed = BTreeSet::from_iter(
        hosts
            .filter(|host| !host.routes.is_empty())
            .filter_map(|host| host.secret),
    );
    let tls = ListParams::fields(format!("type={}", secrets::TLS_TYPE));
    let all = api.follow_with::<Secret>(None, tls, |_| true).await;

    let mut notices = Notices::new();
    for secret in all.list(None) {
        let namespace = secret.metadata.namespace.as_deref().unwrap_or_default();
        let name = secret.metadata.name.as_deref().unwrap_or_default();
        let key = format!("{namespace}/{name}");
        let Some(notice) = sources::secret(&key, &secret, now).filter(|_| !routed.contains(&key))
        else {
            continue;
        };
        let unfinished = ListParams::fields("status.phase!=Succeeded,status.phase!=Failed");
        let pods = api.client.list::<Pod>(Some(namespace), &unfinished).await?;
        if pods.iter().any(|pod| sources::mounts(pod, name)) {
            notices.insert(format!("secret-{}", short_hash(key)), notice);
        }
    }
    Ok(notices)
}

/// One for each user, so that a user's many certificates cannot flood the list.
fn kubeconfig_notice_name(user: &str) -> String {
    format!("kubeconfig-{}", short_hash(user))
}

/// Records that a client still uses a certificate that is about to expire. Writes at most once a day for a user.
pub async fn record_use(
    client: &Client,
    certificate: &CertificateInfo,
    address: IpAddr,
) -> Result<(), Error> {
    let now = SystemTime::now();
    let name = kubeconfig_notice_name(&certificate.common_name);
    let is_recorded = notice::list(client)
        .await?
        .get(&name)
        .is_some_and(|old| notice::is_recent(old, now));
    match sources::kubeconfig(&name, certificate, address, now) {
        Some(notice) if !is_recorded => notice::store(client, &name, &notice).await,
        _ => Ok(()),
    }
}

/// Withdraws the notice about the administrator's kubeconfig. The next use of an old copy brings it back.
pub async fn withdraw_admin_notice(client: &Client) -> Result<(), Error> {
    notice::delete(client, &kubeconfig_notice_name(ADMIN)).await
}
