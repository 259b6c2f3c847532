//! The leader's side of `sampan node reboot`. A node's side runs with its [checks](super::checks).

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::Node;
use parking_lot::Mutex;
use sampan_client::Client;
use sampan_cluster::ha::members::MemberView;
use sampan_cluster::ha::store::EtcdVoter;
use sampan_diagnose::problems::{CLUSTER_RULES, KUBE_SYSTEM_RULES, NODE_LEASE_RULES};
use sampan_maintenance::fact::Fact;
use sampan_maintenance::witness;
use sampan_reboot::controller::{self, Server};

use super::{Component, Context, Disable, Grant, Identity, Instance, Role, addon, joined};
use crate::problems;
use crate::server::ServerHost;

/// An upgrade restarts a witness. One that is silent for longer is left to the check of the quorum.
const WITNESS_RESTART: Duration = Duration::from_mins(5);

const CLUSTER: &[&str] = &[
    "list,watch apiextensions.k8s.io customresourcedefinitions",
    "get,list,watch,update nodes.sampan.io rebootplans",
    "patch - nodes",
    "create - pods/eviction",
];

pub(super) const CONTROLLER: Component = Component {
    name: "reboot-controller",
    role: Role::Leader(|context| Box::pin(start(context))),
    identity: Identity::Own(&[
        Grant {
            namespace: None,
            rules: &joined::<{ CLUSTER_RULES.len() + CLUSTER.len() }>(CLUSTER_RULES, CLUSTER),
        },
        Grant {
            namespace: Some("kube-system"),
            rules: KUBE_SYSTEM_RULES,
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
    let host = Arc::clone(&context.host);
    addon::start(context, move |client, stop| {
        let server = ThisServer {
            host: Arc::clone(&host),
            client: client.clone(),
            upgrading: Mutex::default(),
        };
        controller::run(client, server, host.settings.server_dir(), stop)
    })
    .await
}

struct ThisServer {
    host: Arc<ServerHost>,
    client: Client,
    /// When each witness last reported an upgrade.
    upgrading: Mutex<HashMap<String, Instant>>,
}

impl Server for ThisServer {
    fn name(&self) -> &str {
        &self.host.name
    }

    async fn members(&self) -> Vec<MemberView> {
        let member = self.host.plane.datastore.member();
        let store = member.map(|member| Arc::clone(&member.store));
        problems::member_list(store).await.members
    }

    async fn upgrading_witness(&self) -> Fact<Option<String>> {
        let Some(own) = self.host.plane.datastore.member() else {
            return Fact::Known(None);
        };
        for member in own
            .store
            .members()
            .into_iter()
            .filter(|member| member.server.is_witness)
        {
            let response = witness::ask(&own.network, &member).await;
            let name = member.server.name;
            let mut upgrading = self.upgrading.lock();
            match response {
                Ok(activity) if activity.is_upgrading => {
                    upgrading.insert(name.clone(), Instant::now());
                }
                Ok(_) => {
                    upgrading.remove(&name);
                }
                Err(error) if member.is_responsive == Some(true) => {
                    return Fact::Failed(error.to_string());
                }
                Err(_) => {}
            }
            if upgrading
                .get(&name)
                .is_some_and(|seen| seen.elapsed() < WITNESS_RESTART)
            {
                return Fact::Known(Some(name));
            }
        }
        Fact::Known(None)
    }

    async fn etcd_voters(&self) -> Result<Vec<EtcdVoter>, sampan_store::Error> {
        match self.host.plane.datastore.member() {
            Some(member) => member.store.etcd_voters().await,
            None => Ok(Vec::new()),
        }
    }

    async fn problem(&self, excused: Option<&str>) -> Option<String> {
        let source = problems::source(&self.host.plane, self.client.clone());
        let list = source.problems().await;
        if !list.is_complete {
            let reason = list.problems.first().map(|one| format!(" ({})", one.cause));
            return Some(format!(
                "the cluster's health is unknown{}",
                reason.unwrap_or_default()
            ));
        }
        let excused =
            excused.map(|node| sampan_diagnose::problems::check_key(node, sampan_check::REBOOT));
        let problem = list
            .problems
            .iter()
            .find(|problem| !problem.silenced && Some(&problem.key) != excused.as_ref())?;
        Some(format!("the cluster is not healthy ({})", problem.key))
    }

    fn is_busy(&self, node: &Node) -> bool {
        sampan_volumes_backup_core::task::is_busy(node)
    }
}
