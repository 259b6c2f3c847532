//! Settings that are valid but rarely meant. They explain a container that fails, and cast doubt on one that runs.

use serde_json::Value;

use super::container::statuses;
use super::{environment, kubectl, mounts, pod, units};
use crate::json::Json;
use crate::kind::Kind;
use crate::reader::{Outcome, Reader};
use crate::report::{Finding, Layer};
use crate::text::{Text, pod_title, text};

/// A ConfigMap or Secret that was written after the container had read it, and whether what it read has surely changed.
fn outdated(reader: &Reader<'_>, pod: &Value, container: &Value) -> Option<(String, bool)> {
    let status = statuses(pod).find(|one| one["name"] == container["name"])?;
    let started = status.time("state.running.startedAt")?;
    let variables = environment::sources(container)
        .into_iter()
        .map(|one| (one, "variables"));
    let files = mounts::sub_path_sources(pod, container)
        .into_iter()
        .map(|one| (one, "subPath mounts"));
    let all: Vec<_> = variables.chain(files).collect();
    all.iter().find_map(|(source, how)| {
        let (kind, name, object) = (source.kind, source.name, source.object(reader, pod)?);
        let is_used = |key: &str| all.iter().any(|(one, _)| one.kind == kind && one.name == name && one.has_key(key));
        // An entry has the time of its manager's last change to any of its fields.
        object.list("metadata.managedFields").iter().find_map(|entry| {
            let time = entry.time("time").filter(|time| *time > started)?;
            let fields = &entry["fieldsV1"];
            let maps = ["f:data", "f:binaryData", "f:stringData"].into_iter().filter_map(|field| fields[field].as_object());
            let keys: Vec<&str> = maps.flat_map(|map| map.keys()).filter_map(|key| key.strip_prefix("f:")).collect();
            if !keys.iter().any(|key| source.has_key(key)) {
                return None;
            }
            let is_certain = keys.iter().all(|key| is_used(key))
                && !fields.has("f:metadata.f:labels")
                && object.time("metadata.creationTimestamp") <= Some(started);
            let text = format!(
                "{kind} {name} was changed {} s after the container started, and {how} keep their old content until the Pod is restarted",
                time - started
            );
            Some((text, is_certain))
        })
    })
}

/// What is suspect even if the container works.
fn mistakes(reader: &Reader<'_>, pod: &Value, container: &Value) -> Vec<Text> {
    let all = [
        environment::stray_whitespace(reader, pod, container).map(Text::from),
        environment::forward_reference(container).map(Text::from),
        units::of_container(container).map(Text::from),
        mounts::missing_sub_path(reader, pod, container),
        mounts::file_as_directory(reader, pod, container).map(Text::from),
        outdated(reader, pod, container).map(|(text, _)| text.into()),
    ];
    all.into_iter().flatten().collect()
}

/// Adds them to a finding about a container. If its log has explained the failure, the unrelated ones are only evidence.
pub(super) fn add(
    reader: &Reader<'_>,
    pod: &Value,
    container: &Value,
    log: &[&str],
    is_explained: bool,
    mut finding: Finding,
) -> Finding {
    let mut supported = Vec::from_iter(mounts::hidden_file(reader, pod, container, log));
    supported.extend(environment::service_link(reader, pod, container, log).map(Text::from));
    finding.listing.is_symptom &= supported.is_empty();
    let mut possible = mistakes(reader, pod, container);
    let others = [
        environment::wrong_encoding(reader, pod, container),
        environment::shell_syntax(container),
        environment::unsplit_command(container),
        mounts::windows_script(reader, pod, container),
    ];
    possible.extend(others.into_iter().flatten().map(Text::from));
    for text in &supported {
        finding.cause += &text!("; {}", text);
    }
    for text in possible {
        if is_explained {
            finding.evidence.push(text);
        } else {
            finding.cause += &text!("; a likely cause: {}", text);
        }
    }
    finding
}

/// An overview leaves them out: it would read every Secret in use.
pub(super) fn cast_doubt(reader: &Reader<'_>, pod: &Value) {
    if !reader.has_target() || pod::is_finished(pod) {
        return;
    }
    // Without the Pod's name, replicas share one text.
    for container in pod.list("spec.containers") {
        let mut all = mistakes(reader, pod, container);
        if pod.text("spec.restartPolicy") == "Always" {
            all.extend(mounts::volatile_data(pod, container).map(Text::from));
        }
        for text in all {
            reader.doubt(text!("in container {}, {}", container.text("name"), text));
        }
    }
    if let Some(text) = mounts::unmounted_claim(pod) {
        reader.note(text);
    }
}

pub(super) fn of_running_pod(reader: &Reader<'_>, pod: &Value) -> Outcome {
    cast_doubt(reader, pod);
    if !reader.has_target() || pod.text("spec.restartPolicy") != "Always" {
        return Ok(None);
    }
    Ok(pod.list("spec.containers").iter().find_map(|container| {
        let (text, _) = outdated(reader, pod, container).filter(|(_, is_certain)| *is_certain)?;
        let cause = text!(
            "Container {} of {} runs with outdated configuration: {text}",
            container.text("name"),
            pod_title(pod.name())
        );
        let next = match pod.controller() {
            Some(_) => kubectl("delete", Kind::Pod, pod).comment("its controller replaces it"),
            None => kubectl("get", Kind::Pod, pod)
                .with("-o yaml")
                .comment("then create it again"),
        };
        Some(
            Finding::new(Layer::Config, cause, next)
                .with("the time of the change is from metadata.managedFields"),
        )
    }))
}
