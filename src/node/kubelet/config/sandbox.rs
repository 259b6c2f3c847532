//! The configuration of a pod's sandbox. Upstream counterpart: `generatePodSandboxConfig`.

use super::{labels, namespaces, security};
use crate::pod;
use crate::resolv::Resolv;
use crate::shim_groups;
use k8s_openapi::api::core::v1::Pod;
use sampan_cri::runtime::v1::security_profile::ProfileType;
use sampan_cri::runtime::v1::{
    DnsConfig, Int64Value, LinuxPodSandboxConfig, LinuxSandboxSecurityContext, NamespaceMode,
    PodSandboxConfig, PodSandboxMetadata, PortMapping, Protocol, SecurityProfile,
};

pub struct SandboxInputs<'a> {
    pub pod: &'a Pod,
    pub attempt: u32,
    pub resolv: Resolv,
    /// Empty for host-network pods.
    pub hostname: String,
    pub log_directory: String,
    pub cgroup_parent: String,
    /// The pause binary installs its own seccomp filter.
    pub confines_itself: bool,
    /// The kubelet chooses the shim, and a Pod's own annotation is dropped.
    pub is_runtime_managed: bool,
    pub shim_group: Option<&'a str>,
}

pub fn render(inputs: SandboxInputs<'_>) -> PodSandboxConfig {
    let pod = inputs.pod;
    let mut annotations = pod.metadata.annotations.clone().unwrap_or_default();
    let mut labels = labels::pod_labels(pod);
    if inputs.is_runtime_managed {
        annotations.remove(shim_groups::ANNOTATION);
    }
    if let Some(group) = inputs.shim_group {
        annotations.insert(shim_groups::ANNOTATION.to_owned(), group.to_owned());
        labels.insert(shim_groups::LABEL.to_owned(), group.to_owned());
    }
    PodSandboxConfig {
        metadata: Some(PodSandboxMetadata {
            name: pod::name(pod).to_owned(),
            uid: pod::uid(pod).to_owned(),
            namespace: pod::namespace(pod).to_owned(),
            attempt: inputs.attempt,
        }),
        hostname: inputs.hostname,
        log_directory: inputs.log_directory,
        dns_config: Some(DnsConfig {
            servers: inputs.resolv.servers,
            searches: inputs.resolv.searches,
            options: inputs.resolv.options,
        }),
        port_mappings: port_mappings(pod),
        labels,
        annotations: annotations.into_iter().collect(),
        linux: Some(linux(pod, inputs.cgroup_parent, inputs.confines_itself)),
        windows: None,
    }
}

fn port_mappings(pod: &Pod) -> Vec<PortMapping> {
    let sidecars = pod::init_containers(pod)
        .iter()
        .filter(|c| pod::is_sidecar(c));
    let all = pod::spec(pod).containers.iter().chain(sidecars);
    let ports = all.flat_map(|c| c.ports.iter().flatten());
    ports
        .map(|port| PortMapping {
            protocol: match port.protocol.as_deref() {
                Some("UDP") => Protocol::Udp,
                Some("SCTP") => Protocol::Sctp,
                _ => Protocol::Tcp,
            } as i32,
            container_port: port.container_port,
            host_port: port.host_port.unwrap_or_default(),
            host_ip: port.host_ip.clone().unwrap_or_default(),
        })
        .collect()
}

/// The default profile is recompiled for every sandbox, so skip it if pause confines itself and the
/// pod's containers cannot see its process.
fn seccomp(pod: &Pod, confines_itself: bool) -> SecurityProfile {
    let is_hidden = namespaces(pod).pid == NamespaceMode::Container as i32;
    let profile = match confines_itself && is_hidden {
        true => ProfileType::Unconfined,
        false => ProfileType::RuntimeDefault,
    };
    SecurityProfile {
        profile_type: profile as i32,
        ..SecurityProfile::default()
    }
}

fn linux(pod: &Pod, cgroup_parent: String, confines_itself: bool) -> LinuxPodSandboxConfig {
    let context = pod::spec(pod).security_context.clone().unwrap_or_default();
    let sysctls = context.sysctls.iter().flatten();
    let value = |value: i64| Int64Value { value };
    LinuxPodSandboxConfig {
        cgroup_parent,
        sysctls: sysctls
            .map(|s| (pod::sysctl_name(&s.name), s.value.clone()))
            .collect(),
        security_context: Some(LinuxSandboxSecurityContext {
            namespace_options: Some(namespaces(pod)),
            selinux_options: context.se_linux_options.as_ref().map(security::selinux),
            run_as_user: context.run_as_user.map(value),
            run_as_group: context.run_as_group.map(value),
            supplemental_groups: security::pod_groups(&context),
            supplemental_groups_policy: security::groups_policy(&context),
            privileged: has_privileged_container(pod),
            seccomp: Some(seccomp(pod, confines_itself)),
            ..LinuxSandboxSecurityContext::default()
        }),
        ..LinuxPodSandboxConfig::default()
    }
}

fn has_privileged_container(pod: &Pod) -> bool {
    pod::containers(pod).any(|(_, c)| {
        c.security_context
            .as_ref()
            .is_some_and(|s| s.privileged == Some(true))
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::fixture::pod_of;
    use serde_json::json;

    #[test]
    fn namespaces_sysctls_and_ports() {
        let pod = pod_of(json!({
            "hostPID": true, "securityContext": {"sysctls": [{"name": "kernel/shm_rmid_forced", "value": "1"}], "fsGroup": 7},
            "containers": [{"name": "a", "ports": [{"containerPort": 80, "hostPort": 8080, "protocol": "UDP"}]}]}));
        let config = render(SandboxInputs {
            pod: &pod,
            attempt: 2,
            resolv: Resolv::default(),
            hostname: "web".into(),
            log_directory: "/logs".into(),
            cgroup_parent: "/x".into(),
            confines_itself: true,
            is_runtime_managed: true,
            shim_group: None,
        });
        let linux = config.linux.unwrap();
        assert_eq!(linux.sysctls["kernel.shm_rmid_forced"], "1");
        let context = linux.security_context.unwrap();
        assert_eq!(context.supplemental_groups, [7]);
        let namespaces = context.namespace_options.unwrap();
        assert_eq!(namespaces.pid, NamespaceMode::Node as i32);
        assert_eq!(namespaces.network, NamespaceMode::Pod as i32);
        assert_eq!(config.port_mappings[0].protocol, Protocol::Udp as i32);
        assert_eq!(config.labels[labels::POD_UID], "u-1");
    }

    #[test]
    fn only_a_hidden_sandbox_that_confines_itself_goes_without_a_profile() {
        for (shares, confines_itself, expected) in [
            ("hostIPC", true, ProfileType::Unconfined),
            ("hostIPC", false, ProfileType::RuntimeDefault),
            ("hostPID", true, ProfileType::RuntimeDefault),
            ("shareProcessNamespace", true, ProfileType::RuntimeDefault),
        ] {
            let pod = pod_of(json!({shares: true, "containers": []}));
            assert_eq!(seccomp(&pod, confines_itself).profile_type, expected as i32);
        }
    }
}
