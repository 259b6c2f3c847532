//! The lines of `sampan status` on what each remote node's uplink has carried this month.

use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::Node;
use k8s_openapi::jiff::Timestamp;
use sampan_api::link::{self, Link};
use sampan_client::{Client, Error, ListParams};
use sampan_kubelet::node::lease::NAMESPACE;
use sampan_kubelet::node::traffic::{Traffic, allowance_of, month_of};

pub(super) async fn lines(client: &Client, nodes: &[Node], is_agent: bool) -> Vec<String> {
    let remote: Vec<(&str, Link)> = nodes.iter().filter_map(name_and_link).collect();
    let Some((first, _)) = remote.first() else {
        return Vec::new();
    };
    // A node may read only its own Lease.
    let leases: Result<Vec<Lease>, Error> = if is_agent {
        let own = client.get(Some(NAMESPACE), first).await;
        own.map(|lease| vec![lease])
    } else {
        client.list(Some(NAMESPACE), &ListParams::default()).await
    };
    let leases = match leases {
        Ok(leases) => leases,
        Err(error) => return vec![format!("links: unknown: {error}")],
    };

    let month = month_of(Timestamp::now());
    let line = |(name, link): (&str, Link)| {
        let is_own = |lease: &&Lease| lease.metadata.name.as_deref() == Some(name);
        let lease = leases.iter().find(is_own);
        let traffic = lease.and_then(Traffic::of);
        let count = match traffic.filter(|traffic| traffic.month >= month) {
            Some(traffic) => describe(&traffic, lease.and_then(allowance_of)),
            None => "no traffic reported this month".to_owned(),
        };
        format!("link of {name}: {}, {count}", link.as_str())
    };
    remote.into_iter().map(line).collect()
}

/// The month's total, and below it a line for each cause, the largest first.
fn describe(traffic: &Traffic, allowance: Option<u64>) -> String {
    let megabytes = |bytes: u64| bytes as f64 / 1e6;
    let mut text = format!(
        "{:.1} MB this month on {}",
        megabytes(traffic.bytes),
        traffic.interface()
    );
    if let Some(allowance) = allowance {
        text += &format!(", of {} MB allowed", allowance / 1_000_000);
    }
    if traffic.causes.is_empty() {
        return text;
    }

    let causes = traffic.causes.iter();
    let mut causes = Vec::from_iter(causes.map(|(cause, bytes)| (*bytes, cause.title())));
    let counted = causes.iter().map(|(bytes, _)| *bytes);
    let rest = counted.fold(traffic.bytes, u64::saturating_sub);
    causes.push((rest, "apps, registries, backups, keepalives and all else"));
    causes.sort_by_key(|(bytes, _)| std::cmp::Reverse(*bytes));
    for (bytes, title) in causes.into_iter().filter(|(bytes, _)| *bytes > 0) {
        text += &format!("\n  {:.2} MB for {title}", megabytes(bytes));
    }
    text
}

/// `None` for a node on the LAN.
fn name_and_link(node: &Node) -> Option<(&str, Link)> {
    let link = Link::from_label(Some(node.metadata.labels.as_ref()?.get(link::LABEL)?));
    let name = node.metadata.name.as_deref()?;
    link.is_remote().then_some((name, link))
}
