//! Finds the hold of an interrupted command, and stores the executor's checkpoints in it.

use k8s_openapi::api::core::v1::{ConfigMap, PersistentVolume};
use sampan_client::nodes::annotation;
use sampan_client::{ListParams, ObjectKey};
use sampan_types::keys;
use sampan_volumes::claim_of;
use sampan_volumes_backup_repository::NAMESPACE;
use serde::Deserialize;

use super::{FORMAT, Hold, HoldError, Holds, KEY, STILL_STOPPED};
use crate::parts::operation::legacy::{self, OldHold};
use crate::parts::operation::{Checkpoint, Journal, Operation};

const GIVE_UP_UNDO: &str = "An undo of this claim was interrupted. \
    Unless you run it again, the images may not fit the data, nor one volume another. Give it up?";
const GIVE_UP_RESTORE: &str = "A restore of this claim was interrupted while it replaced the data. \
    Unless you run it again, the app may start on a mix of restored and present data. Give it up?";
const END_HOLD: &str = "Another command has stopped these Pods, and has replaced no data. \
    It was interrupted, or still runs. End it?";

/// The fields that every format has.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Header {
    format: u32,
    namespace: String,
    claims: Vec<String>,
}

impl Holds {
    /// What an interrupted command left for one of these claims, which are of one namespace; or else an empty hold.
    ///
    /// It writes only if that command was replacing PersistentVolumes. The owner has agreed to that, and until it is
    /// finished, the claims cannot be observed.
    pub(crate) async fn open(&self, claims: &[ObjectKey]) -> Result<Hold, HoldError> {
        self.open_to_replace(claims, claims).await
    }

    /// Like [`Self::open`], for a command that takes the data as it finds it, and then lets the Pods start on that.
    pub(crate) async fn open_to_move(&self, claims: &[ObjectKey]) -> Result<Hold, HoldError> {
        self.open_to_replace(claims, &[]).await
    }

    /// Asks first if the command would release half-exchanged data. It gives the `replaced` claims other data.
    async fn open_to_replace(
        &self,
        claims: &[ObjectKey],
        replaced: &[ObjectKey],
    ) -> Result<Hold, HoldError> {
        let mut hold = self.find_hold(claims).await?;
        let keeps_half_restored_data = hold.operation() == Some(&Operation::Restore)
            && hold.is_committed()
            && hold.claims().any(|claim| !replaced.contains(&claim));
        let question = if hold.checkpoint().is_some_and(Checkpoint::is_releasing) {
            None
        } else if hold.record.undo.is_some() {
            Some(GIVE_UP_UNDO)
        } else {
            keeps_half_restored_data.then_some(GIVE_UP_RESTORE)
        };
        if let Some(question) = question {
            // No refusal, because that command cannot be finished if its node has died.
            let answer = self.dialog.ask(question.to_owned()).await;
            answer.map_err(HoldError::Declined)?;
        }
        if !hold.record.replacements.is_empty() {
            self.take_over(&mut hold).await?;
        }
        Ok(hold)
    }

    /// Like [`Self::open`], but only reads.
    pub(crate) async fn find_hold(&self, claims: &[ObjectKey]) -> Result<Hold, HoldError> {
        for (header, config) in self.stored().await? {
            let is_wanted = |name| claims.contains(&ObjectKey::new(&header.namespace, name));
            if header.claims.iter().any(is_wanted) {
                return match header.format {
                    FORMAT => parse(config),
                    1..FORMAT => self.upgrade(parse(config)?).await,
                    _ => Err(HoldError::NewerFormat),
                };
            }
        }
        Ok(Hold::default())
    }

    /// The record of an operation that holds no claim, if it was interrupted; or else an empty one.
    pub(crate) async fn open_for(&self, operation: &Operation) -> Result<Hold, HoldError> {
        for (header, config) in self.stored().await? {
            if header.format == FORMAT && header.claims.is_empty() {
                let hold = parse(config)?;
                if hold.operation() == Some(operation) {
                    return Ok(hold);
                }
            }
        }
        Ok(Hold::default())
    }

    /// The operation that holds the claim.
    pub async fn operation_on(&self, claim: &ObjectKey) -> Result<Option<Operation>, HoldError> {
        let hold = self.find_hold(std::slice::from_ref(claim)).await?;
        Ok(hold.operation().cloned())
    }

    /// For a command that cannot go on, and so would leave the Pods of an interrupted one stopped for good.
    pub(crate) async fn offer_to_end(&self, hold: &mut Hold) {
        if !hold.exists() || hold.is_own {
            return;
        }
        if hold.is_committed() {
            self.dialog.note(STILL_STOPPED);
        } else if self.dialog.ask(END_HOLD.to_owned()).await.is_ok() {
            match self.take_over(hold).await {
                Ok(()) => self.abandon().await,
                Err(error) => self
                    .dialog
                    .note(&format!("warning: the Pods stay stopped: {error}")),
            }
        }
    }

    async fn stored(&self) -> Result<Vec<(Header, ConfigMap)>, HoldError> {
        let labelled = ListParams::labels(keys::VOLUME_HOLD);
        let all: Vec<ConfigMap> = self.client.list(Some(NAMESPACE), &labelled).await?;
        let with_header = |config| Ok((serde_json::from_str(text_of(&config))?, config));
        all.into_iter().map(with_header).collect()
    }

    /// Gives a hold of an earlier release its checkpoint.
    async fn upgrade(&self, mut hold: Hold) -> Result<Hold, HoldError> {
        let mut volumes: Vec<PersistentVolume> =
            self.client.list(None, &ListParams::default()).await?;
        volumes.retain(|volume| hold.claims().any(|claim| Some(claim) == claim_of(volume)));
        let record = &mut hold.record;
        let volumes = volumes.iter().chain(&record.replacements);
        record.checkpoint = legacy::checkpoint(&OldHold {
            reasons: Vec::from_iter(
                volumes.filter_map(|volume| annotation(&volume.metadata, keys::HOLD)),
            ),
            has_undo: record.undo.is_some(),
            is_undone: std::mem::take(&mut record.is_undone),
        });
        Ok(hold)
    }
}

fn text_of(config: &ConfigMap) -> &str {
    let text = config.data.as_ref().and_then(|data| data.get(KEY));
    text.map_or("{}", String::as_str)
}

fn parse(config: ConfigMap) -> Result<Hold, HoldError> {
    Ok(Hold {
        record: serde_json::from_str(text_of(&config))?,
        metadata: config.metadata,
        is_own: false,
    })
}

impl Journal for Holds {
    type Record = Hold;
    type Error = HoldError;

    fn checkpoint<'a>(&self, hold: &'a Hold) -> Option<&'a Checkpoint> {
        hold.checkpoint()
    }

    async fn take_over(&self, hold: &mut Hold) -> Result<(), HoldError> {
        Self::take_over(self, hold).await
    }

    async fn write(
        &self,
        hold: &mut Hold,
        checkpoint: Checkpoint,
        commits: bool,
    ) -> Result<(), HoldError> {
        let operation = &checkpoint.operation;
        if !matches!(operation, Operation::Undo | Operation::Redo) {
            hold.record.undo = None;
        }
        // The next command finds any other operation by its claims, so there is nothing to store while it holds none.
        let is_found = !hold.record.claims.is_empty()
            || matches!(
                operation,
                Operation::Remove { .. } | Operation::Return { .. }
            );
        hold.record.checkpoint = Some(checkpoint);
        if is_found {
            hold.record.is_committed |= commits;
            self.save(hold).await?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
