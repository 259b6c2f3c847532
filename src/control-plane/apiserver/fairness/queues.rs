//! The queues of one priority level, which dispatch, queue or reject requests. Pure: time is an argument.
//!
//! Fair queuing for server requests: each flow is dealt a few queues and waits in the least busy one. Each queue has a
//! position in virtual time (*progress*), the seat-seconds that every busy queue could have received so far. Service
//! advances a queue's position, and the queue whose first request would finish earliest is next. A request occupies
//! `seats` of the level's limit while it executes.
//!
//! Upstream counterpart: `staging/src/k8s.io/apiserver/pkg/util/flowcontrol/fairqueuing/queueset`. Here the totals are
//! maintained incrementally, so a request that finds a free seat does not scan the queues.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

/// The estimated duration of a request, in seconds, used until it completes.
const SERVICE_SECONDS: f64 = 0.003;

/// What a level does with a request when no seat is free.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Policy {
    /// Never limited.
    Exempt,
    Reject,
    Queue(Queuing),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Queuing {
    pub queues: usize,
    /// The hand size: how many queues one flow may use.
    pub hand: usize,
    /// The maximum length of each queue.
    pub length: usize,
}

/// The seats held by an executing request; release them with [`Queues::leave`].
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct SeatGrant {
    queue: Option<usize>,
    seats: usize,
    since: Duration,
}

impl SeatGrant {
    pub fn seats(&self) -> usize {
        self.seats
    }
}

/// Identifies a queued request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Ticket {
    queue: usize,
    number: u64,
}

#[derive(Debug, PartialEq)]
pub enum Arrival {
    Served(SeatGrant),
    Waits(Ticket),
    /// With the `reason` label for the metrics.
    Refused(&'static str),
}

/// Newly dispatched requests, which must be woken.
pub type Dispatched<T> = Vec<(T, SeatGrant)>;

struct QueuedRequest<T> {
    number: u64,
    seats: usize,
    /// The progress at its arrival.
    arrived: f64,
    who: T,
}

struct Queue<T> {
    /// Progress at which its next request begins.
    next: f64,
    waiting: VecDeque<QueuedRequest<T>>,
    waiting_seats: usize,
    running: usize,
}

impl<T> Default for Queue<T> {
    fn default() -> Self {
        Self {
            next: 0.0,
            waiting: VecDeque::new(),
            waiting_seats: 0,
            running: 0,
        }
    }
}

impl<T> Queue<T> {
    fn is_idle(&self) -> bool {
        self.waiting.is_empty() && self.running == 0
    }

    /// A request cannot start before it arrived, so a queue does not bank its unused share.
    fn keep_pace(&mut self) {
        if let Some(first) = self.waiting.front() {
            self.next = self.next.max(first.arrived);
        }
    }
}

/// A count of requests and their seats.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Sum {
    pub requests: usize,
    pub seats: usize,
}

impl Sum {
    fn add(&mut self, seats: usize) {
        self.requests += 1;
        self.seats += seats;
    }

    fn remove(&mut self, seats: usize) {
        self.requests -= 1;
        self.seats -= seats;
    }
}

/// `T` is the handle of a queued request.
pub struct Queues<T> {
    policy: Policy,
    limit: usize,
    /// Only the non-idle queues: the configured number may be arbitrarily large.
    queues: BTreeMap<usize, Queue<T>>,
    running: Sum,
    waiting: Sum,
    progress: f64,
    now: Duration,
    /// The queue that was served last.
    last: usize,
    arrivals: u64,
}

impl<T> Queues<T> {
    pub fn new(policy: Policy, limit: usize) -> Self {
        Self {
            policy,
            limit,
            queues: BTreeMap::new(),
            running: Sum::default(),
            waiting: Sum::default(),
            progress: 0.0,
            now: Duration::ZERO,
            last: 0,
            arrivals: 0,
        }
    }

    pub fn running(&self) -> Sum {
        self.running
    }

    pub fn waiting(&self) -> Sum {
        self.waiting
    }

    pub fn limit(&self) -> usize {
        self.limit
    }

    /// Applies new settings. Queued requests stay queued, even in a queue beyond the new count.
    pub fn configure(&mut self, policy: Policy, limit: usize, now: Duration) -> Dispatched<T> {
        self.advance(now);
        self.policy = policy;
        self.limit = limit;
        self.call()
    }

    /// Handles a new request of a flow. `who` is called only if the request has to wait.
    pub fn arrive(
        &mut self,
        flow: u64,
        seats: usize,
        now: Duration,
        who: impl FnOnce() -> T,
    ) -> Arrival {
        self.advance(now);
        match self.policy {
            Policy::Exempt => Arrival::Served(self.serve(None, seats)),
            Policy::Reject if self.has_room(seats) => Arrival::Served(self.serve(None, seats)),
            Policy::Reject => Arrival::Refused("concurrency-limit"),
            Policy::Queue(queuing) => self.queue(flow, seats, queuing, who),
        }
    }

    fn queue(
        &mut self,
        flow: u64,
        seats: usize,
        queuing: Queuing,
        who: impl FnOnce() -> T,
    ) -> Arrival {
        let index = self.choose(flow, queuing);
        let progress = self.progress;
        if self.waiting.requests == 0 && self.has_room(seats) {
            let queue = self.queue_at(index);
            queue.next = queue.next.max(progress);
            return Arrival::Served(self.serve(Some(index), seats));
        }
        let waiting = self
            .queues
            .get(&index)
            .map_or(0, |queue| queue.waiting.len());
        if waiting >= queuing.length && self.running.seats >= self.limit {
            return Arrival::Refused("queue-full");
        }
        let number = self.arrivals;
        let queue = self.queue_at(index);
        queue.waiting_seats += seats;
        queue.waiting.push_back(QueuedRequest {
            number,
            seats,
            arrived: progress,
            who: who(),
        });
        queue.keep_pace();
        self.waiting.add(seats);
        Arrival::Waits(Ticket {
            queue: index,
            number,
        })
    }

