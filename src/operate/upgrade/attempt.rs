//! The `sampan upgrade` that the service starts for an order. It restarts that service, so all that is known of it is in files:
//! a record with its order and result, and its output, which is locked for as long as it runs.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::Context as _;
use sampan_pki::files::{self, PRIVATE};
use sampan_types::upgrade::{FORMAT, Order, Progress, State};
use sampan_util::disk;
use serde::{Deserialize, Serialize};

/// Below the data directory.
pub const DIRECTORY: &str = "rollout";
const RECORD_FILE: &str = "attempt.json";
/// The release of the last order that succeeded, and the checksum of the executable that it installed.
const INSTALLED_FILE: &str = "installed";
const LOG_FILE: &str = "log";
/// The output goes into an annotation.
const MAX_LINES: usize = 40;
const MAX_LINE_CHARS: usize = 400;
const INTERRUPTED: &str =
    "sampan: the upgrade was interrupted; if it had begun, the next start rolls it back";

#[derive(Serialize, Deserialize)]
struct Record {
    format: u32,
    id: String,
    state: State,
}

pub struct Attempts {
    directory: PathBuf,
}

impl Attempts {
    pub fn new(data_dir: &Path) -> Self {
        let directory = data_dir.join(DIRECTORY);
        Self { directory }
    }

    /// `None` if the order is new and can be started.
    pub(super) fn progress(&self, order: &Order) -> Option<Progress> {
        let path = self.directory.join(LOG_FILE);
        // First, because the rest is final only once the process is gone.
        let is_running = File::open(&path).is_ok_and(|log| log.try_lock_shared().is_err());
        let mut progress = Progress {
            id: order.id.clone(),
            ..Progress::default()
        };
        let record = match self.record() {
            // The order may be one that has failed here, which must not run again.
            Err(error @ disk::Error::Unreadable { .. }) if !is_running => {
                progress.state = State::Failed;
                progress.lines.push(format!("sampan: {error}"));
                return Some(progress);
            }
            record => record.ok().flatten(),
        };
        let Some(record) = record.filter(|record| record.id == order.id) else {
            return is_running.then_some(progress);
        };
        let output = disk::read(&path).ok().flatten().unwrap_or_default();
        let output = String::from_utf8_lossy(&output);
        let whole = output.split_inclusive('\n');
        let mut lines: Vec<&str> = whole.filter_map(|line| line.strip_suffix('\n')).collect();
        progress.state = match record.state {
            _ if is_running => State::Running,
            State::Running => {
                lines.push(INTERRUPTED);
                State::Failed
            }
            ended => ended,
        };
        progress.skipped = lines.len().saturating_sub(MAX_LINES);
        let shown = lines.iter().skip(progress.skipped);
        progress.lines = shown
            .map(|line| line.chars().take(MAX_LINE_CHARS).collect())
            .collect();
        Some(progress)
    }

    /// Records the order, and connects `command` to the log. The attempt runs until `command` and its process are gone.
    pub(super) fn begin(&self, order: &Order, command: &mut Command) -> anyhow::Result<()> {
        files::create_private_dir(&self.directory)?;
        let path = self.directory.join(LOG_FILE);
        // A new file, on which no earlier lock can linger.
        drop(fs::remove_file(&path));
        let log =
            File::create(&path).with_context(|| format!("cannot write {}", path.display()))?;
        log.try_lock()?;
        self.write(&Record {
            format: FORMAT,
            id: order.id.clone(),
            state: State::Running,
        })?;
        command
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log);
        Ok(())
    }

    /// Called by the attempt itself, last of all.
    pub fn end(&self, has_succeeded: bool) -> anyhow::Result<()> {
        let record = self.record()?.context("no order was recorded")?;
        let state = match has_succeeded {
            true => State::Succeeded,
            false => State::Failed,
        };
        self.write(&Record { state, ..record })
    }

    /// Whether an order has installed this release, and the executable with this checksum is still its own.
    pub fn has_installed(&self, release: &str, checksum: &str) -> bool {
        let text = disk::read_text(&self.directory.join(INSTALLED_FILE));
        text.is_ok_and(|text| text == Some(format!("{release} {checksum}\n")))
    }

    /// Saves a later order for the same release its download.
    pub fn record_installed(&self, release: &str, checksum: &str) -> anyhow::Result<()> {
        let text = format!("{release} {checksum}\n");
        let path = self.directory.join(INSTALLED_FILE);
        Ok(files::write_atomic(&path, text.as_bytes(), PRIVATE)?)
    }

    fn record(&self) -> Result<Option<Record>, disk::Error> {
        disk::read_record(&self.directory.join(RECORD_FILE), FORMAT.into())
    }

    fn write(&self, record: &Record) -> anyhow::Result<()> {
        let path = self.directory.join(RECORD_FILE);
        Ok(files::write_atomic(
            &path,
            &serde_json::to_vec(record)?,
            PRIVATE,
        )?)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn attempts(name: &str) -> Attempts {
        let name = format!("sampan-attempt-{name}-{}", std::process::id());
        let directory = std::env::temp_dir().join(name);
        Attempts { directory }
    }

    #[test]
    fn a_record_of_format_1_is_read_with_the_end_of_its_output() {
        let (attempts, mut order) = (attempts("format"), Order::new("", 1));
        order.id = "7f".to_owned();
        let write = |name, text: &str| fs::write(attempts.directory.join(name), text).unwrap();
        fs::create_dir_all(&attempts.directory).unwrap();
        write("log", &format!("{}last\ncut", "line\n".repeat(41)));
        for (state, expected, skipped, last) in [
            ("succeeded", State::Succeeded, 2, "last"),
            ("failed", State::Failed, 2, "last"),
            ("running", State::Failed, 3, INTERRUPTED),
        ] {
            write(
                "attempt.json",
                &format!(r#"{{"format":1,"id":"7f","state":"{state}"}}"#),
            );
            let found = attempts.progress(&order).unwrap();
            assert_eq!((found.state, found.skipped), (expected, skipped));
            assert_eq!(found.lines.last().unwrap(), last);
        }
        assert_eq!(attempts.progress(&Order::new("", 1)), None);
        fs::remove_dir_all(attempts.directory).unwrap();
    }

    #[test]
    fn a_release_counts_as_installed_only_with_its_executable() {
        let attempts = attempts("installed");
        fs::create_dir_all(&attempts.directory).unwrap();
        assert!(!attempts.has_installed("ab12", "cd34"));
        attempts.record_installed("ab12", "cd34").unwrap();
        let text = fs::read_to_string(attempts.directory.join("installed"));
        assert_eq!(text.unwrap(), "ab12 cd34\n");
        assert!(attempts.has_installed("ab12", "cd34"));
        assert!(!attempts.has_installed("ab12", "ef56") && !attempts.has_installed("ef56", "cd34"));
        fs::remove_dir_all(attempts.directory).unwrap();
    }

    #[test]
    fn a_new_order_waits_for_the_attempt_that_runs() {
        let attempts = attempts("running");
        let (first, second) = (Order::new("", 1), Order::new("", 1));
        let mut command = Command::new("true");
        attempts.begin(&first, &mut command).unwrap();
        attempts.end(true).unwrap();
        for order in [&first, &second] {
            assert_eq!(attempts.progress(order).unwrap().state, State::Running);
        }
        fs::remove_dir_all(attempts.directory).unwrap();
    }
}
