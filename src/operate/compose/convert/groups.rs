//! Groups the services into Pods, orders these, and decides which of them run only once.

use std::collections::{BTreeMap, BTreeSet};

use sampan_types::keys;
use serde_json::{Value, json};

use super::context::{Context, NamedService};
use super::tasks::{self, Role};
use crate::model::Condition;
use crate::plan::Dependency;

/// A service and those that share its network namespace.
pub(super) struct Group<'a> {
    pub name: String,
    /// The service whose network the others use.
    pub owner: NamedService<'a>,
    /// All of them, in dependency order.
    pub members: Vec<NamedService<'a>>,
    pub depends_on: Vec<Dependency>,
}

/// What happens when a container exits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Restart {
    Always,
    OnFailure { max_retries: i32 },
    Never,
}

impl Group<'_> {
    pub fn contains(&self, service: &str) -> bool {
        self.members.iter().any(|member| member.name == service)
    }

    pub fn has_host_network(&self) -> bool {
        self.owner.network_mode.as_deref() == Some("host")
    }

    /// Returns the labels that select its Pods.
    pub fn selector(&self) -> Value {
        json!({keys::COMPOSE_SERVICE: self.name})
    }

    /// Returns the head of an object that serves only this group.
    pub fn object(&self, kind: &str, name: &str) -> Value {
        let mut object = self.owner.context.object(kind, name);
        object["metadata"]["labels"][keys::COMPOSE_SERVICE] = json!(self.name);
        object
    }

    /// Whether a member waits for `service` to reach the condition.
    pub fn awaits(&self, service: NamedService, condition: Condition) -> bool {
        let mut dependencies = self
            .members
            .iter()
            .filter_map(|member| member.depends_on.get(service.name));
        dependencies.any(|dependency| dependency.condition == condition)
    }

    /// Whether it is a Job that only an exit of its own ends.
    pub fn is_set_up(&self) -> bool {
        self.members.len() == 1 && role(self.owner) == Role::SetUp
    }

    /// Returns the Pod's restart policy, and warns of each member that has asked for another.
    pub fn restart(&self) -> Restart {
        let policy = effective_restart(self.owner);
        let is_shared = self
            .members
            .iter()
            .all(|member| effective_restart(*member) == policy);
        if is_shared && policy != Restart::Always {
            return policy;
        }

        for &member in &self.members {
            if self.awaits(member, Condition::ServiceCompletedSuccessfully) {
                continue;
            }
            if conditions_on(member).contains(&Condition::ServiceCompletedSuccessfully) {
                member.refuse(
                    &["restart"],
                    "another service waits for it to complete, but its Pod is always restarted",
                );
            } else if stated_restart(member) != Some(Restart::Always) {
                member.warn(
                    &["restart"],
                    "the service is kept running, as with `restart: always`",
                );
            }
        }
        Restart::Always
    }
}

/// Returns the groups, each after those that it depends on.
pub(super) fn in_dependency_order<'a>(context: &'a Context<'a>) -> Vec<Group<'a>> {
    let services = sorted(
        context.services().collect(),
        |service| service.name.to_owned(),
        |service| service.depends_on.keys().cloned().collect(),
    );
    let mut groups = BTreeMap::new();
    for service in services {
        let owner = network_owner(service);
        let group = groups.entry(owner.name).or_insert_with(|| Group {
            name: owner.label(),
            owner,
            members: Vec::new(),
            depends_on: Vec::new(),
        });
        if service.replicas() != owner.replicas() {
            service.refuse(
                &["network_mode"],
                "services that share a network need the same number of replicas",
            );
        }
        group.members.push(service);
        group
            .depends_on
            .extend(dependencies(service).filter(|dependency| dependency.workload != group.name));
    }

    let mut groups = sorted(
        groups.into_values().collect(),
        |group| group.name.clone(),
        |group| {
            group
                .depends_on
                .iter()
                .map(|dependency| dependency.workload.clone())
                .collect()
        },
    );
    break_cycles(&mut groups);
    groups
}

