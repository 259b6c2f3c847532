//! Chooses crun or runc for Pods without a RuntimeClass. The reasons are in docs/decisions/0452-crun-where-it-works.md.
//!
//! containerd's own default is always runc, and the kubelet names the handler `crun` for each sandbox. The supervisor
//! reports each start of containerd here, and the kubelet runs the trials.

mod record;

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use sampan_cri::Runtime;
use sampan_util::{Backoff, disk, mountinfo, task};
use tokio::sync::watch;
use tokio::time::{Instant, timeout, timeout_at};

use super::binaries::{self, Binaries, CRUN};
use super::{supervisor, trial};
use crate::{pod, user_namespaces};
use record::Setup;
pub use record::{OciRuntime, Record, Status};

const APPARMOR_PROFILES: &str = "/sys/kernel/security/apparmor/profiles";
/// How long after the start of a trial Pods still wait for its result. Then they get runc.
const MAX_WAIT: Duration = Duration::from_secs(10);
const RETRY: Backoff = Backoff::new(Duration::from_secs(2), Duration::from_secs(600));
/// A Pod whose own fault keeps it from starting causes no more than one trial in this time.
const RECHECK_INTERVAL: Duration = Duration::from_secs(600);

#[derive(Debug)]
pub struct RuntimeSelector {
    agent_dir: PathBuf,
    /// False if the stored record is unreadable. It is then left as it is.
    may_write: bool,
    state: watch::Sender<State>,
}

#[derive(Debug)]
struct State {
    record: Record,
    /// What the file holds.
    stored: Option<Record>,
    crun: Option<PathBuf>,
    /// Counts the starts of containerd. A trial that spans two says nothing.
    generation: u64,
    is_trial_due: bool,
    trial_started: Option<Instant>,
    rechecked: Option<Instant>,
}

/// The last directory of containerd's `PATH`. It holds a copy of the crun that last passed its trial, without which the
/// containers of a removed crun could not even be stopped.
pub(super) fn fallback_dir(agent_dir: &Path) -> PathBuf {
    agent_dir.join("containerd/fallback-bin")
}

/// Whether crun holds the state of any container of this node.
pub fn has_crun_containers(agent_dir: &Path) -> bool {
    let containers = supervisor::state_dir(agent_dir).join(CRUN).join("k8s.io");
    disk::list(&containers).is_ok_and(|all| all.is_some_and(|all| !all.is_empty()))
}

/// Whether a Pod requests a protection that is only known to work under runc.
pub(crate) fn needs_runc(pod: &Pod) -> bool {
    let spec = pod::spec(pod);
    let containers = || spec.containers.iter().chain(pod::init_containers(pod));
    let mut mounts = containers().flat_map(|container| container.volume_mounts.iter().flatten());
    let mut contexts = containers().filter_map(|container| container.security_context.as_ref());
    user_namespaces::is_requested(pod)
        || mounts.any(|mount| mount.recursive_read_only.as_deref() == Some("Enabled"))
        || (contexts.any(|context| context.allow_privilege_escalation == Some(false))
            && may_confine_crun(Path::new(APPARMOR_PROFILES)))
}

/// Whether AppArmor has a profile for crun, as on Debian 13 and Ubuntu 24.04, or its list cannot be read.
///
/// Under no-new-privileges, crun then stacks the container's profile on its own. containerd's rules do not match the stacked
/// label, so the container starts, but its processes cannot signal each other.
fn may_confine_crun(profiles: &Path) -> bool {
    let is_for_crun = |line: &str| {
        line.split(' ')
            .next()
            .is_some_and(|name| Path::new(name).ends_with(CRUN))
    };
    disk::read_text(profiles).map_or(true, |list| {
        list.unwrap_or_default().lines().any(is_for_crun)
    })
}

impl RuntimeSelector {
    pub(super) fn load(agent_dir: &Path, requested: Option<OciRuntime>) -> Self {
        let stored = Record::read(agent_dir).inspect_err(|error| {
            tracing::warn!(%error, "cannot read the choice of the default runtime; using runc unless --default-runtime is set");
        });
        let may_write = stored.is_ok();
        let stored = stored.ok().flatten();

        let mut record = stored.clone().unwrap_or_else(|| Record::new(requested));
        record.requested = requested;
        Self {
            agent_dir: agent_dir.to_owned(),
            may_write,
            state: watch::Sender::new(State {
                record,
                stored,
                crun: None,
                generation: 0,
                is_trial_due: false,
                trial_started: None,
                rechecked: None,
            }),
        }
    }

    pub(super) fn prefers_crun(&self) -> bool {
        self.state.borrow().record.prefers_crun()
    }

    /// To be called before each start of containerd.
    pub(super) fn observe(&self, binaries: &Binaries) {
        let setup = binaries.crun.as_ref().map(|(_, crun)| Setup {
            containerd: binaries.versions,
            crun: *crun,
            kernel: rustix::system::uname().release().to_string_lossy().into(),
            cgroups: cgroup_file_systems(),
        });
        self.update(|state| {
            state.record = state.record.with_setup(setup);
            state.crun = binaries.crun.as_ref().map(|(path, _)| path.clone());
            state.generation += 1;
            state.is_trial_due = state.record.needs_trial();
            state.trial_started = None;
        });
    }

