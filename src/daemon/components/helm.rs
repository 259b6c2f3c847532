//! The controller of HelmCharts.

use std::sync::Arc;

use sampan_addons::helm;
use sampan_pki::authority::LeafSpec;
use sampan_pki::kubeconfig::{Credentials, Kubeconfig};

use super::{Cleanup, Component, Context, Disable, Instance, Role, addon};
use crate::server::ServerHost;

pub(super) const COMPONENT: Component = Component {
    name: "helm-controller",
    role: Role::Leader(|context| Box::pin(start(context))),
    identity: addon::CLUSTER_ADMIN,
    disable: Disable::ByName {
        aliases: &[],
        cleanup: Cleanup::Nothing,
    },
    bootstrap: Some(|client, _| {
        Box::pin(addon::optional(
            "the HelmChart CRDs",
            helm::ensure_definitions(client),
        ))
    }),
    health: None,
};

async fn start(context: Context<ServerHost>) -> anyhow::Result<Option<Instance>> {
    let plane = &context.host.plane;
    let (certificates, server) = (plane.certificates.clone(), plane.local_url.clone());
    let user = LeafSpec::client(&context.component.user().unwrap_or_default(), &[]);
    let kubeconfig = move || {
        let pki = certificates.current();
        let identity = pki
            .client_ca
            .issue(&user, sampan_util::clock::plausible_now())?;
        let kubeconfig = Kubeconfig {
            name: "default",
            server: &server,
            authority_pem: &pki.trusted.server_bundle(),
            credentials: Credentials::Certificate(&identity),
        };
        Ok(kubeconfig.render())
    };
    let settings = helm::Settings {
        work_dir: context.host.settings.server_dir().join("helm-run"),
        kubeconfig: Arc::new(kubeconfig),
    };
    addon::start(context, move |client, stop| {
        helm::run(client, settings.clone(), stop)
    })
    .await
}
