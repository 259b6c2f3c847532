//! Reduces the chart's values to those that decide how routes are served. The others may hold credentials, such as the
//! token of a DNS provider. Pure.

use serde_json::{Map, Value, json};

use super::{
    ARGUMENT_LISTS, arguments, is_bound_address, is_harmless, needs_secrets, restricts, values,
};

/// Replaces a value of which only the presence matters.
const HIDDEN: &str = "(hidden)";

/// The values and arguments that the compiler reads: each of the parents, followed by each of the children. Names are in
/// lower case with spaces between them; `|` separates alternatives, and `*` is any name.
const USED: &[(&[&str], &[&str])] = &[
    (
        &[""],
        &["hostnetwork", "serverstransport insecureskipverify"],
    ),
    (
        &["providers kubernetescrd|kubernetesingress"],
        &["allowcrossnamespace|enabled|ingressclass"],
    ),
    (
        &["tlsstore default"],
        &["certificates|defaultcertificate secretname"],
    ),
    (
        &["service", "service additionalservices *"],
        &[
            "enabled|loadbalancerip|loadbalancersourceranges|type",
            "spec enabled|loadbalancerip|loadbalancersourceranges|type",
            "annotations metallb.io/loadbalancerips|metallb.universe.tf/loadbalancerips",
            "annotations service.beta.kubernetes.io/load-balancer-source-ranges",
        ],
    ),
    (
        &["ports|entrypoints *"],
        &[
            "asdefault|expose|exposedport|hostport|middlewares|port|protocol|redirectto",
            "expose *",
            "forwardedheaders trustedips",
            "http middlewares|tls",
            "redirectto permanent|priority",
        ],
    ),
    (
        &["ports|entrypoints *", "ports|entrypoints * http"],
        &[
            "tls enabled",
            "redirections entrypoint",
            "redirections entrypoint permanent|priority",
        ],
    ),
];

/// How a path relates to those of [`USED`].
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Usage {
    Unused,
    /// It leads to a used path or lies below one, so its presence may matter.
    Presence,
    Value,
}

/// The spec of a HelmChartConfig that compiles to the same routes as this one.
pub(crate) fn used_spec(spec: &Value) -> Value {
    if needs_secrets(spec) {
        return json!({"valuesSecrets": [{}]});
    }
    let Ok(all) = values(spec) else {
        // No mapping either, so it closes the routes too.
        return json!({"valuesContent": HIDDEN});
    };

    let mut used = prune(&all, &[]).unwrap_or_else(|| json!({}));
    let mut words = Vec::new();
    if let Some(tree) = prune(&arguments(&all), &[]) {
        flatten(&tree, &[], &mut words);
    }
    if !words.is_empty() {
        used[ARGUMENT_LISTS[0]] = words.into();
    }
    json!({"values": used})
}

fn usage(path: &[&str]) -> Usage {
    let fits = |(pattern, name): (&str, &&str)| {
        let mut alternatives = pattern.split('|');
        pattern == "*" || alternatives.any(|known| known.eq_ignore_ascii_case(name))
    };
    let mut usage = Usage::Unused;
    for (parents, children) in USED {
        for parent in *parents {
            for child in *children {
                let pattern = || parent.split_whitespace().chain(child.split_whitespace());
                if !pattern().zip(path).all(fits) {
                    continue;
                }
                if pattern().count() == path.len() {
                    return Usage::Value;
                }
                usage = Usage::Presence;
            }
        }
    }
    usage
}

/// What remains of the value at `path`. The items of a list have the path of the list.
fn prune(value: &Value, path: &[&str]) -> Option<Value> {
    let dotted = path.join(".").to_ascii_lowercase();
    if ["extraobjects", "providers.file"].contains(&dotted.as_str()) {
        let has_client_auth = value.to_string().contains("clientAuth");
        return has_client_auth.then(|| "clientAuth".into());
    }

    let usage = usage(path);
    match value {
        Value::Object(members) => {
            let kept = members.iter().filter_map(|(name, member)| {
                let member = prune(member, &[path, &[name.as_str()]].concat())?;
                Some((name.clone(), member))
            });
            let kept = Map::from_iter(kept);
            (usage > Usage::Unused || !kept.is_empty()).then(|| kept.into())
        }
        Value::Array(items) => {
            let kept = Vec::from_iter(items.iter().filter_map(|item| prune(item, path)));
            (usage > Usage::Unused || !kept.is_empty()).then(|| kept.into())
        }
        _ if usage == Usage::Value => Some(value.clone()),
        _ => {
            let may_close = is_bound_address(&dotted, value) || restricts(&dotted, value);
            let matters = usage == Usage::Presence || (may_close && !is_harmless(&dotted));
            let is_blank = value.is_null() || value.is_boolean() || value == "";
            matters.then(|| {
                if is_blank {
                    value.clone()
                } else {
                    HIDDEN.into()
                }
            })
        }
    }
}

/// The inverse of [`arguments`].
fn flatten(tree: &Value, path: &[&str], words: &mut Vec<String>) {
    if let Some(text) = tree.as_str() {
        words.push(format!("--{}={text}", path.join(".")));
    }
    for (name, member) in tree.as_object().into_iter().flatten() {
        flatten(member, &[path, &[name.as_str()]].concat(), words);
    }
}
