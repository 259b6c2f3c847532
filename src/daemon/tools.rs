//! Keeps the installed kubectl and crictl pointed at this node.

use std::path::{Path, PathBuf};

use sampan_config::Settings;
use sampan_kubelet::runtime::supervisor::RuntimeSettings;

/// The socket of the node's container runtime.
pub fn runtime_socket(settings: &Settings) -> PathBuf {
    if let Some(endpoint) = &settings.container_runtime_endpoint {
        let text = endpoint.to_string_lossy();
        return Path::new(text.strip_prefix("unix://").unwrap_or(&text)).to_owned();
    }
    let runtime = RuntimeSettings::new(settings.agent_dir(), PathBuf::new(), PathBuf::new());
    runtime.state_dir().join("containerd.sock")
}

/// Updates the wrappers of the tools. A failure does not keep the node from running.
pub(crate) fn refresh(settings: &Settings) {
    let refreshed = sampan_installer::tools::refresh(
        &settings.data_dir,
        &settings.write_kubeconfig,
        &runtime_socket(settings),
        &mut |line| tracing::info!("{line}"),
    );
    if let Err(error) = refreshed {
        tracing::warn!(error = %sampan_util::chain(&error), "cannot update the wrappers of kubectl and crictl");
    }
}
