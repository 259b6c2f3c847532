//! A server: the control plane, the server components of the [component table](crate::components), and a node in the same
//! process unless that is disabled.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use anyhow::Context as _;
use futures_util::future::BoxFuture;
use sampan_api::UserInfo;
use sampan_client::Client;
use sampan_cluster::node_name::{self, NodeNameError};
use sampan_cluster::renew::Kept;
use sampan_config::Settings;
use sampan_host::{Change, Journal};
use sampan_pki::authority;
use sampan_pki::server::ServerPki;
use sampan_util::{Parts, Shutdown};
use tokio::task::JoinSet;

use crate::certificates;
use crate::components::{self, Disabled, Host};
use crate::controlplane::ControlPlane;
use crate::node::NodeIdentity;
use crate::{notify, parts};

/// How often a node that stopped on a full disk is tried again.
const ROOM_RETRY: Duration = Duration::from_secs(10);
pub(crate) const CONTROLLER_MANAGER: &str = "system:kube-controller-manager";

/// What the server components share.
pub(crate) struct ServerHost {
    pub(crate) settings: Settings,
    pub(crate) plane: Arc<ControlPlane>,
    /// `None` with `--disable-agent`.
    pub(crate) node_name: Option<String>,
    /// The node's name, or the one that it would have.
    pub(crate) name: String,
    parts: Parts,
}

impl Host for ServerHost {
    fn settings(&self) -> &Settings {
        &self.settings
    }

    fn parts(&self) -> &Parts {
        &self.parts
    }

    fn plane(&self) -> Option<&ControlPlane> {
        Some(&self.plane)
    }

    fn client(&self, user: Option<String>) -> BoxFuture<'_, anyhow::Result<Client>> {
        Box::pin(async move {
            let user = user.context("a server component cannot act as a node")?;
            Ok(self.plane.client(UserInfo::authenticated(user, &[])))
        })
    }
}

pub(crate) async fn run(
    settings: Settings,
    node: Option<NodeIdentity>,
    shutdown: Shutdown,
) -> anyhow::Result<()> {
    // The API goes last: the others say goodbye through it.
    let serving = Shutdown::new();
    let parts = Parts::default();
    parts::follow(&parts, &settings.data_dir, &shutdown)?;
    let plane = ControlPlane::start(&settings, node.as_ref(), &parts, &serving, &shutdown).await?;
    let Some(plane) = plane.map(Arc::new) else {
        return Ok(());
    };
    let mut actors = JoinSet::new();
    if let Some(member) = plane.datastore.member().cloned() {
        let shutdown = shutdown.clone();
        actors.spawn(async move {
            shutdown.wait().await;
            member.store.decline_leadership().await;
        });
    }
    if let Some(node) = &node {
        let folder = settings.server_dir().join("tls");
        take_name(&plane, &node.name, folder, &shutdown, &mut actors).await?;
    }
    let own_name = node.as_ref().map(|node| node.name.as_str());
    let reporter = plane.client(UserInfo::authenticated(CONTROLLER_MANAGER, &[]));
    parts::record_failures(&parts, reporter, own_name);
    let journal = match &node {
        Some(_) => Some(crate::agent::open_journal(&settings)?),
        None => None,
    };
    if let Some(retry) = first_kubeconfig(&settings, &plane, journal.as_ref())? {
        actors.spawn(sampan_cluster::renew::keep(vec![retry], shutdown.clone()));
    }
    let disabled = Disabled::of(&settings)?;
    let host = Arc::new(ServerHost {
        settings: settings.clone(),
        plane: Arc::clone(&plane),
        node_name: own_name.map(str::to_owned),
        // Only for the Leases, which are not worth refusing a host name for.
        name: crate::node::server_name(&settings, node.as_ref())
            .unwrap_or_else(|_| "server".to_owned()),
        parts: parts.clone(),
    });
    tracing::info!(url = %plane.local_url, "the API is ready");
    notify::notify("READY=1");
    let ended = components::together(
        &shutdown,
        components::run_server(host, disabled, shutdown.clone()),
        until_end(&settings, &plane, node.zip(journal), parts, &shutdown),
    )
    .await;
    while actors.join_next().await.is_some() {}
    serving.trigger();
    plane.close().await;
    ended
}

