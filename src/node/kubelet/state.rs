//! The runtime state of one pod, as plain data.

use crate::host_devices::DeviceKeys;
use jiff::Timestamp;
use std::cmp::Reverse;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RunState {
    Created,
    Running,
    Exited,
    Unknown,
}

/// The user a container runs as, where the runtime reports it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RunUser {
    pub uid: i64,
    pub gid: i64,
    pub groups: Vec<i64>,
}

/// One run of a container.
#[derive(Debug, Clone, PartialEq)]
pub struct ContainerRun {
    pub id: String,
    pub sandbox_id: String,
    pub name: String,
    /// Hash of the container's definition when it was created.
    pub hash: u64,
    pub restart_count: u32,
    pub state: RunState,
    pub created_at: Timestamp,
    pub started_at: Option<Timestamp>,
    pub finished_at: Option<Timestamp>,
    pub exit_code: i32,
    pub reason: String,
    pub message: String,
    pub image: String,
    pub image_ref: String,
    pub user: Option<RunUser>,
    /// Whether the mounts that request `recursiveReadOnly` got it.
    pub has_recursive_mounts: bool,
    /// The host devices that it was created with.
    pub devices: DeviceKeys,
}

impl ContainerRun {
    pub fn is_live(&self) -> bool {
        matches!(self.state, RunState::Running | RunState::Unknown)
    }

    /// When an exited run ended; the runtime may not know.
    pub fn ended_at(&self) -> Timestamp {
        self.finished_at.unwrap_or(self.created_at)
    }

    pub fn has_failed(&self) -> bool {
        self.state == RunState::Exited && self.exit_code != 0
    }

    pub fn has_succeeded(&self) -> bool {
        self.state == RunState::Exited && self.exit_code == 0
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Sandbox {
    pub id: String,
    pub attempt: u32,
    pub ready: bool,
    pub created_at: Timestamp,
    pub ips: Vec<String>,
    pub host_network: bool,
    /// Its containers must be created in the same group.
    pub shim_group: Option<String>,
    /// Its containers all get the sandbox's OCI runtime.
    pub is_on_crun: bool,
}

/// Sandboxes and containers of one pod, newest first.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct PodRuntime {
    pub sandboxes: Vec<Sandbox>,
    pub instances: Vec<ContainerRun>,
}

impl PodRuntime {
    /// Sorts newest first, by attempt and restart count, since the clock may have been set back.
    pub fn sort(&mut self) {
        self.sandboxes
            .sort_by_key(|s| Reverse((s.attempt, s.created_at)));
        self.instances
            .sort_by_key(|i| Reverse((i.restart_count, i.created_at)));
    }

    /// Inserts or replaces a sandbox.
    pub fn put_sandbox(&mut self, sandbox: Sandbox) {
        self.sandboxes.retain(|known| known.id != sandbox.id);
        self.sandboxes.push(sandbox);
        self.sort();
    }

    /// Inserts or replaces a container run.
    pub fn put_instance(&mut self, instance: ContainerRun) {
        self.instances.retain(|known| known.id != instance.id);
        self.instances.push(instance);
        self.sort();
    }

    /// The newest run of a container.
    pub fn latest(&self, container: &str) -> Option<&ContainerRun> {
        self.instances.iter().find(|i| i.name == container)
    }

    pub fn runs<'a>(&'a self, container: &'a str) -> impl Iterator<Item = &'a ContainerRun> {
        self.instances.iter().filter(move |i| i.name == container)
    }

    /// The runs of a container that have exited, newest first.
    pub fn exits<'a>(&'a self, container: &'a str) -> impl Iterator<Item = &'a ContainerRun> {
        self.runs(container)
            .filter(|run| run.state == RunState::Exited)
    }

    pub fn live(&self) -> impl Iterator<Item = &ContainerRun> {
        self.instances.iter().filter(|i| i.is_live())
    }

    pub fn ready_sandboxes(&self) -> impl Iterator<Item = &Sandbox> {
        self.sandboxes.iter().filter(|s| s.ready)
    }

    /// The sandbox in use: the newest, if it is ready.
    pub fn sandbox(&self) -> Option<&Sandbox> {
        self.sandboxes.first().filter(|s| s.ready)
    }

    pub fn ips(&self) -> &[String] {
        self.sandbox().map_or(&[], |s| s.ips.as_slice())
    }

    /// Whether any of `containers` was ever created.
    pub fn any_created<'a>(&self, mut containers: impl Iterator<Item = &'a str>) -> bool {
        containers.any(|name| {
            self.latest(name)
                .is_some_and(|i| i.state != RunState::Unknown)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixture::{at, instance};

    #[test]
    fn what_was_made_after_the_clock_went_back_is_the_newest() {
        let mut runtime = PodRuntime::default();
        for (count, created_at) in [(0, at(1000)), (1, at(5))] {
            runtime.put_sandbox(Sandbox {
                id: count.to_string(),
                attempt: count,
                ready: count == 1,
                created_at,
                ips: Vec::new(),
                host_network: true,
                shim_group: None,
                is_on_crun: false,
            });
            runtime.put_instance(ContainerRun {
                id: count.to_string(),
                restart_count: count,
                created_at,
                ..instance("a", RunState::Exited)
            });
        }
        assert_eq!(runtime.sandbox().map(|one| one.attempt), Some(1));
        assert_eq!(runtime.latest("a").map(|one| one.restart_count), Some(1));
    }
}
