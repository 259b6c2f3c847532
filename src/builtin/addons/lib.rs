//! What k3s ships as packaged components, without a Pod or an image: load balancer addresses, the manifests
//! directory and Helm charts.

mod announce;
pub mod api_vip;
pub mod helm;
pub mod manifests;
mod redact;
pub mod servicelb;
mod undone;

const SYSTEM_NAMESPACE: &str = "kube-system";

fn now() -> k8s_openapi::apimachinery::pkg::apis::meta::v1::Time {
    k8s_openapi::apimachinery::pkg::apis::meta::v1::Time(jiff::Timestamp::now())
}

#[cfg(test)]
mod testing;
