//! Raises the kernel's inotify limits. They apply per user, so Sampan and containerd share them with every container
//! that runs as root, and on cgroup v2 the shims alone take two instances for each Pod.

use rustix::fs::inotify::{self, CreateFlags};
use rustix::io::Errno;
use sampan_config::Settings;
use sampan_host::sysctl;

const MIN_INSTANCES: u64 = 1024;
const MIN_WATCHES: u64 = 65_536;
/// Sampan and containerd need fewer instances than this to start.
const SPARE_INSTANCES: usize = 16;

/// To be called before any file is watched. Containers outlive Sampan, and may have used up what it left.
pub(crate) fn raise(settings: &Settings) -> anyhow::Result<()> {
    let spare = (0..SPARE_INSTANCES).map(|_| inotify::init(CreateFlags::CLOEXEC));
    let spare: Result<Vec<_>, Errno> = spare.collect();
    let watch = |instance| {
        inotify::add_watch(
            instance,
            &settings.data_dir,
            inotify::WatchFlags::DELETE_SELF,
        )
    };
    let lacks_watches = spare
        .iter()
        .flatten()
        .take(1)
        .any(|instance| watch(instance) == Err(Errno::NOSPC));

    for (key, min, is_exhausted) in [
        (
            "fs.inotify.max_user_instances",
            MIN_INSTANCES,
            matches!(spare, Err(Errno::MFILE)),
        ),
        ("fs.inotify.max_user_watches", MIN_WATCHES, lacks_watches),
    ] {
        if let Some(limit) = raised(sysctl::read(key)?.parse()?, min, is_exhausted) {
            tracing::info!(key, limit, is_exhausted, "raising an inotify limit");
            sysctl::set(
                &crate::agent::open_journal(settings)?,
                key,
                &limit.to_string(),
            )?;
        }
    }
    Ok(())
}

/// `None` if the limit can stay.
fn raised(current: u64, min: u64, is_exhausted: bool) -> Option<u64> {
    let extra = if is_exhausted { min / 8 } else { 0 };
    Some(min.max(current + extra)).filter(|limit| *limit > current)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_limit_grows_if_it_is_low_or_used_up_and_never_shrinks() {
        assert_eq!(raised(128, 1024, false), Some(1024));
        assert_eq!(raised(1024, 1024, true), Some(1152));
        assert_eq!(raised(8192, 1024, false), None);
    }
}
