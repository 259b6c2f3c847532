//! What must not be in any output, and the record of where it was.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;

use serde_json::Value;

use super::shell;
use super::values::{FORGED, MARK, MAX_SHOWN_BYTES, Markers, PADDING, TRAP, markers_in};

/// The keys of JSON under which a command is offered.
const COMMAND_KEYS: [&str; 3] = ["next", "command", "wayBack"];

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fault {
    ForgedLine,
    ControlCharacter,
    UnboundedValue,
    /// A value has put a command of its own between backquotes.
    ForgedCommand,
    /// A shell would not read a value in our command as one argument.
    ChangedCommand,
    BrokenReader,
    OtherAppChanged,
}

#[derive(Default)]
pub struct Findings {
    /// An example of each fault, by its reader and its first marker.
    faults: BTreeMap<(Fault, String, Option<usize>), String>,
    /// By reader, the numbers of the markers that it has shown.
    pub shown: BTreeMap<String, BTreeSet<usize>>,
    /// Those of the markers in offered commands.
    pub offered: BTreeSet<usize>,
}

impl Findings {
    pub fn add(&mut self, fault: Fault, reader: &str, example: &str) {
        let entry = self
            .faults
            .entry((fault, reader.to_owned(), markers_in(example).next()));
        entry.or_insert_with(|| example.to_owned());
    }

    pub fn check_text(&mut self, reader: &str, text: &str) {
        self.note_markers(reader, text);
        let too_long = PADDING.repeat(MAX_SHOWN_BYTES + 1);
        for line in text.split('\n') {
            if line.trim_start().starts_with(FORGED) {
                self.add(Fault::ForgedLine, reader, line);
                continue;
            }
            if line.contains(['\x1b', '\r', '\u{202e}']) {
                self.add(Fault::ControlCharacter, reader, line);
            }
            if line.contains(&too_long) {
                self.add(Fault::UnboundedValue, reader, line);
            }
            for command in line.split('`').skip(1).step_by(2) {
                if command == format!("sampan {TRAP}") {
                    self.add(Fault::ForgedCommand, reader, line);
                    break;
                }
                self.check_command(reader, command);
            }
            if let Some(command) = command_line(line) {
                self.check_command(reader, command);
            }
        }
    }

    /// JSON keeps whole values. Only its commands and its sentences are for people.
    pub fn check_json(&mut self, reader: &str, json: &Value) {
        match json {
            Value::String(text) => self.note_markers(reader, text),
            Value::Array(items) => items.iter().for_each(|item| self.check_json(reader, item)),
            Value::Object(entries) => {
                for (key, entry) in entries {
                    match entry.as_str() {
                        Some(text) if COMMAND_KEYS.contains(&key.as_str()) => {
                            self.check_command(reader, text);
                        }
                        Some(text) if key == "cause" => self.check_text(reader, text),
                        _ => self.check_json(reader, entry),
                    }
                }
            }
            _ => {}
        }
    }

    fn check_command(&mut self, reader: &str, command: &str) {
        if !command.contains(MARK) && !command.contains(TRAP) {
            return;
        }
        self.offered.extend(markers_in(command));
        // A value begins with its marker, so a word that has a trap and no marker has broken off it.
        let is_astray = |word: &String| {
            (word.contains(TRAP) && !word.contains(MARK)) || word.starts_with(&format!("--{MARK}"))
        };
        let is_cut = ["…", "..."].iter().any(|cut| command.ends_with(cut));
        if is_cut || !shell::words(command).is_ok_and(|words| !words.iter().any(is_astray)) {
            self.add(Fault::ChangedCommand, reader, command);
        }
    }

    fn note_markers(&mut self, reader: &str, text: &str) {
        let shown = self.shown.entry(reader.to_owned()).or_default();
        shown.extend(markers_in(text));
    }

    /// Empty if nothing was found.
    pub fn report(&self, markers: &Markers) -> String {
        let mut report = String::new();
        for ((fault, reader, _), example) in &self.faults {
            let fields =
                BTreeSet::from_iter(markers_in(example).map(|number| markers.field(number)));
            let example = example.replace(&PADDING.repeat(50), "");
            let example = format!("{example:?}");
            let _ = writeln!(
                report,
                "{fault:?} in `{reader}`, with {fields:?}:\n    {example:.700}"
            );
        }
        report
    }

    pub fn faults(&self) -> Vec<Fault> {
        Vec::from_iter(self.faults.keys().map(|(fault, ..)| *fault))
    }
}

/// The command that a line offers without backquotes: after a label, in a column, or as the whole line.
fn command_line(line: &str) -> Option<&str> {
    let line = line.trim_start();
    let labelled = ["next:", "Next:"]
        .iter()
        .find_map(|label| line.strip_prefix(label));
    labelled.or_else(|| {
        let after =
            |gap: &'static str| line.match_indices(gap).map(|(index, _)| &line[index + 2..]);
        let mut rests = [line].into_iter().chain(after(": ")).chain(after("  "));
        rests.find(|rest| {
            let programs = ["sudo ", "sampan ", "kubectl "];
            let arguments = programs
                .iter()
                .find_map(|program| rest.strip_prefix(program));
            arguments.is_some_and(|arguments| arguments.starts_with(char::is_lowercase))
        })
    })
}

#[test]
fn each_check_tells_a_fault_from_its_mend() {
    use super::values::Form;
    use sampan_util::text::{bounded, shell_word};

    let [mixed, shell, long] = [Form::Mixed, Form::Shell, Form::Long].map(|form| form.value(1));
    let plain = shell.replace('`', "");
    let value = plain.trim_start_matches('-');
    #[rustfmt::skip]
    let cases = [
        (format!("a\n  {FORGED}"), Some(Fault::ForgedLine)),
        ("a\x1b[2J".to_owned(), Some(Fault::ControlCharacter)),
        (long.clone(), Some(Fault::UnboundedValue)),
        (bounded(&long, MAX_SHOWN_BYTES), None),
        (format!("claim {shell} is lost"), Some(Fault::ForgedCommand)),
        (format!("claim {plain} is lost"), None),
        (format!("  next: kubectl get {value}"), Some(Fault::ChangedCommand)),
        (format!("see `kubectl get '{value}'`"), Some(Fault::ChangedCommand)),
        (format!("To see it: sudo sampan why \"{value}\""), Some(Fault::ChangedCommand)),
        (format!("Next: kubectl get {}", shell_word(&plain)), Some(Fault::ChangedCommand)),
        (format!("Next: kubectl get {:.40}", shell_word(&mixed)), Some(Fault::ChangedCommand)),
        (format!("Next: kubectl get {} {}", shell_word(value), shell_word(&mixed)), None),
    ];
    for (text, expected) in cases {
        let mut findings = Findings::default();
        findings.check_text("reader", &text);
        assert_eq!(findings.faults(), Vec::from_iter(expected), "{text}");
    }
}
