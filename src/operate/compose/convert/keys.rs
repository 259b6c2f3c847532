//! The keys that are not carried out: each is named in a warning, or refused.
//!
//! A key is refused if the service would be more open without it, or could not work. So is one that the table lacks.

use self::Verdict::{Refuse, RefuseIfNew, Warn};
use super::context::{Context, NamedService};
use crate::model::BUILT;

#[derive(Clone, Copy)]
enum Verdict {
    Warn,
    /// Earlier releases only warned of it, so a deployed project may have it.
    RefuseIfNew,
    Refuse,
}

/// The verdict, the parent, its keys, and the reason. The longest match counts, and covers the keys below it.
#[rustfmt::skip]
const KEYS: &[(Verdict, &str, &str, &str)] = &[
    (Warn, "", "version", "it is obsolete"),
    (Refuse, "", "models", "it needs Docker's model runner"),

    (Warn, "services.*.", "build", "the builder does not get it"),
    (Warn, "services.*.", "attach develop", "it concerns only Docker's own command"),
    (Warn, "services.*.", "annotations", "they are not passed to the runtime"),
    (Warn, "services.*.", "logging", "the node stores and rotates all logs"),
    (Warn, "services.*.", "platform", "each node runs the image of its own architecture"),
    (Warn, "services.*.", "cpu_count cpu_percent cpu_rt_period cpu_rt_runtime cpu_shares cpuset", "only `cpus` and `cpu_quota` limit the CPU"),
    (Warn, "services.*.", "mem_swappiness oom_kill_disable oom_score_adj", "the node decides on swappiness and OOM scores"),
    (Warn, "services.*.", "blkio_config storage_opt", "the use of disks is not limited"),
    (Warn, "services.*.", "cgroup cgroup_parent", "the kubelet manages the cgroups"),
    (RefuseIfNew, "services.*.", "device_cgroup_rules", "only what `devices` lists can be opened, unless the service is `privileged`"),
    (Warn, "services.*.", "uts", "only a service on the host's network has the host's name"),
    (Warn, "services.*.", "external_links", "a service of another project has its own names on the networks that they share"),
    (Warn, "services.*.", "isolation credential_spec", "it concerns only Windows"),
    (Warn, "services.*.", "pull_refresh_after", "`sampan compose pull` updates images"),
    (Warn, "services.*.", "mac_address networks.*", "a Pod has one interface, which the cluster sets up"),
    (Warn, "services.*.networks.*.", "link_local_ips", "a Pod has no fixed address, so clients must use the service's name"),
    (Refuse, "services.*.", "use_api_socket provider models", "it needs Docker's engine"),
    (Refuse, "services.*.", "gpus deploy.resources.reservations.devices", "list the GPU under `devices`, or use `runtime: nvidia`"),
    (Refuse, "services.*.", "post_start pre_stop", "a hook runs with the user, directory and environment of its container"),
    (Refuse, "services.*.", "pre_start", "make it a service, and await that with service_completed_successfully"),
    (Warn, "services.*.deploy.", "endpoint_mode labels mode placement rollback_config update_config resources.reservations", "it concerns only Swarm"),
    (Warn, "services.*.deploy.", "restart_policy", "the kubelet decides on the delay between restarts"),
    (Warn, "services.*.ports.*.", "app_protocol", "a published port passes any protocol"),
    (Warn, "services.*.volumes.*.", "consistency", "it has no effect on Linux"),
    (Warn, "services.*.volumes.*.", "bind.selinux", "files are not relabelled for SELinux"),
    (Warn, "services.*.volumes.*.", "volume.labels", "nothing here reads Docker's labels"),
    (Refuse, "services.*.volumes.*.", "bind.recursive", "mounts below the directory are always included as they are"),

    (Warn, "networks.*.", "ipam enable_ipv4 enable_ipv6", "Pods get their addresses from the cluster's ranges"),
    (Warn, "networks.*.", "attachable", "any project may join a network by its name"),
    (Warn, "", "networks.*.labels volumes.*.labels secrets.*.labels configs.*.labels", "nothing here reads Docker's labels"),
    (Refuse, "", "secrets.* configs.*", "it needs Swarm"),
];

/// Reports every key of the project that the conversion does not read.
pub(super) fn check(context: &Context) {
    for key in &context.project.unmodelled {
        let path = Vec::from_iter(key.path.iter().map(String::as_str));
        if matches!(path[..], ["services", name, ..] if context.service(name).is_none()) {
            continue;
        }
        // A privileged container may open every device.
        if matches!(path[..], ["services", name, "device_cgroup_rules"] if context.service(name).is_some_and(|service| service.privileged))
        {
            continue;
        }
        match verdict(&key.pattern) {
            Some((RefuseIfNew, reason)) => context.refuse_if_new(&path, reason),
            Some((Warn, reason)) => context.warn(&path, format!("ignored: {reason}")),
            Some((Refuse, reason)) => context.refuse(&path, format!("not supported: {reason}")),
            None => context.refuse(&path, "not supported"),
        }
    }
    context.services().for_each(check_service);
}

fn verdict(pattern: &str) -> Option<(Verdict, &'static str)> {
    let pattern = format!("{pattern}.");
    let rows = KEYS.iter().flat_map(|(verdict, parent, keys, reason)| {
        keys.split(' ')
            .map(move |key| (format!("{parent}{key}."), (*verdict, *reason)))
    });
    let matching = rows.filter(|(prefix, _)| pattern.starts_with(prefix));
    matching
        .max_by_key(|(prefix, _)| prefix.len())
        .map(|(_, row)| row)
}

fn check_service(service: NamedService) {
    let has_image = service
        .image
        .as_ref()
        .is_some_and(|image| !image.is_empty());
    if !has_image || service.pull_policy.as_deref() == Some("build") {
        let advice = service.how_to_leave_out();
        service.refuse(
            &["build"],
            format!(
                "the image is not built yet: `{}` builds it. {advice}",
                sampan_message::command!("sampan compose up --build")
            ),
        );
    } else if service.build.is_some() && service.pull_policy.as_deref() != Some(BUILT) {
        service.warn(
            &["build"],
            "only `build` and `up --build` run it, so `image` is used as it is",
        );
    }

    let labels = service.labels.keys().map(String::as_str);
    let others =
        Vec::from_iter(labels.filter(|label| !label.to_ascii_lowercase().starts_with("traefik.")));
    if !others.is_empty() {
        service.warn(
            &["labels"],
            format!(
                "ignored: only Traefik's labels are read, not {}",
                others.join(", ")
            ),
        );
    }
}
