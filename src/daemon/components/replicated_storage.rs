//! Replicated volumes. They cannot be disabled, because a volume without them would stay frozen after a fault. Their
//! StorageClass comes and goes with `local-storage`.

use std::sync::Arc;

use anyhow::Context as _;
use sampan_replication::agent;
use sampan_replication::host::{InstallError, InstallTools};
use sampan_volumes_backup_repository::control::Reserve;
use sampan_volumes_replicated::controller::{self, Datastore};

use super::addon::{self, EVENTS};
use super::{Component, Context, Disable, Grant, Identity, Instance, Role};
use crate::agent::NodeHost;
use crate::server::ServerHost;

pub(super) const COMPONENT: Component = Component {
    name: "replicated-storage",
    role: Role::EveryNode(|context| Box::pin(start(context))),
    identity: Identity::Own(&[Grant {
        namespace: None,
        rules: &[
            "list,watch,patch storage.sampan.io replicatedvolumes",
            EVENTS,
        ],
    }]),
    disable: Disable::Never,
    bootstrap: None,
    health: None,
};

pub(super) const CONTROLLER: Component = Component {
    name: "replicated-storage-controller",
    role: Role::Leader(|context| Box::pin(start_controller(context))),
    identity: Identity::Own(&[
        Grant {
            namespace: None,
            rules: &[
                EVENTS,
                "list,watch,create,update,delete storage.sampan.io replicatedvolumes",
                "list,watch,create,patch apiextensions.k8s.io customresourcedefinitions replicatedvolumes.storage.sampan.io",
                "list,watch storage.k8s.io storageclasses",
                "list,watch,create,patch,delete - persistentvolumes",
                "list,watch - persistentvolumeclaims",
                "patch - persistentvolumeclaims/status",
                "list,watch,patch - nodes",
                "list,watch,delete - pods",
            ],
        },
        Grant {
            namespace: Some("kube-system"),
            rules: &["get - configmaps sampan-local-storage"],
        },
    ]),
    disable: Disable::Never,
    bootstrap: None,
    health: None,
};

async fn start(context: Context<NodeHost>) -> anyhow::Result<Option<Instance>> {
    Ok(Some(Instance::new(move |stop| {
        let (host, user) = (Arc::clone(&context.host), context.component.user());
        async move {
            let given = &host.settings;
            let settings = agent::Settings {
                node: host.identity.name.clone(),
                address: *host
                    .identity
                    .ips
                    .first()
                    .context("the node has no address")?,
                agent_dir: given.agent_dir(),
                storage_path: given.local_storage_path.clone(),
                default_storage_path: given.storage_dir(),
                space: Box::new(Reserve::of(given)),
                shutdown_flush_timeout: given.shutdown_flush_timeout,
                journal: host.journal.clone(),
                install_tools: is_installed(&given.data_dir)
                    .then_some(install_tools as InstallTools),
            };
            // An agent gets the certificate only with its first volume.
            let connect = || async {
                let client = host.uncached_client(user.clone()).await;
                client
                    .inspect_err(|error| {
                        tracing::warn!(
                            "cannot set up the API client of replicated-storage: {error:#}"
                        )
                    })
                    .ok()
            };
            Ok(agent::run(settings, host.membership.kubelet.clone(), connect, stop).await?)
        }
    })))
}

async fn start_controller(context: Context<ServerHost>) -> anyhow::Result<Option<Instance>> {
    let (plane, name) = (&context.host.plane, context.host.name.clone());
    let member = plane
        .datastore
        .member()
        .map(|member| Arc::clone(&member.store));
    let voters = move || {
        let Some(store) = &member else {
            return vec![name.clone()];
        };
        let voters = store
            .members()
            .into_iter()
            .filter(|one| one.is_voter || store.is_etcd());
        // An external etcd decides between two servers as a witness does.
        voters
            .map(|one| one.server.name)
            .chain(store.is_etcd().then(String::new))
            .collect()
    };

    let datastore = Datastore {
        store: plane.datastore.store(),
        voters: Arc::new(voters),
    };
    addon::start(context, move |client, stop| {
        controller::run(client, datastore.clone(), stop)
    })
    .await
}

fn is_installed(data_dir: &std::path::Path) -> bool {
    sampan_installer::data_location::installed_data_dir().as_deref() == Some(data_dir)
}

fn install_tools() -> Result<(), InstallError> {
    sampan_installer::ensure_drbd(&mut |line| tracing::info!("{line}"))?;
    Ok(())
}
