//! Applies the Services that have the names and addresses of a project's services.

use std::net::Ipv4Addr;

use sampan_api::json::Json as _;
use sampan_types::keys;
use serde_json::{Value, json};

use super::Session;
use super::api::{Write, title};
use super::changes::{Change, Changes};
use super::error::Result;
use crate::convert::names;
use crate::plan::Plan;

/// The start of a Service CIDR is left to addresses that users choose.
const RESERVED_ADDRESSES: u32 = 256;

impl Session {
    /// Applies them all before any workload, since a service may resolve another without depending on it.
    pub(super) async fn apply_addresses(&self, plan: &Plan, changes: &Changes) -> Result<()> {
        for service in plan.objects().filter(|object| is_address(object)) {
            let change = changes.get(&title(service)).copied();
            if change != Some(Change::Create) || !self.create_at_usual_address(service).await {
                self.apply(service, change).await?;
            }
        }
        Ok(())
    }

    /// Creates one at the address that follows from its name, which other projects may know from before a `down`.
    /// Returns `false` if that fails, as when the address is taken: any other will do then.
    async fn create_at_usual_address(&self, service: &Value) -> bool {
        let Ok(Some(ranges)) = self.get("ServiceCIDR", "kubernetes").await else {
            return false;
        };
        let range = ranges["spec"]["cidrs"][0].as_str().unwrap_or_default();
        let name = format!("{}/{}", service.namespace(), service.name());
        let Some(address) = usual_address(range, &name) else {
            return false;
        };

        let mut service = service.clone();
        service["spec"]["clusterIP"] = json!(address);
        self.write(Write::Create, &service).await.is_ok()
    }
}

/// Whether an object is such a Service.
pub(super) fn is_address(object: &Value) -> bool {
    object.annotation(keys::DOCKER_NAMES).is_some()
}

fn usual_address(range: &str, name: &str) -> Option<Ipv4Addr> {
    let (first, prefix_length) = range.split_once('/')?;
    let first = first.parse::<Ipv4Addr>().ok()?.to_bits();
    let last_offset = u32::MAX.checked_shr(prefix_length.parse().ok()?)?;
    let offset = names::hash(name).checked_rem(last_offset.checked_sub(RESERVED_ADDRESSES)?)?;
    let address = first.checked_add(RESERVED_ADDRESSES + offset)?;
    Some(Ipv4Addr::from_bits(address))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_usual_address_lies_in_the_range_above_the_reserved_ones() {
        for number in 0..1000 {
            let address = usual_address("10.43.0.0/23", &format!("app/s{number}"));
            let octets = address.map(|address| address.octets());
            assert!(matches!(octets, Some([10, 43, 1, 0..=254])), "{address:?}");
        }
        for range in ["10.43.0.0/24", "fd43::/112", ""] {
            assert_eq!(usual_address(range, "app/web"), None);
        }
    }
}
