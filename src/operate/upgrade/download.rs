//! A download that resumes until no bytes have arrived for a long time. It uses curl or wget, as `install.sh` does: they
//! know the machine's proxies and CAs.

use std::cell::Cell;
use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};
use std::rc::Rc;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use sampan_installer::programs;
use sampan_util::Backoff;

use super::command::say;
use super::source::Protocol;

const COMMAND_OUTAGE_TIMEOUT: Duration = Duration::from_mins(10);
pub(super) const ORDER_OUTAGE_TIMEOUT: Duration = Duration::from_mins(30);
const RETRY: Backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(10));
/// Each line of an ordered upgrade is an update of the Node.
const REPORT_INTERVAL: Duration = Duration::from_mins(5);
/// A request to a server ends after this, so that a slow download still reports its progress.
const SERVER_REQUEST_SECONDS: &str = "600";
/// For a web server that does not support ranges.
const MAX_RESTARTS: u32 = 2;

/// curl's exit codes for name resolution, connections, timeouts, and responses that end early.
const CURL_OUTAGES: [i32; 11] = [5, 6, 7, 16, 18, 28, 35, 52, 55, 56, 92];
const CURL_HTTP_ERROR: i32 = 22;
const CURL_RANGE_ERROR: i32 = 33;
const WGET_NETWORK_ERROR: i32 = 4;

/// The source could not be reached, which says nothing about what it has.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(super) struct Outage(String);

/// How long a source may stay unreachable. Clones share the time of its last response.
#[derive(Clone)]
pub(super) struct Patience {
    timeout: Duration,
    responded_at: Rc<Cell<Option<Instant>>>,
}

impl Patience {
    /// A source that has never responded may be mistyped, and is reported at once.
    pub(super) fn for_command() -> Self {
        Self {
            timeout: COMMAND_OUTAGE_TIMEOUT,
            responded_at: Rc::default(),
        }
    }

    /// The order itself has just come from a server.
    pub(super) fn for_order() -> Self {
        Self {
            timeout: ORDER_OUTAGE_TIMEOUT,
            responded_at: Rc::new(Cell::new(Some(Instant::now()))),
        }
    }

    fn renew(&self) {
        self.responded_at.set(Some(Instant::now()));
    }

    fn is_exhausted(&self) -> bool {
        self.responded_at
            .get()
            .is_none_or(|at| at.elapsed() >= self.timeout)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum FailureKind {
    Outage,
    CannotResume,
    Permanent,
}

struct Failure {
    kind: FailureKind,
    message: String,
}

pub(super) struct Download<'a> {
    pub(super) protocol: &'a Protocol,
    /// What it holds already is taken for the start of the file.
    pub(super) target: &'a Path,
    pub(super) max_bytes: u64,
    pub(super) patience: &'a Patience,
}

impl Download<'_> {
    /// `urls` name the same file. The others are used only while the first is unreachable.
    pub(super) fn run(&self, urls: &[String]) -> anyhow::Result<()> {
        let mut most_bytes = self.stored_bytes();
        let mut failures = 0;
        let mut restarts = 0;
        let mut reported_at = None::<Instant>;
        loop {
            let Some(failure) = self.try_each(urls)? else {
                self.patience.renew();
                return Ok(());
            };
            let stored = self.stored_bytes();
            if stored > most_bytes {
                most_bytes = stored;
                failures = 0;
                self.patience.renew();
            }

            match failure.kind {
                FailureKind::CannotResume if restarts < MAX_RESTARTS => {
                    restarts += 1;
                    fs::remove_file(self.target)?;
                    continue;
                }
                FailureKind::CannotResume | FailureKind::Permanent => {
                    anyhow::bail!(failure.message)
                }
                FailureKind::Outage if self.patience.is_exhausted() => {
                    return Err(Outage(failure.message).into());
                }
                FailureKind::Outage => {}
            }
            if reported_at.is_none_or(|at| at.elapsed() >= REPORT_INTERVAL) {
                reported_at = Some(Instant::now());
                say(format!(
                    "resuming the download at {} MB: {}",
                    stored / 1_000_000,
                    failure.message
                ));
            }
            std::thread::sleep(RETRY.delay(failures));
            failures += 1;
        }
    }

