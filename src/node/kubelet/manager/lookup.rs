//! Implements [`Lookup`] for the kubelet server, from the workers' views.

use super::{PodView, PodViews};
use crate::config::container::log_path;
use crate::eviction::rank::EVICTED;
use crate::lookup::{ContainerRef, Lookup, LookupError, MountedClaims, NodeCounts, SandboxRef};
use crate::pod;
use crate::state::{ContainerRun, RunState};
use crate::status::TerminationKey;
use k8s_openapi::api::core::v1::{ContainerStatus, Pod};
use std::collections::BTreeMap;
use std::sync::Arc;

impl PodView {
    /// The pod with the newest status, whether or not the API server has it yet.
    fn pod_with_status(&self) -> Arc<Pod> {
        let mut pod = Pod::clone(&self.pod);
        pod.status = Some(self.status.clone());
        Arc::new(pod)
    }

    fn reference(&self, instance: &ContainerRun) -> ContainerRef {
        let container = pod::find_container(&self.pod, &instance.name).map(|(_, c)| c);
        let log = log_path(&instance.name, instance.restart_count);
        ContainerRef {
            pod: self.pod_with_status(),
            sandbox_id: instance.sandbox_id.clone(),
            container_id: instance.id.clone(),
            running: instance.state == RunState::Running,
            log_path: self.logs.join(log),
            tty: container.as_ref().is_some_and(|c| c.tty == Some(true)),
            stdin: container.as_ref().is_some_and(|c| c.stdin == Some(true)),
        }
    }

    fn status_of(&self, container: &str) -> Option<&ContainerStatus> {
        let status = &self.status;
        let regular = status.container_statuses.iter().flatten();
        let init = status.init_container_statuses.iter().flatten();
        let ephemeral = status.ephemeral_container_statuses.iter().flatten();
        regular
            .chain(init)
            .chain(ephemeral)
            .find(|s| s.name == container)
    }

    /// The run that the status shows as `lastState`. While a container waits for its restart, that is its newest.
    fn previous_run(&self, container: &str) -> Option<&ContainerRun> {
        let last = self.status_of(container)?.last_state.as_ref()?;
        let (_, id) = last
            .terminated
            .as_ref()?
            .container_id
            .as_ref()?
            .split_once("://")?;
        self.runtime.instances.iter().find(|run| run.id == id)
    }

    /// The log of an evicted Pod's run that the runtime no longer has. The status still names the last two runs.
    fn freed_log(&self, container: &str, previous: bool) -> Option<ContainerRef> {
        let is_evicted = self.status.reason.as_deref() == Some(EVICTED);
        let row = self.status_of(container).filter(|_| is_evicted)?;
        let count = row.restart_count.unsigned_abs();
        let runs = [
            (&row.state, Some(count)),
            (&row.last_state, count.checked_sub(1)),
        ];
        // A run that was created and never started has no ID in its state, and no log.
        let mut candidates = runs.into_iter().skip(usize::from(previous));
        let (id, count) = candidates.find_map(|(state, count)| {
            let ended = state.as_ref()?.terminated.as_ref()?;
            let (_, id) = ended.container_id.as_ref()?.split_once("://")?;
            Some((id, count?))
        })?;

        // Disk pressure removes these logs too.
        let log = self.logs.join(log_path(container, count));
        log.exists().then(|| ContainerRef {
            pod: self.pod_with_status(),
            sandbox_id: String::new(),
            container_id: id.to_owned(),
            running: false,
            log_path: log,
            tty: false,
            stdin: false,
        })
    }

    /// Why there is no log, in upstream's words.
    fn no_log(&self, container: &str, previous: bool) -> LookupError {
        let pod = pod::name(&self.pod);
        if previous {
            return LookupError::NotAvailable(format!(
                "previous terminated container {container:?} in pod {pod:?} not found"
            ));
        }
        let waiting = self
            .status_of(container)
            .and_then(|s| s.state.as_ref())
            .and_then(|s| s.waiting.as_ref());
        let reason = waiting
            .and_then(|w| w.reason.as_deref())
            .unwrap_or_default();
        let message = waiting
            .and_then(|w| w.message.as_deref())
            .unwrap_or_default();
        let trying = match reason {
            "ErrImagePull" => "image can't be pulled",
            "ImagePullBackOff" => "trying and failing to pull image",
            "" => {
                return LookupError::NotAvailable(format!(
                    "container {container:?} in pod {pod:?} is not available"
                ));
            }
            _ if message.is_empty() => reason,
            _ => message,
        };
        LookupError::NotAvailable(format!(
            "container {container:?} in pod {pod:?} is waiting to start: {trying}"
        ))
    }
}

impl PodViews {
    pub fn all(&self) -> Vec<PodView> {
        self.read().values().cloned().collect()
    }

    /// All containers that run now.
    pub fn running(&self) -> Vec<ContainerRef> {
        let views = self.read();
        let all = views.values().flat_map(|view| {
            let running = view.runtime.instances.iter();
            running
                .filter(|i| i.state == RunState::Running)
                .map(|i| view.reference(i))
        });
        all.collect()
    }

    fn find(&self, namespace: &str, name: &str, uid: Option<&str>) -> Result<PodView, LookupError> {
        let views = self.read();
        let matching = views.values().filter(|view| {
            let pod = &*view.pod;
            pod::namespace(pod) == namespace
                && pod::name(pod) == name
                && uid.is_none_or(|uid| uid.is_empty() || pod::uid(pod) == uid)
        });
        // If two pods share a name, use the newer.
        matching
            .max_by_key(|view| {
                let created = view.pod.metadata.creation_timestamp.as_ref();
                created.map(|t| t.0)
            })
            .cloned()
            .ok_or_else(|| LookupError::PodNotFound {
                namespace: namespace.to_owned(),
                name: name.to_owned(),
            })
    }
}

