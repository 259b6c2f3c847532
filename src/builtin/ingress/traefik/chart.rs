//! The HelmChartConfig `traefik`, in which k3s users configure their ingress: values of Traefik's chart, and its arguments.

mod ports;
mod used;

use std::collections::BTreeSet;
use std::rc::Rc;

use sampan_client::ObjectKey;
use sampan_util::encoding;
use serde_json::{Map, Value};

use crate::class::Dialect;
use crate::compile::Compiler;
use crate::entry_points::STANDARD_NAMES;
use crate::fields::{Document, Field};
use crate::objects::Kind;
use crate::problem::{Problem, Source};
use crate::settings::NAMESPACE;
pub(crate) use used::used_spec;

pub(crate) const NAME: &str = "traefik";
const ARGUMENT_LISTS: [&str; 2] = ["additionalArguments", "globalArguments"];
const MAX_ARGUMENT_DEPTH: usize = 12;
const MAX_NAMED: usize = 12;

/// A setting that is not carried out closes the routes if its path, in lower case, has one of these.
#[rustfmt::skip]
const RESTRICTING: &[&str] = &[
    "clientauth", "hostip", "labelselector", ".namespaces", "tls.options", "middlewares", "loadbalancersourceranges",
    "load-balancer-internal", "internal-load-balancer",
];
/// Unless it begins like this: these concern Traefik's own pages, or objects that take effect only when a route names them.
const HARMLESS: &[&str] = &[
    "ingressroute.",
    "providers.file.",
    "affinity.",
    "topologyspreadconstraints.",
];

#[derive(Default)]
pub(crate) struct Chart {
    pub(crate) source: Option<Source>,
    /// Why no route that Traefik would have served may be served.
    pub(super) closed: Option<Problem>,
    pub(super) default_entry_points: Vec<String>,
    pub(super) allows_cross_namespace: bool,
    pub(super) skips_verification: bool,
    pub(crate) ingress_class: Option<String>,
    pub(crate) route_class: Option<String>,
}

pub(crate) fn compile(compiler: &mut Compiler<'_>) {
    if compiler.classes.is_installed(Dialect::Traefik) {
        return;
    }
    let all = compiler.list(Kind::HelmChartConfig);
    let Some(object) = all
        .iter()
        .find(|one| ObjectKey::of(&one.metadata) == ObjectKey::new(NAMESPACE, NAME))
    else {
        return;
    };
    compiler.begin(Kind::HelmChartConfig.source(object));
    let mut chart = Chart {
        source: Some(compiler.source.clone()),
        ..Chart::default()
    };
    let read = values(&object.spec).and_then(|values| {
        let arguments = arguments(&values);
        let documents = [Document::new(&values), Document::new(&arguments)];
        let [values, arguments] = documents.each_ref().map(Document::root);
        chart.read(values, arguments, compiler)?;
        check_unread(values, arguments, compiler)
    });
    chart.closed = read.err();
    compiler.out.entry_points.is_incomplete |= chart.closed.is_some();
    let closing = compiler
        .out
        .entry_points
        .all
        .iter()
        .map(|one| one.closed.clone());
    for problem in Vec::from_iter(closing.chain([chart.closed.clone()]).flatten()) {
        compiler.report(problem, true);
    }
    compiler.chart = Rc::new(chart);
}

fn merge(into: &mut Value, from: Value) {
    match (into, from) {
        (Value::Object(into), Value::Object(from)) => {
            for (key, value) in from {
                merge(into.entry(key).or_insert(Value::Null), value);
            }
        }
        (_, Value::Null) => {}
        (into, from) => *into = from,
    }
}

fn needs_secrets(spec: &Value) -> bool {
    let secrets = spec["valuesSecrets"].as_array();
    secrets.is_some_and(|list| !list.is_empty())
}

fn values(spec: &Value) -> Result<Value, Problem> {
    if needs_secrets(spec) {
        return Err(Problem::Restriction("valuesSecrets".to_owned()));
    }
    let text = encoding::without_bom(spec["valuesContent"].as_str().unwrap_or_default());
    let mut options = serde_saphyr::Options::default();
    options.duplicate_keys = serde_saphyr::DuplicateKeyPolicy::LastWins;
    // The text is left out of the message: it may hold tokens.
    let invalid = || Problem::invalid("valuesContent", "…", "a YAML mapping");
    let parsed: Value =
        serde_saphyr::from_str_with_options(text, options).map_err(|_| invalid())?;
    let mut all = Value::Object(Map::new());
    merge(&mut all, parsed);
    merge(&mut all, spec["values"].clone());
    all.is_object().then_some(all).ok_or_else(invalid)
}

/// `--a.b=c` as `{"a": {"b": "c"}}`, with the names in lower case.
fn arguments(values: &Value) -> Value {
    let mut tree = Value::Object(Map::new());
    let lists = ARGUMENT_LISTS
        .iter()
        .filter_map(|name| values[name].as_array());
    let mut words = lists
        .flatten()
        .filter_map(Value::as_str)
        .map(str::trim)
        .peekable();
    while let Some(word) = words.next() {
        let separate = || {
            (
                word,
                words
                    .next_if(|next| !next.starts_with('-'))
                    .unwrap_or("true"),
            )
        };
        let (path, value) = word.split_once(['=', ' ']).unwrap_or_else(separate);
        let path = path.trim_start_matches('-').to_ascii_lowercase();
        let names = Vec::from_iter(path.splitn(MAX_ARGUMENT_DEPTH, '.'));
        let mut node = &mut tree;
        for name in names {
            if !node.is_object() {
                *node = Value::Object(Map::new());
            }
            node = &mut node[name];
        }
        match node {
            // A repeated argument adds to a list.
            Value::String(earlier) if earlier != value => *earlier += &format!(",{value}"),
            Value::Object(_) => {}
            _ => *node = value.into(),
        }
    }
    tree
}

