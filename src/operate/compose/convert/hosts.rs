//! Turns each `--host` into an Ingress with a certificate.

use std::collections::BTreeSet;

use sampan_types::keys;
use serde_json::json;

use super::context::{Context, NamedService};
use super::workload::{Draft, draft_of};
use super::{ports, traefik};
use crate::plan::HostRoute;

/// The container ports that are taken to speak HTTPS.
const TLS_PORTS: [u16; 3] = [443, 8443, 9443];
const SSH_PORTS: [u16; 2] = [22, 2222];

pub(super) fn add_routes(context: &Context, drafts: &mut [Draft]) {
    let mut names = BTreeSet::new();
    for host in &context.options.hosts {
        let refuse = |reason: &str| context.refuse(&[], format!("--host {host}: {reason}"));
        let (Some(service), Some(draft)) = (
            context.service(&host.service),
            draft_of(drafts, &host.service),
        ) else {
            if !context.project.disabled.contains(&host.service) {
                refuse("the project runs no such service");
            }
            continue;
        };

        draft
            .group
            .members
            .iter()
            .copied()
            .for_each(traefik::check_bypass);
        if !names.insert(&host.name) {
            refuse("that name is given twice");
        } else if context
            .cluster()
            .is_some_and(|cluster| !cluster.has_ingress)
        {
            refuse("the built-in ingress is disabled");
        } else if draft.group.owner.network_mode.as_deref() == Some("none") {
            refuse("the service has no network");
        } else if let Some(port) = host.port.or_else(|| web_port(service)) {
            add_ingress(draft, host, port);
        } else if context.cluster().is_some()
            && service.image_facts().is_none()
            && service.ports.is_empty()
        {
            context.warn(
                &[],
                format!("--host {host} has no route until the image tells its port"),
            );
        } else {
            refuse(&format!(
                "name the container's HTTP port, as in --host {}:PORT={}",
                host.service, host.name
            ));
        }
    }
}

/// Returns the port of a service's web page, if there is no doubt about it.
fn web_port(service: NamedService) -> Option<u16> {
    let on_port_80 = service
        .ports
        .iter()
        .find(|port| port.published.as_deref() == Some("80"));
    if let Some(port) = on_port_80 {
        return Some(port.target);
    }

    let mut candidates = ports::listening(service)
        .into_iter()
        .find_map(|mut ports| {
            ports.retain(|port| !SSH_PORTS.contains(port));
            (!ports.is_empty()).then_some(ports)
        })?;
    if candidates.len() > 1 {
        candidates.retain(|port| !TLS_PORTS.contains(port));
    }
    candidates
        .get(&80)
        .or(candidates.first().filter(|_| candidates.len() == 1))
        .copied()
}

fn add_ingress(draft: &mut Draft, host: &HostRoute, port: u16) {
    let backend =
        json!({"service": {"name": draft.route_to("TCP", port), "port": {"number": port}}});
    let mut ingress = draft
        .group
        .object("Ingress", &host.name.replace('*', "wildcard"));
    let annotations = &mut ingress["metadata"]["annotations"];
    annotations["ingress.sampan.io/ssl-redirect"] = json!("true");
    if TLS_PORTS.contains(&port) {
        annotations[keys::INGRESS_BACKEND_PROTOCOL] = json!("HTTPS");
    }
    ingress["spec"] = json!({
        "ingressClassName": "sampan",
        "tls": [{"hosts": [host.name]}],
        "rules": [{"host": host.name, "http": {"paths": [{"path": "/", "pathType": "Prefix", "backend": backend}]}}],
    });
    draft.supporting.push(ingress);
    draft.urls.insert(format!("https://{}", host.name));
}
