//! Limits the requests that a client or a host has in flight, on each node by itself.

use http::StatusCode;
use parking_lot::Mutex;
use sampan_util::lru::Lru;

use super::rate_limit::{Criterion, MAX_CLIENTS, exempt};
use super::{Chain, ChainResult, Filter, FilterDefinition, Step};
use crate::compile::Compiler;
use crate::fields::Field;
use crate::proxy::budget::Pool;
use crate::proxy::call::Call;
use crate::ranges::Ranges;
use crate::sources::annotations::Rule;

pub(super) const SPELLING: FilterDefinition = FilterDefinition {
    restricts: true,
    middlewares: &[("inFlightReq", from_middleware)],
    annotations: from_annotations,
};

#[derive(Debug)]
struct Limit {
    max: usize,
    criterion: Criterion,
    exempt: Ranges,
    status: StatusCode,
}

struct InFlight(Limit, Mutex<Lru<u64, Pool>>);

impl Filter for InFlight {
    fn request<'a>(&'a self, call: &'a mut Call<'_>) -> Step<'a> {
        let Self(limit, pools) = self;
        if !limit.exempt.contains(call.client) {
            let key = limit.criterion.key(call);
            match pools
                .lock()
                .get_or_insert_with(key, || Pool::new(limit.max))
                .take(1)
            {
                Some(charge) => call.charges.push(charge),
                None => return limit.status.into(),
            }
        }
        Step::Next
    }
}

fn build(limit: Limit, compiler: &mut Compiler<'_>) -> ChainResult {
    if limit.max == 0 {
        return Ok(Chain::new());
    }
    let key = format!("{} {limit:?}", compiler.source);
    Ok(vec![compiler.retain(&key, || {
        Ok(InFlight(limit, Mutex::new(Lru::new(MAX_CLIENTS))))
    })?])
}

fn from_middleware(spec: Field<'_>, compiler: &mut Compiler<'_>) -> ChainResult {
    let limit = Limit {
        max: spec.get("amount").number()?.unwrap_or_default(),
        criterion: Criterion::read(spec.get("sourceCriterion"), Criterion::Host)?,
        exempt: Ranges::default(),
        status: StatusCode::TOO_MANY_REQUESTS,
    };
    build(limit, compiler)
}

fn from_annotations(rule: &Rule<'_>, compiler: &mut Compiler<'_>) -> ChainResult {
    let limit = Limit {
        max: rule.get("limit-connections").number()?.unwrap_or_default(),
        criterion: Criterion::CLIENT,
        exempt: exempt(rule)?,
        status: StatusCode::SERVICE_UNAVAILABLE,
    };
    build(limit, compiler)
}
