//! A server: the control plane, the server components of the [component table](crate::components), and a node in the same
//! process unless that is disabled.

mod own_node;

use std::path::Path;
use std::sync::Arc;
use std::time::SystemTime;

use anyhow::Context as _;
use futures_util::future::BoxFuture;
use sampan_api::UserInfo;
use sampan_client::Client;
use sampan_cluster::renew::RenewalTask;
use sampan_config::Settings;
use sampan_host::{Change, Journal};
use sampan_pki::authority;
use sampan_pki::server::ServerPki;
use sampan_util::{ComponentSupervisor, Shutdown, disk, task};
use tokio::task::JoinSet;

use self::own_node::OwnNode;
use crate::certificates;
use crate::components::{self, Disabled, Host};
use crate::controlplane::ControlPlane;
use crate::node::NodeIdentity;
use crate::{notify, parts};

pub(crate) const CONTROLLER_MANAGER: &str = "system:kube-controller-manager";

/// What the server components share.
pub(crate) struct ServerHost {
    pub(crate) settings: Settings,
    pub(crate) plane: Arc<ControlPlane>,
    /// `None` with `--disable-agent`.
    pub(crate) node_name: Option<String>,
    /// The node's name, or the one that it would have.
    pub(crate) name: String,
    pub(crate) placement_hints: sampan_scheduler::PlacementHints,
    parts: ComponentSupervisor,
}

impl Host for ServerHost {
    fn settings(&self) -> &Settings {
        &self.settings
    }

