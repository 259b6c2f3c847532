//! Cluster DNS: the built-in one, or a replacement in kube-system.

use std::net::IpAddr;

use ipnet::IpNet;
use serde_json::Value;

use super::{examine, kubectl, node, pod};
use crate::facts::Query;
use crate::json::{Json, join, plain};
use crate::kind::Kind;
use crate::reader::{MissingFact, Need, Outcome, Reader};
use crate::report::{Finding, Layer};
use crate::text::{pod_title, text};

const SERVICE_DOMAIN: &str = ".svc.cluster.local";
/// Cluster DNS by default in k3s and in kubeadm, which copied manifests carry along.
const USUAL_ADDRESSES: [&str; 2] = ["10.43.0.10", "10.96.0.10"];

pub(super) fn is_used_by(pod: &Value) -> bool {
    let by_policy = match pod.text("spec.dnsPolicy") {
        "ClusterFirstWithHostNet" => true,
        "ClusterFirst" | "" => pod.at("spec.hostNetwork") != true,
        _ => false,
    };
    by_policy && !pod::is_finished(pod)
}

/// The ready addresses of the Services in kube-system that serve port 53.
pub(super) fn addresses<'a>(reader: &Reader<'a>) -> Result<Vec<&'a str>, MissingFact> {
    let is_dns = |slice: &&Value| {
        slice.at("metadata.labels")["kubernetes.io/service-name"] == "kube-dns"
            || slice.list("ports").iter().any(|port| port["port"] == 53)
    };
    let slices = reader
        .list(Kind::EndpointSlice, "kube-system")?
        .iter()
        .filter(is_dns);
    let ready = slices
        .flat_map(|slice| slice.list("endpoints"))
        .filter(|one| one.at("conditions.ready") != false);
    Ok(ready
        .flat_map(|one| one.list("addresses"))
        .filter_map(Value::as_str)
        .collect())
}

pub(super) fn not_running() -> Finding {
    let cause = "Cluster DNS is down or disabled, so the names of Services do not resolve";
    Finding::new(Layer::Dns, cause, "sudo sampan status   # on a server")
        .keyed(node::component_key("dns"))
}

fn no_endpoints(reader: &Reader<'_>) -> Outcome {
    let finding = || not_running().with("no Service in kube-system has a ready endpoint for DNS");
    Ok(addresses(reader)?.is_empty().then(finding))
}

pub(super) fn for_pod(reader: &Reader<'_>, pod: &Value) -> Outcome {
    if pod.text("spec.dnsPolicy") == "None" && !pod::is_finished(pod) {
        return own_nameservers(reader, pod);
    }
    match is_used_by(pod) {
        true => cluster_dns(reader, pod),
        false => Ok(None),
    }
}

/// A wildcard record under a search domain of this machine, which nodes pass on to their Pods.
pub(super) fn search_wildcard(reader: &Reader<'_>, pod: &Value) -> Option<String> {
    let mut options = pod.list("spec.dnsConfig.options").iter();
    let is_searching = ["", "ClusterFirst"].contains(&pod.text("spec.dnsPolicy"))
        && pod.at("spec.hostNetwork") != true
        && pod
            .annotation(sampan_types::keys::DOCKER_NETWORKS)
            .is_none()
        && !options.any(|option| option["name"] == "ndots");
    reader.facts.local.as_ref().filter(|_| is_searching)?;

    let found = reader.read(Query::SearchWildcard, Need::Detail).ok()?;
    let (domain, address) = (found["domain"].as_str()?, found.text("address"));
    Some(format!(
        "every name under this node's search domain {domain} resolves to {address}, and a Pod tries that domain first for outside names: remove the wildcard or the search domain, or set dnsConfig with ndots: 1"
    ))
}

fn is_service_address(reader: &Reader<'_>, address: &str) -> bool {
    let ranges = reader.list_detail(Kind::ServiceCidr, "").iter();
    let ranges = ranges.flat_map(|one| one.list("spec.cidrs"));
    let mut ranges = ranges.filter_map(|range| range.as_str()?.parse::<IpNet>().ok());
    let parsed = address.parse::<IpAddr>();
    USUAL_ADDRESSES.contains(&address)
        || parsed.is_ok_and(|one| ranges.any(|range| range.contains(&one)))
}