/// Drops the dependencies on later groups. Services have no cycles, but the Pods that they share may.
fn break_cycles(groups: &mut [Group]) {
    let mut earlier = BTreeSet::new();
    for group in groups {
        for dropped in group
            .depends_on
            .extract_if(.., |dependency| !earlier.contains(&dependency.workload))
        {
            let other = dropped.container;
            group.owner.warn(
                &["depends_on"],
                format!("its Pod does not wait for {other}, because the Pods depend on each other"),
            );
        }
        earlier.insert(group.name.clone());
    }
}

/// Sorts topologically. Where a cycle leaves no choice, the first pending item comes next.
fn sorted<T>(
    mut pending: Vec<T>,
    name: impl Fn(&T) -> String,
    needs: impl Fn(&T) -> Vec<String>,
) -> Vec<T> {
    let mut names = BTreeSet::from_iter(pending.iter().map(&name));
    let mut result = Vec::new();
    while !pending.is_empty() {
        let is_free = |item: &T| !needs(item).iter().any(|needed| names.contains(needed));
        let next = pending.remove(pending.iter().position(is_free).unwrap_or(0));
        names.remove(&name(&next));
        result.push(next);
    }
    result
}

fn dependencies(service: NamedService<'_>) -> impl Iterator<Item = Dependency> {
    service
        .spec
        .depends_on
        .iter()
        .filter_map(move |(name, dependency)| {
            let other = service.context.service(name)?;
            Some(Dependency {
                workload: network_owner(other).label(),
                container: other.label(),
                condition: dependency.condition,
                required: dependency.required,
                restart: dependency.restart,
            })
        })
}

/// Follows `network_mode` to the service that has a network of its own.
pub(super) fn network_owner(service: NamedService<'_>) -> NamedService<'_> {
    let mut owner = service;
    for _ in 0..service.context.project.services.len() {
        let Some(reference) = owner
            .spec
            .network_mode
            .as_ref()
            .filter(|mode| mode.contains(':'))
        else {
            return owner;
        };
        match service.context.service(reference) {
            Some(next) => owner = next,
            None => break,
        }
    }
    service.refuse(
        &["network_mode"],
        "only the network of another running service of this project can be shared",
    );
    service
}

/// Returns what other services wait for.
fn conditions_on(service: NamedService) -> Vec<Condition> {
    let others = service.context.project.services.values();
    others
        .filter_map(|other| Some(other.depends_on.get(service.name)?.condition))
        .collect()
}

fn stated_restart(service: NamedService) -> Option<Restart> {
    let (name, retries) = if let Some(policy) = &service.deploy.restart_policy {
        let retries = policy
            .max_attempts
            .and_then(|count| i32::try_from(count).ok());
        (policy.condition.as_deref().unwrap_or("any"), retries)
    } else {
        let text = service.restart.as_deref().filter(|text| !text.is_empty())?;
        let (name, retries) = text.split_once(':').unwrap_or((text, ""));
        (name, retries.parse().ok())
    };
    match name {
        "always" | "unless-stopped" | "any" => Some(Restart::Always),
        "no" | "none" => Some(Restart::Never),
        "on-failure" => Some(Restart::OnFailure {
            max_retries: retries.filter(|count| *count > 0).unwrap_or(i32::MAX),
        }),
        _ => {
            service.refuse(
                &["restart"],
                "expected no, always, unless-stopped or on-failure",
            );
            None
        }
    }
}

/// Returns the policy that the service gets. A server must not become a plain Job, which the first clean shutdown of its node would complete.
fn effective_restart(service: NamedService) -> Restart {
    let stated = stated_restart(service);
    match role(service) {
        Role::Server => Restart::Always,
        // If it is a server after all, it may fail at a boot only because its database is not up yet.
        Role::SetUp if tasks::has_image_ports(service) => stated.unwrap_or(Restart::OnFailure {
            max_retries: i32::MAX,
        }),
        Role::SetUp | Role::Task => stated.unwrap_or(Restart::Never),
    }
}

fn role(service: NamedService) -> Role {
    let conditions = conditions_on(service);
    match stated_restart(service) {
        Some(Restart::Always) => Role::Server,
        Some(Restart::Never) => Role::Task,
        _ if conditions.contains(&Condition::ServiceCompletedSuccessfully) => Role::Task,
        _ if conditions.contains(&Condition::ServiceHealthy) => Role::Server,
        _ => tasks::guess_role(service, !conditions.is_empty()),
    }
}
