//! The annotations of an Ingress or a Service. Ours have ingress-nginx's names, under our prefix or under its own.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use sampan_types::keys;
use serde_json::Value;

use super::snippet;
use crate::class::Dialect;
use crate::compile::Compiler;
use crate::fields::{Document, Field};
use crate::problem::Problem;

const NGINX: &str = "nginx.ingress.kubernetes.io/";
const TRAEFIK: &str = "traefik.ingress.kubernetes.io/";

/// Parts of the prefixes under which annotations speak to a proxy. Those for cert-manager or a dashboard are not our concern.
const PROXIES: &[&str] = &[
    "apisix", "caddy", "contour", "haproxy", "ingress", "konghq", "nginx", "pomerium", "traefik",
    "zalando",
];

/// An annotation that is not carried out closes its routes if its name has one of these words.
#[rustfmt::skip]
const RESTRICTING: &[&str] = &[
    "access", "acl", "allow", "auth", "black", "block", "client-ca", "client-cert", "denied", "deny", "entrypoint", "entry-point",
    "filter", "forbid", "geo", "internal", "jwt", "limit", "middleware", "modsecurity", "mtls", "oidc", "owasp", "passthrough",
    "plugin", "polic", "private", "protect", "proxy-ssl", "restrict", "security", "snippet", "source-range", "tls.options",
    "verify", "waf", "white",
];

/// Parts of names that are meant for a proxy even where their prefix was forgotten.
const UNMISTAKABLE: &[&str] = &[
    "auth-url",
    "auth-secret",
    "router.middleware",
    "source-range",
];

/// Starts of names that have such a word, although leaving them out lets no more requests pass.
#[rustfmt::skip]
const HARMLESS: &[&str] = &[
    "auth-cache-", "auth-keepalive", "auth-method", "auth-realm", "auth-response-headers", "cors-", "custom-re", "limit-rate",
    "proxy-ssl-name", "proxy-ssl-protocols", "proxy-ssl-server-name", "router.observability.", "content-security-policy", "referrer-policy",
];

/// The annotations that speak to a proxy, for a [`crate::fields::Document`].
pub(crate) fn for_proxies(metadata: &ObjectMeta) -> Value {
    let is_for_proxies = |key: &str| {
        let key = key.to_ascii_lowercase();
        let prefix = key
            .split_once('/')
            .map_or(key.as_str(), |(prefix, _)| prefix);
        let is_ours = key.starts_with("sampan.io/") && is_restricting(&key, "");
        let lacks_prefix = !key.contains('/') && UNMISTAKABLE.iter().any(|word| key.contains(word));
        is_ours
            || lacks_prefix
            || PROXIES.iter().any(|part| prefix.contains(part))
            || key == "kubernetes.io/ingress.allow-http"
    };
    let is_misplaced = |(key, value): &(&String, &String)| {
        [keys::INGRESS_PREFIX, NGINX, TRAEFIK]
            .iter()
            .any(|prefix| key.starts_with(prefix))
            && is_restricting(key, value)
    };
    let labels = metadata.labels.iter().flatten().filter(is_misplaced);
    let labels = labels.map(|(key, value)| (format!("{key}, written as a label,"), value.clone()));
    let all = metadata.annotations.iter().flatten();
    all.filter(|(key, _)| is_for_proxies(key))
        .map(|(key, value)| (key.clone(), value.clone()))
        .chain(labels)
        .collect()
}

pub(crate) fn is_restricting(key: &str, value: &str) -> bool {
    let name = key.rsplit('/').next().unwrap_or(key).to_ascii_lowercase();
    let is_switched_off = ["false", "off"]
        .iter()
        .any(|word| value.eq_ignore_ascii_case(word))
        && !name.contains("allow");
    // ingress-nginx ignores this key. F5's controller has one of the same name, and carries it out.
    let is_inert =
        key.strip_prefix(NGINX) == Some("server-snippets") && snippet::only_passes_headers(value);
    // However the name is misspelled, such a value refers to a Middleware or a TLSOption.
    (value.contains("@kubernetescrd") || RESTRICTING.iter().any(|word| name.contains(word)))
        && !HARMLESS.iter().any(|start| name.starts_with(start))
        && !is_switched_off
        && !is_inert
}

