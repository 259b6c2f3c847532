//! Stops k3s and its containers, so that no two containers use one volume.

use std::fs;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};
use sampan_installer::Manager;
use sampan_installer::programs::{self, capture};
use serde_json::Value;

use crate::files::{entries, name_of, read_optional};
use crate::options::Options;
use crate::stop_signals::{self, StopSignals};
use crate::{Error, Report, Service};

const SOCKET: &str = "/run/k3s/containerd/containerd.sock";
const KILLALL: &str = "k3s-killall.sh";
/// A directory for each container of k3s's containerd.
const TASKS: &str = "/run/k3s/containerd/io.containerd.runtime.v2.task/k8s.io";
/// The default terminationGracePeriodSeconds.
const GRACE_PERIOD: Duration = Duration::from_secs(30);

impl Service {
    #[expect(
        clippy::disallowed_methods,
        reason = "without the script, the migration does not stop k3s"
    )]
    fn killall(&self) -> Option<PathBuf> {
        let beside = self.executable.with_file_name(KILLALL);
        beside
            .is_file()
            .then_some(beside)
            .or_else(|| programs::find(KILLALL, None))
    }

    fn disable_commands(&self) -> Vec<String> {
        let name = &self.name;
        match self.manager {
            Manager::OpenRc => vec![
                format!("rc-service --ifstarted {name} stop"),
                format!("rc-update del {name} default"),
            ],
            _ => vec![format!("systemctl disable --now {name}")],
        }
    }

    pub(crate) fn disable_line(&self) -> String {
        format!("sudo {}", self.disable_commands().join(" && sudo "))
    }

    pub fn enable_line(&self) -> String {
        let name = &self.name;
        match self.manager {
            Manager::OpenRc => {
                format!("sudo rc-update add {name} default && sudo rc-service {name} start")
            }
            _ => format!("sudo systemctl enable --now {name}"),
        }
    }

    /// Reports why [`Service::stop`] cannot be used, and what else it changes.
    pub(crate) fn check_stop(&self, options: &Options, report: &mut Report) -> Result<(), Error> {
        let script = self
            .killall()
            .map(|path| read_optional(&path))
            .transpose()?;
        let mounts = sampan_util::mountinfo::read()
            .map_err(Error::file("read", sampan_util::mountinfo::PATH.as_ref()))?;
        let has_disk = mounts
            .iter()
            .any(|mount| mount.mount_point.starts_with("/var/lib/rancher/k3s"));
        let reason = match &script {
            _ if self.manager == Manager::None => {
                "it is no service of systemd or OpenRC".to_owned()
            }
            _ if options.get("container-runtime-endpoint").is_some() || options.is_on("docker") => {
                "its containers run in another runtime".to_owned()
            }
            None => format!("there is no {KILLALL}"),
            Some(script) if has_disk && script.contains("'/var/lib/rancher/k3s'") => {
                format!("this {KILLALL} would unmount the disk below /var/lib/rancher/k3s")
            }
            Some(script) => {
                if script.contains("--advertise-routes=")
                    && programs::find("tailscale", None).is_some()
                {
                    report.warn(format!("the routes that Tailscale advertises: {KILLALL} clears them; set them again afterwards"));
                }
                return Ok(());
            }
        };
        report.block(format!("k3s cannot be stopped from here, because {reason}: add --no-start, which prints the remaining steps"));
        Ok(())
    }

    /// Containers get their stop signal and time to end, since k3s's script kills them at once. It also removes k3s's links and firewall rules.
    pub async fn stop(&self, say: &mut dyn FnMut(String)) -> Result<(), Error> {
        // k3s's containerd ends with the service.
        let signals = tokio::time::timeout(GRACE_PERIOD, stop_signals::read(SOCKET.as_ref()))
            .await
            .ok()
            .and_then(Result::ok);
        say(format!("stopping and disabling the service {}", self.name));
        for command in self.disable_commands() {
            capture(programs::command(&command).process_group(0))
                .map_err(|output| Error::Command { command, output })?;
        }
        let containers = containers(Path::new(TASKS))?;
        say(format!("stopping its containers ({})", containers.len()));
        if signals.is_none() && !containers.is_empty() {
            say("k3s's containerd did not name their stop signals, so they get SIGTERM".to_owned());
        }
        let signals = signals.unwrap_or_default();
        for container in containers.iter().filter(|one| one.is_running()) {
            container.ask_to_stop(&signals);
        }
        wait_for(&containers);
        // The script's exit code is that of its last iptables command, which fails on a host without IPv6.
        if let Some(Err(output)) = self
            .killall()
            .map(|script| capture(Command::new(script).process_group(0)))
        {
            say(format!(
                "warning: {KILLALL} ended with: {}",
                output.lines().last().unwrap_or_default()
            ));
        }
        match wait_for(&containers) {
            Some(left) => Err(Error::StillRunning(format!(
                "its container {} still runs",
                left.id
            ))),
            None => Ok(()),
        }
    }
}

