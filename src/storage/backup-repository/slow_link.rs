//! Adapts restic to a link that is slow and drops.
//!
//! restic cannot resume a file, so each pack has to fit between two drops that reset its connection. By default five packs
//! of 16 MiB share the link.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use crate::restic::Call;

/// The retries of one pack within this time belong to the same drop.
const SAME_DROP: Duration = Duration::from_secs(5);

/// The options for the smallest packs, on as few connections as the subcommand allows.
pub fn options(call: &Call<'_>) -> Vec<String> {
    let mut options = vec!["--pack-size=4".to_owned()];
    let has_local_source = call
        .source
        .is_some_and(|source| source.directory().is_some());
    let connections = match call.arguments.first().copied() {
        Some("backup" | "restore") => 1,
        // The limit applies to the source too, and version 0.14 reads nothing from one with a single connection.
        Some("copy") if has_local_source => 1,
        Some("copy" | "prune" | "check" | "dump") => 2,
        // The others move only small files.
        _ => return options,
    };
    for backend in ["rest", "s3", "sftp"] {
        options.push(format!("--option={backend}.connections={connections}"));
    }
    options
}

/// Reads restic's retries, to find a pack that two drops have interrupted.
#[derive(Default)]
pub(super) struct PackFailures {
    /// By request, when it last failed.
    failed_at: HashMap<String, Instant>,
    pub(super) is_pack_too_large: bool,
}

impl PackFailures {
    pub fn add(&mut self, line: &str, now: Instant) {
        let Some((request, reason)) = line.split_once(" returned error, retrying") else {
            return;
        };
        // A connection that was never opened says nothing about the size.
        let is_cut = !reason.contains("dial tcp")
            && ["read tcp", "write tcp", "EOF", "connection", "timeout"]
                .iter()
                .any(|phrase| reason.contains(phrase));
        if is_cut && request.contains("(<data/") {
            let before = self.failed_at.insert(request.to_owned(), now);
            self.is_pack_too_large |= before.is_some_and(|before| now - before > SAME_DROP);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Repository;

    #[test]
    fn no_subcommand_gets_fewer_connections_than_it_needs() {
        for (subcommand, address, expected) in [
            ("backup", "", Some("1")),
            ("prune", "", Some("2")),
            ("copy", "/mnt/usb", Some("1")),
            ("copy", "rest:http://nas/", Some("2")),
            ("snapshots", "", None),
        ] {
            let source = Repository {
                address: address.to_owned(),
                ..Repository::default()
            };
            let options = options(&Call {
                arguments: &[subcommand],
                source: (subcommand == "copy").then_some(&source),
                ..Call::default()
            });
            let connections = options
                .iter()
                .find_map(|option| option.strip_prefix("--option=rest.connections="));
            assert_eq!(connections, expected, "{subcommand} {address}");
        }
    }

    #[test]
    fn only_a_pack_that_two_drops_have_cut_is_too_large() {
        const RESET: &str =
            "write tcp 192.0.2.1:4->192.0.2.2:8000: write: connection reset by peer";
        for (second_request, reason, seconds, expected) in [
            ("Save(<data/ab12>)", RESET, 20, true),
            ("Save(<data/ab12>)", RESET, 1, false),
            ("Save(<data/cd34>)", RESET, 20, false),
            (
                "Save(<data/ab12>)",
                "dial tcp 192.0.2.2:8000: connect: connection refused",
                20,
                false,
            ),
            (
                "Save(<data/ab12>)",
                "server response unexpected: 507 Insufficient Storage",
                20,
                false,
            ),
        ] {
            let line = |request| format!("{request} returned error, retrying after 1s: {reason}");
            let began = Instant::now();
            let mut failures = PackFailures::default();
            failures.add(&line("Save(<data/ab12>)"), began);
            failures.add(&line(second_request), began + Duration::from_secs(seconds));
            assert_eq!(
                failures.is_pack_too_large, expected,
                "{second_request} {reason} {seconds}"
            );
        }
    }
}
