//! The tools that would install a removed app again.

use std::collections::BTreeSet;

use sampan_api::json::Json as _;
use sampan_message::command;
use sampan_types::app::{App, AppKind};
use sampan_types::keys;
use sampan_volumes::SYSTEM_NAMESPACE;
use serde_json::Value;

use super::{is_workload, uid};
use crate::plan::namespace::SavedObject;
use crate::update::workload::GitOpsTool;

/// A sentence about each.
pub(super) fn of(all: &[SavedObject], app: &App, deleted: &[&SavedObject]) -> BTreeSet<String> {
    let mut lines = BTreeSet::new();
    let is_namesake =
        |object: &&SavedObject| app.kind == AppKind::Instance && object.name() == app.name;
    let charts = Vec::from_iter(all.iter().filter(is_namesake).filter(|object| {
        let target =
            Some(object.saved.text("spec.targetNamespace")).filter(|name| !name.is_empty());
        object.saved["kind"] == "HelmChart"
            && target.unwrap_or(object.saved.namespace()) == app.namespace
    }));
    // Deleting it first would have Helm delete the claims that have no trash.
    lines.extend(charts.iter().map(|chart| {
        format!(
            "HelmChart {} would install it again: after the removal, run `{}`.",
            chart.name(),
            command!(
                "kubectl delete helmchart {} -n {}",
                chart.name(),
                chart.saved.namespace()
            )
        )
    }));

    let installed = Vec::from_iter(deleted.iter().chain(&charts).copied());
    let applications = all.iter().filter(is_namesake).filter(|object| {
        object.saved["kind"] == "Application" && object.target.resource.group == "argoproj.io"
    });
    let tools = installed
        .iter()
        .filter_map(|object| GitOpsTool::of(&object.saved));
    for tool in tools.chain(applications.map(|object| GitOpsTool::argo_cd(object.name()))) {
        lines.insert(format!(
            "{} would install it again: first run `{}`, and remove the app from Git.",
            tool.name, tool.suspend
        ));
    }

    for inventory in all.iter().map(|object| &object.saved).filter(|object| {
        object.namespace() == SYSTEM_NAMESPACE
            && object["metadata"]["labels"][keys::MANIFESTS].is_string()
    }) {
        let server = inventory.name().trim_start_matches("manifests-");
        let text = inventory["data"]["objects.json"]
            .as_str()
            .unwrap_or_default();
        let pairs: Vec<(Value, Value)> = serde_json::from_str(text).unwrap_or_default();
        for (_, entry) in pairs.iter().filter(|(_, entry)| entry["absent"] != true) {
            if installed.iter().any(|object| entry["uid"] == uid(object)) {
                lines.insert(format!(
                    "The manifest {} on server {server} would install it again: take the app out of that file.",
                    entry.text("file")
                ));
            }
        }
    }

    let workloads = deleted.iter().filter(|object| is_workload(object));
    for owner in workloads.filter_map(|object| object.saved.controller()) {
        if deleted.iter().all(|object| owner["uid"] != uid(object)) {
            lines.insert(format!(
                "{} {} would create its workloads again: delete that too.",
                owner.text("kind"),
                owner.text("name")
            ));
        }
    }
    lines
}
