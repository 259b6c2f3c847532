//! Shortens the parts of `sampan status` that grow with the cluster, so that it fits a terminal's screen. Pure.

use sampan_message::command;
use sampan_reasons::status::NODE_LINE;

/// A list of up to this many lines is shown whole.
const MAX_WHOLE: usize = 10;
/// How many entries of a longer list are shown.
pub(crate) const SHOWN: usize = 3;

pub(crate) fn is_long(count: usize) -> bool {
    count > MAX_WHOLE
}

/// The first lines of a long list, and how many more there are of `what`.
pub(super) fn first(mut lines: Vec<String>, what: &str) -> Vec<String> {
    if is_long(lines.len()) {
        let more = lines.split_off(SHOWN).len();
        lines.push(format!("{what}: {more} more; a pipe gets them all"));
    }
    lines
}

/// Counts the lines of nodes that end in `ready_word`, and keeps the first of the others. Other lines stay.
pub(super) fn nodes(lines: Vec<String>, ready_word: &str) -> Vec<String> {
    let is_node = |line: &String| line.starts_with(NODE_LINE);
    let count = lines.iter().filter(|line| is_node(line)).count();
    if !is_long(count) {
        return lines;
    }

    let (mut troubled, mut kept): (Vec<_>, Vec<_>) = lines.into_iter().partition(is_node);
    let ready = format!(": {ready_word}");
    troubled.retain(|line| !line.ends_with(&ready));
    kept.push(format!(
        "nodes: {} of {count} {ready_word}; `{}` has each",
        count - troubled.len(),
        command!("sudo sampan node list")
    ));
    kept.extend(troubled.into_iter().take(SHOWN));
    kept
}

#[cfg(test)]
mod tests {
    use super::*;

    fn report(count: usize) -> Vec<String> {
        let state = |number| match number % 100 {
            7 => "not ready: it is gone",
            _ => "ready",
        };
        let nodes = (0..count).map(|number| format!("{NODE_LINE}n{number}: {}", state(number)));
        std::iter::once("server: ready".to_owned())
            .chain(nodes)
            .collect()
    }

    #[test]
    fn a_large_cluster_shows_only_nodes_with_a_problem() {
        assert_eq!(nodes(report(10), "ready"), report(10));

        let lines = nodes(report(1000), "ready");
        assert_eq!(lines[0], "server: ready");
        assert!(lines[1].starts_with("nodes: 990 of 1000 ready; "));
        let gone = [7, 107, 207].map(|number| format!("node n{number}: not ready: it is gone"));
        assert_eq!(lines[2..], gone);
    }

    #[test]
    fn a_long_list_says_what_it_leaves_out() {
        assert_eq!(first(report(9), "links"), report(9));
        let lines = first(report(20), "links");
        assert_eq!(lines[3..], ["links: 18 more; a pipe gets them all"]);
    }
}
