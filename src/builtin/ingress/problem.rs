//! The problems that the compiler finds. Events and `sampan why` share these messages.

use k8s_openapi::api::core::v1::ObjectReference;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use sampan_client::ObjectKey;

/// The object that a route or a finding comes from.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Source {
    pub api_version: &'static str,
    pub kind: &'static str,
    pub key: ObjectKey,
    pub uid: Option<String>,
}

impl Source {
    pub(crate) fn new(
        api_version: &'static str,
        kind: &'static str,
        metadata: &ObjectMeta,
    ) -> Self {
        Self {
            api_version,
            kind,
            key: ObjectKey::of(metadata),
            uid: metadata.uid.clone(),
        }
    }

    pub(crate) fn reference(&self) -> ObjectReference {
        ObjectReference {
            api_version: Some(self.api_version.to_owned()),
            kind: Some(self.kind.to_owned()),
            namespace: Some(self.key.namespace.clone()),
            name: Some(self.key.name.clone()),
            uid: self.uid.clone(),
            ..ObjectReference::default()
        }
    }
}

impl std::fmt::Display for Source {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(out, "{} {}", self.kind, self.key)
    }
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, thiserror::Error)]
pub enum Problem {
    #[error("{field}: {value:?} is invalid; expected {expected}")]
    Invalid {
        field: String,
        value: String,
        expected: &'static str,
    },
    #[error(
        "{0} is not supported and may restrict access: express it with an allow-list, basic auth or forward auth, or install the controller that it was written for"
    )]
    Restriction(String),
    #[error("{0} is not supported and has no effect")]
    Ignored(String),
    #[error(
        "entry point {0} has no port here: define it under entryPoints in the ConfigMap kube-system/sampan-ingress"
    )]
    EntryPoint(String),
    #[error(
        "no controller has the class {0}, so the route is not served: install the controller that it was written for, or give the class an entry point of its own in the ConfigMap kube-system/sampan-ingress"
    )]
    Class(String),
    /// The kind, the name, and where it was looked for.
    #[error("{0} {1} does not exist{2}")]
    Missing(&'static str, String, String),
    #[error("Secret {0} does not exist")]
    NoSecret(String),
    /// Passes once the node has been granted the Secret, or has the lists of policies; never reported.
    #[error("Secret {0} has not been loaded")]
    Loading(String),
    #[error("Secret {0} {1}")]
    Secret(String, String),
    #[error("Service {0} does not exist")]
    NoService(String),
    #[error("Service {0} has no TCP port {1}")]
    NoPort(String, String),
    #[error("{0} cannot be a backend: {1}")]
    Backend(String, &'static str),
    #[error("path {0:?} is invalid")]
    Path(String),
    #[error("{0} is already served by the older {1}")]
    Conflict(String, Box<Source>),
    #[error("{0} gets no requests: {1} takes all of them with a higher priority")]
    Shadowed(String, Box<Source>),
    #[error("the host {0} is reserved for the dashboard: choose another")]
    ReservedHost(String),
    /// The dashboard's host, and a route that had it before it was reserved.
    #[error(
        "{1} also serves the dashboard's host {0}, and can get the logins of paired devices: give it another host, or run `sampan dashboard enable --host NAME`"
    )]
    SharedHost(String, String),
    #[error("tls names the host {0}, which no rule has, and leaves out {1}")]
    TlsHost(String, String),
    #[error("path {0:?} matches only a literal *; leave it out, as the path is a prefix")]
    LiteralStar(String),
    /// What the Gateway API forbids, or what we lack of it.
    #[error("{0}")]
    Refused(String),
    #[error("{0}: {1}")]
    Within(String, Box<Problem>),
}

impl Problem {
    pub(crate) fn invalid(field: impl Into<String>, value: &str, expected: &'static str) -> Self {
        let (field, value) = (field.into(), value.chars().take(80).collect());
        Self::Invalid {
            field,
            value,
            expected,
        }
    }

    pub(crate) fn within(self, object: impl std::fmt::Display) -> Self {
        Self::Within(object.to_string(), Box::new(self))
    }

    /// Whether another route takes requests that this one claims.
    pub(crate) fn is_conflict(&self) -> bool {
        matches!(
            self.cause(),
            Self::Conflict(..) | Self::Shadowed(..) | Self::ReservedHost(_)
        )
    }

    /// Without the objects that lead to it.
    pub fn cause(&self) -> &Self {
        match self {
            Self::Within(_, inner) => inner.cause(),
            cause => cause,
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Finding {
    pub source: Source,
    pub problem: Problem,
    /// Whether routes answer 503 because of it, rather than go without a protection.
    pub closes: bool,
}

impl Finding {
    /// Of the event.
    pub fn reason(&self) -> &'static str {
        match self.problem.cause() {
            Problem::NoSecret(_) | Problem::Loading(_) | Problem::Secret(..) => "InvalidSecret",
            Problem::NoService(_) | Problem::NoPort(..) | Problem::Backend(..) => "InvalidBackend",
            Problem::Path(_) | Problem::LiteralStar(_) => "InvalidPath",
            Problem::Conflict(..)
            | Problem::Shadowed(..)
            | Problem::ReservedHost(_)
            | Problem::SharedHost(..) => "RouteConflict",
            Problem::Ignored(_) => "IgnoredSetting",
            Problem::TlsHost(..) => "InvalidSpec",
            _ if self.source.kind == "Ingress" => "InvalidAnnotation",
            _ => "InvalidSpec",
        }
    }
}

impl std::fmt::Display for Finding {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let is_stream = ["TCP", "UDP"]
            .iter()
            .any(|one| self.source.kind.contains(one));
        let effect = match (self.closes, is_stream) {
            (false, _) => "",
            (true, false) => "; requests get 503",
            (true, true) => "; the route lets nothing pass",
        };
        write!(out, "{}{effect}", self.problem)
    }
}
