//! Reads the operation out of a hold of formats 1 to 3, which releases up to 0.7 wrote.
//!
//! Those have no checkpoint. Only the sentence on the held PersistentVolumes names the command, and only this file may
//! know it.

use super::{Checkpoint, Operation, RELEASE};

/// What such a hold says about its operation.
#[derive(Debug, Default)]
pub struct OldHold<'a> {
    /// The values of the hold's annotation on its PersistentVolumes.
    pub reasons: Vec<&'a str>,
    /// It has the plan of an undo.
    pub has_undo: bool,
    /// That undo had only the release left.
    pub is_undone: bool,
}

/// `None` if the volumes name no operation, or differ. Any command can finish such a hold, but none takes it for its
/// own.
pub fn checkpoint(hold: &OldHold<'_>) -> Option<Checkpoint> {
    let operation = if hold.has_undo {
        Operation::Undo
    } else {
        let mut named = hold.reasons.iter().map(|reason| operation_in(reason));
        let first = named.next()??;
        named
            .all(|other| other.as_ref() == Some(&first))
            .then_some(first)?
    };
    Some(Checkpoint {
        operation,
        finished: Vec::new(),
        begun: hold.is_undone.then(|| RELEASE.to_owned()),
    })
}

fn operation_in(reason: &str) -> Option<Operation> {
    let (command, _) = reason.strip_prefix('`')?.rsplit_once("` is under way")?;
    let words = Vec::from_iter(command.split(' '));
    Some(match words[..] {
        ["sampan", "app", "move", _, "-n", _, "--to", to, ..] => {
            Operation::MoveApp { to: to.to_owned() }
        }
        ["sampan", "volume", "move", _, "-n", _, "--to", to, ..] => {
            Operation::MoveVolume { to: to.to_owned() }
        }
        ["sampan", "volume", "convert", ..] => Operation::Convert,
        ["sampan", "volume", "restore", ..] => Operation::Restore,
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn operation_of(commands: &[&str]) -> Option<Operation> {
        let reason =
            |command| format!("`{command}` is under way; if it was interrupted, run it again");
        let reasons = Vec::from_iter(commands.iter().map(reason));
        let hold = OldHold {
            reasons: reasons.iter().map(String::as_str).collect(),
            ..OldHold::default()
        };
        checkpoint(&hold).map(|checkpoint| checkpoint.operation)
    }

    #[test]
    fn the_sentences_of_release_0_7_name_their_operations() {
        let to = || "b".to_owned();
        for (command, operation) in [
            (
                "sampan app move blog -n blog --to b",
                Operation::MoveApp { to: to() },
            ),
            (
                "sampan app move blog -n blog --to b --shared '/a --to c'",
                Operation::MoveApp { to: to() },
            ),
            (
                "sampan volume move a -n default --to b",
                Operation::MoveVolume { to: to() },
            ),
            (
                "sampan volume convert s -n default --to local-path",
                Operation::Convert,
            ),
            (
                "sampan volume restore a -n default --path='volume convert'",
                Operation::Restore,
            ),
        ] {
            assert_eq!(operation_of(&[command]), Some(operation), "{command}");
        }
    }

    #[test]
    fn a_hold_with_other_or_mixed_sentences_is_of_no_operation() {
        let moves = [
            "sampan app move a -n a --to b",
            "sampan app move a -n a --to c",
        ];
        assert_eq!(operation_of(&moves), None);
        assert_eq!(operation_of(&["sampan app move"]), None);
        assert_eq!(operation_of(&[]), None);
    }

    #[test]
    fn an_undo_that_had_only_the_release_left_continues_there() {
        for is_undone in [false, true] {
            let hold = OldHold {
                has_undo: true,
                is_undone,
                ..OldHold::default()
            };
            let found = checkpoint(&hold).map(|found| (found.is_releasing(), found.operation));
            assert_eq!(found, Some((is_undone, Operation::Undo)));
        }
    }
}
