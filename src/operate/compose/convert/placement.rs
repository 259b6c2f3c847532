//! Decides which Pods must run on the home node, and so which claims are worth replicating.

use std::collections::BTreeMap;

use sampan_api::link::{self, Link};
use serde_json::{Value, json};

use super::binds::overlap;
use super::context::Context;
use super::storage::Storage;
use super::workload::Draft;
use crate::plan::{Claim, ClaimSource};

const HOSTNAME_LABEL: &str = "kubernetes.io/hostname";

/// Completes the pins that mounts and ports have set, and marks the claims to replicate.
pub(super) fn pin(context: &Context, drafts: &mut [Draft], storage: &mut Storage) {
    let link = context
        .cluster()
        .and_then(|cluster| cluster.home_labels.get(link::LABEL));
    let is_remote = Link::from_label(link.map(String::as_str)).is_remote();
    for draft in drafts.iter_mut() {
        let owner = draft.group.owner;
        let reasons = [
            (draft.group.has_host_network(), "uses the host's network"),
            (
                owner.pid.as_deref() == Some("host"),
                "sees the host's processes",
            ),
            (
                owner.ipc.as_deref() == Some("host"),
                "uses the host's IPC namespace",
            ),
            (
                owner.runtime.as_deref() == Some("nvidia"),
                "uses the host's GPU",
            ),
            (
                draft.group.members.iter().any(|member| member.privileged),
                "is privileged, and so has the host's devices",
            ),
            (is_remote, "belongs to a project on a remote node"),
        ];
        draft.pins.extend(
            reasons
                .iter()
                .filter(|(applies, _)| *applies)
                .map(|(_, reason)| reason.to_string()),
        );
        if let Some(reason) = draft
            .pins
            .first()
            .filter(|_| context.options.home_node.is_none())
        {
            owner.refuse(&[], format!("it {reason}, so name its machine with --node"));
        }
    }

    let holders = spread_pins(drafts, storage);
    for claim in storage.claims.values_mut() {
        claim.replicate = context.options.replicated && !holders.contains_key(&claim.name);
    }
}

/// Pins every Pod that shares data with a pinned one. Returns the claims that stay at home, each with a pinned user.
fn spread_pins<'a>(drafts: &mut [Draft<'a>], storage: &Storage) -> BTreeMap<String, &'a str> {
    let mut holders = BTreeMap::new();
    loop {
        let count = holders.len();
        for draft in drafts.iter().filter(|draft| !draft.pins.is_empty()) {
            for claim in storage.claims.values().filter(|claim| uses(draft, claim)) {
                holders
                    .entry(claim.name.clone())
                    .or_insert(draft.group.owner.name);
            }
        }
        if holders.len() == count {
            return holders;
        }

        for draft in drafts.iter_mut().filter(|draft| draft.pins.is_empty()) {
            let holder = draft.claims.iter().find_map(|claim| holders.get(claim));
            draft.pins.extend(
                holder.map(|holder| format!("shares a volume with {holder}, which is pinned")),
            );
        }
    }
}

/// Whether the Pod sees a claim's files, through the claim or on the host.
fn uses(draft: &Draft, claim: &Claim) -> bool {
    let is_seen = |path| {
        draft
            .host_paths
            .iter()
            .any(|mounted| overlap(mounted, path))
    };
    draft.claims.contains(&claim.name)
        || matches!(&claim.source, ClaimSource::Bind { path } if is_seen(path))
}

/// Returns the node selector term of the home node.
pub(super) fn home_term(context: &Context) -> Option<Value> {
    Some(
        json!({"matchExpressions": [{"key": HOSTNAME_LABEL, "operator": "In", "values": [home(context)?]}]}),
    )
}

/// Requires or prefers the home node. No Pod moves to a remote node, and no port to a public address.
pub(super) fn apply_to_pod(draft: &Draft, spec: &mut Value) {
    let context = draft.group.owner.context;
    if !draft.pins.is_empty() {
        spec["nodeSelector"][HOSTNAME_LABEL] = json!(home(context));
        return;
    }

    let remote = [Link::Wan, Link::Metered].map(Link::as_str);
    let mut required = vec![json!({"key": link::LABEL, "operator": "NotIn", "values": remote})];
    let public = context
        .cluster()
        .into_iter()
        .flat_map(|cluster| &cluster.public_nodes);
    let public = Vec::from_iter(public.filter(|node| Some(*node) != home(context)));
    if !draft.ports.is_empty() && !public.is_empty() {
        required.push(json!({"key": HOSTNAME_LABEL, "operator": "NotIn", "values": public}));
    }
    let preferred = home_term(context).map(|term| json!([{"weight": 100, "preference": term}]));
    spec["affinity"]["nodeAffinity"] = json!({
        "requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": [{"matchExpressions": required}]},
        "preferredDuringSchedulingIgnoredDuringExecution": preferred,
    });
}

fn home<'a>(context: &Context<'a>) -> Option<&'a String> {
    let label = context
        .cluster()
        .and_then(|cluster| cluster.home_labels.get(HOSTNAME_LABEL));
    label.or(context.options.home_node.as_ref())
}
