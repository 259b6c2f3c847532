//! The option table. One entry defines an option's flag, environment variable, file key, help and parser.

use std::path::PathBuf;

use ipnet::IpNet;

use crate::settings::{
    DefaultRuntime, FlannelBackend, NodeFailover, NodeLink, RaftProfile, Settings,
};
use crate::values::{
    absolute_directory, address_range, any_address, boolean, data_dir, data_volume, domain,
    etcd_url, file_mode, host_name, key_value, lifetime, net, node_address, node_name, non_empty,
    port, port_range, server_url, set, snapshotter, socket_path, subject_name, taint,
    unicast_address,
};
use crate::{arguments, k3s};

/// Which subcommand takes an option.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    Server,
    Agent,
    Both,
}

impl Role {
    pub fn covers(self, wanted: Role) -> bool {
        self == Role::Both || self == wanted
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Arity {
    /// No value on the command line; `true` or `false` elsewhere.
    Switch,
    One,
    /// May be repeated.
    Many,
    /// May be repeated, and each value may be a comma-separated list.
    List,
}

/// The heading under which help and the reference list an option.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Group {
    General,
    Joining,
    Node,
    Api,
    Network,
    Components,
    Runtime,
    Datastore,
    Backups,
}

impl Group {
    /// In display order.
    pub const ALL: [Self; 9] = [
        Self::General,
        Self::Joining,
        Self::Node,
        Self::Api,
        Self::Network,
        Self::Components,
        Self::Runtime,
        Self::Datastore,
        Self::Backups,
    ];

    pub fn heading(self) -> &'static str {
        match self {
            Self::General => "Options",
            Self::Joining => "Joining",
            Self::Node => "Node",
            Self::Api => "API server and kubeconfig",
            Self::Network => "Networking",
            Self::Components => "Components",
            Self::Runtime => "Container runtime",
            Self::Datastore => "High availability and datastore",
            Self::Backups => "Backups",
        }
    }

    pub fn options(self) -> impl Iterator<Item = &'static OptionDef> {
        OPTIONS.iter().filter(move |row| row.group == self)
    }
}

/// Where an option's value must be identical.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Scope {
    /// Among all servers.
    Servers,
    /// Among all servers and witnesses.
    Members,
    /// Among all servers, and with the value that the cluster was created with.
    Permanent,
}

#[derive(Clone, Copy)]
pub struct ClusterWide {
    pub scope: Scope,
    /// The value as servers of all versions compare it.
    pub value: fn(&Settings) -> String,
}

pub struct OptionDef {
    pub name: &'static str,
    pub group: Group,
    pub arity: Arity,
    /// The value's placeholder in help.
    pub value: &'static str,
    pub default: Option<&'static str>,
    pub role: Role,
    pub help: &'static str,
    /// A second environment variable, named like k3s's.
    pub alias: Option<&'static str>,
    /// Whether `-h` lists it; `--help` lists all.
    pub is_common: bool,
    pub cluster_wide: Option<ClusterWide>,
    /// Parses and stores one value; the error says what was expected.
    pub apply: fn(&mut Settings, &str) -> Result<(), String>,
}

impl OptionDef {
    /// `SAMPAN_DATA_DIR` for `data-dir`.
    pub fn environment(&self) -> String {
        format!("SAMPAN_{}", self.name.replace('-', "_").to_uppercase())
    }

    /// The variables that set this option, in order of precedence.
    pub fn variables(&self) -> Vec<String> {
        let alias = self.alias.map(str::to_owned);
        [self.environment()].into_iter().chain(alias).collect()
    }

    const fn cluster_wide(mut self, scope: Scope, value: fn(&Settings) -> String) -> Self {
        self.cluster_wide = Some(ClusterWide { scope, value });
        self
    }

    const fn common(mut self) -> Self {
        self.is_common = true;
        self
    }

    const fn alias(mut self, variable: &'static str) -> Self {
        self.alias = Some(variable);
        self
    }
}

