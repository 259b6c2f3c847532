//! Mistakes in a container's volume mounts.

pub(super) mod next_start;

use std::path::Path;

use serde_json::Value;

use super::environment::{Source, image_name};
use super::pod::keys_of;
use crate::foreign::{self, Origin};
use crate::json::Json;
use crate::kind::Kind;
use crate::reader::Reader;
use crate::text::{Text, pod_title, text};

/// Where well-known images keep their data.
const DATA_DIRECTORIES: [(&str, &str); 6] = [
    ("postgres", "/var/lib/postgresql"),
    ("mysql", "/var/lib/mysql"),
    ("mariadb", "/var/lib/mysql"),
    ("mongo", "/data/db"),
    ("home-assistant", "/config"),
    ("uptime-kuma", "/app/data"),
];

/// Where images have their programs.
const PROGRAM_DIRECTORIES: [&str; 5] = ["/bin", "/lib", "/opt", "/sbin", "/usr"];

/// The mounts that the user has written, each with its volume.
pub(super) fn mounts<'v>(pod: &'v Value, container: &'v Value) -> Vec<(&'v Value, &'v Value)> {
    let mut all = Vec::new();
    for mount in container.list("volumeMounts") {
        let volume = pod
            .list("spec.volumes")
            .iter()
            .find(|one| one["name"] == mount["name"]);
        if let Some(volume) = volume.filter(|one| !one.text("name").starts_with("kube-api-access"))
        {
            all.push((mount, volume));
        }
    }
    all
}

/// The key is the mount's subPath, unless `items` renames it.
fn source_of<'v>(mount: &'v Value, volume: &'v Value) -> Option<Source<'v>> {
    let (kind, name, items) = if volume.has("configMap") {
        (
            Kind::ConfigMap,
            volume.text("configMap.name"),
            volume.list("configMap.items"),
        )
    } else if volume.has("secret") {
        (
            Kind::Secret,
            volume.text("secret.secretName"),
            volume.list("secret.items"),
        )
    } else {
        return None;
    };
    let path = mount.text("subPath");
    let item = items.iter().find(|item| item.text("path") == path);
    let key = item.map_or(path, |item| item.text("key"));
    Some(Source { kind, name, key })
}

pub(super) fn sub_path_sources<'v>(pod: &'v Value, container: &'v Value) -> Vec<Source<'v>> {
    let all = mounts(pod, container).into_iter();
    all.filter_map(|(mount, volume)| source_of(mount, volume))
        .filter(|source| !source.key.is_empty())
        .collect()
}

/// The name, key and text of each file that the container gets from a ConfigMap.
pub(super) fn config_files<'a>(
    reader: &Reader<'a>,
    pod: &Value,
    container: &Value,
) -> Vec<(&'a str, &'a str, &'a str)> {
    let mut all = Vec::new();
    for (mount, volume) in mounts(pod, container) {
        if let Some(source) = source_of(mount, volume)
            && source.kind == Kind::ConfigMap
            && let Some(object) = source.object(reader, pod)
            && let Some(data) = object["data"].as_object()
        {
            for (key, text) in data.iter().filter(|(key, _)| source.has_key(key)) {
                all.push((
                    object.name(),
                    key.as_str(),
                    text.as_str().unwrap_or_default(),
                ));
            }
        }
    }
    all
}

pub(super) fn missing_sub_path(
    reader: &Reader<'_>,
    pod: &Value,
    container: &Value,
) -> Option<Text> {
    mounts(pod, container).into_iter().find_map(|(mount, volume)| {
        // With `items`, a subPath may name a directory of files.
        let has_items = volume.has("configMap.items") || volume.has("secret.items");
        let source = source_of(mount, volume).filter(|one| !one.key.is_empty() && !has_items)?;
        let (object, Source { kind, name, key }) = (source.object(reader, pod)?, source);
        (object["data"][key].is_null() && object["binaryData"][key].is_null()).then(|| {
            text!(
                "the subPath {key} is no key of {kind} {name}, so {} is an empty directory; its keys: {}",
                mount.text("mountPath"),
                keys_of(object)
            )
        })
    })
}