/// Whether a controller that does not know our annotations or ingress-nginx's would serve this more openly.
pub(crate) fn has_own_restriction(metadata: &ObjectMeta) -> bool {
    let mut all = metadata.annotations.iter().flatten();
    all.any(|(key, value)| {
        [keys::INGRESS_PREFIX, NGINX]
            .iter()
            .any(|prefix| key.starts_with(prefix))
            && is_restricting(key, value)
    })
}

/// Warns of each annotation that nothing has read. Fails if one may restrict access, or is a misspelling of ours.
pub(crate) fn check_unread(
    annotations: Field<'_>,
    compiler: &mut Compiler<'_>,
) -> Result<(), Problem> {
    let mut result = Ok(());
    for (key, value) in annotations.unread() {
        let what = format!("annotation {key}");
        if key.to_ascii_lowercase().starts_with(keys::INGRESS_PREFIX)
            || is_restricting(&key, value.as_str().unwrap_or_default())
        {
            result = result.and(Err(Problem::Restriction(what)));
        } else {
            compiler.warn(Problem::Ignored(what));
        }
    }
    result
}

/// For an object that is no Ingress: `read` takes the annotations that apply to it, and the others are checked as unread.
pub(crate) fn read_with<T>(
    metadata: &ObjectMeta,
    compiler: &mut Compiler<'_>,
    read: impl FnOnce(&Rule<'_>) -> Result<T, Problem>,
) -> Result<T, Problem> {
    let all = for_proxies(metadata);
    let document = Document::new(&all);
    let found = read(&Rule::new(document.root(), Dialect::Own))?;
    check_unread(document.root(), compiler).map(|()| found)
}

fn prefixed<'a>(annotations: Field<'a>, prefix: &str, name: &str) -> Field<'a> {
    let is_meant = |field: &Field<'_>| {
        field
            .name
            .strip_prefix(prefix)
            .is_some_and(|rest| rest.eq_ignore_ascii_case(name))
    };
    annotations
        .members()
        .find(is_meant)
        .unwrap_or(annotations.get(""))
}

pub(crate) fn traefik<'a>(annotations: Field<'a>, name: &str) -> Field<'a> {
    prefixed(annotations, TRAEFIK, name)
}

/// The annotations of an Ingress, as they apply to one of its paths.
#[derive(Clone, Copy)]
pub(crate) struct Rule<'a> {
    pub(crate) annotations: Field<'a>,
    pub(crate) dialect: Dialect,
    pub(crate) host: &'a str,
    /// `None` for the default backend.
    pub(crate) path: Option<&'a str>,
    pub(crate) has_tls: bool,
}

impl<'a> Rule<'a> {
    pub(crate) fn new(annotations: Field<'a>, dialect: Dialect) -> Self {
        Self {
            annotations,
            dialect,
            host: "",
            path: None,
            has_tls: false,
        }
    }

    pub(crate) fn get(&self, name: &str) -> Field<'a> {
        let [own, nginx] =
            [keys::INGRESS_PREFIX, NGINX].map(|prefix| prefixed(self.annotations, prefix, name));
        if own.exists() {
            nginx.accept();
            return own;
        }
        nginx
    }

    /// For what changes a route and restricts nothing. Charts leave ingress-nginx's annotations on Ingresses that are
    /// meant for Traefik, which ignores them; a `rewrite-target: /` there would break the application.
    pub(crate) fn unless_traefik(&self, name: &str) -> Field<'a> {
        let has_traefiks = self
            .annotations
            .members()
            .any(|field| field.name.starts_with(TRAEFIK));
        match self.dialect {
            Dialect::Traefik => prefixed(self.annotations, keys::INGRESS_PREFIX, name),
            Dialect::Own if has_traefiks => prefixed(self.annotations, keys::INGRESS_PREFIX, name),
            Dialect::Own | Dialect::Nginx => self.get(name),
        }
    }

    /// Empty without the annotation. An empty annotation may be a template's mistake, and must not mean the public ports.
    pub(crate) fn entry_points(&self) -> Result<Vec<String>, Problem> {
        let field = prefixed(self.annotations, keys::INGRESS_PREFIX, "entry-points");
        match field.list()? {
            names if names.is_empty() && field.exists() => {
                Err(field.invalid("names of entry points"))
            }
            names => Ok(names),
        }
    }

    pub(crate) fn is_own(field: Field<'_>) -> bool {
        field.name.starts_with(keys::INGRESS_PREFIX)
    }
}
