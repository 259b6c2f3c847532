//! The migrations of a node's files. They run before its components start, and need no server.

use std::path::Path;

use crate::agent::offline_store;

struct Migration {
    /// Completes "cannot ...".
    action: &'static str,
    /// Takes the agent's directory.
    run: fn(&Path) -> anyhow::Result<()>,
}

const MIGRATIONS: &[Migration] = &[Migration {
    action: "remove the ingress's credentials that 0.4 and older left in the offline cache",
    run: offline_store::reduce_stored_settings,
}];

/// Stops at the first failure, since later entries may rely on earlier ones. A full disk must not keep the node's Pods from
/// running, so the node starts anyway, and its next start tries again.
pub(crate) fn run(agent_dir: &Path) {
    for migration in MIGRATIONS {
        if let Err(error) = (migration.run)(agent_dir) {
            tracing::warn!("cannot {}: {error:#}", migration.action);
            return;
        }
    }
}
