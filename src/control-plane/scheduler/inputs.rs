//! Scheduling inputs other than nodes and pods: Services and controllers (for spreading), and disruption budgets (for
//! preemption).

use std::collections::HashMap;

use k8s_openapi::api::apps::v1::{ReplicaSet, StatefulSet};
use k8s_openapi::api::core::v1::{ReplicationController, Service};
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use sampan_client::{Informers, Lister, ObjectKey};
use sampan_util::lru::Lru;

use crate::pod_info::{Owner, PodInfo};
use crate::preemption::Budget;
use crate::selector::Selector;
use crate::service_selectors::ServiceSelectors;

/// Capacity of the cache of controller selectors.
const SELECTOR_CACHE_SIZE: usize = 1024;
/// On a ReplicaSet, the replicas of its Deployment, of which it has only a part during a rollout.
const DESIRED_REPLICAS: &str = "deployment.kubernetes.io/desired-replicas";

pub struct SchedulingInputs {
    services: ServiceSelectors,
    budgets: HashMap<ObjectKey, Budget>,
    budget_list: Vec<Budget>,
    owners: Owners,
    /// By the controller's UID: its selector is immutable.
    owner_selectors: Lru<String, Selector>,
}

struct Owners {
    replica_sets: Lister<ReplicaSet>,
    stateful_sets: Lister<StatefulSet>,
    replication_controllers: Lister<ReplicationController>,
}

impl SchedulingInputs {
    pub fn new(informers: &Informers) -> Self {
        Self {
            services: ServiceSelectors::default(),
            budgets: HashMap::new(),
            budget_list: Vec::new(),
            owners: Owners {
                replica_sets: informers.lister(),
                stateful_sets: informers.lister(),
                replication_controllers: informers.lister(),
            },
            owner_selectors: Lru::new(SELECTOR_CACHE_SIZE),
        }
    }

    pub fn set_service(&mut self, service: &Service) {
        let selector = service
            .spec
            .as_ref()
            .and_then(|spec| spec.selector.as_ref());
        self.services
            .set(ObjectKey::of(&service.metadata), selector);
    }

    pub fn remove_service(&mut self, service: &Service) {
        self.services.set(ObjectKey::of(&service.metadata), None);
    }

    pub fn set_budget(&mut self, budget: &PodDisruptionBudget) {
        let status = budget.status.as_ref();
        let selector = budget.spec.as_ref().and_then(|spec| spec.selector.as_ref());
        let known = Budget {
            namespace: budget.metadata.namespace.clone().unwrap_or_default(),
            selector: Selector::new(selector),
            allowed: status
                .and_then(|status| status.disruptions_allowed)
                .unwrap_or(0),
            disrupted: status
                .and_then(|status| status.disrupted_pods.as_ref())
                .into_iter()
                .flat_map(|pods| pods.keys().cloned())
                .collect(),
        };
        self.budgets.insert(ObjectKey::of(&budget.metadata), known);
        self.budget_list = self.budgets.values().cloned().collect();
    }

    pub fn remove_budget(&mut self, budget: &PodDisruptionBudget) {
        self.budgets.remove(&ObjectKey::of(&budget.metadata));
        self.budget_list = self.budgets.values().cloned().collect();
    }

    pub fn budgets(&self) -> &[Budget] {
        &self.budget_list
    }

    /// The default topology spread selector of a pod without constraints: the pods of its Services and its controller.
    pub fn default_spread(&mut self, pod: &PodInfo) -> Option<Selector> {
        if !pod.pending.spread.is_empty() {
            return None;
        }
        let mut selector = Selector::default();
        for (key, value) in self.services.selecting(&pod.namespace, &pod.labels) {
            selector.require(key, value);
        }
        if let Some(of_owner) = pod
            .pending
            .owner
            .as_ref()
            .and_then(|owner| self.owner_selector(&pod.namespace, owner))
        {
            selector.and(of_owner);
        }
        (!selector.is_empty()).then_some(selector)
    }

    /// How many pods the workload of this controller wants, without the surge of a rollout.
    pub fn replicas(&self, namespace: &str, owner: &Owner) -> Option<usize> {
        let namespace = Some(namespace);
        let replicas = match owner.kind.as_str() {
            "ReplicaSet" => {
                let set = self.owners.replica_sets.get(namespace, &owner.name)?;
                let desired = sampan_client::nodes::annotation(&set.metadata, DESIRED_REPLICAS);
                desired.map_or(set.spec.replicas, |text| text.parse().ok())
            }
            "StatefulSet" => {
                let set = self.owners.stateful_sets.get(namespace, &owner.name)?;
                set.spec.replicas
            }
            _ => None,
        };
        usize::try_from(replicas?).ok()
    }

    fn owner_selector(&mut self, namespace: &str, owner: &Owner) -> Option<Selector> {
        if let Some(known) = self.owner_selectors.get(&owner.uid) {
            return Some(known.clone());
        }
        let selector = self.owners.selector(namespace, owner)?;
        self.owner_selectors
            .insert(owner.uid.clone(), selector.clone());
        Some(selector)
    }
}

impl Owners {
    fn selector(&self, namespace: &str, owner: &Owner) -> Option<Selector> {
        let (namespace, name) = (Some(namespace), owner.name.as_str());
        match owner.kind.as_str() {
            "ReplicaSet" => {
                let found = self.replica_sets.get(namespace, name)?;
                Some(Selector::new(Some(&found.spec.selector)))
            }
            "StatefulSet" => {
                let found = self.stateful_sets.get(namespace, name)?;
                Some(Selector::new(Some(&found.spec.selector)))
            }
            "ReplicationController" => {
                let found = self.replication_controllers.get(namespace, name)?;
                Some(Selector::from_labels(
                    found.spec.as_ref()?.selector.as_ref()?,
                ))
            }
            _ => None,
        }
    }
}
