//! The ways in which a container can fail on crun although it works on runc.

use sampan_reasons::kubelet::RUNS_ON_CRUN;
use serde_json::Value;

use super::logs;
use crate::foreign::{self, Origin};
use crate::json::Json;
use crate::text::{Text, text};

/// A clause that names crun, if the Pod runs on it and a line of its log shows one of its differences.
pub(super) fn in_log(pod: &Value, lines: &[&str]) -> Option<Text> {
    let remedy = remedy(pod)?;
    lines.iter().rev().find_map(|line| {
        let (_, difference) = foreign::recognize(Origin::Crun, line)?;
        let quote = logs::quoting(":", line);
        Some(text!(
            "; the Pod runs on crun, {difference}{}; {remedy}",
            quote
        ))
    })
}

/// A clause that names crun, if it has failed to start a container for another reason than its command.
pub(super) fn in_start_error(pod: &Value, error: &str) -> Option<String> {
    let remedy = remedy(pod).filter(|_| !foreign::is_about_command(error))?;
    Some(format!(
        "; the Pod runs on crun, which refuses some mounts that runc accepts, such as one at a dangling symbolic link; {remedy}"
    ))
}

/// Whether the Pod's node reports that it runs on crun.
pub(super) fn is_reported(pod: &Value) -> bool {
    let sandbox = pod.holds("PodReadyToStartContainers");
    sandbox.is_some_and(|condition| condition["reason"] == RUNS_ON_CRUN)
}

/// How the Pod gets runc; `None` if it does not run on crun.
fn remedy(pod: &Value) -> Option<&'static str> {
    let is_reported = is_reported(pod);
    match pod.text("spec.runtimeClassName") {
        "" if is_reported => Some(
            "to try runc, remove --default-runtime=crun from its node if that is set, and replace the Pod",
        ),
        // An older node does not report the runtime.
        class if is_reported || class == "crun" => Some("to try runc, remove its runtimeClassName"),
        _ => None,
    }
}
