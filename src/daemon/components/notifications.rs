//! Notifications, the metric of problems and the periodic check of web ports, on the leader; and the report of a lost quorum, on every server.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::FutureExt as _;
use sampan_apiserver::auth::ObjectSource;
use sampan_client::Client;
use sampan_cluster::ha::store::MemberStore;
use sampan_diagnose::problems::{CLUSTER_RULES, KUBE_SYSTEM_RULES, NODE_LEASE_RULES};
use sampan_images::kubelets::Kubelets;
use sampan_images::update_check::{self, CheckOptions};
use sampan_notify::metric::ProblemGauge;
use sampan_notify::quorum::{self, LocalServer, Peer};
use sampan_notify::weekly::UpdateChecker;
use sampan_store::Role as ServerRole;
use sampan_util::{Shutdown, task};
use tokio::sync::watch;

use super::{Component, Context, Disable, Grant, Identity, Instance, Role, joined};
use crate::server::ServerHost;

const STATE: &[&str] = &[
    "create,patch apiextensions.k8s.io customresourcedefinitions notificationstates.notify.sampan.io",
    "get - configmaps,endpoints",
    "list certificates.k8s.io certificatesigningrequests",
    "get,create,update notify.sampan.io notificationstates",
    "create,patch apiextensions.k8s.io customresourcedefinitions updatechecks.images.sampan.io",
    "get,create,update images.sampan.io updatechecks",
];
const TARGETS: &[&str] = &[
    "list,watch - secrets sampan-notify",
    "create,patch - configmaps sampan-http-checks",
];

pub(super) const COMPONENT: Component = Component {
    name: "notify",
    role: Role::Leader(|context| Box::pin(start(context))),
    identity: Identity::Own(&[
        Grant {
            namespace: None,
            rules: &joined::<{ CLUSTER_RULES.len() + STATE.len() }>(CLUSTER_RULES, STATE),
        },
        Grant {
            namespace: Some("kube-system"),
            rules: &joined::<{ KUBE_SYSTEM_RULES.len() + TARGETS.len() }>(
                KUBE_SYSTEM_RULES,
                TARGETS,
            ),
        },
        Grant {
            namespace: Some("kube-node-lease"),
            rules: NODE_LEASE_RULES,
        },
    ]),
    disable: Disable::Never,
    bootstrap: None,
    health: None,
};

async fn start(context: Context<ServerHost>) -> anyhow::Result<Option<Instance>> {
    let client = context.client().await?;
    let source = Arc::new(crate::problems::source_with_logs(
        &context.host.plane,
        client.clone(),
    ));
    let gauge = Arc::<ProblemGauge>::default();
    let exported = Arc::clone(&gauge);
    let domain = context.host.settings.cluster_domain.clone();
    let check = update_checker(client.clone(), context.host.plane.images.kubelets.clone());
    let run = move |stop| {
        let (source, gauge) = (Arc::clone(&source), Arc::clone(&gauge));
        let (client, check) = (client.clone(), Arc::clone(&check));
        sampan_notify::controller::run(client, domain.clone(), source, gauge, check, stop).map(Ok)
    };
    Ok(Some(
        Instance::new(run).with_metrics(move |out| exported.render(out)),
    ))
}

fn update_checker(client: Client, kubelets: Kubelets) -> UpdateChecker {
    Arc::new(move || {
        let (client, kubelets) = (client.clone(), kubelets.clone());
        Box::pin(async move {
            let report = update_check::check(&client, &kubelets, &CheckOptions::default()).await?;
            report.store(&client).await?;
            Ok(report
                .results
                .into_iter()
                .map(|(_, result)| result)
                .collect())
        })
    })
}

/// This is no component, because those start only once there is a quorum.
pub(crate) fn report_lost_quorum(host: &ServerHost, shutdown: Shutdown) {
    let Some(member) = host.plane.datastore.member() else {
        return;
    };
    let server = HaServer {
        name: host.name.clone(),
        cluster_domain: host.settings.cluster_domain.clone(),
        store: Arc::clone(&member.store),
        role: host.plane.datastore.store().role(),
        objects: host.plane.server.core().clone(),
    };
    let report = quorum::run(server, host.settings.server_dir());
    drop(task::spawn("quorum report", async move {
        tokio::select! {
            () = report => {}
            () = shutdown.wait() => {}
        }
    }));
}

struct HaServer {
    name: String,
    cluster_domain: String,
    store: Arc<MemberStore>,
    role: watch::Receiver<ServerRole>,
    /// The API refuses every read without a quorum.
    objects: Arc<dyn ObjectSource>,
}

impl LocalServer for HaServer {
    fn name(&self) -> &str {
        &self.name
    }

    fn cluster_domain(&self) -> &str {
        &self.cluster_domain
    }

    fn has_quorum(&self) -> bool {
        *self.role.borrow() != ServerRole::NoQuorum
    }

    async fn changed(&mut self) {
        if self.role.changed().await.is_err() {
            std::future::pending().await
        }
    }

    fn peers(&self) -> Vec<Peer> {
        let (own, members) = (self.store.id(), self.store.members().into_iter());
        let others = members.filter(|one| one.id != own && !one.server.is_witness);
        let peers = others.map(|one| Peer {
            address: one.server.address,
            has_precedence: one.id < own,
        });
        peers.collect()
    }

    fn object(&self, group: &str, resource: &str, namespace: &str, name: &str) -> Option<Bytes> {
        self.objects.object(group, resource, namespace, name)
    }
}
