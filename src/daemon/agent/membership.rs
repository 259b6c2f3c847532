//! How a node reaches the API: over HTTPS with certificates of its own, or in-process on a server.

use std::sync::Arc;
use std::time::SystemTime;

use anyhow::Context;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use sampan_api::UserInfo;
use sampan_client::{Client, Informers, ListParams};
use sampan_cluster::join::Membership as Joined;
use sampan_cluster::renew::{self, Kept};
use sampan_config::Settings;
use sampan_net::ServerIdentity;
use sampan_pki::authority::LeafSpec;
use sampan_pki::server::ServerPki;
use sampan_pki::{CertificateInfo, Identity};
use sampan_util::{Shutdown, task};

use crate::controlplane::ControlPlane;
use crate::node::NodeIdentity;

pub(crate) struct Membership {
    /// Acts as `system:node:NAME`.
    pub(crate) kubelet: Client,
    /// The kubelet's serving certificate.
    pub(crate) serving: Arc<ServerIdentity>,
    server: ServerLocation,
}

enum ServerLocation {
    Remote(Box<Joined>),
    InProcess(Arc<ControlPlane>),
}

impl Membership {
    pub(super) fn remote(joined: Joined) -> Self {
        Self {
            kubelet: Client::new(Arc::new(joined.kubelet.clone())),
            serving: Arc::clone(&joined.serving),
            server: ServerLocation::Remote(Box::new(joined)),
        }
    }

    pub(super) fn in_process(
        settings: &Settings,
        plane: &Arc<ControlPlane>,
        node: &NodeIdentity,
    ) -> anyhow::Result<Self> {
        let user = UserInfo::authenticated(format!("system:node:{}", node.name), &["system:nodes"]);
        Ok(Self {
            kubelet: plane.client(user),
            serving: ServerIdentity::new(&ensure_leaf(settings, &plane.pki, node)?)?,
            server: ServerLocation::InProcess(Arc::clone(plane)),
        })
    }

    /// A client for a component's user. Its certificate, if it needs one, is renewed until `round` ends.
    pub(super) async fn client(&self, user: &str, round: &Shutdown) -> anyhow::Result<Client> {
        match &self.server {
            ServerLocation::InProcess(plane) => {
                Ok(plane.client(UserInfo::authenticated(user, &[])))
            }
            ServerLocation::Remote(joined) => {
                let transport = joined.component(user, round).await?;
                Ok(Client::new(Arc::new(transport)))
            }
        }
    }

    /// Renews the node's certificates and follows the cluster's servers until `round` ends.
    pub(super) fn maintain(
        &self,
        settings: &Settings,
        node: &NodeIdentity,
        round: &Shutdown,
    ) -> anyhow::Result<()> {
        let renewals = match &self.server {
            ServerLocation::Remote(joined) => {
                follow_servers(joined, round);
                joined.renewals(&node.ips)
            }
            ServerLocation::InProcess(plane) => vec![self.serving_renewal(settings, plane, node)?],
        };
        let renewing = renew::keep(renewals, round.clone());
        drop(task::spawn("renew-certificates", renewing));
        Ok(())
    }

    /// The role of the server in this process; `None` on an agent.
    pub(crate) fn server_role(&self) -> Option<tokio::sync::watch::Receiver<sampan_store::Role>> {
        match &self.server {
            ServerLocation::InProcess(plane) => Some(plane.datastore.store().role()),
            ServerLocation::Remote(_) => None,
        }
    }

    /// Responses to the old address no longer arrive, so requests need new connections.
    pub(super) fn reconnect(&self) -> anyhow::Result<()> {
        if let ServerLocation::Remote(joined) = &self.server {
            for transport in joined.transports() {
                transport.reconnect()?;
            }
        }
        Ok(())
    }

    /// A server's certificate and endpoints follow its node's addresses.
    pub(super) async fn moved(
        &self,
        settings: &Settings,
        node: &NodeIdentity,
    ) -> anyhow::Result<()> {
        match &self.server {
            ServerLocation::InProcess(plane) => plane.moved(settings, node).await,
            ServerLocation::Remote(_) => Ok(()),
        }
    }

    fn serving_renewal(
        &self,
        settings: &Settings,
        plane: &ControlPlane,
        node: &NodeIdentity,
    ) -> anyhow::Result<Kept> {
        let (settings, node) = (settings.clone(), node.clone());
        let (pki, serving) = (Arc::clone(&plane.pki), Arc::clone(&self.serving));
        let ensure = move || -> anyhow::Result<SystemTime> {
            let leaf = ensure_leaf(&settings, &pki, &node)?;
            serving.replace(&leaf)?;
            Ok(CertificateInfo::from_pem(&leaf.certificate_pem)?.due_at())
        };
        Ok(Kept {
            name: "serving-kubelet".to_owned(),
            due: ensure()?,
            renew: Box::new(move || {
                let due = ensure().map_err(|error| sampan_util::chain(&*error));
                Box::pin(std::future::ready(due))
            }),
        })
    }
}

/// Learns the servers from the endpoints of the `kubernetes` Service, which the node's own identity may not read.
fn follow_servers(joined: &Joined, round: &Shutdown) {
    let informers = Informers::new(Client::new(Arc::new(joined.proxy.clone())), round.clone());
    let of_servers = ListParams::labels("kubernetes.io/service-name=kubernetes");
    let slices = informers.lister_with::<EndpointSlice>(Some("default"), of_servers);
    let (lister, joined) = (slices.clone(), joined.clone());
    slices.on_change(move |_| {
        let all = lister.list(None);
        let servers = &joined.servers;
        servers.learn(all.iter().map(Arc::as_ref), &joined.transports());
    });
}

/// The kubelet's serving certificate, signed by the server in this process.
pub(crate) fn ensure_leaf(
    settings: &Settings,
    pki: &ServerPki,
    node: &NodeIdentity,
) -> anyhow::Result<Identity> {
    let spec = LeafSpec::server(
        &format!("system:node:{}", node.name),
        vec![node.name.clone()],
        node.ips.clone(),
    );
    let directory = settings.agent_dir().join("tls");
    let now = sampan_util::clock::plausible_now();
    pki.kubelet_ca
        .ensure_leaf(&directory, "serving-kubelet", &spec, now)
        .context("cannot create the kubelet's certificate")
}