    /// `None` once the file is complete.
    fn try_each(&self, urls: &[String]) -> anyhow::Result<Option<Failure>> {
        let mut result = None;
        for url in urls {
            let Some(failure) = self.request(url)? else {
                return Ok(None);
            };
            let is_first = result.is_none();
            if is_first && failure.kind != FailureKind::Outage {
                return Ok(Some(failure));
            }
            // A mirror's refusal ends the wait, unless the download has shown that the file exists.
            if is_first || (failure.kind == FailureKind::Permanent && self.stored_bytes() == 0) {
                result = Some(failure);
            }
        }
        result.context("no server is known").map(Some)
    }

    fn request(&self, url: &str) -> anyhow::Result<Option<Failure>> {
        let before = self.stored_bytes();
        let mut command = self.command(url)?;
        let is_curl = Path::new(command.get_program()).ends_with("curl");
        let output = command.stdin(Stdio::null()).output()?;
        if self.target.exists() {
            check_size(self.target, self.max_bytes)?;
        }
        if output.status.success() {
            return Ok(None);
        }

        let mut message = String::from_utf8_lossy(&output.stderr)
            .trim_end()
            .to_owned();
        if message.is_empty() {
            message = output.status.to_string();
        }
        let code = output.status.code().unwrap_or_default();
        let kind = if is_curl {
            curl_failure(code, &message)
        } else if code == WGET_NETWORK_ERROR || self.stored_bytes() > before {
            // BusyBox's wget has one code for all failures.
            FailureKind::Outage
        } else {
            FailureKind::Permanent
        };
        Ok(Some(Failure { kind, message }))
    }

    fn command(&self, url: &str) -> anyhow::Result<Command> {
        let target = self.target;
        let Some(curl) = programs::find("curl", None) else {
            anyhow::ensure!(
                *self.protocol == Protocol::Web,
                "upgrading from a server needs curl"
            );
            let wget = programs::find("wget", None).context("downloading needs curl or wget")?;
            let mut wget = Command::new(wget);
            wget.args(["-q", "-c", "-T", "30", "-O"])
                .arg(target)
                .arg(url);
            return Ok(wget);
        };

        let mut curl = Command::new(curl);
        curl.args(
            "-fsS --globoff -C - --connect-timeout 10 --speed-limit 1 --speed-time 30".split(' '),
        );
        curl.arg("--max-filesize").arg(self.max_bytes.to_string());
        curl.arg("-o").arg(target).arg("--url").arg(url);
        let Protocol::Server { tls, client } = self.protocol else {
            curl.arg("-L");
            return Ok(curl);
        };
        curl.args(["--noproxy", "*", "--max-time", SERVER_REQUEST_SECONDS]);
        // curl stores the compressed bytes, whose count is the offset at which it resumes.
        curl.args(["-H", "Accept-Encoding: gzip"]);
        curl.arg("--cacert").arg(tls.join("server-ca.crt"));
        // Instead of the default directory, whose public CAs curl would trust as well.
        curl.arg("--capath").arg(target.with_file_name(""));
        curl.arg("--cert").arg(tls.join(format!("{client}.crt")));
        curl.arg("--key").arg(tls.join(format!("{client}.key")));
        Ok(curl)
    }

    fn stored_bytes(&self) -> u64 {
        self.target.metadata().map_or(0, |file| file.len())
    }
}

fn curl_failure(code: i32, message: &str) -> FailureKind {
    let status = message
        .split_once("error: ")
        .and_then(|(_, rest)| rest.get(..3)?.parse::<u16>().ok());
    // Over HTTP/2, some versions report an HTTP error with the code of a broken connection.
    let is_http_error = code == CURL_HTTP_ERROR || message.contains("returned error: ");
    match status.filter(|_| is_http_error) {
        Some(416) => FailureKind::CannotResume,
        Some(408 | 429 | 500..=599) => FailureKind::Outage,
        Some(_) => FailureKind::Permanent,
        None if code == CURL_RANGE_ERROR => FailureKind::CannotResume,
        None if CURL_OUTAGES.contains(&code) => FailureKind::Outage,
        None => FailureKind::Permanent,
    }
}

