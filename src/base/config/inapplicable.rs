//! Options that are implemented, but that other settings leave without effect.

use crate::settings::{FlannelBackend, Settings};

struct Rule {
    /// A trailing `*` matches any suffix.
    options: &'static [&'static str],
    holds: fn(&Settings) -> bool,
    reason: &'static str,
}

const RULES: &[Rule] = &[
    Rule {
        options: &["etcd-s3-*"],
        holds: |settings| !settings.backups.s3.is_enabled,
        reason: "it only applies to etcd-s3",
    },
    Rule {
        options: &[
            "datastore-cafile",
            "datastore-certfile",
            "datastore-keyfile",
        ],
        holds: |settings| !settings.etcd.is_set(),
        reason: "it only applies to an external etcd",
    },
    Rule {
        options: &[
            "node-label",
            "node-taint",
            "kubelet-arg",
            "kube-proxy-arg",
            "resolv-conf",
            "snapshotter",
            "default-runtime",
            "pause-image",
            "container-runtime-endpoint",
        ],
        holds: |settings| settings.disable_agent,
        reason: "with --disable-agent this server runs no node",
    },
    Rule {
        options: &[
            "snapshotter",
            "default-runtime",
            "pause-image",
            "disable-default-registry-endpoint",
        ],
        holds: |settings| settings.container_runtime_endpoint.is_some(),
        reason: "configure that in the runtime of --container-runtime-endpoint",
    },
    Rule {
        options: &["flannel-iface"],
        holds: |settings| is_disabled(settings, "network") && !settings.node_ips.is_empty(),
        reason: "the built-in pod network is off, and --node-ip sets the node's address",
    },
    Rule {
        options: &["flannel-external-ip"],
        holds: |settings| {
            let has_overlay = settings.flannel_backend != FlannelBackend::HostGw
                && !is_disabled(settings, "network");
            settings.flannel_external_ip && !has_overlay
        },
        reason: "it only applies to the backends vxlan and wireguard-native",
    },
    Rule {
        options: &["kube-proxy-arg"],
        holds: |settings| is_disabled(settings, "kube-proxy"),
        reason: DISABLED,
    },
    Rule {
        options: &["kube-scheduler-arg"],
        holds: |settings| settings.disable_scheduler,
        reason: DISABLED,
    },
    Rule {
        options: &["default-local-storage-path"],
        holds: |settings| is_disabled(settings, "local-storage"),
        reason: DISABLED,
    },
    Rule {
        options: &["lb-pool"],
        holds: |settings| is_disabled(settings, "servicelb"),
        reason: DISABLED,
    },
];
const DISABLED: &str = "its component is disabled";

fn is_disabled(settings: &Settings, component: &str) -> bool {
    settings.disable.iter().any(|name| name == component)
}

/// Why this option has no effect with these settings, if so.
pub(crate) fn reason(option: &str, settings: &Settings) -> Option<&'static str> {
    let matches = |pattern: &&str| match pattern.strip_suffix('*') {
        Some(prefix) => option.starts_with(prefix),
        None => option == *pattern,
    };
    let applies = |rule: &&Rule| rule.options.iter().any(matches) && (rule.holds)(settings);
    RULES.iter().find(applies).map(|rule| rule.reason)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rules_name_options() {
        let names = RULES.iter().flat_map(|rule| rule.options);
        for name in names.filter(|name| !name.ends_with('*')) {
            assert!(crate::options::find(name).is_some(), "{name}");
        }
    }
}
