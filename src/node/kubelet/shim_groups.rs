//! Which Pods share a containerd shim. A shim costs about 2.5 MiB, and containerd starts one for each Pod unless an
//! annotation names a group. The reasons are in docs/decisions/0280-shim-groups.md.
//!
//! A shim exits with its last container and is started by the first sandbox that finds its socket
//! dead, and neither is atomic. So a group's first sandbox is created alone, its last one is not
//! stopped while another is being created, and the name of an empty group is never used again.

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;
use std::time::Duration;

use sampan_cri::runtime::v1::{ListPodSandboxRequest, PodSandbox, PodSandboxState};
use sampan_cri::{Error, Runtime};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::runtime::shims::Shims;
use crate::runtime::{binaries, supervisor};
use crate::settings::Settings;

/// What the shim reads. Our containerd passes it on for the handlers `runc` and `crun` only.
pub const ANNOTATION: &str = "io.containerd.runc.v2.group";
/// Records the group on the sandbox. It is no valid label key, so no Pod can have it.
pub const LABEL: &str = "sampan:shim-group";
/// How long one Pod waits for another's sandbox, which may hang.
const TIMEOUT: Duration = Duration::from_secs(10);
/// Max total wait across several such sandboxes.
const MAX_WAIT: Duration = Duration::from_secs(60);

#[derive(Debug, Default)]
struct Group {
    /// Ids of the running sandboxes.
    members: BTreeSet<String>,
    /// Sandboxes that are being created.
    joining: usize,
    /// When its first sandbox was begun, unless that was before the kubelet's start.
    founded: Option<Instant>,
}

#[derive(Debug, Default)]
struct Groups {
    by_name: BTreeMap<String, Group>,
    is_loaded: bool,
}

#[derive(Debug, PartialEq, Eq)]
enum Choice {
    Join(String),
    /// Wait for a group with free capacity whose first sandbox is being created.
    WaitUntil(Instant),
    New,
}

impl Groups {
    /// Loads the groups from the first list. Later lists may be stale and only remove dead
    /// sandboxes.
    fn observe(&mut self, sandboxes: &[PodSandbox], pin: impl Fn(&str) -> bool) {
        for sandbox in sandboxes {
            let Some(name) = sandbox.labels.get(LABEL) else {
                continue;
            };
            if sandbox.state() != PodSandboxState::SandboxReady {
                self.remove(&sandbox.id);
            } else if !self.is_loaded && pin(&sandbox.id) {
                let group = self.by_name.entry(name.clone()).or_default();
                group.members.insert(sandbox.id.clone());
            }
        }
        self.is_loaded = true;
    }

    /// The fullest group with free capacity, so that the others can drain.
    fn choose(&self, prefix: &str, size: usize, now: Instant) -> Choice {
        let open = self.by_name.iter().filter(|(name, group)| {
            name.starts_with(prefix) && group.members.len() + group.joining < size
        });
        match open.max_by_key(|(_, group)| (group.members.len(), group.founded)) {
            Some((name, group)) if !group.members.is_empty() => Choice::Join(name.clone()),
            // After the timeout one Pod founds another group, and the rest wait for that.
            Some((
                _,
                Group {
                    founded: Some(at), ..
                },
            )) if now < *at + TIMEOUT => Choice::WaitUntil(*at + TIMEOUT),
            _ => Choice::New,
        }
    }

    fn is_needed(&self, sandbox: &str) -> bool {
        let mut groups = self.by_name.values();
        groups.any(|one| one.joining > 0 && one.members.len() == 1 && one.members.contains(sandbox))
    }

    fn remove(&mut self, sandbox: &str) {
        self.by_name.retain(|_, group| {
            group.members.remove(sandbox);
            group.joining > 0 || !group.members.is_empty()
        });
    }
}

pub struct ShimGroups {
    size: usize,
    /// The first directory searched for the shim.
    bin_dir: PathBuf,
    /// `None` with an external runtime.
    shims: Option<Shims>,
    groups: watch::Sender<Groups>,
}

/// A sandbox's slot in a group while it is being created.
pub struct Reservation<'a> {
    groups: &'a watch::Sender<Groups>,
    name: String,
    sandbox: Option<String>,
}

