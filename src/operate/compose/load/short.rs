//! The short syntaxes. Each function rewrites a node in the long syntax, and leaves other types to the schema.

use std::net::IpAddr;

use super::context::Context;
use super::node::{Map, MergeTag, NODE_BYTES, Node, Value};
use super::{Result, paths, scalar, words};
use crate::model::port_range;

/// The protocols of a port.
pub const PROTOCOLS: [&str; 3] = ["tcp", "udp", "sctp"];

/// Rewrites a node in the long syntax.
pub type Expander = fn(&mut Node, &mut Context) -> Result<()>;

/// A string that stands for `{key: string}`.
pub fn wrap(node: &mut Node, key: &str) -> Result<()> {
    if node.as_text().is_some() {
        node.set(key, node.value.clone());
    }
    Ok(())
}

/// A scalar that stands for a list of one.
pub fn list(node: &mut Node, _: &mut Context) -> Result<()> {
    if let Some(text) = scalar::to_text(&node.value) {
        set_strings(node, [text]);
    }
    Ok(())
}

fn set_strings(node: &mut Node, strings: impl IntoIterator<Item = String>) {
    node.value = Value::List(strings.into_iter().map(|text| node.derive(text)).collect());
}

/// Turns a list of strings into a mapping, with the key and value that `split` makes of each.
fn list_to_map(node: &mut Node, split: fn(&str) -> (&str, Value)) -> Result<()> {
    let Value::List(items) = &node.value else {
        return Ok(());
    };
    let mut map = Map::new();
    for item in items
        .iter()
        .filter(|item| item.tag != Some(MergeTag::Reset))
    {
        let text = item
            .as_text()
            .ok_or_else(|| item.error("expected a string; put this item in quotes"))?;
        let (key, value) = split(text);
        if !key.is_empty() {
            map.insert(key.to_owned(), item.derive(value));
        }
    }
    node.value = Value::Map(map);
    Ok(())
}

/// A list of names.
pub fn names(node: &mut Node, _: &mut Context) -> Result<()> {
    list_to_map(node, |name| (name, Value::Null))
}

/// A list of `NAME[=VALUE]`, where a missing value is null.
pub fn variables(node: &mut Node, _: &mut Context) -> Result<()> {
    list_to_map(node, |text| match text.split_once('=') {
        Some((name, value)) => (name, value.into()),
        None => (text, Value::Null),
    })
}

/// A list of `NAME[=VALUE]`, where a missing value is empty.
pub fn pairs(node: &mut Node, context: &mut Context) -> Result<()> {
    variables(node, context)?;
    for child in node.children_mut() {
        if child.is_null() {
            child.value = "".into();
        }
    }
    Ok(())
}

/// A list of services, which also overrides the conditions of an earlier file.
pub fn depends_on(node: &mut Node, context: &mut Context) -> Result<()> {
    if let Value::List(_) = node.value {
        names(node, context)?;
        node.children_mut()
            .into_iter()
            .for_each(dependency_defaults);
    }
    Ok(())
}

pub fn dependency_defaults(dependency: &mut Node) {
    dependency.set_default("condition", "service_started");
    dependency.set_default("required", true);
}

/// A command line.
pub fn command(node: &mut Node, context: &mut Context) -> Result<()> {
    let Some(text) = node.as_text() else {
        return Ok(());
    };
    let words = words::split(text).ok_or_else(|| {
        node.error("the command has an unclosed quote or an unquoted parenthesis")
    })?;
    if let Some(operator) = words.cut_at {
        let message = format!(
            "the command ends at `{operator}`, as under Docker; use `sh -c` to run all of it"
        );
        context.warnings.insert(node.error(message));
    }
    context.charge(words.arguments.len() * NODE_BYTES, &node.location)?;
    set_strings(node, words.arguments);
    Ok(())
}

/// A shell script.
pub fn health_test(node: &mut Node, _: &mut Context) -> Result<()> {
    if let Some(script) = node.as_text().map(str::to_owned) {
        set_strings(node, ["CMD-SHELL".to_owned(), script]);
    }
    Ok(())
}

