//! The health gate: starts a Pod on this node, and from its network namespace connects to a Service and resolves a name.
//!
//! The Pod runs the sandbox image, so nothing is pulled. An agent may not create Pods, and uses a static one.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpStream, UdpSocket};
use std::path::PathBuf;
use std::time::Duration;

use anyhow::Context as _;
use k8s_openapi::api::core::v1::Pod;
use sampan_client::Resource as _;
use sampan_client::{Client, DeleteOptions, HttpsTransport, ListParams};
use sampan_cluster::info;
use sampan_config::Settings;
use sampan_config::settings::nth_address;
use sampan_netlink::namespace::Namespace;
use sampan_types::keys::HEALTH_GATE;
use serde_json::json;
use tokio::time::Instant;

const NAMESPACE: &str = "kube-system";
/// In the container's environment, by which its process is found.
/// The account of the test Pod.
const POD_USER: u32 = 65535;
const VARIABLE: &str = "SAMPAN_HEALTH_GATE";
const POLL_INTERVAL: Duration = Duration::from_millis(200);
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

pub fn static_pod_path(settings: &Settings) -> PathBuf {
    let mut kubelet = sampan_kubelet::Settings::new("", settings.agent_dir());
    // Invalid arguments are reported when the node starts.
    drop(sampan_kubelet::arguments::apply(
        &mut kubelet,
        &settings.kubelet_args,
    ));
    kubelet.static_pods.join("sampan-health-gate.json")
}

pub struct Gate<'a> {
    pub settings: &'a Settings,
    /// The administrator or the node.
    pub client: &'a Client,
    /// The connection to this machine, if it is a witness.
    pub witness: Option<&'a HttpsTransport>,
    /// The client is the node.
    pub is_agent: bool,
    pub is_disabled: sampan_config::IsDisabled<'a>,
}

impl Gate<'_> {
    /// Returns the names of the checks that apply to this machine, all of which passed. Call [`Gate::clean_up`] afterwards.
    pub async fn run(&self, timeout: Duration) -> anyhow::Result<Vec<&'static str>> {
        let (settings, client) = (self.settings, self.client);
        let mut checks = Checks {
            deadline: Instant::now() + timeout,
            passed: Vec::new(),
        };
        if let Some(witness) = self.witness {
            let is_ready = async || Ok(witness.get_path("/readyz").await?);
            checks.pass("quorum", is_ready).await?;
            return Ok(checks.passed);
        }
        let id = format!("{:08x}", rand::random::<u32>());
        let pod = self.pod(&id)?;
        let name = pod.metadata.name.as_deref().unwrap_or_default();
        let api = async || match self.is_agent {
            true => Ok(info::read(client).await.map(drop)?),
            false => match client.create(&pod).await {
                Err(error) if !error.is_already_exists() => Err(error.into()),
                _ => Ok(()),
            },
        };
        checks.pass("API", api).await?;
        if self.is_agent {
            let path = static_pod_path(settings);
            sampan_pki::files::write_atomic(&path, &serde_json::to_vec(&pod)?, 0o600)?;
        } else if !settings.disable_scheduler {
            let scheduled = async || {
                let pod: Pod = client.get(Some(NAMESPACE), name).await?;
                is_scheduled(&pod, !settings.disable_agent)
            };
            checks.pass("scheduling", scheduled).await?;
        }
        if settings.disable_agent {
            return Ok(checks.passed);
        }
        let started = async || {
            network_of(&id).context(
                "the test Pod's container does not run; see `kubectl -n kube-system get events`",
            )
        };
        let network = checks.pass("Pod start", started).await?;

        if (self.is_disabled)("kube-proxy") {
            return Ok(checks.passed);
        }
        let cluster = info::read(client).await?;
        let range = cluster.service_cidrs.first().context("no Service range")?;
        let service = nth_address(&range.parse()?, 1).context("no Service address")?;
        let connect = async || {
            let address = SocketAddr::new(service, 443);
            let connected = network.run(|| TcpStream::connect_timeout(&address, PROBE_TIMEOUT))?;
            connected.with_context(|| format!("cannot connect to {address}"))
        };
        checks.pass("Pod to Service", connect).await?;
        if let Some(server) = cluster.cluster_dns.first()
            && !(self.is_disabled)("dns")
        {
            let server = SocketAddr::new(server.parse()?, 53);
            let name = format!("kubernetes.default.svc.{}", cluster.cluster_domain);
            let resolves = async || {
                let resolved = network.run(|| resolve(server, &name, service))?;
                resolved.with_context(|| format!("{server} does not resolve {name}"))
            };
            checks.pass("DNS", resolves).await?;
        }
        Ok(checks.passed)
    }

    /// Deletes this node's test Pods, including those of interrupted runs.
    pub async fn clean_up(&self) {
        if self.settings.witness {
            return;
        }
        if self.is_agent {
            drop(std::fs::remove_file(static_pod_path(self.settings)));
            return;
        }
        let own = ListParams::labels(format!("{HEALTH_GATE}={}", self.node_name()));
        let pods = self.client.list::<Pod>(Some(NAMESPACE), &own).await;
        for pod in pods.unwrap_or_default() {
            let (name, options) = (
                pod.metadata.name.unwrap_or_default(),
                DeleteOptions::default(),
            );
            drop(
                self.client
                    .delete::<Pod>(Some(NAMESPACE), &name, &options)
                    .await,
            );
        }
    }

    fn node_name(&self) -> String {
        let name = sampan_data_dir::stored_node_name(self.settings)
            .filter(|_| !self.settings.disable_agent);
        name.unwrap_or_else(|| "no-node".to_owned())
    }

    /// It satisfies the restricted Pod Security Standard, and also runs on a cordoned node.
    #[expect(
        clippy::disallowed_methods,
        reason = "the default image takes its place"
    )]
    fn pod(&self, id: &str) -> anyhow::Result<Pod> {
        let (settings, node) = (self.settings, self.node_name());
        let config = std::fs::read_to_string(settings.agent_dir().join("containerd/config.toml"));
        let config = config
            .ok()
            .filter(|_| settings.container_runtime_endpoint.is_none());
        let image = config
            .as_deref()
            .and_then(sandbox_image)
            .or(settings.pause_image.as_deref());
        let mut spec = json!({
            "activeDeadlineSeconds": 3600,
            "automountServiceAccountToken": false,
            "terminationGracePeriodSeconds": 0,
            "tolerations": [{"operator": "Exists"}],
            "securityContext": {"runAsNonRoot": true, "runAsUser": POD_USER, "seccompProfile": {"type": "RuntimeDefault"}},
            "containers": [{
                "name": "gate",
                "image": image.unwrap_or(sampan_kubelet::runtime::pause::NAME),
                "imagePullPolicy": "IfNotPresent",
                "env": [{"name": VARIABLE, "value": id}],
                "securityContext": {"allowPrivilegeEscalation": false, "capabilities": {"drop": ["ALL"]}},
            }],
        });
        if settings.disable_scheduler {
            spec["nodeName"] = json!(node);
        } else if !self.is_agent {
            let term = json!({"matchFields": [{"key": "metadata.name", "operator": "In", "values": [node]}]});
            let required = json!({"nodeSelectorTerms": [term]});
            spec["affinity"] = json!({"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": required}});
        }
        let metadata = json!({"name": format!("sampan-health-gate-{id}"), "namespace": NAMESPACE, "labels": {HEALTH_GATE: node}});
        let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec});
        Ok(Pod::from_tree(&pod)?)
    }
}

