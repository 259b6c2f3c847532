//! Adds what a merged tree implies: defaults, dependencies, and values from the environment and from files.

use std::path::Path;

use super::context::{Context, Scope};
use super::dotenv::VariableFile;
use super::node::{Map, Node, Value};
use super::schema::{PROJECT, RESOURCES, Rule, Shape};
use super::{Result, paths, short};
use crate::model::StringMap;

/// Adds the values that depend on the scope, which differs for an included project.
pub fn scoped_values(context: &mut Context, tree: &mut Node, scope: &Scope) -> Result<()> {
    let mut pass_through = |name: &str, node: &mut Node| {
        if !node.is_null() {
            return Ok(());
        }
        context.variables.insert(name.to_owned());
        let Some(value) = scope.variables.get(name) else {
            return Ok(());
        };
        node.value = value.as_str().into();
        node.has_variable = true;
        context.charge(value.len(), &node.location)
    };

    for (_, service) in tree.entries_mut("services") {
        service
            .entries_mut("environment")
            .try_for_each(|(name, node)| pass_through(name, node))?;
        if let Some(build) = service.get_mut("build").filter(|build| !build.is_null()) {
            build.set_default("context", scope.directory.display().to_string());
            build
                .entries_mut("args")
                .try_for_each(|(name, node)| pass_through(name, node))?;
        }
    }
    for section in ["secrets", "configs"] {
        for (_, source) in tree.entries_mut(section) {
            if let Some(name) = source.text("environment").map(str::to_owned) {
                pass_through(&name, source.entry("content"))?;
            }
        }
    }
    Ok(())
}

/// Drops empty keys, and adds the defaults.
pub fn defaults(tree: &mut Node, name: &str) -> Result<()> {
    tree.remove("version");
    tree.set("name", name);
    for (_, service) in tree.entries_mut("services") {
        // `dns: ${DNS:-}` means no server.
        if let Some(servers) = service.items_mut("dns") {
            servers.retain(|server| server.as_text() != Some(""));
        }
    }
    prune(tree, &PROJECT)?;

    for (_, service) in tree.entries_mut("services") {
        service_defaults(service);
        implied_dependencies(service);
    }

    tree.entry("networks").entry("default");
    for section in RESOURCES {
        for (key, resource) in tree.entries_mut(section) {
            if resource.flag("external") == Some(true) {
                resource.set_default("name", key.as_str());
            } else {
                resource.set_default("name", format!("{name}_{key}"));
            }
        }
    }
    Ok(())
}

/// Drops the keys that mean the same as their absence, and fails if a required one is then missing.
fn prune(node: &mut Node, shape: &Shape) -> Result<()> {
    match &mut node.value {
        Value::List(items) => items
            .iter_mut()
            .try_for_each(|item| prune(item, shape.item()))?,
        Value::Map(map) => {
            map.iter_mut()
                .try_for_each(|(key, child)| prune(child, shape.child(key)))?;
            for (key, field) in shape.fields() {
                if map
                    .get(key)
                    .is_some_and(|child| is_zero(&child.value, field))
                {
                    map.remove(key);
                }
                if field.has(Rule::Required) && !map.contains_key(key) {
                    return Err(node.error(format!("`{key}` is missing")));
                }
            }
        }
        _ => {}
    }
    Ok(())
}

fn is_zero(value: &Value, shape: &Shape) -> bool {
    match value {
        Value::Null => true,
        _ if shape.has(Rule::KeepZero) => false,
        Value::Bool(flag) => !flag,
        Value::Int(number) => *number == 0,
        Value::Float(number) => *number == 0.0,
        Value::Text(text) => text.is_empty(),
        Value::List(items) => items.is_empty(),
        Value::Map(map) => {
            map.is_empty()
                && (matches!(shape.base(), Shape::Named(_)) || shape.has(Rule::AlwaysPrint))
        }
    }
}

fn service_defaults(service: &mut Node) {
    if ["networks", "network_mode", "provider"]
        .iter()
        .all(|key| service.get(key).is_none())
    {
        service.entry("networks").entry("default");
    }
    if service.text("pull_policy") == Some("if_not_present") {
        service.set("pull_policy", "missing");
    }
    if let Some(scale) = service.get("scale").cloned()
        && let Some(deploy) = service.get_mut("deploy")
    {
        deploy.set_default("replicas", scale.value);
    }
    if let Some(hosts) = service.items_mut("extra_hosts") {
        hosts.sort_by(|left, right| left.as_text().cmp(&right.as_text()));
    }
    for mount in service.items_mut("volumes").into_iter().flatten() {
        if let Some(bind) = mount.get_mut("bind") {
            bind.set_default("create_host_path", true);
        }
    }

    if let Some(build) = service.get_mut("build") {
        if build.get("dockerfile_inline").is_none() {
            build.set_default("dockerfile", "Dockerfile");
        }
        build.retain("args", |_, value| !value.is_null());
    }
}

/// Makes a service depend on those whose name, namespaces or volumes it uses.
fn implied_dependencies(service: &mut Node) {
    let mut implied = Vec::new();
    for key in ["links", "network_mode", "ipc", "pid", "uts", "volumes_from"] {
        for node in service.items(key).iter().chain(service.get(key)) {
            let Some(text) = node.as_text() else { continue };
            let name = match key {
                "volumes_from" if text.starts_with("container:") => None,
                "links" | "volumes_from" => text.split(':').next(),
                _ => text.strip_prefix("service:"),
            };
            let mut dependency = node.derive(Value::Map(Map::new()));
            if key != "volumes_from" {
                dependency.set("restart", true);
            }
            implied.extend(name.map(|name| (name.to_owned(), dependency)));
        }
    }

    for (name, dependency) in implied {
        let entry = service.entry("depends_on").entry(&name);
        if entry.is_null() {
            *entry = dependency;
        }
    }
    for (_, dependency) in service.entries_mut("depends_on") {
        short::dependency_defaults(dependency);
    }
}

/// Adds the entries of each `env_file` and `label_file`, unless the service sets them itself.
pub fn variable_files(context: &mut Context, tree: &mut Node, variables: &StringMap) -> Result<()> {
    for (_, service) in tree.entries_mut("services") {
        for (files, target) in [("env_file", "environment"), ("label_file", "labels")] {
            let own = |name: &str| service.get(target)?.text(name).map(str::to_owned);
            let lookup = |name: &str| variables.get(name).cloned().or_else(|| own(name));

            let mut entries = Map::new();
            for item in service.items(files) {
                let file = VariableFile {
                    path: Path::new(item.text("path").or(item.as_text()).unwrap_or_default()),
                    named_at: Some(&item.location),
                    is_raw: item.get("format").is_some(),
                };
                if item.flag("required") != Some(false) || !paths::is_absent(file.path) {
                    let result = file.read_into(context, &mut entries, &lookup);
                    context.recover(result)?;
                }
            }

            if !entries.is_empty() {
                entries.extend(
                    service
                        .entries(target)
                        .map(|(name, node)| (name.clone(), node.clone())),
                );
                service.set(target, Value::Map(entries));
            }
        }
        service.remove("env_file");
    }
    Ok(())
}
