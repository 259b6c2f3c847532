//! The checks that send packets: to the servers, to the other nodes and to the upstream resolvers.

use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;

use futures_util::future::join_all;
use ipnet::IpNet;
use sampan_cluster::ha::record::Record;
use sampan_cluster::join::access;
use sampan_cluster::servers::host_and_port;
use sampan_config::settings::NodeLink;
use sampan_config::{IsDisabled, Settings};
use sampan_dns::forward;
use sampan_net::liveness;
use sampan_network::overlay::probe::{self, PathFault};
use sampan_util::{Backoff, task};
use tokio::net::TcpStream;
use tokio::time::Instant;

use super::facts;
use super::sites::{self, ProbeScope};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Keeps the traffic of a large cluster from growing with the square of its size.
const MAX_NODES: usize = 32;

/// How long a running node relies on a good and on a bad result.
const NODES_TTL: [Duration; 2] = [Duration::from_secs(300), Duration::ZERO];
const RESOLVERS_TTL: [Duration; 2] = [Duration::from_secs(300), Duration::from_secs(60)];
/// On a metered link a good result lasts this long. A bad one lasts twice as long each time, up to this.
const METERED_TTL: Duration = Duration::from_secs(6 * 3600);
const METERED_FIRST_RETRY: Duration = Duration::from_secs(60);

/// `None` stands for a probe that was not made; the default sends nothing.
#[derive(Debug, Clone, Default)]
pub struct Probes {
    pub(super) servers: Option<Vec<Probe>>,
    pub(super) nodes: Option<Vec<PathProbe>>,
    pub(super) resolvers: Option<Resolvers>,
    /// Made by the running node, not by a command.
    is_scheduled: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Probe {
    pub(super) target: String,
    pub(super) error: Option<String>,
    /// The TCP connection was made, so an error is that of the authentication, and includes its remedy.
    pub(super) is_connected: bool,
    /// Zero without a connection.
    pub(super) round_trip: Duration,
}

/// Of the path to the Pods of another node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct PathProbe {
    pub(super) node: String,
    pub(super) cidr: IpNet,
    /// An error says why no packet could be sent.
    pub(super) fault: Option<Result<PathFault, String>>,
}

#[derive(Debug, Clone, Default)]
pub(super) struct Resolvers {
    pub(super) file: PathBuf,
    pub(super) all: Vec<SocketAddr>,
    pub(super) dead: Vec<SocketAddr>,
}

impl Probes {
    /// Makes all probes at once; takes two to twelve seconds if something does not respond.
    pub async fn run(settings: &Settings, is_disabled: IsDisabled<'_>, scope: ProbeScope) -> Self {
        let (servers, nodes, resolvers) = tokio::join!(
            servers(settings),
            nodes(settings, is_disabled, scope),
            Resolvers::read(settings).probe()
        );
        Self {
            servers,
            nodes,
            resolvers: (!settings.disable_agent).then_some(resolvers),
            is_scheduled: false,
        }
    }

    /// A user waits for a command. The node's result becomes a message, so it lets a NAS spin up its disks.
    pub(super) fn mount_timeout(&self) -> Duration {
        Duration::from_secs(if self.is_scheduled { 30 } else { 5 })
    }
}

/// Repeats the probes of a running node as their results expire. It leaves out the servers: a result could be published
/// only once they are reachable again.
#[derive(Default)]
pub struct ProbeSchedule {
    latest: Probes,
    nodes_due: Option<Instant>,
    resolvers_due: Option<Instant>,
    /// The numbers of bad results in a row.
    node_failures: u32,
    resolver_failures: u32,
    /// The remote nodes at the last probe. A new one is probed at once.
    remote_nodes: Vec<String>,
}

/// How long a result lasts that follows this many bad ones, itself included.
fn ttl(link: NodeLink, [good, bad]: [Duration; 2], failures: u32) -> Duration {
    match (link, failures.checked_sub(1)) {
        (NodeLink::Metered, None) => METERED_TTL,
        (NodeLink::Metered, Some(earlier)) => {
            Backoff::new(METERED_FIRST_RETRY, METERED_TTL).base(earlier)
        }
        (NodeLink::Lan | NodeLink::Wan, None) => good,
        (NodeLink::Lan | NodeLink::Wan, Some(_)) => bad,
    }
}

fn count_failure(failures: &mut u32, has_failed: bool) -> u32 {
    *failures = if has_failed {
        failures.saturating_add(1)
    } else {
        0
    };
    *failures
}

