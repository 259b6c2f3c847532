//! Reads what restic prints: its progress, its result and its errors.

use std::collections::{BTreeSet, VecDeque};
use std::io;
use std::path::Path;
use std::time::Instant;

use serde_json::Value;

use crate::Repository;
use crate::control::Control;
use crate::listing::ListingGap;
use crate::slow_link::PackFailures;

const MAX_MESSAGE_LINES: usize = 4;

pub(super) enum Line {
    Output(String),
    Error(String),
    OutputEnded,
}

/// What restic has printed.
#[derive(Default)]
pub(super) struct Transcript {
    /// Its credentials are redacted too.
    pub(super) source: Option<Repository>,
    pub(super) output: String,
    pub(super) errors: VecDeque<String>,
    pub(super) is_open: bool,
    pub(super) failed_opens: u32,
    pub(super) is_disk_full: bool,
    has_unreadable_file: bool,
    /// The files for whose error restic 0.14 gives no cause.
    unexplained_files: BTreeSet<String>,
    pub(super) damaged_files: BTreeSet<String>,
    pub(super) skipped_snapshots: BTreeSet<String>,
    pub(super) has_failed_listing: bool,
    pub(super) pack_failures: PackFailures,
}

impl Transcript {
    pub(super) fn new(source: Option<Repository>) -> Self {
        Self {
            source,
            ..Self::default()
        }
    }

    /// restic counts its errors only if it got to the end.
    pub(super) fn has_restored_the_rest(&self) -> bool {
        !self.damaged_files.is_empty()
            && !self.is_disk_full
            && self
                .errors
                .iter()
                .any(|line| line.starts_with("There were "))
    }

    /// Whether each file that a backup in `directory` has left out was deleted meanwhile.
    pub(super) fn lacks_only_vanished(&self, directory: Option<&Path>) -> bool {
        let is_gone = |file: &String| {
            let found = directory
                .unwrap_or(Path::new(""))
                .join(file)
                .symlink_metadata();
            // A name that is not UTF-8 has lost bytes in the JSON.
            !file.contains(char::REPLACEMENT_CHARACTER)
                && found.is_err_and(|error| error.kind() == io::ErrorKind::NotFound)
        };
        !self.has_unreadable_file && self.unexplained_files.iter().all(is_gone)
    }

    pub(super) fn add(&mut self, line: Line, control: &Control) {
        match line {
            Line::Output(line) if line.contains(r#""message_type":"status""#) => {
                let status: Value = serde_json::from_str(&line).unwrap_or_default();
                control.advance(status["bytes_done"].as_u64().unwrap_or(0));
                self.is_open = true;
            }
            Line::Output(line) => self.output.extend([line.as_str(), "\n"]),
            Line::Error(line) => self.add_error(&line),
            Line::OutputEnded => {}
        }
    }

    fn add_error(&mut self, line: &str) {
        let json: Value = serde_json::from_str(line).unwrap_or_default();
        let text = match json["item"].as_str() {
            Some(item) => {
                // 0.14 prints the error number, later versions a message.
                let error = json["error"].to_string();
                if error == "{}" {
                    self.unexplained_files.insert(item.to_owned());
                } else if !error.contains("no such file") && json["error"]["Err"] != libc::ENOENT {
                    self.has_unreadable_file = true;
                }
                format!(
                    "{item}: {}",
                    json["error"]["message"].as_str().unwrap_or(&error)
                )
            }
            None => json["message"].as_str().unwrap_or(line).to_owned(),
        };
        self.failed_opens += u32::from(text.contains("<config/") && text.contains("retrying"));
        self.pack_failures.add(&text, Instant::now());
        self.is_disk_full |= text.contains("no space left on device");
        if let Some(rest) = text.strip_prefix("ignoring error for ") {
            self.damaged_files
                .insert(rest.split(": ").next().unwrap_or(rest).to_owned());
        }
        match ListingGap::parse(&text) {
            Some(ListingGap::Snapshot(id)) => _ = self.skipped_snapshots.insert(id),
            Some(ListingGap::Unknown) => self.has_failed_listing = true,
            None => {}
        }
        let is_noise = |line: &&str| {
            line.is_empty()
                || line.starts_with("Is there a repository")
                || line.contains("`unlock` command")
                || line.starts_with("storage ID")
        };
        // A stack trace would push the message out.
        let is_trace = |line: &&str| {
            line.starts_with(['\t', ' '])
                || line.starts_with("github.com/")
                || line.starts_with("main.")
                || line.starts_with("runtime.")
        };
        for line in text
            .lines()
            .filter(|line| !is_noise(line) && !is_trace(line))
        {
            if self.errors.len() == MAX_MESSAGE_LINES {
                self.errors.pop_front();
            }
            self.errors.push_back(
                line.trim_start_matches("Fatal: ")
                    .replace(char::is_control, ""),
            );
        }
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    pub(in crate::restic) fn transcript(errors: &str) -> Transcript {
        let mut transcript = Transcript::default();
        errors.lines().for_each(|line| transcript.add_error(line));
        transcript
    }

    #[test]
    fn a_deleted_file_is_not_an_unreadable_one() {
        for (error, is_unreadable) in [
            (r#"{"Op":"lstat","Path":"x","Err":2}"#, false),
            (r#"{"message":"lstat x: no such file or directory"}"#, false),
            (r#"{"Op":"read","Path":"x","Err":5}"#, true),
        ] {
            let line = format!(r#"{{"message_type":"error","error":{error},"item":"x"}}"#);
            assert_eq!(
                transcript(&line).has_unreadable_file,
                is_unreadable,
                "{error}"
            );
        }
    }

    #[test]
    fn an_error_without_a_cause_is_excused_only_if_its_file_is_gone() {
        for (item, is_gone) in [("self", false), ("gone", true)] {
            let line = format!(r#"{{"message_type":"error","error":{{}},"item":"{item}"}}"#);
            assert_eq!(
                transcript(&line).lacks_only_vanished(Some(Path::new("/proc"))),
                is_gone
            );
        }
    }
}