/// The log misses a file below a mount. Only in a directory that images fill is the mount likely to hide it.
pub(super) fn hidden_file(
    reader: &Reader<'_>,
    pod: &Value,
    container: &Value,
    log: &[&str],
) -> Option<Text> {
    let line = log
        .iter()
        .rev()
        .find(|line| foreign::recognize(Origin::MissingFile, line).is_some())?;
    let below = mounts(pod, container)
        .into_iter()
        .filter_map(|(mount, volume)| {
            let directory = format!("{}/", mount.text("mountPath").trim_end_matches('/'));
            let mut words = line.split([' ', '"', '\'', '=', '(', ')', ':', ',']);
            let file = words.find_map(|word| word.strip_prefix(&directory))?;
            Some((mount, volume, file))
        });
    let (mount, volume, file) = below.max_by_key(|(mount, ..)| mount.text("mountPath").len())?;
    let (name, path) = (mount.text("name"), mount.text("mountPath"));
    let is_in = |directories: &[&str]| {
        let mut all = directories.iter();
        all.any(|directory| Path::new(path).starts_with(directory))
    };

    let Some(source) = source_of(mount, volume) else {
        // On a volume for data, a file that is not there yet is the application's own matter.
        return (path == "/app" || is_in(&PROGRAM_DIRECTORIES))
            .then(|| text!("volume {name} at {path} may hide a file that the image has there"));
    };
    let object = source.object(reader, pod)?;
    let has_items = volume.has("configMap.items") || volume.has("secret.items");
    if has_items || !object["data"][file].is_null() || !object["binaryData"][file].is_null() {
        return None;
    }
    let keys = keys_of(object);
    Some(
        match is_in(&PROGRAM_DIRECTORIES) || is_in(&["/etc", "/app"]) {
            true => text!(
                "volume {name} at {path} hides what the image has there, and has only {}: mount single files with subPath, or correct the key",
                keys
            ),
            false => text!(
                "volume {name} at {path} lacks that file, and has only {}",
                keys
            ),
        },
    )
}

/// Without subPath, a mountPath that is named after a key becomes a directory with that file in it.
pub(super) fn file_as_directory(
    reader: &Reader<'_>,
    pod: &Value,
    container: &Value,
) -> Option<String> {
    mounts(pod, container).into_iter().find_map(|(mount, volume)| {
        let path = mount.text("mountPath");
        let file = path.rsplit('/').next().filter(|file| file.contains('.') && !file.starts_with('.'))?;
        let source = source_of(mount, volume).filter(|one| one.key.is_empty() && !mount.has("subPathExpr"))?;
        let is_key = source.object(reader, pod)?["data"][file].is_string();
        is_key.then(|| format!("{path} is a directory with the file {file} in it: add subPath: {file} to the mount"))
    })
}

pub(super) fn windows_script(
    reader: &Reader<'_>,
    pod: &Value,
    container: &Value,
) -> Option<String> {
    let mut files = config_files(reader, pod, container).into_iter();
    let (name, key, _) = files.find(|(_, key, text)| {
        (text.starts_with("#!") || key.ends_with(".sh")) && text.contains("\r\n")
    })?;
    Some(format!(
        "the script {key} in ConfigMap {name} has CRLF line endings, which a shell cannot run"
    ))
}

/// Data that does not outlive the Pod.
pub(super) fn volatile_data(pod: &Value, container: &Value) -> Option<String> {
    let is_lasting = |volume: &Value| {
        ["persistentVolumeClaim", "hostPath", "nfs", "csi", "iscsi"]
            .iter()
            .any(|kind| volume.has(kind))
    };
    let all = mounts(pod, container);
    let variable = container
        .list("env")
        .iter()
        .find(|one| one["name"] == "PGDATA");
    // With a command of its own, a database's image is often only a client.
    let is_stock = !container.has("command")
        && !container.has("args")
        && !container.text("image").contains("bitnami")
        && !container.text("image").contains("linuxserver");
    let by_image = DATA_DIRECTORIES
        .iter()
        .find(|(image, _)| is_stock && *image == image_name(container));
    let known = variable
        .and_then(|one| one["value"].as_str())
        .or(by_image.map(|(_, directory)| *directory));
    let directory = match known {
        Some(directory) => {
            let is_covered = all.iter().any(|(mount, volume)| {
                let path = mount.text("mountPath");
                is_lasting(volume)
                    && (directory.starts_with(path.trim_end_matches('/'))
                        || path.starts_with(directory))
            });
            (!is_covered).then_some(directory)?
        }
        // An emptyDir that containers share, or one beside a lasting volume, is scratch space.
        None => {
            let is_alone =
                pod.list("spec.containers").len() == 1 && !pod.has("spec.initContainers");
            if !is_alone || all.iter().any(|(_, volume)| is_lasting(volume)) {
                return None;
            }
            let scratch = all.iter().filter(|(_, volume)| volume.has("emptyDir"));
            scratch
                .map(|&(mount, _)| mount.text("mountPath"))
                .find(|path| {
                    path.ends_with("/data") || *path == "/config" || path.starts_with("/var/lib/")
                })?
        }
    };
    Some(format!(
        "{directory} is on no persistent volume, so its data is lost with the Pod"
    ))
}

pub(super) fn unmounted_claim(pod: &Value) -> Option<Text> {
    let is_mounted = |volume: &Value| {
        let mut uses = super::container::specs(pod).flat_map(|one| {
            one.list("volumeMounts")
                .iter()
                .chain(one.list("volumeDevices"))
        });
        uses.any(|one| one["name"] == volume["name"])
    };
    let volume = pod
        .list("spec.volumes")
        .iter()
        .find(|one| one.has("persistentVolumeClaim") && !is_mounted(one))?;
    Some(text!(
        "no container of {} mounts the claim {}, so nothing is stored in it",
        pod_title(pod.name()),
        volume.text("persistentVolumeClaim.claimName")
    ))
}