/// From containerd's configuration: the running version may be another than this one, with another name for the image.
fn sandbox_image(config: &str) -> Option<&str> {
    let mut lines = config.lines();
    lines.find_map(|line| line.strip_prefix("sandbox_image = \"")?.strip_suffix('"'))
}

struct Checks {
    deadline: Instant,
    passed: Vec<&'static str>,
}

impl Checks {
    /// Repeats a check until it passes, or until the deadline.
    async fn pass<T>(
        &mut self,
        name: &'static str,
        mut check: impl AsyncFnMut() -> anyhow::Result<T>,
    ) -> anyhow::Result<T> {
        let mut failure = anyhow::anyhow!("timed out");
        while let Ok(result) = tokio::time::timeout_at(self.deadline, check()).await {
            match result {
                Ok(value) => {
                    self.passed.push(name);
                    return Ok(value);
                }
                Err(error) => failure = error,
            }
            tokio::time::sleep(POLL_INTERVAL).await;
            if Instant::now() >= self.deadline {
                break;
            }
        }
        Err(failure.context(format!("the check \"{name}\" failed")))
    }
}

/// On a server without a node, any verdict shows that the scheduler works.
fn is_scheduled(pod: &Pod, has_node: bool) -> anyhow::Result<()> {
    let status = pod.status.as_ref();
    let mut conditions = status
        .into_iter()
        .flat_map(|it| it.conditions.iter().flatten());
    let verdict = conditions.find(|condition| condition.type_ == "PodScheduled");
    let verdict = verdict.context("no scheduler has looked at the test Pod")?;
    let message = verdict.message.as_deref().unwrap_or_default();
    anyhow::ensure!(verdict.status == "True" || !has_node, "{message}");
    Ok(())
}

#[expect(
    clippy::disallowed_methods,
    reason = "a process that has ended leaves /proc"
)]
fn network_of(id: &str) -> Option<Namespace> {
    let variable = format!("{VARIABLE}={id}");
    let processes = std::fs::read_dir("/proc").ok()?.flatten();
    processes.map(|entry| entry.path()).find_map(|process| {
        let environment = std::fs::read(process.join("environ")).ok()?;
        let mut variables = environment.split(|byte| *byte == 0);
        variables.find(|found| *found == variable.as_bytes())?;
        // Any account can set the variable.
        let is_pod = sampan_lock::process::runs_as(&process, &[POD_USER]);
        is_pod.then(|| Namespace::open(process.join("ns/net")).ok())?
    })
}

fn resolve(server: SocketAddr, name: &str, expected: IpAddr) -> io::Result<()> {
    let (record_type, address) = match expected {
        IpAddr::V4(address) => (1, address.octets().to_vec()),
        IpAddr::V6(address) => (28, address.octets().to_vec()),
    };
    // One question, with recursion desired.
    let mut query = vec![0, 1, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0];
    for label in name.split_terminator('.') {
        query.push(label.len().try_into().map_err(io::Error::other)?);
        query.extend(label.bytes());
    }
    query.extend([0, 0, record_type, 0, 1]);
    let any: IpAddr = match server {
        SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    let socket = UdpSocket::bind((any, 0))?;
    socket.set_read_timeout(Some(PROBE_TIMEOUT))?;
    socket.connect(server)?;
    socket.send(&query)?;
    let mut reply = [0; 512];
    let length = socket.recv(&mut reply)?;
    let answers = reply.get(query.len()..length).unwrap_or_default();
    match answers.windows(address.len()).any(|data| data == address) {
        true => Ok(()),
        false => Err(io::Error::other(format!("the reply lacks {expected}"))),
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_test_pod_runs_the_sandbox_image_of_the_running_version() {
        let released = "version = 2\n\n[plugins.cri]\nsandbox_image = \"sampan.io/pause:1\"\n";
        assert_eq!(super::sandbox_image(released), Some("sampan.io/pause:1"));
        assert_eq!(super::sandbox_image("version = 2"), None);
    }
}
