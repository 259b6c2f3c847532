//! What authorization decides on, and the trait of those that decide.

use futures_util::future::BoxFuture;
use sampan_api::UserInfo;

/// What authorization decides on.
#[derive(Debug, Clone, Copy)]
pub struct Attributes<'a> {
    pub user: &'a UserInfo,
    /// An API verb, or the lower-case HTTP method for a non-resource path.
    pub verb: &'a str,
    pub resource: Option<ResourceAttributes<'a>>,
    /// The request's path; decides when `resource` is `None`.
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
    /// The selector's text of list, watch and deletecollection.
    pub field_selector: &'a str,
    pub label_selector: &'a str,
}

/// A selector as authorizers are told of it: a verb that is not held to it may not be allowed because of it.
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

/// Synchronous on purpose: every built-in authorizer answers from memory.
pub trait Authorizer: Send + Sync + 'static {
    fn authorize(&self, attributes: &Attributes<'_>) -> Decision;

    /// Those who may have to ask somebody else decide here without keeping a thread. `None`: this one never asks.
    fn ask<'a>(&'a self, _: &'a Attributes<'a>) -> Option<BoxFuture<'a, Decision>> {
        None
    }
}

/// What an authorizer decides, where it can be waited for.
pub async fn decide(authorizer: &dyn Authorizer, attributes: &Attributes<'_>) -> Decision {
    match authorizer.ask(attributes) {
        Some(answer) => answer.await,
        None => authorizer.authorize(attributes),
    }
}