/// The first of the fields that is set. All count as read.
fn first<'a, const N: usize>(fields: [Field<'a>; N]) -> Field<'a> {
    let fields = fields.map(Field::accept);
    fields
        .into_iter()
        .find(|field| field.exists())
        .unwrap_or(fields[0])
}

impl Chart {
    /// A node gets only the paths that [`used`] lists.
    fn read(
        &mut self,
        values: Field<'_>,
        arguments: Field<'_>,
        compiler: &mut Compiler<'_>,
    ) -> Result<(), Problem> {
        ARGUMENT_LISTS
            .map(|name| values.get(name))
            .iter()
            .filter(|list| list.value.is_array())
            .for_each(|list| {
                list.accept();
            });
        let both = |path| first([arguments.at(path), values.at(path)]);
        self.allows_cross_namespace =
            both("providers.kubernetesCRD.allowCrossNamespace").is_on()?;
        self.skips_verification = arguments
            .at("serversTransport.insecureSkipVerify")
            .is_on()?;
        self.route_class = both("providers.kubernetesCRD.ingressClass").text()?;
        self.ingress_class = both("providers.kubernetesIngress.ingressClass").text()?;
        both("providers.kubernetesCRD.allowExternalNameServices");
        both("providers.kubernetesIngress.allowExternalNameServices");
        let service = |name| ports::service_field(values.get("service"), name);
        let address = ports::address(values.get("service"))?;
        compiler.out.address = compiler.out.address.take().or(address);
        // The ingress always sees the client's address.
        service("externalTrafficPolicy");
        let has_host_ports = values.get("hostNetwork").value == true
            || values
                .get("ports")
                .members()
                .any(|port| port.get("hostPort").exists());
        let is_private = service("type")
            .text()?
            .is_some_and(|kind| kind != "LoadBalancer")
            || service("enabled").switch()? == Some(false);
        if is_private && !has_host_ports {
            return Err(Problem::Restriction(
                "a service that is no LoadBalancer".to_owned(),
            ));
        }
        for provider in [
            "providers.kubernetesCRD.enabled",
            "providers.kubernetesIngress.enabled",
        ] {
            if values.at(provider).switch()? == Some(false) {
                return Err(Problem::Restriction(format!("{provider}: false")));
            }
        }
        for path in ["extraObjects", "providers.file"] {
            if values.at(path).value.to_string().contains("clientAuth") {
                return Err(Problem::Restriction(format!("clientAuth in {path}")));
            }
        }
        super::tls::read_store(values.at("tlsStore.default"), compiler);
        for port in values
            .get("ports")
            .members()
            .chain(arguments.get("entryPoints").members())
        {
            if port.get("asDefault").is_on()? {
                self.default_entry_points.push(port.name.to_owned());
            }
        }
        ports::read(values, arguments, compiler)
    }
}

/// Whether a setting that is not carried out may have hidden or restricted routes. `path` is in lower case.
fn restricts(path: &str, value: &Value) -> bool {
    *value != false && RESTRICTING.iter().any(|word| path.contains(word))
}

/// An address with a host binds the entry point to one interface.
fn is_bound(address: &Value) -> bool {
    address.as_str().is_some_and(|text| !text.starts_with(':'))
}

/// Whether this is the address of an entry point, and binds it. `path` is in lower case.
fn is_bound_address(path: &str, value: &Value) -> bool {
    let is_of_port = path.starts_with("ports.") || path.starts_with("entrypoints.");
    is_of_port && path.ends_with(".address") && is_bound(value)
}

/// Whether a setting restricts no route by itself, whatever its name. `path` is in lower case.
fn is_harmless(path: &str) -> bool {
    let mut names = path.split('.');
    match names.next() {
        Some("extraobjects") => true,
        Some("tlsoptions") => names.next() != Some("default"),
        _ => HARMLESS.iter().any(|start| path.starts_with(start)),
    }
}

fn check_unread(
    values: Field<'_>,
    arguments: Field<'_>,
    compiler: &mut Compiler<'_>,
) -> Result<(), Problem> {
    let mut ignored = BTreeSet::new();
    for (prefix, document) in [("", values), ("--", arguments)] {
        for (path, value) in document.unread() {
            let lower = path.to_ascii_lowercase();
            let words = Vec::from_iter(lower.split('.'));
            let port = matches!(words[0], "ports" | "entrypoints")
                .then(|| words.get(1))
                .flatten();
            // What concerns another port closes only that one.
            let is_other_port = port.is_some_and(|name| !STANDARD_NAMES.contains(name));
            let may_close = is_bound_address(&lower, value) || restricts(&lower, value);
            if may_close && !is_other_port && !is_harmless(&lower) {
                return Err(Problem::Restriction(format!("{prefix}{path}")));
            }
            let shown = if port.is_some() || words[0] == "providers" {
                3
            } else {
                1
            };
            ignored.insert(format!(
                "{prefix}{}",
                Vec::from_iter(path.split('.').take(shown)).join(".")
            ));
        }
    }
    for names in Vec::from_iter(ignored).chunks(MAX_NAMED) {
        compiler.warn(Problem::Ignored(names.join(", ")));
    }
    Ok(())
}