impl ProbeSchedule {
    /// The names of the remote nodes that answered the last probe of this node at home.
    pub fn reached_remote_nodes(&self) -> Vec<&str> {
        let probes = self.latest.nodes.as_deref().unwrap_or_default();
        sites::answering(&self.remote_nodes, probes)
    }

    /// Stores a probe of the other nodes, and returns how often in a row the same ones have failed. A node that is never
    /// reachable thus does not delay the next probe of one that was only rebooting.
    fn record_nodes(&mut self, probed: Option<Vec<PathProbe>>) -> u32 {
        let failing = |probes: &Option<Vec<PathProbe>>| {
            let failed = probes
                .iter()
                .flatten()
                .filter(|probe| probe.fault.is_some());
            Vec::from_iter(failed.map(|probe| probe.node.clone()))
        };
        let before = failing(&self.latest.nodes);
        let now = failing(&probed);
        if now.iter().any(|node| !before.contains(node)) {
            self.node_failures = 0;
        }
        self.latest.nodes = probed;
        count_failure(&mut self.node_failures, !now.is_empty())
    }

    /// How long the latest probe of the nodes lasts. Before the pod network is up nothing is sent, which is no good result.
    fn nodes_ttl(&self, link: NodeLink, failures: u32) -> Option<Duration> {
        let has_probed = self.latest.nodes.is_some();
        has_probed.then(|| ttl(link, NODES_TTL, failures))
    }

    pub async fn refresh(&mut self, settings: &Settings, is_disabled: IsDisabled<'_>) -> Probes {
        self.latest.is_scheduled = true;
        let now = Instant::now();
        let is_due = |at: Option<Instant>| at.is_none_or(|at| at <= now);
        let remote_nodes = sites::callable_nodes(settings);
        if is_due(self.nodes_due) || remote_nodes != self.remote_nodes {
            let probed = nodes(settings, is_disabled, ProbeScope::AllSites).await;
            let failures = self.record_nodes(probed);
            let has_probed = self.latest.nodes.is_some();
            self.remote_nodes = if has_probed { remote_nodes } else { Vec::new() };
            self.nodes_due = self.nodes_ttl(settings.link, failures).map(|ttl| now + ttl);
        }
        let listed = Resolvers::read(settings);
        let is_same = self
            .latest
            .resolvers
            .as_ref()
            .is_some_and(|old| old.all == listed.all);
        if is_due(self.resolvers_due) || !is_same {
            let probed = listed.probe().await;
            let failures = count_failure(&mut self.resolver_failures, !probed.dead.is_empty());
            self.resolvers_due = Some(now + ttl(settings.link, RESOLVERS_TTL, failures));
            self.latest.resolvers = Some(probed);
        }
        self.latest.clone()
    }
}

impl Probe {
    async fn run(url: String) -> Option<Self> {
        let server = host_and_port(&url)?;
        let connect = async {
            let addresses = tokio::net::lookup_host(server).await?.collect();
            sampan_net::dial::race(addresses, TcpStream::connect).await
        };
        let connected = match tokio::time::timeout(CONNECT_TIMEOUT, connect).await {
            Ok(connected) => connected.map_err(|error| error.to_string()),
            Err(_) => Err("timed out".to_owned()),
        };
        let round_trip = connected.as_ref().ok().and_then(liveness::round_trip);
        Some(Self {
            target: url,
            is_connected: connected.is_ok(),
            error: connected.err(),
            round_trip: round_trip.unwrap_or_default(),
        })
    }

    async fn authenticate(&mut self, node: &str, dir: &Path) {
        if self.is_connected {
            let outcome = access::probe(&self.target, node, dir).await;
            self.error = outcome.err().map(|error| error.to_string());
        }
    }

    pub(super) fn ip(&self) -> Option<IpAddr> {
        Some(
            host_and_port(&self.target)?
                .parse::<SocketAddr>()
                .ok()?
                .ip(),
        )
    }
}

/// An agent's servers, the configured one first, or the peers of a Raft member.
fn server_urls(settings: &Settings) -> Vec<String> {
    if facts::is_agent(settings) {
        let known =
            std::fs::read(settings.agent_dir().join("tls/servers.json")).unwrap_or_default();
        return serde_json::from_slice(&known)
            .unwrap_or_else(|_| settings.server.iter().cloned().collect());
    }
    let record = Record::read(&settings.server_dir()).filter(|_| !settings.etcd.is_set());
    let peers = record.iter().flat_map(Record::others);
    peers
        .map(|peer| format!("https://{}", peer.address))
        .collect()
}

