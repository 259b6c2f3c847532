//! The component table. `--disable` and its help, identities and their RBAC objects, health ports and supervision derive
//! from it; so do `/readyz`, `sampan status` and `sampan check`, which show the supervisor's reports.
//!
//! To add a component, write a file below `components/` that defines its [`Component`], and list it in [`COMPONENTS`].

mod addon;
mod api_vip;
mod backup;
mod certificates;
mod checks;
mod controllers;
mod dashboard;
mod disable;
mod dns;
mod endpoint;
mod failover;
mod helm;
mod history;
mod images;
mod ingress;
mod issuer;
mod kubelet;
mod launch;
mod leader;
mod local_storage;
mod manifests;
mod network;
mod network_policy;
mod notifications;
#[cfg(test)]
mod permissions;
mod proxy;
mod rbac;
mod reboot;
mod replicated_storage;
mod repository_access;
mod runtime;
pub(crate) mod scheduler;
mod servicelb;
mod tunnel;
mod upgrade;
pub(crate) mod uplink;
mod volume_backup;

use futures_util::future::BoxFuture;
use sampan_client::Client;
use sampan_config::Settings;

use crate::agent::NodeHost;
use crate::server::ServerHost;
use launch::{Context, Instance};

pub use disable::{Disabled, UnknownComponent, disable_help};
pub(crate) use endpoint::Gate;
pub(crate) use images::image_broker_user;
pub(crate) use launch::{Host, run_node, run_server, together};
pub(crate) use notifications::report_lost_quorum;
pub(crate) use rbac::policies;
pub(crate) use repository_access::RepositoryAccess;
pub(crate) use runtime::SharedRuntime;
pub use tunnel::tunnel_status;
pub(crate) use volume_backup::backup_controller_user;

/// The order has no meaning: all start at once, and each waits for what it needs.
static COMPONENTS: &[Component] = &[
    certificates::COMPONENT,
    backup::COMPONENT,
    failover::COMPONENT,
    failover::CONTROLLER,
    notifications::COMPONENT,
    controllers::COMPONENT,
    scheduler::COMPONENT,
    runtime::COMPONENT,
    images::COMPONENT,
    images::BROKER,
    kubelet::COMPONENT,
    tunnel::COMPONENT,
    network::COMPONENT,
    network_policy::COMPONENT,
    proxy::COMPONENT,
    dns::COMPONENT,
    dns::CONTROLLER,
    checks::COMPONENT,
    upgrade::COMPONENT,
    upgrade::WITHOUT_NODE,
    reboot::CONTROLLER,
    local_storage::COMPONENT,
    local_storage::CONTROLLER,
    replicated_storage::COMPONENT,
    replicated_storage::CONTROLLER,
    volume_backup::COMPONENT,
    volume_backup::CONTROLLER,
    servicelb::COMPONENT,
    servicelb::CONTROLLER,
    ingress::COMPONENT,
    ingress::CONTROLLER,
    issuer::COMPONENT,
    dashboard::COMPONENT,
    history::COMPONENT,
    api_vip::COMPONENT,
    manifests::COMPONENT,
    helm::COMPONENT,
];

/// The components that run in a trial restore. Each other one acts on the cluster's behalf, which only the real one may do.
const IN_TRIAL: &[&str] = &[certificates::COMPONENT.name];

pub(crate) struct Component {
    /// In logs, events, metrics, `/readyz` and `--disable`.
    name: &'static str,
    role: Role,
    identity: Identity,
    disable: Disable,
    /// Creates the API objects that the component needs, at each start of a server.
    bootstrap: Option<Bootstrap>,
    health: Option<HealthEndpoint>,
}

/// Where a component runs, and the function that starts it there.
enum Role {
    EveryServer(Start<ServerHost>),
    /// Once in the cluster: started on every server, but run only on the leader, which a single server always is.
    Leader(Start<ServerHost>),
    EveryNode(Start<NodeHost>),
}

/// Returns what the supervisor is to run, or `None` if there is nothing to supervise. An error ends the process.
type Start<H> = fn(Context<H>) -> BoxFuture<'static, anyhow::Result<Option<Instance>>>;

type Bootstrap = for<'a> fn(&'a Client, &'a Settings) -> BoxFuture<'a, anyhow::Result<()>>;

