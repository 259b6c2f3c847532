//! How this server reaches what runs on nodes. Upstream counterpart: the egress selector.

use std::sync::Arc;

use sampan_net::{Dialer, TcpDialer};

/// The node is named because an address does not identify it: nodes report their own, and those behind NAT may share
/// one. `node` is empty where it is not known.
pub trait Egress: Send + Sync + 'static {
    fn kubelet_dialer(&self, node: &str) -> Arc<dyn Dialer>;

    fn pod_dialer(&self, node: &str) -> Arc<dyn Dialer>;
}

impl Egress for TcpDialer {
    fn kubelet_dialer(&self, _: &str) -> Arc<dyn Dialer> {
        Arc::new(Self)
    }

    fn pod_dialer(&self, _: &str) -> Arc<dyn Dialer> {
        Arc::new(Self)
    }
}
