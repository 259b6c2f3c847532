//! The compiler: from objects to a routing table and findings, without I/O or a clock.

use std::any::Any;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::rc::Rc;
use std::sync::Arc;

use k8s_openapi::api::core::v1::Secret;
use sampan_client::ObjectKey;

use crate::class::Classes;
use crate::entry_points::{EntryPoints, HttpPort};
use crate::fields::is_name;
use crate::filters::{self, Chain};
use crate::metrics::Metrics;
use crate::objects::{CustomObject, Kind, Objects};
use crate::pattern::Pattern;
use crate::problem::{Finding, Problem, Source};
use crate::proxy::upstream::Endpoint;
use crate::routes::{Listener, Origin, Route, Table};
use crate::traefik::chart::Chart;
use crate::{settings, sources, traefik};

/// In this order: settings before routes, and the first route with a claim keeps it.
const SOURCES: &[fn(&mut Compiler<'_>)] = &[
    crate::reservation::compile,
    settings::compile,
    crate::hosts::compile_shared,
    traefik::chart::compile,
    sources::ingress::compile,
    sources::ingress_route::compile,
    sources::gateway::compile,
    sources::stream_route::compile,
    traefik::tls::compile_store,
    crate::hosts::compile_challenges,
];

/// What a new table takes over from the last one: connection pools, verified passwords, rate limits, and what is slow to build.
#[derive(Default)]
pub(crate) struct RetainedState(HashMap<String, Arc<dyn Any + Send + Sync>>);

impl RetainedState {
    pub(crate) fn endpoints(&self) -> impl Iterator<Item = &Endpoint> {
        self.0.values().filter_map(|value| value.downcast_ref())
    }
}

#[derive(Default)]
pub(crate) struct Compiled {
    pub(crate) table: Table,
    pub(crate) retained: RetainedState,
    pub(crate) findings: Vec<Finding>,
    pub(crate) hosts: crate::hosts::Hosts,
    /// The objects whose routes are ours.
    pub(crate) served: Vec<Source>,
    /// Every Secret that the compiler asked for, loaded or not.
    pub(crate) secrets: BTreeSet<ObjectKey>,
    /// The same Secrets, by the source that asked.
    pub(crate) secrets_by_source: BTreeMap<Source, BTreeSet<ObjectKey>>,
    /// For each source's Secrets of another namespace: the object there that names them.
    pub(crate) secret_lenders: BTreeMap<Source, BTreeMap<ObjectKey, Source>>,
    /// The Middlewares and routes that add a token to requests.
    pub(crate) token_holders: BTreeSet<Source>,
    /// The address that the user wants from the pool, or `none`.
    pub(crate) address: Option<String>,
    pub(crate) entry_points: EntryPoints,
    pub(crate) gateways: sources::gateway::Report,
}

pub(crate) fn compile(
    objects: &dyn Objects,
    previous: &RetainedState,
    metrics: &Metrics,
) -> Compiled {
    let mut compiler = Compiler {
        classes: Classes(objects.classes()),
        objects,
        previous,
        metrics,
        chart: Rc::default(),
        source: Source::default(),
        namespace: String::new(),
        references: Vec::new(),
        all_closed: None,
        lists: BTreeMap::new(),
        reported: BTreeSet::new(),
        out: Compiled::default(),
    };
    SOURCES.iter().for_each(|source| source(&mut compiler));
    compiler.out
}

/// The objects that the built-in ingress serves, and what is wrong with them.
pub fn check(objects: &dyn Objects) -> (Vec<Source>, Vec<Finding>) {
    let compiled = compile(objects, &RetainedState::default(), &Metrics::default());
    (compiled.served, compiled.findings)
}

/// The ports of all entry points, and those of each route that is not only on ports 80 and 443.
pub fn http_ports(objects: &dyn Objects) -> (Vec<HttpPort>, BTreeMap<Source, Vec<HttpPort>>) {
    let found = compile(objects, &RetainedState::default(), &Metrics::default()).entry_points;
    let ports = found
        .all
        .iter()
        .flat_map(|one| [false, true].map(|is_tls| one.http_port(is_tls)));
    (ports.flatten().collect(), found.placements)
}

pub(crate) struct Compiler<'a> {
    pub(crate) objects: &'a dyn Objects,
    previous: &'a RetainedState,
    metrics: &'a Metrics,
    pub(crate) classes: Classes,
    pub(crate) chart: Rc<Chart>,
    /// What is being compiled.
    pub(crate) source: Source,
    /// Where names are looked up: the source's namespace, or that of an object that it refers to.
    pub(crate) namespace: String,
    /// The objects through which the source has led to what is being read, the outermost first.
    references: Vec<Source>,
    /// Why no route may be served.
    pub(crate) all_closed: Option<Problem>,
    lists: BTreeMap<Kind, Rc<[Arc<CustomObject>]>>,
    reported: BTreeSet<Finding>,
    pub(crate) out: Compiled,
}

pub(crate) fn data<'a>(secret: &'a Secret, key: &str) -> Option<&'a [u8]> {
    Some(&secret.data.as_ref()?.get(key)?.0)
}

/// Differs whenever the content does.
pub(crate) fn version(secret: &Secret) -> String {
    let metadata = &secret.metadata;
    format!(
        "{} {:?} {:?}",
        ObjectKey::of(metadata),
        metadata.uid,
        metadata.resource_version
    )
}

