//! Forwards requests of in-process components to extension API servers.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use sampan_api::{GroupVersionResource, Reason, Status, UserInfo, Verb};
use sampan_client::{Credentials, Error, HttpsTransport, Transport as _};
use sampan_net::Dialer;

use super::table::ApiServiceEntry;
use super::{Aggregation, identity};
use crate::content::Content;
use crate::registry::hooks::Delegate;
use crate::registry::server::no_such_resource;
use crate::request::{ApiRequest, Reply};

impl Delegate for Aggregation {
    fn serves(&self, resource: &GroupVersionResource) -> bool {
        let table = self.table();
        let one = table.of_version(&resource.group, &resource.version);
        one.is_some_and(|one| one.backend.is_some())
    }

    fn handle(&self, request: ApiRequest) -> BoxFuture<'_, Result<Reply, Status>> {
        Box::pin(self.send(request))
    }
}

impl Aggregation {
    async fn send(&self, request: ApiRequest) -> Result<Reply, Status> {
        let resource = &request.request.target.resource;
        let table = self.table();
        let one = table.of_version(&resource.group, &resource.version);
        let one = one.filter(|one| one.backend.is_some());
        let one = one.ok_or_else(no_such_resource)?;
        if !one.available {
            return Err(unavailable("service unavailable"));
        }
        let status_of = |error: Error| {
            if matches!(error, Error::Unreachable(_)) {
                self.recheck(&one.name);
            }
            status_of(error)
        };
        let transport = self.transport(one, &request.user).map_err(status_of)?;
        let api_version = resource.api_version();
        match request.request.verb {
            Verb::List => {
                let row = self.core.registry.by_gvr(resource);
                let kind = row.map_or("List".to_owned(), |row| row.list_kind.to_string());
                let list = transport.list(request.request).await.map_err(status_of)?;
                Ok(Reply::List {
                    kind,
                    api_version,
                    list: list.map(Content::from),
                    warnings: Vec::new(),
                })
            }
            Verb::Watch => {
                let events = transport.watch(request.request).await;
                events.map(Reply::Watch).map_err(status_of)
            }
            _ => {
                let object = transport.send(request.request).await.map_err(status_of)?;
                Ok(Reply::Object {
                    code: 200,
                    object,
                    warnings: Vec::new(),
                })
            }
        }
    }

    fn transport(&self, one: &ApiServiceEntry, user: &UserInfo) -> Result<HttpsTransport, Error> {
        let Some(backend) = &one.backend else {
            return Err(Error::Unreachable("the APIService is local".to_owned()));
        };
        let headers = identity::headers(user);
        let key = (one.name.clone(), format!("{headers:?}"));
        if let Some(known) = self.clients.lock().transports.get(&key) {
            return Ok(known.clone());
        }
        let credentials = Credentials::OnBehalf {
            identity: self.identity(),
            user: headers,
        };
        let transport = HttpsTransport::with_servers(
            vec![backend.url()],
            backend.trust(),
            &credentials,
            "kube-apiserver",
            Arc::clone(&self.services) as Arc<dyn Dialer>,
        )?;
        let mut clients = self.clients.lock();
        clients.transports.insert(key, transport.clone());
        Ok(transport)
    }
}

fn unavailable(message: &str) -> Status {
    Status::new(Reason::ServiceUnavailable, message)
}

fn status_of(error: Error) -> Status {
    match error {
        Error::Api(status) => status,
        Error::Unreachable(why) => unavailable(&format!("error trying to reach service: {why}")),
        Error::Malformed(why) => Status::internal(why),
    }
}