#[allow(clippy::too_many_arguments)]
const fn row(
    name: &'static str,
    group: Group,
    arity: Arity,
    value: &'static str,
    default: Option<&'static str>,
    role: Role,
    help: &'static str,
    apply: fn(&mut Settings, &str) -> Result<(), String>,
) -> OptionDef {
    OptionDef {
        name,
        group,
        arity,
        value,
        default,
        role,
        help,
        alias: None,
        is_common: false,
        cluster_wide: None,
        apply,
    }
}

pub fn find(name: &str) -> Option<&'static OptionDef> {
    OPTIONS.iter().find(|row| row.name == name)
}

/// The options that must agree in a cluster, by name.
pub fn cluster_wide() -> impl Iterator<Item = (&'static str, ClusterWide)> {
    OPTIONS
        .iter()
        .filter_map(|row| Some((row.name, row.cluster_wide?)))
}

fn joined<T: ToString>(values: impl IntoIterator<Item = T>) -> String {
    Vec::from_iter(values.into_iter().map(|value| value.to_string())).join(",")
}

/// Every option that the role accepts, including the k3s options that are ignored or refused.
pub fn flags(role: Role) -> impl Iterator<Item = (&'static str, Arity)> {
    let own = OPTIONS.iter().map(|row| (row.name, row.arity, row.role));
    let k3s = k3s::OPTIONS.iter().map(|o| (o.rule.name, o.arity, o.role));
    own.chain(k3s)
        .filter(move |(.., owner)| owner.covers(role))
        .map(|(name, arity, _)| (name, arity))
}

/// `None` if no role has this option.
pub(crate) fn arity(name: &str) -> Option<Arity> {
    let own = find(name).map(|row| row.arity);
    own.or_else(|| k3s::find(name).map(|option| option.arity))
}

/// The short flag, as in k3s.
pub fn short(name: &str) -> Option<char> {
    Some(match name {
        "config" => 'c',
        "data-dir" => 'd',
        "log" => 'l',
        "node-ip" => 'i',
        "server" => 's',
        "token" => 't',
        "v" => 'v',
        "write-kubeconfig" => 'o',
        _ => return None,
    })
}

use Arity::{List, Many, One, Switch};
use Role::{Both, Server};

