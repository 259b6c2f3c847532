//! Opens the store on an external etcd, after creating the cluster there or joining it.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use sampan_cluster::ha::etcd_start::{self, EtcdSituation, EtcdStart};
use sampan_cluster::ha::join;
use sampan_cluster::ha::peer::PeerNetwork;
use sampan_cluster::ha::store::MemberStore;
use sampan_config::Settings;
use sampan_data_dir::RESTORED_STORE;
use sampan_etcd::transfer::{self, Cluster, Survey};
use sampan_etcd::{Endpoints, EtcdOptions, EtcdStore, Marker};
use sampan_store::raft::{DirectoryContents, Server};
use sampan_store::{SqliteOptions, SqliteStore};
use sampan_util::{Backoff, disk, task};

use super::{Member, files};
use crate::node::NodeIdentity;

const RETRY: Backoff = Backoff::new(Duration::from_millis(200), Duration::from_secs(5));
/// After this time the addresses of the servers are read again.
const JOIN_TIMEOUT: Duration = Duration::from_secs(60);

fn endpoints(settings: &Settings) -> anyhow::Result<Endpoints> {
    let etcd = &settings.etcd;
    let absolute = |path: &Option<_>| path.as_ref().map(std::path::absolute).transpose();
    Ok(Endpoints {
        urls: etcd.endpoints.clone(),
        ca_file: absolute(&etcd.ca_file)?,
        cert_file: absolute(&etcd.cert_file)?,
        key_file: absolute(&etcd.key_file)?,
    })
}

fn situation<'a>(settings: &Settings) -> anyhow::Result<EtcdSituation<'a>> {
    Ok(EtcdSituation {
        local: super::situation(settings)?,
        is_restored: disk::exists(&settings.server_dir().join(RESTORED_STORE))?,
        pending: None,
        in_etcd: None,
    })
}

/// Validates the options without contacting etcd. It also catches a server whose etcd option was removed.
pub(super) fn check(settings: &Settings) -> anyhow::Result<()> {
    let marker = Marker::read_established(&files(settings).directory)?;
    if settings.etcd.is_set() {
        endpoints(settings)?.check()?;
        if marker.is_none() {
            etcd_start::check(&situation(settings)?)?;
        }
    } else if let Some(marker) = marker {
        anyhow::bail!(
            "this server's data is in etcd: set --datastore-endpoint={}. To leave etcd, run `sampan backup` and `sampan restore \
             FILE` first",
            marker.endpoints.urls.join(",")
        );
    }
    Ok(())
}

pub(super) async fn open(
    settings: &Settings,
    own: Server,
    node: Option<&NodeIdentity>,
) -> anyhow::Result<Member> {
    let (directory, endpoints) = (files(settings).directory, endpoints(settings)?);
    if endpoints.urls.iter().any(|url| url.starts_with("http:")) {
        tracing::warn!(
            "an endpoint of etcd has no TLS: anyone who reaches it controls the cluster"
        );
    }
    let stored = Marker::read_established(&directory)?;
    let marker = match stored.clone() {
        Some(marker) => Marker {
            endpoints,
            ..marker
        },
        None => enter(settings, &own, node, &endpoints).await?,
    };
    if stored.as_ref() != Some(&marker) {
        marker.write(&directory)?;
    }
    join::stop_waiting(&settings.server_dir());
    super::forget_restore(settings)?;
    move_database_aside(settings).context("cannot move the previous database aside")?;
    super::check_shared_files(settings, false)?;
    let network = PeerNetwork::open(&settings.server_dir().join("tls"))?;
    network.identify(&marker.cluster_id, marker.member)?;
    let store = EtcdStore::open(EtcdOptions::new(&marker, own)).await;
    let store = Arc::new(MemberStore::Etcd(Arc::new(store)));
    Ok(Member { store, network })
}

/// Waits for etcd and for other servers without a limit.
async fn enter(
    settings: &Settings,
    own: &Server,
    node: Option<&NodeIdentity>,
    endpoints: &Endpoints,
) -> anyhow::Result<Marker> {
    let (mut failures, mut reported) = (0_u32, String::new());
    loop {
        let reason = match try_enter(settings, own, node, endpoints).await {
            Ok(Ok(marker)) => return Ok(marker),
            Ok(Err(reason)) => reason.to_owned(),
            Err(error) => match error.downcast_ref::<sampan_etcd::Error>() {
                Some(error) if error.is_transient() => format!("waiting for etcd: {error}"),
                _ => return Err(error),
            },
        };
        if reason != reported {
            tracing::warn!("{reason}");
            join::record_waiting(&settings.server_dir(), &reason);
            reported = reason;
        }
        tokio::time::sleep(RETRY.delay(failures)).await;
        failures = failures.saturating_add(1);
    }
}

