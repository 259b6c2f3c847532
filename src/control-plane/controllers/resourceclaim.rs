//! ResourceClaim controllers: create claims from templates, and free claims that no pod uses any more.
//!
//! [`ResourceClaimController`] reconciles pods: it creates claims from their templates, records them in the pod status,
//! and reserves claims for pods that bypassed the scheduler. [`ClaimReservations`] reconciles claims: it removes the
//! reservations of finished pods, and deallocates the devices with the last one. Upstream counterpart:
//! `pkg/controller/resourceclaim`.

use std::sync::Arc;

use bytes::Bytes;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Pod, PodResourceClaim};
use k8s_openapi::api::resource::v1::{
    ResourceClaim, ResourceClaimConsumerReference, ResourceClaimTemplate,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};
use sampan_api::Meta;
use sampan_client::claims::{
    ClaimOf, MAX_CONSUMERS, claim_entries, claim_names, is_made_for, is_reserved_for,
};
use sampan_client::client::target_of;
use sampan_client::runtime::{
    Action, Controller, EventNote, Lookup, Plan, Step, Watches, WriteMode,
};
use sampan_client::{Change, Error, Lister, ObjectKey};
use serde_json::json;

use crate::{Settings, owner, pods};

const IDENTITY: &str = "resource-claim-controller";
const COMPONENT: &str = "resource_claim";
/// Annotation with the name of the pod's claim entry that a generated claim belongs to.
const POD_CLAIM: &str = "resource.kubernetes.io/pod-claim-name";
/// Set on allocated claims.
const FINALIZER: &str = "resource.kubernetes.io/delete-protection";

pub struct ResourceClaimController {
    pods: Lister<Pod>,
    claims: Lister<ResourceClaim>,
    templates: Lister<ResourceClaimTemplate>,
}

/// One entry of a pod's claims.
pub struct PodClaimEntry {
    entry: PodResourceClaim,
    /// The claim that the entry currently resolves to.
    current: Option<Arc<ResourceClaim>>,
    /// A claim generated for the entry, whether or not the pod status records it.
    made: Option<Arc<ResourceClaim>>,
    template: Option<Arc<ResourceClaimTemplate>>,
}

pub struct Observed {
    pod: Arc<Pod>,
    wanted: Vec<PodClaimEntry>,
}

fn is_new_allocation(change: &Change<ResourceClaim>) -> bool {
    match change {
        Change::Applied { old, new } => {
            let had = old.as_ref().is_some_and(|old| allocation(old).is_some());
            allocation(new).is_some() && !had
        }
        Change::Deleted(_) => false,
    }
}

impl Controller<Settings> for ResourceClaimController {
    const NAME: &'static str = "resourceclaim-controller";
    const IDENTITY: &'static str = IDENTITY;
    const COMPONENT: &'static str = COMPONENT;

    type Observed = Observed;

    fn new(watches: &mut Watches<'_>, _: &Settings) -> Self {
        let pods = watches.mapped::<Pod>(|change| {
            let pod = change.object();
            let concerned = !claim_entries(pod).is_empty();
            concerned
                .then(|| ObjectKey::of(&pod.metadata))
                .into_iter()
                .collect()
        });
        let (by_claim, by_template) = (pods.clone(), pods.clone());
        Self {
            claims: watches.mapped::<ResourceClaim>(move |change| {
                let claim = change.object();
                let mut keys = owner::controllers_of::<ResourceClaim, Pod>(change);
                // A claim generated for a pod affects no other pod.
                if is_new_allocation(change) && owner::controller_of(&claim.metadata).is_none() {
                    let name = owner::name(&claim.metadata);
                    keys.extend(users(
                        &by_claim,
                        claim.metadata.namespace.as_deref(),
                        |pod| claim_names(pod).any(|used| used == name),
                    ));
                }
                keys
            }),
            templates: watches.mapped::<ResourceClaimTemplate>(move |change| {
                let template = change.object();
                let name = template.metadata.name.as_ref();
                users(
                    &by_template,
                    template.metadata.namespace.as_deref(),
                    |pod| {
                        let mut entries = claim_entries(pod).iter();
                        entries.any(|entry| entry.resource_claim_template_name.as_ref() == name)
                    },
                )
            }),
            pods,
        }
    }

