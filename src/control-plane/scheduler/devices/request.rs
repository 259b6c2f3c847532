//! A claim's requests and constraints, compiled.

use std::sync::Arc;

use k8s_openapi::api::resource::v1 as api;
use sampan_api::devices::Selector as Expression;
use sampan_client::claims::tolerates;

use super::capacity::{Amounts, amounts};
use super::offer::Device;

/// Compiled selectors, each with its error if it is invalid.
#[derive(Debug, Default)]
pub(super) struct DeviceSelectors(Vec<Result<Expression, String>>);

impl DeviceSelectors {
    pub(super) fn new(selectors: &Option<Vec<api::DeviceSelector>>) -> Self {
        let all = selectors.iter().flatten();
        Self(
            all.map(|selector| match &selector.cel {
                Some(cel) => Expression::compile(&cel.expression)
                    .map_err(|why| format!("CEL compile error: {why}")),
                None => Err("CEL expression empty (unsupported selector type?)".to_owned()),
            })
            .collect(),
        )
    }

    /// Whether all selectors match. `of` names their owner in errors.
    pub(super) fn match_device(&self, device: &Device, of: &str) -> Result<bool, String> {
        for (index, rule) in self.0.iter().enumerate() {
            let failed = |why: &dyn std::fmt::Display| format!("{of}: selector #{index}: {why}");
            let rule = rule.as_ref().map_err(|why| failed(why))?;
            let Some(seen) = &device.seen else {
                return Err(failed(&"a device attribute is not a semantic version"));
            };
            let matches = rule
                .matches(seen)
                .map_err(|why| failed(&format!("CEL runtime error: {why}")))?;
            if !matches {
                return Ok(false);
            }
        }
        Ok(true)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Count {
    Exactly(usize),
    All,
}

/// An exact request or one subrequest.
#[derive(Debug)]
pub(super) struct SubRequest {
    /// `REQUEST`, or `REQUEST/SUBREQUEST`.
    pub name: String,
    pub class: String,
    pub rules: DeviceSelectors,
    pub count: Count,
    /// Admin access: it may use allocated devices and consumes nothing.
    pub admin: bool,
    pub tolerations: Vec<api::DeviceToleration>,
    pub capacity: Amounts,
}

impl SubRequest {
    fn new(name: String, request: &api::ExactDeviceRequest) -> Self {
        let count = match request.allocation_mode.as_deref() {
            Some("All") => Count::All,
            _ => Count::Exactly(usize::try_from(request.count.unwrap_or(1)).unwrap_or(usize::MAX)),
        };
        let capacity = request.capacity.iter();
        let capacity = capacity.flat_map(|it| it.requests.iter().flatten());
        Self {
            name,
            class: request.device_class_name.clone(),
            rules: DeviceSelectors::new(&request.selectors),
            count,
            admin: request.admin_access == Some(true),
            tolerations: request.tolerations.clone().unwrap_or_default(),
            capacity: amounts(capacity),
        }
    }

    /// Whether it may be allocated a device with this taint.
    pub(super) fn tolerates(&self, taint: &api::DeviceTaint) -> bool {
        !matches!(taint.effect.as_str(), "NoSchedule" | "NoExecute")
            || self
                .tolerations
                .iter()
                .any(|toleration| tolerates(toleration, taint))
    }
}

/// An attribute that must match, or be distinct, among a claim's devices.
#[derive(Debug)]
pub(super) struct Constraint {
    attribute: String,
    distinct: bool,
    /// Names of requests and subrequests; empty means all.
    requests: Vec<String>,
}

impl Constraint {
    fn new(constraint: &api::DeviceConstraint) -> Self {
        let (matched, distinct) = (&constraint.match_attribute, &constraint.distinct_attribute);
        Self {
            attribute: matched
                .as_ref()
                .or(distinct.as_ref())
                .cloned()
                .unwrap_or_default(),
            distinct: matched.is_none(),
            requests: constraint.requests.clone().unwrap_or_default(),
        }
    }

    fn concerns(&self, choice: &SubRequest) -> bool {
        names(&self.requests, &choice.name)
    }

    /// Whether the device satisfies the constraint together with the others.
    pub(super) fn allows<'a>(
        &self,
        choice: &SubRequest,
        device: &Device,
        driver: &str,
        others: impl Iterator<Item = (&'a SubRequest, &'a Device, &'a str)>,
    ) -> bool {
        if !self.concerns(choice) {
            return true;
        }
        let Some(own) = device.attribute(&self.attribute, driver) else {
            return false;
        };
        let mut others = others
            .filter(|(choice, ..)| self.concerns(choice))
            .map(|(_, device, driver)| device.attribute(&self.attribute, driver));
        others.all(|other| (other == Some(own)) != self.distinct)
    }
}

/// Whether the list names this subrequest or its parent request. An empty list matches all.
pub(super) fn names(requests: &[String], choice: &str) -> bool {
    let request = choice.split('/').next().unwrap_or(choice);
    requests.is_empty() || requests.iter().any(|one| one == choice || one == request)
}

/// The requests of a claim, each with its subrequests in order of preference.
#[derive(Debug)]
pub(super) struct ClaimRequests {
    pub requests: Vec<Vec<SubRequest>>,
    pub constraints: Vec<Constraint>,
}

impl ClaimRequests {
    pub(super) fn new(spec: &api::ResourceClaimSpec) -> Arc<Self> {
        let devices = spec.devices.clone().unwrap_or_default();
        let requests = devices.requests.iter().flatten();
        let constraints = devices.constraints.iter().flatten();
        Arc::new(Self {
            requests: requests.map(choices).collect(),
            constraints: constraints.map(Constraint::new).collect(),
        })
    }
}

fn choices(request: &api::DeviceRequest) -> Vec<SubRequest> {
    if let Some(exactly) = &request.exactly {
        return vec![SubRequest::new(request.name.clone(), exactly)];
    }
    let all = request.first_available.iter().flatten();
    let all = all.map(|one| {
        let exactly = api::ExactDeviceRequest {
            derived_attributes: None,
            admin_access: None,
            allocation_mode: one.allocation_mode.clone(),
            capacity: one.capacity.clone(),
            count: one.count,
            device_class_name: one.device_class_name.clone(),
            selectors: one.selectors.clone(),
            tolerations: one.tolerations.clone(),
        };
        SubRequest::new(format!("{}/{}", request.name, one.name), &exactly)
    });
    all.collect()
}
