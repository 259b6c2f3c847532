//! Shares a limited capacity among namespaces, so that none can use up what another needs. Pure.

use std::collections::HashMap;

/// What a namespace wants of the capacity.
pub(super) struct Demand<'a, T> {
    pub(super) namespace: &'a str,
    pub(super) cost: usize,
    pub(super) item: T,
}

/// Returns the items that fit, and those that do not.
///
/// The namespace that has used the least comes next, so one with no more than an equal share loses nothing. Within a
/// namespace the cheapest items come first, so an outsized one fails alone. Equal ones keep their order.
pub(super) fn admit<T>(mut demands: Vec<Demand<'_, T>>, capacity: usize) -> (Vec<T>, Vec<T>) {
    demands.sort_by_key(|demand| demand.cost);
    let mut used = HashMap::<&str, usize>::new();
    let mut ranked = Vec::new();
    for demand in demands {
        let of_namespace = used.entry(demand.namespace).or_default();
        *of_namespace = of_namespace.saturating_add(demand.cost);
        ranked.push((*of_namespace, demand));
    }
    ranked.sort_by_key(|(rank, _)| *rank);

    let mut free = capacity;
    let mut admitted = Vec::new();
    let mut refused = Vec::new();
    for (_, demand) in ranked {
        if demand.cost <= free {
            free -= demand.cost;
            admitted.push(demand.item);
        } else {
            refused.push(demand.item);
        }
    }
    (admitted, refused)
}
