//! What the nodes' queues hold, and how many more tasks they take. Pure.
//!
//! Each task is an annotation of its Node, which every watcher receives with each change. So the backlog stays with the
//! controller, which posts the next task when one has ended. The tasks of commands and updates are not limited, and run first.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use k8s_openapi::api::core::v1::Node;
use sampan_client::nodes;
use sampan_volumes_backup_core::Volume;
use sampan_volumes_backup_core::task::{self, Action, Task};

/// Of backups, and of recoveries. A node runs one task at a time; the others spare it the wait for the controller.
pub(super) const MAX_OPEN_TASKS: usize = 3;

/// The tasks of all nodes, parsed once for a reconcile.
pub(super) struct Queues(HashMap<String, Queue>);

#[derive(Default)]
struct Queue {
    /// The volumes that a task concerns.
    busy_volumes: HashSet<String>,
    /// By the names of their volumes.
    backups: HashMap<String, Arc<Task>>,
    /// The number of scheduled backups that have not ended.
    open_backups: usize,
    open_recoveries: usize,
    /// Whether a volume waits for the first attempt at its recovery.
    has_untried_recovery: bool,
}

impl Queue {
    fn of(node: &Node) -> Self {
        let mut queue = Self::default();
        for (id, task) in task::tasks(node) {
            let task = Arc::new(task);
            let volumes = task.action.volumes();
            let is_open = task::report(node, &id).is_none_or(|report| report.outcome.is_none());
            // A finished task whose command was killed stays for a while.
            if is_open || task.is_background {
                queue.busy_volumes.extend(volumes.iter().cloned());
            }

            // A result that cannot be recorded must not hold up the other volumes.
            let takes_slot = usize::from(is_open && task.is_background);
            match task.action {
                Action::Recover { .. } => queue.open_recoveries += takes_slot,
                Action::Backup { .. } => {
                    queue.open_backups += takes_slot;
                    for volume in volumes {
                        let entry = queue.backups.entry(volume.clone());
                        entry.or_insert_with(|| Arc::clone(&task));
                    }
                }
                _ => {}
            }
        }
        queue
    }
}

impl Queues {
    pub(super) fn of(all: &[Arc<Node>]) -> Self {
        let named = |node: &Arc<Node>| (nodes::name(node).to_owned(), Queue::of(node));
        Self(all.iter().map(named).collect())
    }

    pub(super) fn has_task(&self, volume: &Volume) -> bool {
        let queue = self.0.get(&volume.node);
        queue.is_some_and(|queue| queue.busy_volumes.contains(&volume.name))
    }

    /// The first backup in the queue that includes this volume.
    pub(super) fn backup_of(&self, volume: &Volume) -> Option<&Task> {
        let task = self.0.get(&volume.node)?.backups.get(&volume.name)?;
        Some(task)
    }

    /// Whether the node takes another recovery. An app waits for that, so backups do not count.
    pub(super) fn takes_recovery(&self, node: &str) -> bool {
        let queue = self.0.get(node);
        queue.is_some_and(|queue| queue.open_recoveries < MAX_OPEN_TASKS)
    }

    pub(super) fn add_recovery(&mut self, node: &str) {
        if let Some(queue) = self.0.get_mut(node) {
            queue.open_recoveries += 1;
        }
    }

    /// Keeps new backups out while the node has recoveries. Retries must not, as they may go on for ever.
    pub(super) fn prefer_recoveries(&mut self, node: &str) {
        if let Some(queue) = self.0.get_mut(node) {
            queue.has_untried_recovery = true;
        }
    }

    /// Takes a slot for a backup, if the node has one.
    pub(super) fn try_add_backup(&mut self, node: &str) -> bool {
        let has_slot = |queue: &&mut Queue| {
            let is_recovering = queue.has_untried_recovery && queue.open_recoveries > 0;
            !is_recovering && queue.open_backups < MAX_OPEN_TASKS
        };
        let Some(queue) = self.0.get_mut(node).filter(has_slot) else {
            return false;
        };
        queue.open_backups += 1;
        true
    }
}
