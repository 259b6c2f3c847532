//! Which clients may use a Service's load balancer addresses. Pure.

use std::net::IpAddr;

use ipnet::IpNet;
use k8s_openapi::api::core::v1::Service;
use sampan_client::nodes;
use sampan_netlink::nft::Family;

/// The older form of `spec.loadBalancerSourceRanges`, which counts while that is empty.
const ANNOTATION: &str = "service.beta.kubernetes.io/load-balancer-source-ranges";

/// The admitted ranges of one family. `None` admits every client, and an empty list none.
///
/// As in k3s, a family without a range is closed, and a range that cannot be read admits no client. `0.0.0.0/0` alone is
/// what charts write for no restriction.
pub(crate) fn of(service: &Service, family: Family) -> Option<Vec<IpNet>> {
    let field = service
        .spec
        .iter()
        .flat_map(|spec| spec.load_balancer_source_ranges.iter().flatten());
    let mut texts: Vec<&str> = field.map(|text| text.trim()).collect();
    if texts.is_empty() {
        let annotation = nodes::annotation(&service.metadata, ANNOTATION)?;
        texts = annotation.split(',').map(str::trim).collect();
    }
    if matches!(texts[..], ["" | "0.0.0.0/0"]) {
        return None;
    }

    let mut ranges: Vec<IpNet> = texts.iter().filter_map(|text| text.parse().ok()).collect();
    ranges.retain(|range| range.addr().is_ipv6() == (family == Family::Ip6));
    Some(ranges)
}

/// Whether the Service has no source ranges at all, or one that holds `client`.
pub(crate) fn admits(service: &Service, client: IpAddr) -> bool {
    let families = [Family::Ip, Family::Ip6].map(|family| of(service, family));
    let mut ranges = families.iter().flatten().flatten();
    families.iter().all(Option::is_none) || ranges.any(|range| range.contains(&client))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::json;

    use super::*;

    #[test]
    fn the_field_comes_before_the_annotation_and_bad_ranges_admit_no_client() {
        for (field, annotation, expected) in [
            (&[][..], " ", "[None, None]"),
            (&[], "0.0.0.0/0", "[None, None]"),
            (
                &[],
                " 10.0.0.0/8, 192.0.2.0/24",
                "[Some([10.0.0.0/8, 192.0.2.0/24]), Some([])]",
            ),
            (&[], "fd00::/8", "[Some([]), Some([fd00::/8])]"),
            (&[], "lan", "[Some([]), Some([])]"),
            (
                &[" 192.0.2.0/24 "],
                "10.0.0.0/8",
                "[Some([192.0.2.0/24]), Some([])]",
            ),
            (
                &["192.0.2.0/24", "::/128"],
                "",
                "[Some([192.0.2.0/24]), Some([::/128])]",
            ),
            (&["fd00::/8"], "", "[Some([]), Some([fd00::/8])]"),
            (&["0.0.0.0/0"], "", "[None, None]"),
            (&["lan"], "", "[Some([]), Some([])]"),
        ] {
            let service = json!({
                "metadata": {"annotations": {ANNOTATION: annotation}},
                "spec": {"loadBalancerSourceRanges": field},
            });
            let service = serde_json::from_value(service).unwrap();
            let found = [Family::Ip, Family::Ip6].map(|family| of(&service, family));
            assert_eq!(format!("{found:?}"), expected, "{field:?} {annotation}");
        }
    }
}
