//! The executor of restore, undo, redo, move, remove and convert.
//!
//! A command observes the cluster and returns a [`Plan`] of typed steps. The owner is asked about those steps, which
//! gives a [`Confirmed`] plan, and only that can be [executed](execute). Before each step the executor records a
//! [`Checkpoint`].
//!
//! A command that is run again observes and plans again, because nodes may have died meanwhile. The checkpoint then
//! says at which of those steps it continues.

pub mod legacy;
#[cfg(test)]
pub(crate) mod tests;

use serde::{Deserialize, Serialize};

/// The name of the step that lets the Pods start and deletes the record.
pub const RELEASE: &str = "release";

/// What the owner has asked for. It is stored.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "camelCase")]
pub enum Operation {
    Restore,
    /// Brings back what a namespace has lost, such as a removed app.
    Return {
        namespace: String,
    },
    Undo,
    Redo,
    MoveApp {
        to: String,
    },
    MoveVolume {
        to: String,
    },
    Remove {
        namespace: String,
        app: String,
    },
    Convert,
}

/// An operation and its position. It is stored.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Checkpoint {
    pub operation: Operation,
    /// The names of the steps that have ended.
    pub finished: Vec<String>,
    /// The step after those, of which nothing, a part or all may have happened. Releases up to 0.7 did not record it.
    pub begun: Option<String>,
}

impl Checkpoint {
    /// Whether Pods may have started, and written to the new data.
    pub fn is_releasing(&self) -> bool {
        self.begun.as_deref() == Some(RELEASE)
    }
}

/// What a step leaves behind if the command ends inside it or after it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Effect {
    /// Nothing that needs a record: it can stay, such as a snapshot, or the next run sees in the cluster what is left
    /// to do.
    Harmless,
    /// Giving up takes it back, such as a stop of Pods.
    Reversible,
    /// Data may be half exchanged, so the Pods stay stopped until a command has finished.
    Irreversible,
}

/// Whether a step that was begun, but not finished, can be repeated.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Repeat {
    /// It can. Neither it nor a later step needs a result that an earlier step has left in memory.
    Alone,
    /// Not by itself, because what earlier steps have prepared may be used up or outdated. Those run again first.
    FromStart,
}

pub trait Step {
    /// Identifies the step in a checkpoint. It is unique in its plan, and differs between steps that do different
    /// things.
    fn name(&self) -> String;
    fn effect(&self) -> Effect;
    fn repeat(&self) -> Repeat;
}

/// Carries out the steps of one command. `R` is the record of the [`Journal`].
pub trait Runner<R> {
    type Step: Step;

    fn run(
        &mut self,
        step: &Self::Step,
        record: &mut R,
    ) -> impl Future<Output = anyhow::Result<()>>;
}

/// Keeps checkpoints where they outlive the command.
pub trait Journal {
    type Record;
    type Error: std::error::Error + Send + Sync + 'static;

    fn checkpoint<'a>(&self, record: &'a Self::Record) -> Option<&'a Checkpoint>;

    /// Makes this command the owner of a stored record, so that the next write of an earlier one fails.
    fn take_over(&self, record: &mut Self::Record)
    -> impl Future<Output = Result<(), Self::Error>>;

    /// With `commits`, the operation cannot be given up any more.
    fn write(
        &self,
        record: &mut Self::Record,
        checkpoint: Checkpoint,
        commits: bool,
    ) -> impl Future<Output = Result<(), Self::Error>>;
}

/// The steps of an operation, and the one at which it starts or continues.
#[derive(Debug)]
pub struct Plan<S> {
    operation: Operation,
    steps: Vec<S>,
    start: usize,
}

impl<S: Step> Plan<S> {
    /// `interrupted` is what an earlier command has recorded.
    pub fn new(operation: Operation, steps: Vec<S>, interrupted: Option<&Checkpoint>) -> Self {
        let own = interrupted.filter(|checkpoint| checkpoint.operation == operation);
        Self {
            start: own.and_then(|own| continuation(&steps, own)).unwrap_or(0),
            operation,
            steps,
        }
    }

    /// Those that are left to do.
    pub fn steps(&self) -> &[S] {
        &self.steps[self.start..]
    }

    /// `ask` words its questions from the steps that are left, and fails unless the owner agrees.
    pub async fn confirm<E, Answer: Future<Output = Result<(), E>>>(
        self,
        ask: impl FnOnce(&[S]) -> Answer,
    ) -> Result<Confirmed<S>, E> {
        ask(self.steps()).await?;
        Ok(Confirmed(self))
    }
}

/// The index of the step that was begun, if the operation can continue with it.
fn continuation<S: Step>(steps: &[S], checkpoint: &Checkpoint) -> Option<usize> {
    let begun = checkpoint.begun.as_ref()?;
    let index = steps.iter().position(|step| step.name() == *begun)?;
    // The new plan may have work that the interrupted one lacked.
    let is_finished = |step: &S| checkpoint.finished.contains(&step.name());
    (steps[index].repeat() == Repeat::Alone && steps[..index].iter().all(is_finished))
        .then_some(index)
}

/// A plan that the owner has agreed to.
#[derive(Debug)]
pub struct Confirmed<S>(Plan<S>);

/// Runs the steps that are left, up to the first that fails. The record is deleted by a step, and otherwise stays.
pub async fn execute<J: Journal, R: Runner<J::Record>>(
    Confirmed(plan): Confirmed<R::Step>,
    journal: &J,
    record: &mut J::Record,
    runner: &mut R,
) -> anyhow::Result<()> {
    journal.take_over(record).await?;
    for (index, step) in plan.steps.iter().enumerate().skip(plan.start) {
        // Another operation keeps its record while this one has changed nothing.
        let recorded = journal.checkpoint(record);
        let is_recorded = recorded.is_some_and(|recorded| recorded.operation == plan.operation);
        if is_recorded || step.effect() != Effect::Harmless {
            let checkpoint = Checkpoint {
                operation: plan.operation.clone(),
                finished: plan.steps[..index].iter().map(Step::name).collect(),
                begun: Some(step.name()),
            };
            let commits = step.effect() == Effect::Irreversible;
            journal.write(record, checkpoint, commits).await?;
        }
        runner.run(step, record).await?;
    }
    Ok(())
}