pub(super) fn check_size(path: &Path, max_bytes: u64) -> anyhow::Result<()> {
    let mebibytes = max_bytes >> 20;
    anyhow::ensure!(
        path.metadata()?.len() <= max_bytes,
        "it is larger than {mebibytes} MiB"
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::io::{BufRead as _, BufReader, Write as _};
    use std::net::TcpListener;

    use super::super::source::Source;
    use super::*;

    const CONTENT: &str = "0123456789";

    /// Serves four bytes on each connection, and returns the offsets that were requested.
    fn serve_in_pieces(listener: &TcpListener) -> Vec<usize> {
        let mut offsets = Vec::new();
        loop {
            let (mut stream, _) = listener.accept().unwrap();
            let lines = BufReader::new(&stream).lines().map(Result::unwrap);
            let head = Vec::from_iter(lines.take_while(|line| !line.is_empty()));
            let start = |line: &String| {
                line.strip_prefix("Range: bytes=")?
                    .strip_suffix('-')?
                    .parse()
                    .ok()
            };
            let offset: usize = head.iter().find_map(start).unwrap_or(0);
            offsets.push(offset);

            let rest = &CONTENT[offset..];
            let status = match offset {
                0 => "200 OK".to_owned(),
                _ => format!("206 Partial Content\r\nContent-Range: bytes {offset}-9/10"),
            };
            let piece = rest.get(..4).unwrap_or(rest);
            write!(
                stream,
                "HTTP/1.1 {status}\r\nContent-Length: {}\r\n\r\n{piece}",
                rest.len()
            )
            .unwrap();
            if piece == rest {
                return offsets;
            }
        }
    }

    #[test]
    fn a_download_resumes_within_a_run_and_from_an_earlier_one() {
        let directory = std::env::temp_dir().join(format!("sampan-resume-{}", std::process::id()));
        let partials = directory.join("partial");
        let target = directory.join("target");
        fs::create_dir_all(&partials).unwrap();
        fs::write(&target, CONTENT).unwrap();
        let sum = sampan_cluster::release::checksum(&target).unwrap();
        fs::remove_file(&target).unwrap();
        fs::write(partials.join(&sum), &CONTENT[..1]).unwrap();

        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("http://{}/", listener.local_addr().unwrap());
        let server = std::thread::spawn(move || serve_in_pieces(&listener));
        let source = Source::parse(&url, false);
        source
            .get_resumable("file", &sum, &partials, &target, 100)
            .unwrap();
        assert_eq!(server.join().unwrap(), [1, 5, 9]);
        assert_eq!(fs::read_to_string(&target).unwrap(), CONTENT);
        assert!(!partials.exists());
        fs::remove_dir_all(directory).unwrap();
    }

    #[test]
    fn only_outages_are_waited_for() {
        for (code, message, expected) in [
            (28, "curl: (28) Operation too slow", FailureKind::Outage),
            (
                22,
                "curl: (22) The requested URL returned error: 503",
                FailureKind::Outage,
            ),
            (
                22,
                "curl: (22) The requested URL returned error: 404",
                FailureKind::Permanent,
            ),
            (
                56,
                "curl: (56) The requested URL returned error: 404",
                FailureKind::Permanent,
            ),
            (
                22,
                "curl: (22) The requested URL returned error: 416",
                FailureKind::CannotResume,
            ),
            (
                60,
                "curl: (60) SSL certificate problem",
                FailureKind::Permanent,
            ),
            (
                23,
                "curl: (23) Failure writing output",
                FailureKind::Permanent,
            ),
        ] {
            assert_eq!(curl_failure(code, message), expected, "{message}");
        }
    }
}
