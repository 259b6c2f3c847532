//! The kubelet's messages in events, conditions and the status of Pods.

use crate::Template;

/// In the node's `Ready` condition, with the error.
pub const RUNTIME_DOWN: Template<1> = Template::new("container runtime is down: {}");
/// In the node's `Ready` condition.
pub const NETWORK_NOT_READY: &str = "container runtime network not ready";

/// The runtime with its version, what the Pod requests, and the versions that this needs.
pub const RUNTIME_LACKS: Template<3> =
    Template::new("the container runtime ({}) does not support {}; that needs at least {}");

/// The reason of the condition `PodReadyToStartContainers` of a Pod whose sandbox runs on crun.
pub const RUNS_ON_CRUN: &str = "RunsOnCrun";

/// The output of an exec probe that was ended: its quoted command and the seconds.
pub const EXEC_TIMED_OUT: Template<2> = Template::new("command timed out: {} timed out after {}s");

/// The image and the runtime's error.
pub const PULL_FAILED: Template<2> = Template::new("Failed to pull image \"{}\": {}");
/// The reason of the event about a container that starts from the cache because its image cannot be fetched.
pub const USING_CACHED_IMAGE: &str = "UsingCachedImage";

/// The resource, and the Pods that use most of it.
pub const LARGEST_CONSUMERS: Template<2> =
    Template::new("Attempting to reclaim {}. Largest consumers: {}");
/// The resource and the details.
pub const LOW_ON_RESOURCE: Template<2> = Template::new("The node was low on resource: {}. {}");
/// The node's conditions, separated by spaces.
pub const NODE_HAD_CONDITION: Template<1> = Template::new("The node had condition: [{}]. ");
/// The volume and its limit.
pub const EMPTY_DIR_LIMIT: Template<2> =
    Template::new("Usage of EmptyDir volume \"{}\" exceeds the limit \"{}\". ");
pub const POD_STORAGE_LIMIT: Template<1> =
    Template::new("Pod ephemeral local storage usage exceeds the total limit of containers {}. ");
/// The container and its limit.
pub const CONTAINER_STORAGE_LIMIT: Template<2> =
    Template::new("Container {} exceeded its local ephemeral storage limit \"{}\". ");

/// Why a Pod was evicted or not admitted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Eviction {
    NodeDisk,
    OwnStorageLimit,
    Other,
}

impl Eviction {
    pub fn parse(message: &str) -> Self {
        let resource = LOW_ON_RESOURCE.find(message);
        let conditions = NODE_HAD_CONDITION.find(message);
        if matches!(resource, Some(["ephemeral-storage" | "inodes", _]))
            || conditions.is_some_and(|[all]| all.contains("DiskPressure"))
        {
            Self::NodeDisk
        } else if EMPTY_DIR_LIMIT.is_in(message)
            || POD_STORAGE_LIMIT.is_in(message)
            || CONTAINER_STORAGE_LIMIT.is_in(message)
        {
            Self::OwnStorageLimit
        } else {
            Self::Other
        }
    }
}

/// The volume and the error, which may be one of the following.
pub const MOUNT_FAILED: Template<2> =
    Template::new("MountVolume.SetUp failed for volume \"{}\" : {}");
pub const PATH_MISSING: Template<1> = Template::new("path \"{}\" does not exist");
pub const VOLUME_HANGS: Template<1> = Template::new("the file system of {} does not respond");
/// The path, and the type of file that it should be.
pub const HOST_PATH_TYPE: Template<2> = Template::new("hostPath type check failed: {} is not a {}");
pub const TOKEN_FAILED: Template<1> = Template::new("failed to fetch token: {}");
/// What the projection selects.
pub const TRUST_BUNDLE_MISSING: Template<1> = Template::new("no ClusterTrustBundle matches {}");
/// The signer, and why there is no certificate yet.
pub const CERTIFICATE_PENDING: Template<2> =
    Template::new("waiting for a certificate from signer {}: {}");
/// `config` or `secret`, and the key.
pub const KEY_MISSING: Template<2> = Template::new("references non-existent {} key: {}");
/// The kind in lower case, and the name.
pub const OBJECT_MISSING: Template<2> = Template::new("{} \"{}\" not found");

/// The reason of the event about a Pod certificate that should have been renewed.
pub const CERTIFICATE_OVERDUE: &str = "CertificateOverdueForRefresh";
/// The reason of that event once the certificate has expired.
pub const CERTIFICATE_EXPIRED: &str = "CertificateExpired";
/// The signer, the end of the validity, and the cause.
pub const CERTIFICATE_NOT_RENEWED: Template<3> =
    Template::new("The certificate from signer {}, valid until {}, is not renewed: {}");

/// The probe's [title](Probe::title) and its output.
pub const PROBE_FAILED: Template<2> = Template::new("{} probe failed: {}");
pub const PROBE_ERRORED: Template<2> =
    Template::new("{} probe errored and resulted in unknown state: {}");
/// The output of an HTTP probe.
pub const PROBE_STATUS: Template<1> = Template::new("HTTP probe failed with statuscode: {}");
/// The container, and the probe's [name](Probe::name).
pub const KILLED_BY_PROBE: Template<2> = Template::new("{} failed {} probe");

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Probe {
    Startup,
    Liveness,
    Readiness,
}

impl Probe {
    pub fn name(self) -> &'static str {
        match self {
            Self::Startup => "startup",
            Self::Liveness => "liveness",
            Self::Readiness => "readiness",
        }
    }

    pub fn title(self) -> &'static str {
        match self {
            Self::Startup => "Startup",
            Self::Liveness => "Liveness",
            Self::Readiness => "Readiness",
        }
    }

    /// The probe's output, if an `Unhealthy` event is about this probe.
    pub fn output(self, message: &str) -> Option<&str> {
        let mut parsed = [PROBE_FAILED, PROBE_ERRORED]
            .into_iter()
            .filter_map(|one| one.find(message));
        parsed.find_map(|[title, output]| (title == self.title()).then_some(output))
    }

    /// Whether a `Killing` event is about this probe.
    pub fn has_killed(self, message: &str) -> bool {
        KILLED_BY_PROBE
            .find(message)
            .is_some_and(|[_, name]| name == self.name())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn released_messages_are_read() {
        for (message, eviction) in [
            (
                "The node was low on resource: inodes. Threshold quantity: 5",
                Eviction::NodeDisk,
            ),
            (
                "The node had condition: [MemoryPressure DiskPressure]. ",
                Eviction::NodeDisk,
            ),
            (
                "The node was low on resource: memory. Pod inodes was using",
                Eviction::Other,
            ),
            (
                "Usage of EmptyDir volume \"v\" exceeds the limit \"1Ki\". ",
                Eviction::OwnStorageLimit,
            ),
        ] {
            assert_eq!(Eviction::parse(message), eviction, "{message}");
        }
        let failed = "Readiness probe failed: Liveness probe failed: no";
        assert_eq!(
            Probe::Readiness.output(failed),
            Some("Liveness probe failed: no")
        );
        assert_eq!(Probe::Liveness.output(failed), None);
        assert!(Probe::Startup.has_killed("Container a failed startup probe, will be restarted"));
    }
}
