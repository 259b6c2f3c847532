//! The scheduler.

use std::sync::Arc;

use anyhow::Context as _;
use sampan_client::Informers;
use sampan_config::Settings;
use sampan_scheduler::{Configuration, Metrics};

use super::{Component, Context, Disable, HealthEndpoint, Identity, Instance, Pages, Role};
use crate::server::ServerHost;

pub(super) const COMPONENT: Component = Component {
    name: "kube-scheduler",
    role: Role::Leader(|context| Box::pin(start(context))),
    identity: Identity::Upstream("system:kube-scheduler"),
    disable: Disable::ByFlag(|settings| settings.disable_scheduler),
    bootstrap: None,
    health: Some(HealthEndpoint {
        ports: &[10259],
        pages: Pages::HealthAndMetrics {
            check: "scheduling",
        },
    }),
};

async fn start(context: Context<ServerHost>) -> anyhow::Result<Option<Instance>> {
    let client = context.client().await?;
    let configuration = configuration(&context.host.settings)?;
    let metrics = Arc::new(Metrics::default());
    let rendered = Arc::clone(&metrics);
    let instance = Instance::new(move |stop| {
        let (client, configuration) = (client.clone(), configuration.clone());
        let metrics = Arc::clone(&metrics);
        let hints = context.host.placement_hints.clone();
        context.publish_lease(client.clone(), stop.clone());
        async move {
            let informers = Informers::new(client.clone(), stop.clone());
            sampan_scheduler::run(client, informers, configuration, hints, metrics, stop).await;
            Ok(())
        }
    });
    Ok(Some(instance.with_metrics(move |out| rendered.render(out))))
}

/// Read at startup, and by `--check`.
pub(crate) fn configuration(settings: &Settings) -> anyhow::Result<Configuration> {
    let Some(path) = &settings.scheduler_config else {
        return Ok(Configuration::default());
    };
    let context = || format!("the scheduler's config {}", path.display());
    let text = sampan_util::file::read_text(path).with_context(context)?;
    Configuration::read(&text)
        .map_err(anyhow::Error::msg)
        .with_context(context)
}