/// The inner error is a reason to wait.
async fn try_enter(
    settings: &Settings,
    own: &Server,
    node: Option<&NodeIdentity>,
    endpoints: &Endpoints,
) -> anyhow::Result<Result<Marker, &'static str>> {
    let survey = transfer::survey(endpoints).await?;
    let pending = Marker::read(&files(settings).directory)?;
    let start = etcd_start::plan(&EtcdSituation {
        pending: pending.as_ref().map(|marker| marker.cluster_id.as_str()),
        in_etcd: survey.cluster.as_ref(),
        ..situation(settings)?
    })?;
    let cluster = survey.cluster.clone().unwrap_or_default();
    match start {
        EtcdStart::Wait(reason) => return Ok(Err(reason)),
        EtcdStart::Join => {
            let joined = tokio::time::timeout(JOIN_TIMEOUT, join(settings, own, node, &cluster));
            let Ok(joined) = joined.await else {
                return Ok(Err(
                    "waiting for a server of the cluster in etcd to respond",
                ));
            };
            return joined.map(|()| Ok(Marker::new(cluster.id, endpoints.clone())));
        }
        EtcdStart::Replace => save(settings, endpoints, cluster.id).await?,
        EtcdStart::Found => {}
    }
    // An earlier attempt's ID stays, or a failure now would leave a claim in etcd that this server does not know as its own.
    let marker = Marker {
        endpoints: endpoints.clone(),
        ..pending.unwrap_or_else(|| Marker::pending(Endpoints::default()))
    };
    let founded = found(settings, node, survey, marker).await?;
    Ok(founded.ok_or("another server is creating the cluster in etcd"))
}

async fn join(
    settings: &Settings,
    own: &Server,
    node: Option<&NodeIdentity>,
    cluster: &Cluster,
) -> anyhow::Result<()> {
    let alive = cluster.servers.iter();
    let alive = alive.filter(|one| one.is_responsive == Some(true));
    let urls = alive.map(|one| format!("https://{}", one.server.address));
    let servers: Vec<String> = settings.server.iter().cloned().chain(urls).collect();
    let etcd_cluster = Some(cluster.id.clone());
    let fetched = super::fetch_shared_files(settings, own, node.is_some(), &servers, etcd_cluster);
    fetched.await.map(drop)
}

async fn save(settings: &Settings, endpoints: &Endpoints, cluster: String) -> anyhow::Result<()> {
    let aside = SqliteOptions::new(join::aside(&settings.server_dir(), "etcd"));
    let (endpoints, to) = (endpoints.clone(), aside.clone());
    let export = move || transfer::export(&endpoints, &cluster, &to);
    if let Err(error) = task::spawn_blocking(export).await? {
        drop(std::fs::remove_dir_all(&aside.directory));
        return Err(error).context(
            "cannot save the cluster in etcd that the backup is to replace; to do without it, run `etcdctl del --prefix /sampan/`",
        );
    }
    tracing::warn!(directory = %aside.directory.display(), "the backup replaces the cluster in etcd, which is saved as a database");
    Ok(())
}

/// `None` if another server came first.
async fn found(
    settings: &Settings,
    node: Option<&NodeIdentity>,
    survey: Survey,
    marker: Marker,
) -> anyhow::Result<Option<Marker>> {
    let database = files(settings);
    let has_data = super::situation(settings)?.contents == DirectoryContents::Standalone;
    if has_data {
        // Converts an older format, and recovers from a crash.
        let opened = SqliteStore::open(database.clone());
        drop(opened.context("cannot open the database that is to move to etcd")?);
    }
    if survey.has_kubernetes_data {
        tracing::warn!(
            "etcd also holds a cluster of k3s or Kubernetes; Sampan neither reads nor changes it, and keeps its own under /sampan/"
        );
    }
    marker.write(&database.directory)?;
    let Some(mut founding) = survey.claim(&marker.cluster_id).await? else {
        return Ok(None);
    };
    super::create_shared_files(settings, node, !has_data)?;
    let objects = match has_data {
        true => founding.import(&database).await?,
        false => 0,
    };
    founding.finish().await?;
    tracing::info!(objects, "this server has created the cluster in etcd");
    Ok(Some(Marker {
        pending: false,
        ..marker
    }))
}

/// Leaves only the marker. It is repeated at each start, in case one was cut short.
fn move_database_aside(settings: &Settings) -> Result<(), disk::Error> {
    let directory = files(settings).directory;
    let aside = join::aside(&settings.server_dir(), "db");
    let _ = std::fs::remove_file(directory.join("ballast"));
    let mut paths = disk::list(&directory)?.unwrap_or_default();
    paths.retain(|path| *path != Marker::path(&directory));
    for path in &paths {
        disk::create_dir(&aside, disk::PRIVATE_DIRECTORY)?;
        let moved = std::fs::rename(path, aside.join(path.file_name().unwrap_or_default()));
        moved.map_err(|cause| disk::Error::unwritable(path, cause))?;
    }
    if !paths.is_empty() {
        tracing::info!(directory = %aside.display(), "moved the previous database aside");
    }
    Ok(())
}
