//! A rule's `backendRefs` and `timeouts`.

use std::sync::Arc;
use std::time::Duration;

use http::StatusCode;
use sampan_client::ObjectKey;

use super::{ConditionFailure, references};
use crate::backends::Transport;
use crate::compile::Compiler;
use crate::fields::Field;
use crate::filters::gateway;
use crate::filters::respond::Respond;
use crate::objects::Kind;
use crate::problem::Problem;
use crate::proxy::upstream::{Backend, Backends, Protocol};

/// What a timeout of `0s` means.
const UNLIMITED: Duration = Duration::from_secs(365 * 24 * 3600);

/// A backend that cannot be used keeps its share of the requests, and fails them. A problem closes the whole rule.
pub(super) fn read(
    kind: Kind,
    rule: Field<'_>,
    unresolved: &mut Option<ConditionFailure>,
    compiler: &mut Compiler<'_>,
) -> (Backends, Result<(), Problem>) {
    let mut transport = Transport {
        protocol: kind.is_stream().then(Protocol::default),
        is_udp: kind == Kind::UdpRoute,
        needs_http2: kind == Kind::GrpcRoute,
        ..Transport::default()
    };
    let mut verdict = read_timeouts(rule.get("timeouts"), &mut transport);
    let mut backends = Backends::default();
    for reference in rule.get("backendRefs").items() {
        let mut backend = resolve(kind, reference, &transport, compiler).unwrap_or_else(|fault| {
            compiler.warn(fault.problem.clone());
            unresolved.get_or_insert(fault);
            failing(kind)
        });
        match gateway::build(reference.get("filters"), None, compiler) {
            Ok(filters) => backend.filters.splice(..0, filters).for_each(drop),
            Err(problem) => verdict = verdict.and(Err(problem)),
        }
        match reference.get("weight").number() {
            Ok(weight) => backends.weighted.push((weight.unwrap_or(1), backend)),
            Err(problem) => verdict = verdict.and(Err(problem)),
        }
    }
    if backends.weighted.iter().all(|(weight, _)| *weight == 0) {
        backends = failing(kind).into();
    }
    (backends, verdict)
}

fn failing(kind: Kind) -> Backend {
    // gRPC clients read 503 as UNAVAILABLE.
    let status = match kind {
        Kind::GrpcRoute => StatusCode::SERVICE_UNAVAILABLE,
        _ => StatusCode::INTERNAL_SERVER_ERROR,
    };
    Backend {
        filters: vec![Arc::new(Respond(status))],
        is_failing: true,
        ..Backend::default()
    }
}

fn read_timeouts(timeouts: Field<'_>, transport: &mut Transport) -> Result<(), Problem> {
    let [request, backend] =
        ["request", "backendRequest"].map(|name| timeouts.get(name).duration());
    let given = request?.into_iter().chain(backend?);
    if let Some(limit) = given
        .map(|one| if one.is_zero() { UNLIMITED } else { one })
        .min()
    {
        (transport.timeouts.response, transport.timeouts.pause) = (limit, Some(limit));
    }
    Ok(())
}

fn resolve(
    kind: Kind,
    reference: Field<'_>,
    transport: &Transport,
    compiler: &mut Compiler<'_>,
) -> Result<Backend, ConditionFailure> {
    let (port, not_found) = (
        reference.get("port").required(),
        ConditionFailure::because("BackendNotFound"),
    );
    let key = references::resolve(reference, "Service", "InvalidKind", compiler)?;
    let service = compiler.service(&key).map_err(&not_found)?;
    let is_alias = service.spec.iter().any(|spec| spec.external_name.is_some());
    if is_alias && !compiler.is_external(&service) {
        // It would lead to another namespace without a ReferenceGrant.
        let message =
            format!("Service {key} is an ExternalName for another Service: name that one");
        return Err(ConditionFailure::new("RefNotPermitted", message));
    }
    if !kind.is_stream() {
        check_tls_policies(&key, compiler)?;
    }
    let backend = port.and_then(|port| compiler.service_backend(&service, &port, transport));
    backend.map_err(not_found)
}

/// To go on without the policy would send in the clear, or unverified, what was to be protected.
fn check_tls_policies(
    service: &ObjectKey,
    compiler: &mut Compiler<'_>,
) -> Result<(), ConditionFailure> {
    for policy in compiler.list(Kind::BackendTlsPolicy).iter() {
        let (key, mut targets) = (
            ObjectKey::of(&policy.metadata),
            policy.spec["targetRefs"].as_array().into_iter().flatten(),
        );
        if key.namespace == service.namespace
            && targets.any(|one| one["kind"] == "Service" && one["name"] == *service.name)
        {
            let message = format!(
                "BackendTLSPolicy {key} is not supported, so Service {} gets no requests; appProtocol: https on its port gives TLS without verification",
                service.name
            );
            return Err(ConditionFailure::new("UnsupportedProtocol", message));
        }
    }
    Ok(())
}