/// The user as which a component calls the API.
enum Identity {
    /// The component does not call the API.
    None,
    /// `system:node:NAME`.
    Node,
    /// A user that Kubernetes' default roles already cover.
    Upstream(&'static str),
    /// A user of its own (see [`Component::user`]) with exactly these permissions.
    Own(&'static [Grant]),
}

/// RBAC rules, written as in the API server's `policy.txt`: `VERBS GROUPS RESOURCES [NAMES]`.
struct Grant {
    /// `None` grants the rules cluster-wide.
    namespace: Option<&'static str>,
    rules: &'static [&'static str],
}

/// A component has one Role in each namespace, so shared rules and its own must be one list.
const fn joined<const N: usize>(
    shared: &[&'static str],
    own: &[&'static str],
) -> [&'static str; N] {
    let mut all = [""; N];
    let (first, second) = all.split_at_mut(shared.len());
    first.copy_from_slice(shared);
    second.copy_from_slice(own);
    all
}

enum Disable {
    Never,
    /// By `--disable`, under the component's name or one of the aliases (k3s's names).
    ByName {
        aliases: &'static [&'static str],
        cleanup: Cleanup,
    },
    /// Together with another component, whose other half it is.
    With {
        component: &'static str,
        cleanup: Cleanup,
    },
    /// By a flag of its own.
    ByFlag(fn(&Settings) -> bool),
}

/// Removes what earlier runs of a disabled component left in force, which would get in the way of its replacement.
enum Cleanup {
    Nothing,
    OnEveryNode(fn(&NodeHost) -> anyhow::Result<()>),
    InCluster(Bootstrap),
}

/// The loopback ports on which a component reports its health, as its counterpart upstream does.
struct HealthEndpoint {
    ports: &'static [u16],
    pages: Pages,
}

/// The `check` fields hold upstream's name for the component's liveness check.
enum Pages {
    /// Health checks over HTTP.
    Health { check: &'static str },
    /// Over HTTPS: health checks for anyone, metrics for authorized users.
    HealthAndMetrics { check: &'static str },
    /// The component serves its own routes, with [`endpoint::serve`].
    Custom,
}

impl Component {
    fn runs_on_nodes(&self) -> bool {
        matches!(self.role, Role::EveryNode(_))
    }

    /// The user name, unless that is the node's or there is none.
    ///
    /// Nodes are issued certificates for every name with the agent prefix, so a server's component must never have it.
    fn user(&self) -> Option<String> {
        use sampan_api::user::well_known::AGENT_COMPONENT_PREFIX;
        match self.identity {
            Identity::None | Identity::Node => None,
            Identity::Upstream(user) => Some(user.to_owned()),
            Identity::Own(_) if self.runs_on_nodes() => {
                Some(format!("{AGENT_COMPONENT_PREFIX}{}", self.name))
            }
            Identity::Own(_) => Some(format!("sampan:server:{}", self.name)),
        }
    }
}

/// The users for which a node holds certificates, beside its own.
pub(crate) fn node_users() -> impl Iterator<Item = String> {
    let on_nodes = COMPONENTS.iter().filter(|one| one.runs_on_nodes());
    on_nodes.filter_map(Component::user)
}

fn enabled(disabled: &Disabled, settings: &Settings) -> impl Iterator<Item = &'static Component> {
    let is_trial = settings.is_trial;
    COMPONENTS.iter().filter(move |component| {
        !disabled.contains(component.name) && (!is_trial || IN_TRIAL.contains(&component.name))
    })
}

fn cleanups(disabled: &Disabled) -> Vec<(&'static str, &'static Cleanup)> {
    let all = COMPONENTS.iter().filter_map(|one| match &one.disable {
        Disable::ByName { cleanup, .. } | Disable::With { cleanup, .. } => {
            Some((one.name, cleanup))
        }
        Disable::Never | Disable::ByFlag(_) => None,
    });
    all.filter(|(name, _)| disabled.contains(name)).collect()
}

fn warn_not_cleaned(component: &str, error: &anyhow::Error) {
    let error = sampan_util::chain(error.as_ref());
    tracing::warn!(
        component,
        error,
        "cannot clean up after the disabled component"
    );
}

/// Creates the API objects of the enabled components, and removes what disabled ones left behind.
pub(crate) async fn bootstrap(client: &Client, settings: &Settings) -> anyhow::Result<()> {
    let disabled = Disabled::of(settings)?;
    let hooks: Vec<Bootstrap> = enabled(&disabled, settings)
        .filter_map(|component| component.bootstrap)
        .collect();
    for hook in hooks {
        hook(client, settings).await?;
    }
    for (component, cleanup) in cleanups(&disabled) {
        if let Cleanup::InCluster(clean) = cleanup
            && let Err(error) = clean(client, settings).await
        {
            warn_not_cleaned(component, &error);
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    fn assert_unique<T: Ord + std::fmt::Debug>(values: impl Iterator<Item = T>) {
        let mut seen = BTreeSet::new();
        for value in values {
            assert!(!seen.contains(&value), "{value:?} is used twice");
            seen.insert(value);
        }
    }

    #[test]
    fn components_share_no_name_user_or_port() {
        assert_unique(COMPONENTS.iter().map(|component| component.name));
        assert_unique(COMPONENTS.iter().filter_map(Component::user));
        let endpoints = COMPONENTS.iter().filter_map(|one| one.health.as_ref());
        assert_unique(endpoints.flat_map(|endpoint| endpoint.ports));
    }
}
