//! Writes the Middlewares that routes use. The ingress checks their options, and closes a route if it must.

use std::collections::{BTreeMap, BTreeSet};

use sampan_yaml::redact;
use serde_json::{Value, json};

use super::labels::{self, Labels, Section};
use super::proxy::EntryPoint;
use super::routers;
use crate::convert::workload::{Draft, draft_of};
use crate::convert::{names, resolver, secrets};

/// The kinds that decide who gets in.
const GUARDS: &str = "basicAuth chain forwardAuth ipAllowList ipWhiteList";
/// The other kinds that the ingress carries out.
const FILTERS: &str = "addPrefix buffering compress errors headers inFlightReq rateLimit redirectRegex redirectScheme \
    replacePath replacePathRegex stripPrefix stripPrefixRegex";
/// The kinds that the ingress accepts, but skips.
const SKIPPED: &str = "circuitBreaker contentType grpcWeb passTLSClientCert retry";

// Labels are text in any case. These lists give the spelling and type of the fields in an object.
const LISTS: &str = "accessControlAllowHeaders accessControlAllowMethods accessControlAllowOriginList \
    accessControlAllowOriginListRegex accessControlExposeHeaders addAuthCookiesToResponse allowedHosts \
    authRequestHeaders authResponseHeaders encodings excludedContentTypes excludedIPs hostsProxyHeaders \
    includedContentTypes prefixes sourceRange status";
const NUMBERS: &str = "accessControlMaxAge amount attempts average burst depth maxAge maxBodySize maxRequestBodyBytes \
    maxResponseBodyBytes memRequestBodyBytes memResponseBodyBytes minResponseBodyBytes rejectStatusCode stsSeconds";
const SWITCHES: &str = "accessControlAllowCredentials addVaryHeader browserXssFilter contentTypeNosniff forceSlash \
    forceSTSHeader forwardBody frameDeny httpOnly insecureSkipVerify permanent preserveLocationHeader \
    preserveRequestMethod removeHeader requestHost secure sslRedirect sslTemporaryRedirect stsIncludeSubdomains \
    stsPreload trustForwardHeader";
/// The fields whose own keys are the user's.
const MAPS: &str = "customRequestHeaders customResponseHeaders sslProxyHeaders statusRewrites";
const OTHERS: &str = "authResponseHeadersRegex contentSecurityPolicy contentSecurityPolicyReportOnly \
    customBrowserXSSValue customFrameOptionsValue featurePolicy headerField ipStrategy permissionsPolicy publicKey \
    referrerPolicy requestHeaderName sameSite sourceCriterion sslHost";

/// The deepest nesting of options, and of chains.
const MAX_DEPTH: usize = 5;
const REDIRECT_NAME: &str = "entry-point--redirect";

/// Converts each middleware when it is first used.
pub(super) struct Converter<'a> {
    pub labels: &'a Labels<'a>,
    /// The protocols and names of those that were.
    used: BTreeSet<(&'static str, String)>,
    objects: Vec<Value>,
}

impl<'a> Converter<'a> {
    pub fn new(labels: &'a Labels<'a>) -> Self {
        Self {
            labels,
            used: BTreeSet::new(),
            objects: Vec::new(),
        }
    }

    /// Returns the `middlewares` of a router's route on an entry point.
    pub fn of_route(
        &mut self,
        router: &Section,
        entry_point: &EntryPoint,
        drafts: &mut [Draft],
    ) -> Value {
        let mut references = Vec::new();
        if entry_point.redirects {
            let mut redirect = router.service.context.object("Middleware", REDIRECT_NAME);
            redirect["spec"] = json!({"redirectScheme": {"scheme": "https", "permanent": true}});
            if !self.objects.contains(&redirect) {
                self.objects.push(redirect);
            }
            references.push(json!({"name": REDIRECT_NAME}));
        }
        for name in entry_point
            .middlewares
            .iter()
            .chain(&router.list("middlewares"))
        {
            references.push(self.reference(router, name, 0, drafts));
        }
        references.into()
    }

    pub fn finish(self) -> Vec<Value> {
        for section in self.labels.all("middlewares") {
            if !self
                .used
                .contains(&(section.protocol, section.name.clone()))
            {
                section.warn(
                    "",
                    format!(
                        "ignored: no route of this project uses the middleware {}",
                        section.name
                    ),
                );
            }
        }
        self.objects
    }

    fn reference(
        &mut self,
        user: &Section,
        reference: &str,
        depth: usize,
        drafts: &mut [Draft],
    ) -> Value {
        let parts = Vec::from_iter(
            labels::local_name(reference)
                .splitn(2, '@')
                .map(names::label),
        );
        let name = parts.join("--");
        let kind = user.object_kind("Middleware");
        let closed = format!("its routes answer 503 until you create the {kind} {name}");
        let Some(section) = self.labels.find(user.protocol, "middlewares", reference) else {
            user.warn(
                "middlewares",
                format!("the project's labels do not define {reference}: {closed}"),
            );
            return json!({"name": name});
        };

        if self.used.insert((section.protocol, section.name.clone())) {
            if let Some(spec) = self.spec(section, depth, drafts) {
                let context = section.service.context;
                let mut object = context.object(&kind, &name);
                object["spec"] = spec;
                if may_hold_password(section) {
                    context.mark_confidential(&object);
                }
                self.objects.push(object);
            } else {
                section.warn("", format!("this middleware cannot be enforced: {closed}"));
            }
        }
        json!({"name": name})
    }

