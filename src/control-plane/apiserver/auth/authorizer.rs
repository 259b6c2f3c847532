//! Request attributes for authorization, and the [`Authorizer`] trait.

use futures_util::future::BoxFuture;
use sampan_api::UserInfo;

/// The attributes of a request that authorizers evaluate.
#[derive(Debug, Clone, Copy)]
pub struct Attributes<'a> {
    pub user: &'a UserInfo,
    /// An API verb, or the lower-case HTTP method for a non-resource path.
    pub verb: &'a str,
    pub resource: Option<ResourceAttributes<'a>>,
    /// The request path, used when `resource` is `None`.
    pub path: &'a str,
}

#[derive(Debug, Clone, Copy, Default)]
pub struct ResourceAttributes<'a> {
    pub group: &'a str,
    pub version: &'a str,
    pub resource: &'a str,
    pub subresource: &'a str,
    pub namespace: &'a str,
    pub name: &'a str,
    /// The raw selector of a list, watch or deletecollection request.
    pub field_selector: &'a str,
    pub label_selector: &'a str,
}

/// The selector to pass to authorizers. Empty for verbs that ignore selectors, so that it cannot get them allowed.
pub(crate) fn enforced<'a>(verb: &str, selector: Option<&'a str>) -> &'a str {
    match verb {
        "list" | "watch" | "deletecollection" => selector.unwrap_or_default(),
        _ => "",
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Decision {
    Allow(String),
    Deny(String),
    NoOpinion(String),
}

/// Synchronous on purpose: every built-in authorizer decides from memory.
pub trait Authorizer: Send + Sync + 'static {
    fn authorize(&self, attributes: &Attributes<'_>) -> Decision;

    /// Authorizes without blocking a thread, for authorizers that make remote calls. `None` if this one never does.
    fn ask<'a>(&'a self, _: &'a Attributes<'a>) -> Option<BoxFuture<'a, Decision>> {
        None
    }
}

/// Authorizes from async code, awaiting remote authorizers.
pub async fn decide(authorizer: &dyn Authorizer, attributes: &Attributes<'_>) -> Decision {
    match authorizer.ask(attributes) {
        Some(answer) => answer.await,
        None => authorizer.authorize(attributes),
    }
}
