//! The files of the [offline cache](super::offline): a directory per query and a file per object, so that a change writes only
//! that object to the flash.

use std::collections::{BTreeMap, HashMap};
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use k8s_openapi::api::core::v1::Node;
use k8s_openapi::api::rbac::v1::Role;
use parking_lot::{Mutex, MutexGuard};
use sampan_api::text::member;
use sampan_client::Resource as _;
use sampan_client::{EventKind, WatchEvent, site};
use sampan_cri::import::oci;
use sampan_ingress::node_view::{self, Reducer};
use sampan_util::{Shutdown, disk, task};
use serde::de::IgnoredAny;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep_until};

/// Below the agent's directory.
pub(super) const DIRECTORY: &str = "offline-cache";
/// Changes come in bursts; only the last state of an object is written.
const FLUSH_DELAY: Duration = Duration::from_secs(2);
/// Written without that delay. Their rules outlast the process, so a start from an older cache would put older rules back.
const URGENT: [&str; 3] = ["endpointslices_", "networkpolicies_", "services_"];
/// Removed with the last Pod that names them.
const SENSITIVE: [&str; 3] = ["configmaps", "secrets", "tokens"];
/// Removed with the last Role that gives them to this node.
const GRANTED: [&str; 1] = ["granted"];
const NAME_PREFIX: usize = 100;

/// The name of a query's directory: `RESOURCE_NAMESPACE_NAME_HASH`.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) struct Query(String);

impl Query {
    pub(super) fn new(resource: &str, namespace: &str, name: &str, details: &str) -> Self {
        let hash = hash(&format!("{name} {details}"));
        let name = &name[..name.floor_char_boundary(NAME_PREFIX)];
        Self(format!("{resource}_{namespace}_{name}_{hash}").replace('/', "-"))
    }

    fn is_urgent(&self) -> bool {
        URGENT.iter().any(|start| self.0.starts_with(start))
    }
}

impl std::fmt::Display for Query {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.0.fmt(f)
    }
}

fn hash(text: &str) -> String {
    oci::digest(text.as_bytes()).trim_start_matches("sha256:")[..32].to_owned()
}

/// Only the node's own Node is watched by name.
fn is_of_own_node(query: &str) -> bool {
    query.starts_with("nodes__") && !query.starts_with("nodes___")
}

/// For a query of the ingress's settings. Those of a server of an earlier release come with their credentials.
fn reducer(query: &str) -> Option<Reducer> {
    match query.split('_').next()? {
        "settings" => node_view::reducer("configmaps"),
        // Pods mount these.
        "configmaps" => None,
        resource => node_view::reducer(resource),
    }
}

/// What is stored of an object of this query.
fn stored_part(query: &str, object: &Bytes) -> Bytes {
    let reduced = reducer(query).and_then(|reduce| serde_json::from_slice(object).map(reduce).ok());
    reduced.map_or_else(|| object.clone(), |reduced| reduced.to_string().into())
}

fn namespace_and_name(object: &[u8]) -> [String; 2] {
    let field = |name| {
        let text = member(member(object, "metadata")?, name)?;
        serde_json::from_slice::<String>(text).ok()
    };
    ["namespace", "name"].map(|name| field(name).unwrap_or_default())
}

/// `NAMESPACE_HASH`.
fn file_name(object: &[u8]) -> String {
    let [namespace, name] = namespace_and_name(object);
    format!("{}_{}", namespace.replace(['/', '.'], "-"), hash(&name))
}

#[derive(Default)]
struct Changes {
    /// A complete list: files that are not named here are deleted.
    is_whole: bool,
    /// `None` deletes.
    files: BTreeMap<String, Option<Bytes>>,
}

impl Changes {
    fn whole(query: &str, objects: &[Bytes]) -> Self {
        let file = |object: &Bytes| (file_name(object), Some(stored_part(query, object)));
        Self {
            is_whole: true,
            files: objects.iter().map(file).collect(),
        }
    }
}

pub(super) struct OfflineStore {
    root: PathBuf,
    pending: Mutex<HashMap<Query, Changes>>,
    /// By the name of their query.
    watches: Mutex<HashMap<String, Weak<ActiveWatch>>>,
    is_prune_due: AtomicBool,
    changed: Notify,
}

/// Records a watch, and keeps its query from being pruned. A Pod's replacement can take over the watch, and then nothing would
/// list the object again.
pub(super) struct ActiveWatch {
    store: Arc<OfflineStore>,
    query: Query,
    has_deferred_prune: AtomicBool,
}

