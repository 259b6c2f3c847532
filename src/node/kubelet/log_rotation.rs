//! Container log rotation.
//!
//! An oversized log is renamed with a timestamp, the runtime reopens the log, and the oldest
//! rotated files are removed. Upstream counterpart: `logs/container_log_manager`.

use crate::lookup::ContainerRef;
use crate::manager::PodViews;
use crate::settings::Settings;
use sampan_cri::Runtime;
use sampan_cri::runtime::v1::ReopenContainerLogRequest;
use sampan_util::{Shutdown, task};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

const INTERVAL: Duration = Duration::from_secs(10);

pub async fn run(
    settings: Arc<Settings>,
    views: Arc<PodViews>,
    runtime: Runtime,
    shutdown: Shutdown,
) {
    let files = settings.log_max_files;
    loop {
        tokio::select! {
            () = tokio::time::sleep(INTERVAL) => {}
            () = shutdown.wait() => return,
        }
        for (container, is_missing) in due(views.running(), settings.log_max_bytes).await {
            let done = match is_missing {
                true => recreate(&runtime, &container).await,
                false => rotate(&runtime, &container, files).await,
            };
            if let Err(error) = done {
                let log = container.log_path.display();
                tracing::warn!(%log, %error, "failed to rotate a container log");
            }
        }
    }
}

/// Runs disk I/O off the async workers.
async fn on_disk<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    let done = task::spawn_blocking(work).await;
    done.unwrap_or_else(|error| Err(io::Error::other(error)))
}

/// The containers whose log is too large, or missing (`true`).
async fn due(containers: Vec<ContainerRef>, limit: u64) -> Vec<(ContainerRef, bool)> {
    let check = move |container: ContainerRef| match fs::metadata(&container.log_path) {
        Ok(file) => (file.len() > limit).then_some((container, false)),
        Err(error) => (error.kind() == io::ErrorKind::NotFound).then_some((container, true)),
    };
    let found = on_disk(move || Ok(containers.into_iter().filter_map(check).collect()));
    found.await.unwrap_or_else(|error| {
        tracing::warn!(%error, "failed to read container log sizes");
        Vec::new()
    })
}

/// The runtime would go on writing to a deleted file, whose space is then never freed.
async fn recreate(runtime: &Runtime, container: &ContainerRef) -> io::Result<()> {
    let directory = container.log_path.with_file_name("");
    on_disk(move || fs::create_dir_all(directory)).await?;
    let container_id = container.container_id.clone();
    let reopened = runtime
        .reopen_container_log(ReopenContainerLogRequest { container_id })
        .await;
    reopened.map(drop).map_err(io::Error::other)
}

async fn rotate(runtime: &Runtime, container: &ContainerRef, files: usize) -> io::Result<()> {
    let log = container.log_path.clone();
    let aside = on_disk(move || rotate_file(&log, files)).await?;
    let request = ReopenContainerLogRequest {
        container_id: container.container_id.clone(),
    };
    if let Err(error) = runtime.reopen_container_log(request).await {
        // The runtime still writes to the old file: give it its name back.
        let log = container.log_path.clone();
        on_disk(move || fs::rename(&aside, log)).await?;
        return Err(io::Error::other(error.to_string()));
    }
    Ok(())
}

/// Renames the log and returns its new path. First removes the oldest rotated files, so that
/// `files` remain, counting the renamed log and the new one.
fn rotate_file(log: &Path, files: usize) -> io::Result<PathBuf> {
    for old in rotated_files(log)?
        .iter()
        .rev()
        .skip(files.saturating_sub(2))
    {
        fs::remove_file(old)?;
    }
    let stamp = jiff::Zoned::now().strftime("%Y%m%d-%H%M%S").to_string();
    let aside = PathBuf::from(format!("{}.{stamp}", log.display()));
    fs::rename(log, &aside)?;
    Ok(aside)
}

/// Removes the log of one run of a container, with its rotated files.
pub async fn remove(pod_logs: &Path, container: &str, restart_count: u32) {
    let log = pod_logs.join(crate::config::container::log_path(container, restart_count));
    for part in rotated_files(&log).unwrap_or_default().iter().chain([&log]) {
        // The file may not exist.
        let _gone = tokio::fs::remove_file(part).await;
    }
}

/// The rotated files of this log, oldest first.
pub fn rotated_files(log: &Path) -> io::Result<Vec<PathBuf>> {
    let (Some(dir), Some(name)) = (log.parent(), log.file_name()) else {
        return Ok(Vec::new());
    };
    let prefix = format!("{}.", name.to_string_lossy());
    let mut files: Vec<PathBuf> = fs::read_dir(dir)?
        .flatten()
        .filter(|entry| entry.file_name().to_string_lossy().starts_with(&prefix))
        .map(|entry| entry.path())
        .collect();
    files.sort();
    Ok(files)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn only_parts_of_the_same_run_are_listed_in_order() {
        let dir = std::env::temp_dir().join(format!("sampan-logs-{}", rand::random::<u64>()));
        fs::create_dir(&dir).unwrap();
        for name in [
            "0.log",
            "0.log.20260102-030405",
            "0.log.20260101-030405",
            "10.log.20260101-000000",
        ] {
            fs::write(dir.join(name), "").unwrap();
        }
        let names: Vec<String> = rotated_files(&dir.join("0.log"))
            .unwrap()
            .iter()
            .map(|p| p.file_name().unwrap().to_string_lossy().into_owned())
            .collect();
        assert_eq!(names, ["0.log.20260101-030405", "0.log.20260102-030405"]);
        fs::remove_dir_all(&dir).unwrap();
    }

    #[test]
    fn no_more_files_are_kept_than_were_asked_for() {
        let dir = std::env::temp_dir().join(format!("sampan-logs-{}", rand::random::<u64>()));
        fs::create_dir(&dir).unwrap();
        let log = dir.join("0.log");
        for day in 1..=3 {
            fs::write(dir.join(format!("0.log.2025010{day}-000000")), "").unwrap();
        }
        fs::write(&log, "newest").unwrap();
        let aside = rotate_file(&log, 3).unwrap();
        assert_eq!(fs::read_to_string(&aside).unwrap(), "newest");
        // With the file that the runtime opens anew there are three.
        let kept = rotated_files(&log).unwrap();
        assert_eq!(kept, [dir.join("0.log.20250103-000000"), aside]);
        assert!(!log.exists());
        fs::remove_dir_all(&dir).unwrap();
    }
}
