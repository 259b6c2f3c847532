//! Who mounts which directory of a node: Pods, stopped workloads and unused claims of every namespace.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use sampan_api::json::Json as _;
use sampan_client::ObjectKey;
use sampan_message::Untrusted;
use sampan_types::app::{App, workload_of};
use serde_json::Value;

use crate::overlap::Overlap;
use crate::update::workload::{self, CONTAINER_LISTS, pod_spec};

const HOSTNAME_LABEL: &str = "kubernetes.io/hostname";
const MAX_PATH_BYTES: usize = 4096;
/// An eighth of what all annotations of an object may have. The response takes up to twice as much.
const MAX_BATCH_BYTES: usize = 32 * 1024;

/// The objects that say who uses a directory.
#[derive(Default)]
pub struct ClusterObjects {
    /// Pods and all kinds of workloads.
    pub workloads: Vec<Value>,
    pub claims: Vec<Value>,
    pub volumes: Vec<Value>,
    pub nodes: Vec<Value>,
    /// Where Pod Security refuses every new Pod with a `hostPath`.
    pub without_host_paths: BTreeSet<SecurityScope>,
}

/// What decides whether Pod Security allows a `hostPath`: the namespace's level, unless the RuntimeClass is exempt.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct SecurityScope {
    pub namespace: String,
    pub runtime_class: Option<String>,
}

impl SecurityScope {
    fn of(workload: &Value) -> Self {
        Self {
            namespace: workload.namespace().to_owned(),
            runtime_class: pod_spec(workload)["runtimeClassName"]
                .as_str()
                .map(str::to_owned),
        }
    }

    /// Those of the workloads whose templates have a `hostPath`.
    pub fn with_host_paths(workloads: &[Value]) -> BTreeSet<Self> {
        let has_host_path = |object: &&Value| {
            let mut volumes = pod_spec(object).list("volumes").iter();
            object["kind"] != "Pod" && volumes.any(|volume| volume.has("hostPath"))
        };
        workloads
            .iter()
            .filter(has_host_path)
            .map(Self::of)
            .collect()
    }
}

/// One use of a path on a node.
#[derive(Debug, Clone)]
pub struct Mount {
    pub app: App,
    /// `None` for a stopped workload or an unused claim.
    pub pod: Option<ObjectKey>,
    /// `None` for a `hostPath`.
    pub claim: Option<ObjectKey>,
    /// The path as the volume spells it.
    pub source: PathBuf,
    /// The source with the container's `subPath`.
    pub path: PathBuf,
    pub is_writable: bool,
}

/// A mount that shares files with a volume.
#[derive(Debug, Clone)]
pub struct VolumeUser {
    pub mount: Mount,
    pub overlap: Overlap,
}

impl VolumeUser {
    /// Whether it would stay on the old copy.
    pub fn must_stop(&self) -> bool {
        self.overlap != Overlap::Above
    }

    /// Whether the volume may hold its data.
    pub fn writes_inside(&self) -> bool {
        self.must_stop() && self.mount.is_writable
    }

    /// What an exchange of the volume means for it. `None` if it only reads a parent, as a monitor does.
    pub fn consequence(&self) -> Option<String> {
        let Mount { app, path, .. } = &self.mount;
        let effect = match (
            self.must_stop(),
            self.mount.is_writable,
            self.mount.pod.is_some(),
        ) {
            _ if matches!(self.overlap, Overlap::HostMount(_)) => {
                "reaches it through a mount that you have to remove first"
            }
            (false, false, _) => return None,
            (false, true, _) => "can write to the volume through that parent, and is not stopped",
            (true, true, true) => "is stopped meanwhile, and its files there are set aside too",
            (true, true, false) => "does not run now, but its files there are set aside too",
            (true, false, true) => "only reads it, and is stopped meanwhile",
            (true, false, false) => "only reads it, and does not run now",
        };
        let line = format!("{} is used by {app}, which {effect}.", path.display());
        Some(Untrusted::new(&line).to_string())
    }
}