impl ActiveWatch {
    pub(super) fn record(&self, event: &WatchEvent) {
        match event.kind {
            EventKind::Added | EventKind::Modified => self.store.put(&self.query, &event.object),
            EventKind::Deleted => self.store.delete(&self.query, &event.object),
            EventKind::Bookmark => {}
        }
    }
}

impl Drop for ActiveWatch {
    fn drop(&mut self) {
        if *self.has_deferred_prune.get_mut() {
            self.store.is_prune_due.store(true, Ordering::Relaxed);
            self.store.changed.notify_one();
        }
    }
}

impl OfflineStore {
    pub(super) fn new(root: PathBuf) -> Arc<Self> {
        Arc::new(Self {
            root,
            pending: Mutex::default(),
            watches: Mutex::default(),
            is_prune_due: AtomicBool::new(false),
            changed: Notify::new(),
        })
    }

    fn pending(&self) -> MutexGuard<'_, HashMap<Query, Changes>> {
        self.pending.lock()
    }

    pub(super) fn watch(self: &Arc<Self>, query: Query) -> Arc<ActiveWatch> {
        let mut watches = self.watches.lock();
        watches.retain(|_, watch| watch.strong_count() > 0);
        let slot = watches.entry(query.0.clone()).or_default();
        let watch = slot.upgrade().unwrap_or_else(|| {
            Arc::new(ActiveWatch {
                store: Arc::clone(self),
                query,
                has_deferred_prune: AtomicBool::new(false),
            })
        });
        *slot = Arc::downgrade(&watch);
        watch
    }

    fn active_watch(&self, query: &str) -> Option<Arc<ActiveWatch>> {
        let watches = self.watches.lock();
        watches.get(query)?.upgrade()
    }

    pub(super) fn replace(&self, query: &Query, objects: &[Bytes]) {
        let changes = Changes::whole(&query.0, objects);
        self.pending().insert(query.clone(), changes);
        self.changed.notify_one();
    }

    fn put(&self, query: &Query, object: &Bytes) {
        self.change(
            query,
            file_name(object),
            Some(stored_part(&query.0, object)),
        );
    }

    fn delete(&self, query: &Query, object: &Bytes) {
        self.change(query, file_name(object), None);
    }

    fn change(&self, query: &Query, file: String, content: Option<Bytes>) {
        self.pending()
            .entry(query.clone())
            .or_default()
            .files
            .insert(file, content);
        self.changed.notify_one();
    }

    /// `None` if the query was never cached, or if its objects are unknown.
    pub(super) async fn read(&self, query: &Query) -> Option<Vec<Bytes>> {
        let directory = self.root.join(&query.0);
        let read = task::spawn_blocking(move || objects(&directory))
            .await
            .ok()?;
        read.inspect_err(
            |error| tracing::warn!(%error, "cannot use the offline cache; waiting for a server"),
        )
        .ok()?
    }

    /// The Pods of this node. Blocking.
    pub(super) fn own_pods(&self) -> Vec<Bytes> {
        let pods = self.objects_of(|query| query.starts_with("pods_"));
        pods.inspect_err(|error| tracing::warn!(%error, "cannot read the cached Pods"))
            .unwrap_or_default()
    }

    fn objects_of(&self, is_wanted: impl Fn(&str) -> bool) -> Result<Vec<Bytes>, disk::Error> {
        let mut all = Vec::new();
        for query in entries(&self.root)?.iter().filter(|query| is_wanted(query)) {
            all.extend(objects(&self.root.join(query))?.unwrap_or_default());
        }
        Ok(all)
    }

    /// Writes changes until shutdown, and once more then.
    pub(super) async fn run(self: Arc<Self>, shutdown: Shutdown) {
        let mut is_last = false;
        while !is_last {
            tokio::select! {
                () = self.changed.notified() => self.await_burst(&shutdown).await,
                () = shutdown.wait() => {}
            }
            is_last = shutdown.is_triggered();
            let store = Arc::clone(&self);
            let _flushed = task::spawn_blocking(move || store.flush()).await;
        }
    }

    /// Waits for [`FLUSH_DELAY`], and meanwhile writes the urgent changes.
    async fn await_burst(self: &Arc<Self>, shutdown: &Shutdown) {
        let end = Instant::now() + FLUSH_DELAY;
        loop {
            let urgent = Vec::from_iter(self.pending().extract_if(|query, _| query.is_urgent()));
            for (query, changes) in urgent {
                let store = Arc::clone(self);
                let _saved = task::spawn_blocking(move || store.save(&query, &changes)).await;
            }
            tokio::select! {
                biased;
                () = shutdown.wait() => return,
                () = sleep_until(end) => return,
                () = self.changed.notified() => {}
            }
        }
    }

    fn save(&self, query: &Query, changes: &Changes) {
        if let Err(error) = write(&self.root.join(&query.0), changes) {
            tracing::warn!(%query, %error, "failed to update the offline cache");
        }
    }

    fn flush(&self) {
        let pending = std::mem::take(&mut *self.pending());
        let is_due = self.is_prune_due.swap(false, Ordering::Relaxed);
        let (mut has_lost_pods, mut has_new_roles) = (is_due, is_due);
        for (query, changes) in pending {
            let removes = changes.is_whole || changes.files.values().any(Option::is_none);
            has_lost_pods |= removes && query.0.starts_with("pods_");
            has_new_roles |= query.0.starts_with("roles_") || is_of_own_node(&query.0);
            self.save(&query, &changes);
        }
        let prune = || {
            if has_lost_pods {
                self.prune("pods_", &SENSITIVE)?;
            }
            if has_new_roles {
                self.prune("roles_", &GRANTED)?;
                self.prune_for_remote_node()?;
            }
            Ok::<(), disk::Error>(())
        };
        if let Err(error) = prune() {
            tracing::warn!(%error, "failed to prune the offline cache");
            self.is_prune_due.store(true, Ordering::Relaxed);
        }
    }

    /// The Roles also name the Secrets that only the nodes on the LAN may hold.
    fn prune_for_remote_node(&self) -> Result<(), disk::Error> {
        let nodes = self.objects_of(is_of_own_node)?;
        let mut nodes = nodes.iter().flat_map(|bytes| Node::from_bytes(bytes));
        let Some(node) = nodes.find(site::is_remote) else {
            return Ok(());
        };
        let node = node.metadata.name.unwrap_or_default();
        let roles = self.objects_of(|query| query.starts_with("roles_"))?;
        let roles = roles.iter().flat_map(|bytes| serde_json::from_slice(bytes));
        let roles: Vec<Role> = roles.collect();

        let is_granted = |bytes: &Bytes| {
            let [namespace, name] = namespace_and_name(bytes);
            roles.iter().any(|role| {
                role.metadata.namespace.as_ref() == Some(&namespace)
                    && site::secrets::is_granted(role, &node, &name)
            })
        };
        for query in entries(&self.root)? {
            if query.starts_with("granted_")
                && !objects(&self.root.join(&query))?
                    .iter()
                    .flatten()
                    .all(is_granted)
            {
                self.remove(&query);
            }
        }
        Ok(())
    }

    /// Waits for the end of the query's watch, if it has one.
    fn remove(&self, query: &str) {
        if let Some(watch) = self.active_watch(query) {
            watch.has_deferred_prune.store(true, Ordering::Relaxed);
        } else if let Err(error) = fs::remove_dir_all(self.root.join(query)) {
            tracing::warn!(%query, %error, "failed to prune the offline cache");
        }
    }

    fn prune(&self, owners: &str, sensitive: &[&str]) -> Result<(), disk::Error> {
        let queries = entries(&self.root)?;
        let mut pods = Vec::new();
        for query in queries.iter().filter(|query| query.starts_with(owners)) {
            let directory = self.root.join(query);
            for file in entries(&directory)? {
                let content = disk::read(&directory.join(&file))?.unwrap_or_default();
                pods.push((String::from_utf8_lossy(&content).into_owned(), file));
            }
        }
        for query in &queries {
            let [resource, namespace, name, _] = query.split('_').collect::<Vec<_>>()[..] else {
                continue;
            };
            let end = if name.len() < NAME_PREFIX { "\"" } else { "" };
            let (quoted, prefix) = (format!("\"{name}{end}"), format!("{namespace}_"));
            let is_named = || {
                pods.iter()
                    .any(|(pod, file)| file.starts_with(&prefix) && pod.contains(&quoted))
            };
            if sensitive.contains(&resource) && !is_named() {
                self.remove(query);
            }
        }
        Ok(())
    }
}

