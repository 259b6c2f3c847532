//! Runs the command of `run` where no shell can hold it back until kubectl has attached, or mark the end of its output.
//!
//! The container idles in the sandbox image's program, and the command is an exec. Unlike a log,
//! that carries every byte, keeps the two output streams apart, and can have a terminal.

use std::io;
use std::process::Command;

use sampan_api::json::Json as _;
use sampan_client::ListParams;
use sampan_cri::image::PAUSE_IMAGE;
use sampan_kubelet::images::inspect::ImageCommand;
use serde_json::{Value, json};

use crate::commands::attach::S6_INIT;
use crate::commands::error::{CommandError, Result};
use crate::commands::{POLL_INTERVAL, Session};
use crate::model::Service;
use crate::plan::Workload;

const VOLUME: &str = "sampan--idle";
const MOUNT_PATH: &str = "/.sampan-idle";
/// The command of s6-overlay, which runs it once it has set the container up.
const SIGNAL_START: &str = r#": >/dev/shm/.sampan-started; exec "$0""#;
const AWAIT_START: &str = r#"until [ -e /dev/shm/.sampan-started ]; do sleep 1; done; exec "$@""#;

/// Returns the service's command line. `None` if it needs the image's, which is unknown.
pub(super) fn words(service: &Service, image: Option<&ImageCommand>) -> Option<Vec<String>> {
    let command = service.command.clone().unwrap_or_default();
    Some(match &service.entrypoint {
        Some(entrypoint) if entrypoint.iter().all(String::is_empty) => command,
        Some(entrypoint) => [entrypoint.clone(), command].concat(),
        None if command.is_empty() => [image?.entrypoint.clone(), image?.cmd.clone()].concat(),
        None => [image?.entrypoint.clone(), command].concat(),
    })
}

/// Splits a command line into the container's own and that of the exec. s6-overlay must be PID 1.
fn split(words: Vec<String>) -> (Value, Vec<String>) {
    let idle = format!("{MOUNT_PATH}/pause");
    match words.split_first() {
        Some((program, command)) if program == S6_INIT => {
            let shell = ["/bin/sh", "-c", AWAIT_START, "sh"].map(String::from);
            let own = json!([S6_INIT, "/bin/sh", "-c", SIGNAL_START, idle]);
            (own, [&shell, command].concat())
        }
        _ => (json!([idle]), words),
    }
}

impl Session {
    /// Starts the workload's container without its command, and returns the Pod with the words to execute in it.
    /// `None` if the node lacks the image, as with `--pause-image`.
    pub(super) async fn launch_idle(
        &self,
        workload: &Workload,
        words: Vec<String>,
    ) -> Result<Option<(Value, Vec<String>)>> {
        let (command, words) = split(words);
        let pod = idle_pod(workload, command);
        let failure = tokio::select! {
            launched = self.launch(&pod) => launched?,
            lacking = self.until_image_is_missed(&pod) => return lacking.map(|()| None),
        };
        match failure {
            Some(failure) => Err(CommandError::OneOff(format!("cannot start: {failure}"))),
            None => Ok(Some((pod, words))),
        }
    }

    async fn until_image_is_missed(&self, pod: &Value) -> Result<()> {
        let params = ListParams::fields(format!("type=Warning,involvedObject.name={}", pod.name()));
        loop {
            tokio::time::sleep(POLL_INTERVAL * 4).await;
            let events = self
                .list_in("Event", Some(&self.namespace), &params)
                .await?;
            if events
                .iter()
                .any(|event| event.text("message").contains(PAUSE_IMAGE))
            {
                return Ok(());
            }
        }
    }
}

/// The Pod of a workload, with a container that only waits.
fn idle_pod(workload: &Workload, command: Value) -> Value {
    let mut pod = super::pod(workload, &format!("{}-idle", workload.name));
    let append = |list: &[Value], item| Value::from([list, &[item]].concat());

    let image = json!({"reference": PAUSE_IMAGE, "pullPolicy": "Never"});
    let volume = json!({"name": VOLUME, "image": image});
    pod["spec"]["volumes"] = append(pod.list("spec.volumes"), volume);

    let container = &mut pod["spec"]["containers"][0];
    let mount = json!({"name": VOLUME, "mountPath": MOUNT_PATH, "readOnly": true});
    container["volumeMounts"] = append(container.list("volumeMounts"), mount);
    container["command"] = command;
    container["args"] = json!([]);
    pod
}

/// Runs the command in the Pod, on this process's streams, and returns its exit code. Blocking.
pub(super) fn exec(
    mut kubectl: Command,
    pod: &Value,
    namespace: &str,
    has_terminal: bool,
    words: &[String],
) -> io::Result<i32> {
    let streams = if has_terminal { "-it" } else { "-i" };
    kubectl.args([
        "exec",
        "--quiet",
        streams,
        "-n",
        namespace,
        pod.name(),
        "--",
    ]);
    Ok(kubectl.args(words).status()?.code().unwrap_or(1))
}
