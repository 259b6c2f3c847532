//! Allows or denies clients by their address.

use std::net::IpAddr;
use std::sync::Arc;

use http::StatusCode;

use super::{Chain, ChainResult, Filter, FilterDefinition, Step, one};
use crate::compile::Compiler;
use crate::fields::Field;
use crate::problem::Problem;
use crate::proxy::call::Call;
use crate::ranges::Ranges;
use crate::sources::annotations::Rule;

pub(super) const SPELLING: FilterDefinition = FilterDefinition {
    restricts: true,
    middlewares: &[
        ("ipAllowList", from_middleware),
        ("ipWhiteList", from_middleware),
    ],
    annotations: |rule, _| from_annotations(rule),
};

/// Which address stands for the client: Traefik's `ipStrategy`.
#[derive(Debug, Default)]
pub(crate) enum Strategy {
    #[default]
    Client,
    /// The other end of the connection.
    Peer,
    /// Counted from the end of a trusted proxy's `X-Forwarded-For`.
    Depth(usize),
    /// The last there that is not one of these.
    Excluding(Ranges),
}

impl Strategy {
    pub(super) fn read(field: Field<'_>) -> Result<Self, Problem> {
        Ok(
            match (
                field.get("depth").number()?,
                field.get("excludedIPs").ranges()?,
            ) {
                (Some(depth @ 1..), _) => Self::Depth(depth),
                (_, excluded) if !excluded.0.is_empty() => Self::Excluding(excluded),
                _ => Self::Client,
            },
        )
    }

    pub(super) fn address(&self, call: &Call<'_>) -> Option<IpAddr> {
        let mut hops = call.forwarded_for.iter().rev().copied();
        match self {
            Self::Client => Some(call.client),
            Self::Peer => Some(call.peer.address),
            Self::Depth(depth) => hops.nth(depth - 1),
            Self::Excluding(excluded) => hops.find(|hop| !excluded.contains(*hop)),
        }
    }
}

pub(crate) struct SourceRange {
    ranges: Ranges,
    is_allowed: bool,
    strategy: Strategy,
    status: StatusCode,
}

impl SourceRange {
    pub(crate) fn allowing(ranges: Ranges, strategy: Strategy) -> Self {
        Self {
            ranges,
            is_allowed: true,
            strategy,
            status: StatusCode::FORBIDDEN,
        }
    }
}

impl Filter for SourceRange {
    fn admits(&self, client: IpAddr) -> bool {
        self.ranges.contains(client) == self.is_allowed
    }

    fn request<'a>(&'a self, call: &'a mut Call<'_>) -> Step<'a> {
        let is_listed = |address| self.ranges.contains(address);
        let passes = match (&self.strategy, self.is_allowed) {
            (Strategy::Client, true) => call.is_from(&self.ranges),
            (Strategy::Client, false) => {
                !is_listed(call.client) && !call.visitor.is_some_and(is_listed)
            }
            (other, _) => other.address(call).map(is_listed) == Some(self.is_allowed),
        };
        match passes {
            true => Step::Next,
            false => self.status.into(),
        }
    }
}

/// For a rule with `!ClientIP`. A client inside the ranges that names a visitor outside may be a tunnel, or may lie. The
/// route may be more open than the next one or less, so such a request gets neither.
pub(crate) struct UnclearClient(pub(crate) Ranges);

impl Filter for UnclearClient {
    fn request<'a>(&'a self, call: &'a mut Call<'_>) -> Step<'a> {
        match self.0.contains(call.client) && !call.is_from(&self.0) {
            true => StatusCode::FORBIDDEN.into(),
            false => Step::Next,
        }
    }
}

pub(crate) fn at_least_one(field: Field<'_>) -> Result<Ranges, Problem> {
    let ranges = Some(field.ranges()?).filter(|ranges| !ranges.0.is_empty());
    ranges.ok_or_else(|| field.invalid("at least one IP address or CIDR"))
}

fn from_middleware(spec: Field<'_>, _: &mut Compiler<'_>) -> ChainResult {
    let mut filter = SourceRange::allowing(
        at_least_one(spec.get("sourceRange"))?,
        Strategy::read(spec.get("ipStrategy"))?,
    );
    let status = |text: &str| {
        text.parse()
            .ok()
            .filter(|status: &StatusCode| !status.is_informational())
    };
    filter.status = spec
        .get("rejectStatusCode")
        .parse("an HTTP status", status)?
        .unwrap_or(filter.status);
    one(filter)
}

pub(crate) fn from_annotations(rule: &Rule<'_>) -> ChainResult {
    let mut chain = Chain::new();
    for (name, is_allowed) in [
        ("denylist-source-range", false),
        ("allowlist-source-range", true),
        ("whitelist-source-range", true),
    ] {
        if rule.get(name).exists() {
            let filter = SourceRange::allowing(at_least_one(rule.get(name))?, Strategy::Client);
            chain.push(Arc::new(SourceRange {
                is_allowed,
                ..filter
            }));
        }
    }
    Ok(chain)
}
