//! `service.kubernetes.io/topology-mode: Auto`: each zone gets endpoints in proportion to its CPUs, local ones first.
//!
//! Upstream counterpart: `staging/src/k8s.io/endpointslice/topologycache`.

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Node, Service};
use k8s_openapi::api::discovery::v1::{Endpoint, EndpointHints, ForZone};

use crate::nodes;

/// The annotations, in order of precedence.
const MODES: [&str; 2] = [
    "service.kubernetes.io/topology-aware-hints",
    "service.kubernetes.io/topology-mode",
];
const CONTROL_PLANE: [&str; 2] = [
    "node-role.kubernetes.io/control-plane",
    "node-role.kubernetes.io/master",
];
/// Max load of an endpoint, as a percentage of an even load.
const MAX_LOAD_PERCENT: u128 = 120;

/// Millicores by zone; empty if a node lacks its zone or allocatable CPU.
pub(super) type Weights = BTreeMap<String, u128>;

/// Why there are no hints, as reported in events.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum HintError {
    #[error(
        "Insufficient Node information: allocatable CPU or zone not specified on one or more nodes"
    )]
    Nodes,
    #[error("Insufficient number of endpoints ({endpoints} endpoints, {zones} zones)")]
    Few { endpoints: u128, zones: u128 },
    #[error(
        "Unable to allocate minimum required endpoints to each zone without exceeding overload threshold ({endpoints} endpoints, {zones} zones)"
    )]
    Uneven { endpoints: u128, zones: u128 },
    #[error("One or more endpoints do not have a zone specified")]
    NoZone,
}

pub(super) fn is_wanted(service: &Service) -> bool {
    let annotations = service.metadata.annotations.as_ref();
    let mode = MODES.iter().find_map(|key| annotations?.get(*key));
    mode.is_some_and(|mode| mode == "Auto" || mode == "auto")
}

/// `None` for nodes from which no traffic is expected.
pub(super) fn weight(node: &Node) -> Option<u128> {
    let mut labels = node.metadata.labels.iter().flatten();
    let controls = labels.any(|(key, _)| CONTROL_PLANE.contains(&key.as_str()));
    let cpu = || {
        let cpu = node.status.as_ref()?.allocatable.as_ref()?.get("cpu")?;
        u128::try_from(cpu.0.parse::<sampan_api::Quantity>().ok()?.milli_value()).ok()
    };
    (!controls && nodes::is_ready(node)).then(|| cpu().unwrap_or(0))
}

pub(super) fn weights(nodes: &[Arc<Node>]) -> Weights {
    let mut weights = Weights::new();
    for node in nodes {
        match (weight(node), super::zone_of(node)) {
            (None, _) => {}
            (Some(0), _) | (_, None | Some("")) => return Weights::new(),
            (Some(weight), Some(zone)) => *weights.entry(zone.to_owned()).or_default() += weight,
        }
    }
    weights
}

/// Sets a zone hint on every ready endpoint, or on none.
pub(super) fn hint(ready: Vec<&mut Endpoint>, weights: &Weights) -> Result<(), HintError> {
    let homes: Vec<&str> = ready
        .iter()
        .map(|one| one.zone.as_deref().unwrap_or_default())
        .collect();
    let served = assign(&homes, weights)?;
    for (endpoint, zone) in ready.into_iter().zip(served) {
        let name = zone.to_owned();
        endpoint.hints = Some(EndpointHints {
            for_zones: Some(vec![ForZone { name }]),
            for_nodes: None,
        });
    }
    Ok(())
}

struct ZoneShare<'a> {
    zone: &'a str,
    /// The zone's fractional share of the endpoints.
    fair: f64,
    /// Endpoints located in the zone.
    own: u128,
    gets: u128,
}

/// The zone that each endpoint serves, from the zones that they are in.
fn assign<'a>(homes: &[&str], weights: &'a Weights) -> Result<Vec<&'a str>, HintError> {
    let mut shares = shares(homes, weights)?;
    if homes.contains(&"") {
        return Err(HintError::NoZone);
    }
    let mut take = |zone: Option<&str>| {
        let mut open = shares.iter_mut().filter(|share| share.gets > 0);
        let share = open.find(|share| zone.is_none_or(|zone| zone == share.zone))?;
        share.gets -= 1;
        Some(share.zone)
    };
    let at_home: Vec<Option<&'a str>> = homes.iter().map(|home| take(Some(home))).collect();
    Ok(at_home
        .into_iter()
        .filter_map(|zone| zone.or_else(|| take(None)))
        .collect())
}

fn shares<'a>(homes: &[&str], weights: &'a Weights) -> Result<Vec<ZoneShare<'a>>, HintError> {
    let (endpoints, zones) = (homes.len() as u128, weights.len() as u128);
    if zones < 2 {
        return Err(HintError::Nodes);
    }
    if endpoints < zones {
        return Err(HintError::Few { endpoints, zones });
    }
    let total: u128 = weights.values().sum();
    let least = weights.iter().map(|(zone, weight)| ZoneShare {
        zone,
        fair: (endpoints * weight) as f64 / total as f64,
        own: homes.iter().filter(|home| **home == zone.as_str()).count() as u128,
        gets: (endpoints * weight * 100).div_ceil(total * MAX_LOAD_PERCENT),
    });
    let mut shares: Vec<ZoneShare<'a>> = least.collect();
    let spare = endpoints.checked_sub(shares.iter().map(|share| share.gets).sum());
    // Prefer an endpoint's own zone unless that is off by at least one endpoint.
    let claim =
        |share: &ZoneShare<'_>| share.fair - share.gets as f64 + f64::from(share.own > share.gets);
    for _ in 0..spare.ok_or(HintError::Uneven { endpoints, zones })? {
        if let Some(share) = shares
            .iter_mut()
            .max_by(|a, b| claim(a).total_cmp(&claim(b)))
        {
            share.gets += 1;
        }
    }
    Ok(shares)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn served(homes: &str, cores: &[u128]) -> Result<String, HintError> {
        let zones = ["a", "b", "c"].map(str::to_owned).into_iter();
        let weights = zones.zip(cores.iter().copied()).collect();
        Ok(assign(&Vec::from_iter(homes.split(' ')), &weights)?.join(" "))
    }

    #[test]
    fn endpoints_serve_their_own_zone_unless_another_is_short() {
        assert_eq!(served("c a b", &[1, 1, 1]).as_deref(), Ok("c a b"));
        assert_eq!(served("a a a b", &[1, 1]).as_deref(), Ok("a a b b"));
        assert_eq!(served("a a b b", &[3, 1]).as_deref(), Ok("a a b a"));
        assert_eq!(served("c b", &[1, 1]).as_deref(), Ok("a b"));
        for homes in ["a a a a b b b", "a a a b b b b"] {
            assert_eq!(served(homes, &[1, 1]).as_deref(), Ok(homes));
        }
    }

    #[test]
    fn no_hints_are_better_than_an_overloaded_endpoint() {
        assert_eq!(served("a a", &[1]), Err(HintError::Nodes));
        assert_eq!(served("a ", &[1, 1]), Err(HintError::NoZone));
        assert!(matches!(served("a", &[1, 1]), Err(HintError::Few { .. })));
        assert!(matches!(
            served("a a b", &[1, 1]),
            Err(HintError::Uneven { .. })
        ));
    }
}
