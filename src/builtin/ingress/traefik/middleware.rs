//! From Middlewares to filters.

use crate::compile::Compiler;
use crate::fields::{Document, Field};
use crate::filters::{self, Chain, ChainResult, FILTERS};
use crate::objects::Kind;
use crate::problem::Problem;

/// With [`MAX_LISTED`] this bounds the work for chains that name each other.
const MAX_DEPTH: usize = 4;
const MAX_LISTED: usize = 16;
/// Without these no more requests pass than with them.
const HARMLESS: [&str; 5] = [
    "circuitBreaker",
    "contentType",
    "grpcWeb",
    "passTLSClientCert",
    "retry",
];

pub(crate) fn build(
    name: &str,
    namespace: Option<&str>,
    compiler: &mut Compiler<'_>,
) -> ChainResult {
    nested(name, namespace, 0, compiler)
}

/// For a list of references, each with a name and maybe a namespace.
pub(crate) fn build_all(list: Field<'_>, depth: usize, compiler: &mut Compiler<'_>) -> ChainResult {
    if (list.exists() && !list.value.is_array())
        || list.items().count() > MAX_LISTED
        || depth > MAX_DEPTH
    {
        return Err(list.invalid("a list of at most 16 Middlewares, in chains at most 4 deep"));
    }
    let mut parts = Vec::new();
    for item in list.items() {
        let namespace = item.get("namespace").text()?;
        let part = nested(
            &item.get("name").required()?,
            namespace.as_deref(),
            depth,
            compiler,
        );
        let is_final = part
            .as_ref()
            .is_err_and(|problem| !matches!(problem.cause(), Problem::Loading(_)));
        parts.push(part);
        if is_final {
            break;
        }
    }
    filters::join(parts)
}

fn nested(
    name: &str,
    namespace: Option<&str>,
    depth: usize,
    compiler: &mut Compiler<'_>,
) -> ChainResult {
    let object = super::find(Kind::Middleware, name, namespace, compiler)?;
    let source = Kind::Middleware.source(&object);
    if crate::header_tokens::has_token(&object.spec) {
        compiler.out.token_holders.insert(source.clone());
    }
    let document = Document::new(&object.spec);
    compiler.inside(&source, |compiler| {
        let mut members = document.root().members().filter(|field| field.exists());
        let (Some(spec), None) = (members.next(), members.next()) else {
            return Err(Problem::invalid(
                "spec",
                "",
                "exactly one kind of middleware",
            ));
        };
        let known = FILTERS.iter().find_map(|filter| {
            let (_, build) = filter
                .middlewares
                .iter()
                .find(|(key, _)| key.eq_ignore_ascii_case(spec.name))?;
            Some((build, filter.restricts))
        });
        let (chain, restricts) = match known {
            Some((build, restricts)) => (build(spec, compiler)?, restricts),
            None if spec.name == "chain" => (
                build_all(spec.get("middlewares"), depth + 1, compiler)?,
                true,
            ),
            None if HARMLESS.contains(&spec.name) => {
                compiler.warn(Problem::Ignored(spec.name.to_owned()).within(&source));
                return Ok(Chain::new());
            }
            None => return Err(Problem::Restriction(spec.name.to_owned())),
        };
        for (path, _) in document.root().unread() {
            match restricts {
                true => return Err(Problem::Restriction(path)),
                false => compiler.warn(Problem::Ignored(path).within(&source)),
            }
        }
        Ok(chain)
    })
}