impl ClusterObjects {
    /// All mounts that are on this node, or would be if their workloads started there.
    pub fn mounts_on(&self, node: &str) -> Vec<Mount> {
        // Selectors use the label, which the owner may have set to another name.
        let own = self.nodes.iter().find(|object| object.name() == node);
        let names = [
            node,
            own.and_then(|own| own["metadata"]["labels"][HOSTNAME_LABEL].as_str())
                .unwrap_or(node),
        ];
        let claims = self.claims_on(&names);
        let mut mounts = Vec::new();
        for (object, app) in self.users() {
            let spec = pod_spec(object);
            let pinned = spec["nodeName"]
                .as_str()
                .or(spec["nodeSelector"][HOSTNAME_LABEL].as_str());
            if pinned.is_some_and(|pinned| !names.contains(&pinned)) {
                continue;
            }
            // A Pod that exists has been admitted, perhaps before the level was raised.
            let is_refused = object["kind"] != "Pod"
                && self.without_host_paths.contains(&SecurityScope::of(object));
            for volume in spec.list("volumes").iter().filter(|_| !is_refused) {
                if let Some(path) = volume.at("hostPath.path").as_str() {
                    mounts.extend(mounts_of(object, &app, volume.text("name"), path, None));
                }
            }
            for (claim, path) in claims
                .iter()
                .filter(|(claim, _)| claim.namespace() == object.namespace())
            {
                for name in workload::volumes_with_claim(object, claim.name()) {
                    mounts.extend(mounts_of(object, &app, name, path, Some(claim)));
                }
            }
        }

        // After `compose down`, only its claims show where a project has data.
        for (claim, path) in claims {
            let key = Some(key_of(claim));
            if mounts.iter().all(|mount| mount.claim != key) {
                mounts.push(Mount {
                    app: App::of(claim),
                    pod: None,
                    claim: key,
                    source: path.into(),
                    path: path.into(),
                    is_writable: true,
                });
            }
        }
        mounts
    }

    /// The Pods that have not ended and the workloads that have no such Pod, each with its app.
    fn users(&self) -> Vec<(&Value, App)> {
        let owner = |object: &Value| (object.namespace().to_owned(), workload_of(object));
        let tops = self.workloads.iter().filter(|object| {
            object["kind"] != "Pod"
                && owner(object).1 == format!("{}/{}", object.text("kind"), object.name())
        });
        let tops = BTreeMap::from_iter(tops.map(|top| (owner(top), top)));

        let mut users = Vec::new();
        let mut running = BTreeSet::new();
        for pod in self
            .workloads
            .iter()
            .filter(|object| object["kind"] == "Pod" && !workload::has_ended(object))
        {
            users.push((pod, App::of(tops.get(&owner(pod)).unwrap_or(&pod))));
            running.insert(owner(pod));
        }
        for (name, top) in tops {
            // Only a Compose service runs again after its Job has ended.
            if !running.contains(&name)
                && (!workload::has_ended(top) || workload::is_of_project(top))
            {
                users.push((top, App::of(top)));
            }
        }
        users
    }

    /// The claims whose directory may be on this node, each with its path.
    fn claims_on(&self, names: &[&str]) -> Vec<(&Value, &str)> {
        let here = self
            .volumes
            .iter()
            .filter(|volume| may_be_on(volume, names));
        let paths = BTreeMap::from_iter(here.filter_map(|volume| {
            let path = volume
                .at("spec.local.path")
                .as_str()
                .or(volume.at("spec.hostPath.path").as_str())?;
            Some((volume.name(), path))
        }));
        self.claims
            .iter()
            .filter_map(|claim| Some((claim, *paths.get(claim.text("spec.volumeName"))?)))
            .collect()
    }
}

/// Whether a PersistentVolume's affinity does not rule this node out by name.
fn may_be_on(volume: &Value, names: &[&str]) -> bool {
    let rules_out = |rule: &Value| {
        [HOSTNAME_LABEL, "metadata.name"].contains(&rule.text("key"))
            && rule["operator"] == "In"
            && rule
                .list("values")
                .iter()
                .all(|value| names.iter().all(|name| value != name))
    };
    let terms = volume.list("spec.nodeAffinity.required.nodeSelectorTerms");
    terms.is_empty()
        || terms.iter().any(|term| {
            !term
                .list("matchExpressions")
                .iter()
                .chain(term.list("matchFields"))
                .any(rules_out)
        })
}

/// The mounts of one volume of a Pod or workload. A `subPathExpr` counts as the whole volume.
fn mounts_of(
    object: &Value,
    app: &App,
    volume: &str,
    source: &str,
    claim: Option<&Value>,
) -> Vec<Mount> {
    let spec = pod_spec(object);
    let is_read_only = spec.list("volumes").iter().any(|listed| {
        listed["name"] == volume && listed["persistentVolumeClaim"]["readOnly"] == true
    });
    let containers = CONTAINER_LISTS.iter().flat_map(|list| spec.list(list));
    let mounts = containers.flat_map(|container| container.list("volumeMounts"));
    let describe = |mount: &Value| Mount {
        app: app.clone(),
        pod: (object["kind"] == "Pod").then(|| key_of(object)),
        claim: claim.map(key_of),
        source: source.into(),
        path: Path::new(source)
            .join(mount.text("subPath"))
            .components()
            .collect(),
        is_writable: !is_read_only && mount["readOnly"] != true,
    };
    mounts
        .filter(|mount| mount["name"] == volume)
        .map(describe)
        .collect()
}

fn key_of(object: &Value) -> ObjectKey {
    ObjectKey::new(object.namespace(), object.name())
}

