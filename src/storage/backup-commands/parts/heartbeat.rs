//! Renews the holds of a command while that makes progress, so that its stopped apps count as maintenance.

use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use parking_lot::Mutex;
use sampan_client::Client;
use sampan_types::backup::HOLD_RENEWAL;
use sampan_types::keys;
use sampan_volumes_backup_core::annotate;
use sampan_volumes_backup_core::task::Progress;
use serde_json::json;
use tokio::task::AbortHandle;
use tokio::time::{Instant, sleep};

/// A command that shows the same progress for this long is stuck.
const STUCK_AFTER: Duration = Duration::from_mins(10);

/// A command's last progress, and since when it has been that.
#[derive(Clone, Default)]
pub(crate) struct LastProgress(Arc<Mutex<Option<(Progress, Instant)>>>);

impl LastProgress {
    pub(crate) fn observe(&self, progress: &Progress) {
        let mut last = self.0.lock();
        if last.as_ref().is_none_or(|(known, _)| known != progress) {
            *last = Some((progress.clone(), Instant::now()));
        }
    }

    fn is_stuck(&self) -> bool {
        let last = self.0.lock();
        last.as_ref()
            .is_some_and(|(_, since)| since.elapsed() > STUCK_AFTER)
    }
}

pub(crate) struct Heartbeat {
    last: LastProgress,
    renewal: Mutex<Option<AbortHandle>>,
}

impl Heartbeat {
    pub(crate) fn new(last: LastProgress) -> Self {
        Self {
            last,
            renewal: Mutex::default(),
        }
    }

    pub(crate) fn start(&self, client: Client, volumes: Vec<String>) {
        self.stop();
        self.last.observe(&Progress::default());
        let last = self.last.clone();
        let renewal = sampan_util::task::spawn("hold-renewal", async move {
            loop {
                sleep(HOLD_RENEWAL.unsigned_abs()).await;
                if last.is_stuck() {
                    continue;
                }
                for name in &volumes {
                    // Without the renewal, the owner hears of the stopped app.
                    drop(
                        annotate(&client, name, json!({keys::HOLD_RENEWED: Timestamp::now()}))
                            .await,
                    );
                }
            }
        });
        *self.renewal.lock() = Some(renewal.abort_handle());
    }

    pub(crate) fn stop(&self) {
        if let Some(renewal) = self.renewal.lock().take() {
            renewal.abort();
        }
    }
}

#[cfg(test)]
mod tests {
    use sampan_client::testing::FakeServer;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_a_command_that_makes_progress_renews_its_hold() {
        let server = FakeServer::new();
        let last = LastProgress::default();
        let heartbeat = Heartbeat::new(last.clone());
        heartbeat.start(server.client(), vec!["pv".to_owned()]);
        for (done, is_renewed) in [(1, true), (1, false), (2, true)] {
            server.forget_writes();
            last.observe(&Progress {
                done,
                ..Progress::default()
            });
            sleep(2 * STUCK_AFTER).await;
            assert_eq!(!server.writes().is_empty(), is_renewed);
        }
    }
}
