//! ResourceQuota: charges a write to the namespace's quotas in the transaction that stores it.
//!
//! Each charge is a compare-and-set on the quota's status, so concurrent writes cannot exceed a quota, even across
//! servers, and a failed write is not charged. The controller only triggers a recount; the usage is counted here, from
//! a cache that is never behind the quota (decision record 100).

use std::sync::Arc;

use futures_util::future::BoxFuture;
use sampan_api::quota::{self, Amounts, Limited, Refusal, Subject};
use sampan_api::{Reason, ResourceDef, Status, meta};
use sampan_store::Transaction;
use serde_json::Value;

use super::{all_in, forbidden};
use crate::registry::hooks::{Admission, AdmissionRequest, Operation, Rider};
use crate::registry::server::Core;

mod ledger;

use ledger::Ledger;

pub(super) struct ResourceQuota {
    /// The resources that require a covering quota.
    limited: Arc<[Limited]>,
    ledger: Arc<Ledger>,
}

/// The user whose status writes trigger a recount.
const COUNTER: &str = "system:serviceaccount:kube-system:resourcequota-controller";

impl ResourceQuota {
    pub(super) fn new(core: Arc<Core>, limited: Vec<Limited>) -> Self {
        Self {
            limited: limited.into(),
            ledger: Ledger::new(core),
        }
    }
}

/// A write that has to be charged.
struct Charge {
    ledger: Arc<Ledger>,
    limited: Arc<[Limited]>,
    def: Arc<ResourceDef>,
    subresource: String,
    namespace: String,
    object: Value,
    old: Value,
    now: jiff::Timestamp,
    /// The Forbidden status for this write, to which the reason is appended.
    refusal: Status,
}

impl Charge {
    /// The current quotas that the write counts against, each with the amounts that it adds.
    fn amounts(&self) -> Result<Vec<(Value, Amounts)>, Status> {
        let write = quota::Write {
            subject: Subject {
                group: self.def.group(),
                plural: &self.def.plural,
            },
            subresource: &self.subresource,
            object: &self.object,
            old: &self.old,
            now: self.now,
            limited: &self.limited,
            related: &*self.ledger,
        };
        let quotas = all_in(&self.ledger.core, "", "resourcequotas", &self.namespace);
        let charges = quota::charges(&quotas.iter().collect::<Vec<_>>(), &write);
        let charges = charges.map_err(|refusal| match refusal {
            Refusal::Forbidden(why) => Status {
                message: format!("{}{why}", self.refusal.message),
                ..self.refusal.clone()
            },
            Refusal::Fault(why) => Status::new(Reason::Unknown, why),
        })?;
        let all = quotas.into_iter().zip(charges);
        Ok(all
            .filter_map(|(quota, charge)| Some((quota, charge?)))
            .collect())
    }
}

impl Rider for Charge {
    fn lock(&self) -> Arc<tokio::sync::Mutex<()>> {
        self.ledger.lock(&self.namespace)
    }

    fn attach(&self, transaction: &mut Transaction) -> Result<bool, Status> {
        for (quota, amounts) in self.amounts()? {
            transaction
                .others
                .push(self.ledger.charged(&quota, &amounts)?);
        }
        Ok(true)
    }
}

fn subject<'a>(request: &'a AdmissionRequest<'_>) -> Subject<'a> {
    Subject {
        group: request.def.group(),
        plural: &request.def.plural,
    }
}

/// Whether this is the controller's write of a quota's status.
fn is_count(request: &AdmissionRequest<'_>) -> bool {
    request.subresource == "status"
        && request.def.group().is_empty()
        && request.def.plural == "resourcequotas"
        && request.user.username == COUNTER
}

impl Admission for ResourceQuota {
    fn name(&self) -> &'static str {
        "ResourceQuota"
    }

    fn handles(&self, operation: Operation) -> bool {
        super::writes(operation)
    }

    fn mutate_later<'r>(
        &'r self,
        request: &'r mut AdmissionRequest<'_>,
    ) -> Option<BoxFuture<'r, Result<(), Status>>> {
        if !is_count(request) {
            return None;
        }
        Some(Box::pin(async move {
            let before = request.old.unwrap_or(&Value::Null);
            let used = self.ledger.count(&request.object, before, request.now);
            meta::set(
                &mut request.object,
                &["status", "used"],
                ledger::format_amounts(&used),
            );
            Ok(())
        }))
    }

    fn validate_later<'r>(
        &'r self,
        request: &'r mut AdmissionRequest<'_>,
    ) -> Option<BoxFuture<'r, Result<(), Status>>> {
        let subject = subject(request);
        let old = request.old.unwrap_or(&Value::Null);
        let concerned = !request.namespace.is_empty()
            && request.def.is_namespaced()
            && request.def.is_stored()
            && subject.is_tracked()
            && subject.handles(request.subresource, &request.object, old)
            && (!self.limited.is_empty() || self.ledger.has_quotas(request.namespace));
        if !concerned {
            return None;
        }
        let charge = Charge {
            ledger: self.ledger.clone(),
            limited: self.limited.clone(),
            def: request.def.clone(),
            subresource: request.subresource.to_owned(),
            namespace: request.namespace.to_owned(),
            object: request.object.clone(),
            old: old.clone(),
            now: request.now,
            refusal: forbidden(request, ""),
        };
        // Also checked now, for dry runs and so that nothing is reserved for a write that cannot happen.
        let charged = charge.amounts().map(|amounts| {
            if !amounts.is_empty() {
                request.riders.push(Box::new(charge));
            }
        });
        Some(Box::pin(std::future::ready(charged)))
    }
}

#[cfg(test)]
mod tests;
