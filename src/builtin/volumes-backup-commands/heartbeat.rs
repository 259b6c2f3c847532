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

#[derive(Default)]
pub(super) struct Heartbeat {
    /// The last progress, and since when it has been that.
    last: Arc<Mutex<Option<(Progress, Instant)>>>,
    renewal: Mutex<Option<AbortHandle>>,
}

impl Heartbeat {
    pub(super) fn observe(&self, progress: &Progress) {
        let mut last = self.last.lock();
        if last.as_ref().is_none_or(|(known, _)| known != progress) {
            *last = Some((progress.clone(), Instant::now()));
        }
    }

    pub(super) fn start(&self, client: Client, volumes: Vec<String>) {
        self.stop();
        self.observe(&Progress::default());
        let last = Arc::clone(&self.last);
        let renewal = sampan_util::task::spawn("hold-renewal", async move {
            loop {
                sleep(HOLD_RENEWAL.unsigned_abs()).await;
                if last
                    .lock()
                    .as_ref()
                    .is_some_and(|(_, since)| since.elapsed() > STUCK_AFTER)
                {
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

    pub(super) fn stop(&self) {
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
        let heartbeat = Heartbeat::default();
        heartbeat.start(server.client(), vec!["pv".to_owned()]);
        for (done, is_renewed) in [(1, true), (1, false), (2, true)] {
            server.forget_writes();
            heartbeat.observe(&Progress {
                done,
                ..Progress::default()
            });
            sleep(2 * STUCK_AFTER).await;
            assert_eq!(!server.writes().is_empty(), is_renewed);
        }
    }
}
