//! Pod garbage collector: deletes pods on deleted or out-of-service nodes, terminating pods that were never scheduled,
//! and the oldest finished pods beyond a limit.

mod ended;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Node, Pod};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use parking_lot::Mutex;
use sampan_client::runtime::{Action, Controller, ObjectQuery, Plan, Step, Watches, WriteMode};
use sampan_client::{Change, DeleteOptions, Lister, ObjectKey};
use sampan_util::Clock;
use serde_json::{Value, json};

use crate::{Settings, nodes, owner, pods};
use ended::FinishedPods;

/// How long a node must be missing before its pods are deleted.
const QUARANTINE: Duration = Duration::from_secs(40);

pub struct PodGarbageCollector {
    pods: Lister<Pod>,
    nodes: Lister<Node>,
    /// When each node was first found missing.
    missing: Arc<Mutex<Missing>>,
    ended: Arc<Mutex<FinishedPods>>,
    clock: Clock,
}

pub enum Observed {
    /// Terminating and either unscheduled or on an out-of-service node; or finished and beyond the limit.
    Abandoned(Arc<Pod>),
    /// Its node has been missing since this time.
    Stranded(Arc<Pod>, Timestamp),
}

impl Controller<Settings> for PodGarbageCollector {
    const NAME: &'static str = "pod-garbage-collector-controller";
    const IDENTITY: &'static str = "pod-garbage-collector";
    const WORKERS: usize = 1;

    type Observed = Observed;

    fn new(watches: &mut Watches<'_>, settings: &Settings) -> Self {
        let pods = watches.reads::<Pod>();
        let all = pods.clone();
        let missing: Arc<Mutex<Missing>> = Arc::default();
        let missed = Arc::clone(&missing);
        let nodes = watches.mapped::<Node>(move |change| {
            // Restart the quarantine if the node returns and is deleted again.
            missed.lock().remove(owner::name(&change.object().metadata));
            keys_of_node(change, &all)
        });
        let ended = Arc::new(Mutex::new(FinishedPods::new(settings.max_finished_pods)));
        let (known, noted) = (nodes.clone(), Arc::clone(&ended));
        watches.mapped::<Pod>(move |change| {
            let mut keys = keys_of_pod(change, &known);
            keys.extend(noted.lock().note(change));
            keys
        });
        Self {
            pods,
            nodes,
            missing,
            ended,
            clock: settings.clock.clone(),
        }
    }

    fn observe(&self, key: &ObjectKey) -> Option<Observed> {
        let pod = self.pods.get_key(key)?;
        let node = pods::node_name(&pod);
        let present = self.nodes.get(None, node);
        if node.is_empty() || present.is_some() {
            let is_abandoned = owner::is_deleting(&pod.metadata)
                && present.is_none_or(|node| is_out_of_service(&node));
            let goes = is_abandoned || self.ended.lock().is_surplus(key);
            return goes.then_some(Observed::Abandoned(pod));
        }
        let now = Timestamp::try_from(self.clock.now()).unwrap_or(Timestamp::UNIX_EPOCH);
        let since = *self.missing.lock().entry(node.to_owned()).or_insert(now);
        Some(Observed::Stranded(pod, since))
    }

    fn reconcile(observed: &Observed, now: Timestamp) -> Plan {
        let mut plan = Plan::default();
        match observed {
            Observed::Abandoned(pod) => {
                // Mark it failed first, so that watchers see a terminal phase before the deletion.
                plan.actions.extend(failing(pod, None).map(Step::from));
                plan.push(removal(pod));
            }
            Observed::Stranded(pod, since) => {
                // A new pod waits in full, or a set that is pinned to a missing node would replace pods without pause.
                let age = pods::age(pod, now).unwrap_or(QUARANTINE);
                let waited = pods::until(*since, now).min(age);
                if waited < QUARANTINE {
                    plan.requeue_within(QUARANTINE - waited);
                } else {
                    let why = json!([{
                        "type": "DisruptionTarget",
                        "status": "True",
                        "reason": "DeletionByPodGC",
                        "message": "PodGC: node no longer exists",
                        "lastTransitionTime": Time(now),
                    }]);
                    let steps = failing(pod, Some(why)).into_iter().chain([removal(pod)]);
                    let node = ObjectQuery::new::<Node>(None, Some(pods::node_name(pod)), |_| true);
                    let steps = steps.map(|step| Step::from(step).only_without(node.clone()));
                    plan.actions.extend(steps);
                }
            }
        }
        plan
    }
}

type Missing = HashMap<String, Timestamp>;

fn is_out_of_service(node: &Node) -> bool {
    nodes::is_out_of_service(node) && !nodes::is_ready(node)
}

/// The pods of a node that was deleted or has just been marked out of service.
fn keys_of_node(change: &Change<Node>, pods: &Lister<Pod>) -> Vec<ObjectKey> {
    let node = change.object();
    let is_lost = match change {
        Change::Deleted(_) => true,
        Change::Applied { old, new } => {
            is_out_of_service(new) && !old.as_ref().is_some_and(|old| is_out_of_service(old))
        }
    };
    if !is_lost {
        return Vec::new();
    }
    let here = pods.on_node(owner::name(&node.metadata));
    here.iter()
        .map(|pod| ObjectKey::of(&pod.metadata))
        .collect()
}

