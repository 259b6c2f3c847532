//! ResourceQuota: what a write costs is charged to the namespace's quotas before it is stored.
//!
//! Charges of a namespace come one after the other, and each is a compare-and-set of the quota's status, so that writes
//! side by side never get more than there is. What is charged for a write that then fails is given back at once. The
//! controller only says that a quota is to be counted anew; the count is made here, because only here is known which
//! writes are charged and not stored yet (decision record 100).

use std::sync::Arc;

use futures_util::future::BoxFuture;
use sampan_api::meta::{self, at, text};
use sampan_api::quota::{self, Amounts, Limited, Refusal, Subject};
use sampan_api::{Reason, Status};
use serde_json::Value;

use super::{all_in, forbidden};
use crate::registry::hooks::{Admission, AdmissionRequest, Held, Operation};
use crate::registry::server::Core;

mod ledger;

use ledger::{Entry, Ledger};

pub(super) struct ResourceQuota {
    core: Arc<Core>,
    /// What needs a quota that covers it.
    limited: Vec<Limited>,
    ledger: Arc<Ledger>,
}

/// Who asks for a new count.
const COUNTER: &str = "system:serviceaccount:kube-system:resourcequota-controller";
/// Races lost against others that write a quota before giving up.
const RACES: usize = 64;

impl ResourceQuota {
    pub(super) fn new(core: Arc<Core>, limited: Vec<Limited>) -> Self {
        Self {
            limited,
            ledger: Ledger::new(core.clone()),
            core,
        }
    }

    fn write_of<'a>(&'a self, request: &'a AdmissionRequest<'_>) -> quota::Write<'a> {
        quota::Write {
            subject: subject(request),
            door: request.subresource,
            object: &request.object,
            old: request.old.unwrap_or(&Value::Null),
            now: request.now,
            limited: &self.limited,
        }
    }

    /// Charges all quotas the write is about, or none.
    async fn charge(&self, request: &mut AdmissionRequest<'_>) -> Result<(), Status> {
        let _turn = self.ledger.turn(request.namespace).await;
        let mut charged: Vec<(String, Amounts)> = Vec::new();
        for _ in 0..RACES {
            let quotas = all_in(&self.core, "", "resourcequotas", request.namespace);
            let quotas: Vec<&Value> = quotas
                .iter()
                .filter(|quota| !charged.iter().any(|(uid, _)| uid == uid_of(quota)))
                .collect();
            let charges = match quota::charges(&quotas, &self.write_of(request)) {
                Ok(charges) => charges,
                Err(refusal) => {
                    self.ledger.refund(request.namespace, &charged).await;
                    return Err(match refusal {
                        Refusal::Forbidden(why) => forbidden(request, &why),
                        Refusal::Fault(why) => Status::new(Reason::Unknown, why),
                    });
                }
            };
            if request.dry_run {
                return Ok(());
            }
            let mut lost = false;
            for (quota, charge) in quotas.into_iter().zip(charges) {
                let Some(charge) = charge else { continue };
                match self.ledger.add(quota, &charge).await {
                    Ok(true) => charged.push((uid_of(quota).to_owned(), charge)),
                    Ok(false) => lost = true,
                    Err(status) => {
                        self.ledger.refund(request.namespace, &charged).await;
                        return Err(status);
                    }
                }
            }
            if !lost {
                if !charged.is_empty() {
                    let entry = entry(request, charged);
                    request.held.push(self.ledger.enter(entry));
                }
                return Ok(());
            }
        }
        self.ledger.refund(request.namespace, &charged).await;
        Err(Status::new(
            Reason::Conflict,
            "too many conflicts while updating the namespace's resource quotas",
        ))
    }
}

fn uid_of(object: &Value) -> &str {
    text(object, &["metadata", "uid"])
}

fn subject<'a>(request: &'a AdmissionRequest<'_>) -> Subject<'a> {
    Subject {
        group: request.def.group(),
        plural: &request.def.plural,
    }
}

fn entry(request: &AdmissionRequest<'_>, charged: Vec<(String, Amounts)>) -> Entry {
    Entry {
        row: request.def.clone(),
        namespace: request.namespace.to_owned(),
        name: request.name.to_owned(),
        uid: uid_of(&request.object).to_owned(),
        base: request
            .old
            .map(|old| text(old, &["metadata", "resourceVersion"]).to_owned()),
        charged,
    }
}

/// The controller writes a quota's status.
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
            let turn = self.ledger.turn(request.namespace).await;
            let before = request.old.unwrap_or(&Value::Null);
            let used = self.ledger.count(&request.object, before, request.now);
            drop(turn);
            meta::set(
                &mut request.object,
                &["status", "used"],
                ledger::shown(&used),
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
        concerned.then(|| Box::pin(self.charge(request)) as BoxFuture<'r, _>)
    }
}

/// A charge for a write under way.
struct Charge {
    ledger: Arc<Ledger>,
    id: Option<u64>,
}

impl Held for Charge {
    fn keep(mut self: Box<Self>) {
        if let Some(id) = self.id.take() {
            self.ledger.leave(id);
        }
    }

    fn give_back(mut self: Box<Self>) -> BoxFuture<'static, ()> {
        let id = self.id.take();
        let ledger = self.ledger.clone();
        Box::pin(async move {
            if let Some(id) = id {
                ledger.give_back(id).await;
            }
        })
    }
}

/// Nobody said how the write ended: it panicked.
impl Drop for Charge {
    fn drop(&mut self) {
        if let (Some(id), Ok(runtime)) = (self.id.take(), tokio::runtime::Handle::try_current()) {
            let ledger = self.ledger.clone();
            drop(runtime.spawn(async move { ledger.give_back(id).await }));
        }
    }
}

/// Whether the object of the cache is newer than what a write started from: then the write is stored, or lost.
fn is_settled(entry: &Entry, object: Option<&Value>) -> bool {
    match (&entry.base, object) {
        (None, object) => object.is_some_and(|object| uid_of(object) == entry.uid),
        (Some(base), Some(object)) => at(object, &["metadata", "resourceVersion"]) != base.as_str(),
        (Some(_), None) => true,
    }
}

#[cfg(test)]
mod tests;
