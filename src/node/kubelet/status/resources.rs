//! The resources of the pod as a whole, as its status shows them.

use crate::cgroup::resources::peak;
use crate::pod;
use crate::qos::{Amounts, amount};
use k8s_openapi::api::core::v1::{Container, Pod, PodStatus, ResourceRequirements};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity as Text;
use std::collections::BTreeSet;

type List = for<'a> fn(&'a ResourceRequirements) -> Option<&'a Amounts>;

/// `actuated` are the pod-level resources in force, which lag behind the spec during a resize.
pub(super) fn render(pod: &Pod, actuated: Option<&ResourceRequirements>, status: &mut PodStatus) {
    let asked = pod::spec(pod).resources.as_ref();
    let requests = total(pod, actuated.or(asked), |r| r.requests.as_ref());
    let limits = total(pod, actuated.or(asked), |r| r.limits.as_ref());
    status.allocated_resources = total(pod, asked, |r| r.requests.as_ref());
    status.resources = Some(ResourceRequirements {
        requests,
        limits,
        ..ResourceRequirements::default()
    });
}

/// The pod-level amounts where set, otherwise the sum over all containers.
fn total(pod: &Pod, own: Option<&ResourceRequirements>, list: List) -> Option<Amounts> {
    let spec = pod::spec(pod);
    let own = own.and_then(list);
    let containers = pod::init_containers(pod).iter().chain(&spec.containers);
    let lists = containers.filter_map(|c| c.resources.as_ref().and_then(list));
    let names: BTreeSet<&String> = lists.flat_map(|l| l.keys()).collect();
    let of = |container: &Container, name: &str| {
        amount(container.resources.as_ref().and_then(list), name)
    };
    let mut all: Amounts = names
        .into_iter()
        .map(|name| {
            let sum = peak(pod, |container| of(container, name));
            let overhead = amount(spec.overhead.as_ref(), name);
            (name.clone(), Text((sum + overhead).to_string()))
        })
        .collect();
    all.extend(own.cloned().unwrap_or_default());
    (!all.is_empty()).then_some(all)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixture::pod_of;
    use serde_json::json;

    #[test]
    fn a_pod_level_resize_shows_only_once_it_is_in_force() {
        let of = |memory| json!({"requests": {"memory": memory}, "limits": {"memory": memory}});
        let pod = pod_of(json!({"resources": of("10Ki"), "containers": [{"name": "a"}]}));
        let actuated = serde_json::from_value(of("1Gi")).ok();
        let mut status = PodStatus::default();
        render(&pod, actuated.as_ref(), &mut status);
        assert_eq!(
            json!(status),
            json!({"allocatedResources": {"memory": "10Ki"}, "resources": of("1Gi")})
        );
    }

    #[test]
    fn containers_add_up() {
        let pod = pod_of(json!({"containers": [
            {"name": "a", "resources": {"requests": {"cpu": "100m"}, "limits": {"cpu": "1"}}},
            {"name": "b", "resources": {"requests": {"cpu": "200m", "memory": "1Mi"}}}]}));
        let mut status = PodStatus::default();
        render(&pod, None, &mut status);
        assert_eq!(
            serde_json::json!(status),
            json!({"allocatedResources": {"cpu": "300m", "memory": "1Mi"},
                "resources": {"requests": {"cpu": "300m", "memory": "1Mi"}, "limits": {"cpu": "1"}}})
        );
    }
}
