//! A service's stop signal and limits, which a Pod can ask for only by annotation.

use sampan_kubelet::docker::limits::{self, LIMITS};
use sampan_kubelet::docker::stop_signal::{self, STOP_SIGNAL};

use crate::convert::context::NamedService;
use crate::convert::workload::Draft;

pub(super) fn annotate(service: NamedService, draft: &mut Draft) {
    let mut request = |key: &str, annotation, value: String| {
        service.require_current_node(&[key]);
        draft.annotate(annotation, format!("{}={value}", service.label()));
    };

    let signal = service.stop_signal.as_deref();
    if let Some(signal) = signal.filter(|signal| !signal.is_empty()) {
        if stop_signal::parse(signal).is_some() {
            request("stop_signal", STOP_SIGNAL, signal.to_owned());
        } else {
            service.refuse_if_new(&["stop_signal"], "expected a signal such as SIGINT");
        }
    }

    let deployed = &service.deploy.resources.limits;
    if let Some(count @ 1..) = deployed.pids.or(service.pids_limit) {
        request("pids_limit", LIMITS, format!("pids:{count}"));
    }

    let memory = deployed.memory.or(service.mem_limit).unwrap_or_default();
    match service.memswap_limit.unwrap_or_default() {
        0 => {}
        ..0 if memory <= 0 => {}
        ..0 => request("memswap_limit", LIMITS, "memswap:-1".to_owned()),
        total if (1..=total).contains(&memory) => {
            request("memswap_limit", LIMITS, format!("memswap:{total}"));
        }
        _ => service.refuse_if_new(
            &["memswap_limit"],
            "it includes the memory, so it needs a `mem_limit` that is no larger",
        ),
    }

    for (name, ulimit) in &service.ulimits {
        let (soft, hard) = ulimit.soft_and_hard();
        if !limits::is_valid_ulimit(name, soft, hard) {
            service.refuse_if_new(
                &["ulimits", name],
                "expected a ulimit of Linux, with `soft` no larger than `hard`",
            );
        } else if limits::allows_ulimit(name, service.privileged, &service.cap_add) {
            request("ulimits", LIMITS, format!("{name}:{soft}:{hard}"));
        } else {
            service.refuse_if_new(&["ulimits", name], "it needs `cap_add: [SYS_NICE]`");
        }
    }
}
