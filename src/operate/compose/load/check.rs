//! The consistency checks: names, references, keys that exclude each other, and dependency cycles.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;

use super::short::PROTOCOLS;
use crate::diagnostic::Diagnostic;
use crate::model::{MountKind, Project, Service};

const PULL_POLICIES: [&str; 7] = [
    "always", "never", "build", "missing", "refresh", "daily", "weekly",
];

/// Returns every inconsistency of a project.
pub fn project(project: &Project) -> Vec<Diagnostic> {
    let mut checker = Checker {
        project,
        subject: ["", ""],
        errors: Vec::new(),
    };
    let mut container_names = BTreeMap::new();
    for (name, service) in &project.services {
        checker.begin("services", name);
        checker.values(service);
        checker.conflicts(service);
        checker.references(service);
        checker.mounts(service);
        if let Some(container) = &service.container_name
            && let Some(other) = container_names.insert(container, name)
        {
            checker.fail(
                &["container_name"],
                format!("{other} has the same container_name"),
            );
        }
    }
    checker.resources();

    if let Some(cycle) = find_cycle(project) {
        checker.subject = ["services", cycle[0]];
        checker.fail(
            &["depends_on"],
            format!("dependency cycle: {}", cycle.join(" -> ")),
        );
    }
    checker.errors
}

struct Checker<'a> {
    project: &'a Project,
    /// The section and the name of what is being checked.
    subject: [&'a str; 2],
    errors: Vec<Diagnostic>,
}

impl<'a> Checker<'a> {
    /// Moves to a service or resource, and checks its name.
    fn begin(&mut self, section: &'a str, name: &'a str) {
        self.subject = [section, name];
        if name.is_empty()
            || !name
                .chars()
                .all(|character| character.is_ascii_alphanumeric() || "._-".contains(character))
        {
            self.fail(
                &[],
                "a name may have only letters, digits, `.`, `_` and `-`",
            );
        }
    }

    fn fail(&mut self, path: &[&str], message: impl Display) {
        let message = format!("{}: {message}", self.subject.join("."));
        self.errors.push(
            self.project
                .diagnostic(&[&self.subject, path].concat(), message),
        );
    }

    /// Whether the subject has a key, modelled or not.
    fn has(&self, key: &str) -> bool {
        let [section, name] = self.subject;
        self.project.origin_of(&[section, name, key]).is_some()
    }

    fn values(&mut self, service: &Service) {
        if !["image", "build", "provider"]
            .iter()
            .any(|key| self.has(key))
        {
            self.fail(&[], "`image` is missing");
        }
        if let Some(policy) = service.pull_policy.as_deref()
            && !PULL_POLICIES.contains(&policy)
            && !policy.starts_with("every_")
        {
            self.fail(&["pull_policy"], "unknown pull_policy");
        }
        if let Some(kind) = service
            .healthcheck
            .as_ref()
            .and_then(|check| check.test.first())
            && !["CMD", "CMD-SHELL", "NONE"].contains(&kind.as_str())
        {
            self.fail(
                &["healthcheck", "test"],
                "the test must begin with CMD, CMD-SHELL or NONE",
            );
        }

        for name in service
            .environment
            .keys()
            .filter(|name| name.ends_with(' '))
        {
            self.fail(&["environment", name], "a variable's name ends in a space");
        }
        for (index, port) in service.ports.iter().enumerate() {
            let path = ["ports", &index.to_string()];
            if port.published.is_some() && port.published_range().is_none() {
                self.fail(&path, "`published` must be a port or a range");
            }
            if !PROTOCOLS.contains(&port.protocol.as_str()) {
                self.fail(&path, "`protocol` must be tcp, udp or sctp");
            }
        }
    }

    fn conflicts(&mut self, service: &Service) {
        if service.network_mode.is_some() && !service.networks.is_empty() {
            self.fail(
                &["network_mode"],
                "`network_mode` and `networks` exclude each other",
            );
        }
        if service.container_name.is_some() && service.scale.or(service.deploy.replicas) > Some(1) {
            self.fail(
                &["container_name"],
                "several replicas cannot share a container_name",
            );
        }

        let resources = &service.deploy.resources;
        self.agree("scale", service.scale, service.deploy.replicas);
        self.agree("cpus", service.cpus, resources.limits.cpus);
        self.agree("mem_limit", service.mem_limit, resources.limits.memory);
        self.agree(
            "mem_reservation",
            service.mem_reservation,
            resources.reservations.memory,
        );
    }

