//! Chooses services by profile and by name, and the resources that they use.

use std::collections::BTreeSet;

use super::node::Node;
use super::schema::RESOURCES;
use super::{LoadOptions, Result, discover};
use crate::diagnostic::Diagnostic;
use crate::model::{Project, StringMap};

fn profiles(service: &Node) -> impl Iterator<Item = String> {
    service
        .items("profiles")
        .iter()
        .filter_map(Node::as_text)
        .map(str::to_owned)
}

/// The profiles of all services.
pub fn all_profiles(tree: &Node) -> BTreeSet<String> {
    tree.entries("services")
        .flat_map(|(_, service)| profiles(service))
        .collect()
}

fn is_enabled(service: &Node, active: &BTreeSet<String>) -> bool {
    service.get("profiles").is_none()
        || active.contains("*")
        || profiles(service).any(|profile| active.contains(&profile))
}

/// Removes the services of inactive profiles, and returns their names. Naming a service activates its profiles.
pub fn apply_profiles(
    tree: &mut Node,
    options: &LoadOptions,
    variables: &StringMap,
) -> Result<BTreeSet<String>> {
    let mut active = BTreeSet::from_iter(options.profiles.iter().cloned());
    if active.is_empty() {
        active.extend(
            discover::split_variable(variables, "COMPOSE_PROFILES", ",")
                .into_iter()
                .map(str::to_owned),
        );
    }
    if active.is_empty() {
        // Files use the empty profile for a service that runs unless a profile is chosen.
        active.insert(String::new());
    }
    for name in &options.services {
        let service = tree.get("services").and_then(|services| services.get(name));
        let service = service.ok_or_else(|| Diagnostic::new(format!("no such service: {name}")))?;
        if !is_enabled(service, &active) {
            active.extend(profiles(service));
        }
    }

    let disabled = tree
        .entries("services")
        .filter(|(_, service)| !is_enabled(service, &active));
    let disabled = BTreeSet::from_iter(disabled.map(|(name, _)| name.clone()));
    tree.retain("services", |name, _| !disabled.contains(name));
    Ok(disabled)
}

/// The services of the command line with their dependencies, or else all.
pub fn named_services(project: &Project, options: &LoadOptions) -> BTreeSet<String> {
    if options.services.is_empty() {
        return project.services.keys().cloned().collect();
    }
    let mut selected = BTreeSet::new();
    let mut pending = Vec::from_iter(&options.services);
    while let Some(name) = pending.pop() {
        if let Some(service) = project.services.get(name)
            && selected.insert(name.clone())
            && !options.no_deps
        {
            pending.extend(service.depends_on.keys());
        }
    }
    selected
}

/// Reduces the tree to the selected services, if the command line names any.
pub fn narrow(tree: &mut Node, options: &LoadOptions, selected: &BTreeSet<String>) {
    if options.services.is_empty() {
        return;
    }
    tree.retain("services", |name, _| selected.contains(name));
    for (_, service) in tree.entries_mut("services") {
        service.retain("depends_on", |name, _| selected.contains(name));
    }
    drop_unused_resources(tree);
}

/// Removes the top-level resources that no service refers to.
pub fn drop_unused_resources(tree: &mut Node) {
    for section in RESOURCES.into_iter().chain(["models"]) {
        let mut used = BTreeSet::new();
        let services = tree.entries("services").map(|(_, service)| service);
        for user in services
            .flat_map(|service| [Some(service), service.get("build")])
            .flatten()
        {
            used.extend(user.entries(section).map(|(name, _)| name.clone()));
            used.extend(
                user.items(section)
                    .iter()
                    .filter_map(|mount| mount.text("source"))
                    .map(str::to_owned),
            );
        }
        tree.retain(section, |name, _| used.contains(name));
    }
}