impl Compiler<'_> {
    pub(crate) fn begin(&mut self, source: Source) {
        let withheld = self.out.table.reservation.withheld_from(&source);
        self.out.hosts.withheld = withheld.map(str::to_owned);
        self.namespace.clone_from(&source.key.namespace);
        self.source = source;
    }

    /// Runs `read` for another object: names are looked up in its namespace, and problems name it.
    pub(crate) fn inside<T>(
        &mut self,
        object: &Source,
        read: impl FnOnce(&mut Self) -> Result<T, Problem>,
    ) -> Result<T, Problem> {
        let outer = std::mem::replace(&mut self.namespace, object.key.namespace.clone());
        self.references.push(object.clone());
        let result = read(self);
        self.references.pop();
        self.namespace = outer;
        result.map_err(|problem| problem.within(object))
    }

    pub(crate) fn origin(&self, access_log: bool) -> Arc<Origin> {
        Arc::new(Origin {
            source: self.source.clone(),
            metrics: self.metrics.of(&self.source.key),
            access_log,
        })
    }

    pub(crate) fn report(&mut self, problem: Problem, closes: bool) {
        let source = self.source.clone();
        let finding = Finding {
            source,
            problem,
            closes,
        };
        if !matches!(finding.problem.cause(), Problem::Loading(_))
            && self.reported.insert(finding.clone())
        {
            self.out.findings.push(finding);
        }
    }

    pub(crate) fn warn(&mut self, problem: Problem) {
        self.report(problem, false);
    }

    pub(crate) fn or_warn<T>(&mut self, result: Result<T, Problem>) -> Option<T> {
        result.map_err(|problem| self.warn(problem)).ok()
    }

    /// A chain that cannot be built lets nothing pass.
    pub(crate) fn or_closed(&mut self, chain: Result<Chain, Problem>) -> Chain {
        chain.unwrap_or_else(|problem| {
            self.report(problem, true);
            filters::respond::closed()
        })
    }

    pub(crate) fn add(&mut self, listener: Listener, hosts: &[String], mut route: Route) {
        if let Some(problem) = self.all_closed.clone() {
            route.filters = self.or_closed(Err(problem));
        }
        self.out.hosts.announce(hosts, None);
        let route = Arc::new(route);
        for host in hosts {
            if self.is_reserved(host, &route) {
                continue;
            }
            if let Some(other) = self
                .out
                .table
                .shadowing(listener, host, &route)
                .filter(|_| !route.may_lose)
            {
                self.warn(Problem::Shadowed(route.claim.clone(), other.into()));
            }
            let Err(holder) = self.out.table.add(listener, host, &route) else {
                continue;
            };
            if holder != self.source && !route.may_lose {
                self.warn(Problem::Conflict(
                    format!("{host} {}", route.claim).trim().to_owned(),
                    holder.into(),
                ));
            }
        }
    }

    /// Oldest first.
    pub(crate) fn list(&mut self, kind: Kind) -> Rc<[Arc<CustomObject>]> {
        let sorted = || {
            let mut all = self.objects.list(kind);
            all.sort_by_key(|one| one.metadata.creation_timestamp.clone());
            all.into()
        };
        Rc::clone(self.lists.entry(kind).or_insert_with(sorted))
    }

    /// The object of another namespace that is being read. `None` also for what the HelmChartConfig puts in front of
    /// every route, since no route chose that.
    fn lender(&self) -> Option<Source> {
        let is_imposed = self.references.first() == self.chart.source.as_ref();
        let is_foreign = |object: &&Source| object.key.namespace != self.source.key.namespace;
        let innermost = self.references.last().filter(|_| !is_imposed);
        innermost.filter(is_foreign).cloned()
    }

    pub(crate) fn secret(&mut self, name: &str) -> Result<Arc<Secret>, Problem> {
        let missing = || Problem::NoSecret(name.to_owned());
        if !is_name(name) {
            return Err(missing());
        }
        let key = ObjectKey::new(&self.namespace, name);
        if crate::issuing::is_reserved(&key) {
            let why = "belongs to the issuer, and no route may use it";
            return Err(Problem::Secret(name.to_owned(), why.to_owned()));
        }
        let loaded = self.objects.secret(&key);
        if let Some(lender) = self.lender() {
            let lenders = self.out.secret_lenders.entry(self.source.clone());
            lenders.or_default().insert(key.clone(), lender);
        }
        let source = self.source.clone();
        let of_source = self.out.secrets_by_source.entry(source).or_default();
        of_source.insert(key.clone());
        self.out.secrets.insert(key);
        let secret = loaded
            .ok_or_else(|| Problem::Loading(name.to_owned()))?
            .ok_or_else(missing)?;
        // The API server withholds the data of other types.
        let usable = sampan_client::node_trust::ROUTE_SECRET_TYPES;
        if let Some(other) = secret.type_.as_deref().filter(|one| !usable.contains(one)) {
            let why = format!(
                "has the type {other}; a route can use {}",
                usable.join(", ")
            );
            return Err(Problem::Secret(name.to_owned(), why));
        }
        Ok(secret)
    }

    /// The value that this or the previous table has under the key, or else a new one.
    pub(crate) fn retain<T: Any + Send + Sync>(
        &mut self,
        key: &str,
        create: impl FnOnce() -> Result<T, Problem>,
    ) -> Result<Arc<T>, Problem> {
        let key = format!("{} {key}", std::any::type_name::<T>());
        let known = self
            .out
            .retained
            .0
            .get(&key)
            .or_else(|| self.previous.0.get(&key));
        let value = match known.and_then(|known| Arc::clone(known).downcast().ok()) {
            Some(known) => known,
            None => Arc::new(create()?),
        };
        self.out.retained.0.insert(key, Arc::clone(&value) as _);
        Ok(value)
    }

    pub(crate) fn pattern(&mut self, field: &str, text: &str) -> Result<Arc<Pattern>, Problem> {
        let invalid = || Problem::invalid(field, text, Pattern::EXPECTED);
        self.retain(text, || Pattern::new(text).ok_or_else(invalid))
    }
}
