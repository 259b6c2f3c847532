//! The controller of HelmCharts.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use sampan_addons::helm;
use sampan_pki::authority::LeafSpec;
use sampan_pki::kubeconfig::{Credentials, Kubeconfig};
use sampan_pki::server::ServerPki;
use sampan_util::clock::plausible_now;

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
    let (given, plane) = (&context.host.settings, &context.host.plane);
    let (certificates, server) = (plane.certificates.clone(), plane.local_url.clone());
    let user = LeafSpec::client(&context.component.user().unwrap_or_default(), &[]);
    // The CAs can be rotated between two runs.
    let kubeconfig = move |validity| kubeconfig(&certificates.current(), &server, &user, validity);
    let settings = helm::Settings {
        work_dir: given.server_dir().join("helm-run"),
        static_dir: given.server_dir().join("static"),
        api_address: given.local_address().ip(),
        cluster_domain: given.cluster_domain.clone(),
        kubeconfig: Arc::new(kubeconfig),
        registry: plane.server.core().registry.clone(),
    };
    addon::start(context, move |client, stop| {
        helm::run(client, settings.clone(), stop)
    })
    .await
}

fn kubeconfig(
    pki: &ServerPki,
    server: &str,
    user: &LeafSpec,
    validity: Duration,
) -> io::Result<String> {
    let identity = pki
        .client_ca
        .issue_short_lived(user, plausible_now(), validity)
        .map_err(io::Error::other)?;
    let kubeconfig = Kubeconfig {
        name: "default",
        server,
        authority_pem: &pki.trusted.server_bundle(),
        credentials: Credentials::Certificate(&identity),
    };
    Ok(kubeconfig.render())
}
