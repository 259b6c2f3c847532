//! Concurrency slots: which requests need one, and how long they hold it.
//!
//! A write continues after the HTTP layer stops waiting for it (`?timeout=`, client disconnect). If its slot were
//! released then, a client could run any number of writes concurrently.

use std::sync::Arc;
use std::time::Instant;

use http::Response;
use http_body::Body as _;
use sampan_api::status::Details;
use sampan_api::user::well_known;
use sampan_api::{Reason, Status};
use sampan_net::{Body, holding};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::{FilterResults, Front, ParsedRequest};
use crate::fairness::{Fairness, Seat};
use crate::request::{Attributes, wait_time};

/// How concurrent requests are limited.
pub enum Limits {
    /// By API Priority and Fairness.
    Fair(Arc<Fairness>),
    /// Fixed limits for reads and writes; excess requests are rejected immediately.
    Count(InFlight),
}

/// The max-in-flight limits. `None` means unlimited.
pub struct InFlight {
    pub reads: Option<Arc<Semaphore>>,
    pub writes: Option<Arc<Semaphore>>,
}

impl InFlight {
    /// Zero is no limit.
    pub fn new(reads: usize, writes: usize) -> Self {
        let semaphore = |most: usize| Arc::new(Semaphore::new(most.min(Semaphore::MAX_PERMITS)));
        let limit = |most: usize| (most > 0).then(|| semaphore(most));
        Self {
            reads: limit(reads),
            writes: limit(writes),
        }
    }
}

/// Held while a request runs.
pub(super) enum ConcurrencySlot {
    Seat(#[allow(dead_code, reason = "it is given back when it is dropped")] Seat),
    Permit(
        #[allow(dead_code, reason = "it is given back when it is dropped")] OwnedSemaphorePermit,
    ),
    Free,
}

/// A body up to this size is written to the connection at once.
const SMALL_BYTES: u64 = 64 * 1024;

/// Makes a large response hold the slot until the client has read it. Otherwise a client that requests much and reads
/// nothing could pin unbounded memory.
pub(super) fn hold_until_sent(
    turn: Arc<ConcurrencySlot>,
    response: Response<Body>,
) -> Response<Body> {
    let size = response.body().size_hint().upper();
    if size.is_some_and(|size| size <= SMALL_BYTES) {
        return response;
    }
    response.map(|body| holding(body, turn))
}

impl Front {
    /// Waits for a concurrency slot. A watch holds one only while it starts; streaming sessions need none.
    pub(super) async fn acquire_slot(
        &self,
        request: &Attributes<'_>,
        arrival: &ParsedRequest,
        findings: &FilterResults,
    ) -> Result<ConcurrencySlot, Status> {
        if arrival.long_running && request.verb != "watch" {
            return Ok(ConcurrencySlot::Free);
        }
        match &self.config.limits {
            Limits::Fair(fairness) => {
                let Some(class) = fairness.classify(request) else {
                    return Ok(ConcurrencySlot::Free);
                };
                let class = findings.class.get_or_init(|| class);
                let begun = Instant::now();
                let seat = class.admit(request, self.objects_read(arrival)).await;
                wait_time::add(begun.elapsed());
                seat.map(ConcurrencySlot::Seat)
                    .map_err(|refused| too_many_requests(refused.retry_after_seconds))
            }
            Limits::Count(limits) => count(limits, request),
        }
    }

    /// How many objects a request may have to read.
    fn objects_read(&self, arrival: &ParsedRequest) -> usize {
        let (info, query) = (&arrival.info, &arrival.query);
        let from_start = || {
            query.flag("sendInitialEvents")
                || matches!(query.first("resourceVersion"), None | Some("" | "0"))
        };
        let many = info.verb == "list" || (info.verb == "watch" && from_start());
        if !many || !info.name.is_empty() {
            return 1;
        }
        let all = (self.config.pipeline).size(&info.group, &info.version, &info.resource);
        let limit = query.first("limit").and_then(|limit| limit.parse().ok());
        all.min(limit.filter(|limit| *limit > 0).unwrap_or(usize::MAX))
    }
}

fn count(limits: &InFlight, request: &Attributes<'_>) -> Result<ConcurrencySlot, Status> {
    let reads = matches!(request.verb, "get" | "list" | "watch");
    let limit = if reads { &limits.reads } else { &limits.writes };
    match limit {
        Some(limit) if !request.user.in_group(well_known::MASTERS) && request.verb != "watch" => {
            let permit = Arc::clone(limit).try_acquire_owned();
            permit
                .map(ConcurrencySlot::Permit)
                .map_err(|_| too_many_requests(1))
        }
        _ => Ok(ConcurrencySlot::Free),
    }
}

fn too_many_requests(retry_after_seconds: u64) -> Status {
    let details = Details {
        retry_after_seconds: i32::try_from(retry_after_seconds).unwrap_or(i32::MAX),
        ..Details::default()
    };
    Status::new(
        Reason::TooManyRequests,
        "too many requests, please try again later",
    )
    .with_details(details)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::time::Duration;

    use tokio::sync::oneshot;

    use super::*;
    use crate::request::permit::{detach, hold};

    /// Like a write, continues in its own task.
    async fn write(end: oneshot::Receiver<()>) {
        let work = detach(async move {
            let _ended = end.await;
        });
        let _ended = tokio::spawn(work).await;
    }

    fn turn_of(turns: &Arc<Semaphore>) -> ConcurrencySlot {
        ConcurrencySlot::Permit(Arc::clone(turns).try_acquire_owned().unwrap())
    }

    #[tokio::test(start_paused = true)]
    async fn a_write_that_nobody_waits_for_keeps_its_turn() {
        let turns = Arc::new(Semaphore::new(1));
        let (end, ended) = oneshot::channel();
        let answer = {
            let turn = Arc::new(turn_of(&turns));
            async move { hold(&turn, write(ended)).await }
        };
        let limit = Duration::from_millis(1);
        assert!(tokio::time::timeout(limit, answer).await.is_err());
        assert_eq!(turns.available_permits(), 0, "it still runs");
        end.send(()).unwrap();
        let _next = turns.acquire().await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn what_is_not_detached_ends_with_its_turn() {
        let turns = Arc::new(Semaphore::new(1));
        let answer = {
            let turn = Arc::new(turn_of(&turns));
            async move { hold(&turn, std::future::pending::<()>()).await }
        };
        let limit = Duration::from_millis(1);
        assert!(tokio::time::timeout(limit, answer).await.is_err());
        assert_eq!(turns.available_permits(), 1);
        let free = Arc::new(ConcurrencySlot::Free);
        assert_eq!(hold(&free, detach(async { 1 })).await, 1);
    }
}
