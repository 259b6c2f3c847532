//! Mirror pods, which make static pods visible in the API.

use crate::pod::{self, CONFIG_MIRROR};
use k8s_openapi::api::core::v1::{Node, Pod};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use sampan_client::{Client, DeleteOptions, Error, Lister};
use sampan_util::Shutdown;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Notify, watch};

const RETRY: sampan_util::Backoff =
    sampan_util::Backoff::new(Duration::from_millis(200), Duration::from_secs(10));

#[derive(Debug, Clone, PartialEq)]
enum MirrorAction {
    Create(Arc<Pod>),
    /// Delete the mirror pod with this uid.
    Delete(Arc<Pod>),
}

/// The actions that leave exactly one current mirror pod per static pod.
fn plan(wanted: &[Arc<Pod>], listed: &[Arc<Pod>]) -> Vec<MirrorAction> {
    let wanted: HashMap<String, &Arc<Pod>> = wanted.iter().map(|p| (pod::key(p), p)).collect();
    let there: HashMap<String, &Arc<Pod>> = listed.iter().map(|p| (pod::key(p), p)).collect();
    let mut acts = Vec::new();
    for copy in listed.iter().filter(|p| pod::is_mirror(p)) {
        let fits = wanted
            .get(&pod::key(copy))
            .is_some_and(|pod| pod::is_mirror_of(copy, pod) && !pod::is_being_deleted(copy));
        if !fits {
            acts.push(MirrorAction::Delete(Arc::clone(copy)));
        }
    }
    let missing = wanted.iter().filter(|(key, _)| !there.contains_key(*key));
    acts.extend(missing.map(|(_, pod)| MirrorAction::Create(Arc::clone(pod))));
    acts
}

/// Builds the mirror pod: annotated as such, and owned by the Node.
fn mirror_of(pod: &Pod, node: &str, node_uid: &str) -> Pod {
    let mut copy = pod.clone();
    let mark = pod::uid(pod).to_owned();
    let metadata = &mut copy.metadata;
    metadata.uid = None;
    metadata
        .annotations
        .get_or_insert_default()
        .insert(CONFIG_MIRROR.to_owned(), mark);
    metadata.owner_references = Some(vec![OwnerReference {
        api_version: "v1".to_owned(),
        kind: "Node".to_owned(),
        name: node.to_owned(),
        uid: node_uid.to_owned(),
        controller: Some(true),
        block_owner_deletion: None,
    }]);
    copy
}

pub struct Mirrors {
    pub client: Client,
    pub node_name: String,
    pub node: Lister<Node>,
    pub pods: Lister<Pod>,
    /// The static pods that are running or terminating; `None` until the manifests have been read.
    pub wanted: watch::Receiver<Option<Vec<Arc<Pod>>>>,
}

