//! Connects the list of problems to this server, for the components that show or send it.

use std::io::ErrorKind;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use k8s_openapi::api::core::v1::Pod;
use sampan_apiserver::streams::Relay;
use sampan_client::Client;
use sampan_cluster::ha::members::{MemberList, MemberView};
use sampan_cluster::ha::store::MemberStore;
use sampan_diagnose::facts::Fact;
use sampan_diagnose::{Failure, Query, Source};
use sampan_ingress::traffic::PROBE_USER_AGENT;
use sampan_net::health::Health;
use sampan_network::policy::DROPS_METRIC;
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::controlplane::ControlPlane;

const MAX_LOG_BYTES: usize = 64 << 10;
const MAX_METRICS_BYTES: usize = 4 << 20;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// `client` needs the rules that [`sampan_diagnose::problems`] exports.
pub(crate) fn source(plane: &ControlPlane, client: Client) -> Source {
    let health = plane.health.clone();
    let store = plane.datastore.member();
    let store = store.map(|member| Arc::clone(&member.store));
    let routes = move |query: Query| -> BoxFuture<'static, Fact> {
        match query {
            Query::Members => Box::pin(members(store.clone())),
            Query::ReadyzCheck(name) => Box::pin(readyz(health.clone(), format!("/readyz/{name}"))),
            _ => Box::pin(readyz(health.clone(), "/readyz".to_owned())),
        }
    };
    Source::in_process(client, Arc::new(routes), &plane.local_url)
}

/// Like [`source`], and finds the causes that only a log or a port shows. The in-process transport has no streams, so the
/// logs of the Pods that `client` may read come from their kubelets.
pub(crate) fn source_with_logs(plane: &ControlPlane, client: Client) -> Source {
    let relay = Arc::clone(&plane.relay);
    let reader = client.clone();
    let pods = move |query: Query| -> BoxFuture<'static, Fact> {
        match query {
            // Only a node has a route to Pods.
            Query::Port {
                namespace,
                pod,
                port,
                ..
            } if relay.own_node().is_some() => {
                Box::pin(connect(reader.clone(), namespace, pod, port))
            }
            Query::FrontPage {
                namespace,
                pod,
                port,
                is_tls,
            } => Box::pin(front_page(Arc::clone(&relay), namespace, pod, port, is_tls)),
            Query::PolicyDrops(node) => Box::pin(policy_drops(Arc::clone(&relay), node)),
            _ => Box::pin(log(Arc::clone(&relay), reader.clone(), query)),
        }
    };
    source(plane, client).with_pods(Arc::new(pods))
}

/// Opens a connection to a Pod and sends nothing. A refusal is worded as the API server's proxy words it.
async fn connect(client: Client, namespace: String, pod: String, port: i64) -> Fact {
    let object: Pod = client.get(Some(&namespace), &pod).await?;
    // The address of a node at another site may be a stranger's here.
    let is_on_host = object
        .spec
        .is_some_and(|spec| spec.host_network == Some(true));
    let address = object
        .status
        .and_then(|status| status.pod_ip?.parse::<IpAddr>().ok());
    let address = address.filter(|address| !is_on_host && sampan_diagnose::is_remote(*address));
    let Some(socket) = address.zip(u16::try_from(port).ok()) else {
        return Err(Failure::Unreachable(format!(
            "Pod {pod} has no address of its own"
        )));
    };

    match timeout(CONNECT_TIMEOUT, TcpStream::connect(socket)).await {
        Ok(Ok(_)) => Ok(serde_json::Value::Null),
        Ok(Err(error)) if error.kind() == ErrorKind::ConnectionRefused => {
            let text = "error trying to reach service: cannot connect: connection refused";
            Err(Failure::Status(503, text.to_owned()))
        }
        Ok(Err(error)) => Err(Failure::Unreachable(error.to_string())),
        Err(_) => Err(Failure::Timeout(CONNECT_TIMEOUT)),
    }
}

async fn front_page(
    relay: Arc<Relay>,
    namespace: String,
    pod: String,
    port: i64,
    is_tls: bool,
) -> Fact {
    let scheme = if is_tls { "https" } else { "http" };
    let port = port.to_string();
    let status = relay.pod_front_page((&namespace, &pod), scheme, &port, PROBE_USER_AGENT);
    let status = status.await.map_err(sampan_client::Error::from)?;
    Ok(status.as_u16().into())
}

/// The lines of a node's metrics that count what NetworkPolicies have dropped.
async fn policy_drops(relay: Arc<Relay>, node: String) -> Fact {
    let metrics = kubelet_text(&relay, &node, "/metrics", MAX_METRICS_BYTES).await?;
    let lines = metrics.split_inclusive('\n');
    Ok(String::from_iter(lines.filter(|line| line.starts_with(DROPS_METRIC))).into())
}

async fn log(relay: Arc<Relay>, client: Client, query: Query) -> Fact {
    let Query::Log {
        namespace,
        pod,
        container,
        previous,
        lines,
    } = query
    else {
        return Err(Failure::Status(404, format!("{query} is no log")));
    };
    let object: Pod = client.get(Some(&namespace), &pod).await?;
    let node = object
        .spec
        .and_then(|spec| spec.node_name)
        .unwrap_or_default();
    let path = format!(
        "/containerLogs/{namespace}/{pod}/{container}?previous={previous}&tailLines={lines}&limitBytes={MAX_LOG_BYTES}"
    );
    Ok(kubelet_text(&relay, &node, &path, MAX_LOG_BYTES)
        .await?
        .into())
}

async fn kubelet_text(
    relay: &Relay,
    node: &str,
    path: &str,
    max_bytes: usize,
) -> Result<String, Failure> {
    let response = relay.kubelet_request(node, http::Method::GET, path, Bytes::new());
    let response = response.await.map_err(sampan_client::Error::from)?;
    let status = response.status();
    if !status.is_success() {
        return Err(Failure::Status(
            status.as_u16(),
            format!("node {node} responded with {status}"),
        ));
    }
    let body = axum::body::to_bytes(axum::body::Body::new(response.into_body()), max_bytes).await;
    let body = body.map_err(|error| Failure::Unreachable(error.to_string()))?;
    Ok(String::from_utf8_lossy(&body).into_owned())
}

async fn members(store: Option<Arc<MemberStore>>) -> Fact {
    let list = member_list(store).await;
    serde_json::to_value(list).map_err(|error| Failure::Unreachable(error.to_string()))
}

pub(crate) async fn member_list(store: Option<Arc<MemberStore>>) -> MemberList {
    let mut list = MemberList::default();
    if let Some(store) = store {
        for status in store.current_members().await {
            let mut view = MemberView::from(status);
            view.etcd = store.is_etcd();
            list.members.push(view);
        }
    }
    list.members.sort_by(|a, b| a.name.cmp(&b.name));
    list
}

async fn readyz(health: Health, path: String) -> Fact {
    let Some(response) = health.respond(&path, "verbose") else {
        return Err(Failure::Status(404, format!("{path} does not exist")));
    };
    let status = response.status();
    let body = axum::body::to_bytes(axum::body::Body::new(response.into_body()), usize::MAX).await;
    let text = String::from_utf8_lossy(&body.unwrap_or_default()).into_owned();
    match status.is_success() {
        true => Ok(text.into()),
        false => Err(Failure::Status(status.as_u16(), text)),
    }
}
