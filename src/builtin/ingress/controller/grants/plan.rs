//! Decides which nodes get which Secrets. Pure.
//!
//! The Role of `kube-system` holds the issuer's keys for the routes of all namespaces, and every node watches every
//! Secret that it gets. So what one namespace can add is limited, and it releases only what is its own.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use k8s_openapi::api::core::v1::Node;
use k8s_openapi::api::rbac::v1::PolicyRule;
use sampan_client::{ObjectKey, nodes, site};
use sampan_types::keys::SERVE_ON;

use super::Rules;
use crate::compile::Compiled;
use crate::controller::claims::Claims;
use crate::controller::quota::{self, Demand};
use crate::events::Warning;
use crate::issuing;
use crate::problem::{Problem, Source};
use crate::serve_on::{self, patterns};

/// Of all routes, without the issuer's. With the next limit and that of the requests, a Role always fits into the store.
const MAX_SECRETS: usize = 2000;
/// Of all rules for remote nodes, as JSON.
const MAX_RULE_BYTES: usize = 256 << 10;
/// What JSON adds to a rule, and to each pattern or name in it.
const RULE_OVERHEAD: usize = 100;
const ENTRY_OVERHEAD: usize = 10;
const MAX_NAMED_NODES: usize = 5;

/// The rules to write, and a Warning for all that they leave out.
#[derive(Default)]
pub(crate) struct Plan {
    pub(crate) rules: Rules,
    pub(crate) warnings: Vec<Warning>,
}

/// Why a source's annotation does not release a Secret that it uses.
#[derive(Clone, Copy)]
enum Obstacle<'a> {
    LostConflict,
    /// The Secret belongs to this object of another namespace.
    Owner(&'a Source),
}

/// What one source has to do with Secrets.
#[derive(Default)]
struct SecretUser<'a> {
    /// Those that a node needs to serve it.
    needs: BTreeMap<&'a ObjectKey, Option<Obstacle<'a>>>,
    /// Those that go to the nodes in its annotation.
    releases: BTreeSet<&'a ObjectKey>,
}

impl<'a> SecretUser<'a> {
    fn add(&mut self, secret: &'a ObjectKey, obstacle: Option<Obstacle<'a>>) {
        self.needs.insert(secret, obstacle);
        if obstacle.is_none() {
            self.releases.insert(secret);
        }
    }
}

struct Planner<'a> {
    compiled: &'a Compiled,
    claims: &'a Claims<'a>,
    users: BTreeMap<&'a Source, SecretUser<'a>>,
    out: Plan,
}

pub(crate) fn plan(compiled: &Compiled, claims: &Claims<'_>, nodes: &[Arc<Node>]) -> Plan {
    if compiled.served.is_empty() {
        return Plan::default();
    }
    let mut planner = Planner {
        compiled,
        claims,
        users: BTreeMap::new(),
        out: Plan::default(),
    };
    let granted = planner.grant_to_lan();
    planner.assign_named_secrets(&granted);
    planner.assign_host_secrets();
    planner.grant_to_remote_nodes();

    let remote = nodes.iter().filter(|node| site::is_remote(node));
    let remote = BTreeSet::from_iter(remote.filter_map(|node| node.metadata.name.as_deref()));
    planner.warn_of_withheld(&remote);
    planner.warn_of_withheld_tokens(&remote);
    planner.out
}

/// Whether this is the issuer's ConfigMap, whose Secrets are as many as the requests allow.
fn is_issuer(source: &Source) -> bool {
    source.kind == "ConfigMap" && source.key.name == issuing::NAME
}

fn by_namespace<'a>(secrets: &BTreeSet<&'a ObjectKey>) -> BTreeMap<&'a str, Vec<String>> {
    let mut names = BTreeMap::<&str, Vec<String>>::new();
    for key in secrets {
        let of_namespace = names.entry(&key.namespace).or_default();
        of_namespace.push(key.name.clone());
    }
    names
}

/// One rule for several patterns, so that its size is the sum of its lists and not their product.
fn remote_rule(patterns: &BTreeSet<&str>, secrets: Vec<String>) -> PolicyRule {
    let resource = |pattern: &&str| site::secrets::rule(pattern, Vec::new()).resources;
    PolicyRule {
        resources: Some(patterns.iter().filter_map(resource).flatten().collect()),
        ..site::secrets::rule("", secrets)
    }
}

/// An upper bound on the bytes of the rules that give these Secrets to these patterns.
fn rule_bytes(patterns: &BTreeSet<&str>, secrets: &BTreeSet<&ObjectKey>) -> usize {
    let of_patterns = patterns.iter().map(|text| text.len() + ENTRY_OVERHEAD);
    let of_secrets = secrets.iter().map(|key| key.name.len() + ENTRY_OVERHEAD);
    let rules = by_namespace(secrets).len();
    rules * (RULE_OVERHEAD + of_patterns.sum::<usize>()) + of_secrets.sum::<usize>()
}

