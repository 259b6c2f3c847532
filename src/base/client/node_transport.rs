//! The transport of an agent's components, which keeps the node's traffic low. See
//! `docs/decisions/0375-agent-traffic.md`.

use bytes::Bytes;
use futures_util::future::BoxFuture;
use sampan_api::Verb;
use sampan_api::link::Link;

use crate::https::{HttpsTransport, render};
use crate::shared_watches::SharedWatches;
use crate::transport::{Error, List, Request, Transport, WatchStream};

/// The query parameter with which a node asks for only what it uses. Older servers ignore it.
pub const NODE_VIEW: &str = "nodeView";
/// The value of [`NODE_VIEW`] that also asks for compression.
pub const COMPRESSED: &str = "gzip";
const UNCOMPRESSED: &str = "plain";

/// Every component that may watch these gets the same objects. Pods and Secrets are reduced for some.
const SAME_FOR_ALL: [&str; 4] = ["endpointslices", "namespaces", "nodes", "services"];
/// Opening all watches again costs a metered node as much as half an idle hour.
const METERED_WATCH_SECONDS: u64 = 12 * 3600;

#[derive(Clone)]
pub struct NodeTransport {
    pub inner: HttpsTransport,
    pub user: String,
    pub link: Link,
    /// The same for all components of the node.
    pub watches: SharedWatches,
}

impl NodeTransport {
    fn with_view(&self, mut request: Request) -> Request {
        let view = match self.link {
            Link::Lan | Link::Wan => UNCOMPRESSED,
            Link::Metered => COMPRESSED,
        };
        let parameter = (NODE_VIEW.to_owned(), view.to_owned());
        request.options.other.push(parameter);
        request
    }
}

/// What equal watches have in common; `None` for one that starts with the existing objects, which come in no order.
fn sharing_key(user: &str, request: &Request) -> Option<String> {
    let mut options = request.options.clone();
    let from: u64 = options.resource_version.take()?.parse().ok()?;
    if from == 0 || options.send_initial_events.is_some() {
        return None;
    }
    let is_same_for_all = SAME_FOR_ALL.contains(&&*request.target.resource.resource);
    let user = if is_same_for_all { "" } else { user };
    let path = render::path(&request.target);
    Some(format!("{user} {path}{}", render::query(&options)))
}

impl Transport for NodeTransport {
    fn send(&self, request: Request) -> BoxFuture<'static, Result<Bytes, Error>> {
        if request.verb == Verb::Patch {
            return self.inner.send(self.with_view(request));
        }
        self.inner.send(request)
    }

    fn list(&self, request: Request) -> BoxFuture<'static, Result<List, Error>> {
        self.inner.list(self.with_view(request))
    }

    fn watch(&self, mut request: Request) -> BoxFuture<'static, Result<WatchStream, Error>> {
        // A watch outlives the permission that it was opened with, so those of Secrets keep the server's timeout.
        if self.link == Link::Metered && request.target.resource.resource != "secrets" {
            let timeout = &mut request.options.timeout_seconds;
            timeout.get_or_insert(METERED_WATCH_SECONDS);
        }
        let key = sharing_key(&self.user, &request);
        let watches = self.watches.clone();
        let opened = self.inner.watch(self.with_view(request));
        Box::pin(async move {
            let events = opened.await?;
            Ok(match key {
                Some(key) => watches.share(key, events),
                None => events,
            })
        })
    }

    fn start_over(&self) {
        self.watches.seal();
        self.inner.start_over();
    }
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::{Node, Pod, Secret};
    use sampan_api::Options;

    use super::*;
    use crate::client::{Resource, target_of};
    use crate::transport::Body;

    fn key<K: Resource>(user: &str, from: &str, fields: Option<&str>) -> Option<String> {
        let request = Request {
            verb: Verb::Watch,
            target: target_of::<K>(None, None),
            options: Options {
                resource_version: Some(from.to_owned()),
                field_selector: fields.map(str::to_owned),
                ..Options::default()
            },
            body: Body::None,
        };
        sharing_key(user, &request)
    }

    #[test]
    fn components_share_only_what_the_server_sends_to_each_alike() {
        let nodes = key::<Node>("proxy", "5", None);
        assert!(nodes.is_some());
        assert_eq!(nodes, key::<Node>("network", "9", None));
        assert_ne!(nodes, key::<Node>("proxy", "5", Some("metadata.name=a")));
        assert_eq!(key::<Node>("proxy", "0", None), None);
        assert_eq!(key::<Node>("proxy", "", None), None);

        assert_eq!(
            key::<Pod>("kubelet", "5", None),
            key::<Pod>("kubelet", "9", None)
        );
        assert_ne!(
            key::<Pod>("kubelet", "5", None),
            key::<Pod>("policy", "5", None)
        );
        assert_ne!(
            key::<Secret>("kubelet", "5", None),
            key::<Secret>("ingress", "5", None)
        );
    }
}
