//! Lets a node start its Pods without a server, from what it last read of the API.
//!
//! [`CachingTransport`] records whatever a component watches, and what the kubelet reads to start a Pod. It replays them while no
//! server can be reached. A replayed list has no resource version, so its informer lists again as soon as a server is back.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::{FutureExt as _, TryStreamExt as _};
use parking_lot::Mutex;
use sampan_api::{Reason, Status, Verb};
use sampan_client::{Body, Client, Error, List, Request, Transport, WatchStream};
use tokio::time::Instant;

use super::offline_store::{OfflineStore, Query};

/// A server that is switched off may not even refuse connections.
const SERVER_TIMEOUT: Duration = Duration::from_secs(5);
/// For a list soon after a timeout: a component's lists come in several rounds, and each would wait again.
const OUTAGE_TIMEOUT: Duration = Duration::from_millis(200);
const OUTAGE_MEMORY: Duration = Duration::from_secs(10);
const REPLAYED: &str = "replayed";
/// These only add routes, so they count as empty if the cache lacks them. Any other missing list is waited for: an empty one
/// could lift a restriction or stop what runs.
const OPTIONAL: [&str; 8] = [
    "gatewayclasses",
    "gateways",
    "grpcroutes",
    "httproutes",
    "referencegrants",
    "tcproutes",
    "tlsroutes",
    "udproutes",
];
/// What the kubelet gets by name to start a Pod. Its other gets, such as of a VolumeAttachment, need the current state.
const READ_FOR_PODS: [&str; 6] = [
    "configmaps",
    "csidrivers",
    "persistentvolumeclaims",
    "persistentvolumes",
    "runtimeclasses",
    "secrets",
];

#[derive(Clone)]
pub(super) struct CachingTransport {
    inner: Arc<dyn Transport>,
    store: Arc<OfflineStore>,
    is_kubelet: bool,
    /// Lists for which a server has responded or is known to be back: the store may be older than their informers.
    live: Arc<Mutex<HashSet<Query>>>,
    /// When a request last waited the whole [`SERVER_TIMEOUT`].
    timed_out_at: Arc<Mutex<Option<Instant>>>,
}

impl CachingTransport {
    pub(super) fn wrap(client: &Client, store: &Arc<OfflineStore>, is_kubelet: bool) -> Client {
        Client::new(Arc::new(Self {
            inner: Arc::clone(client.transport()),
            store: Arc::clone(store),
            is_kubelet,
            live: Arc::default(),
            timed_out_at: Arc::default(),
        }))
    }

    /// `None` for a request that is not cached.
    fn query(&self, request: &Request) -> Option<Query> {
        let (target, options) = (&request.target, &request.options);
        let resource = &*target.resource.resource;
        let namespace = target.namespace.as_deref().unwrap_or_default();
        let is_of_pods = self.is_kubelet && READ_FOR_PODS.contains(&resource);
        match (request.verb, target.subresource.as_deref(), &request.body) {
            (Verb::Get, None, _) if is_of_pods => Some(Query::new(
                resource,
                namespace,
                target.name.as_deref()?,
                "get",
            )),
            // Each has its own watch, and is useless without its key. The kubelet stores the certificates.
            _ if resource == "podcertificaterequests" => None,
            // For NetworkPolicies. Stored under another name, because the node's own Pods decide which Secrets are
            // retained.
            (Verb::List | Verb::Watch, None, _)
                if resource == "pods"
                    && namespace.is_empty()
                    && options.field_selector.is_none() =>
            {
                Some(Query::new("peers", "", "", ""))
            }
            // Those of one namespace are listed only to learn whether the watch is up to date.
            (Verb::List | Verb::Watch, None, _) if resource == "networkpolicies" => namespace
                .is_empty()
                .then(|| Query::new(resource, "", "", "")),
            // DNS and the ingress each read a ConfigMap. Stored under another name, so it is not pruned with those of
            // Pods.
            (Verb::List | Verb::Watch, None, _) if !self.is_kubelet && resource == "configmaps" => {
                let fields = options.field_selector.as_deref()?;
                Some(Query::new("settings", namespace, "", fields))
            }
            // The ingress's Secrets are pruned with their Role, not with a Pod.
            (Verb::List | Verb::Watch, None, _) if !self.is_kubelet && resource == "secrets" => {
                let name = options
                    .field_selector
                    .as_deref()?
                    .strip_prefix("metadata.name=")?;
                Some(Query::new("granted", namespace, name, ""))
            }
            (Verb::List | Verb::Watch, None, _) => {
                let fields = options.field_selector.as_deref().unwrap_or_default();
                let name = fields.strip_prefix("metadata.name=").unwrap_or_default();
                let selectors = format!("{fields} {:?}", options.label_selector);
                Some(Query::new(resource, namespace, name, &selectors))
            }
            (Verb::Create, Some("token"), Body::Object(body)) if self.is_kubelet => {
                let pod = body["spec"]["boundObjectRef"]["uid"].as_str()?;
                Some(Query::new(
                    "tokens",
                    namespace,
                    pod,
                    &body["spec"].to_string(),
                ))
            }
            _ => None,
        }
    }

