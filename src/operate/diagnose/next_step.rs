//! Makes the commands in a diagnosis work as typed on a server.
//!
//! The rules write `kubectl` and `sampan`, which suits a user with a kubeconfig of their own. After the installation
//! only root can read the server's, and only `sampan kubectl` finds it.

use crate::facts::Facts;
use crate::problems::Problem;
use crate::report::Diagnosis;

/// Each program, and what to type for it on a server.
const PROGRAMS: [(&str, &str); 2] = [
    ("kubectl ", "sudo sampan kubectl "),
    ("sampan ", "sudo sampan "),
];
/// What precedes a further command in a command line or in its comment.
const SEPARATORS: [&str; 5] = ["| ", "&& ", "xargs -n1 ", ": ", "`"];

/// Whether the reader of a diagnosis types its commands on a server. Messages and the published dashboard assume so.
fn is_for_server(facts: &Facts) -> bool {
    facts.is_passive || facts.local.as_ref().is_some_and(|local| local.is_server)
}

pub(crate) fn adapt_diagnosis(facts: &Facts, diagnosis: &mut Diagnosis) {
    if is_for_server(facts) {
        let finding = &mut diagnosis.finding;
        finding.next = command_on_server(&finding.next);
        finding.cause = sentence_on_server(&finding.cause);
        diagnosis.public_cause = sentence_on_server(&diagnosis.public_cause);
        // The log is quoted as it is.
        let own = finding.evidence.iter_mut();
        for line in own.filter(|line| !line.starts_with("log")) {
            *line = sentence_on_server(line);
        }
    }
}

/// For a next step that the list has put in place of that of the diagnosis.
pub(crate) fn adapt_problem(facts: &Facts, problem: &mut Problem) {
    if is_for_server(facts) {
        problem.next = command_on_server(&problem.next);
    }
}

/// A command line, as it is typed on a server.
fn command_on_server(line: &str) -> String {
    rewrite(line, |before, _| {
        before.is_empty() || SEPARATORS.iter().any(|text| before.ends_with(text))
    })
}

/// A sentence, with its commands as they are typed on a server. In prose, `sampan` may also be the subject.
pub fn sentence_on_server(text: &str) -> String {
    rewrite(text, |before, rest| {
        before.ends_with('`')
            || (before.ends_with(": ")
                && (rest.starts_with("kubectl ") || rest.starts_with("sampan install ")))
    })
}

/// `starts_command` gets the text before the name of a program, and the text from there on.
fn rewrite(text: &str, starts_command: impl Fn(&str, &str) -> bool) -> String {
    let mut rewritten = String::new();
    let mut copied = 0;
    for (index, _) in text.match_indices(['k', 's']) {
        let (before, rest) = text.split_at(index);
        let program = PROGRAMS.iter().find(|(name, _)| rest.starts_with(name));
        if let Some((name, typed)) = program.filter(|_| starts_command(before, rest)) {
            rewritten += &text[copied..index];
            rewritten += typed;
            copied = index + name.len();
        }
    }
    rewritten + &text[copied..]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_command_of_a_line_gets_the_kubeconfig_once() {
        for (line, expected) in [
            ("kubectl get pods", "sudo sampan kubectl get pods"),
            ("sampan app undo a -n b", "sudo sampan app undo a -n b"),
            (
                "kubectl api-resources | xargs -n1 kubectl get",
                "sudo sampan kubectl api-resources | xargs -n1 sudo sampan kubectl get",
            ),
            (
                "sudo sampan install   # or: kubectl delete node ä",
                "sudo sampan install   # or: sudo sampan kubectl delete node ä",
            ),
            (
                "kubectl logs pod/kubectl -n sampan -c main",
                "sudo sampan kubectl logs pod/kubectl -n sampan -c main",
            ),
            ("ip route", "ip route"),
        ] {
            assert_eq!(command_on_server(line), expected);
            assert_eq!(command_on_server(expected), expected);
        }
    }

    #[test]
    fn a_sentence_changes_only_in_its_commands() {
        assert_eq!(
            sentence_on_server(
                "Node a: sampan keeps retrying; see `sampan check`, or run: sampan install --link=wan"
            ),
            "Node a: sampan keeps retrying; see `sudo sampan check`, or run: sudo sampan install --link=wan"
        );
    }
}
