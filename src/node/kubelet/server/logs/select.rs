//! Applies a request's log options: stream, start time, timestamps and byte limit.

use super::entry::LogEntry;
use super::{LogOptions, LogStream};
use jiff::Timestamp;

/// How much of one stream waits for the end of the other's line.
const MAX_HELD_BYTES: usize = 1 << 20;

/// Takes lines of a log in their order and yields what is to be sent.
///
/// The runtime splits a long line into entries, and those of the other stream may come between them. They are held back
/// until that line is whole.
#[derive(Debug, Clone)]
pub struct LogFilter {
    stream: LogStream,
    timestamps: bool,
    since: Option<Timestamp>,
    remaining: u64,
    /// Without `follow`, `tailLines` also excludes what is written while the log is read.
    remaining_lines: u64,
    /// The stream whose line is unfinished. Without one, the next entry starts a line, and so gets the timestamp prefix.
    open_line: Option<LogStream>,
    /// Entries of the other stream, as in the log.
    held: Vec<u8>,
}

impl LogFilter {
    pub fn new(options: &LogOptions) -> Self {
        Self {
            stream: options.stream,
            timestamps: options.timestamps,
            since: options.since,
            remaining: options.limit_bytes.unwrap_or(u64::MAX),
            remaining_lines: options
                .tail_lines
                .filter(|_| !options.follow)
                .unwrap_or(u64::MAX),
            open_line: None,
            held: Vec::new(),
        }
    }

    /// Appends the selected output for a line. Skips lines that are not in CRI format.
    pub fn add(&mut self, line: &[u8], out: &mut Vec<u8>) {
        let Some(entry) = LogEntry::parse(line) else {
            tracing::debug!(bytes = line.len(), "unreadable line in a container's log");
            return;
        };
        if self.is_full() {
            return;
        }
        self.remaining_lines -= 1;
        if self.open_line.is_some_and(|open| open != stream_of(&entry)) {
            self.held.extend_from_slice(line);
        } else {
            self.show(&entry, out);
        }
        if self.open_line.is_none() || self.held.len() > MAX_HELD_BYTES {
            self.release(out);
        }
    }

    pub fn is_holding(&self) -> bool {
        !self.held.is_empty()
    }

    /// Appends what is held back, even if the other stream's line is still unfinished.
    pub fn release(&mut self, out: &mut Vec<u8>) {
        let held = std::mem::take(&mut self.held);
        let lines = held.split_inclusive(|byte| *byte == b'\n');
        for entry in lines.filter_map(LogEntry::parse) {
            self.show(&entry, out);
        }
    }

    fn show(&mut self, entry: &LogEntry<'_>, out: &mut Vec<u8>) {
        let begins = self.open_line.is_none();
        self.open_line = (!entry.content.ends_with(b"\n")).then(|| stream_of(entry));
        if !self.wants(entry) {
            return;
        }
        if self.timestamps && begins {
            self.write(format!("{} ", entry.full_time()).as_bytes(), out);
        }
        self.write(entry.content, out);
    }

    /// The limit of bytes or lines is reached: nothing more will be shown.
    pub fn is_full(&self) -> bool {
        self.remaining == 0 || self.remaining_lines == 0
    }

    fn wants(&self, entry: &LogEntry<'_>) -> bool {
        let stream = self.stream == LogStream::All || self.stream == stream_of(entry);
        let old = |since| entry.timestamp().is_some_and(|time| time < since);
        stream && !self.since.is_some_and(old)
    }

    fn write(&mut self, bytes: &[u8], out: &mut Vec<u8>) {
        let fitting = usize::try_from(self.remaining).unwrap_or(usize::MAX);
        let bytes = &bytes[..bytes.len().min(fitting)];
        out.extend_from_slice(bytes);
        self.remaining -= bytes.len() as u64;
    }
}

fn stream_of(entry: &LogEntry<'_>) -> LogStream {
    if entry.is_stderr {
        LogStream::Stderr
    } else {
        LogStream::Stdout
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    const LOG: [&str; 4] = [
        "2026-01-01T00:00:01Z stdout F one\n",
        "2026-01-01T00:00:02Z stdout P tw\n",
        "2026-01-01T00:00:03Z stdout F o\n",
        "2026-01-01T00:00:04Z stderr F bad\n",
    ];

    fn shown(options: &LogOptions) -> String {
        let mut selection = LogFilter::new(options);
        let mut out = Vec::new();
        for line in LOG {
            selection.add(line.as_bytes(), &mut out);
        }
        String::from_utf8(out).unwrap()
    }

    #[test]
    fn each_option_selects() {
        let all = LogOptions::default();
        assert_eq!(shown(&all), "one\ntwo\nbad\n");
        let since = Some("2026-01-01T00:00:04Z".parse().unwrap());
        assert_eq!(
            shown(&LogOptions {
                since,
                ..all.clone()
            }),
            "bad\n"
        );
        let stream = LogStream::Stdout;
        assert_eq!(
            shown(&LogOptions {
                stream,
                ..all.clone()
            }),
            "one\ntwo\n"
        );
        let limit_bytes = Some(6);
        assert_eq!(
            shown(&LogOptions {
                limit_bytes,
                ..all.clone()
            }),
            "one\ntw"
        );
        let timed = LogOptions {
            timestamps: true,
            ..all
        };
        assert_eq!(
            shown(&timed),
            "2026-01-01T00:00:01.000000000Z one\n\
             2026-01-01T00:00:02.000000000Z two\n\
             2026-01-01T00:00:04.000000000Z bad\n"
        );
    }

    fn add_all(selection: &mut LogFilter, entries: &[&str]) -> String {
        let mut out = Vec::new();
        for entry in entries {
            let line = format!("2026-01-01T00:00:01Z {entry}\n");
            selection.add(line.as_bytes(), &mut out);
        }
        String::from_utf8(out).unwrap()
    }

    #[test]
    fn a_line_of_the_other_stream_does_not_split_a_long_one() {
        let entries = [
            "stdout P a",
            "stderr F 1",
            "stderr P 2",
            "stdout F b",
            "stdout F c",
            "stderr F 3",
        ];
        let mut selection = LogFilter::new(&LogOptions::default());
        assert_eq!(add_all(&mut selection, &entries), "ab\n1\n23\nc\n");
    }

    #[test]
    fn a_line_that_never_ends_holds_back_only_so_much() {
        let mut selection = LogFilter::new(&LogOptions::default());
        let long = format!("stderr F {}", "x".repeat(MAX_HELD_BYTES));
        assert_eq!(add_all(&mut selection, &["stdout P a", "stderr F 1"]), "a");
        assert!(add_all(&mut selection, &[&long]).starts_with("1\nxxx"));
        assert_eq!(add_all(&mut selection, &["stderr F 2"]), "2\n");
    }

    #[test]
    fn a_tail_that_is_not_followed_does_not_grow_with_the_log() {
        let mut options = LogOptions {
            tail_lines: Some(1),
            ..LogOptions::default()
        };
        assert_eq!(shown(&options), "one\n");
        options.follow = true;
        assert_eq!(shown(&options), "one\ntwo\nbad\n");
    }
}
