//! The kubelet server's read access to the pods of this node.
//!
//! Pod workers publish their latest view; the server on 10250 reads it through [`Lookup`] and does
//! not depend on the workers.

use crate::status::TerminationKey;
use k8s_openapi::api::core::v1::Pod;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

/// A pod and the sandbox that holds its network.
#[derive(Debug, Clone)]
pub struct SandboxRef {
    pub pod: Arc<Pod>,
    pub sandbox_id: String,
}

/// One run of a container.
#[derive(Debug, Clone)]
pub struct ContainerRef {
    pub pod: Arc<Pod>,
    pub sandbox_id: String,
    pub container_id: String,
    pub running: bool,
    /// The log in CRI format; rotated files are in the same directory.
    pub log_path: PathBuf,
    pub tty: bool,
    pub stdin: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum LookupError {
    #[error("pod \"{namespace}/{name}\" not found")]
    PodNotFound { namespace: String, name: String },
    #[error("pod \"{namespace}/{name}\" has no running sandbox")]
    SandboxNotFound { namespace: String, name: String },
    #[error("container not found (\"{container}\")")]
    ContainerNotFound { container: String },
    /// The container exists but has no such run; maps to 400, not 404.
    #[error("{0}")]
    NotAvailable(String),
}

/// Totals over the Pods of this node.
#[derive(Debug, Clone, Copy, Default)]
pub struct NodeCounts {
    pub running_containers: usize,
    pub desired_volumes: usize,
    pub mounted_volumes: usize,
}

/// Where claims are mounted, by namespace and name.
pub type MountedClaims = BTreeMap<(String, String), PathBuf>;

pub trait Lookup: Send + Sync + 'static {
    /// All pods of this node with their newest status.
    fn pods(&self) -> Vec<Arc<Pod>>;

    /// The same pods, whose status may be outdated. None is copied.
    fn pods_as_received(&self) -> Vec<Arc<Pod>> {
        self.pods()
    }

    fn claims(&self) -> MountedClaims {
        MountedClaims::new()
    }

    /// `None` if it is not known.
    fn counts(&self) -> Option<NodeCounts> {
        None
    }

    /// Counts of container exits since the kubelet started.
    fn ended(&self) -> BTreeMap<TerminationKey, u64>;

    /// If given, `uid` must match too.
    fn sandbox(
        &self,
        namespace: &str,
        name: &str,
        uid: Option<&str>,
    ) -> Result<SandboxRef, LookupError>;

    /// The running instance of a container, for exec and attach.
    fn container(
        &self,
        namespace: &str,
        name: &str,
        uid: Option<&str>,
        container: &str,
    ) -> Result<ContainerRef, LookupError>;

    /// The container run whose log to serve: the latest, or with `previous` the one before it.
    fn log(
        &self,
        namespace: &str,
        name: &str,
        container: &str,
        previous: bool,
    ) -> Result<ContainerRef, LookupError>;
}