    fn observe(&self, key: &ObjectKey) -> Option<Observed> {
        let pod = self.pods.get_key(key)?;
        // The claims of a finished pod are deleted and must not be recreated.
        if owner::is_deleting(&pod.metadata) || pods::is_finished(&pod) {
            return None;
        }
        let namespace = key.namespace();
        let made = self.claims.by_owner(owner::uid(&pod.metadata));
        let wanted = claim_entries(&pod).iter().map(|entry| {
            let is_for = |claim: &&Arc<ResourceClaim>| {
                let annotations = claim.metadata.annotations.as_ref();
                annotations.and_then(|all| all.get(POD_CLAIM)) == Some(&entry.name)
                    && is_made_for(claim, owner::uid(&pod.metadata))
            };
            let name = ClaimOf::new(&pod, entry).name();
            let template = entry.resource_claim_template_name.as_deref();
            PodClaimEntry {
                entry: entry.clone(),
                current: name.and_then(|name| self.claims.get(namespace, name)),
                made: made.iter().find(is_for).cloned(),
                template: template.and_then(|name| self.templates.get(namespace, name)),
            }
        });
        let wanted = wanted.collect();
        Some(Observed { pod, wanted })
    }

    fn reconcile(observed: &Observed, _: Timestamp) -> Plan {
        let mut plan = Plan::default();
        let pod = &*observed.pod;
        let mut statuses = Vec::new();
        for wanted in &observed.wanted {
            match wanted.next(pod) {
                ClaimAction::Nothing => {}
                ClaimAction::Record(name) => {
                    statuses.push(json!({"name": wanted.entry.name, "resourceClaimName": name}));
                }
                ClaimAction::Make(template) => {
                    plan.push(make(pod, &wanted.entry.name, template).only_while(pod));
                }
                // Creating the template requeues the pod.
                ClaimAction::NoTemplate(template) => plan.events.push(EventNote::warning(
                    pod,
                    "FailedResourceClaimCreation",
                    format!(
                        "PodResourceClaim {}: resource claim template {template:?}: resourceclaimtemplate.resource.k8s.io {template:?} not found",
                        wanted.entry.name
                    ),
                )),
            }
        }
        if !statuses.is_empty() {
            let change = json!({"metadata": {"uid": owner::uid(&pod.metadata)},
                "status": {"resourceClaimStatuses": statuses}});
            let key = ObjectKey::of(&pod.metadata);
            plan.push(Action::write_status::<Pod>(
                &key,
                WriteMode::Strategic,
                change,
            ));
        }
        if !pods::node_name(pod).is_empty() {
            let current = observed
                .wanted
                .iter()
                .filter_map(|wanted| wanted.usable(pod));
            current.for_each(|claim| plan.actions.extend(reserve(pod, claim)));
        }
        plan
    }
}

