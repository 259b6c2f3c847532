//! The transport-independent requests and replies that the HTTP layer exchanges with the pipeline.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::TryStreamExt as _;
use futures_util::future::BoxFuture;
use sampan_api::{Reason, Status, Target, UserInfo, Verb, meta};
use sampan_client::{Body, EventKind, List, Request, WatchStream};
use sampan_store::{Error as StoreError, Term};
use serde_json::Value;

use crate::audit::Record;
pub(crate) use crate::auth::authorizer::enforced;
pub use crate::auth::authorizer::{Attributes, Authorizer, Decision, ResourceAttributes, decide};
use crate::content::Content;

pub(crate) mod permit;
pub(crate) mod wait_time;

/// Work on this much text runs [off the async workers](sampan_util::task::cpu_bound): a few such requests would otherwise
/// block all others.
pub(crate) const LARGE_BYTES: usize = 64 << 10;

/// A request with its authenticated user.
#[derive(Debug, Clone)]
pub struct ApiRequest {
    pub user: Arc<UserInfo>,
    pub request: Request,
    /// Client's `User-Agent`, the default field manager is its first word.
    pub user_agent: String,
    /// `unknown field "…"` and `duplicate field "…"` errors from the body's text, in order; `fieldValidation` decides
    /// how they are handled. Empty for requests that were never serialized.
    pub strict_errors: Vec<String>,
    /// The audit record.
    pub record: Record,
    /// Whether the HTTP layer has already authorized exactly this request, so that no webhook is called again.
    pub(crate) authorized: bool,
    /// The request may write only during this term.
    pub(crate) fence: Option<Term>,
}

/// The API lets a client replace most kinds without a resourceVersion. A component never may: its copy comes from a
/// cache, and would undo whatever was written since.
pub(crate) fn require_resource_version(request: &Request) -> Result<(), Status> {
    match (request.verb, &request.body) {
        (Verb::Update, Body::Object(object))
            if matches!(
                meta::text(object, &["metadata", "resourceVersion"]),
                "" | "0"
            ) =>
        {
            let resource = &request.target.resource.resource;
            Err(Status::bad_request(format!(
                "a component's update of {resource} must name the resourceVersion that it replaces"
            )))
        }
        _ => Ok(()),
    }
}

impl ApiRequest {
    /// A request that the server itself makes as `user`.
    pub(crate) fn own(user: Arc<UserInfo>, request: Request) -> Result<Self, Status> {
        require_resource_version(&request)?;
        Ok(Self {
            user,
            request,
            user_agent: "kube-apiserver".to_owned(),
            strict_errors: Vec::new(),
            record: Record::default(),
            authorized: false,
            fence: None,
        })
    }
}

/// The pipeline's reply, which the HTTP layer renders in the negotiated media type.
pub enum Reply {
    Object {
        code: u16,
        /// JSON with `kind` and `apiVersion`.
        object: Bytes,
        /// Texts of `Warning` headers.
        warnings: Vec<String>,
    },
    List {
        /// `kind` of the list, for example `PodList`.
        kind: String,
        api_version: String,
        list: List<Content>,
        warnings: Vec<String>,
    },
    Watch(WatchStream),
}

impl Reply {
    /// Replaces the object, each item of the list, or the object of each event other than a bookmark.
    #[must_use]
    pub fn map_objects(mut self, convert: impl Fn(&Bytes) -> Bytes + Send + 'static) -> Self {
        match self {
            Self::Object { ref mut object, .. } => *object = convert(object),
            Self::List { ref mut list, .. } => {
                for item in &mut list.items {
                    *item = convert(&item.bytes()).into();
                }
            }
            Self::Watch(events) => {
                return Self::Watch(Box::pin(events.map_ok(move |mut event| {
                    if event.kind != EventKind::Bookmark {
                        event.object = convert(&event.object);
                    }
                    event
                })));
            }
        }
        self
    }

    /// A clone of the reply; `None` for a watch.
    pub fn copy(&self) -> Option<Self> {
        match self {
            Self::Object {
                code,
                object,
                warnings,
            } => Some(Self::Object {
                code: *code,
                object: object.clone(),
                warnings: warnings.clone(),
            }),
            Self::List {
                kind,
                api_version,
                list,
                warnings,
            } => Some(Self::List {
                kind: kind.clone(),
                api_version: api_version.clone(),
                list: list.clone(),
                warnings: warnings.clone(),
            }),
            Self::Watch(_) => None,
        }
    }
}

/// The pipeline's interface to the HTTP layer.
pub trait Pipeline: Send + Sync + 'static {
    fn handle(&self, request: ApiRequest) -> BoxFuture<'static, Result<Reply, Status>>;

    /// Ready when this server has caught up with every write acknowledged so far; `None` if it always has.
    fn barrier(&self) -> Option<BoxFuture<'static, Result<(), Status>>> {
        None
    }

    /// The number of objects of a resource; zero if unknown.
    fn size(&self, _group: &str, _version: &str, _resource: &str) -> usize {
        0
    }

    /// Runs admission for a connection, which is established outside the pipeline, and returns the admitted options.
    fn connect(&self, connection: Connection) -> BoxFuture<'static, Result<Value, Status>>;
}

/// An authorized connect request.
#[derive(Debug, Clone)]
pub struct Connection {
    pub user: Arc<UserInfo>,
    pub target: Target,
    /// The connect options, as an object.
    pub options: Value,
    pub record: Record,
}

/// The status for a store error.
pub fn store_failed(error: StoreError) -> Status {
    match error {
        StoreError::Overloaded => {
            let mut status = Status::new(
                Reason::TooManyRequests,
                "the server has received too many requests and has asked us to try again later",
            );
            status.details = Some(Box::new(sampan_api::status::Details {
                retry_after_seconds: 1,
                ..Default::default()
            }));
            status
        }
        StoreError::Unavailable => Status::new(
            Reason::ServiceUnavailable,
            "the store is shutting down or not started",
        ),
        StoreError::NoQuorum
        | StoreError::NotLeader
        | StoreError::Timeout
        | StoreError::DiskTimeout { .. }
        | StoreError::Inconsistent { .. } => {
            Status::new(Reason::ServiceUnavailable, error.to_string())
        }
        StoreError::Unknown => Status::new(Reason::Timeout, format!("Timeout: {error}")),
        error => Status::internal(error),
    }
}
