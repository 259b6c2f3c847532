//! The largest project that is converted. Several steps compare each service, mount or port with all others.

use super::context::Context;
use crate::model::Service;

/// The most of something that the active services may have together.
struct Limit {
    what: &'static str,
    max: usize,
    count: fn(&Service) -> usize,
    remedy: &'static str,
}

const LIMITS: [Limit; 3] = [
    Limit {
        what: "services",
        max: 256,
        count: |_| 1,
        remedy: "split it",
    },
    Limit {
        what: "volume mounts",
        max: 2048,
        count: |service| service.volumes.len(),
        remedy: "mount their parent directories",
    },
    Limit {
        what: "published ports",
        max: 4096,
        count: |service| service.ports.len(),
        remedy: "use `network_mode: host` for a large range",
    },
];

/// Returns whether the project is within the limits, and refuses each service that takes it past one.
pub(super) fn check(context: &Context) -> bool {
    let mut is_within = true;
    for Limit {
        what,
        max,
        count,
        remedy,
    } in LIMITS
    {
        let mut total = 0;
        for service in context.all_services() {
            total += count(&service);
            if total > max {
                service.refuse(
                    &[],
                    format!("a project may have at most {max} {what}; {remedy}"),
                );
                is_within = false;
                break;
            }
        }
    }
    is_within
}
