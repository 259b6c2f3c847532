//! The filters of HTTPRoutes and GRPCRoutes.

mod cors;
mod url;

use super::{ChainResult, Filter, Step, join, one};
use crate::compile::Compiler;
use crate::fields::{Field, is_header_name};
use crate::problem::Problem;
use crate::proxy::call::Call;
use crate::traefik::middleware;
use crate::wire::{Headers, Response};

/// Gets the filter's settings, and the prefix that the rule matches, if it matches one.
type Build = fn(Field<'_>, Option<&str>, &mut Compiler<'_>) -> ChainResult;

/// By type, which is also the name of the member with the settings.
const TYPES: &[(&str, Build)] = &[
    ("RequestHeaderModifier", |spec, _, _| modifier(spec, false)),
    ("ResponseHeaderModifier", |spec, _, _| modifier(spec, true)),
    ("RequestRedirect", |spec, prefix, _| {
        url::redirect(spec, prefix)
    }),
    ("URLRewrite", |spec, prefix, _| url::rewrite(spec, prefix)),
    ("CORS", |spec, _, _| cors::build(spec)),
    ("ExtensionRef", |spec, _, compiler| {
        extension(spec, compiler)
    }),
];

pub(crate) fn build(
    list: Field<'_>,
    prefix: Option<&str>,
    compiler: &mut Compiler<'_>,
) -> ChainResult {
    join(list.items().map(|filter| {
        let name = filter.get("type").required()?;
        match TYPES.iter().find(|(known, _)| *known == name) {
            Some((name, build)) => build(filter.get(name), prefix, compiler),
            None => Err(Problem::Refused(format!("filter {name} is not supported"))),
        }
    }))
}

fn extension(spec: Field<'_>, compiler: &mut Compiler<'_>) -> ChainResult {
    let [group, kind, name] = ["group", "kind", "name"].map(|key| spec.get(key).text());
    let [group, kind, name] = [group?, kind?, name?].map(Option::unwrap_or_default);
    // With a provider, the name could mean a Middleware of another namespace.
    if group != "traefik.io" || kind != "Middleware" || name.contains('@') {
        return Err(Problem::Refused(format!(
            "filter {kind} {name} is not supported: an ExtensionRef can name a Middleware of the group traefik.io"
        )));
    }
    middleware::build(&name, None, compiler)
}

struct Modifier {
    is_for_response: bool,
    set: Vec<(String, String)>,
    add: Vec<(String, String)>,
    remove: Vec<String>,
}

impl Modifier {
    fn apply(&self, headers: &mut Headers) {
        self.remove.iter().for_each(|name| headers.remove(name));
        for (name, value) in &self.set {
            headers.set(name, value);
        }
        for (name, value) in &self.add {
            headers.append(name, value);
        }
    }
}

impl Filter for Modifier {
    fn request<'a>(&'a self, call: &'a mut Call<'_>) -> Step<'a> {
        if !self.is_for_response {
            self.apply(&mut call.request.headers);
        }
        Step::Next
    }

    fn response(&self, _: &mut Call<'_>, response: &mut Response) {
        if self.is_for_response {
            self.apply(&mut response.headers);
        }
    }
}

fn modifier(spec: Field<'_>, is_for_response: bool) -> ChainResult {
    // What follows a withheld token is not read, and must not be reported as unsupported.
    let mut headers = spec.members().flat_map(Field::items);
    if headers.any(|header| crate::header_tokens::is_withheld(header.get("value").value)) {
        spec.accept();
    }
    let pair = |item: Field<'_>| {
        let name = item.get("name").required()?;
        if !is_header_name(&name) {
            let expected = "an end-to-end header; a URLRewrite filter changes Host";
            return Err(item.get("name").invalid(expected));
        }
        Ok((
            name,
            super::headers::value(item.get("value"))?.unwrap_or_default(),
        ))
    };
    let pairs = |name| {
        spec.get(name)
            .items()
            .map(pair)
            .collect::<Result<_, Problem>>()
    };
    one(Modifier {
        is_for_response,
        set: pairs("set")?,
        add: pairs("add")?,
        remove: spec.get("remove").list()?,
    })
}
