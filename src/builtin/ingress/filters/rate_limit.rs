//! Limits requests per client and time, on each node by itself.

use std::hash::{BuildHasher as _, RandomState};
use std::sync::LazyLock;
use std::time::Duration;

use http::StatusCode;
use parking_lot::Mutex;
use sampan_util::lru::Lru;
use tokio::time::Instant;

use super::source_range::Strategy;
use super::{Chain, ChainResult, Filter, FilterDefinition, Reply, Step};
use crate::compile::Compiler;
use crate::fields::Field;
use crate::problem::Problem;
use crate::proxy::call::Call;
use crate::ranges::Ranges;
use crate::sources::annotations::Rule;

pub(super) const SPELLING: FilterDefinition = FilterDefinition {
    restricts: true,
    middlewares: &[("rateLimit", from_middleware)],
    annotations: from_annotations,
};

pub(super) const MAX_CLIENTS: usize = 8192;
const MAX_BACKLOG: Duration = Duration::from_secs(365 * 24 * 3600);

/// What a limit is counted by: Traefik's `sourceCriterion`.
#[derive(Debug)]
pub(super) enum Criterion {
    Address(Strategy),
    Header(String),
    Host,
}

impl Criterion {
    pub(super) const CLIENT: Self = Self::Address(Strategy::Client);

    pub(super) fn read(field: Field<'_>, default: Self) -> Result<Self, Problem> {
        let (strategy, by_host) = (field.get("ipStrategy"), field.get("requestHost").is_on()?);
        Ok(match field.get("requestHeaderName").header_name()? {
            Some(name) => Self::Header(name),
            None if by_host => Self::Host,
            None if strategy.exists() => Self::Address(Strategy::read(strategy)?),
            None => default,
        })
    }

    pub(super) fn key(&self, call: &Call<'_>) -> u64 {
        static KEYS: LazyLock<RandomState> = LazyLock::new(RandomState::new);
        match self {
            Self::Address(strategy) => KEYS.hash_one(strategy.address(call)),
            Self::Header(name) => KEYS.hash_one(call.request.headers.get(name)),
            Self::Host => KEYS.hash_one(&call.host),
        }
    }
}

#[derive(Debug)]
struct Limit {
    interval: Duration,
    burst: u32,
    criterion: Criterion,
    exempt: Ranges,
    status: StatusCode,
}

/// A token bucket, kept as the time at which it will be full again.
struct RateLimit(Limit, Mutex<Lru<u64, Instant>>);

impl Filter for RateLimit {
    fn request<'a>(&'a self, call: &'a mut Call<'_>) -> Step<'a> {
        let Self(limit, buckets) = self;
        if limit.exempt.contains(call.client) {
            return Step::Next;
        }
        let (key, now) = (limit.criterion.key(call), Instant::now());
        let allowed = limit
            .interval
            .saturating_mul(limit.burst.saturating_sub(1))
            .min(MAX_BACKLOG);
        let mut buckets = buckets.lock();
        let full_at = buckets.get_or_insert_with(key, || now);
        let wait = full_at
            .saturating_duration_since(now)
            .saturating_sub(allowed);
        if !wait.is_zero() {
            return Step::Reply(
                Reply::new(limit.status).with("Retry-After", (wait.as_secs() + 1).to_string()),
            );
        }
        *full_at = now.max(*full_at) + limit.interval;
        Step::Next
    }
}

/// The routes of one object share their buckets, which outlive changes of the table.
fn build(limit: Limit, compiler: &mut Compiler<'_>) -> ChainResult {
    let key = format!("{} {limit:?}", compiler.source);
    Ok(vec![compiler.retain(&key, || {
        Ok(RateLimit(limit, Mutex::new(Lru::new(MAX_CLIENTS))))
    })?])
}

fn from_middleware(spec: Field<'_>, compiler: &mut Compiler<'_>) -> ChainResult {
    let period = spec
        .get("period")
        .duration()?
        .filter(|period| !period.is_zero());
    let burst = spec.get("burst").number()?.unwrap_or(1);
    let criterion = Criterion::read(spec.get("sourceCriterion"), Criterion::CLIENT)?;
    let Some(average @ 1..) = spec.get("average").number::<u32>()? else {
        return Ok(Chain::new());
    };
    let interval = period.unwrap_or(Duration::from_secs(1)) / average;
    let (exempt, status) = (Ranges::default(), StatusCode::TOO_MANY_REQUESTS);
    build(
        Limit {
            interval,
            burst,
            criterion,
            exempt,
            status,
        },
        compiler,
    )
}

pub(super) fn exempt(rule: &Rule<'_>) -> Result<Ranges, Problem> {
    let [new, old] = ["limit-allowlist", "limit-whitelist"].map(|name| rule.get(name).ranges());
    Ok(Ranges([new?.0, old?.0].concat()))
}

fn from_annotations(rule: &Rule<'_>, compiler: &mut Compiler<'_>) -> ChainResult {
    let multiplier = rule.get("limit-burst-multiplier").number()?.unwrap_or(5);
    let mut chain = Chain::new();
    for (name, seconds) in [("limit-rpm", 60), ("limit-rps", 1)] {
        if let Some(rate @ 1..) = rule.get(name).number::<u32>()? {
            let limit = Limit {
                interval: Duration::from_secs(seconds) / rate,
                burst: rate.saturating_mul(multiplier).saturating_add(1),
                criterion: Criterion::CLIENT,
                exempt: exempt(rule)?,
                status: StatusCode::SERVICE_UNAVAILABLE,
            };
            chain.extend(build(limit, compiler)?);
        }
    }
    Ok(chain)
}
