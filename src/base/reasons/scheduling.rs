//! Why the scheduler found no node, as its condition and events say it.

use crate::Template;

/// The number of nodes, before the reasons.
pub const NO_NODE: Template<1> = Template::new("0/{} nodes are available:");
/// The resource.
pub const INSUFFICIENT: Template<1> = Template::new("Insufficient {}");
/// The kubelet feature.
pub const MISSING_FEATURE: Template<1> =
    Template::new("node(s) didn't match Pod's required features: {}");

/// A reason for which a filter rejects a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Rejection<'a> {
    Insufficient(&'a str),
    MissingFeature(&'a str),
    Taint,
    NodeAffinity,
    Cordoned,
    HostPort,
    PodAntiAffinity,
    NoVolume,
    VolumeAffinity,
    VolumeZone,
    VolumeCount,
    VolumeMissing,
    VolumeInUse,
    NoStorage,
    UnboundClaim,
}

impl<'a> Rejection<'a> {
    const FIXED: [Rejection<'static>; 13] = [
        Rejection::Taint,
        Rejection::NodeAffinity,
        Rejection::Cordoned,
        Rejection::HostPort,
        Rejection::PodAntiAffinity,
        Rejection::NoVolume,
        Rejection::VolumeAffinity,
        Rejection::VolumeZone,
        Rejection::VolumeCount,
        Rejection::VolumeMissing,
        Rejection::VolumeInUse,
        Rejection::NoStorage,
        Rejection::UnboundClaim,
    ];

    /// Empty for a resource that is not built in, which takes [`INSUFFICIENT`], and for [`MISSING_FEATURE`].
    #[rustfmt::skip]
    pub const fn text(self) -> &'static str {
        match self {
            Self::Insufficient(resource) => match resource.as_bytes() {
                b"cpu" => "Insufficient cpu",
                b"memory" => "Insufficient memory",
                b"ephemeral-storage" => "Insufficient ephemeral-storage",
                _ => "",
            },
            Self::MissingFeature(_) => "",
            Self::Taint => "node(s) had untolerated taint(s)",
            Self::NodeAffinity => "node(s) didn't match Pod's node affinity/selector",
            Self::Cordoned => "node(s) were unschedulable",
            Self::HostPort => "node(s) didn't have free ports for the requested pod ports",
            Self::PodAntiAffinity => "node(s) didn't match pod anti-affinity rules",
            Self::NoVolume => "node(s) didn't find available persistent volumes to bind",
            Self::VolumeAffinity => "node(s) didn't match PersistentVolume's node affinity",
            Self::VolumeZone => "node(s) had no available volume zone",
            Self::VolumeCount => "node(s) exceed max volume count",
            Self::VolumeMissing => "node(s) unavailable due to one or more pvc(s) bound to non-existent pv(s)",
            Self::VolumeInUse => "node(s) unavailable due to PersistentVolumeClaim with ReadWriteOncePod access mode already in-use by another pod",
            Self::NoStorage => "node(s) did not have enough free storage",
            Self::UnboundClaim => "pod has unbound immediate PersistentVolumeClaims",
        }
    }

    fn parse(counted: &'a str) -> Option<Self> {
        let text = counted.trim_start_matches(|c: char| c.is_ascii_digit() || c == ' ');
        if let Some([feature]) = MISSING_FEATURE.find(text) {
            return Some(Self::MissingFeature(feature));
        }
        let fixed = Self::FIXED.into_iter().find(|one| one.text() == text);
        fixed.or_else(|| {
            INSUFFICIENT
                .find(text)
                .map(|[resource]| Self::Insufficient(resource))
        })
    }

    pub fn is_about_volumes(self) -> bool {
        !matches!(
            self,
            Self::Insufficient(_)
                | Self::MissingFeature(_)
                | Self::Taint
                | Self::NodeAffinity
                | Self::Cordoned
                | Self::HostPort
                | Self::PodAntiAffinity
        )
    }
}

/// The message of the condition `PodScheduled=False`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Unschedulable<'a> {
    /// All reasons with their counts, without what follows about preemption.
    pub summary: &'a str,
    pub rejections: Vec<Rejection<'a>>,
}

impl<'a> Unschedulable<'a> {
    pub fn parse(message: &'a str) -> Self {
        let head = NO_NODE
            .find(message)
            .map(|[nodes]| NO_NODE.format([&nodes]));
        let reasons = head
            .and_then(|head| message.strip_prefix(&head))
            .unwrap_or(message);
        let summary = reasons
            .split(". ")
            .next()
            .unwrap_or(reasons)
            .trim_matches(['.', ' ']);
        Self {
            summary,
            rejections: summary.split(", ").filter_map(Rejection::parse).collect(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_released_message_is_read_without_its_preemption_sentence() {
        let parsed = Unschedulable::parse(
            "0/3 nodes are available: 1 Insufficient nvidia.com/gpu, 2 node(s) had untolerated taint(s). \
             preemption: 0/3 nodes are available: 3 Insufficient cpu.",
        );
        assert_eq!(
            parsed.rejections,
            [Rejection::Insufficient("nvidia.com/gpu"), Rejection::Taint]
        );
        assert!(parsed.summary.starts_with("1 Ins") && parsed.summary.ends_with("taint(s)"));
        for one in Rejection::FIXED
            .into_iter()
            .chain([Rejection::Insufficient("cpu")])
        {
            assert_eq!(Rejection::parse(&format!("12 {}", one.text())), Some(one));
        }
    }
}