/// Splits paths into requests that fit into a Node's annotations. A path that the kernel would refuse is left out.
pub fn batches(paths: impl IntoIterator<Item = PathBuf>) -> Vec<Vec<PathBuf>> {
    let mut batches: Vec<Vec<PathBuf>> = Vec::new();
    let mut free_bytes = 0;
    for path in paths
        .into_iter()
        .filter(|path| path.as_os_str().len() < MAX_PATH_BYTES)
    {
        // JSON takes six bytes for a control character.
        let bytes = serde_json::to_string(&path).map_or(0, |text| text.len()) + 1;
        if bytes > free_bytes {
            batches.push(Vec::new());
            free_bytes = MAX_BATCH_BYTES;
        }
        free_bytes = free_bytes.saturating_sub(bytes);
        if let Some(last) = batches.last_mut() {
            last.push(path);
        }
    }
    batches
}

/// The apps beside `own` whose data a volume may hold. A claim that nothing mounts is not another app's for that.
pub fn other_writers(own: &App, claim: &ObjectKey, users: &[VolumeUser]) -> Vec<String> {
    let itself = format!("PersistentVolumeClaim/{}", claim.name);
    let apps = users
        .iter()
        .filter(|user| user.writes_inside())
        .map(|user| &user.mount.app);
    let others =
        apps.filter(|app| *app != own && (app.name != itself || app.namespace != claim.namespace));
    Vec::from_iter(BTreeSet::from_iter(others.map(App::to_string)))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use sampan_types::keys;

    use super::*;
    fn user(kind: &str, name: &str, node: &str, path: &str, mut mount: Value) -> Value {
        mount["name"] = "v".into();
        let mut spec = json!({"nodeName": node, "volumes": [{"name": "v", "hostPath": {"path": path}}], "containers": [{"volumeMounts": [mount]}]});
        if kind != "Pod" {
            spec = json!({"template": {"spec": spec}});
        }
        json!({"kind": kind, "metadata": {"namespace": "home", "name": name}, "spec": spec})
    }

    #[test]
    fn a_workload_that_pod_security_refuses_is_no_user_but_its_pod_is() {
        let workloads =
            ["Deployment", "Pod"].map(|kind| user(kind, "web", "pi", "/srv", json!({})));
        let objects = ClusterObjects {
            without_host_paths: SecurityScope::with_host_paths(&workloads),
            workloads: workloads.to_vec(),
            ..ClusterObjects::default()
        };
        let apps = objects
            .mounts_on("pi")
            .into_iter()
            .map(|mount| mount.app.name);
        assert_eq!(Vec::from_iter(apps), ["Pod/web"]);
    }

    #[test]
    fn any_number_of_paths_goes_in_small_requests() {
        let paths = (0..80).map(|index| PathBuf::from(format!("/{index}/{}", "a".repeat(3500))));
        let batches = batches(paths.clone().chain(["b".repeat(100_000).into()]));
        assert_eq!(batches.concat(), Vec::from_iter(paths));
        assert!(
            batches
                .iter()
                .all(|batch| json!(batch).to_string().len() <= MAX_BATCH_BYTES + 1)
        );
    }

    #[test]
    fn pods_stopped_workloads_and_unused_claims_are_users() {
        let mut ended = user("Pod", "ended", "pi", "/srv/share", json!({}));
        ended["status"] = json!({"phase": "Succeeded"});
        let objects = ClusterObjects {
            nodes: Vec::new(),
            without_host_paths: BTreeSet::new(),
            workloads: vec![
                ended,
                user("Pod", "elsewhere", "nas", "/srv/share", json!({})),
                user("Pod", "beside", "pi", "/srv", json!({"subPath": "other"})),
                user("Pod", "monitor", "pi", "/", json!({"readOnly": true})),
                user("Pod", "browser", "pi", "/srv", json!({})),
                user(
                    "Pod",
                    "reader",
                    "pi",
                    "/srv/share",
                    json!({"readOnly": true}),
                ),
                user("Pod", "writer", "pi", "/srv", json!({"subPath": "share/a"})),
                user("Deployment", "stopped", "pi", "/srv/share", json!({})),
            ],
            claims: vec![
                json!({"metadata": {"labels": {keys::COMPOSE_PROJECT: "down"}}, "spec": {"volumeName": "pv"}}),
            ],
            volumes: vec![
                json!({"metadata": {"name": "pv"}, "spec": {"hostPath": {"path": "/srv/share/b"}}}),
            ],
        };

        let users = Vec::from_iter(objects.mounts_on("pi").into_iter().filter_map(|mount| {
            let overlap = Overlap::by_name(Path::new("/srv/share"), &mount.path)?;
            Some(VolumeUser { mount, overlap }).filter(|user| user.consequence().is_some())
        }));
        let found = users.iter().map(|user| {
            (
                user.mount.app.name.as_str(),
                user.must_stop(),
                user.writes_inside(),
            )
        });
        assert_eq!(
            Vec::from_iter(found),
            [
                ("Pod/browser", false, false),
                ("Pod/reader", true, false),
                ("Pod/writer", true, true),
                ("Deployment/stopped", true, true),
                ("down", true, true),
            ]
        );
    }
}