/// The next action for a claim entry.
enum ClaimAction<'a> {
    Nothing,
    /// Record this claim in the pod status.
    Record(&'a str),
    Make(&'a ResourceClaimTemplate),
    NoTemplate(&'a str),
}

impl PodClaimEntry {
    /// The claim behind the entry, unless it is another pod's.
    fn usable(&self, pod: &Pod) -> Option<&ResourceClaim> {
        let claim = self.current.as_deref()?;
        let is_own = || is_made_for(claim, owner::uid(&pod.metadata));
        (self.entry.resource_claim_name.is_some() || is_own()).then_some(claim)
    }

    fn next(&self, pod: &Pod) -> ClaimAction<'_> {
        let Some(template) = self.entry.resource_claim_template_name.as_deref() else {
            return ClaimAction::Nothing;
        };
        if ClaimOf::new(pod, &self.entry) == ClaimOf::NotNeeded || self.usable(pod).is_some() {
            return ClaimAction::Nothing;
        }
        match (&self.made, &self.template) {
            (Some(made), _) => ClaimAction::Record(owner::name(&made.metadata)),
            (None, Some(template)) => ClaimAction::Make(template),
            (None, None) => ClaimAction::NoTemplate(template),
        }
    }
}

/// Keys of the namespace's pods that match the predicate.
fn users(
    pods: &Lister<Pod>,
    namespace: Option<&str>,
    is_user: impl Fn(&Pod) -> bool,
) -> Vec<ObjectKey> {
    let all = pods.list(namespace);
    let users = all.iter().filter(|pod| is_user(pod));
    users.map(|pod| ObjectKey::of(&pod.metadata)).collect()
}

fn allocation(claim: &ResourceClaim) -> Option<&k8s_openapi::api::resource::v1::AllocationResult> {
    claim.status.as_ref()?.allocation.as_ref()
}

/// `POD-CLAIM-`; if that is too long, both names are truncated proportionally.
fn generate_name(pod: &str, claim: &str) -> String {
    /// Leaves room for a hyphen and five characters.
    const LONGEST: usize = 57;
    let whole = format!("{pod}-{claim}-");
    if whole.len() <= LONGEST {
        return whole;
    }
    // Names are ASCII.
    let part = |text: &str| text[..text.len() * LONGEST / whole.len()].to_owned();
    format!("{}-{}", part(pod), part(claim))
}

fn make(pod: &Pod, entry: &str, template: &ResourceClaimTemplate) -> Step {
    let template = template.spec.clone().unwrap_or_default();
    let metadata = template.metadata.unwrap_or_default();
    let mut annotations = metadata.annotations.unwrap_or_default();
    annotations.insert(POD_CLAIM.to_owned(), entry.to_owned());
    let claim = ResourceClaim {
        metadata: ObjectMeta {
            generate_name: Some(generate_name(owner::name(&pod.metadata), entry)),
            namespace: pod.metadata.namespace.clone(),
            annotations: Some(annotations),
            labels: metadata.labels,
            owner_references: Some(vec![OwnerReference {
                block_owner_deletion: None,
                ..owner::controller_reference(pod)
            }]),
            ..ObjectMeta::default()
        },
        spec: template.spec,
        status: None,
    };
    let failed = format!("PodResourceClaim {entry}: create ResourceClaim : {{}}");
    Step::from(Action::create(&claim)).on_failure(EventNote::warning(
        pod,
        "FailedResourceClaimCreation",
        failed,
    ))
}

/// Reserves a claim for a pod that bypassed the scheduler, which otherwise does this.
fn reserve(pod: &Pod, claim: &ResourceClaim) -> Option<Step> {
    let uid = owner::uid(&pod.metadata);
    let is_full = reserved_for(claim).len() >= MAX_CONSUMERS;
    if allocation(claim).is_none() || is_full || is_reserved_for(claim, uid) {
        return None;
    }
    let user = json!({"resource": "pods", "name": owner::name(&pod.metadata), "uid": uid});
    let change = json!({"metadata": {"uid": owner::uid(&claim.metadata)}, "status": {"reservedFor": [user]}});
    let key = ObjectKey::of(&claim.metadata);
    let write = Action::write_status::<ResourceClaim>(&key, WriteMode::Strategic, change);
    Some(Step::from(write).only_while(pod))
}

pub struct ClaimReservations {
    claims: Lister<ResourceClaim>,
    pods: Lister<Pod>,
}

/// Whether a pod that a claim is reserved for may still run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ConsumerState {
    Needs,
    Done,
    /// Not in the cache: it may be deleted or not yet observed.
    Unknown,
}

pub struct Reservations {
    claim: Arc<ResourceClaim>,
    /// For each entry of `status.reservedFor`.
    users: Vec<ConsumerState>,
    /// The pod that the claim was made for will not run, or not any more.
    owner_done: bool,
}

/// Whether the pod has finished or will never start.
fn is_done(pod: &Pod) -> bool {
    pods::is_finished(pod) || (owner::is_deleting(&pod.metadata) && pods::node_name(pod).is_empty())
}

