//! NamespaceLifecycle: rejects creates in missing or terminating namespaces, and protects system namespaces from
//! deletion.

use std::sync::Arc;

use sampan_api::Status;
use sampan_api::status::Cause;

use super::forbidden;
use crate::registry::hooks::{Admission, AdmissionRequest, Operation};
use crate::registry::server::Core;

const IMMORTAL: &[&str] = &["default", "kube-public", "kube-system"];

pub(super) struct NamespaceLifecycle(pub(super) Arc<Core>);

impl NamespaceLifecycle {
    /// The namespace's phase. Every write needs it, so it is read from the cached selectable fields without parsing.
    fn phase(&self, namespace: &str) -> Option<Box<str>> {
        let row = self.0.resource_def("", "namespaces")?;
        let object = self.0.cache.get(&row, None, namespace)?;
        let at = row
            .selectable
            .iter()
            .position(|name| name == "status.phase");
        let phase = at.and_then(|at| object.selectable.fields.get(at));
        Some(phase.unwrap_or_default().into())
    }
}

impl Admission for NamespaceLifecycle {
    fn name(&self) -> &'static str {
        "NamespaceLifecycle"
    }

    fn handles(&self, operation: Operation) -> bool {
        !matches!(operation, Operation::Connect)
    }

    fn mutate(&self, request: &mut AdmissionRequest<'_>) -> Result<(), Status> {
        let is_namespace = request.def.group().is_empty() && request.def.plural == "namespaces";
        if is_namespace {
            let doomed = request.operation == Operation::Delete && IMMORTAL.contains(&request.name);
            return if doomed {
                Err(forbidden(request, "this namespace may not be deleted"))
            } else {
                Ok(())
            };
        }
        if request.namespace.is_empty() || request.operation == Operation::Delete {
            return Ok(());
        }
        if request.def.plural == "localsubjectaccessreviews" {
            return Ok(());
        }
        let Some(phase) = self.phase(request.namespace) else {
            return Err(Status::not_found("", "namespaces", request.namespace));
        };
        if request.operation == Operation::Create && &*phase == "Terminating" {
            return Err(terminating(request));
        }
        Ok(())
    }

    /// Checks again before the write: a namespace can be emptied while a webhook is running, and an object created in
    /// it afterwards would never be removed.
    fn confirm(&self, request: &mut AdmissionRequest<'_>) -> Result<(), Status> {
        match request.operation {
            Operation::Create => self.mutate(request),
            _ => Ok(()),
        }
    }
}

fn terminating(request: &AdmissionRequest<'_>) -> Status {
    let namespace = request.namespace;
    let mut status = forbidden(
        request,
        &format!(
            "unable to create new content in namespace {namespace} because it is being terminated"
        ),
    );
    if let Some(details) = &mut status.details {
        details.causes.push(Cause {
            reason: "NamespaceTerminating".to_owned(),
            message: format!("namespace {namespace} is being terminated"),
            field: "metadata.namespace".to_owned(),
        });
    }
    status
}
