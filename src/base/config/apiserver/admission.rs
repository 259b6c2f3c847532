//! Admission arguments.

use std::path::PathBuf;

use super::{ApiServerArgument, file, number};

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Admission {
    /// An `AdmissionConfiguration`.
    pub configuration_file: Option<PathBuf>,
    pub disabled_plugins: Vec<&'static str>,
    pub enabled_plugins: Vec<&'static str>,
    pub not_ready_toleration_seconds: Option<u32>,
    pub unreachable_toleration_seconds: Option<u32>,
}

pub(super) const ARGUMENTS: &[ApiServerArgument] = &[
    ApiServerArgument {
        name: "admission-control-config-file",
        value: "FILE",
        default: None,
        meaning: "`AdmissionConfiguration` file: defaults and exemptions of `PodSecurity`, limited resources of `ResourceQuota`, limits of `EventRateLimit`",
        apply: |a, v| {
            a.admission.configuration_file = file(v)?;
            Ok(())
        },
    },
    ApiServerArgument {
        name: "default-not-ready-toleration-seconds",
        value: "SECONDS",
        default: None,
        meaning: "How long a Pod without its own toleration stays on a node that is not ready; unless set, 300, or 20 for the Pods that `--node-failover=fast` covers",
        apply: |a, v| {
            a.admission.not_ready_toleration_seconds = Some(number(v)?);
            Ok(())
        },
    },
    ApiServerArgument {
        name: "default-unreachable-toleration-seconds",
        value: "SECONDS",
        default: None,
        meaning: "The same for a node that is unreachable",
        apply: |a, v| {
            a.admission.unreachable_toleration_seconds = Some(number(v)?);
            Ok(())
        },
    },
    ApiServerArgument {
        name: "disable-admission-plugins",
        value: "NAMES",
        default: None,
        meaning: "Upstream's admission plugins to turn off, comma-separated; `NodeRestriction` is refused",
        apply: |a, v| {
            for name in v.split(',').map(str::trim).filter(|name| !name.is_empty()) {
                a.admission.disabled_plugins.push(optional_plugin(name)?);
            }
            Ok(())
        },
    },
    ApiServerArgument {
        name: "enable-admission-plugins",
        value: "NAMES",
        default: None,
        meaning: "Admission plugins to turn on, comma-separated: `EventRateLimit`, or those that are on by default",
        apply: |a, v| {
            for name in v.split(',').map(str::trim).filter(|name| !name.is_empty()) {
                a.admission.enabled_plugins.push(available_plugin(name)?);
            }
            Ok(())
        },
    },
];

const NODE_RESTRICTION: &str = "NodeRestriction";

/// Upstream's plugins that are implemented and can be turned off. All but the last are on by default.
#[rustfmt::skip]
const OPTIONAL_PLUGINS: &[&str] = &[
    "CertificateApproval", "CertificateSigning", "CertificateSubjectRestriction", "ClusterTrustBundleAttest", "DefaultIngressClass", "DefaultStorageClass",
    "DefaultTolerationSeconds", "LimitRanger", "MutatingAdmissionPolicy", "MutatingAdmissionWebhook", "NamespaceLifecycle",
    "PersistentVolumeClaimResize", "PodResizeValidator", "PodSecurity", "PodTopologyLabels", "Priority", "ResourceQuota",
    "RuntimeClass", "ServiceAccount", "StorageObjectInUseProtection", "TaintNodesByCondition", "ValidatingAdmissionPolicy",
    "ValidatingAdmissionWebhook", "EventRateLimit",
];

/// Upstream's plugins that are not implemented, and so are off in any case.
#[rustfmt::skip]
const MISSING_PLUGINS: &[&str] = &[
    "AlwaysAdmit", "AlwaysDeny", "AlwaysPullImages", "DenyServiceExternalIPs",
    "ExtendedResourceToleration", "ImagePolicyWebhook", "LimitPodHardAntiAffinityTopology", "NamespaceAutoProvision",
    "NamespaceExists", "NodeDeclaredFeatureValidator", "OwnerReferencesPermissionEnforcement", "PodNodeSelector", "PodTolerationRestriction",
];

fn find(plugins: &[&'static str], name: &str) -> Option<&'static str> {
    plugins
        .iter()
        .copied()
        .find(|known| known.eq_ignore_ascii_case(name))
}

fn optional_plugin(name: &str) -> Result<&'static str, String> {
    if name.eq_ignore_ascii_case(NODE_RESTRICTION) {
        return Err(
            "NodeRestriction confines each node to its own objects, and stays on".to_owned(),
        );
    }
    let all = [OPTIONAL_PLUGINS, MISSING_PLUGINS].concat();
    find(&all, name).ok_or_else(|| format!("expected some of {}", all.join(", ")))
}

fn available_plugin(name: &str) -> Result<&'static str, String> {
    if let Some(missing) = find(MISSING_PLUGINS, name) {
        return Err(format!(
            "the plugin {missing} is not implemented; remove it from the list"
        ));
    }
    let mut all = vec![NODE_RESTRICTION];
    all.extend(OPTIONAL_PLUGINS);
    find(&all, name).ok_or_else(|| format!("expected some of {}", all.join(", ")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_plugins_that_confine_nodes_and_roles_cannot_be_disabled() {
        assert_eq!(optional_plugin("podsecurity"), Ok("PodSecurity"));
        for name in ["NodeRestriction", "NodeOwnership", "RoleEscalation"] {
            assert!(optional_plugin(name).is_err(), "{name}");
        }
    }
}
