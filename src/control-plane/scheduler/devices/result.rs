//! Builds a claim's `status.allocation`.

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{NodeSelector, NodeSelectorRequirement, NodeSelectorTerm};
use k8s_openapi::api::resource::v1 as api;
use k8s_openapi::apimachinery::pkg::api::resource::Quantity as Text;

use super::Class;
use super::offer::NodeAccess;
use super::request::names;
use super::search::Pick;

/// `share_id` generates the IDs by which drivers distinguish the shares of one device.
pub(super) fn render(
    claim: &api::ResourceClaimSpec,
    picks: &[Pick<'_>],
    classes: &BTreeMap<String, Arc<Class>>,
    node: &str,
    share_id: impl Fn(usize) -> String,
) -> api::AllocationResult {
    let results = picks.iter().enumerate();
    let results = results.map(|(index, pick)| {
        let shared = pick.device.allows_many && !pick.choice.admin;
        let tolerations = &pick.choice.tolerations;
        let consumed = pick.share.iter();
        let consumed = consumed.map(|(name, amount)| (name.clone(), Text(amount.to_string())));
        api::DeviceRequestAllocationResult {
            admin_access: pick.choice.admin.then_some(true),
            binding_conditions: None,
            binding_failure_conditions: None,
            skip_node_operations: None,
            consumed_capacity: (!pick.share.is_empty()).then(|| consumed.collect()),
            device: pick.id.device.to_owned(),
            driver: pick.id.driver.to_owned(),
            pool: pick.id.pool.to_owned(),
            request: pick.choice.name.clone(),
            share_id: shared.then(|| share_id(index)),
            tolerations: (!tolerations.is_empty()).then(|| tolerations.clone()),
        }
    });
    let config = configurations(claim, picks, classes);
    api::AllocationResult {
        allocation_timestamp: None,
        devices: Some(api::DeviceAllocationResult {
            config: (!config.is_empty()).then_some(config),
            results: Some(results.collect()),
        }),
        node_selector: reach(picks, node),
    }
}

/// The classes' configurations, each once with all its requests, then the claim's applicable ones.
fn configurations(
    claim: &api::ResourceClaimSpec,
    picks: &[Pick<'_>],
    classes: &BTreeMap<String, Arc<Class>>,
) -> Vec<api::DeviceAllocationConfiguration> {
    let mut chosen: Vec<(usize, &str, &str)> = Vec::new();
    for pick in picks {
        if chosen.iter().all(|(request, ..)| *request != pick.request) {
            chosen.push((pick.request, &pick.choice.class, &pick.choice.name));
        }
    }
    let mut all = Vec::new();
    let mut seen: Vec<&str> = Vec::new();
    for (_, class, _) in &chosen {
        if seen.contains(class) {
            continue;
        }
        seen.push(class);
        let requests = chosen.iter().filter(|(_, other, _)| other == class);
        let requests: Vec<String> = requests.map(|(.., name)| (*name).to_owned()).collect();
        let configs = classes
            .get(*class)
            .and_then(|class| class.spec.config.as_ref());
        for config in configs.into_iter().flatten() {
            all.push(api::DeviceAllocationConfiguration {
                opaque: config.opaque.clone(),
                requests: Some(requests.clone()),
                source: "FromClass".to_owned(),
            });
        }
    }
    let own = claim.devices.iter();
    for config in own.flat_map(|devices| devices.config.iter().flatten()) {
        let requests = config.requests.as_deref().unwrap_or_default();
        if requests.is_empty() || chosen.iter().any(|(.., name)| names(requests, name)) {
            all.push(api::DeviceAllocationConfiguration {
                opaque: config.opaque.clone(),
                requests: config.requests.clone(),
                source: "FromClaim".to_owned(),
            });
        }
    }
    all
}

/// The nodes that can access all the devices; `None` means every node.
fn reach(picks: &[Pick<'_>], node: &str) -> Option<NodeSelector> {
    let mut term = NodeSelectorTerm::default();
    for pick in picks {
        match &pick.device.reach {
            NodeAccess::Node(_) => return Some(only(node)),
            _ if pick.device.binds_to_node => return Some(only(node)),
            NodeAccess::Some(_, more) => {
                add(&mut term.match_expressions, &more.match_expressions);
                add(&mut term.match_fields, &more.match_fields);
            }
            NodeAccess::Everywhere | NodeAccess::Nowhere => {}
        }
    }
    (term != NodeSelectorTerm::default()).then(|| NodeSelector {
        node_selector_terms: vec![term],
    })
}

fn only(node: &str) -> NodeSelector {
    NodeSelector {
        node_selector_terms: vec![NodeSelectorTerm {
            match_expressions: None,
            match_fields: Some(vec![NodeSelectorRequirement {
                key: "metadata.name".to_owned(),
                operator: "In".to_owned(),
                values: Some(vec![node.to_owned()]),
            }]),
        }],
    }
}

fn add(to: &mut Option<Vec<NodeSelectorRequirement>>, more: &Option<Vec<NodeSelectorRequirement>>) {
    for requirement in more.iter().flatten() {
        let known = to.get_or_insert_default();
        if !known.contains(requirement) {
            known.push(requirement.clone());
        }
    }
}
