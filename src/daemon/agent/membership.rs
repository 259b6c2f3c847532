//! How a node reaches the API: over HTTPS with certificates of its own, or in-process on a server.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::SystemTime;

use anyhow::Context;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use sampan_api::UserInfo;
use sampan_api::link::Link;
use sampan_api::user::well_known;
use sampan_client::node_transport::NodeTransport;
use sampan_client::shared_watches::SharedWatches;
use sampan_client::{Client, HttpsTransport, Informers, ListParams};
use sampan_cluster::ca_rotation::node::NodeAuthorities;
use sampan_cluster::join::{Membership as Joined, binding};
use sampan_cluster::renew::RenewalTask;
use sampan_cluster::tunnel::{Agent, LocalTargets};
use sampan_cluster::{identity, servers};
use sampan_config::Settings;
use sampan_kubelet::images::protocol::{Broker, QuerySubject};
use sampan_net::ServerIdentity;
use sampan_pki::authority::LeafSpec;
use sampan_pki::server::ServerPki;
use sampan_pki::{CertificateInfo, Identity, NodeBinding};
use sampan_util::{Shutdown, task};
use sampan_volumes_backup_controller::coordinator;
use tokio::sync::watch;

use crate::controlplane::ControlPlane;
use crate::node::NodeIdentity;

pub(crate) struct Membership {
    /// Acts as `system:node:NAME`.
    pub(crate) kubelet: Client,
    /// The kubelet's serving certificate.
    pub(crate) serving: Arc<ServerIdentity>,
    pub(super) trust: NodeAuthorities,
    server: ServerLocation,
    /// The URLs to which the node keeps tunnels.
    servers: watch::Sender<BTreeSet<String>>,
    /// Unused on a server, whose watches cross no network.
    watches: SharedWatches,
}

enum ServerLocation {
    Remote(Box<Joined>),
    InProcess(Arc<ControlPlane>),
}

impl Membership {
    pub(super) fn remote(joined: Joined) -> Self {
        let watches = SharedWatches::default();
        Self {
            kubelet: remote_client(&joined, joined.kubelet.clone(), "kubelet", &watches),
            watches,
            serving: Arc::clone(&joined.serving),
            trust: joined.trust.clone(),
            servers: watch::Sender::new(given_server(&joined).into()),
            server: ServerLocation::Remote(Box::new(joined)),
        }
    }

