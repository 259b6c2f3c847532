//! The largest project that is converted. Several steps compare each service, mount or port with all others.

use super::context::{Context, NamedService};
use super::mounts;
use crate::plan::MAX_COPIED_BYTES;

/// The most of something that the active services may have together.
struct Limit {
    what: &'static str,
    max: usize,
    count: fn(NamedService) -> usize,
    remedy: &'static str,
}

/// Each limit bounds the cost of counting the later ones.
#[rustfmt::skip]
const LIMITS: [Limit; 7] = [
    Limit { what: "services", max: 256, count: |_| 1, remedy: "split it" },
    Limit { what: "entries of depends_on and volumes_from", max: 4096, count: |service| service.depends_on.len() + service.volumes_from.len(), remedy: "split it" },
    Limit { what: "published ports", max: 4096, count: |service| service.ports.len(), remedy: "use `network_mode: host` for a large range" },
    Limit { what: "volume mounts", max: 2048, count: |service| service.volumes.len(), remedy: "mount their parent directories" },
    Limit { what: "volume mounts with those of volumes_from, tmpfs, devices, secrets and configs", max: 2048, count: |service| mounts::usage(service).count, remedy: "mount their parent directories" },
    Limit { what: "bytes in the paths of its mounts", max: 256 << 10, count: |service| mounts::usage(service).path_bytes, remedy: "shorten them" },
    Limit { what: "bytes in secrets, configs and copied files", max: MAX_COPIED_BYTES, count: |service| mounts::usage(service).copied_bytes, remedy: "use bind mounts, with --leave-out if it is replicated" },
];
/// Linux's `PATH_MAX`.
const MAX_PATH_BYTES: usize = 4096;

/// Returns whether the project is within the limits, and refuses the service that takes it past one.
pub(super) fn check(context: &Context) -> bool {
    // Each mount of a volume copies these, also while it is counted.
    for (key, volume) in &context.project.volumes {
        let mut texts = volume.driver_opts.values().chain([&volume.name]);
        if texts.any(|text| text.len() > MAX_PATH_BYTES) {
            context.refuse(
                &["volumes", key],
                format!("a volume's name and options may have at most {MAX_PATH_BYTES} bytes each"),
            );
            return false;
        }
    }

    for limit in LIMITS {
        let mut total = 0;
        for service in context.all_services() {
            total += (limit.count)(service);
            if total > limit.max {
                let Limit {
                    what, max, remedy, ..
                } = limit;
                service.refuse(
                    &[],
                    format!("a project may have at most {max} {what}; {remedy}"),
                );
                return false;
            }
        }
    }

    let mut services = context.all_services();
    let offender = services.find(|service| mounts::usage(*service).longest_path > MAX_PATH_BYTES);
    if let Some(service) = offender {
        service.refuse(
            &[],
            format!("a mount's path may have at most {MAX_PATH_BYTES} bytes"),
        );
    }
    offender.is_none()
}