    fn parts(&self) -> &ComponentSupervisor {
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
    // The API stops last: the other components need it while they shut down.
    let serving = Shutdown::new();
    let parts = ComponentSupervisor::default();
    parts::follow(&parts, &settings.data_dir, &shutdown)?;
    // The kubeconfig of a trial opens the real cluster too, so an uninstall has to find it.
    let has_journal = node.is_some() || settings.is_trial;
    let journal = has_journal.then(|| crate::agent::open_journal(&settings));
    let journal = journal.transpose()?;
    let started =
        ControlPlane::start(&settings, node.as_ref(), &parts, &serving, &shutdown).await?;
    let Some((plane, pending)) = started else {
        return Ok(());
    };
    let plane = Arc::new(plane);
    let mut actors = JoinSet::new();
    if let Some(member) = plane.datastore.member().cloned() {
        let shutdown = shutdown.clone();
        actors.spawn(task::boxed(async move {
            shutdown.wait().await;
            member.store.decline_leadership().await;
        }));
    }
    let own_name = node.as_ref().map(|node| node.name.as_str());
    let reporter = plane.client(UserInfo::authenticated(CONTROLLER_MANAGER, &[]));
    parts::record_failures(&parts, reporter.clone(), own_name);
    let disabled = Disabled::of(&settings)?;
    let host = Arc::new(ServerHost {
        placement_hints: Default::default(),
        settings: settings.clone(),
        plane: Arc::clone(&plane),
        node_name: own_name.map(str::to_owned),
        // Only used for the Leases, so an invalid host name is not an error.
        name: crate::node::server_name(&settings, node.as_ref())
            .unwrap_or_else(|_| "server".to_owned()),
        parts: parts.clone(),
    });
    components::report_lost_quorum(&host, shutdown.clone());
    let own_node = node.zip(journal.clone());
    let own_node =
        own_node.map(|(node, journal)| OwnNode::new(&settings, &plane, node, journal, parts));
    let control_plane = async {
        tokio::select! {
            biased;
            finished = plane.finish_start(&settings, pending) => finished?,
            () = shutdown.wait() => return Ok(()),
        }
        if let Some(node) = &own_node {
            node.take_name(&shutdown, &mut actors).await?;
        }
        if let Some(retry) = first_kubeconfig(&settings, &plane, journal.as_ref())? {
            actors.spawn(task::boxed(sampan_cluster::renew::run(
                vec![retry],
                shutdown.clone(),
            )));
        }
        let losses = crate::lost_records::Reporter {
            client: plane.setup_client(),
            event_client: reporter,
            server_dir: settings.server_dir(),
            server: host.name.clone(),
            node: host.node_name.clone(),
        };
        let raft = plane.datastore.member();
        let raft = raft.and_then(|member| member.store.raft()).cloned();
        drop(task::spawn("lost records", losses.run(raft)));
        tracing::info!(url = %plane.local_url, "the API is ready");
        notify::notify("READY=1");
        components::run_server(host, disabled, shutdown.clone()).await
    };
    let node = until_end(&plane, own_node.as_ref(), &shutdown);
    let ended = components::together(&shutdown, control_plane, node).await;
    while actors.join_next().await.is_some() {}
    serving.trigger();
    plane.close().await;
    ended
}

/// Runs the node, if there is one, until shutdown or until the store ends.
async fn until_end(
    plane: &ControlPlane,
    node: Option<&OwnNode<'_>>,
    shutdown: &Shutdown,
) -> anyhow::Result<()> {
    let store_ended = plane.datastore.store().ended();
    let mut node = Box::pin(async {
        match node {
            Some(node) => node.run(shutdown).await,
            None => {
                shutdown.wait().await;
                Ok(())
            }
        }
    });
    tokio::select! {
        ended = &mut node => ended,
        // Nothing works without the store; the service manager restarts the process.
        reason = store_ended => {
            shutdown.trigger();
            if let Err(error) = (&mut node).await {
                tracing::warn!(%error, "the node ended");
            }
            Err(crate::ha::stopped(reason))
        }
    }
}

/// Writes the admin kubeconfig, after recording its path in the journal. A full disk does not stop a server from
/// starting, since the API is needed to free space, and an HA member never exits over it, since the others may need its
/// vote. In those cases it returns a retry task.
fn first_kubeconfig(
    settings: &Settings,
    plane: &ControlPlane,
    journal: Option<&Journal>,
) -> anyhow::Result<Option<RenewalTask>> {
    match recorded_kubeconfig(settings, &plane.certificates.current(), journal) {
        Ok(()) => return Ok(None),
        Err(error) if certificates::is_disk_full(&error) => {
            let path = settings.write_kubeconfig.display();
            tracing::error!(%path, error = sampan_util::chain(&*error),
                "the disk is full; the kubeconfig will be written once there is free space");
        }
        Err(error) if plane.datastore.member().is_some() => {
            tracing::error!(
                error = sampan_util::chain(&*error),
                "cannot write the kubeconfig; retrying"
            );
        }
        Err(error) => return Err(error),
    }
    let (settings, certificates) = (settings.clone(), plane.certificates.clone());
    let journal = journal.cloned();
    let renew = move || {
        let done = recorded_kubeconfig(&settings, &certificates.current(), journal.as_ref());
        // From then on it is rewritten with each certificate renewal.
        let done = done.map(|()| SystemTime::now() + authority::AUTHORITY_LIFETIME);
        let done = done.map_err(|error| sampan_util::chain(&*error));
        Box::pin(std::future::ready(done)) as _
    };
    Ok(Some(RenewalTask {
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

/// A file outside the data directory is a change to the host.
fn record_kubeconfig(path: &Path, journal: &Journal) -> anyhow::Result<()> {
    // An uninstall removes what is recorded. A link whose target is yet to be written is normal here.
    let exists = |path: &Path| {
        path.try_exists()
            .map_err(|cause| disk::Error::unreadable(path, cause))
    };
    if let Some(folder) = path.parent()
        && !exists(folder)?
    {
        journal.record(Change::Directory {
            path: folder.to_owned(),
            recursive: false,
        })?;
    }
    if !exists(path)? {
        journal.record(Change::File {
            path: path.to_owned(),
        })?;
    }
    Ok(())
}