    pub(super) fn in_process(
        settings: &Settings,
        plane: &Arc<ControlPlane>,
        node: &NodeIdentity,
    ) -> anyhow::Result<Self> {
        let user = UserInfo::authenticated(format!("system:node:{}", node.name), &["system:nodes"]);
        let pki = plane.certificates.current();
        Ok(Self {
            kubelet: plane.client(user),
            serving: ServerIdentity::new(&ensure_leaf(settings, &pki, node)?)?,
            trust: NodeAuthorities::new(
                &settings.agent_dir().join("tls"),
                &pki.trusted.server_bundle(),
            )?,
            server: ServerLocation::InProcess(Arc::clone(plane)),
            servers: watch::Sender::default(),
            watches: SharedWatches::default(),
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
                Ok(remote_client(joined, transport, user, &self.watches))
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
        self.follow_servers(round);
        let renewals = match &self.server {
            ServerLocation::Remote(joined) => joined.renewals(&node.ips),
            ServerLocation::InProcess(plane) => vec![self.serving_renewal(settings, plane, node)?],
        };
        let renewing = self.trust.run_renewals(renewals, round.clone());
        drop(task::spawn("renew-certificates", renewing));
        let joined = match &self.server {
            ServerLocation::Remote(joined) => Some(Joined::clone(joined)),
            ServerLocation::InProcess(_) => None,
        };
        let binding = binding::run(
            self.kubelet.clone(),
            node.name.clone(),
            joined,
            round.clone(),
        );
        drop(task::spawn("bind-certificates", binding));
        Ok(())
    }

    /// Learns the servers from the endpoints of the `kubernetes` Service, which the node's own identity may not read.
    fn follow_servers(&self, round: &Shutdown) {
        let (client, joined) = match &self.server {
            _ if self.is_sole_server() => return,
            ServerLocation::Remote(joined) => (
                remote_client(
                    joined,
                    joined.proxy.clone(),
                    well_known::KUBE_PROXY,
                    &self.watches,
                ),
                Some(joined.clone()),
            ),
            ServerLocation::InProcess(plane) => (
                plane.client(UserInfo::authenticated(well_known::KUBE_PROXY, &[])),
                None,
            ),
        };
        let informers = Informers::new(client, round.clone());
        let of_servers = ListParams::labels("kubernetes.io/service-name=kubernetes");
        let slices = informers.lister_with::<EndpointSlice>(Some("default"), of_servers);
        let (lister, wanted) = (slices.clone(), self.servers.clone());
        slices.on_change(move |_| {
            let all = lister.list(None);
            let mut urls = BTreeSet::from_iter(servers::urls(all.iter().map(Arc::as_ref)));
            if let Some(joined) = &joined {
                let known = &joined.servers;
                known.learn(all.iter().map(Arc::as_ref), &joined.transports());
                urls.extend(given_server(joined));
            }
            wanted.send_replace(urls);
        });
    }

    pub(crate) fn servers(&self) -> watch::Receiver<BTreeSet<String>> {
        self.servers.subscribe()
    }

    /// Whether the only server that the cluster can have is in this process.
    pub(crate) fn is_sole_server(&self) -> bool {
        matches!(&self.server, ServerLocation::InProcess(plane) if plane.datastore.member().is_none())
    }

    /// An agent presents the kubelet's client certificate. A server's node has none, and issues one for each connection.
    pub(crate) fn tunnel_agent(&self, node: &str, targets: LocalTargets) -> Agent {
        let (targets, links) = (Arc::new(targets), watch::Sender::default());
        match &self.server {
            ServerLocation::Remote(joined) => {
                let (spec, directory) = (identity::kubelet_client(node), joined.node.dir.clone());
                let load = move || {
                    let stored = spec.load(&directory, SystemTime::now())?;
                    Ok(stored.ok_or("this node has no valid client certificate")?)
                };
                Agent {
                    server_ca: self.trust.servers(),
                    identity: Box::new(load),
                    own_server: None,
                    link: joined.node.link,
                    targets,
                    links,
                }
            }
            ServerLocation::InProcess(plane) => {
                let user = format!("{}{node}", well_known::NODE_USER_PREFIX);
                let spec = LeafSpec::client(&user, &[well_known::NODES]);
                let certificates = plane.certificates.clone();
                let (node, revocations) = (node.to_owned(), Arc::clone(&plane.revocations));
                let issue = move || {
                    // This server may have the name of a revoked machine.
                    let (node, generation) = (node.clone(), revocations.generation());
                    let now = sampan_util::clock::plausible_now();
                    Ok(NodeBinding { node, generation }.issue(
                        &certificates.current().client_ca,
                        &spec,
                        now,
                    )?)
                };
                Agent {
                    server_ca: self.trust.servers(),
                    identity: Box::new(issue),
                    own_server: Some(plane.tunnels.id()),
                    link: Link::Lan,
                    targets,
                    links,
                }
            }
        }
    }

    pub(crate) fn image_broker(self: &Arc<Self>, node: &str) -> Broker {
        let (membership, node) = (Arc::clone(self), node.to_owned());
        Arc::new(move |query| {
            let (membership, node) = (Arc::clone(&membership), node.clone());
            Box::pin(async move {
                match &membership.server {
                    // Every start of a container asks this, and a connection of its own would cost four times the bytes.
                    ServerLocation::Remote(joined)
                        if matches!(query.subject, QuerySubject::Resolution) =>
                    {
                        let response = joined.kubelet.get_path(&query.to_path()).await;
                        response.map(sampan_net::full)
                    }
                    ServerLocation::Remote(joined) => {
                        joined.kubelet.stream_path(&query.to_path()).await
                    }
                    ServerLocation::InProcess(plane) => plane.images.respond(&node, query).await,
                }
            })
        })
    }

    pub(crate) fn update_coordinator(
        self: &Arc<Self>,
        node: &str,
    ) -> sampan_volumes_backup_core::update::client::Notify {
        let membership = Arc::clone(self);
        let node = node.to_owned();
        Arc::new(move |notice| {
            let membership = Arc::clone(&membership);
            let node = node.clone();
            Box::pin(async move {
                match &membership.server {
                    ServerLocation::InProcess(plane) => {
                        plane.updates.before_start(&node, notice).await
                    }
                    ServerLocation::Remote(joined) => {
                        let body = serde_json::json!(notice).to_string().into();
                        let response = joined
                            .kubelet
                            .raw(
                                http::Method::POST,
                                coordinator::PATH,
                                "application/json",
                                body,
                            )
                            .await?;
                        serde_json::from_slice(response.as_ref())
                            .map_err(|error| sampan_client::Error::Malformed(error.to_string()))
                    }
                }
            })
        })
    }

    /// The role of the server in this process; `None` on an agent.
    pub(crate) fn server_role(&self) -> Option<tokio::sync::watch::Receiver<sampan_store::Role>> {
        match &self.server {
            ServerLocation::InProcess(plane) => Some(plane.datastore.store().role()),
            ServerLocation::Remote(_) => None,
        }
    }

    /// An agent's transports, the kubelet's first; none on a server.
    pub(crate) fn transports(&self) -> Vec<HttpsTransport> {
        match &self.server {
            ServerLocation::Remote(joined) => joined.transports(),
            ServerLocation::InProcess(_) => Vec::new(),
        }
    }

    /// Responses to the old address no longer arrive, so requests need new connections.
    pub(super) fn reconnect(&self) -> anyhow::Result<()> {
        if let ServerLocation::Remote(joined) = &self.server {
            self.watches.seal();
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
    ) -> anyhow::Result<RenewalTask> {
        let (settings, node) = (settings.clone(), node.clone());
        let (certificates, serving) = (plane.certificates.clone(), Arc::clone(&self.serving));
        let ensure = move || -> anyhow::Result<SystemTime> {
            let leaf = ensure_leaf(&settings, &certificates.current(), &node)?;
            serving.replace(&leaf)?;
            Ok(CertificateInfo::from_pem(&leaf.certificate_pem)?.due_at())
        };
        Ok(RenewalTask {
            name: "serving-kubelet".to_owned(),
            due: ensure()?,
            renew: Box::new(move || {
                let due = ensure().map_err(|error| sampan_util::chain(&*error));
                Box::pin(std::future::ready(due))
            }),
        })
    }
}

fn remote_client(
    joined: &Joined,
    inner: HttpsTransport,
    user: &str,
    watches: &SharedWatches,
) -> Client {
    Client::new(Arc::new(NodeTransport {
        inner,
        user: user.to_owned(),
        link: joined.node.link,
        watches: watches.clone(),
    }))
}

/// `--server` may be the only way to a server whose own address is private.
fn given_server(joined: &Joined) -> [String; 1] {
    [joined.node.server.trim_end_matches('/').to_owned()]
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