/// Reduces the ingress's settings that are stored whole. A query that fails does not keep the others from being reduced.
pub(crate) fn reduce_stored_settings(agent_dir: &Path) -> anyhow::Result<()> {
    let root = agent_dir.join(DIRECTORY);
    let mut result = Ok(());
    for query in entries(&root)?
        .iter()
        .filter(|query| reducer(query).is_some())
    {
        let directory = root.join(query);
        let rewritten = objects(&directory).and_then(|stored| match stored {
            Some(stored) => write_files(&directory, &Changes::whole(query, &stored)),
            None => Ok(()),
        });
        result = result.and(rewritten);
    }
    Ok(result?)
}

/// The objects of a query, or `None` if it was never cached. Files torn by a power cut are skipped, unless the list
/// restricts traffic.
fn objects(directory: &Path) -> Result<Option<Vec<Bytes>>, disk::Error> {
    if !disk::is_dir(directory)? {
        return Ok(None);
    }
    let query = directory.file_name().unwrap_or_default();
    let must_be_whole = query.as_encoded_bytes().starts_with(b"networkpolicies_");
    let mut objects = Vec::new();
    for name in entries(directory)? {
        let path = directory.join(name);
        let Some(content) = disk::read(&path)? else {
            continue;
        };
        match serde_json::from_slice::<IgnoredAny>(&content) {
            Ok(_) => objects.push(Bytes::from(content)),
            Err(error) if must_be_whole => return Err(disk::Error::damaged(&path, error)),
            Err(error) => {
                tracing::warn!(path = %path.display(), %error, "skipping a damaged file of the offline cache");
            }
        }
    }
    Ok(Some(objects))
}

