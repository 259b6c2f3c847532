//! Validates a tree against the schema, and rewrites it in the long syntax with typed values and absolute paths.

use super::context::{Context, Scope};
use super::node::{Node, Value};
use super::schema::{PROJECT, SERVICE, Shape};
use super::{Result, paths, scalar};

/// Expands one document of a file.
pub fn document(context: &mut Context, scope: &Scope, document: &mut Node) -> Result<()> {
    expand(context, scope, document, &PROJECT, "the top level")?;
    context.stop_on_error()?;

    for (_, service) in document.entries_mut("services") {
        resolve_binds(service, scope)?;
    }
    for (_, volume) in document.entries_mut("volumes") {
        if volume.text("driver") == Some("local")
            && let Some(options) = volume.get_mut("driver_opts")
            && options.text("o") == Some("bind")
            && let Some(device) = options.get_mut("device")
        {
            paths::resolve(device, scope)?;
        }
    }
    Ok(())
}

/// Expands a service that another one extends.
pub fn service(context: &mut Context, scope: &Scope, service: &mut Node, name: &str) -> Result<()> {
    expand(context, scope, service, &SERVICE, name)?;
    context.stop_on_error()?;
    resolve_binds(service, scope)
}

fn resolve_binds(service: &mut Node, scope: &Scope) -> Result<()> {
    for mount in service.items_mut("volumes").into_iter().flatten() {
        if mount.text("type") == Some("bind") {
            paths::resolve(mount.entry("source"), scope)?;
        }
    }
    Ok(())
}

/// Expands `node`, which errors call `name`.
fn expand(
    context: &mut Context,
    scope: &Scope,
    node: &mut Node,
    shape: &Shape,
    name: &str,
) -> Result<()> {
    match (shape, &mut node.value) {
        (Shape::Any, _) | (_, Value::Null) => {}
        (Shape::With(_, inner), _) => expand(context, scope, node, inner, name)?,
        (Shape::Short(expander, inner), _) => {
            expander(node, context)?;
            expand(context, scope, node, inner, name)?;
        }
        (Shape::List(inner) | Shape::Set(inner, _), Value::List(items)) => {
            let name = format!("an item of {name}");
            for item in items {
                let result = if item.is_null() && item.tag.is_none() {
                    Err(item.error(format!("{name} is empty")))
                } else {
                    expand(context, scope, item, inner, &name)
                };
                context.recover(result)?;
            }
        }
        (Shape::Named(_) | Shape::Object(_), Value::Map(map)) => {
            for (key, child) in map {
                let result = if shape.allows(key) {
                    expand(context, scope, child, shape.child(key), key)
                } else {
                    Err(child.error(format!("unknown key {} in {name}", shown_key(key, child))))
                };
                context.recover(result)?;
            }
        }
        _ => {
            let value = convert(&node.value, shape);
            node.value =
                value.ok_or_else(|| node.error(format!("{name} must be {}", describe(shape))))?;
            if let Shape::HostPath = shape {
                paths::resolve(node, scope)?;
            }
        }
    }
    Ok(())
}

/// Hides a key without a value, which may be the rest of an unquoted password.
fn shown_key(key: &str, value: &Node) -> String {
    let source = if value.is_null() {
        String::new()
    } else {
        format!("{key}:")
    };
    sampan_yaml::redact::key(key, &source)
}

/// Converts a scalar. Any type may be written as a string, since variables are strings.
fn convert(value: &Value, shape: &Shape) -> Option<Value> {
    let text = scalar::to_text(value)?;
    match shape {
        Shape::Text | Shape::HostPath => Some(text.into()),
        Shape::OneOf(choices) => choices.contains(&text.as_str()).then(|| text.into()),
        Shape::Bool => scalar::boolean(&text).map(Value::Bool),
        Shape::Float => scalar::float(&text).map(Value::Float),
        Shape::Bytes => scalar::bytes(&text).map(Value::Int),
        Shape::Duration => scalar::duration(&text).map(Value::Int),
        Shape::FileMode if matches!(value, Value::Text(_)) => {
            i64::from_str_radix(text.trim_start_matches("0o"), 8)
                .ok()
                .map(Value::Int)
        }
        Shape::Int | Shape::FileMode => text.parse().ok().map(Value::Int),
        _ => None,
    }
}

fn describe(shape: &Shape) -> String {
    let description = match shape {
        Shape::OneOf(choices) => &format!("one of {}", choices.join(", ")),
        Shape::Text | Shape::HostPath => "a string",
        Shape::Bool => "true or false",
        Shape::Int => "an integer",
        Shape::Float => "a number",
        Shape::Bytes => "a size such as 512m",
        Shape::Duration => "a duration such as 1m30s",
        Shape::FileMode => "a file mode such as 0440",
        Shape::List(_) | Shape::Set(..) => "a list",
        _ => "a mapping",
    };
    description.to_owned()
}