/// The first of these nodes, for a message.
fn list_of(nodes: &[&str]) -> String {
    let mut names = nodes[..nodes.len().min(MAX_NAMED_NODES)].join(", ");
    if nodes.len() > MAX_NAMED_NODES {
        names.push_str(" and others");
    }
    names
}

impl<'a> Planner<'a> {
    fn annotation(&self, source: &Source) -> Option<&'a str> {
        nodes::annotation(self.claims.object(source)?, SERVE_ON)
    }

    fn warn(&mut self, source: &Source, reason: &'static str, message: String) {
        self.out.warnings.push((source.clone(), reason, message));
    }

    /// Adds the first rule of each Role, and returns its Secrets.
    fn grant_to_lan(&mut self) -> BTreeSet<&'a ObjectKey> {
        let mut sources = Vec::from_iter(&self.compiled.secrets_by_source);
        sources.sort_by_key(|(_, secrets)| secrets.len());
        let mut granted = BTreeSet::new();
        let mut counted = BTreeSet::new();
        let mut demands = Vec::new();
        for &(source, secrets) in &sources {
            let namespace = source.key.namespace.as_str();
            for secret in secrets {
                if is_issuer(source) {
                    granted.insert(secret);
                } else if counted.insert((namespace, secret)) {
                    demands.push(Demand {
                        namespace,
                        cost: 1,
                        item: secret,
                    });
                }
            }
        }
        granted.extend(quota::admit(demands, MAX_SECRETS).0);

        for (source, secrets) in sources {
            if let Some(secret) = secrets.iter().find(|secret| !granted.contains(secret)) {
                let message = format!(
                    "no node gets the Secret {secret}: all routes together may use {MAX_SECRETS} Secrets, and this namespace has used its share"
                );
                self.warn(source, "LimitExceeded", message);
            }
        }
        for (namespace, names) in by_namespace(&granted) {
            let rule = PolicyRule {
                api_groups: Some(vec![String::new()]),
                resources: Some(vec!["secrets".to_owned()]),
                resource_names: Some(names),
                verbs: vec!["list".to_owned(), "watch".to_owned()],
                ..PolicyRule::default()
            };
            self.out.rules.insert(namespace.to_owned(), vec![rule]);
        }
        granted
    }

    /// The certificates that a route names only for hosts that it has lost.
    fn lost_certificates(&self) -> BTreeSet<(&'a Source, ObjectKey)> {
        let mut is_lost = BTreeMap::new();
        for request in &self.compiled.hosts.requests {
            let (Some(route), Some((namespace, name))) =
                (self.claims.route(request), &request.secret)
            else {
                continue;
            };
            let mut hosts = request.hosts.iter().peekable();
            if hosts.peek().is_some() {
                let key = (route, ObjectKey::new(namespace, name));
                *is_lost.entry(key).or_insert(true) &=
                    hosts.all(|host| self.claims.has_lost(route, host));
            }
        }
        is_lost.retain(|_, is_lost| *is_lost);
        is_lost.into_keys().collect()
    }

    fn assign_named_secrets(&mut self, granted: &BTreeSet<&ObjectKey>) {
        let lost = self.lost_certificates();
        for (source, secrets) in &self.compiled.secrets_by_source {
            let lenders = self.compiled.secret_lenders.get(source);
            for secret in secrets.iter().filter(|secret| granted.contains(secret)) {
                let lender = lenders.and_then(|lenders| lenders.get(secret));
                if let Some(lender) = lender {
                    let user = self.users.entry(lender).or_default();
                    user.releases.insert(secret);
                }

                let is_lost =
                    self.claims.has_lost_all(source) || lost.contains(&(source, secret.clone()));
                let obstacle = is_lost.then_some(Obstacle::LostConflict);
                let user = self.users.entry(source).or_default();
                user.add(secret, obstacle.or(lender.map(Obstacle::Owner)));
            }
        }
    }

    /// Moves the Secret that the issuer keeps for one host from its ConfigMap to the routes of that host.
    fn assign_host_secrets(&mut self) {
        let mut sources = self.compiled.secrets_by_source.iter();
        let Some((issuer, issued)) = sources.find(|(source, _)| is_issuer(source)) else {
            return;
        };
        for request in &self.compiled.hosts.requests {
            let Some(route) = self.claims.route(request) else {
                continue;
            };
            for host in &request.hosts {
                let name = format!("{}{host}", issuing::HOST_SECRET_PREFIX);
                let Some(secret) = issued.get(&ObjectKey::new(issuing::NAMESPACE, name)) else {
                    continue;
                };
                let of_issuer = self.users.entry(issuer).or_default();
                of_issuer.needs.remove(secret);
                of_issuer.releases.remove(secret);

                let obstacle = if self.claims.has_lost(route, host) {
                    Some(Obstacle::LostConflict)
                } else {
                    let owner = self.claims.owner(host);
                    let foreign = owner.filter(|owner| owner.key.namespace != route.key.namespace);
                    foreign.map(Obstacle::Owner)
                };
                self.users.entry(route).or_default().add(secret, obstacle);
            }
        }
    }

    /// Adds a rule for each list of patterns.
    fn grant_to_remote_nodes(&mut self) {
        let mut demands = Vec::new();
        for (&source, user) in &self.users {
            let (patterns, problem) = patterns(self.annotation(source).unwrap_or_default());
            let warning =
                |problem: Problem| (source.clone(), "InvalidAnnotation", problem.to_string());
            self.out.warnings.extend(problem.map(warning));
            if patterns.is_empty() || user.releases.is_empty() {
                continue;
            }
            let cost = if is_issuer(source) {
                0
            } else {
                rule_bytes(&patterns, &user.releases)
            };
            demands.push(Demand {
                namespace: &source.key.namespace,
                cost,
                item: (source, patterns),
            });
        }

        let (admitted, refused) = quota::admit(demands, MAX_RULE_BYTES);
        for (source, _) in refused {
            let message = format!(
                "the annotation {SERVE_ON} has no effect: the names of all remote nodes and their Secrets may take {} KiB, and this namespace has used its share; use patterns such as shop-*",
                MAX_RULE_BYTES >> 10
            );
            self.warn(source, "LimitExceeded", message);
        }
        let mut by_patterns = BTreeMap::<_, BTreeSet<&ObjectKey>>::new();
        for (source, patterns) in admitted {
            let secrets = by_patterns.entry(patterns).or_default();
            secrets.extend(&self.users[source].releases);
        }
        for (patterns, secrets) in by_patterns {
            for (namespace, names) in by_namespace(&secrets) {
                if let Some(rules) = self.out.rules.get_mut(namespace) {
                    rules.push(remote_rule(&patterns, names));
                }
            }
        }
    }

    /// Warns each source whose Secrets some remote nodes do not get, unless its annotation is empty.
    fn warn_of_withheld(&mut self, remote: &BTreeSet<&str>) {
        let is_withheld = |node: &str, secret: &ObjectKey| {
            let rules = self.out.rules.get(&secret.namespace);
            rules.is_some_and(|rules| !site::secrets::rules_grant(rules, node, &secret.name))
        };

        for (&source, user) in &self.users {
            let mut lacking = Vec::from_iter(remote.iter().copied());
            lacking.retain(|node| user.needs.keys().any(|secret| is_withheld(node, secret)));
            if lacking.is_empty() || self.annotation(source) == Some("") {
                continue;
            }

            let names = list_of(&lacking);
            let obstacle = user.needs.iter().find_map(|(secret, obstacle)| {
                let is_lacking = lacking.iter().any(|node| is_withheld(node, secret));
                Some((secret, obstacle.filter(|_| is_lacking)?))
            });
            let advice = match obstacle {
                None => format!(
                    "list those that should serve it in the annotation {SERVE_ON}, or set that to \"\" for none"
                ),
                Some((secret, Obstacle::LostConflict)) => {
                    format!(
                        "it has lost its conflict with another route, and does not release {secret}"
                    )
                }
                Some((secret, Obstacle::Owner(owner))) => format!(
                    "{secret} belongs to {owner}, which can release it by the annotation {SERVE_ON}"
                ),
            };
            let message =
                format!("its Secrets are withheld from the wan or metered nodes {names}; {advice}");
            let warning = (source.clone(), "SecretWithheld", message);
            self.out.warnings.push(warning);
        }
    }

    /// The same for the tokens in request headers, which only their own object can release.
    fn warn_of_withheld_tokens(&mut self, remote: &BTreeSet<&str>) {
        for holder in &self.compiled.token_holders {
            let annotation = self.annotation(holder);
            let mut lacking = Vec::from_iter(remote.iter().copied());
            lacking.retain(|node| !serve_on::names(annotation.unwrap_or_default(), node));
            if lacking.is_empty() || annotation == Some("") {
                continue;
            }
            let message = format!(
                "the token in its request headers is withheld from the wan or metered nodes {}, which answer 503; list those that should get it in the annotation {SERVE_ON}, or set that to \"\" for none",
                list_of(&lacking)
            );
            self.warn(holder, "SecretWithheld", message);
        }
    }
}