fn own_nameservers(reader: &Reader<'_>, pod: &Value) -> Outcome {
    let servers: Vec<String> = pod
        .list("spec.dnsConfig.nameservers")
        .iter()
        .map(plain)
        .collect();
    let services = reader
        .read(Query::List(Kind::Service, String::new()), Need::Detail)?
        .list("items");
    let owner = |address: &String| {
        services
            .iter()
            .find(|one| one.list("spec.clusterIPs").iter().any(|own| own == address))
    };
    let is_cluster_dns =
        |one: &&Value| (one.namespace(), one.name()) == ("kube-system", "kube-dns");
    if servers
        .first()
        .and_then(owner)
        .filter(is_cluster_dns)
        .is_some()
    {
        return cluster_dns(reader, pod);
    }
    let (name, listed) = (pod.name(), join(&servers));
    if !servers
        .iter()
        .all(|one| owner(one).is_none() && is_service_address(reader, one))
    {
        return Err(reader.mark_unchecked(format!("the nameserver {listed} of Pod {name}")));
    }
    let cause = text!(
        "{} resolves names at {listed}, which looks like the address of a Service, but no Service has it",
        pod_title(name)
    );
    let actual = services.iter().find(is_cluster_dns);
    let finding = Finding::new(
        Layer::Dns,
        cause,
        "kubectl get service kube-dns -n kube-system",
    );
    Ok(Some(
        finding
            .with(format!("dnsPolicy: None; dnsConfig.nameservers: {listed}"))
            .all(actual.map(|one| format!("cluster DNS is at {}", one.text("spec.clusterIP")))),
    ))
}

/// An alias of a Service of this cluster is as healthy as that Service. No other name is looked up.
pub(super) fn external_name(reader: &Reader<'_>, service: &Value) -> Outcome {
    if service.text("spec.type") != "ExternalName" {
        return Ok(None);
    }
    let (name, alias) = (service.name(), service.text("spec.externalName"));
    let unchecked =
        || Err(reader.mark_unchecked(format!("the externalName {alias} of Service {name}")));
    let labels = alias.trim_end_matches('.').strip_suffix(SERVICE_DOMAIN);
    let labels: Vec<&str> = labels.unwrap_or_default().split('.').collect();
    let [host @ .., target, namespace] = &labels[..] else {
        return unchecked();
    };
    let Some(found) = reader.get(Kind::Service, namespace, target)? else {
        let cause = format!(
            "Service {name} is an alias of {alias}, which does not resolve: namespace {namespace} has no Service {target}"
        );
        let finding = Finding::new(Layer::Dns, cause, kubectl("edit", Kind::Service, service));
        return Ok(Some(finding.with(format!("externalName: {alias}"))));
    };
    // Aliases of aliases may form a cycle.
    if found.text("spec.type") == "ExternalName" || !host.is_empty() {
        return unchecked();
    }
    reader.note(format!("Service {name} is an alias of {alias}"));
    Ok(examine(reader, Kind::Service, found))
}

fn cluster_dns(reader: &Reader<'_>, pod: &Value) -> Outcome {
    let own = pod::on_node(reader, pod, |reader, node| {
        node::component_down(reader, node, |name| name == "dns")
    });
    either(own, no_endpoints(reader))
}

pub(super) fn for_service(reader: &Reader<'_>, _: &Value) -> Outcome {
    either(
        node::component_down_anywhere(reader, &["dns"]),
        no_endpoints(reader),
    )
}

/// A finding of either counts, even if the other lacks a fact.
fn either(first: Outcome, second: Outcome) -> Outcome {
    match (first, second) {
        (Ok(Some(finding)), _) | (_, Ok(Some(finding))) => Ok(Some(finding)),
        (first, second) => first.and(second),
    }
}
