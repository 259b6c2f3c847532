//! The kubelet features that a Pod can depend on, and which nodes have them.

/// What our kubelet publishes in `status.declaredFeatures`, sorted.
pub const DECLARED: &[&str] = &[
    "InPlacePodLevelResourcesVerticalScaling",
    "InPlacePodVerticalScalingInitContainers",
    NodeFeature::RestartAllContainers.name(),
];

/// A feature that some kubelets lack.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NodeFeature {
    ClusterTrustBundleProjection,
    /// The annotations that make a container behave as under Docker.
    DockerSemantics,
    DraExtendedResource,
    PodCertificateProjection,
    RestartAllContainers,
    /// Any Pod may set the [`TCP_SEND_SYSCTLS`].
    SafeTcpSendSysctls,
}

/// The sysctls that are safe since Kubernetes 1.37.
pub const TCP_SEND_SYSCTLS: [&str; 2] = [
    "net.ipv4.tcp_notsent_lowat",
    "net.ipv4.tcp_slow_start_after_idle",
];

impl NodeFeature {
    const ALL: [Self; 6] = [
        Self::ClusterTrustBundleProjection,
        Self::DockerSemantics,
        Self::DraExtendedResource,
        Self::PodCertificateProjection,
        Self::RestartAllContainers,
        Self::SafeTcpSendSysctls,
    ];

    /// Its name in messages, and in `status.declaredFeatures` if kubelets declare it.
    pub const fn name(self) -> &'static str {
        match self {
            Self::ClusterTrustBundleProjection => "ClusterTrustBundleProjection",
            Self::DockerSemantics => "DockerSemantics",
            Self::DraExtendedResource => "DRAExtendedResource",
            Self::PodCertificateProjection => "PodCertificateProjection",
            Self::RestartAllContainers => "RestartAllContainersOnContainerExits",
            Self::SafeTcpSendSysctls => "SafeTcpSendSysctls",
        }
    }
}

/// The Kubernetes minor in a `kubeletVersion`.
pub fn minor_of(version: &str) -> Option<u32> {
    version.strip_prefix("v1.")?.split('.').next()?.parse().ok()
}

/// A set of features.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct NodeFeatures(u8);

impl NodeFeatures {
    /// The features of a node, from its `kubeletVersion` and a look-up in its `declaredFeatures`.
    pub fn of_node(version: &str, declares: impl Fn(&str) -> bool) -> Self {
        // A version that cannot be read promises nothing. A Node without one has had no kubelet yet, and runs no Pod.
        let minor = minor_of(version);
        if minor.is_none() && !version.is_empty() {
            let is_declared = |feature: &NodeFeature| declares(feature.name());
            return NodeFeature::ALL.into_iter().filter(is_declared).collect();
        }
        let is_before_1_37 = minor.is_some_and(|minor| minor < 37);
        let is_sampan = version.contains("+sampan");

        let has = |feature: &NodeFeature| match feature {
            NodeFeature::RestartAllContainers => declares(feature.name()),
            NodeFeature::DockerSemantics => is_sampan,
            // Upstream's kubelets have these without declaring them.
            NodeFeature::ClusterTrustBundleProjection
            | NodeFeature::DraExtendedResource
            | NodeFeature::PodCertificateProjection
            | NodeFeature::SafeTcpSendSysctls => !is_before_1_37,
        };
        NodeFeature::ALL.into_iter().filter(has).collect()
    }

    pub fn contains(self, feature: NodeFeature) -> bool {
        self.0 & (1 << feature as u8) != 0
    }

    pub fn iter(self) -> impl Iterator<Item = NodeFeature> {
        NodeFeature::ALL
            .into_iter()
            .filter(move |feature| self.contains(*feature))
    }
}

impl FromIterator<NodeFeature> for NodeFeatures {
    fn from_iter<I: IntoIterator<Item = NodeFeature>>(features: I) -> Self {
        let bits = features.into_iter().map(|feature| 1 << feature as u8);
        Self(bits.fold(0, |set, bit| set | bit))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn features(version: &str, declared: &[&str]) -> Vec<NodeFeature> {
        NodeFeatures::of_node(version, |name| declared.contains(&name))
            .iter()
            .collect()
    }

    #[test]
    fn a_current_kubelet_has_every_feature_that_it_need_not_declare() {
        assert!(DECLARED.is_sorted());
        assert_eq!(features("v1.37.0+sampan0.4.0", DECLARED), NodeFeature::ALL);

        let mut undeclared = NodeFeature::ALL.to_vec();
        undeclared.retain(|feature| *feature != NodeFeature::RestartAllContainers);
        undeclared.retain(|feature| *feature != NodeFeature::DockerSemantics);
        assert_eq!(features("v1.37.1", &[]), undeclared);
        assert_eq!(features("", &[]), undeclared);
    }

    #[test]
    fn a_kubelet_of_an_earlier_minor_has_only_what_it_declares() {
        assert_eq!(features("v1.36.2", &[]), []);
        assert_eq!(
            features("v1.36.2", DECLARED),
            [NodeFeature::RestartAllContainers]
        );
    }

    #[test]
    fn a_version_that_cannot_be_read_does_not_count_as_current() {
        for version in ["unknown", "1.37.0", "v1.x+sampan0.4.0"] {
            assert_eq!(features(version, &[]), []);
        }
    }
}