impl Lookup for PodViews {
    fn ended(&self) -> BTreeMap<TerminationKey, u64> {
        self.ended.all()
    }

    fn counts(&self) -> Option<NodeCounts> {
        let mut counts = NodeCounts::default();
        for view in self.read().values().filter(|view| !view.is_released) {
            let runs = view.runtime.instances.iter();
            counts.running_containers += runs.filter(|run| run.state == RunState::Running).count();
            counts.desired_volumes += pod::used_volumes(&view.pod).count();
            counts.mounted_volumes += view.volumes.len();
        }
        Some(counts)
    }

    fn claims(&self) -> MountedClaims {
        let mut claims = MountedClaims::new();
        for view in self.read().values().filter(|view| !view.is_released) {
            claims.extend(pod::used_volumes(&view.pod).filter_map(|volume| {
                let mounted = view
                    .volumes
                    .get(&volume.name)
                    .filter(|mounted| !mounted.is_block)?;
                let claim = (
                    pod::namespace(&view.pod).to_owned(),
                    pod::claim_name(&view.pod, volume)?,
                );
                Some((claim, mounted.path.clone()))
            }));
        }
        claims
    }

    fn pods(&self) -> Vec<Arc<Pod>> {
        self.read().values().map(PodView::pod_with_status).collect()
    }

    fn pods_as_received(&self) -> Vec<Arc<Pod>> {
        let views = self.read();
        views.values().map(|view| Arc::clone(&view.pod)).collect()
    }

    fn sandbox(
        &self,
        namespace: &str,
        name: &str,
        uid: Option<&str>,
    ) -> Result<SandboxRef, LookupError> {
        let view = self.find(namespace, name, uid)?;
        match view.runtime.sandbox() {
            Some(sandbox) => Ok(SandboxRef {
                sandbox_id: sandbox.id.clone(),
                pod: view.pod_with_status(),
            }),
            None => Err(LookupError::SandboxNotFound {
                namespace: namespace.to_owned(),
                name: name.to_owned(),
            }),
        }
    }

    fn container(
        &self,
        namespace: &str,
        name: &str,
        uid: Option<&str>,
        container: &str,
    ) -> Result<ContainerRef, LookupError> {
        let view = self.find(namespace, name, uid)?;
        let running = view
            .runtime
            .latest(container)
            .filter(|i| i.state == RunState::Running && !self.relister.is_ending(&i.id));
        running
            .map(|instance| view.reference(instance))
            .ok_or_else(|| LookupError::ContainerNotFound {
                container: container.to_owned(),
            })
    }

    fn log(
        &self,
        namespace: &str,
        name: &str,
        container: &str,
        previous: bool,
    ) -> Result<ContainerRef, LookupError> {
        let view = self.find(namespace, name, None)?;
        if pod::find_container(&view.pod, container).is_none() {
            return Err(LookupError::ContainerNotFound {
                container: container.to_owned(),
            });
        }
        let run = if previous {
            view.previous_run(container)
        } else {
            view.runtime
                .runs(container)
                .find(|run| run.state != RunState::Created)
        };
        let reference = run.map(|instance| view.reference(instance));
        reference
            .or_else(|| view.freed_log(container, previous))
            .ok_or_else(|| view.no_log(container, previous))
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::json;

    use super::*;
    use crate::fixture::{World, at};
    use crate::plan::crash_key;

    #[test]
    fn the_previous_log_is_that_of_the_last_crash() {
        let previous = |world: &World| {
            let views = PodViews::default();
            let view = PodView {
                pod: Arc::new(world.pod.clone()),
                status: world.plan().status,
                runtime: world.runtime.clone(),
                logs: "/logs".into(),
                volumes: Default::default(),
                is_released: false,
            };
            views.put("u-1", view);
            views
                .log("default", "web", "a", true)
                .ok()
                .map(|log| log.container_id)
        };
        let mut world = World::new(json!({"containers": [{"name": "a"}]}))
            .with_sandbox()
            .run("a", RunState::Exited, 1)
            .run("a", RunState::Exited, 1);
        let key = crash_key(&pod::spec(&world.pod).containers[0]);
        world.crashes.advance(&key, at(90), at(90));
        world.now = at(91);
        assert_eq!(previous(&world).unwrap(), "a-1");
        assert_eq!(
            previous(&world.run("a", RunState::Running, 0)).unwrap(),
            "a-1"
        );
    }

    #[test]
    fn an_evicted_pod_has_its_logs_without_its_containers() {
        let logs = std::env::temp_dir().join(format!("sampan-freed-{}", rand::random::<u64>()));
        std::fs::create_dir_all(logs.join("a")).unwrap();
        for log in ["a/0.log", "a/1.log"] {
            std::fs::write(logs.join(log), "").unwrap();
        }
        let world = World::new(json!({"containers": [{"name": "a"}]}))
            .run("a", RunState::Exited, 1)
            .run("a", RunState::Exited, 137)
            .evicted();
        let views = PodViews::default();
        let view = PodView {
            pod: Arc::new(world.pod.clone()),
            status: world.plan().status,
            runtime: Default::default(),
            logs: logs.clone(),
            volumes: Default::default(),
            is_released: true,
        };
        views.put("u-1", view);

        let log = |previous| {
            views
                .log("default", "web", "a", previous)
                .map(|run| run.log_path)
        };
        assert_eq!(log(false), Ok(logs.join("a/1.log")));
        assert_eq!(log(true), Ok(logs.join("a/0.log")));
        std::fs::remove_dir_all(&logs).unwrap();
        assert!(matches!(log(false), Err(LookupError::NotAvailable(_))));
    }
}
