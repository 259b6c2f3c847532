//! Pod cgroups as transient systemd slices, for an external runtime with the systemd cgroup driver.
//!
//! systemd resets limits that are not unit properties, so writing the cgroup's files is not enough.
//! The calls go through `busctl`, which is part of systemd.

use super::Error;
use super::resources::{Resources, weight};
use std::process::Command;

const SUFFIX: &str = ".slice";

/// A slice's name repeats its parent's, joined by dashes, so a dash within `name` becomes an underscore.
pub(super) fn child(parent: &str, name: &str) -> String {
    let name = name.replace('-', "_");
    match unit(parent).strip_suffix(SUFFIX) {
        Some(stem) => format!("{parent}/{stem}-{name}{SUFFIX}"),
        None => format!("/{name}{SUFFIX}"),
    }
}

/// The inverse of [`child`].
pub(super) fn name(directory: &str) -> String {
    let last = directory.rsplit('-').next().unwrap_or_default();
    last.trim_end_matches(SUFFIX).replace('_', "-")
}

fn unit(path: &str) -> &str {
    path.rsplit('/').next().unwrap_or_default()
}

/// Starts the slice with these limits, or changes those of a slice that exists.
pub(super) fn apply(path: &str, resources: &Resources) -> Result<(), Error> {
    let properties = properties(resources);
    let mut list = properties.len().to_string();
    for (name, value) in properties {
        list.push_str(&format!(" {name} t {value}"));
    }
    let start = format!("replace {list} 0");
    call("StartTransientUnit", "ssa(sv)a(sa(sv))", path, &start).or_else(|_| {
        call(
            "SetUnitProperties",
            "sba(sv)",
            path,
            &format!("true {list}"),
        )
    })
}

pub(super) fn stop(path: &str) -> Result<(), Error> {
    match call("StopUnit", "ss", path, "replace") {
        Err(Error::Systemd { reason, .. }) if reason.contains("not loaded") => Ok(()),
        result => result,
    }
}

fn properties(resources: &Resources) -> Vec<(&'static str, u64)> {
    const INFINITY: u64 = u64::MAX;
    let limit = |value: i64| u64::try_from(value).ok().filter(|value| *value > 0);
    // systemd stores the quota in whole percent; rounding up never throttles a Pod below its limit.
    let per_second = |quota: u64| {
        let micros = quota
            .checked_mul(1_000_000)?
            .checked_div(resources.cpu_period)?;
        micros.checked_next_multiple_of(10_000)
    };
    let all = [
        (
            "CPUWeight",
            resources.cpu_shares.map(|shares| Some(weight(shares))),
        ),
        (
            "CPUQuotaPerSecUSec",
            resources
                .cpu_quota
                .map(|quota| limit(quota).and_then(per_second)),
        ),
        ("MemoryMax", resources.memory_limit.map(limit)),
        ("TasksMax", resources.pids_limit.map(limit)),
    ];
    all.into_iter()
        .filter_map(|(name, value)| Some((name, value?.unwrap_or(INFINITY))))
        .collect()
}

/// Calls a method of the service manager whose first argument is the slice at `path`.
fn call(method: &'static str, signature: &str, path: &str, arguments: &str) -> Result<(), Error> {
    let output = Command::new("busctl")
        .args([
            "call",
            "--",
            "org.freedesktop.systemd1",
            "/org/freedesktop/systemd1",
        ])
        .args([
            "org.freedesktop.systemd1.Manager",
            method,
            signature,
            unit(path),
        ])
        .args(arguments.split(' '))
        .output();
    let reason = match output {
        Ok(output) if output.status.success() => return Ok(()),
        Ok(output) => String::from_utf8_lossy(&output.stderr).trim().to_owned(),
        Err(error) => format!("failed to run busctl: {error}"),
    };
    Err(Error::Systemd {
        method,
        slice: unit(path).to_owned(),
        reason,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_become_unit_properties() {
        let resources = Resources {
            cpu_shares: Some(1024),
            cpu_quota: Some(12_500),
            memory_limit: Some(0),
            ..Resources::default()
        };
        let expected = [
            ("CPUWeight", 100),
            ("CPUQuotaPerSecUSec", 130_000),
            ("MemoryMax", u64::MAX),
        ];
        assert_eq!(properties(&resources), expected);
    }
}