/// `--config` is not here: it says where the other options are read from.
pub static OPTIONS: &[OptionDef] = &[
    row(
        "data-dir",
        Group::General,
        One,
        "DIR",
        Some("/var/lib/sampan"),
        Both,
        "Directory for all state of this node",
        |s, v| {
            s.data_dir = data_dir(v)?;
            Ok(())
        },
    ).common(),
    row(
        "token",
        Group::Joining,
        One,
        "TOKEN",
        None,
        Both,
        "Shared secret that nodes join with; a server generates one if none is set",
        |s, v| {
            s.token = Some(non_empty(v)?);
            Ok(())
        },
    ).common(),
    row(
        "token-file",
        Group::Joining,
        One,
        "FILE",
        None,
        Both,
        "File that contains the token",
        |s, v| {
            s.token_file = Some(PathBuf::from(non_empty(v)?));
            Ok(())
        },
    ),
    row(
        "server",
        Group::Joining,
        One,
        "URL",
        None,
        Both,
        "URL of the server to join, for example https://192.168.1.10 (default port: 6443)",
        |s, v| {
            s.server = Some(server_url(v)?);
            Ok(())
        },
    ).common()
    .alias("SAMPAN_URL"),
    row(
        "agent-token",
        Group::Joining,
        One,
        "TOKEN",
        None,
        Server,
        "Shared secret that only agents can join with",
        |s, v| {
            s.agent_token = Some(non_empty(v)?);
            Ok(())
        },
    ),
    row(
        "agent-token-file",
        Group::Joining,
        One,
        "FILE",
        None,
        Server,
        "File that contains the agent token",
        |s, v| {
            s.agent_token_file = Some(PathBuf::from(non_empty(v)?));
            Ok(())
        },
    ),
    row(
        "cluster-init",
        Group::Datastore,
        Switch,
        "",
        Some("false"),
        Server,
        "Start an HA cluster with embedded Raft, or convert this single server into its first member",
        |s, v| {
            s.cluster_init = boolean(v)?;
            Ok(())
        },
    ).common(),
    row(
        "witness",
        Group::Datastore,
        Switch,
        "",
        Some("false"),
        Server,
        "Join an HA cluster as a witness: a voter without API or node, which needs no root",
        |s, v| {
            s.witness = boolean(v)?;
            Ok(())
        },
    ),
    row(
        "cluster-reset",
        Group::Datastore,
        Switch,
        "",
        Some("false"),
        Server,
        "Make this server's data a single-server cluster again, then exit; recovers from a lost quorum",
        |s, v| {
            s.cluster_reset = boolean(v)?;
            Ok(())
        },
    ),
    row(
        "cluster-reset-restore-path",
        Group::Datastore,
        One,
        "FILE",
        None,
        Server,
        "With --cluster-reset: restore this backup, as `sampan restore --skip-config --no-start` does",
        |s, v| {
            s.cluster_reset_restore_path = Some(PathBuf::from(non_empty(v)?));
            Ok(())
        },
    ),
    row("datastore-endpoint", Group::Datastore, List, "URL", None, Server, "Store the cluster in an external etcd with these client URLs", |s, v| { s.etcd.endpoints.extend(etcd_url(v)?); Ok(()) }),
    row("datastore-cafile", Group::Datastore, One, "FILE", None, Server, "CA certificate of etcd (default: the machine's CAs)", |s, v| { s.etcd.ca_file = (!v.is_empty()).then(|| v.into()); Ok(()) }),
    row("datastore-certfile", Group::Datastore, One, "FILE", None, Server, "Client certificate for etcd", |s, v| { s.etcd.cert_file = (!v.is_empty()).then(|| v.into()); Ok(()) }),
    row("datastore-keyfile", Group::Datastore, One, "FILE", None, Server, "Key of the client certificate for etcd", |s, v| { s.etcd.key_file = (!v.is_empty()).then(|| v.into()); Ok(()) }),
    row(
        "etcd-disable-snapshots",
        Group::Backups,
        Switch,
        "",
        Some("false"),
        Server,
        "Disable scheduled backups",
        |s, v| {
            s.backups.disabled = boolean(v)?;
            Ok(())
        },
    ),
    row(
        "etcd-snapshot-schedule-cron",
        Group::Backups,
        One,
        "CRON",
        Some("0 */12 * * *"),
        Server,
        "Schedule of backups, in local time; one is skipped if nothing has changed",
        |s, v| {
            s.backups.schedule = non_empty(v)?;
            Ok(())
        },
    ),
    row(
        "etcd-snapshot-retention",
        Group::Backups,
        One,
        "COUNT",
        Some("5"),
        Server,
        "Number of scheduled backups to retain; 0 retains all",
        |s, v| {
            s.backups.retention = v.parse().map_err(|_| "expected a number, such as 5")?;
            Ok(())
        },
    ),
    row(
        "etcd-snapshot-dir",
        Group::Backups,
        One,
        "DIR",
        None,
        Server,
        "Directory for backups (default: DATA-DIR/backups)",
        |s, v| {
            s.backups.directory = Some(absolute_directory(v)?);
            Ok(())
        },
    ),
    row("etcd-s3", Group::Backups, Switch, "", None, Server, "Back up the cluster and its volumes to S3, as `sampan backup setup` does, with the server token as the password", |s, v| { s.backups.s3.is_enabled = boolean(v)?; Ok(()) }),
    row("etcd-s3-endpoint", Group::Backups, One, "HOST", Some("s3.amazonaws.com"), Server, "Host, and port if needed, of the S3 service", |s, v| { s.backups.s3.endpoint = v.trim().to_owned(); Ok(()) }),
    row("etcd-s3-endpoint-ca", Group::Backups, One, "FILE", None, Server, "CA certificate of the S3 service", |s, v| { s.backups.s3.ca_file = (!v.is_empty()).then(|| v.into()); Ok(()) }),
    row("etcd-s3-skip-ssl-verify", Group::Backups, Switch, "", None, Server, "Do not verify the certificate of the S3 service", |s, v| { s.backups.s3.skips_verification = boolean(v)?; Ok(()) }),
    row("etcd-s3-insecure", Group::Backups, Switch, "", None, Server, "Reach the S3 service over HTTP", |s, v| { s.backups.s3.is_insecure = boolean(v)?; Ok(()) }),
    row("etcd-s3-bucket", Group::Backups, One, "NAME", None, Server, "S3 bucket", |s, v| { s.backups.s3.bucket = v.trim().to_owned(); Ok(()) }),
    row("etcd-s3-folder", Group::Backups, One, "PATH", None, Server, "Directory in the S3 bucket; the repository is its subdirectory sampan", |s, v| { s.backups.s3.folder = v.trim().to_owned(); Ok(()) }),
    row("etcd-s3-region", Group::Backups, One, "REGION", None, Server, "S3 region", |s, v| { s.backups.s3.region = v.trim().to_owned(); Ok(()) }),
    row("etcd-s3-access-key", Group::Backups, One, "KEY", None, Server, "S3 access key, unless AWS_ACCESS_KEY_ID is set", |s, v| { s.backups.s3.access_key = v.trim().to_owned(); Ok(()) }),
    row("etcd-s3-secret-key", Group::Backups, One, "KEY", None, Server, "S3 secret key, unless AWS_SECRET_ACCESS_KEY is set", |s, v| { s.backups.s3.secret_key = v.trim().to_owned(); Ok(()) }),
    row("etcd-s3-session-token", Group::Backups, One, "TOKEN", None, Server, "S3 session token", |s, v| { s.backups.s3.session_token = v.trim().to_owned(); Ok(()) }),
    row(
        "raft-profile",
        Group::Datastore,
        One,
        "PROFILE",
        Some("fast"),
        Server,
        "Raft timeouts: fast, or slow for networks and machines that can stall for more than a second",
        |s, v| {
            s.raft_profile = RaftProfile::parse(v)?;
            Ok(())
        },
    ).cluster_wide(Scope::Members, |s| s.raft_profile.name().to_owned()),
    row(
        "node-failover",
        Group::Datastore,
        One,
        "TIMING",
        Some("fast"),
        Server,
        "How soon a dead machine's Pods are replaced: fast (seconds), or upstream (minutes, as in Kubernetes)",
        |s, v| {
            s.node_failover = NodeFailover::parse(v)?;
            Ok(())
        },
    ).cluster_wide(Scope::Servers, |s| s.node_failover.name().to_owned()),
    row(
        "bind-address",
        Group::Api,
        List,
        "IP",
        None,
        Server,
        "Addresses that the API server listens on, also for joining and Raft (default: 0.0.0.0, or :: if the first --service-cidr or --node-ip is IPv6). \
         The kubelet, the ingress and NodePorts still use all addresses, and health and metrics ports use loopback",
        |s, v| {
            s.bind_addresses.push(any_address(v)?);
            Ok(())
        },
    ),
    row(
        "https-listen-port",
        Group::Api,
        One,
        "PORT",
        Some("6443"),
        Server,
        "HTTPS port of the API server, which nodes also join through",
        |s, v| {
            s.https_listen_port = port(v)?;
            Ok(())
        },
    ).cluster_wide(Scope::Servers, |s| s.https_listen_port.to_string()),
    row(
        "advertise-address",
        Group::Api,
        List,
        "IP",
        None,
        Server,
        "API server address advertised to the cluster (default: --bind-address unless that is loopback or a wildcard, else the node IP)",
        |s, v| {
            s.advertise_addresses.push(unicast_address(v)?);
            Ok(())
        },
    ),
    row(
        "tls-san",
        Group::Api,
        List,
        "NAME",
        None,
        Server,
        "Additional host name or IP address (SAN) in the API server's certificate",
        |s, v| {
            s.tls_sans.push(subject_name(v)?);
            Ok(())
        },
    ).common(),
    row(
        "certificate-lifetime",
        Group::Api,
        One,
        "DURATION",
        Some("365d"),
        Server,
        "Validity of the certificates that the server signs; they are renewed in the last quarter of it",
        |s, v| {
            s.certificate_lifetime = lifetime(v)?;
            Ok(())
        },
    ),
    row(
        "renew-expired-nodes",
        Group::Api,
        Switch,
        "",
        None,
        Server,
        "Let an agent whose certificate has expired renew it by its pinned key, without a token. The cluster remembers the value; it starts as true, or as false in a cluster that is older than this option",
        |s, v| {
            s.renew_expired_nodes = Some(boolean(v)?);
            Ok(())
        },
    ),
    row(
        "node-name",
        Group::Node,
        One,
        "NAME",
        None,
        Both,
        "Name of this node (default: the host name)",
        |s, v| {
            s.node_name = Some(node_name(v)?);
            Ok(())
        },
    ).common(),
    row(
        "with-node-id",
        Group::Node,
        Switch,
        "",
        Some("false"),
        Both,
        "Append a random ID to the node name, for hosts that share a name",
        |s, v| {
            s.with_node_id = boolean(v)?;
            Ok(())
        },
    ),
    row(
        "node-ip",
        Group::Node,
        List,
        "IP",
        None,
        Both,
        "IP address of this node (default: the source address of the default route, else the first address)",
        |s, v| {
            s.node_ips.push(node_address(v)?);
            Ok(())
        },
    ).common(),
    row(
        "node-external-ip",
        Group::Node,
        List,
        "IP",
        None,
        Both,
        "External IP address to report for this node; on a server it is also added to the API server's certificate",
        |s, v| {
            s.node_external_ips.push(node_address(v)?);
            Ok(())
        },
    ),
    row(
        "node-internal-dns",
        Group::Node,
        List,
        "NAME",
        None,
        Both,
        "Internal DNS name to report for this node",
        |s, v| {
            s.node_internal_dns.push(host_name(v)?);
            Ok(())
        },
    ),
    row(
        "node-external-dns",
        Group::Node,
        List,
        "NAME",
        None,
        Both,
        "External DNS name to report for this node",
        |s, v| {
            s.node_external_dns.push(host_name(v)?);
            Ok(())
        },
    ),
    row(
        "flannel-iface",
        Group::Network,
        One,
        "INTERFACE",
        None,
        Both,
        "Network interface that carries Pod traffic between nodes; its address is also the node IP, unless --node-ip is set",
        |s, v| {
            s.node_interface = Some(non_empty(v)?);
            Ok(())
        },
    ),
    row(
        "flannel-iface-routing",
        Group::Network,
        Switch,
        "",
        None,
        Server,
        "Send Pod traffic through each node's --flannel-iface, not to its --node-ip. The cluster remembers the value; it starts as true, or as false in a cluster that is older than this option",
        |s, v| {
            s.flannel_iface_routing = Some(boolean(v)?);
            Ok(())
        },
    ),
    row(
        "flannel-backend",
        Group::Network,
        One,
        "BACKEND",
        Some("vxlan"),
        Server,
        "How Pod traffic travels between nodes: vxlan, host-gw, wireguard-native, or none for a CNI plugin of your own",
        |s, v| {
            s.flannel_backend = FlannelBackend::parse(v)?;
            let is_none = s.flannel_backend == FlannelBackend::None;
            s.disable.extend(is_none.then(|| "network".to_owned()));
            Ok(())
        },
    ).cluster_wide(Scope::Servers, |s| s.flannel_backend.name().to_owned()),
    row(
        "flannel-external-ip",
        Group::Network,
        Switch,
        "",
        Some("false"),
        Server,
        "Send Pod traffic to the --node-external-ip of other nodes",
        |s, v| {
            s.flannel_external_ip = boolean(v)?;
            Ok(())
        },
    ).cluster_wide(Scope::Servers, |s| s.flannel_external_ip.to_string()),
    row(
        "node-label",
        Group::Node,
        List,
        "KEY=VALUE",
        None,
        Both,
        "Label to register the node with",
        |s, v| {
            s.node_labels.push(key_value(v)?);
            Ok(())
        },
    ).common(),
    row(
        "node-taint",
        Group::Node,
        List,
        "KEY=VALUE:EFFECT",
        None,
        Both,
        "Taint to register the node with",
        |s, v| {
            s.node_taints.push(taint(v)?);
            Ok(())
        },
    ),
    row(
        "link",
        Group::Node,
        One,
        "KIND",
        Some("lan"),
        // Local commands read an agent's options as a server's. A server that is given another value refuses it.
        Both,
        "An agent's network link to the servers: lan, wan (slow, with outages), or metered (also paid by the byte)",
        |s, v| {
            s.link = NodeLink::parse(v)?;
            Ok(())
        },
    ),
    row(
        "link-allowance",
        Group::Node,
        One,
        "SIZE",
        None,
        Both,
        "A wan or metered agent's traffic for each calendar month, such as 500MB; it warns at 80 % and 100 %",
        |s, v| {
            s.link_allowance = Some(data_volume(v)?);
            Ok(())
        },
    ),
    row(
        "cluster-cidr",
        Group::Network,
        List,
        "CIDR",
        Some("10.42.0.0/16"),
        Server,
        "CIDR for Pod IPs",
        |s, v| {
            s.cluster_cidrs.push(net(v)?);
            Ok(())
        },
    ).cluster_wide(Scope::Permanent, |s| joined(s.cluster_cidrs.iter().map(IpNet::trunc))),
    row(
        "service-cidr",
        Group::Network,
        List,
        "CIDR",
        Some("10.43.0.0/16"),
        Server,
        "CIDR for Service IPs",
        |s, v| {
            s.service_cidrs.push(net(v)?);
            Ok(())
        },
    ).cluster_wide(Scope::Permanent, |s| joined(s.service_cidrs.iter().map(IpNet::trunc))),
    row(
        "service-node-port-range",
        Group::Network,
        One,
        "FROM-TO",
        Some("30000-32767"),
        Server,
        "Port range for NodePort Services",
        |s, v| {
            s.service_node_ports = port_range(v)?;
            Ok(())
        },
    ).cluster_wide(Scope::Servers, |s| format!("{}-{}", s.service_node_ports.0, s.service_node_ports.1)),
    row(
        "cluster-dns",
        Group::Network,
        List,
        "IP",
        None,
        Server,
        "ClusterIP of the DNS Service (default: the tenth address of the Service CIDR)",
        |s, v| {
            s.cluster_dns.push(unicast_address(v)?);
            Ok(())
        },
    ).cluster_wide(Scope::Servers, |s| joined(s.cluster_dns_address())),
    row(
        "cluster-domain",
        Group::Network,
        One,
        "DOMAIN",
        Some("cluster.local"),
        Server,
        "DNS domain of the cluster",
        |s, v| {
            s.cluster_domain = domain(v)?;
            Ok(())
        },
    ).cluster_wide(Scope::Permanent, |s| s.cluster_domain.clone()),
    row(
        "write-kubeconfig",
        Group::Api,
        One,
        "FILE",
        Some("/etc/sampan/sampan.yaml"),
        Server,
        "Write the admin kubeconfig to this file",
        |s, v| set(&mut s.write_kubeconfig, v),
    )
    .alias("SAMPAN_KUBECONFIG_OUTPUT"),
    row(
        "write-kubeconfig-mode",
        Group::Api,
        One,
        "MODE",
        Some("600"),
        Server,
        "File mode of the admin kubeconfig",
        |s, v| {
            s.write_kubeconfig_mode = file_mode(v)?;
            Ok(())
        },
    ).common()
    .alias("SAMPAN_KUBECONFIG_MODE"),
    row(
        "write-kubeconfig-group",
        Group::Api,
        One,
        "GROUP",
        None,
        Server,
        "Group (name or GID) that owns the admin kubeconfig; combine with mode 640",
        |s, v| {
            s.write_kubeconfig_group = Some(non_empty(v)?);
            Ok(())
        },
    )
    .alias("SAMPAN_KUBECONFIG_GROUP"),
    row(
        "disable-agent",
        Group::Components,
        Switch,
        "",
        Some("false"),
        Server,
        "Run only the control plane: no kubelet, containers or network changes, and no need for root",
        |s, v| {
            s.disable_agent = boolean(v)?;
            Ok(())
        },
    ),
    row(
        "disable-scheduler",
        Group::Components,
        Switch,
        "",
        Some("false"),
        Server,
        "Disable the scheduler",
        |s, v| {
            s.disable_scheduler = boolean(v)?;
            Ok(())
        },
    ),
    row(
        "disable-controller-manager",
        Group::Components,
        Switch,
        "",
        Some("false"),
        Server,
        "Disable the controller manager",
        |s, v| {
            s.disable_controller_manager = boolean(v)?;
            Ok(())
        },
    ),
    row(
        "disable",
        Group::Components,
        List,
        "COMPONENT",
        None,
        Both,
        "Component to disable, such as traefik or servicelb",
        |s, v| {
            s.disable.push(v.to_ascii_lowercase());
            Ok(())
        },
    ).common().cluster_wide(Scope::Servers, |s| joined(&s.disable)),
    row(
        "disable-kube-proxy",
        Group::Components,
        Switch,
        "",
        Some("false"),
        Both,
        "The same as --disable=kube-proxy",
        |s, v| {
            s.disable
                .extend(boolean(v)?.then(|| "kube-proxy".to_owned()));
            Ok(())
        },
    ),
    row(
        "disable-network-policy",
        Group::Components,
        Switch,
        "",
        Some("false"),
        Server,
        "The same as --disable=network-policy",
        |s, v| {
            s.disable
                .extend(boolean(v)?.then(|| "network-policy".to_owned()));
            Ok(())
        },
    ),
    row(
        "disable-helm-controller",
        Group::Components,
        Switch,
        "",
        Some("false"),
        Server,
        "The same as --disable=helm-controller",
        |s, v| {
            s.disable
                .extend(boolean(v)?.then(|| "helm-controller".to_owned()));
            Ok(())
        },
    ),
    row(
        "default-local-storage-path",
        Group::Node,
        One,
        "DIR",
        None,
        Both,
        "Directory for new local-path volumes; a server's value applies to every node that sets none (default: DATA-DIR/storage)",
        |s, v| {
            s.local_storage_path = Some(absolute_directory(v)?);
            Ok(())
        },
    ),
    row(
        "shutdown-flush-timeout",
        Group::Node,
        One,
        "DURATION",
        Some("10m"),
        Both,
        "Max time that a shutdown waits for replicated volumes to write their data to disk",
        |s, v| {
            s.shutdown_flush_timeout = crate::units::duration(v).ok_or("expected a duration such as 2m30s")?;
            Ok(())
        },
    ),
    row(
        "lb-pool",
        Group::Network,
        List,
        "RANGE",
        None,
        Server,
        "Free addresses of the nodes' network, as FIRST-LAST or a CIDR; each LoadBalancer Service gets one (default: Services share the node IPs)",
        |s, v| {
            s.lb_pool.push(address_range(v)?);
            Ok(())
        },
    ).cluster_wide(Scope::Servers, |s| joined(s.lb_pool.iter().map(|range| format!("{}-{}", range.start(), range.end())))),
    row(
        "api-vip",
        Group::Api,
        One,
        "IP",
        None,
        Server,
        "Free address of the servers' network at which one live server serves the API; it is added to the API server's certificate",
        |s, v| {
            s.api_vip = Some(node_address(v)?);
            Ok(())
        },
    ).cluster_wide(Scope::Servers, |s| joined(s.api_vip)),
    row(
        "container-runtime-endpoint",
        Group::Runtime,
        One,
        "SOCKET",
        None,
        Both,
        "CRI socket of an external container runtime (default: sampan runs its own containerd)",
        |s, v| {
            s.container_runtime_endpoint = Some(socket_path(v)?);
            Ok(())
        },
    ),
    row(
        "private-registry",
        Group::Runtime,
        One,
        "FILE",
        Some("/etc/sampan/registries.yaml"),
        Both,
        "Registry configuration (mirrors, TLS, credentials); the file is optional",
        |s, v| {
            s.private_registry = PathBuf::from(non_empty(v)?);
            Ok(())
        },
    ),
    row(
        "disable-default-registry-endpoint",
        Group::Runtime,
        Switch,
        "",
        Some("false"),
        Both,
        "Do not fall back to a registry itself when its mirrors fail",
        |s, v| {
            s.disable_default_registry_endpoint = boolean(v)?;
            Ok(())
        },
    ),
    row(
        "snapshotter",
        Group::Runtime,
        One,
        "NAME",
        None,
        Both,
        "containerd snapshotter: overlayfs, native, btrfs or zfs (default: overlayfs, or native where no overlay can be mounted)",
        |s, v| {
            s.snapshotter = Some(snapshotter(v)?);
            Ok(())
        },
    ),
    row(
        "default-runtime",
        Group::Runtime,
        One,
        "NAME",
        None,
        Both,
        "OCI runtime of new Pods: runc, or crun where it passes a trial (default: runc)",
        |s, v| {
            s.default_runtime = Some(DefaultRuntime::parse(v)?);
            Ok(())
        },
    ),
    row(
        "pause-image",
        Group::Runtime,
        One,
        "IMAGE",
        None,
        Both,
        "Sandbox image to use instead of the built-in one",
        |s, v| {
            s.pause_image = Some(non_empty(v)?);
            Ok(())
        },
    ),
    row(
        "resolv-conf",
        Group::Network,
        One,
        "FILE",
        None,
        Both,
        "resolv.conf with the upstream resolvers for Pods and cluster DNS (default: /etc/resolv.conf)",
        |s, v| {
            s.resolv_conf = Some(PathBuf::from(non_empty(v)?));
            Ok(())
        },
    ),
    row(
        "kubelet-arg",
        Group::Components,
        Many,
        "NAME=VALUE",
        None,
        Both,
        "Kubelet argument, for example max-pods=200",
        arguments::kubelet,
    ),
    row(
        "kube-apiserver-arg",
        Group::Components,
        Many,
        "NAME=VALUE",
        None,
        Server,
        "API server argument, for example audit-log-path=FILE",
        arguments::api_server,
    ),
    row(
        "kube-scheduler-arg",
        Group::Components,
        Many,
        "NAME=VALUE",
        None,
        Server,
        "Scheduler argument, for example config=FILE",
        arguments::scheduler,
    ),
    row(
        "kube-controller-manager-arg",
        Group::Components,
        Many,
        "NAME=VALUE",
        None,
        Server,
        "Controller manager argument, for example bind-address=0.0.0.0",
        arguments::controller_manager,
    ),
    row(
        "kube-proxy-arg",
        Group::Components,
        Many,
        "NAME=VALUE",
        None,
        Both,
        "kube-proxy argument, for example metrics-bind-address=0.0.0.0",
        arguments::kube_proxy,
    ),
    row(
        "debug",
        Group::General,
        Switch,
        "",
        Some("false"),
        Both,
        "Enable debug logging",
        |s, v| {
            s.debug = boolean(v)?;
            Ok(())
        },
    ).common(),
];

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::HashSet;

    #[test]
    fn names_are_unique_and_legal() {
        let mut seen = HashSet::new();
        for row in OPTIONS {
            assert!(seen.insert(row.name), "{} twice", row.name);
            assert!(
                row.name
                    .bytes()
                    .all(|b| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'-'),
                "{}",
                row.name
            );
            assert_eq!(row.value.is_empty(), row.arity == Switch, "{}", row.name);
            assert!(!row.help.ends_with('.'), "{}", row.name);
        }
    }

    #[test]
    fn defaults_are_accepted_by_their_own_rows() {
        for row in OPTIONS {
            if let Some(default) = row.default {
                assert_eq!(
                    (row.apply)(&mut Settings::default(), default),
                    Ok(()),
                    "{}",
                    row.name
                );
            }
        }
    }

    #[test]
    fn bad_values_are_refused() {
        for (name, value) in [
            ("https-listen-port", "70000"),
            ("cluster-cidr", "10.42.0.0"),
            ("service-node-port-range", "200-100"),
            ("node-taint", "a=b:Nonsense"),
            ("write-kubeconfig-mode", "999"),
            ("kube-apiserver-arg", "token-auth-flie=/x"),
            ("kube-scheduler-arg", "policy=/x"),
            ("server", "http://x"),
            ("node-name", "Upper"),
            ("node-ip", "host"),
            ("debug", "maybe"),
            ("snapshotter", "stargz"),
            ("default-runtime", "nvidia"),
            ("certificate-lifetime", "5s"),
            ("certificate-lifetime", "long"),
        ] {
            let row = find(name).expect("the row exists");
            assert!(
                (row.apply)(&mut Settings::default(), value).is_err(),
                "{name}={value}"
            );
        }
    }
}
