//! What the kubelet reads from a Pod.

use std::borrow::Cow;
use std::collections::HashSet;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Container, Pod, PodSpec, Volume, VolumeProjection};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

pub use sampan_client::pod::{
    ContainerKind, annotation, containers, from_ephemeral, init_containers, is_being_deleted,
    is_terminal_phase, key, name, namespace, phase, spec, uid,
};
pub use sampan_client::volume_claims::claim_name;

/// The ConfigMap that the controllers put into every namespace.
const ROOT_CA: &str = "kube-root-ca.crt";

/// The resourceVersion as a number, to find the newer of two copies.
pub fn version(metadata: &ObjectMeta) -> u64 {
    let text = metadata.resource_version.as_deref();
    text.and_then(|version| version.parse().ok())
        .unwrap_or_default()
}

/// The version of an object that its watch delivered last. A watch may lag behind the responses to our writes, but it goes back
/// behind itself only if the datastore did, as in a restore. The older copy is then the true one.
#[derive(Debug, Default)]
pub struct WatchedVersion(pub u64);

impl WatchedVersion {
    /// Records a copy from the watch, and returns whether it replaces the known one.
    pub fn supersedes(&mut self, watched: &ObjectMeta, known: &ObjectMeta) -> bool {
        let previous = std::mem::replace(&mut self.0, version(watched));
        self.0 < previous || self.0 >= version(known)
    }
}

/// `name_namespace(uid)`, the format of upstream's messages.
pub fn describe(pod: &Pod) -> String {
    format!("{}_{}({})", name(pod), namespace(pod), uid(pod))
}

/// Annotations of a static pod: content hash, time of reading, and source.
pub const CONFIG_HASH: &str = "kubernetes.io/config.hash";
pub const CONFIG_SEEN: &str = "kubernetes.io/config.seen";
pub const CONFIG_SOURCE: &str = "kubernetes.io/config.source";
/// Annotation of a mirror pod: identifies its static pod.
pub const CONFIG_MIRROR: &str = "kubernetes.io/config.mirror";

/// Whether this is the mirror pod of a static pod.
pub fn is_mirror(pod: &Pod) -> bool {
    annotation(pod, CONFIG_MIRROR).is_some()
}

/// A static pod's UID changes with its manifest, while the name of its mirror pod stays.
pub fn is_mirror_of(copy: &Pod, static_pod: &Pod) -> bool {
    annotation(copy, CONFIG_MIRROR) == Some(uid(static_pod))
}

/// Whether the pod comes from a manifest file on this node.
pub fn is_static(pod: &Pod) -> bool {
    annotation(pod, CONFIG_SOURCE).is_some_and(|source| source != "api") && !is_mirror(pod)
}

/// A pod of the API never counts as static, whatever its annotations claim.
pub fn sanitize_source(mut pod: Arc<Pod>) -> Arc<Pod> {
    if is_static(&pod)
        && let Some(annotations) = &mut Arc::make_mut(&mut pod).metadata.annotations
    {
        annotations.insert(CONFIG_SOURCE.to_owned(), "api".to_owned());
    }
    pod
}

/// Static Pods and those of the system priority classes are never evicted or refused for node pressure.
pub fn is_critical(pod: &Pod) -> bool {
    const SYSTEM_CRITICAL: i32 = 2_000_000_000;
    is_static(pod) || spec(pod).priority.is_some_and(|p| p >= SYSTEM_CRITICAL)
}

pub fn is_host_network(pod: &Pod) -> bool {
    spec(pod).host_network.unwrap_or(false)
}

/// The volumes that a container mounts, opens as a device or reads variables from. The others are not set up.
pub fn used_volumes(pod: &Pod) -> impl Iterator<Item = &Volume> {
    let mut used = HashSet::new();
    for (_, container) in containers(pod) {
        used.extend(
            container
                .volume_mounts
                .iter()
                .flatten()
                .map(|mount| mount.name.clone()),
        );
        used.extend(
            container
                .volume_devices
                .iter()
                .flatten()
                .map(|device| device.name.clone()),
        );
        let files = container
            .env
            .iter()
            .flatten()
            .filter_map(|v| v.value_from.as_ref()?.file_key_ref.as_ref());
        used.extend(files.map(|file| file.volume_name.clone()));
    }
    let volumes = spec(pod).volumes.iter().flatten();
    volumes.filter(move |volume| used.contains(&volume.name))
}

/// Whether no volume depends on an object that may be missing: only emptyDir, and projections of
/// the service account token, the root CA and the downward API.
pub fn has_only_simple_volumes(pod: &Pod) -> bool {
    let is_simple = |source: &VolumeProjection| {
        let map = source.config_map.as_ref();
        source.service_account_token.is_some()
            || source.downward_api.is_some()
            || map.is_some_and(|map| map.name == ROOT_CA)
    };
    used_volumes(pod).all(|volume| {
        let projected = volume.projected.as_ref();
        let mut sources = projected
            .and_then(|projected| projected.sources.as_ref())
            .into_iter()
            .flatten();
        volume.empty_dir.is_some() || projected.is_some() && sources.all(is_simple)
    })
}