/// The directory's entries, without temporary files.
fn entries(directory: &Path) -> Result<Vec<String>, disk::Error> {
    let paths = disk::list(directory)?.unwrap_or_default();
    let names = paths.iter().filter_map(|path| path.file_name()?.to_str());
    Ok(names
        .filter(|name| !name.starts_with('.'))
        .map(str::to_owned)
        .collect())
}

/// A partial list must not be mistaken for a complete one, so a query's directory appears with all of its objects.
fn write(directory: &Path, changes: &Changes) -> Result<(), disk::Error> {
    if disk::is_dir(directory)? {
        return write_files(directory, changes);
    }
    if !changes.is_whole {
        return Ok(());
    }
    let new = directory.with_file_name(".new");
    disk::create_dir(&new, disk::PRIVATE_DIRECTORY)?;
    write_files(&new, changes)?;
    fs::rename(new, directory).map_err(|cause| disk::Error::unwritable(directory, cause))
}

/// Only an object's first version is synced, as a power cut would leave that file empty. File systems order the data of a
/// file before a rename that replaces another.
fn write_files(directory: &Path, changes: &Changes) -> Result<(), disk::Error> {
    for name in entries(directory)? {
        if changes
            .files
            .get(&name)
            .map_or(changes.is_whole, Option::is_none)
        {
            disk::remove(&directory.join(name))?;
        }
    }
    for (name, content) in &changes.files {
        let Some(content) = content else { continue };
        let path = directory.join(name);
        match disk::read(&path) {
            Ok(Some(old)) if old == *content => {}
            Ok(Some(_)) => disk::write_volatile(&path, disk::PRIVATE, &content[..])?,
            Ok(None) | Err(_) => disk::write(&path, disk::PRIVATE, &content[..])?,
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::os::unix::fs::MetadataExt;

    use serde_json::json;

    use super::*;

    #[tokio::test]
    async fn a_secret_is_private_and_goes_with_its_last_pod() {
        let root = std::env::temp_dir().join(format!("sampan-offline-{}", rand::random::<u64>()));
        let store = OfflineStore::new(root.clone());
        let object = |name, spec| {
            Bytes::from(
                json!({"metadata": {"namespace": "a", "name": name}, "spec": spec}).to_string(),
            )
        };
        let (pods, secret) = (
            Query::new("pods", "", "", "n"),
            Query::new("secrets", "a", "word", "get"),
        );
        let [user, other] = [object("user", "word"), object("other", "words")];
        assert_eq!(store.read(&pods).await, None);
        store.replace(&pods, std::slice::from_ref(&other));
        store.put(&pods, &user);
        store.replace(&secret, &[object("word", "")]);
        store.flush();
        let file = root
            .join(&secret.0)
            .join(&entries(&root.join(&secret.0)).unwrap()[0]);
        assert_eq!(
            [&file, &root].map(|path| path.metadata().unwrap().mode() & 0o777),
            [0o600, 0o700]
        );
        fs::write(root.join(&pods.0).join("a_torn"), "{").unwrap();
        assert_eq!(store.read(&pods).await.unwrap().len(), 2);

        // The replacement of a Pod comes a moment after its deletion, and shares its watch.
        let watch = store.watch(secret.clone());
        store.delete(&pods, &user);
        store.flush();
        assert_eq!(store.read(&pods).await, Some(vec![other]));
        assert_eq!(store.read(&secret).await.unwrap().len(), 1);

        drop(watch);
        store.flush();
        assert_eq!(store.read(&secret).await, None);
        fs::remove_dir_all(root).unwrap();
    }

    #[test]
    fn credentials_in_the_settings_of_the_ingress_leave_the_disk() {
        let agent_dir =
            std::env::temp_dir().join(format!("sampan-offline-{}", rand::random::<u64>()));
        let root = agent_dir.join(DIRECTORY);
        let values =
            "{env: [{name: TOKEN, value: hunter2}], ports: {web: {redirectTo: websecure}}}";
        let chart = json!({"metadata": {"name": "traefik"}, "spec": {"valuesContent": values}});
        let data = json!({"dnsToken": "hunter2", "trustedProxies": "10.0.0.1"});
        let map = json!({"metadata": {"name": "sampan-ingress"}, "data": data});
        for (resource, object, used, is_whole) in [
            ("helmchartconfigs", &chart, "redirectTo", false),
            ("settings", &map, "10.0.0.1", false),
            ("configmaps", &map, "10.0.0.1", true),
        ] {
            let query = Query::new(resource, "kube-system", "", "");
            let object = Bytes::from(object.to_string());
            let file = root.join(&query.0).join(file_name(&object));
            let check = || {
                let text = String::from_utf8(disk::read(&file).unwrap().unwrap()).unwrap();
                assert_eq!(text.contains("hunter2"), is_whole, "{text}");
                assert!(text.contains(used), "{text}");
            };

            // As version 0.4.0 left it.
            fs::create_dir_all(root.join(&query.0)).unwrap();
            fs::write(&file, &object).unwrap();
            crate::migrations::node::run(&agent_dir);
            check();
            let migrated = fs::metadata(&file).unwrap().ino();
            crate::migrations::node::run(&agent_dir);
            assert_eq!(fs::metadata(&file).unwrap().ino(), migrated);

            // As a server of that version sends it.
            let store = OfflineStore::new(root.clone());
            store.replace(&query, std::slice::from_ref(&object));
            store.flush();
            check();
            store.put(&query, &object);
            store.flush();
            check();
        }
        fs::remove_dir_all(agent_dir).unwrap();
    }

    #[tokio::test]
    async fn a_list_with_an_unreadable_object_or_a_torn_policy_is_unknown() {
        let root = std::env::temp_dir().join(format!("sampan-offline-{}", rand::random::<u64>()));
        let store = OfflineStore::new(root.clone());
        let objects = [Bytes::from(json!({"metadata": {"name": "a"}}).to_string())];
        for resource in ["pods", "networkpolicies"] {
            let query = Query::new(resource, "", "", "");
            store.replace(&query, &objects);
            store.flush();
            let file = root.join(&query.0).join(file_name(&objects[0]));
            if resource == "pods" {
                fs::remove_file(&file).unwrap();
                std::os::unix::fs::symlink(&file, &file).unwrap();
            } else {
                fs::write(&file, "{").unwrap();
            }
            assert_eq!(store.read(&query).await, None, "{resource}");

            store.replace(&query, &objects);
            store.flush();
            assert_eq!(store.read(&query).await.unwrap(), objects);
        }
        fs::remove_dir_all(root).unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn what_rules_are_made_from_is_written_at_once() {
        let root = std::env::temp_dir().join(format!("sampan-offline-{}", rand::random::<u64>()));
        let store = OfflineStore::new(root.clone());
        let stop = Shutdown::new();
        let check = async {
            for resource in ["pods", "services", "endpointslices", "networkpolicies"] {
                let query = Query::new(resource, "", "", "");
                store.replace(&query, &[]);
                tokio::time::sleep(FLUSH_DELAY / 100).await;
                assert_eq!(
                    store.read(&query).await.is_some(),
                    resource != "pods",
                    "{resource}"
                );
            }
            tokio::time::sleep(FLUSH_DELAY).await;
            assert!(store.read(&Query::new("pods", "", "", "")).await.is_some());
            stop.trigger();
        };
        tokio::join!(Arc::clone(&store).run(stop.clone()), check);
        fs::remove_dir_all(root).unwrap();
    }
}