impl Reservation<'_> {
    pub fn name(&self) -> &str {
        &self.name
    }

    pub fn confirm(mut self, sandbox: &str) {
        self.sandbox = Some(sandbox.to_owned());
    }
}

impl Drop for Reservation<'_> {
    fn drop(&mut self) {
        self.groups.send_modify(|groups| {
            if let Some(group) = groups.by_name.get_mut(&self.name) {
                group.joining -= 1;
                group.members.extend(self.sandbox.take());
                if group.joining == 0 && group.members.is_empty() {
                    groups.by_name.remove(&self.name);
                }
            }
        });
    }
}

impl ShimGroups {
    pub fn new(settings: &Settings) -> Self {
        Self {
            size: match settings.is_runtime_managed {
                true => settings.pods_per_shim,
                false => 1,
            },
            bin_dir: settings.agent_dir.join("bin"),
            shims: settings
                .is_runtime_managed
                .then(|| Shims::new(&supervisor::state_dir(&settings.agent_dir))),
            groups: watch::Sender::default(),
        }
    }

    /// `None` if the Pod gets a shim of its own.
    pub async fn reserve(
        &self,
        runtime: &Runtime,
        handler: &str,
        is_critical: bool,
    ) -> Result<Option<Reservation<'_>>, Error> {
        if self.size <= 1 {
            return Ok(None);
        }
        let Some(version) = self.shim_version() else {
            return Ok(None);
        };
        let list = runtime.list_pod_sandbox(ListPodSandboxRequest::default());
        let sandboxes = list.await?.items;
        self.groups
            .send_modify(|groups| groups.observe(&sandboxes, |id| self.pin(id)));
        let class = if is_critical { "critical" } else { "pods" };
        // A shim serves one OCI runtime, so that a crun that hangs holds up no Pod on runc.
        let family = if handler == binaries::CRUN {
            "crun-"
        } else {
            ""
        };
        Ok(Some(
            self.reserve_in(&format!("{family}{class}-{version}-"))
                .await,
        ))
    }

    /// Pins the socket of a sandbox's shim, and returns whether other Pods can safely join that shim.
    pub fn pin(&self, sandbox: &str) -> bool {
        let pinned = self.shims.as_ref().map(|shims| shims.pin(sandbox));
        if let Some(Err(error)) = &pinned {
            tracing::warn!(sandbox, %error, "failed to pin the socket of a shim; no other Pod will share it");
        }
        matches!(pinned, Some(Ok(())))
    }

    /// To be called after a sandbox was removed.
    pub fn unpin_unused(&self) {
        self.shims.iter().for_each(Shims::unpin_unused);
    }

    /// Changes with every update of the package, also one that keeps the version number.
    fn shim_version(&self) -> Option<String> {
        let file = binaries::locate(&self.bin_dir, binaries::SHIM)?;
        let file = file.metadata().ok()?;
        Some(format!("{:x}.{:x}", file.len(), file.mtime()))
    }

    async fn reserve_in(&self, prefix: &str) -> Reservation<'_> {
        let mut changes = self.groups.subscribe();
        let deadline = Instant::now() + MAX_WAIT;
        loop {
            let (now, mut reserved, mut again) = (Instant::now(), None, deadline);
            self.groups.send_if_modified(|groups| {
                let name = match groups.choose(prefix, self.size, now) {
                    Choice::Join(name) => name,
                    Choice::WaitUntil(until) if now < deadline => {
                        again = until;
                        return false;
                    }
                    Choice::WaitUntil(_) | Choice::New => {
                        format!("{prefix}{:x}", rand::random::<u64>())
                    }
                };
                let group = groups.by_name.entry(name.clone()).or_default();
                group.joining += 1;
                group.founded.get_or_insert(now);
                reserved = Some(name);
                true
            });
            if let Some(name) = reserved {
                return Reservation {
                    groups: &self.groups,
                    name,
                    sandbox: None,
                };
            }
            let _ = tokio::time::timeout_at(again, changes.changed()).await;
        }
    }

    /// To be awaited before a sandbox is stopped.
    pub async fn leave(&self, sandbox: &str) {
        let mut changes = self.groups.subscribe();
        let remove_if_unneeded = |groups: &mut Groups| {
            let may_go = !groups.is_needed(sandbox);
            if may_go {
                groups.remove(sandbox);
            }
            may_go
        };
        let wait = async {
            while !self.groups.send_if_modified(remove_if_unneeded) {
                let _ = changes.changed().await;
            }
        };
        if tokio::time::timeout(TIMEOUT, wait).await.is_err() {
            self.groups.send_modify(|groups| groups.remove(sandbox));
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use futures_util::FutureExt as _;

    use super::*;

    fn shims(size: usize) -> ShimGroups {
        let mut settings = Settings::for_test();
        (settings.is_runtime_managed, settings.pods_per_shim) = (true, size);
        ShimGroups::new(&settings)
    }

    async fn start(shims: &ShimGroups, prefix: &str, sandbox: &str) -> String {
        let reservation = shims.reserve_in(prefix).await;
        let name = reservation.name().to_owned();
        reservation.confirm(sandbox);
        name
    }

    fn listed(id: &str, group: &str, state: PodSandboxState) -> PodSandbox {
        PodSandbox {
            id: id.to_owned(),
            labels: [(LABEL.to_owned(), group.to_owned())].into(),
            state: state as i32,
            ..PodSandbox::default()
        }
    }

    #[tokio::test(start_paused = true)]
    async fn groups_fill_up_and_are_refilled_but_never_revived() {
        let shims = shims(2);
        let first = start(&shims, "pods-1-", "a").await;
        assert_eq!(start(&shims, "pods-1-", "b").await, first);
        let second = start(&shims, "pods-1-", "c").await;
        assert_ne!(second, first);
        assert_ne!(start(&shims, "critical-1-", "d").await, second);
        assert_ne!(start(&shims, "pods-2-", "e").await, second);
        shims.leave("c").await;
        shims.leave("a").await;
        assert_eq!(start(&shims, "pods-1-", "f").await, first);
        assert_ne!(start(&shims, "pods-1-", "g").await, second);
    }

    #[tokio::test(start_paused = true)]
    async fn nobody_joins_a_shim_that_is_starting_or_exiting() {
        let shims = shims(16);
        let founder = shims.reserve_in("p").await;
        let name = founder.name().to_owned();
        let mut second = Box::pin(shims.reserve_in("p"));
        assert!((&mut second).now_or_never().is_none());
        founder.confirm("a");
        let second = second.await;
        assert_eq!(second.name(), name);

        let mut leaving = Box::pin(shims.leave("a"));
        assert!((&mut leaving).now_or_never().is_none());
        drop(second);
        assert!(leaving.now_or_never().is_some());
        assert!(shims.groups.borrow().by_name.is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn a_sandbox_that_hangs_holds_up_no_other() {
        let shims = shims(16);
        let hanging = shims.reserve_in("p").await;
        let name = start(&shims, "p", "a").await;
        assert_ne!(name, hanging.name());
        let hanging = shims.reserve_in("p").await;
        assert_eq!(hanging.name(), name);
        shims.leave("a").await;
        assert!(shims.groups.borrow().by_name[&name].members.is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_first_sandbox_does_not_scatter_those_that_wait() {
        let shims = shims(16);
        let _slow = shims.reserve_in("p").await;
        let start = async |sandbox: usize| {
            let reservation = shims.reserve_in("p").await;
            tokio::time::sleep(TIMEOUT / 2).await;
            reservation.confirm(&sandbox.to_string());
        };
        futures_util::future::join_all((0..16).map(start)).await;
        assert_eq!(shims.groups.borrow().by_name.len(), 2);
    }

    #[test]
    fn groups_outlive_the_kubelet_but_not_their_shim() {
        let mut groups = Groups::default();
        let (ready, dead) = (
            PodSandboxState::SandboxReady,
            PodSandboxState::SandboxNotready,
        );
        groups.observe(
            &[
                listed("a", "p1", ready),
                listed("b", "p2", dead),
                listed("unpinned", "p4", ready),
            ],
            |id| id != "unpinned",
        );
        assert_eq!(
            groups.choose("p", 2, Instant::now()),
            Choice::Join("p1".to_owned())
        );
        groups.observe(
            &[listed("a", "p1", dead), listed("stale", "p3", ready)],
            |_| true,
        );
        assert_eq!(groups.choose("p", 2, Instant::now()), Choice::New);
    }
}
