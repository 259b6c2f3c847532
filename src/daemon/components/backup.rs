//! Takes scheduled backups. Every server does, so that the loss of one disk loses none of them.

use super::{Component, Context, Disable, Identity, Instance, Role};
use crate::server::ServerHost;

pub(super) const COMPONENT: Component = Component {
    name: "backup",
    role: Role::EveryServer(|context| Box::pin(start(context))),
    identity: Identity::None,
    // Servers must agree on disabled components, but may differ in --etcd-disable-snapshots.
    disable: Disable::Never,
    bootstrap: None,
    health: None,
};

async fn start(context: Context<ServerHost>) -> anyhow::Result<Option<Instance>> {
    let host = context.host;
    if host.settings.backups.disabled {
        return Ok(None);
    }
    Ok(Some(Instance::new(move |stop| {
        let (settings, store) = (host.settings.clone(), host.plane.datastore.store());
        async move {
            tokio::select! {
                failed = sampan_backup::schedule::run(settings, store) => failed,
                () = stop.wait() => Ok(()),
            }
        }
    })))
}
