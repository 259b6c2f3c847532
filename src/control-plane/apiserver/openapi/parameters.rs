//! Request parameters: their location, type and description.

use serde_json::{Value, json};

use super::Flavor;

type ParameterSpec = (&'static str, &'static str, &'static str, &'static str);

/// Name, location, type, description.
#[rustfmt::skip]
const ALL: &[ParameterSpec] = &[
    ("allowWatchBookmarks", "query", "boolean", "Request BOOKMARK events, which carry only the current resource version. The server decides when to send them."),
    ("command", "query", "string", "The command to run, one argument per parameter. It is not run in a shell."),
    ("container", "query", "string", "The container's name. Optional if the Pod has only one."),
    ("continue", "query", "string", "The continue token of the previous page. All other parameters must be unchanged. If it has expired, the response is 410 with a token that continues from the latest state."),
    ("dryRun", "query", "string", "With `All`, the request passes all stages but nothing is persisted."),
    ("fieldManager", "query", "string", "The manager of the changed fields, at most 128 printable characters. Required for apply; otherwise it defaults to the user agent."),
    ("fieldSelector", "query", "string", "Select objects by their fields. Defaults to everything."),
    ("fieldValidation", "query", "string", "How to handle unknown or duplicate fields: `Ignore` drops them, `Warn` (the default) drops them with a warning each, `Strict` rejects the request."),
    ("follow", "query", "boolean", "Follow the log."),
    ("force", "query", "boolean", "Whether an apply takes fields that others own. Only for apply."),
    ("gracePeriodSeconds", "query", "integer", "The grace period in seconds; zero deletes immediately. The default depends on the kind."),
    ("ignoreStoreReadErrorWithClusterBreakingPotential", "query", "boolean", "Deletes an object that cannot be read from the store, without its finalizers and without anything that goes with it. It can break the cluster."),
    ("insecureSkipTLSVerifyBackend", "query", "boolean", "Skip verification of the kubelet's certificate. A man in the middle could then alter the log."),
    ("labelSelector", "query", "string", "Select objects by their labels. Defaults to everything."),
    ("limit", "query", "integer", "The maximum number of objects in the response. If there are more, its metadata holds a continue token; all pages are from one snapshot."),
    ("limitBytes", "query", "integer", "After how many bytes the log ends, perhaps within a line."),
    ("name", "path", "string", "name of the object"),
    ("namespace", "path", "string", "object name and auth scope, such as for teams and projects"),
    ("orphanDependents", "query", "boolean", "Deprecated, use `propagationPolicy`: whether dependents are orphaned. Only one of the two may be set."),
    ("path", "query", "string", "The URL path on the backend."),
    (PATH, "path", "string", "The URL path on the backend."),
    ("ports", "query", "integer", "The ports to forward; needed by WebSockets."),
    ("pretty", "query", "string", "If `true`, the output is pretty-printed. That is the default for browsers, curl and wget."),
    ("previous", "query", "boolean", "Whether the log is that of the container before its last restart."),
    ("propagationPolicy", "query", "string", "What becomes of objects that this one owns: `Orphan` leaves them, `Background` deletes them afterwards, `Foreground` deletes them first."),
    ("resourceVersion", "query", "string", "The resource version to read at, or to start a watch from. Defaults to the latest."),
    ("resourceVersionMatch", "query", "string", "How `resourceVersion` is meant by a list: `Exact` or `NotOlderThan`."),
    ("sendInitialEvents", "query", "boolean", "Whether a watch begins with an event for each object that is there, ended by a bookmark. Asks for `resourceVersionMatch=NotOlderThan`."),
    ("sinceSeconds", "query", "integer", "How many seconds ago the log begins."),
    ("stderr", "query", "boolean", "Attach to standard error."),
    ("stdin", "query", "boolean", "Attach to standard input."),
    ("stdout", "query", "boolean", "Attach to standard output."),
    ("stream", "query", "string", "Which output the log shows: `All`, `Stdout` or `Stderr`."),
    ("tailLines", "query", "integer", "How many lines before its end the log begins."),
    ("timeoutSeconds", "query", "integer", "Timeout of the request in seconds, regardless of activity."),
    ("timestamps", "query", "boolean", "Whether each line of the log begins with its time."),
    ("tty", "query", "boolean", "Whether the container gets a terminal."),
    ("watch", "query", "boolean", "Stream changes instead of returning a list, starting from `resourceVersion`."),
];

/// The path parameter that shares its name with a query parameter.
pub(super) const PATH: &str = "{path}";

/// Clients search each operation for these by name, so OpenAPI v2 inlines them.
const IN_FULL: &[&str] = &["dryRun", "fieldValidation", "name", PATH];

fn find(name: &str) -> Option<&'static ParameterSpec> {
    ALL.iter().find(|row| row.0 == name)
}

/// A parameter as listed in an operation. `kind` is used in the description of `name`.
pub(super) fn render(flavor: Flavor, name: &str, kind: &str) -> Value {
    if flavor == Flavor::V2 && !IN_FULL.contains(&name) {
        return json!({"$ref": format!("#/parameters/{name}")});
    }
    let Some((name, place, ty, text)) = find(name) else {
        return Value::Null;
    };
    let text = match *name {
        "name" => format!("name of the {kind}"),
        _ => (*text).to_owned(),
    };
    let bare = name.trim_matches(['{', '}']);
    let mut out = json!({"name": bare, "in": place, "description": text});
    if *place == "path" {
        out["required"] = true.into();
    }
    match flavor {
        Flavor::V2 => {
            out["type"] = (*ty).into();
            out["uniqueItems"] = true.into();
        }
        Flavor::V3 => out["schema"] = json!({"type": ty, "uniqueItems": true}),
    }
    out
}

/// The shared parameters that OpenAPI v2 references.
pub(super) fn shared() -> Value {
    ALL.iter()
        .filter(|(name, ..)| !IN_FULL.contains(name))
        .map(|(name, place, ty, text)| {
            let mut out = json!({"name": name, "in": place, "description": text, "type": ty, "uniqueItems": true});
            if *place == "path" {
                out["required"] = true.into();
            }
            ((*name).to_owned(), out)
        })
        .collect::<serde_json::Map<String, Value>>()
        .into()
}
