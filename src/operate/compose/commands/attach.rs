//! Connects this process's streams to the command of `run`, without losing a byte.
//!
//! A client misses what a container writes before it attaches, and containerd 1.6 drops what is still buffered when the
//! container exits. So a shell starts the command only for an attached client, marks the end of its output, and stays.

use std::io::{self, Read, Write};
use std::process::{Command, Stdio};
use std::thread;

/// Waits for the empty line that [`attach`] sends first. Ends both streams with `\x01`, `$0` and the exit code.
const AS_CHILD: &str = r#"read -r _ || exit 125; exec 3<&0; exec "$@" <&3 3<&- &
trap 'kill $!; wait; exit 143' TERM; wait $!; set -- $?
printf '\001%s%03d' "$0" $1; printf '\001%s%03d' "$0" $1 >&2; sleep 600 & wait"#;
/// For s6-overlay, which refuses to run as a child.
const AS_PID_1: &str = r#"read -r _ || exit 125; exec "$@""#;
/// Waits for the size of the terminal, which kubectl sends once it has attached.
const ON_TERMINAL: &str =
    r#"trap : WINCH; { sleep 10 & wait; kill $!; wait; } 2>/dev/null; exec "$@""#;
const CODE_DIGITS: usize = 3;
/// The entrypoint of s6-overlay.
pub(super) const S6_INIT: &str = "/init";

/// The words that go before a command. The last is the marker, which is empty unless the shell writes one.
pub(super) fn shell<'a>(
    has_terminal: bool,
    program: Option<&str>,
    marker: &'a str,
) -> [&'a str; 4] {
    if has_terminal {
        ["/bin/sh", "-c", ON_TERMINAL, ""]
    } else if program == Some(S6_INIT) {
        ["/bin/sh", "-c", AS_PID_1, ""]
    } else {
        ["/bin/sh", "-c", AS_CHILD, marker]
    }
}

/// Runs `kubectl attach` until the command ends. Returns the exit code if there is a marker. Blocking.
pub(super) fn attach(
    mut kubectl: Command,
    has_terminal: bool,
    marker: &str,
) -> io::Result<Option<i32>> {
    let lost = || io::Error::other("kubectl has lost the connection");
    if has_terminal {
        return kubectl
            .arg("-t")
            .status()?
            .success()
            .then_some(None)
            .ok_or_else(lost);
    }

    let mut child = kubectl
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()?;
    let (Some(mut stdin), Some(stdout), Some(stderr)) =
        (child.stdin.take(), child.stdout.take(), child.stderr.take())
    else {
        return Err(lost());
    };
    // It is not joined: the command may end without reading its input.
    thread::spawn(move || io::copy(&mut b"\n".chain(io::stdin()), &mut stdin));

    // Without a marker, this is one that no output has.
    let end = format!("\x01{}", if marker.is_empty() { AS_PID_1 } else { marker });
    let code = thread::scope(|scope| {
        scope.spawn(|| relay(stderr, io::stderr(), end.as_bytes()));
        relay(stdout, io::stdout(), end.as_bytes()).or_else(|error| child.kill().and(Err(error)))
    })?;
    if code.is_some() {
        child.kill()?;
    }
    let has_ended = child.wait()?.success() && marker.is_empty();
    (code.is_some() || has_ended)
        .then_some(code)
        .ok_or_else(lost)
}

/// Copies a stream up to the marker, and returns the exit code after that. `None` if the stream ends first.
fn relay(mut from: impl Read, mut to: impl Write, marker: &[u8]) -> io::Result<Option<i32>> {
    let mut buffer = vec![0; 64 << 10];
    let mut pending = Vec::new();
    loop {
        let count = from.read(&mut buffer)?;
        pending.extend_from_slice(&buffer[..count]);

        let may_be_marker = |rest: &[u8]| {
            count > 0
                && rest
                    .iter()
                    .zip(marker)
                    .all(|(own, expected)| own == expected)
        };
        let length = (0..pending.len())
            .find(|start| may_be_marker(&pending[*start..]))
            .unwrap_or(pending.len());
        to.write_all(&pending[..length])?;
        to.flush()?;
        pending.drain(..length);

        if let Some(digits) = pending.get(marker.len()..marker.len() + CODE_DIGITS) {
            return Ok(String::from_utf8_lossy(digits).parse().ok());
        }
        if count == 0 {
            return Ok(None);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_marker_is_found_wherever_the_stream_is_split() -> io::Result<()> {
        let stream = b"a\x01en\x01\x01end007";
        for (first, second) in (0..stream.len()).map(|index| stream.split_at(index)) {
            let mut output = Vec::new();
            assert_eq!(
                relay(first.chain(second), &mut output, b"\x01end")?,
                Some(7)
            );
            assert_eq!(output, b"a\x01en\x01");
        }
        assert_eq!(relay(&stream[..4], io::sink(), b"\x01end")?, None);
        Ok(())
    }
}