/// Runs the node, if there is one, until shutdown or until the store ends.
async fn until_end(
    settings: &Settings,
    plane: &Arc<ControlPlane>,
    node: Option<(NodeIdentity, Journal)>,
    parts: Parts,
    shutdown: &Shutdown,
) -> anyhow::Result<()> {
    let store_ended = plane.datastore.store().ended();
    let mut node = Box::pin(async {
        match node {
            Some(node) => persistent_node(settings, plane, node, parts, shutdown).await,
            None => {
                shutdown.wait().await;
                Ok(())
            }
        }
    });
    tokio::select! {
        ended = &mut node => ended,
        // Nothing can go on without it; whoever started us starts us again.
        reason = store_ended => {
            shutdown.trigger();
            if let Err(error) = (&mut node).await {
                tracing::warn!(%error, "the node ended");
            }
            Err(crate::ha::stopped(reason))
        }
    }
}

/// Runs the node. For want of room on the disk it can end where the server does not: the API is what makes room. Then it is
/// tried again.
async fn persistent_node(
    settings: &Settings,
    plane: &Arc<ControlPlane>,
    (node, journal): (NodeIdentity, Journal),
    parts: Parts,
    shutdown: &Shutdown,
) -> anyhow::Result<()> {
    loop {
        let (stop, parts) = (shutdown.child(), parts.clone());
        let run =
            crate::agent::run_beside(settings, plane, node.clone(), journal.clone(), parts, stop);
        match run.await {
            Err(error) if certificates::is_disk_full(&error) && !shutdown.is_triggered() => {
                let error = sampan_util::chain(&*error);
                tracing::error!(
                    error,
                    "the disk is full; the node will start once there is free space"
                );
            }
            ended => return ended,
        }
        tokio::select! {
            () = tokio::time::sleep(ROOM_RETRY) => {}
            () = shutdown.wait() => return Ok(()),
        }
    }
}

/// Writes the administrator's kubeconfig, its place in the journal first. A disk that is full keeps no server from starting: the API is
/// what makes room on it. Then it is tried again while the server runs.
fn first_kubeconfig(
    settings: &Settings,
    plane: &ControlPlane,
    journal: Option<&Journal>,
) -> anyhow::Result<Option<Kept>> {
    match recorded_kubeconfig(settings, &plane.pki, journal) {
        Ok(()) => return Ok(None),
        Err(error) if certificates::is_disk_full(&error) => {
            let path = settings.write_kubeconfig.display();
            tracing::error!(%path, error = sampan_util::chain(&*error),
                "the disk is full; the kubeconfig will be written once there is free space");
        }
        Err(error) => return Err(error),
    }
    let (settings, pki) = (settings.clone(), Arc::clone(&plane.pki));
    let journal = journal.cloned();
    let renew = move || {
        let done = recorded_kubeconfig(&settings, &pki, journal.as_ref());
        // From then on it is kept with the certificates.
        let done = done.map(|()| SystemTime::now() + authority::AUTHORITY_LIFETIME);
        let done = done.map_err(|error| sampan_util::chain(&*error));
        Box::pin(std::future::ready(done)) as _
    };
    Ok(Some(Kept {
        name: "kubeconfig".to_owned(),
        due: SystemTime::UNIX_EPOCH,
        renew: Box::new(renew),
    }))
}

fn recorded_kubeconfig(
    settings: &Settings,
    pki: &ServerPki,
    journal: Option<&Journal>,
) -> anyhow::Result<()> {
    if let Some(journal) = journal {
        record_kubeconfig(&settings.write_kubeconfig, journal)?;
    }
    certificates::write_kubeconfig(settings, pki)
}

/// Takes the name of this server's node, before anybody approves requests. Only another machine's name is a reason not to
/// start: a server whose disk is full cannot write, and must serve all the same, so that what fills it can be deleted.
async fn take_name(
    plane: &ControlPlane,
    node: &str,
    folder: PathBuf,
    shutdown: &Shutdown,
    actors: &mut JoinSet<()>,
) -> anyhow::Result<()> {
    let client = plane.setup_client();
    match node_name::take(&client, node, &folder).await {
        Ok(()) => return Ok(()),
        Err(error @ NodeNameError::Taken(_)) => return Err(error.into()),
        Err(error) => {
            tracing::warn!(%error, "cannot reserve the node name; starting anyway and retrying")
        }
    }
    let (node, stop) = (node.to_owned(), shutdown.clone());
    actors.spawn(node_name::take_later(client, node, folder, stop));
    Ok(())
}

/// A file that lies outside the data directory is a change to the host.
fn record_kubeconfig(path: &Path, journal: &Journal) -> anyhow::Result<()> {
    if let Some(folder) = path.parent().filter(|folder| !folder.exists()) {
        journal.record(Change::Directory {
            path: folder.to_owned(),
            recursive: false,
        })?;
    }
    if !path.exists() {
        journal.record(Change::File {
            path: path.to_owned(),
        })?;
    }
    Ok(())
}
