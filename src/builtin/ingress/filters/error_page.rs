//! Traefik's `errors`: another service's page takes the place of an error. oauth2-proxy leads to its login this way.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use http::{Method, StatusCode};
use percent_encoding::utf8_percent_encode;

use super::subrequest::{TIMEOUT, fetch};
use super::template::ESCAPED;
use super::{Chain, ChainResult, Filter, FilterDefinition, Reply, one};
use crate::compile::Compiler;
use crate::fields::Field;
use crate::problem::Problem;
use crate::proxy::call::Call;
use crate::proxy::upstream::Backend;
use crate::traefik::services;
use crate::wire::{Framing, Request};

pub(super) const SPELLING: FilterDefinition = FilterDefinition {
    restricts: false,
    middlewares: &[("errors", from_middleware)],
    annotations: |_, _| Ok(Chain::new()),
};

const STATUSES: &str = "statuses from 200 to 599, or ranges such as 500-599";

pub(crate) struct ErrorPage {
    statuses: Vec<RangeInclusive<u16>>,
    rewrites: Vec<(RangeInclusive<u16>, StatusCode)>,
    backend: Backend,
    /// With `{status}`, `{originalStatus}` and `{url}`.
    target: String,
}

impl Filter for ErrorPage {
    fn error_page(&self, status: StatusCode) -> Option<&Self> {
        let mut ranges = self.statuses.iter();
        ranges
            .any(|one| one.contains(&status.as_u16()))
            .then_some(self)
    }
}

impl ErrorPage {
    /// `None` if the service does not respond. The page never decides the status, so a refusal stays one.
    pub(crate) async fn fetch(&self, original: StatusCode, call: &Call<'_>) -> Option<Reply> {
        let mut rewrites = self.rewrites.iter();
        let rewrite = rewrites.find(|(range, _)| range.contains(&original.as_u16()));
        let status = rewrite.map_or(original, |(_, status)| *status);
        let target = (self.target.replace("{status}", status.as_str()))
            .replace("{originalStatus}", original.as_str())
            .replace(
                "{url}",
                &utf8_percent_encode(&call.url(), ESCAPED).to_string(),
            );

        let mut headers = call.request.headers.clone();
        headers.strip(|name| {
            // The page must come whole, whatever the client has of the resource that it asked for.
            let name = name.to_ascii_lowercase();
            name.starts_with(b"if-") || name == b"range" || name == b"expect"
        });
        call.mark(&mut headers);
        let authority = match self.backend.names_endpoint {
            true => self.backend.endpoints.first()?.address.to_string(),
            false => call.request.authority.clone(),
        };
        let request = Request {
            method: Method::GET,
            target,
            authority,
            headers,
            framing: Framing::default(),
        };

        let fetched = tokio::time::timeout(TIMEOUT, fetch(&self.backend, &request, call));
        let mut page = fetched.await.ok()?.ok()?;
        page.response.status = status;
        Some(page)
    }
}

fn status_range(text: &str) -> Option<RangeInclusive<u16>> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    let (first, last): (u16, u16) = (first.trim().parse().ok()?, last.trim().parse().ok()?);
    (200 <= first && first <= last && last <= 599).then_some(first..=last)
}

fn read(spec: Field<'_>, compiler: &mut Compiler<'_>) -> ChainResult {
    let mut rewrites = BTreeMap::new();
    for field in spec.get("statusRewrites").members() {
        let range = status_range(field.name);
        let range =
            range.ok_or_else(|| Problem::invalid("statusRewrites", field.name, STATUSES))?;
        let status = |text: &str| StatusCode::from_u16(*status_range(text)?.start()).ok();
        let status = field.parse("a status from 200 to 599", status)?;
        // The narrowest range wins.
        rewrites.extend(status.map(|status| ((range.len(), *range.start()), (range, status))));
    }
    let query = spec.get("query").text()?.unwrap_or_default();
    let query = query.trim_start_matches('/').as_bytes();
    let target = crate::path::encode(query);
    one(ErrorPage {
        statuses: spec.get("status").each(STATUSES, status_range)?,
        rewrites: rewrites.into_values().collect(),
        target: format!("/{target}"),
        backend: services::single(spec.get("service"), compiler)?,
    })
}

/// Without its page an error is only plainer, so a mistake here closes no route.
fn from_middleware(spec: Field<'_>, compiler: &mut Compiler<'_>) -> ChainResult {
    read(spec, compiler).or_else(|problem| {
        spec.accept();
        compiler.warn(problem.within("the errors Middleware has no effect"));
        Ok(Chain::new())
    })
}