    fn live(&self) -> parking_lot::MutexGuard<'_, HashSet<Query>> {
        self.live.lock()
    }

    /// A list that is replayed needlessly does no harm, as its informer lists again.
    fn list_timeout(&self) -> Duration {
        match *self.timed_out_at.lock() {
            Some(at) if at.elapsed() < OUTAGE_MEMORY => OUTAGE_TIMEOUT,
            _ => SERVER_TIMEOUT,
        }
    }

    /// The server's response, or (`Err`) the stored objects if there is none in time.
    async fn or_stored<T>(
        &self,
        query: &Query,
        limit: Duration,
        mut response: BoxFuture<'static, Result<T, Error>>,
    ) -> Result<Result<T, Error>, Vec<Bytes>> {
        let early = tokio::time::timeout(limit, &mut response).await;
        if early.is_err() && limit == SERVER_TIMEOUT {
            *self.timed_out_at.lock() = Some(Instant::now());
        }
        if early
            .as_ref()
            .map_or(true, |response| response.as_ref().is_err_and(is_outage))
            && let Some(stored) = self.store.read(query).await
        {
            return Err(stored);
        }
        Ok(match early {
            Ok(response) => response,
            Err(_) => response.await,
        })
    }
}

/// A server without a quorum responds 503, and one whose clock disagrees with our certificate 401.
fn is_outage(error: &Error) -> bool {
    match error {
        Error::Api(status) => matches!(status.code, 401 | 503),
        Error::Unreachable(_) => true,
        Error::Malformed(_) => false,
    }
}