/// A mapping of names to addresses, or a list of `NAME=ADDRESS` or `NAME:ADDRESS`.
pub fn hosts(node: &mut Node, context: &mut Context) -> Result<()> {
    let mut entries = Vec::new();
    let mut add = |source: &Node, entry: Option<(&str, &str)>| -> Result<()> {
        let (name, addresses) = entry
            .filter(|(name, _)| !name.is_empty())
            .ok_or_else(|| source.error("expected NAME=ADDRESS"))?;
        for address in addresses.split(',') {
            let entry = source.derive(format!("{name}={}", address.trim_matches(['[', ']'])));
            context.charge(entry.size(), &entry.location)?;
            entries.push(entry);
        }
        Ok(())
    };
    match &node.value {
        Value::List(items) => items.iter().try_for_each(|item| {
            let text = item.as_text().unwrap_or_default();
            add(item, text.split_once('=').or_else(|| text.split_once(':')))
        })?,
        Value::Map(map) => {
            for (name, value) in map {
                let addresses = match &value.value {
                    Value::List(addresses) => addresses,
                    _ => std::slice::from_ref(value),
                };
                for address in addresses {
                    add(address, Some(name.as_str()).zip(address.as_text()))?;
                }
            }
        }
        _ => return Ok(()),
    }
    node.value = Value::List(entries);
    Ok(())
}

/// A list of `[[ADDRESS:]HOST:]CONTAINER[/PROTOCOL]`, where a range makes an item for each port.
pub fn ports(node: &mut Node, context: &mut Context) -> Result<()> {
    let Value::List(items) = &mut node.value else {
        return Ok(());
    };
    for item in std::mem::take(items) {
        let ports = match scalar::to_text(&item.value) {
            Some(text) => parse_ports(&item, &text).ok_or_else(|| {
                item.error("invalid port; expected [[ADDRESS:]HOST:]CONTAINER[/PROTOCOL]")
            })?,
            None => vec![item],
        };
        for mut port in ports {
            if port.as_map().is_some() {
                port.set_default("mode", "ingress");
                port.set_default("protocol", "tcp");
            }
            if let Some(protocol) = port.text("protocol") {
                port.set("protocol", protocol.to_ascii_lowercase());
            }
            context.charge(port.size(), &port.location)?;
            items.push(port);
        }
    }
    Ok(())
}

fn parse_ports(item: &Node, text: &str) -> Option<Vec<Node>> {
    let mut parts = text.rsplitn(3, ':');
    let container = parts.next()?.trim_end_matches('/');
    let host = parts.next().unwrap_or_default();
    let address = parts.next().unwrap_or_default().trim_matches(['[', ']']);
    if !address.is_empty() {
        address.parse::<IpAddr>().ok()?;
    }
    let (targets, protocol) = container.split_once('/').unwrap_or((container, "tcp"));
    let protocol = PROTOCOLS
        .into_iter()
        .find(|known| known.eq_ignore_ascii_case(protocol))?;
    let targets = port_range(targets)?;
    let published = if host.is_empty() {
        None
    } else {
        Some(port_range(host)?)
    };

    let mut ports = Vec::new();
    for target in targets.clone() {
        let mut port = item.derive(Value::Null);
        port.set("target", Value::Int(target.into()));
        port.set("host_ip", address);
        port.set("protocol", protocol);
        match &published {
            None => {}
            Some(range) if range.len() == targets.len() => {
                port.set(
                    "published",
                    (range.start() + (target - targets.start())).to_string(),
                );
            }
            Some(_) if targets.len() == 1 => port.set("published", host),
            Some(_) => return None,
        }
        ports.push(port);
    }
    // Compose orders a range as text.
    ports.sort_by_cached_key(|port| scalar::to_text(&port.get("target")?.value));
    Some(ports)
}

/// `[SOURCE:]TARGET[:OPTIONS]`.
pub fn mount(node: &mut Node, context: &mut Context) -> Result<()> {
    if let Some(text) = node.as_text().map(str::to_owned) {
        parse_mount(node, &text, context)?;
    }
    if let Some(target) = node.text("target") {
        node.set("target", paths::clean(target).display().to_string());
    }
    Ok(())
}

