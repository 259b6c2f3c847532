//! Answers with a fixed status.

use std::sync::Arc;

use http::StatusCode;

use super::{Chain, Filter, Step};
use crate::proxy::call::Call;

pub(crate) struct Respond(pub(crate) StatusCode);

/// For a route that is broken in a way that could expose its backends.
pub(crate) fn closed() -> Chain {
    vec![Arc::new(Respond(StatusCode::SERVICE_UNAVAILABLE))]
}

impl Filter for Respond {
    fn request<'a>(&'a self, _: &'a mut Call<'_>) -> Step<'a> {
        self.0.into()
    }
}
