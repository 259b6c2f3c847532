//! The kinds of objects that have routes.

pub(crate) mod annotations;
pub(crate) mod gateway;
pub(crate) mod ingress;
pub(crate) mod ingress_route;
mod snippet;
pub(crate) mod stream_route;