fn reserved_for(claim: &ResourceClaim) -> &[ResourceClaimConsumerReference] {
    let users = claim.status.as_ref().map(|status| &status.reserved_for);
    users.and_then(Option::as_deref).unwrap_or_default()
}

fn is_pod(user: &ResourceClaimConsumerReference) -> bool {
    user.resource == "pods" && user.api_group.as_deref().unwrap_or_default().is_empty()
}

impl Controller<Settings> for ClaimReservations {
    const NAME: &'static str = "resourceclaim-reservation-controller";
    const IDENTITY: &'static str = IDENTITY;
    const COMPONENT: &'static str = COMPONENT;

    type Observed = Reservations;

    fn new(watches: &mut Watches<'_>, _: &Settings) -> Self {
        Self {
            claims: watches.primary::<ResourceClaim>(),
            pods: watches.mapped::<Pod>(|change| {
                let pod = change.object();
                let gone = matches!(change, sampan_client::Change::Deleted(_));
                if !gone && !is_done(pod) {
                    return Vec::new();
                }
                let namespace = pod.metadata.namespace.clone().unwrap_or_default();
                claim_names(pod)
                    .map(|name| ObjectKey::new(namespace.clone(), name))
                    .collect()
            }),
        }
    }

    fn observe(&self, key: &ObjectKey) -> Option<Reservations> {
        let claim = self.claims.get_key(key)?;
        let state = |name: &str, uid: &str| match self.pods.get(key.namespace(), name) {
            None => ConsumerState::Unknown,
            Some(pod) if owner::uid(&pod.metadata) != uid || is_done(&pod) => ConsumerState::Done,
            Some(_) => ConsumerState::Needs,
        };
        let users = reserved_for(&claim).iter().map(|user| match is_pod(user) {
            true => state(&user.name, &user.uid),
            // Consumers other than pods cannot be checked.
            false => ConsumerState::Needs,
        });
        let users = users.collect();
        let made_for = owner::controller_of(&claim.metadata);
        let made_for = made_for.filter(|owner| owner::refers_to::<Pod>(owner));
        // The garbage collector handles the claims of deleted pods.
        let owner_done =
            made_for.is_some_and(|owner| state(&owner.name, &owner.uid) == ConsumerState::Done);
        Some(Reservations {
            claim,
            users,
            owner_done,
        })
    }

    fn lookups(observed: &Reservations) -> Vec<Lookup> {
        let namespace = observed.claim.metadata.namespace.as_deref();
        let users = reserved_for(&observed.claim).iter().zip(&observed.users);
        users
            .filter(|(_, state)| **state == ConsumerState::Unknown)
            .map(|(user, _)| Lookup::Get(target_of::<Pod>(namespace, Some(&user.name))))
            .collect()
    }

    fn found(observed: &mut Reservations, answers: Vec<Result<Bytes, Error>>) {
        let users = reserved_for(&observed.claim).iter();
        let unknown = users
            .zip(&mut observed.users)
            .filter(|(_, state)| **state == ConsumerState::Unknown);
        for ((user, state), answer) in unknown.zip(answers) {
            *state = match answer {
                Ok(pod) => match Meta::from_bytes(&pod) {
                    Ok(meta) if meta.uid != user.uid => ConsumerState::Done,
                    _ => ConsumerState::Needs,
                },
                Err(error) if error.is_not_found() => ConsumerState::Done,
                // Retried on the next reconcile.
                Err(_) => ConsumerState::Unknown,
            };
        }
    }

