//! TLSStore and TLSOption.

use http::StatusCode;

use crate::class::Dialect;
use crate::compile::Compiler;
use crate::fields::{Document, Field};
use crate::filters::{self, Chain, ChainResult, Filter, Step};
use crate::objects::Kind;
use crate::problem::Problem;
use crate::proxy::call::Call;

const DEFAULT: &str = "default";

/// A TLSOption that a route names.
pub(crate) struct Reference {
    name: String,
    namespace: Option<String>,
}

impl Reference {
    pub(crate) fn new(name: String, namespace: Option<String>) -> Self {
        Self { name, namespace }
    }
}

/// The oldest TLSStore named `default`, in any namespace, gives the default certificate and further ones.
pub(crate) fn compile_store(compiler: &mut Compiler<'_>) {
    if compiler.classes.is_installed(Dialect::Traefik) || compiler.out.served.is_empty() {
        return;
    }
    let mut is_first = true;
    for store in compiler.list(Kind::TlsStore).iter() {
        compiler.begin(Kind::TlsStore.source(store));
        if compiler.source.key.name != DEFAULT || !std::mem::take(&mut is_first) {
            compiler.warn(Problem::Ignored(
                "a TLSStore beside the oldest one named default".to_owned(),
            ));
            continue;
        }
        let document = Document::new(&store.spec);
        read_store(document.root(), compiler);
        for (path, _) in document.root().unread() {
            compiler.warn(Problem::Ignored(path));
        }
    }
}

pub(super) fn read_store(spec: Field<'_>, compiler: &mut Compiler<'_>) {
    if let Some(name) = compiler
        .or_warn(spec.at("defaultCertificate.secretName").text())
        .flatten()
    {
        compiler.default_certificate(&name);
    }
    for item in spec.get("certificates").items() {
        if let Some(name) = compiler.or_warn(item.get("secretName").required()) {
            compiler.certificate(&name, &[]);
        }
    }
}

/// All routes share a listener, so the version is checked for each request instead of in the handshake.
struct RequireTls13;

impl Filter for RequireTls13 {
    fn request<'a>(&'a self, call: &'a mut Call<'_>) -> Step<'a> {
        if call.peer.is_tls13 {
            Step::Next
        } else {
            StatusCode::FORBIDDEN.into()
        }
    }
}

/// The filters for the TLSOption that a route names, or else for those named `default`.
pub(crate) fn option(reference: Option<&Reference>, compiler: &mut Compiler<'_>) -> ChainResult {
    let objects = match reference.filter(|one| one.name != DEFAULT) {
        Some(Reference { name, namespace }) => vec![super::find(
            Kind::TlsOption,
            name,
            namespace.as_deref(),
            compiler,
        )?],
        None if compiler.classes.is_installed(Dialect::Traefik) => Vec::new(),
        None => {
            let all = compiler.list(Kind::TlsOption);
            all.iter()
                .filter(|one| one.metadata.name.as_deref() == Some(DEFAULT))
                .cloned()
                .collect()
        }
    };
    let mut chain = Chain::new();
    for object in objects {
        let (source, document) = (Kind::TlsOption.source(&object), Document::new(&object.spec));
        chain.extend(compiler.inside(&source, |_| read_option(document.root()))?);
        let ignored: std::collections::BTreeSet<_> = document
            .root()
            .unread()
            .into_iter()
            .map(|(path, _)| path)
            .collect();
        if !ignored.is_empty() {
            // On the option itself, or every route would repeat it.
            let outer = std::mem::replace(&mut compiler.source, source);
            compiler.warn(Problem::Ignored(Vec::from_iter(ignored).join(", ")));
            compiler.source = outer;
        }
    }
    Ok(chain)
}

fn read_option(spec: Field<'_>) -> ChainResult {
    let kind = spec.at("clientAuth.clientAuthType").text()?;
    if kind.is_none_or(|kind| kind != "NoClientCert")
        && spec.get("clientAuth").members().next().is_some()
    {
        return Err(Problem::Restriction("clientAuth".to_owned()));
    }
    // Nothing older than TLS 1.2 is ever accepted.
    match spec.get("minVersion").text()?.as_deref() {
        Some("VersionTLS13") => filters::one(RequireTls13),
        _ => Ok(Chain::new()),
    }
}
