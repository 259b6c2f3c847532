//! Prints what the containers have logged so far, one container after the other.
//!
//! A stream needs a TLS connection of its own. So the logs are first requested together, over the shared connection and
//! up to a size, and only one that reaches that size is then streamed.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::future::join_all;
use k8s_openapi::api::core::v1::Node;
use sampan_api::Reason;
use sampan_api::json::Json as _;
use sampan_client::Error;
use sampan_kubelet::retained::LOG_PATH;
use sampan_types::release::{self, Release};

use super::{LogCursor, LogOptions, unreadable};
use crate::commands::error::{CommandError, Result};
use crate::commands::{ContainerRow, Session};

/// A log of this size is streamed.
const LARGE_LOG_BYTES: usize = 32 << 10;
const MAX_CONCURRENT_REQUESTS: usize = 8;

/// One request's share of a container's log.
struct LogPart<'a> {
    row: &'a ContainerRow,
    /// It has a query.
    path: String,
    is_of_earlier_runs: bool,
}

impl Session {
    /// Goes on after a log that cannot be read, and fails at the end. With `--follow`, the latest runs are left out.
    pub(super) async fn print_backlog(
        &self,
        rows: &[ContainerRow],
        options: &LogOptions,
    ) -> Result<()> {
        let (parts, mut is_complete) = self.log_parts(rows, options).await;
        let query = LogCursor {
            tail: options.tail,
            ..LogCursor::default()
        }
        .query(options);

        for parts in parts.chunks(MAX_CONCURRENT_REQUESTS) {
            let starts = parts.iter().map(async |part| {
                let path = format!("{}{query}&limitBytes={LARGE_LOG_BYTES}", part.path);
                self.access.transport.get_path(&path).await
            });
            for (part, start) in parts.iter().zip(join_all(starts).await) {
                let mut cursor = LogCursor::new(part.row, rows, options);
                let printed = match start {
                    Ok(log) if log.len() < LARGE_LOG_BYTES => cursor
                        .print(&log, options)
                        .and_then(|()| cursor.finish(options)),
                    Ok(_) => {
                        let path = format!("{}{query}", part.path);
                        self.print_stream(&path, part.row, &mut cursor, options)
                            .await
                    }
                    Err(Error::Api(status))
                        if part.is_of_earlier_runs && status.is(Reason::Forbidden) =>
                    {
                        let service = &part.row.service;
                        self.warn(&format!(
                            "the log of {service} may lack its earlier runs: {status}"
                        ));
                        Ok(())
                    }
                    Err(error) => Err(unreadable(part.row, error)),
                };
                match printed {
                    Ok(()) => {}
                    Err(error @ CommandError::Output(_)) => return Err(error),
                    Err(error) => {
                        self.warn(&error.to_string());
                        is_complete = false;
                    }
                }
            }
        }
        is_complete.ok_or(CommandError::IncompleteLogs)
    }

    /// The parts in the order of the output, and whether all were found.
    async fn log_parts<'a>(
        &self,
        rows: &'a [ContainerRow],
        options: &LogOptions,
    ) -> (Vec<LogPart<'a>>, bool) {
        let (mut parts, mut is_complete) = (Vec::new(), true);
        let mut stopped = BTreeSet::new();
        let mut nodes_by_row_node = BTreeMap::new();
        for row in rows {
            let has_run = !row.id.is_empty();
            if (has_run || stopped.insert(&row.container)) && row.is_of_project {
                if !nodes_by_row_node.contains_key(&row.node) {
                    let nodes = self.retaining_nodes(&row.node).await;
                    let nodes = nodes.unwrap_or_else(|error| {
                        self.warn(&error.to_string());
                        is_complete = false;
                        Vec::new()
                    });
                    nodes_by_row_node.insert(&row.node, nodes);
                }
                let nodes = nodes_by_row_node.get(&row.node).into_iter().flatten();
                parts.extend(nodes.map(|node| self.earlier_runs(row, node)));
            }
            if has_run && !options.follow {
                parts.push(LogPart {
                    row,
                    path: self.log_path(row, options),
                    is_of_earlier_runs: false,
                });
            }
        }
        (parts, is_complete)
    }

    /// What a Compose container logged on a node before its latest run, or all of it if it has none now.
    fn earlier_runs<'a>(&self, row: &'a ContainerRow, node: &str) -> LogPart<'a> {
        let path = format!(
            "/api/v1/nodes/{node}/proxy{LOG_PATH}/{}/{}/{}?stopped={}",
            self.namespace,
            row.name,
            row.container,
            row.id.is_empty()
        );
        LogPart {
            row,
            path,
            is_of_earlier_runs: true,
        }
    }

    /// The nodes that may have the earlier runs of a container on this node, or on none if the name is empty.
    async fn retaining_nodes(&self, node: &str) -> Result<Vec<String>, Error> {
        let mut candidates = vec![node.to_owned()];
        if node.is_empty() {
            let ready = self.list("Node").await?.into_iter();
            let ready = ready.filter(|node| node.holds("Ready").is_some());
            candidates = ready.map(|node| node.name().to_owned()).collect();
        }
        let mut nodes = Vec::new();
        for node in candidates {
            if !self.lacks_retained_logs(&node).await {
                nodes.push(node);
            }
        }
        Ok(nodes)
    }

    /// Whether the node is gone, or too old to keep a container's earlier runs. If it cannot be read, the request has
    /// to tell.
    async fn lacks_retained_logs(&self, name: &str) -> bool {
        match self.admin.cluster.client.get::<Node>(None, name).await {
            // Expires in 0.10: every node then has such logs.
            Ok(node) => release::require(&node, Release::new(0, 9)).is_err(),
            Err(error) => error.is_not_found(),
        }
    }
}
