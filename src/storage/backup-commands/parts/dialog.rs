//! What a command says to the owner, and asks.

use std::sync::Arc;

use sampan_message::Title;
use sampan_volumes_backup_core::plan::source::Source;
use sampan_volumes_backup_core::snapshot::Snapshot;
use sampan_volumes_backup_core::task::{Extent, Progress};
use sampan_volumes_backup_repository::blocking;

use crate::AppContents;
use crate::parts::heartbeat::LastProgress;

/// A question was not answered in time. Unlike a "no", it always ends the command.
#[derive(Debug, thiserror::Error)]
#[error(
    "nothing was changed, because there was no answer in {minutes} minutes; in a script, add --yes"
)]
pub struct NoAnswer {
    pub minutes: u64,
}

/// The user's terminal.
pub trait Console: Send + Sync {
    fn progress(&self, progress: &Progress);
    fn note(&self, text: &str);
    /// May block. Fails unless the user agrees.
    fn confirm(&self, question: &str) -> anyhow::Result<()>;
    /// Such as `the frozen snapshot 1a2b3c4d of home/photos, taken 3 hours ago`.
    fn describe(&self, snapshot: &Snapshot) -> String;
}

/// A [`Console`] that remembers the last progress, by which a hold is renewed.
#[derive(Clone)]
pub struct Dialog {
    console: Arc<dyn Console>,
    last_progress: LastProgress,
}

impl Dialog {
    pub fn new(console: Arc<dyn Console>) -> Self {
        Self {
            console,
            last_progress: LastProgress::default(),
        }
    }

    /// Prints a line in place of the progress bar.
    pub fn note(&self, text: &str) {
        self.console.note(text);
    }

    /// Fails unless the owner agrees.
    pub async fn ask(&self, question: String) -> anyhow::Result<()> {
        let console = Arc::clone(&self.console);
        blocking(move || console.confirm(&question)).await
    }

    /// Fails at the first question that the owner does not agree to.
    pub async fn ask_all(&self, questions: Vec<String>) -> anyhow::Result<()> {
        for question in questions {
            self.ask(question).await?;
        }
        Ok(())
    }

    pub(crate) fn progress(&self, progress: &Progress) {
        self.last_progress.observe(progress);
        self.console.progress(progress);
    }

    pub(crate) fn phase(&self, phase: &str) {
        self.progress(&Progress {
            phase: phase.to_owned(),
            ..Progress::default()
        });
    }

    pub(crate) fn last_progress(&self) -> LastProgress {
        self.last_progress.clone()
    }

    pub(crate) fn describe_snapshot(&self, snapshot: &Snapshot) -> String {
        self.console.describe(snapshot)
    }

    /// The volumes of `app` are called by their titles.
    pub(crate) fn describe(&self, source: &Source, app: Option<&AppContents>) -> String {
        match source {
            Source::Snapshot(
                snapshot,
                Extent {
                    path: Some(path), ..
                },
            ) => format!("{path} from {}", self.console.describe(snapshot)),
            Source::Snapshot(snapshot, _) => {
                let title = app.and_then(|app| app.title_of(&snapshot.host));
                self.console.describe(&Snapshot {
                    host: title.unwrap_or(&snapshot.host).clone(),
                    ..snapshot.clone()
                })
            }
            Source::Trash(entry) if entry.unclaimed_path.is_some() => format!(
                "the unclaimed data of {} from {}:{}",
                Title::of_key(&entry.claim),
                entry.node,
                entry.path().display()
            ),
            Source::Trash(entry) => format!(
                "the data of {} from the trash, deleted at {:.0}",
                Title::of_key(&entry.claim),
                entry.deleted
            ),
            Source::BeforeUpdate(id) => format!("the copy from before update {id:.8}"),
            Source::Empty(claim) => format!(
                "an EMPTY volume, because {claim} has no snapshot",
                claim = Title::of_key(claim)
            ),
        }
    }
}