    /// The handler for a new sandbox: `crun`, or empty for runc.
    pub async fn handler(&self) -> &'static str {
        let mut changes = self.state.subscribe();
        let started = changes.borrow().trial_started;
        let deadline = started.unwrap_or_else(Instant::now) + MAX_WAIT;
        // An inconclusive trial is soon repeated, and a sandbox that got runc meanwhile would keep it.
        let decided = changes.wait_for(|state| !state.record.status.is_undecided());
        drop(timeout_at(deadline, decided).await);

        // The supervisor takes some seconds to notice that crun was replaced or removed.
        let installed = binaries::locate(&self.agent_dir.join("bin"), CRUN);
        let installed = installed.and_then(|path| binaries::file_version(&path));
        let record = &self.state.borrow().record;
        let tried = record.setup.as_ref().map(|setup| setup.crun);
        if record.status.is_crun() && installed == tried {
            CRUN
        } else {
            ""
        }
    }

    /// Whether it is settled that new Pods get runc.
    pub(crate) fn avoids_crun(&self) -> bool {
        let status = &self.state.borrow().record.status;
        !status.is_crun() && !status.is_undecided()
    }

    /// Repeats a passed trial after crun has failed to start something. It can break without changing, as when a library is removed.
    pub fn recheck(&self) {
        self.state.send_if_modified(|state| {
            let is_recent = |at: Instant| at.elapsed() < RECHECK_INTERVAL;
            if !state.record.status.is_crun() || state.rechecked.is_some_and(is_recent) {
                return false;
            }
            state.rechecked = Some(Instant::now());
            state.is_trial_due = true;
            true
        });
    }

    /// Runs each trial that becomes due.
    pub async fn run_trials(&self, runtime: &Runtime, cgroup_parent: &str) -> Infallible {
        let mut changes = self.state.subscribe();
        let mut retries = 0;
        loop {
            let due = changes.wait_for(|state| state.is_trial_due).await;
            // Neither can fail: `self` holds the sender, and a trial is due only if crun is installed.
            let due = due.map(|state| (state.generation, state.crun.clone()));
            let Ok((generation, Some(crun))) = due else {
                std::future::pending::<!>().await;
            };
            self.state.send_modify(|state| {
                state.trial_started.get_or_insert_with(Instant::now);
            });

            let status = trial::try_crun(runtime, cgroup_parent, &crun).await;
            // A Pod with a mistyped command causes a recheck every ten minutes, which must not wear the disk.
            let copy = fallback_dir(&self.agent_dir).join(CRUN);
            let has_copy = self.state.borrow().record.status.is_crun()
                && matches!(disk::exists(&copy), Ok(true));
            if status.is_crun() && !has_copy {
                self.copy_to_fallback(crun).await;
            }
            let is_undecided = status.is_undecided();
            self.update(|state| state.finish_trial(generation, status));

            if is_undecided {
                let restarted = changes.wait_for(|state| state.generation != generation);
                drop(timeout(RETRY.delay(retries), restarted).await);
                retries = retries.saturating_add(1);
            } else {
                retries = 0;
            }
        }
    }

    async fn copy_to_fallback(&self, crun: PathBuf) {
        let directory = fallback_dir(&self.agent_dir);
        let copy = move || {
            let source =
                File::open(&crun).map_err(|error| disk::Error::unreadable(&crun, error))?;
            disk::create_dir(&directory, disk::PRIVATE_DIRECTORY)?;
            disk::write(&directory.join(CRUN), disk::EXECUTABLE, source)
        };
        if let Ok(Err(error)) = task::spawn_blocking(copy).await {
            tracing::warn!(%error, "failed to copy crun; do not remove its package while Pods run");
        }
    }

    /// Changes the state, and logs and stores a record that differs from the stored one.
    fn update(&self, change: impl FnOnce(&mut State)) {
        let mut changed = None;
        self.state.send_modify(|state| {
            change(state);
            if state.stored.as_ref() != Some(&state.record) {
                state.stored = Some(state.record.clone());
                changed = state.stored.clone();
            }
        });
        let Some(record) = changed else {
            return;
        };

        let status = &record.status;
        if record.is_request_unmet() {
            tracing::warn!("new Pods run on runc, because {status}");
        } else if *status != Status::Pending {
            tracing::info!("new Pods run on {}, because {status}", status.runtime());
        }
        // A full disk must not stop the node. The next start repeats the trial.
        if self.may_write
            && let Err(error) = record.write(&self.agent_dir)
        {
            tracing::warn!(%error, "failed to store the choice of the default runtime");
        }
    }
}

