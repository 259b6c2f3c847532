//! The queries about a cluster, and the response or failure of each.

use std::collections::BTreeMap;
use std::fmt;
use std::path::PathBuf;
use std::sync::OnceLock;
use std::time::Duration;

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::Value;

use crate::discovery::ApiResource;
use crate::index::Indexes;
use crate::kind::Kind;
use crate::memo::Memo;
use crate::probe::Probe;
use crate::rules::node::ComponentStates;
use crate::rules::overview_objects::Examination;

const SEGMENT: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.');
const RECENT_LOG: &str = "sinceSeconds=120&tailLines=20";
const MAX_LOG_BYTES: usize = 256 << 10;

/// The name of a field of events, and a value to select by.
pub type EventField = (&'static str, &'static str);

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Query {
    /// Kind, namespace and name.
    Get(Kind, String, String),
    /// An empty namespace lists all.
    List(Kind, String),
    Readyz,
    /// The reason for a failed check, which `/readyz` withholds.
    ReadyzCheck(String),
    Members,
    KubeletMetrics(String),
    /// A node's usage and disks, and only the names of its Pods.
    KubeletSummary(String),
    /// The same with the usage of each Pod, which costs the node many times as much.
    PodUsage(String),
    Log {
        namespace: String,
        pod: String,
        container: String,
        previous: bool,
        lines: u32,
    },
    /// Whether anything listens: one HTTP request through the API server, or a bare connection inside a server.
    Port {
        namespace: String,
        pod: String,
        /// Distinguishes Pods that had the same name.
        uid: String,
        port: i64,
    },
    /// The largest paths on the disk of this machine's data directory.
    LocalDisk,
    /// The objects of one name in all namespaces.
    Named(Kind, String),
    /// The discovery document at a path.
    Discovery(String),
    /// An object of any kind, with the namespace of its dependent and its name.
    Owner(ApiResource, String, String),
    /// The last minutes of a running container's log.
    RecentLog {
        namespace: String,
        pod: String,
        container: String,
    },
    /// `GET /` of a Pod, through the API server.
    PodRoot {
        namespace: String,
        pod: String,
        port: i64,
        is_tls: bool,
    },
    /// The status that a Pod's web port gives for `GET /`. Unlike [`Self::PodRoot`], it is waited for, and has no body.
    FrontPage {
        namespace: String,
        pod: String,
        port: i64,
        is_tls: bool,
    },
    /// A node's metrics, for what NetworkPolicies have dropped. Unlike [`Self::KubeletMetrics`], the notifier reads it.
    PolicyDrops(String),
    /// A request from this machine.
    Probe(Probe),
    /// A DNS lookup on this machine.
    Resolve(String),
    /// A search domain of this machine under which every name resolves.
    SearchWildcard,
    /// The events with a field of this value, in a namespace or in all.
    Events(EventField, String),
}

impl Query {
    /// `None` if it is no request to the API server.
    pub(crate) fn path(&self) -> Option<String> {
        let encoded = |text: &str| utf8_percent_encode(text, SEGMENT).to_string();
        let collection = |group: &str, plural: &str, namespace: &str| match namespace {
            "" => format!("{group}/{plural}"),
            _ => format!("{group}/namespaces/{}/{plural}", encoded(namespace)),
        };
        let list = |kind: Kind, namespace: &str| {
            let resource = kind.resource();
            collection(&resource.path(), resource.plural, kind.scope(namespace))
        };
        let object = |kind, namespace, name| format!("{}/{}", list(kind, namespace), encoded(name));
        Some(match self {
            Self::Get(kind, namespace, name) => object(*kind, namespace, name),
            Self::List(kind, namespace) => list(*kind, namespace),
            Self::Readyz => "/readyz?verbose".to_owned(),
            Self::ReadyzCheck(name) => format!("/readyz/{}", encoded(name)),
            Self::Members => "/sampan/v1/members".to_owned(),
            Self::KubeletMetrics(node) | Self::PolicyDrops(node) => {
                object(Kind::Node, "", node) + "/proxy/metrics"
            }
            Self::KubeletSummary(node) => {
                object(Kind::Node, "", node) + "/proxy/stats/summary?only_node=true"
            }
            Self::PodUsage(node) => object(Kind::Node, "", node) + "/proxy/stats/summary",
            Self::Log {
                namespace,
                pod,
                container,
                previous,
                lines,
            } => format!(
                "{}/log?container={}&previous={previous}&tailLines={lines}&limitBytes={MAX_LOG_BYTES}",
                object(Kind::Pod, namespace, pod),
                encoded(container)
            ),
            Self::Port {
                namespace,
                pod,
                port,
                ..
            } => format!(
                "{}:{port}/proxy/sampan-why",
                object(Kind::Pod, namespace, pod)
            ),
            Self::Named(kind, name) => format!(
                "{}?fieldSelector=metadata.name%3D{}",
                list(*kind, ""),
                encoded(name)
            ),
            Self::Discovery(path) => path.split('/').map(encoded).collect::<Vec<_>>().join("/"),
            Self::Owner(resource, namespace, name) => {
                let scope = if resource.is_namespaced {
                    namespace
                } else {
                    ""
                };
                format!(
                    "{}/{}",
                    collection(&resource.path, &resource.plural, scope),
                    encoded(name)
                )
            }
            Self::RecentLog {
                namespace,
                pod,
                container,
            } => format!(
                "{}/log?container={}&{RECENT_LOG}&limitBytes={MAX_LOG_BYTES}",
                object(Kind::Pod, namespace, pod),
                encoded(container)
            ),
            Self::PodRoot {
                namespace,
                pod,
                port,
                is_tls,
            }
            | Self::FrontPage {
                namespace,
                pod,
                port,
                is_tls,
            } => format!(
                "{}/{}:{}:{port}/proxy/",
                list(Kind::Pod, namespace),
                if *is_tls { "https" } else { "http" },
                encoded(pod)
            ),
            Self::Events((field, value), namespace) => {
                let events = list(Kind::Event, namespace);
                format!("{events}?fieldSelector={field}%3D{value}")
            }
            Self::LocalDisk | Self::Probe(_) | Self::Resolve(_) | Self::SearchWildcard => {
                return None;
            }
        })
    }

