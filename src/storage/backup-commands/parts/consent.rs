//! Asks the questions of a command that may have found the hold of an interrupted one.

use crate::parts::hold::Hold;
use crate::{Dialog, Holds};

/// Fails unless the owner agrees to all. A refusal leaves that hold's Pods stopped, so the owner hears of them then.
pub(crate) async fn ask(
    holds: &Holds,
    dialog: &Dialog,
    hold: &mut Hold,
    questions: Vec<String>,
) -> anyhow::Result<()> {
    let answer = dialog.ask_all(questions).await;
    if answer.is_err() {
        holds.offer_to_end(hold).await;
    }
    answer
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::sync::Arc;

    use sampan_client::testing::FakeServer;
    use sampan_volumes_backup_core::snapshot::Snapshot;
    use sampan_volumes_backup_core::task::Progress;

    use super::*;
    use crate::Console;
    use crate::parts::operation::{Checkpoint, Journal as _, Operation};

    /// Declines only the question "no".
    struct Owner;

    impl Console for Owner {
        fn progress(&self, _: &Progress) {}

        fn note(&self, _: &str) {}

        fn confirm(&self, question: &str) -> anyhow::Result<()> {
            anyhow::ensure!(question != "no", "declined");
            Ok(())
        }

        fn describe(&self, snapshot: &Snapshot) -> String {
            snapshot.id.clone()
        }
    }

    #[tokio::test]
    async fn only_a_refusal_offers_to_end_the_interrupted_command() {
        for (question, agrees) in [("yes", true), ("no", false)] {
            let (server, dialog) = (FakeServer::new(), Dialog::new(Arc::new(Owner)));
            let holds = Holds::new(server.client(), dialog.clone());
            let operation = Operation::Return {
                namespace: "home".to_owned(),
            };
            let checkpoint = Checkpoint {
                operation: operation.clone(),
                finished: Vec::new(),
                begun: None,
            };
            holds
                .write(&mut Hold::default(), checkpoint, false)
                .await
                .unwrap();

            let mut hold = holds.open_for(&operation).await.unwrap();
            let answer = ask(&holds, &dialog, &mut hold, vec![question.to_owned()]).await;
            assert_eq!(answer.is_ok(), agrees);
            assert_eq!(holds.open_for(&operation).await.unwrap().exists(), agrees);
        }
    }
}
