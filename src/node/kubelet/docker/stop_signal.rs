//! Stops a container with a signal of the Pod's choice. containerd sends only the image's `STOPSIGNAL`, or SIGTERM.

use std::io;
use std::os::fd::OwnedFd;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Container, Pod};
use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};
use sampan_cri::runtime::v1::ContainerStatusRequest;
use serde_json::Value;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

use super::Error;
use super::identity::values;
use crate::context::Context;
use crate::pod;

/// On a Pod: `CONTAINER=SIGNAL`, separated by commas.
pub const STOP_SIGNAL: &str = "docker.sampan.io/stop-signal";

/// Linux's signals from number 1 on.
const NAMES: [&str; 31] = [
    "HUP", "INT", "QUIT", "ILL", "TRAP", "ABRT", "BUS", "FPE", "KILL", "USR1", "SEGV", "USR2",
    "PIPE", "ALRM", "TERM", "STKFLT", "CHLD", "CONT", "STOP", "TSTP", "TTIN", "TTOU", "URG",
    "XCPU", "XFSZ", "VTALRM", "PROF", "WINCH", "IO", "PWR", "SYS",
];
/// The real-time signals as glibc and Docker count them.
const RTMIN: i32 = 34;
const RTMAX: i32 = 64;

/// Returns the number of a signal such as `SIGQUIT`, `quit`, `3` or `SIGRTMIN+3`.
pub fn parse(text: &str) -> Option<i32> {
    let upper = text.to_ascii_uppercase();
    let name = match upper.strip_prefix("SIG").unwrap_or(&upper) {
        "CLD" => "CHLD",
        "IOT" => "ABRT",
        "POLL" => "IO",
        name => name,
    };
    if let Some((number, _)) = (1..).zip(NAMES).find(|(_, known)| *known == name) {
        return Some(number);
    }

    for (prefix, base) in [("RTMIN", RTMIN), ("RTMAX", RTMAX)] {
        if let Some(rest) = name.strip_prefix(prefix) {
            let offset = if rest.is_empty() { "0" } else { rest };
            let number = base + i32::from(offset.parse::<i8>().ok()?);
            return (RTMIN..=RTMAX).contains(&number).then_some(number);
        }
    }
    name.parse()
        .ok()
        .filter(|number| (1..=RTMAX).contains(number))
}

/// Returns the signal that the Pod names for a container.
pub(super) fn of(pod: &Pod, container: &Container) -> Result<Option<i32>, Error> {
    let text = values(pod, STOP_SIGNAL, container)?.pop();
    text.map(|text| parse(&text).ok_or_else(|| Error::value(STOP_SIGNAL, &text)))
        .transpose()
}

/// Sends a container its own stop signal, if it has one, and waits up to `grace` seconds for its exit.
///
/// Returns the seconds that the runtime shall still allow: none once the signal is sent, so that no other one follows.
pub(crate) async fn send(context: &Context, pod: &Pod, name: &str, id: &str, grace: i64) -> i64 {
    let container = pod::find_container(pod, name);
    let Some(number) = container.and_then(|(_, container)| of(pod, &container).ok()?) else {
        return grace;
    };
    match signal_main_process(context, id, number).await {
        Ok(process) => {
            let limit = Duration::from_secs(u64::try_from(grace).unwrap_or_default());
            let _in_time = tokio::time::timeout(limit, process.readable()).await;
            0
        }
        Err(error) => {
            tracing::info!(pod = %pod::describe(pod), container = name, %error, "failed to send a stop signal; the runtime sends its own");
            grace
        }
    }
}

/// Returns a handle that becomes readable when the process has exited.
async fn signal_main_process(
    context: &Context,
    id: &str,
    number: i32,
) -> io::Result<AsyncFd<OwnedFd>> {
    let request = ContainerStatusRequest {
        container_id: id.to_owned(),
        verbose: true,
    };
    let status = context.runtime.container_status(request).await;
    let status = status.map_err(io::Error::other)?;
    let info: Value = serde_json::from_str(status.info.get("info").map_or("{}", String::as_str))?;
    let pid = info["pid"].as_u64().and_then(|pid| i32::try_from(pid).ok());
    let pid = pid.and_then(Pid::from_raw).ok_or(io::ErrorKind::NotFound)?;

    // The PID may have been reused. A container's cgroup is named after it.
    let process = pidfd_open(pid, PidfdFlags::empty())?;
    let cgroups = tokio::fs::read_to_string(format!("/proc/{}/cgroup", pid.as_raw_nonzero()));
    if !cgroups.await?.contains(id) {
        return Err(io::ErrorKind::NotFound.into());
    }

    // SAFETY: `parse` gives only numbers from 1 to 64, and the signal goes to another process, so our C library's are safe.
    let signal = unsafe { Signal::from_raw_unchecked(number) };
    pidfd_send_signal(&process, signal)?;
    // SAFETY: the descriptor is owned, so it stays open while it is registered.
    Ok(unsafe { AsyncFd::register_with_interest(process, Interest::READABLE) }?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn signals_are_read_as_docker_reads_them() {
        for (text, number) in [
            ("SIGQUIT", libc::SIGQUIT),
            ("int", libc::SIGINT),
            ("SIGWINCH", libc::SIGWINCH),
            ("SIGPWR", libc::SIGPWR),
            ("10", libc::SIGUSR1),
            ("SIGRTMIN+3", 37),
            ("RTMAX", 64),
        ] {
            assert_eq!(parse(text), Some(number), "{text}");
        }
        for text in ["", "0", "-1", "65", "SIGNONE", "RTMIN-1", "RTMAX+1"] {
            assert_eq!(parse(text), None, "{text}");
        }
    }
}
