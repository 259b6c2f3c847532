//! Periodically verifies a member's files, so that a corrupt copy is replaced while the other members are intact.

use std::time::Duration;

use super::log_file;
use super::node::Node;
use super::worker::Worker;
use crate::Error;
use crate::sqlite::{Durability, Scrubber};

const MIN_INTERVAL: Duration = Duration::from_secs(120);
/// The average scrub rate: 100 MB are read every 27 minutes.
const BYTES_PER_SECOND: u64 = 64 << 10;

impl Node {
    pub(super) async fn scrub_forever(&self) {
        let files = &self.options.files;
        let mut scrubbers = vec![Scrubber::of_state(files), log_file::scrubber(files)];
        // The files were just verified at startup.
        let mut pause = MIN_INTERVAL / 2;
        loop {
            tokio::time::sleep(pause).await;
            // The thread exists only for the duration of a scrub.
            let Ok(worker) = Worker::spawn("raft-scrub", (), &self.options.disk_io) else {
                continue;
            };
            let scrub = move |(): &mut ()| {
                let sizes: Vec<Result<u64, Error>> =
                    scrubbers.iter_mut().map(Scrubber::run).collect();
                Ok((scrubbers, sizes))
            };
            let Ok((returned, mut sizes)) = worker.run(scrub).await else {
                return;
            };
            scrubbers = returned;
            sizes.push(self.scrub_journal(&worker).await);
            for error in sizes.iter().filter_map(|size| size.as_ref().err()) {
                tracing::warn!(%error, "the scrub failed");
                self.found_damage(error);
            }
            // The first result is the state's. Once that has every entry, a damaged log costs nothing.
            if sizes[0].is_ok() && sizes.iter().any(Result::is_err) {
                self.machine
                    .post(|machine| drop(machine.write(Durability::Synced)));
            }
            let bytes: u64 = sizes.into_iter().flatten().sum();
            pause = MIN_INTERVAL.max(Duration::from_secs(bytes / BYTES_PER_SECOND));
        }
    }

    async fn scrub_journal(&self, worker: &Worker<()>) -> Result<u64, Error> {
        let index = self.log.journal_index().await?;
        let salt = index.salt;
        match worker.run(move |()| index.scrub()).await {
            // A checkpoint has released the frames for overwriting.
            Err(_) if self.log.journal_index().await?.salt != salt => Ok(0),
            result => result,
        }
    }
}
