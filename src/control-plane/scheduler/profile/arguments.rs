//! `pluginConfig`: one table entry for each supported argument.

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{NodeAffinity, TopologySpreadConstraint};
use sampan_api::meta::{items, text};
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::{Profile, entries, fit};
use crate::pod_info::{NO_LABELS, SpreadConstraint, preferred_terms, required_terms};

type Set = fn(&mut Profile, &Value) -> Result<(), String>;

const SPREAD: &str = "PodTopologySpread";

/// Plugin, argument, and what it does to the profile.
const ARGUMENTS: &[(&str, &str, Set)] = &[
    ("NodeResourcesFit", "scoringStrategy", |profile, value| {
        fit(value).map(|fit| profile.fit = fit)
    }),
    ("NodeResourcesFit", "ignoredResources", |profile, value| {
        read(value).map(|names| profile.ignored = names)
    }),
    (
        "NodeResourcesFit",
        "ignoredResourceGroups",
        |profile, value| read(value).map(|names| profile.ignored_groups = names),
    ),
    ("NodeResourcesBalancedAllocation", "resources", balanced),
    ("NodeAffinity", "addedAffinity", added_affinity),
    (
        "InterPodAffinity",
        "hardPodAffinityWeight",
        |profile, value| {
            percent(value).map(|weight| profile.hard_pod_affinity_weight = weight.into())
        },
    ),
    (
        "InterPodAffinity",
        "ignorePreferredTermsOfExistingPods",
        |profile, value| {
            read(value).map(|ignores| profile.ignores_preferred_terms_of_existing_pods = ignores)
        },
    ),
    (SPREAD, "defaultingType", defaulting_type),
    (SPREAD, "defaultConstraints", default_constraints),
    (
        "DefaultPreemption",
        "minCandidateNodesPercentage",
        |profile, value| percent(value).map(|share| profile.candidates_percent = share.into()),
    ),
    (
        "DefaultPreemption",
        "minCandidateNodesAbsolute",
        |profile, value| read(value).map(|count| profile.candidates = count),
    ),
    ("VolumeBinding", "bindTimeoutSeconds", |profile, value| {
        read(value).map(|seconds| profile.bind_timeout = Duration::from_secs(seconds))
    }),
];

impl Profile {
    pub(super) fn configure(
        &mut self,
        plugin: &str,
        args: &Value,
        path: &str,
    ) -> Result<(), String> {
        let rows = || ARGUMENTS.iter().filter(|row| row.0 == plugin);
        let is_known =
            |name: &str| ["kind", "apiVersion"].contains(&name) || rows().any(|row| row.1 == name);
        if let Some((name, _)) =
            entries(args).find(|(name, value)| !is_known(name) && !value.is_null())
        {
            return Err(format!("{path}.args.{name}: not supported by {plugin}"));
        }
        // In table order: later arguments depend on earlier ones.
        for (_, name, set) in rows().filter(|row| !args[row.1].is_null()) {
            set(self, &args[*name]).map_err(|why| format!("{path}.args.{name}: {why}"))?;
        }
        Ok(())
    }
}

fn read<T: DeserializeOwned>(value: &Value) -> Result<T, String> {
    T::deserialize(value).map_err(|error| error.to_string())
}

fn demand(holds: bool, why: &str) -> Result<(), String> {
    holds.then_some(()).ok_or_else(|| why.to_owned())
}

fn percent(value: &Value) -> Result<u8, String> {
    read(value)
        .ok()
        .filter(|number| *number <= 100)
        .ok_or_else(|| "not in valid range [0, 100]".to_owned())
}

fn balanced(profile: &mut Profile, value: &Value) -> Result<(), String> {
    let all = items(value, &[]);
    demand(
        all.iter()
            .all(|one| matches!(one["weight"].as_i64(), None | Some(0 | 1))),
        "weights must be 1",
    )?;
    if !all.is_empty() {
        profile.balanced = all
            .iter()
            .map(|one| text(one, &["name"]).to_owned())
            .collect();
    }
    Ok(())
}

fn added_affinity(profile: &mut Profile, value: &Value) -> Result<(), String> {
    let affinity: NodeAffinity = read(value)?;
    let (required, preferred) = (required_terms(&affinity), preferred_terms(&affinity));
    let mut terms = required
        .iter()
        .flatten()
        .chain(preferred.iter().map(|(_, term)| term));
    demand(
        terms.all(|term| term.is_valid()),
        "unknown operator, or comparison with a non-numeric value",
    )?;
    profile.enforced_nodes = required.map(Arc::from);
    profile.preferred_nodes = preferred;
    Ok(())
}

fn defaulting_type(profile: &mut Profile, value: &Value) -> Result<(), String> {
    profile.default_spread = (value == "List").then(Vec::new);
    demand(
        value == "List" || value == "System",
        "must be System or List",
    )
}

fn default_constraints(profile: &mut Profile, value: &Value) -> Result<(), String> {
    for one in read::<Vec<TopologySpreadConstraint>>(value)? {
        let list = profile
            .default_spread
            .as_mut()
            .ok_or("needs defaultingType: List")?;
        let new = SpreadConstraint::new(&one, &NO_LABELS);
        demand(new.max_skew > 0, "maxSkew must be greater than zero")?;
        demand(!new.topology_key.is_empty(), "topologyKey can not be empty")?;
        demand(
            new.hard || one.when_unsatisfiable == "ScheduleAnyway",
            "whenUnsatisfiable must be DoNotSchedule or ScheduleAnyway",
        )?;
        demand(
            one.label_selector.is_none(),
            "labelSelector must not be given: it is deduced for each pod",
        )?;
        demand(
            list.iter()
                .all(|old| old.hard != new.hard || old.topology_key != new.topology_key),
            "duplicate constraint",
        )?;
        list.push(new);
    }
    Ok(())
}