    pub(crate) fn is_json(&self) -> bool {
        matches!(
            self,
            Self::Get(..)
                | Self::List(..)
                | Self::Members
                | Self::KubeletSummary(_)
                | Self::PodUsage(_)
                | Self::Named(..)
                | Self::Discovery(_)
                | Self::Owner(..)
                | Self::Events(..)
        )
    }

    /// Whether the API server passes it on to another machine, which may be dead.
    pub(crate) fn is_relayed(&self) -> bool {
        matches!(
            self,
            Self::Members
                | Self::KubeletMetrics(_)
                | Self::PolicyDrops(_)
                | Self::KubeletSummary(_)
                | Self::PodUsage(_)
                | Self::Log { .. }
                | Self::Port { .. }
                | Self::RecentLog { .. }
                | Self::PodRoot { .. }
                | Self::Discovery(_)
                | Self::List(Kind::NodeMetrics, _)
        )
    }
}

impl fmt::Display for Query {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Get(kind, _, name) => write!(out, "{kind} {name}"),
            Self::List(kind, namespace) if namespace.is_empty() => {
                out.write_str(kind.resource().plural)
            }
            Self::List(kind, namespace) => write!(out, "{} in {namespace}", kind.resource().plural),
            Self::Readyz => out.write_str("the health of the API server"),
            Self::ReadyzCheck(name) => write!(out, "the health check {name}"),
            Self::Members => out.write_str("the Raft members"),
            Self::KubeletMetrics(node) => write!(out, "the components of node {node}"),
            Self::PolicyDrops(node) => write!(out, "the dropped packets of node {node}"),
            Self::KubeletSummary(node) => write!(out, "the disk usage of node {node}"),
            Self::PodUsage(node) => write!(out, "the usage of the Pods on node {node}"),
            Self::Log { pod, container, .. } | Self::RecentLog { pod, container, .. } => {
                write!(out, "the log of {pod}/{container}")
            }
            Self::Port { pod, port, .. }
            | Self::PodRoot { pod, port, .. }
            | Self::FrontPage { pod, port, .. } => {
                write!(out, "port {port} of Pod {pod}")
            }
            Self::Named(kind, name) => write!(out, "{kind} {name} in other namespaces"),
            Self::Discovery(path) => write!(out, "the resources of {path}"),
            Self::Owner(resource, _, name) => write!(out, "{} {name}", resource.kind),
            Self::Probe(probe) => write!(out, "a request for {}", probe.url),
            Self::Resolve(host) => write!(out, "the addresses of {host}"),
            Self::SearchWildcard => out.write_str("the search domains of this machine"),
            Self::Events((field, value), _) => write!(out, "the events with {field} {value}"),
            Self::LocalDisk => out.write_str("the files on this machine's disk"),
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Failure {
    #[error("{1}")]
    Status(u16, String),
    #[error("{0}")]
    Unreachable(String),
    #[error("no response within {0:?}")]
    Timeout(Duration),
    /// The diagnosis went on without the response. Unlike a timeout, this is no evidence: a slow machine needs longer.
    #[error("no response within {0:?}")]
    Abandoned(Duration),
    /// Only inside a server.
    #[error("too large for this server's free memory")]
    TooLarge,
}

impl Failure {
    /// For what a component inside the server leaves out. The rules treat it like a missing permission.
    pub(crate) fn not_requested() -> Self {
        Self::Status(403, "only `sudo sampan why` requests it".to_owned())
    }

    pub fn code(&self) -> Option<u16> {
        match self {
            Self::Status(code, _) => Some(*code),
            Self::Unreachable(_) | Self::Timeout(_) | Self::Abandoned(_) | Self::TooLarge => None,
        }
    }
}

/// A plain-text response is stored as a JSON string.
pub type Fact = Result<Value, Failure>;

/// This machine, if it belongs to the cluster that is diagnosed.
#[derive(Debug, Clone, Default)]
pub struct LocalNode {
    pub name: Option<String>,
    pub data_dir: PathBuf,
    pub is_server: bool,
}

#[derive(Debug, Clone, Default)]
pub struct Facts {
    /// In seconds since 1970.
    pub now: i64,
    /// The API server's URL.
    pub server: String,
    pub local: Option<LocalNode>,
    /// Inside a server, where no probe is sent and only objects are read.
    pub is_passive: bool,
    /// The name of the app or workload whose web ports get a request.
    pub asked: Option<String>,
    pub responses: BTreeMap<Query, Fact>,
    pub(crate) indexes: Indexes,
    /// By the address of the object.
    pub(crate) examinations: Memo<usize, Examination>,
    /// Whether a workload has a Pod at work, by the address of the workload.
    pub(crate) working: Memo<usize, bool>,
    /// By the address of a node's metrics.
    pub(crate) component_states: Memo<usize, ComponentStates>,
    pub(crate) ingress_hosts: HostIndex,
    pub(crate) ingress_route_hosts: HostIndex,
}

/// For each host, the positions of its objects in their list. It is built once, because a response never changes.
pub(crate) type HostIndex = OnceLock<BTreeMap<String, Vec<usize>>>;