    fn reconcile(observed: &Reservations, _: Timestamp) -> Plan {
        let mut plan = Plan::default();
        let claim = &*observed.claim;
        let key = ObjectKey::of(&claim.metadata);
        let all = reserved_for(claim);
        let remaining: Vec<&ResourceClaimConsumerReference> = all
            .iter()
            .zip(&observed.users)
            .filter(|(_, state)| **state != ConsumerState::Done)
            .map(|(user, _)| user)
            .collect();
        if observed.users.contains(&ConsumerState::Unknown) {
            plan.requeue_within(std::time::Duration::from_secs(5));
        }
        let finalizers = claim.metadata.finalizers.as_deref().unwrap_or_default();
        let is_held = finalizers.iter().any(|one| one == FINALIZER);
        let deleting = owner::is_deleting(&claim.metadata);
        let unused = remaining.is_empty();
        // Deallocate when the last consumer is done or the claim is deleted; a claim that was never reserved stays
        // allocated.
        let frees = is_held && unused && (!all.is_empty() || deleting);
        let mut change = json!({"status": {}});
        if remaining.len() < all.len() {
            change["status"]["reservedFor"] = match unused {
                true => serde_json::Value::Null,
                false => json!(remaining),
            };
        }
        if frees && allocation(claim).is_some() {
            change["status"]["allocation"] = serde_json::Value::Null;
            change["status"]["devices"] = serde_json::Value::Null;
        }
        if change != json!({"status": {}}) {
            plan.push(Action::write_status::<ResourceClaim>(
                &key,
                WriteMode::MergeCurrent,
                change,
            ));
        }
        if frees {
            let others: Vec<&String> = finalizers.iter().filter(|one| *one != FINALIZER).collect();
            let change = json!({"metadata": {"finalizers": others}});
            plan.push(Action::write::<ResourceClaim>(
                &key,
                WriteMode::MergeCurrent,
                change,
            ));
        }
        if unused && observed.owner_done && !deleting {
            plan.push(Action::delete(claim));
        }
        plan
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::fixtures::{at, object};

    fn pod(status: serde_json::Value, node: &str) -> Arc<Pod> {
        Arc::new(object(
            json!({"metadata": {"namespace": "n", "name": "p", "uid": "u"},
            "spec": {"containers": [], "nodeName": node, "resourceClaims": [{"name": "gpu", "resourceClaimTemplateName": "t"}]},
            "status": status}),
        ))
    }

    fn claim(extra: serde_json::Value) -> Arc<ResourceClaim> {
        let mut claim = json!({"metadata": {"namespace": "n", "name": "p-gpu-1", "uid": "c", "resourceVersion": "1",
            "ownerReferences": [{"apiVersion": "v1", "kind": "Pod", "name": "p", "uid": "u", "controller": true}],
            "annotations": {POD_CLAIM: "gpu"}}, "spec": {}});
        sampan_client::json::merge(&mut claim, &extra);
        Arc::new(object(claim))
    }

    fn lines(
        pod: &Arc<Pod>,
        current: Option<&Arc<ResourceClaim>>,
        made: Option<&Arc<ResourceClaim>>,
    ) -> Vec<String> {
        let template: ResourceClaimTemplate = object(
            json!({"metadata": {"name": "t"}, "spec": {"metadata": {"labels": {"a": "b"}}, "spec": {}}}),
        );
        let wanted = vec![PodClaimEntry {
            entry: claim_entries(pod)[0].clone(),
            current: current.cloned(),
            made: made.cloned(),
            template: Some(Arc::new(template)),
        }];
        let pod = Arc::clone(pod);
        ResourceClaimController::reconcile(&Observed { pod, wanted }, at(0)).lines()
    }

    #[test]
    fn a_template_becomes_a_claim_that_the_pod_then_names() {
        let new = pod(json!({}), "");
        assert_eq!(lines(&new, None, None), ["create resourceclaims n/p-gpu-"]);
        let made = claim(json!({}));
        assert_eq!(
            lines(&new, None, Some(&made)),
            [
                r#"write pods/status n/p {"metadata":{"uid":"u"},"status":{"resourceClaimStatuses":[{"name":"gpu","resourceClaimName":"p-gpu-1"}]}}"#
            ]
        );
        let told =
            json!({"resourceClaimStatuses": [{"name": "gpu", "resourceClaimName": "p-gpu-1"}]});
        assert!(lines(&pod(told.clone(), ""), Some(&made), Some(&made)).is_empty());
        let again = lines(&pod(told, ""), None, None);
        assert_eq!(again, ["create resourceclaims n/p-gpu-"], "it was deleted");
        let without = json!({"resourceClaimStatuses": [{"name": "gpu"}]});
        assert!(lines(&pod(without, ""), None, None).is_empty());
    }

    #[test]
    fn a_pod_that_came_without_the_scheduler_gets_its_claim_reserved() {
        let told =
            json!({"resourceClaimStatuses": [{"name": "gpu", "resourceClaimName": "p-gpu-1"}]});
        let pod = pod(told, "node");
        let allocated = claim(json!({"status": {"allocation": {}}}));
        let lines = |claim: &Arc<ResourceClaim>| lines(&pod, Some(claim), Some(claim));
        assert!(lines(&allocated)[0].starts_with("write resourceclaims/status n/p-gpu-1"));
        let reserved = json!({"status": {"allocation": {}, "reservedFor": [{"resource": "pods", "name": "p", "uid": "u"}]}});
        assert!(lines(&claim(reserved)).is_empty());
        assert!(lines(&claim(json!({}))).is_empty());
        let users: Vec<_> = (0..MAX_CONSUMERS)
            .map(|number| json!({"resource": "pods", "name": "o", "uid": format!("o{number}")}))
            .collect();
        let full = json!({"status": {"allocation": {}, "reservedFor": users}});
        assert!(lines(&claim(full)).is_empty(), "no more fit");
    }

    #[test]
    fn long_names_are_cut_evenly() {
        assert_eq!(generate_name("p", "c"), "p-c-");
        let cut = generate_name(&"p".repeat(100), &"c".repeat(20));
        assert!(cut.len() <= 57 && cut.contains("-c"), "{cut}");
    }

    #[test]
    fn devices_go_with_the_last_user() {
        let claim = |deleting: bool| {
            let mut claim = json!({"metadata": {"finalizers": [FINALIZER]},
                "status": {"allocation": {}, "reservedFor": [
                    {"resource": "pods", "name": "a", "uid": "a"}, {"resource": "pods", "name": "b", "uid": "b"}]}});
            if deleting {
                claim["metadata"]["deletionTimestamp"] = json!("1970-01-01T00:00:00Z");
                claim["status"]["reservedFor"] = json!([]);
            }
            self::claim(claim)
        };
        let plan = |claim: Arc<ResourceClaim>, users: &[ConsumerState], owner_done| {
            let users = users.to_vec();
            let observed = Reservations {
                claim,
                users,
                owner_done,
            };
            ClaimReservations::reconcile(&observed, at(0))
        };
        assert!(
            plan(
                claim(false),
                &[ConsumerState::Needs, ConsumerState::Needs],
                false
            )
            .is_nothing()
        );
        let one_left = plan(
            claim(false),
            &[ConsumerState::Done, ConsumerState::Needs],
            false,
        )
        .lines();
        assert_eq!(
            one_left,
            [
                r#"write resourceclaims/status n/p-gpu-1 {"status":{"reservedFor":[{"name":"b","resource":"pods","uid":"b"}]}}"#
            ]
        );
        let freed = [
            r#"write resourceclaims/status n/p-gpu-1 {"status":{"allocation":null,"devices":null,"reservedFor":null}}"#,
            r#"write resourceclaims n/p-gpu-1 {"metadata":{"finalizers":[]}}"#,
        ];
        assert_eq!(
            plan(
                claim(false),
                &[ConsumerState::Done, ConsumerState::Done],
                false
            )
            .lines(),
            freed
        );
        let deleted = plan(
            claim(false),
            &[ConsumerState::Done, ConsumerState::Done],
            true,
        )
        .lines();
        assert_eq!(deleted[2], "delete resourceclaims n/p-gpu-1");
        assert_eq!(plan(claim(true), &[], true).lines().len(), 2);
        let unsure = plan(
            claim(false),
            &[ConsumerState::Done, ConsumerState::Unknown],
            true,
        );
        assert_eq!(unsure.lines().len(), 1);
        assert_eq!(unsure.requeue_after, Some(Duration::from_secs(5)));
    }
}
