//! `sampan compose logs`.

mod backlog;

use std::collections::BTreeMap;
use std::io::{self, Write as _};
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use http_body_util::BodyExt as _;
use k8s_openapi::jiff::Timestamp;
use sampan_types::app::workload_of;
use sampan_volumes_backup_commands::AppContents;

use super::error::{Cause, CommandError, Result};
use super::{ContainerRow, ContainerState, Session, ps};
use crate::model::Project;

/// How often `--follow` checks for new containers and broken streams.
const DISCOVERY_INTERVAL: Duration = Duration::from_secs(2);
/// A longer line is printed in pieces.
const MAX_LINE_BYTES: usize = 1 << 20;

/// The flags of `logs`.
#[derive(Clone, Debug, Default)]
pub struct LogOptions {
    pub services: Vec<String>,
    pub follow: bool,
    pub tail: Option<u32>,
    pub since: Option<Timestamp>,
    pub timestamps: bool,
    pub no_prefix: bool,
}

/// Whose containers are meant.
#[derive(Clone, Copy)]
enum Selection<'a> {
    Project(Option<&'a Project>),
    App(&'a AppContents),
}

/// The position in the log of one run of a container.
#[derive(Default)]
struct LogCursor {
    prefix: String,
    tail: Option<u32>,
    /// The time of the last line that was printed.
    last: Option<Timestamp>,
    /// After a reconnect, the kubelet repeats lines up to this time.
    repeats_until: Option<Timestamp>,
    partial_line: Vec<u8>,
    has_failed: bool,
}

impl LogCursor {
    fn new(row: &ContainerRow, all: &[ContainerRow], options: &LogOptions) -> Self {
        let width = all
            .iter()
            .map(|other| other.service.len())
            .max()
            .unwrap_or(0);
        let prefix = if options.no_prefix {
            String::new()
        } else {
            format!("{:width$} | ", row.service)
        };
        Self {
            prefix,
            tail: options.tail,
            ..Self::default()
        }
    }

    /// The parameters of a request for the log from here on.
    fn query(&self, options: &LogOptions) -> String {
        let mut query = "&timestamps=true".to_owned();
        let since = self.last.or(options.since);
        query.extend(since.map(|time| format!("&sinceTime={time:.0}")));
        let tail = self.tail.filter(|_| self.last.is_none());
        query.extend(tail.map(|lines| format!("&tailLines={lines}")));
        query
    }

    fn print(&mut self, bytes: &[u8], options: &LogOptions) -> Result<()> {
        let output = self.format(bytes, options.timestamps);
        io::stdout()
            .write_all(&output)
            .map_err(CommandError::Output)
    }

    /// Ends the last line, if the log has not.
    fn finish(&mut self, options: &LogOptions) -> Result<()> {
        if self.partial_line.is_empty() {
            return Ok(());
        }
        self.print(b"\n", options)
    }

    /// Turns the next bytes of the stream, whose lines begin with their time, into output.
    fn format(&mut self, bytes: &[u8], shows_time: bool) -> Vec<u8> {
        let mut output = Vec::new();
        for piece in bytes.split_inclusive(|byte| *byte == b'\n') {
            self.partial_line.extend(piece);
            if !piece.ends_with(b"\n") && self.partial_line.len() < MAX_LINE_BYTES {
                continue;
            }
            let line = std::mem::take(&mut self.partial_line);
            let line = line.strip_suffix(b"\n").unwrap_or(&line);
            let mut words = line.splitn(2, |byte| *byte == b' ');
            let time = words
                .next()
                .and_then(|word| str::from_utf8(word).ok()?.parse::<Timestamp>().ok());
            if time.is_some() && time <= self.repeats_until {
                continue;
            }
            self.repeats_until = None;
            self.last = time.or(self.last);

            output.extend(self.prefix.as_bytes());
            output.extend(if time.is_some() && !shows_time {
                words.next().unwrap_or_default()
            } else {
                line
            });
            output.push(b'\n');
        }
        output
    }
}

impl Session {
    /// Prints to standard output, until that is closed at the latest.
    pub async fn logs(&self, project: Option<&Project>, options: &LogOptions) -> Result<()> {
        let rows = self.ps(project, &options.services).await?;
        let has_none = |service: &&String| rows.iter().all(|row| row.service != **service);
        for service in options.services.iter().filter(has_none) {
            self.warn(&format!(
                "service {service} has no container, and so no log: `down` discards it"
            ));
        }
        if rows.is_empty() && options.services.is_empty() {
            self.warn("the project has no container, and so no log: `down` discards it");
        }
        self.print_logs(&rows, Selection::Project(project), options)
            .await
    }

    /// Like [`Self::logs`], for an app of any kind. Its workloads and containers count as services.
    pub async fn app_logs(&self, app: &AppContents, options: &LogOptions) -> Result<()> {
        let selection = Selection::App(app);
        let rows = self.containers(selection, &options.services).await?;
        for name in &options.services {
            if self
                .containers(selection, std::slice::from_ref(name))
                .await?
                .is_empty()
            {
                return Err(CommandError::NoSuchService(name.clone()));
            }
        }
        if rows.iter().all(|row| row.id.is_empty()) {
            self.warn(&format!("no container of {} has started", app.title));
        }
        self.print_logs(&rows, selection, options).await
    }

    async fn containers(
        &self,
        selection: Selection<'_>,
        services: &[String],
    ) -> Result<Vec<ContainerRow>> {
        let app = match selection {
            Selection::Project(project) => {
                return Ok(ps::rows(&self.pods().await?, &[], project, services));
            }
            Selection::App(app) => app,
        };
        let mut rows = Vec::new();
        for pod in self
            .list("Pod")
            .await?
            .iter()
            .filter(|pod| app.has_pod(pod))
        {
            let workload = workload_of(pod);
            let own = ps::rows(std::slice::from_ref(pod), &[], None, &[]);
            let is_alone = own.len() == 1;
            for mut row in own {
                let names = [
                    row.container.as_str(),
                    row.name.as_str(),
                    workload.rsplit('/').next().unwrap_or_default(),
                ];
                if services.is_empty() || services.iter().any(|name| names.contains(&name.as_str()))
                {
                    row.service = if is_alone {
                        row.name.clone()
                    } else {
                        format!("{}/{}", row.name, row.container)
                    };
                    rows.push(row);
                }
            }
        }
        Ok(rows)
    }

    async fn print_logs(
        &self,
        rows: &[ContainerRow],
        selection: Selection<'_>,
        options: &LogOptions,
    ) -> Result<()> {
        match self.print_backlog(rows, options).await {
            Err(CommandError::Output(error)) => unless_closed(error),
            _ if options.follow => self.follow_logs(rows, selection, options).await,
            result => result,
        }
    }

    /// Prints the log of a Pod's first container from its start to its end, without prefixes.
    pub(super) async fn follow_pod(&self, pod: &serde_json::Value) -> Result<()> {
        let options = LogOptions {
            follow: true,
            ..LogOptions::default()
        };
        match ps::rows(std::slice::from_ref(pod), &[], None, &[]).first() {
            Some(row) => {
                self.print_log(row, &mut LogCursor::default(), &options)
                    .await
            }
            None => Ok(()),
        }
    }

    async fn follow_logs(
        &self,
        first: &[ContainerRow],
        selection: Selection<'_>,
        options: &LogOptions,
    ) -> Result<()> {
        // By container ID; `None` while the log is being read, and after its end.
        let mut cursors = BTreeMap::from_iter(
            first
                .iter()
                .map(|row| (row.id.clone(), Some(LogCursor::new(row, first, options)))),
        );
        let mut streams = FuturesUnordered::new();
        loop {
            let rows = self.containers(selection, &options.services).await?;
            for row in rows.iter().filter(|row| !row.id.is_empty()).cloned() {
                let from_start = || {
                    Some(LogCursor {
                        tail: None,
                        ..LogCursor::new(&row, &rows, options)
                    })
                };
                if let Some(mut cursor) = cursors
                    .entry(row.id.clone())
                    .or_insert_with(from_start)
                    .take()
                {
                    streams.push(async move {
                        let result = self.print_log(&row, &mut cursor, options).await;
                        (row, cursor, result)
                    });
                }
            }

            let deadline = tokio::time::Instant::now() + DISCOVERY_INTERVAL;
            while let Ok(Some((row, mut cursor, result))) =
                tokio::time::timeout_at(deadline, streams.next()).await
            {
                let had_failed = std::mem::replace(&mut cursor.has_failed, result.is_err());
                match result {
                    Err(CommandError::Output(error)) => return unless_closed(error),
                    Err(error) if !had_failed => self.warn(&format!("{error}; retrying")),
                    _ => {}
                }
                if cursor.has_failed || row.state == ContainerState::Running {
                    cursors.insert(row.id, Some(cursor));
                }
            }
            tokio::time::sleep_until(deadline).await;
        }
    }

    async fn print_log(
        &self,
        row: &ContainerRow,
        cursor: &mut LogCursor,
        options: &LogOptions,
    ) -> Result<()> {
        let path = self.log_path(row, options) + &cursor.query(options);
        self.print_stream(&path, row, cursor, options).await
    }

    /// The log of a container's latest run.
    fn log_path(&self, row: &ContainerRow, options: &LogOptions) -> String {
        format!(
            "/api/v1/namespaces/{}/pods/{}/log?container={}&follow={}",
            self.namespace, row.name, row.container, options.follow
        )
    }

    /// Prints a log of any size. `path` ends with the cursor's query.
    async fn print_stream(
        &self,
        path: &str,
        row: &ContainerRow,
        cursor: &mut LogCursor,
        options: &LogOptions,
    ) -> Result<()> {
        cursor.repeats_until = cursor.last;
        cursor.partial_line.clear();

        let body = self.access.transport.stream_path(path).await;
        let mut body = body.map_err(|error| unreadable(row, error))?;
        while let Some(frame) = body.frame().await {
            let frame = frame.map_err(|error| unreadable(row, error))?;
            cursor.print(&frame.into_data().unwrap_or_default(), options)?;
        }
        cursor.finish(options)
    }
}

fn unreadable(row: &ContainerRow, cause: impl Into<Cause>) -> CommandError {
    CommandError::Log {
        service: row.service.clone(),
        cause: cause.into(),
    }
}

/// A reader such as `head` may stop early.
fn unless_closed(error: io::Error) -> Result<()> {
    if error.kind() == io::ErrorKind::BrokenPipe {
        return Ok(());
    }
    Err(CommandError::Output(error))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn split_lines_are_joined_and_a_reconnect_repeats_none() {
        let mut cursor = LogCursor {
            prefix: "db | ".to_owned(),
            ..LogCursor::default()
        };
        assert_eq!(cursor.format(b"2026-07-01T12:00:00.1Z a", false), b"");
        assert_eq!(cursor.format(b" \xff\n", false), b"db | a \xff\n");

        cursor.repeats_until = cursor.last;
        let again = b"2026-07-01T12:00:00.1Z a \xff\n2026-07-01T12:00:00.2Z b\n";
        assert_eq!(
            cursor.format(again, true),
            b"db | 2026-07-01T12:00:00.2Z b\n"
        );
    }
}