    /// The least busy queue of those that the flow may use.
    fn choose(&mut self, flow: u64, queuing: Queuing) -> usize {
        let mut hand = [0; super::shuffle::MAX_HAND_SIZE];
        let hand = super::shuffle::deal(flow, queuing.queues, queuing.hand, &mut hand);
        self.arrivals += 1;
        // Flows with overlapping hands start their scan at different queues.
        let first = usize::try_from(self.arrivals).unwrap_or_default() % hand.len();
        let (before, after) = hand.split_at(first);
        let order = after.iter().chain(before).copied();
        order
            .min_by_key(|index| {
                let queue = self.queues.get(index);
                queue.map_or(0, |queue| queue.waiting_seats)
            })
            .unwrap_or_default()
    }

    /// An idle queue starts at the current progress.
    fn queue_at(&mut self, index: usize) -> &mut Queue<T> {
        let progress = self.progress;
        self.queues.entry(index).or_insert_with(|| Queue {
            next: progress,
            ..Queue::default()
        })
    }

    fn forget_if_idle(&mut self, index: usize) {
        if self.queues.get(&index).is_some_and(Queue::is_idle) {
            self.queues.remove(&index);
        }
    }

    /// A request that needs more seats than the limit executes alone.
    fn has_room(&self, seats: usize) -> bool {
        if seats > self.limit {
            return self.running.requests == 0;
        }
        self.running.seats + seats <= self.limit
    }

    fn serve(&mut self, queue: Option<usize>, seats: usize) -> SeatGrant {
        self.running.add(seats);
        if let Some(index) = queue {
            let queue = self.queue_at(index);
            queue.running += 1;
            queue.next += work(seats);
        }
        SeatGrant {
            queue,
            seats,
            since: self.now,
        }
    }

    /// Dispatches queued requests while seats are free. No request overtakes the one that is next.
    fn call(&mut self) -> Dispatched<T> {
        let mut calls = Vec::new();
        while self.waiting.requests > 0 {
            let Some(index) = self.next_queue() else {
                break;
            };
            let first = self
                .queues
                .get(&index)
                .and_then(|queue| queue.waiting.front());
            let Some(seats) = first.map(|first| first.seats) else {
                break;
            };
            if !self.has_room(seats) {
                break;
            }
            let queue = self.queue_at(index);
            let Some(first) = queue.waiting.pop_front() else {
                break;
            };
            queue.waiting_seats -= seats;
            self.waiting.remove(seats);
            self.last = index;
            let place = self.serve(Some(index), seats);
            self.queue_at(index).keep_pace();
            calls.push((first.who, place));
        }
        calls
    }

    /// The queue whose first request would finish earliest; ties go round-robin.
    fn next_queue(&self) -> Option<usize> {
        let order = self.queues.range(self.last + 1..);
        let order = order.chain(self.queues.range(..=self.last));
        let ends = order.filter_map(|(index, queue)| {
            let first = queue.waiting.front()?;
            Some((*index, queue.next + work(first.seats)))
        });
        let earliest = ends.reduce(|best, other| if other.1 < best.1 { other } else { best });
        earliest.map(|(index, _)| index)
    }

    /// Releases the seats of a completed request.
    pub fn leave(&mut self, place: SeatGrant, now: Duration) -> Dispatched<T> {
        self.advance(now);
        self.running.remove(place.seats);
        if let Some(index) = place.queue {
            let queue = self.queue_at(index);
            queue.running -= 1;
            // Replace the estimated duration with the actual one.
            let took = now.saturating_sub(place.since).as_secs_f64();
            queue.next += seat_seconds(place.seats, took) - work(place.seats);
            queue.keep_pace();
            self.forget_if_idle(index);
        }
        if self.waiting.requests == 0 {
            return Vec::new();
        }
        self.call()
    }

    /// Cancels a queued request, which may let those behind it run.
    pub fn give_up(&mut self, ticket: Ticket, now: Duration) -> Dispatched<T> {
        self.advance(now);
        let Some(queue) = self.queues.get_mut(&ticket.queue) else {
            return Vec::new();
        };
        let found = queue
            .waiting
            .iter()
            .position(|one| one.number == ticket.number);
        let Some(gone) = found.and_then(|at| queue.waiting.remove(at)) else {
            return Vec::new();
        };
        queue.waiting_seats -= gone.seats;
        queue.keep_pace();
        self.forget_if_idle(ticket.queue);
        self.waiting.remove(gone.seats);
        self.call()
    }

    /// Advances the progress at the rate at which each busy queue could be served.
    fn advance(&mut self, now: Duration) {
        let passed = now.saturating_sub(self.now).as_secs_f64();
        self.now = self.now.max(now);
        let busy = self.queues.len();
        if busy > 0 {
            let wanted = self.running.seats + self.waiting.seats;
            self.progress += seat_seconds(wanted.min(self.limit), passed) / count(busy);
        }
    }
}

fn work(seats: usize) -> f64 {
    seat_seconds(seats, SERVICE_SECONDS)
}

fn seat_seconds(seats: usize, seconds: f64) -> f64 {
    count(seats) * seconds
}

fn count(number: usize) -> f64 {
    number as f64
}

#[cfg(test)]
mod tests;