/// A sysctl's name with dots as separators. In that form a slash stands for a dot in a component, as in `eth0/100`.
pub fn sysctl_name(name: &str) -> String {
    if name
        .chars()
        .find(|character| matches!(character, '.' | '/'))
        != Some('/')
    {
        return name.to_owned();
    }
    let components: Vec<String> = name
        .split('/')
        .map(|component| component.replace('.', "/"))
        .collect();
    components.join(".")
}

/// An init container that keeps running beside the regular ones.
pub fn is_sidecar(container: &Container) -> bool {
    container.restart_policy.as_deref() == Some("Always")
}

pub fn find_container<'a>(pod: &'a Pod, name: &str) -> Option<(ContainerKind, Cow<'a, Container>)> {
    containers(pod).find(|(_, c)| c.name == name)
}

/// The action of the first restart rule that matches an exit code.
pub fn restart_rule(container: &Container, exit_code: i32) -> Option<&str> {
    container
        .restart_policy_rules
        .iter()
        .flatten()
        .find_map(|rule| {
            let codes = rule.exit_codes.as_ref()?;
            let listed = codes.values.iter().flatten().any(|code| *code == exit_code);
            let operator = if listed { "In" } else { "NotIn" };
            (codes.operator == operator).then_some(rule.action.as_str())
        })
}

/// Whether the restart rules or policy require a restart after `exit_code`.
pub fn restarts_after(container: &Container, spec: &PodSpec, exit_code: i32) -> bool {
    if restart_rule(container, exit_code).is_some() {
        return true;
    }
    let policy = container
        .restart_policy
        .as_deref()
        .or(spec.restart_policy.as_deref())
        .unwrap_or("Always");
    match policy {
        "Never" => false,
        "OnFailure" => exit_code != 0,
        _ => true,
    }
}

/// Whether a container that we kill for a failed probe is started again.
pub fn restarts_after_kill(container: &Container, spec: &PodSpec) -> bool {
    let policy = container
        .restart_policy
        .as_deref()
        .or(spec.restart_policy.as_deref());
    policy != Some("Never")
}

/// Hashes the fields whose change requires a restart (as upstream: name and image).
pub fn container_hash(container: &Container) -> u64 {
    let image = container.image.as_deref().unwrap_or_default();
    let text = format!("{{\"name\":{:?},\"image\":{:?}}}", container.name, image);
    fnv1a(text.as_bytes())
}

/// The 64-bit FNV-1a hash: stable across versions, which `DefaultHasher` does not promise.
pub fn fnv1a(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0xcbf2_9ce4_8422_2325, |hash, byte| {
        (hash ^ u64::from(*byte)).wrapping_mul(0x0000_0100_0000_01b3)
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use serde_json::json;

    fn container(value: serde_json::Value) -> Container {
        serde_json::from_value(value).unwrap()
    }

    #[test]
    fn a_pod_of_the_api_is_never_static() {
        let metadata = json!({"name": "a", "annotations": {CONFIG_SOURCE: "file"}});
        let pod: Pod = serde_json::from_value(json!({"metadata": metadata})).unwrap();
        assert!(is_static(&pod));
        assert!(!is_static(&sanitize_source(Arc::new(pod))));
    }

    #[test]
    fn restart_follows_pod_then_container_then_rules() {
        let spec = PodSpec {
            restart_policy: Some("Never".into()),
            ..PodSpec::default()
        };
        let plain = container(json!({"name": "a"}));
        assert!(!restarts_after(&plain, &spec, 1));
        let own = container(json!({"name": "a", "restartPolicy": "OnFailure"}));
        assert!(restarts_after(&own, &spec, 1));
        assert!(!restarts_after(&own, &spec, 0));
        let ruled = container(
            json!({"name": "a", "restartPolicy": "Never", "restartPolicyRules": [
            {"action": "Restart", "exitCodes": {"operator": "In", "values": [42]}}]}),
        );
        assert!(restarts_after(&ruled, &spec, 42));
        assert!(!restarts_after(&ruled, &spec, 1));
    }

    #[test]
    fn hash_changes_with_the_image_only() {
        let a = container(json!({"name": "a", "image": "x:1"}));
        let env = container(json!({"name": "a", "image": "x:1", "env": [{"name": "A"}]}));
        let newer = container(json!({"name": "a", "image": "x:2"}));
        assert_eq!(container_hash(&a), container_hash(&env));
        assert_ne!(container_hash(&a), container_hash(&newer));
    }

    #[test]
    fn only_volumes_that_a_container_names_are_used() {
        let volumes =
            ["mounted", "unused", "device", "debug"].map(|name| serde_json::json!({"name": name}));
        let pod = crate::fixture::pod_of(serde_json::json!({"volumes": volumes,
            "initContainers": [{"name": "i", "volumeMounts": [{"name": "mounted", "mountPath": "/m"}]}],
            "containers": [{"name": "c", "volumeDevices": [{"name": "device", "devicePath": "/d"}]}],
            "ephemeralContainers": [{"name": "e", "volumeMounts": [{"name": "debug", "mountPath": "/m"}]}]}));
        let used: Vec<&str> = used_volumes(&pod)
            .map(|volume| volume.name.as_str())
            .collect();
        assert_eq!(used, ["mounted", "device", "debug"]);
    }
}