impl State {
    fn finish_trial(&mut self, generation: u64, status: Status) {
        if generation != self.generation {
            return;
        }
        self.is_trial_due = status.is_undecided();
        // An earlier result for the same setup says more than none.
        if !status.is_undecided() || self.record.status.is_undecided() {
            self.record.status = status;
        }
    }
}

fn cgroup_file_systems() -> Vec<String> {
    let mounts = mountinfo::read().unwrap_or_default().into_iter();
    let types = mounts
        .filter(|mount| mount.mount_point.starts_with("/sys/fs/cgroup"))
        .map(|mount| mount.fs_type)
        .filter(|name| name.starts_with("cgroup"));
    Vec::from_iter(BTreeSet::from_iter(types))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    /// An agent's directory with programs that are only found, never run.
    struct Agent(PathBuf);

    impl Agent {
        fn new(name: &str) -> Self {
            let name = format!("sampan-selection-{name}-{}", std::process::id());
            let agent = Self(std::env::temp_dir().join(name));
            for program in ["containerd", binaries::SHIM, "runc", CRUN] {
                agent.write(&format!("bin/{program}"), "");
            }
            agent
        }

        fn write(&self, name: &str, content: &str) {
            let path = self.0.join(name);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            disk::write_volatile(&path, disk::EXECUTABLE, content.as_bytes()).unwrap();
        }

        fn start(&self) -> RuntimeSelector {
            let selector = RuntimeSelector::load(&self.0, Some(OciRuntime::Crun));
            selector.observe(&binaries::find(&self.0.join("bin"), "").unwrap());
            selector
        }
    }

    impl Drop for Agent {
        fn drop(&mut self) {
            drop(std::fs::remove_dir_all(&self.0));
        }
    }

    fn finish(selector: &RuntimeSelector, generation: u64, status: Status) {
        selector.update(|state| state.finish_trial(generation, status));
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_finished_trial_of_the_installed_crun_counts() {
        let agent = Agent::new("trial");
        let passed = || Status::Passed("1".to_owned());

        // The power fails during the first trial.
        drop(agent.start());
        let selector = agent.start();
        assert!(selector.state.borrow().is_trial_due);
        let begun = Instant::now();
        selector.update(|state| state.trial_started = Some(begun));
        assert_eq!(selector.handler().await, "");
        assert_eq!(begun.elapsed(), MAX_WAIT);

        finish(&selector, 0, passed());
        finish(&selector, 1, Status::Inconclusive(String::new()));
        assert_eq!(selector.handler().await, "");
        assert!(selector.state.borrow().is_trial_due && !selector.avoids_crun());
        finish(&selector, 1, passed());

        let selector = agent.start();
        assert!(!selector.state.borrow().is_trial_due);
        assert_eq!(selector.handler().await, CRUN);
        assert_eq!(begun.elapsed(), MAX_WAIT);
        agent.write("bin/crun", "upgraded");
        assert_eq!(selector.handler().await, "");
    }

    #[tokio::test(start_paused = true)]
    async fn a_pod_waits_for_the_repeat_of_an_inconclusive_trial() {
        let agent = Agent::new("inconclusive");
        let selector = agent.start();
        finish(&selector, 1, Status::Inconclusive(String::new()));
        let repeat = async {
            tokio::time::sleep(RETRY.delay(0)).await;
            finish(&selector, 1, Status::Passed("1".to_owned()));
        };
        let (handler, ()) = tokio::join!(selector.handler(), repeat);
        assert_eq!(handler, CRUN);
    }

    #[tokio::test(start_paused = true)]
    async fn failed_starts_repeat_the_trial_at_a_limited_rate() {
        let agent = Agent::new("recheck");
        let selector = agent.start();
        for (wait, is_due) in [(0, true), (1, false), (600, true)] {
            finish(&selector, 1, Status::Passed("1".to_owned()));
            tokio::time::advance(Duration::from_secs(wait)).await;
            selector.recheck();
            assert_eq!(selector.state.borrow().is_trial_due, is_due);
        }
        finish(&selector, 1, Status::Failed(String::new()));
        assert!(selector.avoids_crun());
    }

    #[test]
    fn only_a_profile_of_crun_or_an_unreadable_list_keeps_hardened_pods_on_runc() {
        let agent = Agent::new("apparmor");
        let profiles = agent.0.join("profiles");
        assert!(!may_confine_crun(&profiles) && may_confine_crun(&agent.0));
        for (list, is_confined) in [
            ("runc (unconfined)\ncrun (unconfined)", true),
            ("/usr/bin/crun (enforce)", true),
            ("crunch (enforce)", false),
        ] {
            agent.write("profiles", list);
            assert_eq!(may_confine_crun(&profiles), is_confined, "{list}");
        }
    }

    #[test]
    fn a_record_that_cannot_be_read_stays() {
        for content in ["{\"form", r#"{"format": 2}"#] {
            let agent = Agent::new("damaged");
            agent.write("default-runtime.json", content);
            assert!(agent.start().state.borrow().is_trial_due);
            let kept = std::fs::read_to_string(Record::path(&agent.0));
            assert_eq!(kept.unwrap(), content);
        }
    }
}
