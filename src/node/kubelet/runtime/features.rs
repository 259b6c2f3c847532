//! Whether the container runtime can do what a Pod requests. An old runtime ignores the fields that it does not know, and
//! would run the Pod without its protection or its devices.
//!
//! Nothing is cached: the runtime may be replaced at any time, and only the Pods that need a feature cause a call.

use crate::settings::CONTAINERD;
use sampan_cri::Runtime;
use sampan_cri::runtime::v1::{RuntimeHandler, StatusRequest, VersionRequest, VersionResponse};
use sampan_reasons::kubelet::RUNTIME_LACKS;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Feature {
    UserNamespaces,
    RecursiveReadOnly,
    CdiDevices,
}

impl Feature {
    /// What the Pod requests, and what that needs.
    fn description(self) -> [&'static str; 2] {
        match self {
            Self::UserNamespaces => ["hostUsers: false", "containerd 2.0, runc 1.2 and Linux 6.3"],
            Self::RecursiveReadOnly => [
                "recursiveReadOnly: Enabled",
                "containerd 2.0 and Linux 5.12",
            ],
            Self::CdiDevices => ["the devices of ResourceClaims", "containerd 1.7.2"],
        }
    }

    fn is_supported(self, version: &VersionResponse, handler: Option<&RuntimeHandler>) -> bool {
        let reported = handler.and_then(|handler| handler.features.as_ref());
        match self {
            Self::UserNamespaces => reported.is_some_and(|all| all.user_namespaces),
            Self::RecursiveReadOnly => reported.is_some_and(|all| all.recursive_read_only_mounts),
            // No runtime reports it.
            Self::CdiDevices => {
                let parts = version.runtime_version.split(|c: char| !c.is_ascii_digit());
                let numbers = parts.filter_map(|part| part.parse::<u32>().ok());
                version.runtime_name != CONTAINERD || numbers.ge([1, 7, 2])
            }
        }
    }
}

#[derive(Debug, thiserror::Error)]
pub enum FeatureError {
    #[error("{}", RUNTIME_LACKS.format([runtime, &feature.description()[0], &feature.description()[1]]))]
    Unsupported { runtime: String, feature: Feature },
    #[error("cannot query the features of the container runtime: {0}")]
    Query(#[from] sampan_cri::Error),
}

/// `handler` is that of the Pod's RuntimeClass, or empty.
pub async fn require(
    runtime: &Runtime,
    handler: &str,
    feature: Feature,
) -> Result<(), FeatureError> {
    let version = runtime.version(VersionRequest::default()).await?;
    let handlers = runtime
        .status(StatusRequest::default())
        .await?
        .runtime_handlers;
    if feature.is_supported(&version, handlers.iter().find(|one| one.name == handler)) {
        return Ok(());
    }
    let runtime = format!("{} {}", version.runtime_name, version.runtime_version);
    Err(FeatureError::Unsupported { runtime, feature })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn protections_must_be_reported_and_cdi_follows_from_the_version() {
        for (name, number, has_cdi) in [
            ("containerd", "1.6.20~ds1", false),
            ("containerd", "v1.7.1", false),
            ("containerd", "1.7.24~ds1", true),
            ("containerd", "v2.1.5-k3s1", true),
            ("cri-o", "1.30.0", true),
        ] {
            let version = VersionResponse {
                runtime_name: name.to_owned(),
                runtime_version: number.to_owned(),
                ..VersionResponse::default()
            };
            let has =
                |feature: Feature| feature.is_supported(&version, Some(&RuntimeHandler::default()));
            assert_eq!(has(Feature::CdiDevices), has_cdi, "{number}");
            assert!(!has(Feature::UserNamespaces) && !has(Feature::RecursiveReadOnly));
        }
    }
}