struct Container {
    id: String,
    pid: Pid,
}

impl Container {
    fn ask_to_stop(&self, signals: &StopSignals) {
        // The shell knows all names that an image may have, such as systemd's SIGRTMIN+3.
        let send = |signal: &String| {
            let mut kill = Command::new("sh");
            kill.args([
                "-c",
                r#"kill "-$0" "$1""#,
                signal.to_uppercase().trim_start_matches("SIG"),
                &self.pid.as_raw_nonzero().to_string(),
            ]);
            capture(&mut kill).is_ok()
        };
        if !signals
            .get(&self.id)
            .filter(|signal| !signal.is_empty())
            .is_some_and(send)
        {
            // It may have ended just now.
            let _ = kill_process(self.pid, Signal::TERM);
        }
    }

    /// The pid may have been reused; a container's cgroup is named after it. A zombie has no command line.
    #[expect(
        clippy::disallowed_methods,
        reason = "a process that has ended leaves /proc"
    )]
    fn is_running(&self) -> bool {
        let read = |name: &str| {
            fs::read(format!("/proc/{}/{name}", self.pid.as_raw_nonzero())).unwrap_or_default()
        };
        String::from_utf8_lossy(&read("cgroup")).contains(&self.id) && !read("cmdline").is_empty()
    }
}

/// Without sandboxes: the end of one kills the containers that share its PID namespace.
fn containers(tasks: &Path) -> Result<Vec<Container>, Error> {
    let mut found = Vec::new();
    for task in entries(tasks)? {
        let spec: Value =
            serde_json::from_str(&read_optional(&task.join("config.json"))?).unwrap_or_default();
        let pid = read_optional(&task.join("init.pid"))?
            .trim()
            .parse()
            .ok()
            .filter(|pid| *pid > 1);
        let pid = pid
            .and_then(Pid::from_raw)
            .filter(|_| spec["annotations"]["io.kubernetes.cri.container-type"] != "sandbox");
        found.extend(pid.map(|pid| Container {
            id: name_of(&task),
            pid,
        }));
    }
    Ok(found)
}

/// Returns a container that has not ended in time.
fn wait_for(containers: &[Container]) -> Option<&Container> {
    let deadline = Instant::now() + GRACE_PERIOD;
    loop {
        let left = containers.iter().find(|one| one.is_running());
        if left.is_none() || Instant::now() > deadline {
            return left;
        }
        std::thread::sleep(Duration::from_millis(100));
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::files::testing::Tree;

    #[test]
    fn a_reused_pid_and_a_sandbox_are_not_signalled() {
        let tree = Tree::new("tasks");
        let own = std::process::id().to_string();
        for (name, pid) in [
            ("0f0f-reused", &*own),
            ("sandbox", &own),
            ("group", "-1"),
            ("torn", ""),
        ] {
            tree.write(&format!("{name}/init.pid"), pid);
        }
        tree.write(
            "sandbox/config.json",
            r#"{"annotations": {"io.kubernetes.cri.container-type": "sandbox"}}"#,
        );
        let found = containers(&tree.0).unwrap();
        assert!(matches!(&found[..], [one] if one.id == "0f0f-reused" && !one.is_running()));
    }

    #[test]
    fn a_container_gets_the_stop_signal_of_its_image() {
        use std::os::unix::process::ExitStatusExt as _;

        for (signal, expected) in [
            ("SIGUSR1", 10),
            ("usr2", 12),
            ("14", 14),
            ("SIGRTMIN+3", 37),
            ("", 15),
            ("9; true", 15),
        ] {
            let mut child = Command::new("sleep").arg("60").spawn().unwrap();
            Container {
                id: "db".into(),
                pid: Pid::from_child(&child),
            }
            .ask_to_stop(&[("db".into(), signal.into())].into());
            assert_eq!(child.wait().unwrap().signal(), Some(expected), "{signal}");
        }
    }
}
