//! Where the report of `sampan status` goes: to the reader line by line, or into one JSON object.

use std::fmt::Display;

use serde_json::{Map, Value, json};

use crate::{colour, print};

#[derive(Default)]
pub(super) struct Output {
    is_json: bool,
    fields: Map<String, Value>,
    lines: Vec<String>,
}

impl Output {
    pub(super) fn new(is_json: bool) -> Self {
        Self {
            is_json,
            ..Self::default()
        }
    }

    /// Whether what is in order gets a summary.
    pub(super) fn is_brief(&self) -> bool {
        !self.is_json && print::is_terminal()
    }

    pub(super) fn say(&mut self, line: impl Display) {
        if self.is_json {
            self.lines.push(line.to_string());
        } else {
            colour::say(line);
        }
    }

    pub(super) fn say_all(&mut self, lines: impl IntoIterator<Item = impl Display>) {
        for line in lines {
            self.say(line);
        }
    }

    /// For lines that grow with the cluster. `what` names them where some are left out.
    pub(super) fn say_first(&mut self, lines: Vec<String>, what: &str) {
        if self.is_brief() {
            self.say_all(super::brief::first(lines, what));
        } else {
            self.say_all(lines);
        }
    }

    /// Adds the keys of `object` to the JSON.
    pub(super) fn record(&mut self, object: Value) {
        if let Value::Object(fields) = object {
            self.fields.extend(fields);
        }
    }

    /// Prints the JSON, also after a failure. What was not reached has no key.
    pub(super) fn finish(mut self, result: &anyhow::Result<()>) {
        if self.is_json {
            let error = result.as_ref().err().map(|error| format!("{error:#}"));
            self.record(json!({"ready": result.is_ok(), "error": error, "text": self.lines}));
            print::say(format_args!("{:#}", Value::Object(self.fields)));
        }
    }
}
