//! Which container has which device. Each Pod's share is a file in its directory, so it survives restarts.

#![cfg_attr(not(test), warn(clippy::disallowed_methods))]

use crate::dirs::PodDirs;
use crate::pod;
use k8s_openapi::api::core::v1::Pod;
use sampan_pki::files;
use sampan_util::disk;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

const FILE: &str = "devices.json";
/// The only format so far, which a file does not state.
const FORMAT: u64 = 1;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Assignment {
    container: String,
    resource: String,
    ids: Vec<String>,
}

/// By Pod uid.
#[derive(Debug, Default)]
pub struct Assignments(BTreeMap<String, Vec<Assignment>>);

/// Healthy devices that a container can have.
#[derive(Debug, PartialEq, Eq)]
pub struct Candidates {
    /// Its own from an earlier run, then those of its Pod's finished init containers. They must be
    /// used first: the scheduler counts them once.
    pub reused: Vec<String>,
    pub free: Vec<String>,
}

impl Assignments {
    /// Leaves out the files that cannot be used; see [`Assignments::complete`].
    pub fn load(pods: &Path) -> Self {
        let mut assignments = Self::default();
        drop(assignments.complete(pods, ""));
        assignments
    }

    /// Reads the files that have not been read yet. Fails if that of another Pod than `own_uid` cannot be, since any device
    /// may then be in use.
    pub fn complete(&mut self, pods: &Path, own_uid: &str) -> Result<(), disk::Error> {
        let mut outcome = Ok(());
        for directory in disk::list(pods)?.unwrap_or_default() {
            let uid = directory.file_name().unwrap_or_default().to_string_lossy();
            if self.0.contains_key(&*uid) {
                continue;
            }
            match disk::read_record(&directory.join(FILE), FORMAT) {
                Ok(stored) => self
                    .0
                    .extend(stored.map(|stored| (uid.into_owned(), stored))),
                Err(error)
                    if uid == own_uid || error.kind() == std::io::ErrorKind::NotADirectory => {}
                Err(error) => outcome = Err(error),
            }
        }
        outcome
    }

    pub fn candidates(
        &self,
        pod: &Pod,
        container: &str,
        resource: &str,
        healthy: &BTreeSet<String>,
    ) -> Candidates {
        let is_plain_init = |name: &str| {
            pod::init_containers(pod)
                .iter()
                .any(|c| c.name == name && !pod::is_sidecar(c))
        };
        // An init container that runs again does so before all others, except the sidecars that precede it.
        let earlier = pod::init_containers(pod)
            .iter()
            .take_while(|init| init.name != container);
        let runs_later =
            |name: &str| is_plain_init(container) && earlier.clone().all(|init| init.name != name);
        let (mut own, mut of_init, mut taken) = (Vec::new(), Vec::new(), Vec::new());
        for (uid, assignments) in &self.0 {
            for one in assignments.iter().filter(|one| one.resource == resource) {
                match uid == pod::uid(pod) {
                    true if one.container == container => own.extend(&one.ids),
                    true if is_plain_init(&one.container) || runs_later(&one.container) => {
                        of_init.extend(&one.ids)
                    }
                    _ => taken.extend(&one.ids),
                }
            }
        }
        let mut left: BTreeSet<&String> = healthy.iter().filter(|id| !taken.contains(id)).collect();
        let reused = own
            .into_iter()
            .chain(of_init)
            .filter(|id| left.remove(id))
            .cloned()
            .collect();
        Candidates {
            reused,
            free: left.into_iter().cloned().collect(),
        }
    }

    pub fn of(&self, uid: &str, container: &str) -> BTreeMap<String, Vec<String>> {
        let own = self
            .0
            .get(uid)
            .into_iter()
            .flatten()
            .filter(|one| one.container == container);
        own.map(|one| (one.resource.clone(), one.ids.clone()))
            .collect()
    }

    pub fn assign(&mut self, uid: &str, container: &str, resource: &str, ids: Vec<String>) {
        let all = self.0.entry(uid.to_owned()).or_default();
        all.retain(|one| one.container != container || one.resource != resource);
        all.push(Assignment {
            container: container.to_owned(),
            resource: resource.to_owned(),
            ids,
        });
    }

    pub fn save(&self, uid: &str, dirs: &PodDirs) -> Result<(), sampan_pki::Error> {
        let json = serde_json::to_vec(&self.0.get(uid)).unwrap_or_default();
        files::write_atomic(&dirs.root.join(FILE), &json, files::PRIVATE)
    }

    pub fn release(&mut self, uid: &str, dirs: &PodDirs) {
        if self.0.remove(uid).is_some() {
            // If it stays, the next start of the agent releases the Pod again.
            let _gone = std::fs::remove_file(dirs.root.join(FILE));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixture::pod_of;
    use serde_json::json;

    #[test]
    fn a_device_is_shared_only_with_finished_init_containers() {
        let pod = pod_of(
            json!({"initContainers": [{"name": "init"}, {"name": "side", "restartPolicy": "Always"}],
            "containers": [{"name": "a"}]}),
        );
        let mut all = Assignments::default();
        for (uid, container, id) in [
            ("other", "a", "0"),
            ("u-1", "init", "1"),
            ("u-1", "side", "2"),
            ("u-1", "a", "3"),
        ] {
            all.assign(uid, container, "x.test/gpu", vec![id.to_owned()]);
        }
        let candidates = |healthy: &[&str]| {
            let found = all.candidates(
                &pod,
                "a",
                "x.test/gpu",
                &healthy.iter().map(|id| (*id).to_owned()).collect(),
            );
            (found.reused.concat(), found.free.concat())
        };
        assert_eq!(
            candidates(&["0", "1", "2", "3", "4"]),
            ("31".to_owned(), "4".to_owned())
        );
        assert_eq!(candidates(&["0", "2"]), (String::new(), String::new()));
    }

    #[test]
    fn an_init_container_does_not_take_the_device_of_a_running_sidecar() {
        let init = json!([{"name": "side", "restartPolicy": "Always"}, {"name": "init"}]);
        let pod = pod_of(json!({"initContainers": init, "containers": [{"name": "a"}]}));
        let mut all = Assignments::default();
        all.assign("u-1", "side", "x.test/gpu", vec!["0".to_owned()]);
        all.assign("u-1", "a", "x.test/gpu", vec!["1".to_owned()]);

        let healthy = ["0", "1"].map(str::to_owned).into();
        assert_eq!(
            all.candidates(&pod, "init", "x.test/gpu", &healthy).reused,
            ["1"]
        );
    }

    #[test]
    fn a_file_that_cannot_be_used_blocks_only_other_pods() {
        let pods = std::env::temp_dir().join(format!("sampan-devices-{}", std::process::id()));
        let write = |text: &str| {
            files::write_atomic(&pods.join("a").join(FILE), text.as_bytes(), files::PRIVATE)
        };
        assert!(write("[{").is_ok());
        let mut assignments = Assignments::load(&pods);
        assert!(assignments.complete(&pods, "b").is_err());
        assert!(assignments.complete(&pods, "a").is_ok());

        assert!(write(r#"[{"container":"c","resource":"r","ids":["0"]}]"#).is_ok());
        assert!(assignments.complete(&pods, "b").is_ok());
        assert_eq!(assignments.of("a", "c")["r"], ["0"]);
        drop(std::fs::remove_dir_all(pods));
    }
}
