//! The transport of components in this process: the same pipeline, below HTTP and JSON decoding.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use sampan_api::{Status, UserInfo};
use sampan_client::{Error, List, Request, Transport, WatchStream};
use sampan_store::Term;
use tokio::sync::watch;

use crate::audit::Auditor;
use crate::audit::policy::Level;
use crate::content::Content;
use crate::request::{ApiRequest, Pipeline, Reply, require_resource_version, store_failed};

mod audit;

/// The term in which a leader-only component runs; `None` while it is not meant to run.
pub type Fence = watch::Receiver<Option<Term>>;

/// An in-process transport for one user.
pub struct InProcess<P> {
    pipeline: P,
    auditor: Option<Arc<Auditor>>,
    user: Arc<UserInfo>,
    fence: Option<Fence>,
    /// Only for tests of what the API allows its external clients. Components must name a resourceVersion, so that none
    /// replaces an object that is newer than its copy.
    allows_unconditional_updates: bool,
}

impl<P: Pipeline> InProcess<P> {
    pub fn new(
        pipeline: P,
        auditor: Option<Arc<Auditor>>,
        user: UserInfo,
        fence: Option<Fence>,
    ) -> Self {
        Self {
            pipeline,
            auditor,
            user: Arc::new(user),
            fence,
            allows_unconditional_updates: false,
        }
    }

    #[cfg(test)]
    pub(crate) fn external(pipeline: P, user: UserInfo) -> Arc<dyn Transport> {
        Arc::new(Self {
            allows_unconditional_updates: true,
            ..Self::new(pipeline, None, user, None)
        })
    }

    fn ask(&self, request: Request) -> BoxFuture<'static, Result<Reply, Status>> {
        if !self.allows_unconditional_updates
            && let Err(refusal) = require_resource_version(&request)
        {
            return Box::pin(async { Err(refusal) });
        }
        // A leader's own writes need no barrier: they are refused unless it still leads.
        if let Some(fence) = self.fence.as_ref().filter(|_| !request.verb.is_read_only()) {
            return match *fence.borrow() {
                Some(term) => self.audited(request, Some(term)),
                None => Box::pin(async { Err(store_failed(sampan_store::Error::NotLeader)) }),
            };
        }
        let answer = self.audited(request, None);
        match self.pipeline.barrier() {
            Some(barrier) => Box::pin(async move {
                barrier.await?;
                answer.await
            }),
            None => answer,
        }
    }

    fn audited(
        &self,
        request: Request,
        fence: Option<Term>,
    ) -> BoxFuture<'static, Result<Reply, Status>> {
        let name = program_of(&self.user.username);
        let auditor = self.auditor.as_ref();
        let record = auditor.map(|auditor| audit::begin(auditor, &self.user, &request, name));
        let record = record.unwrap_or_default();
        let answer = self.pipeline.handle(ApiRequest {
            user: self.user.clone(),
            user_agent: name.to_owned(),
            request,
            strict_errors: Vec::new(),
            record: record.clone(),
            authorized: false,
            fence,
        });
        if record.level() == Level::None {
            return answer;
        }
        Box::pin(async move {
            record.received().await?;
            audit::answered(record, answer.await).await
        })
    }
}

/// The field manager name of an in-process user. Each controller has its own identity, but external tools know them as
/// one program and name it in their settings.
fn program_of(username: &str) -> &str {
    if username.starts_with("system:serviceaccount:kube-system:") {
        return "kube-controller-manager";
    }
    username.rsplit(':').next().unwrap_or(username)
}

fn unexpected() -> Error {
    Error::Malformed("the response type does not match the request".to_owned())
}

impl<P: Pipeline> Transport for InProcess<P> {
    fn send(&self, request: Request) -> BoxFuture<'static, Result<Bytes, Error>> {
        let answer = self.ask(request);
        Box::pin(async move {
            match answer.await? {
                Reply::Object { object, .. } => Ok(object),
                Reply::List {
                    kind,
                    api_version,
                    list,
                    ..
                } => Ok(render(&kind, &api_version, &list)),
                Reply::Watch(_) => Err(unexpected()),
            }
        })
    }

    fn list(&self, request: Request) -> BoxFuture<'static, Result<List, Error>> {
        let metadata_only = request.options.metadata_only;
        let answer = self.ask(request);
        Box::pin(async move {
            match answer.await? {
                Reply::List { list, .. } if metadata_only => {
                    Ok(list.map(|item| item.outline().clone()))
                }
                Reply::List { list, .. } => Ok(list.map(Content::into_bytes)),
                _ => Err(unexpected()),
            }
        })
    }

    fn watch(&self, request: Request) -> BoxFuture<'static, Result<WatchStream, Error>> {
        let answer = self.ask(request);
        Box::pin(async move {
            match answer.await? {
                Reply::Watch(stream) => Ok(stream),
                _ => Err(unexpected()),
            }
        })
    }
}

/// A list as one document (the response to a deletecollection).
fn render(kind: &str, api_version: &str, list: &List<Content>) -> Bytes {
    let mut text = format!(
        "{{\"kind\":{kind:?},\"apiVersion\":{api_version:?},\"metadata\":{{\"resourceVersion\":{:?}}},\"items\":[",
        list.resource_version
    )
    .into_bytes();
    for (index, item) in list.items.iter().enumerate() {
        if index > 0 {
            text.push(b',');
        }
        text.extend_from_slice(&item.bytes());
    }
    text.extend_from_slice(b"]}");
    Bytes::from(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn controllers_are_one_program() {
        let controller = "system:serviceaccount:kube-system:deployment-controller";
        assert_eq!(program_of(controller), "kube-controller-manager");
        assert_eq!(program_of("system:kube-scheduler"), "kube-scheduler");
    }
}
