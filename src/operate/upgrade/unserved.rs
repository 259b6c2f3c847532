//! Says what a server no longer serves once it goes back to an earlier Kubernetes minor.

use sampan_api::kinds::skew;
use sampan_api::meta::text;
use sampan_api::{Options, Registry, ResourceDef, Target, Verb};
use sampan_client::{Body, Request, Transport};
use serde_json::Value;

/// How many objects of one kind are named.
const MAX_NAMED: usize = 10;

/// The Kubernetes minor in the output of `sampan version`.
pub fn minor_in(version: &str) -> Option<u32> {
    let (_, rest) = version.split_once("(Kubernetes v1.")?;
    rest.split([')', '.']).next()?.parse().ok()
}

/// The lines to print before the executable of this `version` is installed. A failed request does not stop the way back.
pub(super) async fn warnings(transport: &dyn Transport, version: &str) -> Vec<String> {
    let Some(minor) = minor_in(version).filter(|minor| *minor < skew::MINOR) else {
        return Vec::new();
    };

    let mut lines = Vec::new();
    for def in Registry::builtin().snapshot().resources() {
        if skew::concerns(def.group(), &def.kind) {
            match unserved(transport, def).await {
                Ok(found) => lines.extend(found),
                Err(error) => lines.push(format!("  {}: cannot be listed: {error:#}", def.plural)),
            }
        }
    }

    if !lines.is_empty() {
        let heading = format!(
            "warning: Kubernetes 1.{minor} does not serve these objects and fields. They stay stored, but do not rely on them \
             until you upgrade again; new Pods with such fields are refused or lose them:"
        );
        lines.insert(0, heading);
    }
    lines
}

/// A line for each object of a resource that uses something new.
async fn unserved(transport: &dyn Transport, def: &ResourceDef) -> anyhow::Result<Vec<String>> {
    let request = Request {
        verb: Verb::List,
        target: Target {
            resource: def.storage_gvr(),
            namespace: None,
            name: None,
            subresource: None,
        },
        options: Options::default(),
        body: Body::None,
    };

    let mut lines = Vec::new();
    for item in transport.list(request).await?.items {
        let object: Value = serde_json::from_slice(&item)?;
        let additions = skew::additions_in(def.group(), &def.kind, &object);
        if !additions.is_empty() {
            let name = ["namespace", "name"]
                .map(|field| text(&object, &["metadata", field]))
                .join("/");
            lines.push(format!(
                "  {} {}: {}",
                def.kind,
                name.trim_start_matches('/'),
                additions.join(", ")
            ));
        }
    }

    if lines.len() > MAX_NAMED {
        let more = lines.drain(MAX_NAMED..).count();
        lines.push(format!("  and {more} more {}", def.plural));
    }
    Ok(lines)
}