fn parse_mount(node: &mut Node, text: &str, context: &mut Context) -> Result<()> {
    let parts = Vec::from_iter(text.split(':'));
    if paths::has_drive(text) && parts.get(2).is_some_and(|target| target.starts_with('/')) {
        return Err(node.error(paths::WINDOWS_PATH));
    }
    let (source, target, options) = match (&parts[..], parts.contains(&"")) {
        (&[target], false) => ("", target, ""),
        (&[source, target], false) => (source, target, ""),
        (&[source, target, options], false) => (source, target, options),
        _ => return Err(node.error("invalid volume; expected [SOURCE:]TARGET[:OPTIONS]")),
    };

    let kind = if source.starts_with(['.', '/', '~']) {
        "bind"
    } else {
        "volume"
    };
    node.set("type", kind);
    node.set(kind, Value::Map(Map::new()));
    node.set("source", source);
    node.set("target", target);
    for option in options.split_terminator(',') {
        match option {
            "ro" | "rw" => node.set("read_only", option == "ro"),
            "nocopy" => node.entry("volume").set("nocopy", true),
            "z" | "Z" => node.entry("bind").set("selinux", option),
            "private" | "rprivate" | "shared" | "rshared" | "slave" | "rslave" => {
                node.entry("bind").set("propagation", option)
            }
            // These only ever had an effect on macOS.
            "cached" | "delegated" | "consistent" => {}
            _ => {
                context
                    .warnings
                    .insert(node.error(format!("unknown volume option `{option}` is ignored")));
            }
        }
    }
    Ok(())
}

/// `SOURCE[:TARGET[:PERMISSIONS]]`.
pub fn device(node: &mut Node, _: &mut Context) -> Result<()> {
    let Some(text) = node.as_text().map(str::to_owned) else {
        return Ok(());
    };
    let (source, target, permissions) = match Vec::from_iter(text.split(':'))[..] {
        [source] => (source, "", "rwm"),
        [source, target] => (source, target, "rwm"),
        [source, target, permissions] => (source, target, permissions),
        _ => return Err(node.error("invalid device; expected SOURCE[:TARGET[:PERMISSIONS]]")),
    };
    node.set("source", source);
    node.set("target", if target.is_empty() { source } else { target });
    node.set("permissions", permissions);
    Ok(())
}

/// A secret without a target.
pub fn secret(node: &mut Node, _: &mut Context) -> Result<()> {
    wrap(node, "source")?;
    if let Some(source) = node.text("source") {
        node.set_default("target", format!("/run/secrets/{source}"));
    }
    Ok(())
}

/// One number, or `soft` and `hard`.
pub fn ulimit(node: &mut Node, _: &mut Context) -> Result<()> {
    let is_pair = node
        .as_map()
        .is_some_and(|map| map.keys().eq(["hard", "soft"]));
    let limits = if is_pair {
        node.children_mut()
    } else {
        vec![node]
    };
    for limit in limits {
        let number = scalar::to_text(&limit.value).and_then(|text| text.parse().ok());
        limit.value = Value::Int(number.ok_or_else(|| {
            limit.error("a ulimit must be an integer, or have `soft` and `hard`")
        })?);
    }
    Ok(())
}

/// `all`.
pub fn gpus(node: &mut Node, _: &mut Context) -> Result<()> {
    if node.as_text() == Some("all") {
        node.value = Value::List(vec![node.derive(Value::Map(Map::new()))]);
    }
    Ok(())
}

/// A request for all devices, whose count is -1.
pub fn device_count(node: &mut Node, _: &mut Context) -> Result<()> {
    let is_open = node.as_map().is_some() && node.get("count").or(node.get("device_ids")).is_none();
    if is_open || node.text("count") == Some("all") {
        node.set("count", Value::Int(-1));
    }
    Ok(())
}

/// The older `external: {name: NAME}`.
pub fn external(node: &mut Node, _: &mut Context) -> Result<()> {
    let Some(external) = node.get("external").and_then(Node::as_map) else {
        return Ok(());
    };
    if let Some(name) = external.get("name").cloned() {
        if node
            .get("name")
            .is_some_and(|other| other.as_text() != name.as_text())
        {
            return Err(name.error("`external.name` differs from `name`"));
        }
        *node.entry("name") = name;
    }
    node.set("external", true);
    Ok(())
}
