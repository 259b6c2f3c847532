//! Backups to the repository of `sampan backup setup`: of volumes on each node, and of the cluster on the leader.

use std::sync::Arc;

use futures_util::FutureExt as _;
use sampan_util::Shutdown;
use sampan_volumes_backup_controller as controller;
use sampan_volumes_backup_controller::metrics::Metrics;
use sampan_volumes_backup_node as node;
use tokio::sync::OnceCell;

use super::addon::EVENTS;
use super::{Component, Context, Disable, Grant, Host as _, Identity, Instance, Role};
use crate::agent::NodeHost;
use crate::server::ServerHost;

const CLUSTER_IDENTITY: &str = "get - namespaces kube-system";

pub(super) const COMPONENT: Component = Component {
    name: "volume-backup",
    role: Role::EveryNode(|context| Box::pin(start(context))),
    identity: Identity::Own(&[
        Grant {
            namespace: None,
            rules: &[
                "get - persistentvolumes,persistentvolumeclaims",
                CLUSTER_IDENTITY,
            ],
        },
        Grant {
            namespace: Some("kube-system"),
            rules: &[
                "get - secrets sampan-backup",
                "get - configmaps sampan-local-storage",
            ],
        },
    ]),
    disable: Disable::Never,
    bootstrap: None,
    health: None,
};

pub(super) const CONTROLLER: Component = Component {
    name: "volume-backup-controller",
    role: Role::Leader(|context| Box::pin(start_controller(context))),
    identity: Identity::Own(&[
        Grant {
            namespace: None,
            rules: &[
                "get,list,watch,patch - persistentvolumes,nodes",
                "list,watch - persistentvolumeclaims",
                "list - pods",
                // For the app of a Pod that gets a new image.
                "list apps deployments,replicasets,statefulsets,daemonsets,controllerrevisions",
                "list batch jobs,cronjobs",
                "get,patch - namespaces kube-system",
                // For the node and the images of a Compose project.
                "get,list - namespaces",
                // A restore records which server has their blobs now.
                "list,patch images.sampan.io importedimages",
                EVENTS,
            ],
        },
        Grant {
            namespace: Some("kube-system"),
            rules: &[
                "create - configmaps,secrets",
                "get,list,watch,patch - configmaps sampan-backup",
                "get,update - configmaps sampan-restored-workloads",
                "get,update - secrets sampan-backup,sampan-backup-password",
                "get - secrets sampan-backup-offsite",
                // They say which node has the files of which Compose project.
                "list,watch rbac.authorization.k8s.io rolebindings",
                // A deleted node loses its access to those files.
                "list,watch,delete rbac.authorization.k8s.io roles",
                // A project that version 0.8 has started gets the key of its files. RBAC lets only a reader grant that.
                "get,create rbac.authorization.k8s.io roles,rolebindings",
                "get - secrets",
            ],
        },
    ]),
    disable: Disable::Never,
    bootstrap: None,
    health: None,
};

async fn start(context: Context<NodeHost>) -> anyhow::Result<Option<Instance>> {
    let host = Arc::clone(&context.host);
    // An agent gets the certificate only with its first task.
    let lazy = Arc::new((context, OnceCell::new()));
    let client = move || {
        let lazy = Arc::clone(&lazy);
        async move {
            let (context, client) = &*lazy;
            let connect = || context.host.uncached_client(context.component.user());
            client.get_or_try_init(connect).await.cloned()
        }
        .boxed()
    };
    let worker = Arc::new(node::Worker {
        settings: host.settings.clone(),
        name: host.identity.name.clone(),
        caching_client: host.client(None).await?,
        node_client: host.membership.kubelet.clone(),
        client: Box::new(client),
        install_restic: crate::backups::install_restic,
    });
    Ok(Some(Instance::new(move |stop| {
        node::run(Arc::clone(&worker), stop).map(Ok)
    })))
}

async fn start_controller(context: Context<ServerHost>) -> anyhow::Result<Option<Instance>> {
    let (client, host) = (context.client().await?, context.host);
    let (settings, metrics) = (Arc::new(host.settings.clone()), Arc::<Metrics>::default());
    let exported = Arc::clone(&metrics);
    let run = move |stop: Shutdown| {
        let guard = sampan_client::Reconciler::new(client.clone(), stop.clone());
        let api = sampan_client::Reconciler::patient(client.clone(), stop);
        let server = crate::backups::ThisServer {
            settings: Arc::clone(&settings),
            store: host.plane.datastore.store(),
            node_name: host.node_name.clone(),
            kubelets: host.plane.images.kubelets.clone(),
        };
        let metrics = Arc::clone(&metrics);
        async move {
            let schedule = sampan_backup::schedule::parse(&server.settings)?;
            let settings = Arc::clone(&server.settings);
            tokio::join!(
                controller::run(api, Arc::new(server), schedule, metrics),
                controller::guard_files(guard, &settings),
            );
            Ok(())
        }
    };
    Ok(Some(
        Instance::new(run).with_metrics(move |out| exported.render(out)),
    ))
}

pub(crate) fn backup_controller_user() -> sampan_api::UserInfo {
    sampan_api::UserInfo::authenticated(CONTROLLER.user().unwrap_or_default(), &[])
}