    fn agree<T: PartialEq>(&mut self, key: &str, own: Option<T>, in_deploy: Option<T>) {
        if own.is_some() && in_deploy.is_some() && own != in_deploy {
            self.fail(
                &[key],
                format!("`{key}` differs from its value in `deploy`"),
            );
        }
    }

    fn references(&mut self, service: &Service) {
        let project = self.project;
        for (name, dependency) in &service.depends_on {
            let path = ["depends_on", name];
            if !project.disabled.contains(name) {
                self.defined(&path, name, "services", &project.services);
            } else if dependency.required {
                self.fail(
                    &path,
                    format!("depends on {name}, whose profile is not active"),
                );
            }
        }
        for name in service.networks.keys() {
            self.defined(&["networks", name], name, "networks", &project.networks);
        }
        for (section, mounts, sources) in [
            ("secrets", &service.secrets, &project.secrets),
            ("configs", &service.configs, &project.configs),
        ] {
            for (index, mount) in mounts.iter().enumerate() {
                self.defined(
                    &[section, &index.to_string()],
                    &mount.source,
                    section,
                    sources,
                );
            }
        }
    }

    fn mounts(&mut self, service: &Service) {
        let tmpfs = BTreeSet::from_iter(
            service
                .tmpfs
                .iter()
                .filter_map(|entry| entry.split(':').next()),
        );
        for (index, mount) in service.volumes.iter().enumerate() {
            let path = ["volumes", &index.to_string()];
            match (mount.kind, &mount.source) {
                (MountKind::Volume, Some(name)) => {
                    self.defined(&path, name, "volumes", &self.project.volumes)
                }
                (MountKind::Bind | MountKind::Image, None) => {
                    self.fail(&path, "`source` is missing")
                }
                (MountKind::Bind, Some(source)) if !source.starts_with('/') => {
                    self.fail(&path, "`source` must be a local path")
                }
                _ => {}
            }
            if tmpfs.contains(mount.target.as_str()) {
                self.fail(&path, format!("{} is also in `tmpfs`", mount.target));
            }
        }
    }

    fn defined<T>(
        &mut self,
        path: &[&str],
        name: &str,
        section: &str,
        entries: &BTreeMap<String, T>,
    ) {
        if !entries.contains_key(name) {
            self.fail(
                path,
                format!("{name} is not defined in the top-level `{section}`"),
            );
        }
    }

    fn resources(&mut self) {
        let project = self.project;
        for name in project.networks.keys() {
            self.begin("networks", name);
        }
        for (name, volume) in &project.volumes {
            self.begin("volumes", name);
            if volume.external
                && ["driver", "driver_opts", "labels"]
                    .iter()
                    .any(|key| self.has(key))
            {
                self.fail(&[], "an external volume can have only a `name`");
            }
        }
        for (section, sources) in [("secrets", &project.secrets), ("configs", &project.configs)] {
            for (name, source) in sources {
                self.begin(section, name);
                let is_inline = source.environment.is_some() || source.content.is_some();
                if source.file.is_some() == is_inline && !source.external && !self.has("driver") {
                    self.fail(
                        &[],
                        "exactly one of `file`, `environment` and `content` is needed",
                    );
                }
            }
        }
    }
}

/// Finds a chain of dependencies that ends where it began. It does not recurse, since a chain may be long.
fn find_cycle(project: &Project) -> Option<Vec<&str>> {
    let mut entered = BTreeSet::new();
    let mut finished = BTreeSet::new();
    let mut path = Vec::new();
    let mut pending = vec![Vec::from_iter(project.services.keys().rev())];

    while let Some(candidates) = pending.last_mut() {
        let Some(name) = candidates.pop().map(String::as_str) else {
            pending.pop();
            finished.extend(path.pop());
            continue;
        };
        let Some(service) = project
            .services
            .get(name)
            .filter(|_| !finished.contains(name))
        else {
            continue;
        };
        path.push(name);
        if !entered.insert(name) {
            return Some(path.into_iter().skip_while(|step| *step != name).collect());
        }
        pending.push(service.depends_on.keys().collect());
    }
    None
}
