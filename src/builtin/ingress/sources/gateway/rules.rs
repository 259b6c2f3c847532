//! The rules of a route, whichever listeners it is attached to.

use std::sync::Arc;

use super::{ConditionFailure, backends, check_unread, matches, policies};
use crate::compile::Compiler;
use crate::fields::{Document, Field};
use crate::filters::{self, Chain, ChainResult, gateway, source_range};
use crate::matcher::Matcher;
use crate::objects::{CustomObject, Kind};
use crate::problem::Problem;
use crate::routes::{Precedence, Route, Tier};
use crate::sources::annotations;
use crate::virtual_hosts::Rank;

/// Below every Ingress of the same host.
const PRECEDENCE: Precedence = Precedence::of(Tier::Ordinary, i64::MIN);

#[derive(Default)]
pub(super) struct Rules {
    pub(super) hostnames: Vec<String>,
    /// One for each match.
    pub(super) routes: Vec<(Rank, Arc<Route>)>,
    pub(super) unresolved: Option<ConditionFailure>,
    /// Why the first closed rule is closed.
    pub(super) closed: Option<Problem>,
    pub(super) has_open: bool,
}

pub(super) fn read(kind: Kind, object: &CustomObject, compiler: &mut Compiler<'_>) -> Rules {
    if crate::header_tokens::has_token(&object.spec) {
        compiler.out.token_holders.insert(kind.source(object));
    }
    let document = Document::new(&object.spec);
    let spec = document.root();
    spec.get("parentRefs").accept();
    let hostnames = spec.get("hostnames").list();
    let mut rules = Rules::default();
    let named = hostnames.iter().flatten();
    rules.hostnames = named.map(|host| host.to_ascii_lowercase()).collect();
    spec.get("rules").accept();
    // A stream has no filters in its spec. Other annotations for Ingresses are often left on the object that replaces one.
    let annotated =
        annotations::read_with(&object.metadata, compiler, |rule| match kind.is_stream() {
            true => source_range::from_annotations(rule),
            false => Ok(Chain::new()),
        });
    let verdict = check_unread(spec, &["useDefaultGateways"], compiler)
        .and(policies::check(kind, object, None, compiler))
        .and(hostnames.map(drop))
        .and(compiler.all_closed.clone().map_or(Ok(()), Err))
        .and(annotated);
    for rule in spec.get("rules").items() {
        read_rule(kind, rule, &verdict, &mut rules, compiler);
    }
    rules
}

fn read_rule(
    kind: Kind,
    rule: Field<'_>,
    verdict: &ChainResult,
    rules: &mut Rules,
    compiler: &mut Compiler<'_>,
) {
    rule.get("name").accept();
    let (backends, usable) = backends::read(kind, rule, &mut rules.unresolved, compiler);
    let backends = Arc::new(backends);
    let built = Vec::from_iter(
        matches::read(kind, rule.get("matches"), compiler)
            .into_iter()
            .map(|found| {
                let filters =
                    gateway::build(rule.get("filters"), found.prefix.as_deref(), compiler);
                (found, filters)
            }),
    );
    let unread = check_unread(rule, &["retry.", "sessionPersistence."], compiler);
    let origin = compiler.origin(false);
    for (found, filters) in built {
        let checks = [&found.verdict, &usable, &unread];
        let checks = checks.map(|check| check.clone().map(|()| Chain::new()));
        // The filters come first: what a broken one did not get to read is no news.
        let filters = filters::join([filters, verdict.clone()].into_iter().chain(checks));
        match filters.as_ref().map_err(Problem::cause) {
            Ok(_) | Err(Problem::Loading(_)) => rules.has_open = true,
            Err(_) => rules.closed = rules.closed.take().or(filters.clone().err()),
        }
        let route = Route {
            matcher: Arc::new(if kind.is_stream() {
                Matcher::EVERYTHING
            } else {
                found.matcher
            }),
            claim: found.claim,
            filters: compiler.or_closed(filters),
            backends: Arc::clone(&backends),
            ..Route::new(&origin, PRECEDENCE)
        };
        rules.routes.push((found.rank, Arc::new(route)));
    }
}
