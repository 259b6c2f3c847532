//! Holds back a resize that would lower a memory limit below what is in use: with cgroup v2 the kernel would kill the
//! container. Upstream counterpart: `validateMemoryResizeAction`.

use crate::cgroup::{self, Cgroups, Usage};
use crate::{config, pod, qos};
use k8s_openapi::api::core::v1::Pod;
use std::collections::HashMap;

/// `runs` are the ids and names of the containers to be resized in place.
pub(super) fn check(cgroups: &Cgroups, pod: &Pod, runs: &[(String, String)]) -> Result<(), String> {
    let pod_path = cgroups.pod_path(qos::class(pod), pod::uid(pod));
    for (id, name) in runs {
        let path = cgroups.container_path(&pod_path, id);
        if let Some((path, (_, container))) = path.zip(pod::find_container(pod, name)) {
            // The node's memory decides only the OOM score.
            let wanted = config::container::resources(pod, &container, i64::MAX, HashMap::new());
            let what = format!("container {name:?}");
            check_one(&what, wanted.memory_limit_in_bytes, &cgroups.usage(&path))?;
        }
    }
    let limit = cgroup::pod_resources(pod).memory_limit.unwrap_or(0);
    check_one("pod", limit, &cgroups.usage(&pod_path))
}

/// A limit of 0 or less is none. The working set counts, as the kernel reclaims the rest.
fn check_one(what: &str, limit: i64, usage: &Usage) -> Result<(), String> {
    let Some(limit) = u64::try_from(limit).ok().filter(|limit| *limit > 0) else {
        return Ok(());
    };
    let is_lowered = usage.memory_limit_bytes.is_none_or(|now| limit < now);
    match usage.working_set_bytes {
        Some(used) if is_lowered && used >= limit => Err(format!(
            "cannot decrease memory limits: attempting to set {what} memory limit ({limit}) below current usage ({used})"
        )),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_lowered_limit_below_the_usage_is_held_back() {
        for (now, limit, is_allowed) in [
            (Some(200), 150, true),
            (Some(200), 50, false),
            (None, 50, false),
            (Some(100), 100, true),
            (Some(200), 0, true),
            (Some(200), -1, true),
        ] {
            let usage = Usage {
                memory_limit_bytes: now,
                working_set_bytes: Some(100),
                ..Usage::default()
            };
            let result = check_one("pod", limit, &usage);
            assert_eq!(result.is_ok(), is_allowed, "{now:?} to {limit}");
        }
    }
}