    fn spec(&mut self, section: &Section, depth: usize, drafts: &mut [Draft]) -> Option<Value> {
        let kind = kind(section).filter(|_| depth < MAX_DEPTH && section.protocol != "udp")?;
        if spelling(&[SKIPPED], kind).is_some() {
            section.warn("", format!("ignored: the ingress has no {kind}"));
        }

        let mut spec = json!({});
        for (option, label) in &section.options {
            match option.as_str() {
                "basicauth.usersfile"
                | "forwardauth.tls.ca"
                | "forwardauth.tls.cert"
                | "forwardauth.tls.key" => return None,
                "basicauth.users" => spec["secret"] = json!(self.add_users(section, option)),
                "chain.middlewares" => {
                    let names = section.list(option);
                    spec["middlewares"] = names
                        .iter()
                        .map(|name| self.reference(section, name, depth + 1, drafts))
                        .collect();
                }
                "errors.service" => {
                    let target = self.labels.find("http", "services", label.value)?;
                    spec["service"] =
                        routers::backend("http", target.service, Some(target), drafts)?;
                }
                "forwardauth.address" => {
                    spec["address"] = json!(auth_address(section, label.value, drafts)?)
                }
                "stripprefixregex.regex" => spec["regex"] = json!(section.list(option)),
                _ => {
                    // The rest of `traefik.PROTOCOL.middlewares.NAME.KIND.`, in the user's spelling.
                    if let Some(path) = label.key.splitn(6, '.').nth(5) {
                        set(&mut spec, path, label.value);
                    }
                }
            }
        }
        Some(json!({kind: spec}))
    }

    /// Adds the Secret with the users of a `basicAuth`, and returns its name.
    fn add_users(&mut self, section: &Section, option: &str) -> String {
        let name = format!("{}-users", names::label(&section.name));
        let data = BTreeMap::from([(
            "users".to_owned(),
            section.list(option).join("\n").into_bytes(),
        )]);
        self.objects.push(secrets::secret(
            section.service,
            section.service.context.object("Secret", &name),
            &data,
        ));
        name
    }
}

/// Whether a middleware may keep clients out.
pub(super) fn may_restrict(section: &Section) -> bool {
    kind(section).is_none_or(|kind| spelling(&[GUARDS], kind).is_some())
}

/// Sets the field at a path with dots, in the spelling and type of Traefik's objects.
pub(super) fn set(object: &mut Value, path: &str, text: &str) {
    let mut field = object;
    let mut name = "";
    let mut is_users_key = false;
    for segment in path.splitn(MAX_DEPTH, '.') {
        if !field.is_object() {
            *field = json!({});
        }
        let known =
            spelling(&[LISTS, NUMBERS, SWITCHES, MAPS, OTHERS], segment).filter(|_| !is_users_key);
        field = &mut field[known.unwrap_or(segment)];
        name = known.unwrap_or_default();
        is_users_key = spelling(&[MAPS], name).is_some();
    }

    let is_in = |list| spelling(&[list], name).is_some();
    *field = match text.trim().to_ascii_lowercase().parse() {
        _ if is_in(LISTS) => json!(labels::list(text)),
        Ok(Value::Number(number)) if is_in(NUMBERS) => number.into(),
        Ok(Value::Bool(switch)) if is_in(SWITCHES) => switch.into(),
        _ => text.into(),
    };
}

fn spelling(lists: &[&'static str], word: &str) -> Option<&'static str> {
    lists
        .iter()
        .flat_map(|list| list.split(' '))
        .find(|known| known.eq_ignore_ascii_case(word))
}

/// Returns the kind of a middleware, if it has one that the ingress knows.
fn kind(section: &Section) -> Option<&'static str> {
    let kinds = BTreeSet::from_iter(
        section
            .options
            .keys()
            .filter_map(|option| option.split('.').next()),
    );
    spelling(
        &[GUARDS, FILTERS, SKIPPED],
        kinds.first().filter(|_| kinds.len() == 1)?,
    )
}

fn may_hold_password(section: &Section) -> bool {
    section.options.iter().any(|(option, label)| {
        let is_header = option.starts_with("headers.customre");
        let is_free_text =
            is_header || option == "forwardauth.address" || option.ends_with(".replacement");
        (is_free_text
            && (section.service.has_variable(&["labels", label.key]) || label.value.contains('@')))
            || (is_header && (redact::is_sensitive(option) || option.ends_with("authorization")))
    })
}

/// Returns the URL at which the ingress reaches an authentication server, unless that is another project's container.
fn auth_address(section: &Section, url: &str, drafts: &mut [Draft]) -> Option<String> {
    let context = section.service.context;
    let (scheme, rest) = url.trim().split_once("://")?;
    let (authority, path) = rest.split_at(rest.find(['/', '?']).unwrap_or(rest.len()));
    let default_port = if scheme == "https" { "443" } else { "80" };
    let (host, port) = authority
        .rsplit_once(':')
        .unwrap_or((authority, default_port));
    let is_named = |service: &_| resolver::names_of(*service).contains(&host.to_ascii_lowercase());
    let Some(service) = context.services().find(is_named) else {
        return host.contains(['.', '[']).then(|| url.to_owned());
    };

    let port = port.parse().ok().filter(|port| *port != 0)?;
    let name = draft_of(drafts, service.name)?.route_to("TCP", port);
    Some(format!(
        "{scheme}://{name}.{}.svc:{port}{path}",
        context.namespace
    ))
}
