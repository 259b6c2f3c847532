//! The controller manager. Each controller writes as its own service account.

use std::sync::Arc;

use futures_util::FutureExt as _;
use sampan_api::UserInfo;
use sampan_client::Client;
use sampan_config::settings::NodeFailover;
use sampan_controllers::csr::SigningCas;
use sampan_pki::ServerPki;
use sampan_util::Shutdown;
use tokio::sync::watch;

use super::{Component, Context, Disable, HealthEndpoint, Identity, Instance, Pages, Role};
use crate::lease_timing::LeaseTiming;
use crate::server::{CONTROLLER_MANAGER, ServerHost};

const SERVICE_ACCOUNT_NAMESPACE: &str = "kube-system";
/// The default of new clusters. Each finished Pod costs memory on every server, and containers and logs on its node.
const MAX_FINISHED_PODS: usize = 200;

pub(super) const COMPONENT: Component = Component {
    name: "kube-controller-manager",
    role: Role::Leader(|context| Box::pin(start(context))),
    identity: Identity::Upstream(CONTROLLER_MANAGER),
    disable: Disable::ByFlag(|settings| settings.disable_controller_manager),
    bootstrap: Some(|client, _| Box::pin(crate::cron_zone::record(client))),
    health: Some(HealthEndpoint {
        ports: &[10257],
        pages: Pages::HealthAndMetrics {
            check: "controllers",
        },
    }),
};

async fn start(context: Context<ServerHost>) -> anyhow::Result<Option<Instance>> {
    let reader = context.client().await?;
    let metrics = sampan_client::runtime::metrics::Metrics::of_process();
    let mut settings = settings(&context.host);
    settings.metrics = metrics.clone();
    let instance = Instance::new(move |stop| {
        let (reader, mut settings) = (reader.clone(), settings.clone());
        let (detector, lost) = (
            super::failover::detector(&context.host),
            watch::Sender::default(),
        );
        settings.lost_nodes = Some(lost.subscribe());
        let (plane, fence) = (Arc::clone(&context.host.plane), context.fence.clone());
        context.publish_lease(reader.clone(), stop.clone());
        let keys = plane.certificates.changes();
        let client_of = move |name: &str| {
            let user = match name.starts_with("system:") {
                true => UserInfo::authenticated(name, &[]),
                false => UserInfo::service_account(SERVICE_ACCOUNT_NAMESPACE, name, ""),
            };
            plane.fenced_client(user, fence.clone())
        };
        let (host, nodes) = (Arc::clone(&context.host), reader.clone());
        async move {
            let detect = async {
                match detector {
                    Some(detector) => {
                        let kubelets =
                            super::failover::expected_kubelets(&nodes, &host.settings).await;
                        detector.run(kubelets, lost).await
                    }
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                () = run(reader, client_of, settings, keys, stop) => Ok(()),
                never = detect => match never {},
            }
        }
    });
    Ok(Some(
        instance.with_port_metrics(move |out| metrics.render(out)),
    ))
}

/// The controllers start again in each phase of a CA rotation, and so revisit all objects that hold a CA.
async fn run(
    reader: Client,
    client_of: impl Fn(&str) -> Client + Clone + Send + Sync + 'static,
    mut settings: sampan_controllers::Settings,
    mut keys: watch::Receiver<Arc<ServerPki>>,
    stop: Shutdown,
) {
    while !stop.is_triggered() {
        let pki = Arc::clone(&keys.borrow_and_update());
        settings.root_ca_pem = pki.trusted.server_bundle();
        settings.token_signer = Some(pki.token_signer.clone());
        settings.authorities = Some(SigningCas {
            client: pki.client_ca.clone(),
            kubelet_serving: pki.kubelet_ca.clone(),
            serving: pki.server_ca.clone(),
        });
        let round = stop.child();
        let running = sampan_controllers::run(
            reader.clone(),
            client_of.clone(),
            settings.clone(),
            round.clone(),
        );
        let mut running = std::pin::pin!(running);
        let has_changed = |next: &Arc<ServerPki>| {
            next.trusted != pki.trusted
                || next.client_ca.certificate_pem() != pki.client_ca.certificate_pem()
        };
        tokio::select! {
            () = &mut running => return,
            true = keys.wait_for(has_changed).map(|changed| changed.is_ok()) => round.trigger(),
        }
        running.await;
    }
}

fn settings(host: &ServerHost) -> sampan_controllers::Settings {
    let mut settings = sampan_controllers::Settings::new(
        host.plane.server.core().registry.clone(),
        host.plane.certificates.current().trusted.server_bundle(),
        host.settings.cluster_cidrs.clone(),
    );
    settings.service_cidrs = host.settings.service_cidrs.clone();
    settings.node_mask_v4 = host.settings.node_masks.ipv4;
    settings.node_mask_v6 = host.settings.node_masks.ipv6;
    settings.is_server = Arc::clone(&host.plane.images.kubelets.is_server);
    settings.node_grace_period =
        LeaseTiming::of(&host.settings, &host.plane.datastore).grace_period;
    let plane = Arc::clone(&host.plane);
    settings.store_probe = Some(Arc::new(move || {
        plane.datastore.store().flush().map(drop).boxed()
    }));
    let admission = &host.settings.apiserver.admission;
    settings.configured_tolerations = [
        admission.not_ready_toleration_seconds,
        admission.unreachable_toleration_seconds,
    ]
    .into_iter()
    .flatten()
    .collect();
    settings.rollback_window = |node| sampan_types::upgrade::rollback_window(&node.metadata);
    settings.reboot_window = sampan_reboot::order::eviction_delay;
    settings.is_refused = sampan_types::release::is_refused;
    settings.replaces_pods_early = host.settings.node_failover == NodeFailover::Fast;
    if let Some(given) = host.settings.max_finished_pods {
        settings.max_finished_pods = given;
    } else if crate::controlplane::limits_growth(&host.settings) {
        settings.max_finished_pods = MAX_FINISHED_PODS;
    }
    settings
}
