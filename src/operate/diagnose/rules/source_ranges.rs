//! The clients to which a LoadBalancer Service is restricted. The proxy's `source_ranges` enforces these rules.

use std::fmt;
use std::net::IpAddr;

use ipnet::IpNet;
use serde_json::Value;

use crate::json::{Json, join};

const FIELD: &str = "loadBalancerSourceRanges";
const ANNOTATION: &str = "service.beta.kubernetes.io/load-balancer-source-ranges";

/// Displayed as a clause that says whom the Service admits.
pub(super) struct SourceRanges<'a> {
    /// What the owner has written them in.
    setting: &'static str,
    ranges: Vec<&'a str>,
}

impl<'a> SourceRanges<'a> {
    /// `None` if the Service admits everyone. The field comes before the annotation.
    pub(super) fn of(service: &'a Value) -> Option<Self> {
        let field = service.list("spec.loadBalancerSourceRanges").iter();
        let annotated = service.annotation(ANNOTATION).unwrap_or_default();
        let found = Self::new(FIELD, field.filter_map(Value::as_str)).or_else(|| {
            Self::new(
                "its annotation load-balancer-source-ranges",
                annotated.split(','),
            )
        });
        found.filter(|found| found.ranges != ["0.0.0.0/0"])
    }

    fn new(setting: &'static str, ranges: impl Iterator<Item = &'a str>) -> Option<Self> {
        let ranges = Vec::from_iter(ranges.map(str::trim).filter(|range| !range.is_empty()));
        (!ranges.is_empty()).then_some(Self { setting, ranges })
    }

    pub(super) fn admits(&self, client: IpAddr) -> bool {
        let mut networks = self.ranges.iter().flat_map(|range| range.parse::<IpNet>());
        networks.any(|network| network.contains(&client))
    }
}

impl fmt::Display for SourceRanges<'_> {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{} admits only {}", self.setting, join(&self.ranges))
    }
}
