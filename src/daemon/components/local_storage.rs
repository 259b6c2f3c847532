//! The `local-path` provisioner.

use std::sync::Arc;

use futures_util::FutureExt as _;
use sampan_types::keys;
use sampan_volumes::local_storage::trash::Trash;
use sampan_volumes::local_storage::{self, controller, node};
use sampan_volumes_backup_repository::control::Reserve;
use sampan_volumes_replicated as replicated;

use super::addon::{self, EVENTS};
use super::{Cleanup, Component, Context, Disable, Grant, Identity, Instance, Role};
use crate::agent::NodeHost;

const VOLUMES: &str = "list,watch - persistentvolumeclaims,persistentvolumes";
const K3S_CONFIG: &str = "get - configmaps local-path-config";
const CLASSES: &str = "list,watch storage.k8s.io storageclasses";

pub(super) const COMPONENT: Component = Component {
    name: "local-storage",
    role: Role::EveryNode(|context| Box::pin(start(context))),
    identity: Identity::Own(&[
        Grant {
            namespace: None,
            rules: &[VOLUMES, CLASSES, EVENTS],
        },
        Grant {
            namespace: Some("kube-system"),
            rules: &["get - configmaps sampan-local-storage", K3S_CONFIG],
        },
    ]),
    disable: Disable::ByName {
        aliases: &[],
        cleanup: Cleanup::OnEveryNode(|node| {
            addon::remove_report(node, keys::UNUSED_VOLUMES)?;
            addon::remove_report(node, keys::LOCAL_VOLUMES)
        }),
    },
    bootstrap: Some(|client, settings| {
        let path = settings.local_storage_path.as_deref();
        Box::pin(async move {
            addon::optional(
                "the local-path StorageClass",
                local_storage::bootstrap(client, path),
            )
            .await?;
            addon::optional("the replicated StorageClass", replicated::bootstrap(client)).await
        })
    }),
    health: None,
};

pub(super) const CONTROLLER: Component = Component {
    name: "local-storage-controller",
    role: Role::Leader(|context| Box::pin(addon::start(context, controller::run))),
    identity: Identity::Own(&[
        Grant {
            namespace: None,
            rules: &[
                VOLUMES,
                CLASSES,
                EVENTS,
                "create,delete - persistentvolumes",
                "patch - persistentvolumeclaims",
                "list,watch - nodes",
            ],
        },
        Grant {
            namespace: Some("kube-system"),
            rules: &[K3S_CONFIG],
        },
    ]),
    disable: Disable::With {
        component: COMPONENT.name,
        cleanup: Cleanup::InCluster(|client, _| {
            Box::pin(async {
                local_storage::remove_class(client).await?;
                Ok(replicated::remove_class(client).await?)
            })
        }),
    },
    bootstrap: None,
    health: None,
};

async fn start(context: Context<NodeHost>) -> anyhow::Result<Option<Instance>> {
    let host = &context.host;
    let reserve = Reserve::of(&host.settings);
    let settings = node::Settings {
        node_name: host.identity.name.clone(),
        node_client: host.membership.kubelet.clone(),
        path: host.settings.local_storage_path.clone(),
        default_path: host.settings.storage_dir(),
        agent_dir: host.settings.agent_dir(),
        trash: Trash::new(&host.settings.agent_dir()),
        is_disk_tight: Arc::new(move |path| reserve.is_near(path)),
    };
    // It deletes directories, which only the current state of their volumes may decide.
    let client = host.uncached_client(context.component.user()).await?;
    Ok(Some(Instance::new(move |stop| {
        node::run(client.clone(), settings.clone(), stop).map(Ok)
    })))
}