impl Mirrors {
    pub async fn run(mut self, shutdown: Shutdown) {
        let changed = Arc::new(Notify::new());
        let wake = Arc::clone(&changed);
        self.pods.on_change(move |_| wake.notify_one());
        let wake = Arc::clone(&changed);
        self.node.on_change(move |_| wake.notify_one());
        tokio::select! {
            () = self.pods.synced() => {}
            () = shutdown.wait() => return,
        }
        let mut failures = 0;
        loop {
            let settled = self.settle().await;
            let again = match settled {
                Ok(()) => {
                    failures = 0;
                    None
                }
                Err(error) => {
                    tracing::debug!(%error, "failed to sync mirror pods");
                    failures += 1;
                    Some(RETRY.base(failures - 1))
                }
            };
            let later = async {
                match again {
                    Some(pause) => tokio::time::sleep(pause).await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                () = changed.notified() => {}
                Ok(()) = self.wanted.changed() => {}
                () = later => {}
                () = shutdown.wait() => return,
            }
        }
    }

    async fn settle(&mut self) -> Result<(), Error> {
        let Some(wanted) = self.wanted.borrow_and_update().clone() else {
            return Ok(());
        };
        let acts = plan(&wanted, &self.pods.list(None));
        let node = self.node.get(None, &self.node_name);
        // The owner reference needs the Node; its arrival wakes this loop.
        let Some(uid) = node.and_then(|node| node.metadata.uid.clone()) else {
            return Ok(());
        };
        for act in acts {
            match act {
                MirrorAction::Create(pod) => {
                    let copy = mirror_of(&pod, &self.node_name, &uid);
                    match self.client.create(&copy).await {
                        // An existing pod is not in the cache yet or is being deleted; the informer
                        // will report it.
                        Ok(_) => {}
                        Err(error) if error.is_already_exists() => {}
                        Err(error) => return Err(error),
                    }
                }
                MirrorAction::Delete(copy) => self.delete(&copy).await?,
            }
        }
        Ok(())
    }

    async fn delete(&self, copy: &Pod) -> Result<(), Error> {
        let options = DeleteOptions::uid(pod::uid(copy)).grace_period(0);
        let (namespace, name) = (pod::namespace(copy), pod::name(copy));
        let deleted = self.client.delete::<Pod>(Some(namespace), name, &options);
        match deleted.await {
            Err(error) if !error.is_not_found() && !error.is_conflict() => Err(error),
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use sampan_client::Informers;
    use sampan_client::testing::FakeServer;
    use serde_json::json;

    fn pod(name: &str, uid: &str, mirror_of: Option<&str>) -> Arc<Pod> {
        let annotations = mirror_of.map(|uid| json!({CONFIG_MIRROR: uid}));
        let metadata =
            json!({"name": name, "namespace": "d", "uid": uid, "annotations": annotations});
        Arc::new(
            serde_json::from_value(json!({"metadata": metadata, "spec": {"containers": []}}))
                .unwrap(),
        )
    }

    #[test]
    fn copies_follow_their_pods() {
        let wanted = [
            pod("a", "1", None),
            pod("b", "2", None),
            pod("c", "3", None),
        ];
        let listed = [
            pod("a", "x", Some("1")),
            pod("b", "y", Some("old")),
            pod("gone", "z", Some("9")),
            pod("normal", "n", None),
        ];
        let acts = plan(&wanted, &listed);
        assert_eq!(
            acts,
            [
                MirrorAction::Delete(listed[1].clone()),
                MirrorAction::Delete(listed[2].clone()),
                MirrorAction::Create(wanted[2].clone())
            ]
        );
        // A pod of the API with the name is not touched.
        assert_eq!(plan(&[pod("normal", "1", None)], &listed[3..]), []);
    }

    #[test]
    fn the_node_owns_a_copy() {
        let copy = mirror_of(&pod("a", "1", None), "n", "nu");
        let owner = &copy.metadata.owner_references.as_ref().unwrap()[0];
        assert_eq!((owner.kind.as_str(), owner.uid.as_str()), ("Node", "nu"));
        assert!(pod::is_mirror(&copy) && copy.metadata.uid.is_none());
    }

    #[tokio::test]
    async fn no_mirror_pod_is_deleted_before_the_manifests_are_read() {
        let server = FakeServer::new();
        let client = server.client();
        let node: Node = serde_json::from_value(json!({"metadata": {"name": "n"}})).unwrap();
        client.create(&node).await.unwrap();
        let mirror = mirror_of(&pod("a", "1", None), "n", "nu");
        client.create(&mirror).await.unwrap();

        let informers = Informers::new(client.clone(), Shutdown::new());
        let (statics, wanted) = watch::channel(None);
        let mut mirrors = Mirrors {
            client,
            node_name: "n".to_owned(),
            node: informers.lister(),
            pods: informers.lister(),
            wanted,
        };
        mirrors.node.synced().await;
        mirrors.pods.synced().await;
        mirrors.settle().await.unwrap();
        assert_eq!(server.all::<Pod>().len(), 1);

        statics.send_replace(Some(Vec::new()));
        mirrors.settle().await.unwrap();
        assert_eq!(server.all::<Pod>().len(), 0);
    }
}
