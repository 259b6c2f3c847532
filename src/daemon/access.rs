//! Builds the API server's authorizer from the options and their files.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use sampan_apiserver::auth::authorization::{self, Mode};
use sampan_apiserver::auth::union::{Always, Masters, ReloadableAuthorizer, Union};
use sampan_apiserver::auth::webhook::access::AccessSettings;
use sampan_apiserver::auth::webhook::{AccessWebhook, ReviewClient, WebhookKubeconfig};
use sampan_apiserver::request::Authorizer;
use sampan_config::Settings;
use sampan_config::apiserver::Access;
use sampan_net::TcpDialer;
use sampan_util::{Shutdown, file};

use crate::files;

/// Timeout of an authorization webhook that is configured by arguments.
const WEBHOOK_TIMEOUT: Duration = Duration::from_secs(30);

/// The built-in authorizers, which decide from cluster objects.
pub(crate) struct BuiltinAuthorizers {
    /// These two only deny. They precede all modes, as any of those may allow what they have to refuse.
    pub(crate) migrations: Arc<dyn Authorizer>,
    pub(crate) remote_nodes: Arc<dyn Authorizer>,
    pub(crate) node: Arc<dyn Authorizer>,
    pub(crate) rbac: Arc<dyn Authorizer>,
}

/// Read at startup, by `--check`, and when the file changes.
pub(crate) fn modes(settings: &Settings) -> anyhow::Result<Vec<Mode>> {
    let options = &settings.apiserver.access;
    let Some(path) = &options.configuration_file else {
        return by_arguments(options);
    };
    let alone = Access {
        configuration_file: Some(path.clone()),
        ..Access::default()
    };
    ensure!(
        *options == alone,
        "authorization-config excludes authorization-mode and the authorization-webhook-* arguments: name the authorizers in the file"
    );
    let context = || format!("authorization-config {}", path.display());
    let text = file::read_text(path).with_context(context)?;
    let found = authorization::parse(&text).map_err(anyhow::Error::msg);
    found.with_context(context)
}

fn by_arguments(options: &Access) -> anyhow::Result<Vec<Mode>> {
    let webhook = &options.webhook;
    let mut modes = Vec::new();
    for name in &options.modes {
        let mode = match (name.as_str(), &webhook.kubeconfig) {
            ("Webhook", file) => {
                let file = file.as_ref().context(
                    "authorization-mode Webhook needs authorization-webhook-config-file",
                )?;
                let settings = AccessSettings {
                    name: "default".to_owned(),
                    version: webhook.version.clone(),
                    authorized_ttl: webhook.authorized_ttl,
                    unauthorized_ttl: webhook.unauthorized_ttl,
                    timeout: WEBHOOK_TIMEOUT,
                    deny_on_failure: false,
                    conditions: Vec::new(),
                };
                Mode::Webhook(Box::new(settings), file.clone())
            }
            (name, _) => authorization::mode(name)
                .with_context(|| format!("authorization-mode: there is no authorizer {name}"))?,
        };
        ensure!(
            !modes.contains(&mode),
            "authorization-mode names {name} more than once"
        );
        modes.push(mode);
    }
    let asks = options.modes.iter().any(|name| name == "Webhook");
    ensure!(
        asks || webhook.kubeconfig.is_none(),
        "authorization-webhook-config-file needs Webhook among authorization-mode"
    );
    Ok(modes)
}

/// Reads a webhook's endpoint from the kubeconfig that an option names.
pub(crate) fn remote(path: &Path) -> anyhow::Result<WebhookKubeconfig> {
    WebhookKubeconfig::load(path).with_context(|| format!("kubeconfig {}", path.display()))
}

pub(crate) fn webhook_client(path: &Path) -> anyhow::Result<ReviewClient> {
    ReviewClient::new(remote(path)?, Arc::new(TcpDialer)).map_err(anyhow::Error::msg)
}

/// Validates the authorization options for `--check`.
pub(crate) fn check(settings: &Settings) -> anyhow::Result<()> {
    modes(settings)?.iter().try_for_each(|mode| match mode {
        Mode::Webhook(_, file) => remote(file).map(drop),
        _ => Ok(()),
    })
}

fn union(modes: Vec<Mode>, own: &BuiltinAuthorizers) -> anyhow::Result<Union> {
    let mut all: Vec<Arc<dyn Authorizer>> = vec![
        Arc::new(Masters),
        Arc::clone(&own.migrations),
        Arc::clone(&own.remote_nodes),
    ];
    for mode in modes {
        all.push(match mode {
            Mode::Node => Arc::clone(&own.node),
            Mode::Rbac => Arc::clone(&own.rbac),
            Mode::AlwaysAllow => Arc::new(Always::allowed()),
            Mode::AlwaysDeny => Arc::new(Always::forbidden()),
            Mode::Webhook(settings, file) => {
                let webhook = AccessWebhook::new(webhook_client(&file)?, *settings);
                Arc::new(webhook.map_err(anyhow::Error::msg)?)
            }
        });
    }
    Ok(Union(all))
}

/// The union of all authorizers, reloaded when the configuration file changes.
pub(crate) fn authorizer(
    settings: &Settings,
    own: BuiltinAuthorizers,
    shutdown: &Shutdown,
) -> anyhow::Result<Arc<dyn Authorizer>> {
    let first = union(modes(settings)?, &own)?;
    let Some(path) = &settings.apiserver.access.configuration_file else {
        return Ok(Arc::new(first));
    };
    let all = Arc::new(ReloadableAuthorizer::new(first));
    let (settings, exchanged) = (settings.clone(), Arc::clone(&all));
    files::follow(path, shutdown, move || {
        exchanged.replace(union(modes(&settings)?, &own)?);
        Ok(())
    })?;
    Ok(all)
}
