//! Objects that carry over unchanged, but do not work as they did.

use std::collections::BTreeSet;
use std::path::Path;

use sampan_api::meta::{items, text};

use super::{Context, Object};
use crate::Report;

struct Rule {
    what: &'static str,
    /// It only applies where Sampan's ingress replaces k3s's Traefik.
    is_about_traefik: bool,
    applies: fn(&Object) -> bool,
    remedy: &'static str,
}

const RULES: &[Rule] = &[
    Rule {
        what: "the effect of ConfigMap",
        is_about_traefik: false,
        applies: |one| one.kind() == "ConfigMap" && one.full_name() == "kube-system/coredns-custom",
        remedy: "the built-in DNS has no Corefile; move its hosts and forwarders to the ConfigMap sampan-dns (docs/networking.md)",
    },
    Rule {
        what: "the access to kubelets of your metrics-server, behind the APIService",
        is_about_traefik: false,
        applies: |one| one.kind() == "APIService" && one.name() == "v1beta1.metrics.k8s.io",
        remedy: "kubelets have a CA of their own; uninstall it to use the built-in metrics, or give it that CA (docs/add-ons.md)",
    },
    Rule {
        what: "without cert-manager, the renewal of the Secrets",
        is_about_traefik: false,
        applies: |one| {
            one.kind() == "Secret"
                && !one
                    .annotation("cert-manager.io/certificate-name")
                    .is_empty()
        },
        remedy: "keep cert-manager, or have Sampan renew them with `sudo sampan certificate adopt` after the migration (docs/certificates.md)",
    },
    Rule {
        what: "part of HelmChartConfig",
        is_about_traefik: true,
        applies: |one| {
            one.is("helm.cattle.io", "HelmChartConfig") && one.full_name() == "kube-system/traefik"
        },
        remedy: "the built-in ingress carries out some of its values, and its events name the others (docs/ingress.md). Certificate resolvers are replaced by Sampan's own (docs/certificates.md)",
    },
    Rule {
        what: "the effect of the traefik.containo.us objects",
        is_about_traefik: true,
        applies: |one| one.resource.group() == "traefik.containo.us",
        remedy: "apply them again with apiVersion traefik.io/v1alpha1",
    },
    Rule {
        what: "the Gateways",
        is_about_traefik: true,
        applies: |one| {
            one.is("gateway.networking.k8s.io", "Gateway")
                && one.tree()["spec"]["gatewayClassName"] == "traefik"
        },
        remedy: "set their gatewayClassName to sampan, and their listeners to the ports that clients use",
    },
    Rule {
        what: "the upgrades of k3s by the Plans",
        is_about_traefik: false,
        applies: |one| {
            one.is("upgrade.cattle.io", "Plan")
                && text(&one.tree(), &["spec", "upgrade", "image"]).contains("k3s-upgrade")
        },
        remedy: "their next Job would fail and leave its node cordoned; delete them with `kubectl delete plan`, and use `sampan upgrade` (docs/upgrading.md)",
    },
    Rule {
        what: "the API at 127.0.0.1:6444 for",
        is_about_traefik: false,
        applies: uses_local_api_port,
        remedy: "only k3s listens there; before the migration, give them a server's address and API port (for Cilium, k8sServiceHost and k8sServicePort)",
    },
];

/// Whether a workload names the port on which each node of k3s has the API. It stands for its ReplicaSets and Pods.
fn uses_local_api_port(object: &Object) -> bool {
    if ["Pod", "ReplicaSet"].contains(&object.kind()) && object.owners().next().is_some() {
        return false;
    }
    let spec = object.pod_spec().unwrap_or_default().to_string();
    ["127.0.0.1", "localhost", "::1"]
        .iter()
        .any(|host| spec.contains(host))
        && spec
            .split(|letter: char| !letter.is_alphanumeric())
            .any(|word| word == "6444")
}

pub(super) fn advise(
    objects: &[Object],
    had_traefik: bool,
    context: &Context<'_>,
    report: &mut Report,
) {
    for rule in RULES
        .iter()
        .filter(|rule| had_traefik || !rule.is_about_traefik)
    {
        let names = objects
            .iter()
            .filter(|one| (rule.applies)(one))
            .map(Object::full_name);
        report.warn_of(rule.what, &Vec::from_iter(names), rule.remedy);
    }
    let mut host_paths = BTreeSet::new();
    // A workload stands for its Pods.
    for object in objects
        .iter()
        .filter(|one| one.kind() != "Pod" || one.owners().next().is_none())
    {
        let spec = object.pod_spec().unwrap_or_default();
        let paths = items(&spec, &["volumes"])
            .iter()
            .map(|volume| text(volume, &["hostPath", "path"]));
        host_paths.extend(paths.map(|path| (object.full_name(), path.to_owned())));
    }
    let directories = [
        (
            Path::new("/var/lib/kubelet"),
            "it stays k3s's, so CSI drivers and device plugins cannot register; after the migration run `sudo mv /var/lib/kubelet /var/lib/kubelet.k3s` and reboot",
        ),
        (
            Path::new("/run/k3s"),
            "k3s's containerd is stopped; Sampan's socket is below /run/sampan",
        ),
        (
            context.k3s_data_dir,
            "k3s's uninstaller deletes it; move those files",
        ),
    ];
    for (directory, remedy) in directories {
        let users = host_paths
            .iter()
            .filter(|(_, path)| Path::new(path).starts_with(directory));
        let mut users = Vec::from_iter(users.map(|(name, _)| name.clone()));
        users.dedup();
        report.warn_of(
            &format!("the hostPath {} of", directory.display()),
            &users,
            remedy,
        );
    }
}
