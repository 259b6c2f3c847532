//! The log backend: one thread writes events to a file in batches.

use std::io::{self, Write as _};
use std::path::Path;

use jiff::Timestamp;

use super::file::{Limits, LogFile};
use super::queue::{Loss, Mode, Queue, QueueCapacity, QueueReceiver};

/// The size at which a batch of lines is written.
const BATCH_BYTES: usize = 256 * 1024;

/// `-` is the standard output.
pub const STANDARD_OUTPUT: &str = "-";

enum Output {
    File(Box<LogFile>),
    StandardOutput,
}

impl Output {
    fn write(&mut self, lines: &[u8]) -> io::Result<()> {
        match self {
            Self::File(file) => file.write(lines, Timestamp::now()),
            Self::StandardOutput => {
                let mut out = io::stdout().lock();
                out.write_all(lines)?;
                out.flush()
            }
        }
    }
}

/// `room` limits the queue only in batch mode; in blocking modes it holds at most one event per request in flight.
pub fn open(path: &Path, limits: Limits, mode: Mode, room: QueueCapacity) -> io::Result<Queue> {
    let output = match path.to_str() {
        Some(STANDARD_OUTPUT) => Output::StandardOutput,
        _ => Output::File(Box::new(LogFile::open(path, limits)?)),
    };
    let room = match mode {
        Mode::Batch => room,
        Mode::Blocking | Mode::BlockingStrict => QueueCapacity::UNBOUNDED,
    };
    let (queue, outlet) = Queue::new("log", mode, room);
    let writer = Writer {
        output,
        outlet,
        broken: false,
    };
    std::thread::Builder::new()
        .name("audit-log".to_owned())
        .spawn(move || writer.run())?;
    Ok(queue)
}

struct Writer {
    output: Output,
    outlet: QueueReceiver,
    /// The last line may have been written only partially.
    broken: bool,
}

impl Writer {
    /// Runs until all senders are dropped.
    fn run(mut self) {
        while let Some(first) = self.outlet.entries.blocking_recv() {
            let mut lines = if self.broken { vec![b'\n'] } else { Vec::new() };
            let mut told = Vec::new();
            let (mut events, mut bytes) = (0, 0);
            let mut next = Some(first);
            while let Some(entry) = next {
                events += usize::from(!entry.line.is_empty());
                bytes += entry.line.len();
                lines.extend_from_slice(&entry.line);
                told.extend(entry.written);
                next = match lines.len() < BATCH_BYTES {
                    true => self.outlet.entries.try_recv().ok(),
                    false => None,
                };
            }
            let written = events == 0 || self.write(&lines, events);
            self.outlet.counts.gone(events, bytes);
            for one in told {
                // The receiver may have been dropped.
                let _heard = one.send(written);
            }
        }
    }

    fn write(&mut self, lines: &[u8], events: usize) -> bool {
        let result = self.output.write(lines);
        self.broken = result.is_err();
        if let Err(error) = result {
            let counts = &self.outlet.counts;
            counts.lose(events, Loss::Failed, &error.to_string());
        }
        !self.broken
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use bytes::Bytes;

    use super::*;

    #[tokio::test]
    async fn who_waits_finds_the_event_written() {
        let folder = std::env::temp_dir().join(format!("sampan-audit-log-{}", std::process::id()));
        let path = folder.join("audit.log");
        let log = open(
            &path,
            Limits::default(),
            Mode::Blocking,
            QueueCapacity::UNBOUNDED,
        )
        .unwrap();
        let mut expected = String::new();
        for number in 0..100 {
            let line = format!("{number}\n");
            expected.push_str(&line);
            let receipt = log.write(line.into());
            if number % 10 == 0 {
                assert!(receipt.settled().await);
                assert_eq!(std::fs::read_to_string(&path).unwrap(), expected);
            }
        }
        log.flush().await;
        assert_eq!(std::fs::read_to_string(&path).unwrap(), expected);
        assert_eq!(log.lost(Loss::Failed), 0);
        std::fs::remove_dir_all(folder).unwrap();
    }

    #[tokio::test]
    async fn what_cannot_be_written_is_counted() {
        let full = Path::new("/dev/full");
        let line = Bytes::from_static(b"a\n");
        for (mode, permits) in [(Mode::BlockingStrict, false), (Mode::Batch, true)] {
            let log = open(full, Limits::default(), mode, QueueCapacity::UNBOUNDED).unwrap();
            assert_eq!(log.write(line.clone()).permits().await, permits);
            log.flush().await;
            assert_eq!(log.lost(Loss::Failed), 1);
        }
    }
}
