//! Mounts that a running container loses at its next start, or can then no longer write.
//!
//! Releases before 0.8.0 accepted an empty variable in a `subPathExpr`, and ignored some volumes' option `ro`.
//! Release 0.7.0 ran Pods on crun, which creates mount points where runc cannot.

// Expires in 0.10: only a container that 0.7 or older has started can be affected.

use std::path::Path;

use serde_json::Value;

use crate::json::Json;
use crate::kind::Kind;
use crate::reader::Reader;
use crate::report::{Finding, Layer};
use crate::rules::{backup, container, crun};
use crate::text::{pod_title, text};

const OPTIONS_ANNOTATION: &str = "volume.beta.kubernetes.io/mount-options";

pub(in crate::rules) fn of_pod(reader: &Reader<'_>, pod: &Value) -> Option<Finding> {
    if pod.text("status.phase") != "Running" || pod.is_deleting() {
        return None;
    }
    for container in container::specs(pod) {
        for (mount, volume) in super::mounts(pod, container) {
            let is_empty =
                |name: &&str| is_empty(reader, pod, container, container.list("env"), name);
            let problem = if let Some(name) = references(mount.text("subPathExpr")).find(is_empty) {
                format!(
                    "cannot start again, because its subPathExpr uses the empty variable {name}"
                )
            } else if let Some(name) = read_only_volume(reader, pod, mount, volume) {
                format!(
                    "cannot write to {} from its next start, because PersistentVolume {name} has the mount option \
                     ro: remove that, or set readOnly on the mount",
                    mount.text("mountPath")
                )
            } else if let Some(inner) = lacking_mount_point(pod, container, mount, volume) {
                format!(
                    "runs on crun, and may not start on runc, the default, which cannot create the mount point \
                     {inner} in the read-only {}: mount it elsewhere, or set runtimeClassName: crun",
                    mount.text("mountPath")
                )
            } else {
                continue;
            };
            let cause = text!(
                "Container {} of {} {problem}",
                container.text("name"),
                pod_title(pod.name())
            );
            return Some(Finding::about(Layer::Storage, cause, Kind::Pod, pod).warning());
        }
    }
    None
}

/// The path of a mount directly inside `outer`, whose mount point only crun creates, in a Pod that may get runc.
///
/// The kubelet creates those in a whole ConfigMap or Secret, and the ones that crun made in a persistent volume stay.
fn lacking_mount_point<'a>(
    pod: &Value,
    container: &'a Value,
    outer: &Value,
    volume: &Value,
) -> Option<&'a str> {
    if !crun::is_reported(pod) || !pod.text("spec.runtimeClassName").is_empty() {
        return None;
    }
    let sub_path = Path::new(outer.text("subPath"));
    let is_part = sub_path.file_name().is_some() || !outer.text("subPathExpr").is_empty();
    let items = item_paths(volume);
    if !(volume["emptyDir"].is_object() && outer["readOnly"] == true
        || is_part && !items.is_empty())
    {
        return None;
    }

    let root = Path::new(outer.text("mountPath"));
    let mounts = container.list("volumeMounts").iter();
    let paths = mounts.map(|mount| mount.text("mountPath"));
    let inside = paths.filter(|path| is_below(path, root));
    inside.clone().find(|path| {
        let is_direct = !inside.clone().any(|other| is_below(path, Path::new(other)));
        let is_item = Path::new(path).strip_prefix(root).is_ok_and(|relative| {
            let point = sub_path.join(relative);
            items.iter().any(|item| item.starts_with(&point))
        });
        is_direct && !is_item
    })
}

fn is_below(path: &str, directory: &Path) -> bool {
    Path::new(path).starts_with(directory) && Path::new(path) != directory
}

/// The paths that a ConfigMap, Secret, downward API or projected volume names. Only these can make a directory in it.
fn item_paths(volume: &Value) -> Vec<&Path> {
    let holders = volume.list("projected.sources").iter().chain([volume]);
    let sources =
        holders.flat_map(|holder| ["configMap", "secret", "downwardAPI"].map(|kind| &holder[kind]));
    let items = sources.flat_map(|source| source.list("items"));
    items.map(|item| Path::new(item.text("path"))).collect()
}

/// The names in `$(NAME)`. `$$` is a literal `$`.
fn references(text: &str) -> impl Iterator<Item = &str> {
    let starts = text.split("$$").flat_map(|part| part.split("$(").skip(1));
    starts.filter_map(|start| Some(start.split_once(')')?.0))
}

/// Whether a variable is known to be empty, once `variables` of the container have been set.
fn is_empty(
    reader: &Reader<'_>,
    pod: &Value,
    container: &Value,
    variables: &[Value],
    name: &str,
) -> bool {
    let has_empty_key = |kind: Kind, source: &Value, key: &str| {
        let object = reader.find(kind, pod.namespace(), source["name"].as_str()?)?;
        Some(object["data"][key].as_str()?.is_empty())
    };
    let Some(index) = variables
        .iter()
        .rposition(|variable| variable["name"] == name)
    else {
        let mut sources = container.list("envFrom").iter().rev();
        let last = sources.find_map(|source| {
            let key = name.strip_prefix(source.text("prefix"))?;
            has_empty_key(Kind::ConfigMap, &source["configMapRef"], key)
                .or_else(|| has_empty_key(Kind::Secret, &source["secretRef"], key))
        });
        return last == Some(true);
    };

    let variable = &variables[index];
    if !variable.has("valueFrom") {
        let value = variable.text("value");
        let other = references(value)
            .next()
            .filter(|other| value == format!("$({other})"));
        return value.is_empty()
            || other
                .is_some_and(|other| is_empty(reader, pod, container, &variables[..index], other));
    }
    let field = variable.text("valueFrom.fieldRef.fieldPath");
    if let Some((map, key)) = field
        .strip_suffix("']")
        .and_then(|field| field.split_once("['"))
    {
        return pod.at(map)[key].as_str().is_none_or(str::is_empty);
    }
    let selectors = [
        (Kind::ConfigMap, "configMapKeyRef"),
        (Kind::Secret, "secretKeyRef"),
    ];
    selectors.into_iter().any(|(kind, field)| {
        let selector = &variable["valueFrom"][field];
        has_empty_key(kind, selector, selector.text("key")) == Some(true)
    })
}

/// The PersistentVolume behind a writable mount, if it has the option `ro` where earlier releases ignored that.
fn read_only_volume<'a>(
    reader: &Reader<'a>,
    pod: &Value,
    mount: &Value,
    volume: &Value,
) -> Option<&'a str> {
    let source = &volume["persistentVolumeClaim"];
    if mount["readOnly"] == true || source["readOnly"] == true {
        return None;
    }
    let claim = reader.find(
        Kind::PersistentVolumeClaim,
        pod.namespace(),
        source["claimName"].as_str()?,
    )?;
    let persistent = backup::volume_of(reader, claim).ok()??;
    let is_path = persistent.has("spec.local") || persistent.has("spec.hostPath");
    let listed = persistent
        .list("spec.mountOptions")
        .iter()
        .filter(|_| is_path);
    let entries = listed
        .filter_map(Value::as_str)
        .chain(persistent.annotation(OPTIONS_ANNOTATION));
    let mut options = entries.flat_map(|entry| entry.split(','));
    options
        .any(|option| option.trim() == "ro")
        .then(|| persistent.name())
}