async fn servers(settings: &Settings) -> Option<Vec<Probe>> {
    let probes = join_all(server_urls(settings).into_iter().map(Probe::run)).await;
    let mut probes: Vec<Probe> = probes.into_iter().flatten().collect();
    let first = probes.first()?.target.clone();

    // A server's node has no client certificate.
    if facts::is_agent(settings)
        && let Some(node) = sampan_data_dir::stored_node_name(settings)
    {
        let dir = settings.agent_dir().join("tls");
        join_all(
            probes
                .iter_mut()
                .map(|probe| probe.authenticate(&node, &dir)),
        )
        .await;
    }

    // An agent also remembers the addresses that servers had before.
    if facts::is_agent(settings) && probes.iter().any(|probe| probe.error.is_none()) {
        let nodes = facts::other_nodes(settings);
        let is_in_use =
            |ip| nodes.is_empty() || nodes.iter().any(|node| node.addresses.contains(&ip));
        probes.retain(|probe| {
            probe.error.is_none() || probe.target == first || probe.ip().is_some_and(is_in_use)
        });
    }
    Some(probes)
}

/// One probe for each address family of each node.
async fn nodes(
    settings: &Settings,
    is_disabled: IsDisabled<'_>,
    scope: ProbeScope,
) -> Option<Vec<PathProbe>> {
    let mut others = facts::other_nodes(settings);
    others.retain(|node| scope.includes(settings.link, node.is_remote));
    if others.is_empty() {
        return None;
    }
    let mut running = Vec::new();
    for own in facts::own_pod_cidrs(settings, is_disabled) {
        let of_family = |cidr: &&IpNet| cidr.addr().is_ipv6() == own.addr().is_ipv6();
        for node in others.iter().take(MAX_NODES) {
            let Some(&cidr) = node.pod_cidrs.iter().find(of_family) else {
                continue;
            };
            let node = node.name.clone();
            running.push(task::spawn_blocking(move || {
                let fault = probe::probe(own, cidr).map_err(|error| error.to_string());
                PathProbe {
                    node,
                    cidr,
                    fault: fault.transpose(),
                }
            }));
        }
    }
    let probes: Vec<_> = join_all(running).await.into_iter().flatten().collect();
    (!probes.is_empty()).then_some(probes)
}

impl Resolvers {
    /// Empty on a server without a node, where no Pod needs them.
    fn read(settings: &Settings) -> Self {
        if settings.disable_agent {
            return Self::default();
        }
        let file = settings
            .resolv_conf
            .as_deref()
            .unwrap_or(Path::new("/etc/resolv.conf"));
        let content = sampan_util::file::read_bytes(file).unwrap_or_default();
        Self {
            file: file.to_owned(),
            all: forward::parse_resolv_conf(&content),
            dead: Vec::new(),
        }
    }

    async fn probe(mut self) -> Self {
        let alive = join_all(self.all.iter().map(|server| forward::probe(*server))).await;
        let results = self.all.iter().zip(alive);
        self.dead = results
            .filter(|(_, alive)| !alive)
            .map(|(server, _)| *server)
            .collect();
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_scope_of_home_crosses_no_uplink() {
        let paths = [
            (NodeLink::Lan, false),
            (NodeLink::Lan, true),
            (NodeLink::Wan, false),
        ];
        let probed =
            |scope: ProbeScope| paths.map(|(own, is_remote)| scope.includes(own, is_remote));
        assert_eq!(probed(ProbeScope::Home), [true, false, false]);
        assert_eq!(probed(ProbeScope::AllSites), [true; 3]);
    }

    #[test]
    fn a_probe_that_sent_nothing_does_not_last() {
        for link in [NodeLink::Lan, NodeLink::Wan, NodeLink::Metered] {
            assert_eq!(ProbeSchedule::default().nodes_ttl(link, 0), None);
        }
    }

    #[test]
    fn a_node_that_begins_to_fail_is_probed_again_soon() {
        let probe = |node: &str| PathProbe {
            node: node.to_owned(),
            cidr: IpNet::default(),
            fault: Some(Ok(PathFault::NoAnswer { port: None })),
        };
        let mut schedule = ProbeSchedule::default();
        let counts = ["van", "van", "van pi", "van", ""].map(|failing| {
            schedule.record_nodes(Some(failing.split_whitespace().map(probe).collect()))
        });
        assert_eq!(counts, [1, 2, 1, 2, 0]);
    }
}