impl Transport for CachingTransport {
    fn send(&self, request: Request) -> BoxFuture<'static, Result<Bytes, Error>> {
        let (query, this) = (self.query(&request), self.clone());
        let response = self.inner.send(request);
        let Some(query) = query else { return response };
        Box::pin(async move {
            let response = match this.or_stored(&query, SERVER_TIMEOUT, response).await {
                Ok(response) => response,
                Err(mut stored) => {
                    return stored.pop().ok_or(Error::Unreachable("no response".into()));
                }
            };
            match &response {
                Ok(object) => this.store.replace(&query, std::slice::from_ref(object)),
                Err(error) if error.is_not_found() => this.store.replace(&query, &[]),
                Err(_) => {}
            }
            response
        })
    }

    fn list(&self, request: Request) -> BoxFuture<'static, Result<List, Error>> {
        let is_whole = request.options.limit.is_none() && request.options.continue_token.is_none();
        let (query, this) = (self.query(&request).filter(|_| is_whole), self.clone());
        let is_optional = OPTIONAL.contains(&&*request.target.resource.resource);
        let response = self.inner.list(request);
        let Some(query) = query else { return response };
        Box::pin(async move {
            let is_live = this.live().contains(&query);
            let response = match is_live {
                true => Ok(response.await),
                false => match this.or_stored(&query, this.list_timeout(), response).await {
                    Ok(Err(error)) if is_optional && is_outage(&error) => Err(Vec::new()),
                    response => response,
                },
            };
            match response {
                Ok(response) => response.inspect(|list| {
                    this.store.replace(&query, &list.items);
                    this.live().insert(query);
                }),
                Err(items) => {
                    tracing::info!(%query, "the API is unavailable; using the offline cache");
                    let resource_version = REPLAYED.to_owned();
                    Ok(List {
                        resource_version,
                        items,
                        ..List::default()
                    })
                }
            }
        })
    }

    fn watch(&self, mut request: Request) -> BoxFuture<'static, Result<WatchStream, Error>> {
        let Some(query) = self.query(&request) else {
            return self.inner.watch(request);
        };
        let this = self.clone();
        if request
            .options
            .resource_version
            .take_if(|version| version == REPLAYED)
            .is_some()
        {
            return Box::pin(async move {
                drop(this.inner.watch(request).await?);
                this.live().insert(query);
                Err(Status::new(Reason::Expired, "the list came from the offline cache").into())
            });
        }
        let watch = self.store.watch(query);
        let record = move |stream: WatchStream| -> WatchStream {
            Box::pin(stream.inspect_ok(move |event| watch.record(event)))
        };
        Box::pin(self.inner.watch(request).map(|stream| stream.map(record)))
    }

    fn start_over(&self) {
        self.inner.start_over();
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use k8s_openapi::api::core::v1::Service;
    use sampan_client::ListParams;
    use sampan_client::client::target_of;
    use sampan_util::Shutdown;

    use super::*;

    /// Lists one object of any resource while it is up.
    struct Server {
        is_up: bool,
    }

    fn outage<T: Send + 'static>() -> BoxFuture<'static, Result<T, Error>> {
        Box::pin(async { Err(Error::Unreachable("switched off".into())) })
    }

    impl Transport for Server {
        fn send(&self, _: Request) -> BoxFuture<'static, Result<Bytes, Error>> {
            outage()
        }

        fn list(&self, _: Request) -> BoxFuture<'static, Result<List, Error>> {
            if !self.is_up {
                return outage();
            }
            let items = vec![Bytes::from(r#"{"metadata":{"name":"one"}}"#)];
            Box::pin(async {
                Ok(List {
                    items,
                    ..List::default()
                })
            })
        }

        fn watch(&self, _: Request) -> BoxFuture<'static, Result<WatchStream, Error>> {
            outage()
        }
    }

    #[tokio::test(start_paused = true)]
    async fn after_a_timeout_lists_wait_only_briefly_for_a_while() {
        let root = std::env::temp_dir().join(format!("sampan-offline-{}", rand::random::<u64>()));
        let transport = CachingTransport {
            inner: Arc::new(Server { is_up: false }),
            store: OfflineStore::new(root),
            is_kubelet: false,
            live: Arc::default(),
            timed_out_at: Arc::default(),
        };
        assert_eq!(transport.list_timeout(), SERVER_TIMEOUT);

        let late = Box::pin(async {
            tokio::time::sleep(SERVER_TIMEOUT + Duration::from_secs(1)).await;
            Ok(())
        });
        let query = Query::new("services", "", "", "");
        let response = transport.or_stored(&query, SERVER_TIMEOUT, late).await;
        assert!(matches!(response, Ok(Ok(()))));
        assert_eq!(transport.list_timeout(), OUTAGE_TIMEOUT);
        tokio::time::sleep(OUTAGE_MEMORY).await;
        assert_eq!(transport.list_timeout(), SERVER_TIMEOUT);
    }

    #[tokio::test]
    async fn any_resource_is_replayed_and_a_missing_one_is_empty_only_if_that_is_safe() {
        let root = std::env::temp_dir().join(format!("sampan-offline-{}", rand::random::<u64>()));
        let (store, stop) = (OfflineStore::new(root.clone()), Shutdown::new());
        let count = async |is_up, resource: &'static str| {
            let client =
                CachingTransport::wrap(&Client::new(Arc::new(Server { is_up })), &store, false);
            let mut target = target_of::<Service>(None, None);
            target.resource.resource = resource.into();
            let list = client.list_raw(&target, &ListParams::default()).await;
            list.ok().map(|list| list.items.len())
        };
        let fill = async {
            count(true, "widgets").await;
            count(true, "httproutes").await;
            stop.trigger();
        };
        tokio::join!(biased; Arc::clone(&store).run(stop.clone()), fill);

        for (resource, expected) in [
            ("widgets", Some(1)),
            ("httproutes", Some(1)),
            ("gateways", Some(0)),
            ("networkpolicies", None),
            ("tlsoptions", None),
        ] {
            assert_eq!(count(false, resource).await, expected, "{resource}");
        }
        std::fs::remove_dir_all(root).unwrap();
    }
}
