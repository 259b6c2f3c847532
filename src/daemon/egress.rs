//! How the API server reaches kubelets, Pods, webhooks and extension servers.

use std::io;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use sampan_apiserver::egress::Egress;
use sampan_cluster::tunnel::Tunnels;
use sampan_config::Settings;
use sampan_net::{BoxedIo, Dialer};

pub(crate) fn of(settings: &Settings, tunnels: &Tunnels) -> Arc<dyn Egress> {
    if settings.is_trial {
        Arc::new(NoEgress)
    } else {
        Arc::new(TunnelEgress(tunnels.clone()))
    }
}

struct TunnelEgress(Tunnels);

impl Egress for TunnelEgress {
    fn kubelet_dialer(&self, node: &str) -> Arc<dyn Dialer> {
        self.0.kubelet_dialer(node)
    }

    fn pod_dialer(&self, node: &str) -> Arc<dyn Dialer> {
        self.0.pod_dialer(node)
    }
}

/// For a trial restore. Its objects hold the real cluster's addresses, and its keys are valid there.
struct NoEgress;

impl Egress for NoEgress {
    fn kubelet_dialer(&self, _: &str) -> Arc<dyn Dialer> {
        Arc::new(Self)
    }

    fn pod_dialer(&self, _: &str) -> Arc<dyn Dialer> {
        Arc::new(Self)
    }
}

impl Dialer for NoEgress {
    fn dial(&self, _: &str, _: u16) -> BoxFuture<'static, io::Result<BoxedIo>> {
        let error = io::Error::other("this server is a trial restore, which connects to nothing");
        Box::pin(std::future::ready(Err(error)))
    }
}