fn keys_of_pod(change: &Change<Pod>, nodes: &Lister<Node>) -> Vec<ObjectKey> {
    let Change::Applied { new, .. } = change else {
        return Vec::new();
    };
    let name = pods::node_name(new);
    let is_concerned = match owner::is_deleting(&new.metadata) {
        true => nodes
            .get(None, name)
            .is_none_or(|node| is_out_of_service(&node)),
        false => !name.is_empty() && nodes.get_bytes(&ObjectKey::cluster(name)).is_none(),
    };
    if is_concerned {
        vec![ObjectKey::of(&new.metadata)]
    } else {
        Vec::new()
    }
}

/// Force-deletes the pod: no kubelet is left to terminate it gracefully.
fn removal(pod: &Pod) -> Action {
    Action::delete_with(pod, DeleteOptions::default().grace_period(0))
}

/// Marks the pod failed; without a kubelet it would stay `Running` forever.
fn failing(pod: &Pod, conditions: Option<Value>) -> Option<Action> {
    if pods::is_finished(pod) {
        return None;
    }
    let mut change = json!({"metadata": {"uid": pod.metadata.uid}, "status": {"phase": "Failed"}});
    if let Some(conditions) = conditions {
        change["status"]["conditions"] = conditions;
    }
    let key = ObjectKey::of(&pod.metadata);
    Some(Action::write_status::<Pod>(
        &key,
        WriteMode::Strategic,
        change,
    ))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use sampan_api::Registry;
    use sampan_client::testing::FakeServer;
    use sampan_client::{Informers, Queue};
    use sampan_util::Shutdown;

    use super::*;
    use crate::fixtures::{at, pod};

    #[test]
    fn stranded_pods_are_given_up_after_a_while() {
        let stranded = Observed::Stranded(Arc::new(pod("ns", "web")), at(100));
        let early = PodGarbageCollector::reconcile(&stranded, at(110));
        assert!(early.is_nothing());
        assert_eq!(early.requeue_after, Some(Duration::from_secs(30)));
        let late = PodGarbageCollector::reconcile(&stranded, at(140));
        assert!(late.lines()[0].contains("\"phase\":\"Failed\""));
        assert_eq!(late.lines()[1], "delete pods ns/web");
    }

    #[test]
    fn a_new_pod_on_a_node_that_is_long_gone_waits_too() {
        let mut new = pod("ns", "web");
        new.metadata.creation_timestamp = Some(Time(at(1000)));
        let stranded = Observed::Stranded(Arc::new(new), at(100));
        let early = PodGarbageCollector::reconcile(&stranded, at(1001));
        assert!(early.is_nothing());
        assert_eq!(early.requeue_after, Some(Duration::from_secs(39)));
        assert!(!PodGarbageCollector::reconcile(&stranded, at(1040)).is_nothing());
    }

    #[test]
    fn deleted_pods_that_nobody_runs_fail_before_they_go() {
        let abandoned = Observed::Abandoned(Arc::new(pod("ns", "web")));
        let lines = PodGarbageCollector::reconcile(&abandoned, at(110)).lines();
        assert!(
            lines[0].ends_with("\"status\":{\"phase\":\"Failed\"}}"),
            "{lines:?}"
        );
        assert_eq!(lines[1], "delete pods ns/web");
    }

    #[test]
    fn a_node_is_out_of_service_when_it_says_nothing_and_somebody_says_so() {
        let node = |ready: &str, taint: &str| -> Node {
            crate::fixtures::object(json!({
                "metadata": {"name": "n"},
                "spec": {"taints": [{"key": taint, "effect": "NoExecute"}]},
                "status": {"conditions": [{"type": "Ready", "status": ready}]},
            }))
        };
        assert!(is_out_of_service(&node("Unknown", nodes::OUT_OF_SERVICE)));
        assert!(!is_out_of_service(&node("True", nodes::OUT_OF_SERVICE)));
        assert!(!is_out_of_service(&node("Unknown", "other")));
    }

    /// Gone, back, and gone again long after: that is a new absence.
    #[tokio::test]
    async fn a_node_that_came_back_is_missed_anew() {
        let server = FakeServer::new();
        let informers = Informers::new(server.client(), Shutdown::new());
        let mut watches = Watches::new(&informers, Queue::new());
        let settings = Settings::new(Arc::new(Registry::builtin()), String::new(), Vec::new());
        let collector = PodGarbageCollector::new(&mut watches, &settings);
        watches.into_views().synced().await;
        let client = server.client();
        let mut stranded = pod("ns", "web");
        stranded.spec.get_or_insert_default().node_name = Some("n".to_owned());
        let stranded = client.create(&stranded).await.unwrap();
        collector
            .pods
            .wait_until(|pods| pods.get(Some("ns"), "web").is_some())
            .await;
        let key = ObjectKey::of(&stranded.metadata);
        assert!(collector.observe(&key).is_some());
        assert!(collector.missing.lock().contains_key("n"));
        let mut node = Node::default();
        node.metadata.name = Some("n".to_owned());
        client.create(&node).await.unwrap();
        collector
            .nodes
            .wait_until(|nodes| nodes.get(None, "n").is_some())
            .await;
        // Its pods were not reconciled in the meantime.
        assert!(collector.missing.lock().is_empty());
    }
}
