//! The runtime state of a priority level: its queues behind a lock, and the seats that its requests hold.

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::oneshot;

use super::flow_metrics::FlowMetrics;
use super::lending::{Demand, DemandStats};
use super::queues::{Arrival, Dispatched, Policy, Queues, SeatGrant, Sum, Ticket};

/// The maximum time that a request waits in a queue.
const MAX_WAIT: Duration = Duration::from_secs(15);

pub struct Level {
    began: Instant,
    state: Mutex<State>,
}

struct State {
    queues: Queues<oneshot::Sender<SeatGrant>>,
    demand: Demand,
}

/// Held while a request executes, and released on drop.
pub struct Seat {
    level: Arc<Level>,
    flow: Arc<FlowMetrics>,
    place: SeatGrant,
    since: Instant,
}

impl Drop for Seat {
    fn drop(&mut self) {
        self.flow.ended(self.place.seats(), self.since.elapsed());
        self.level.leave(self.place);
    }
}

/// A queued request, dequeued on drop.
struct Waiter<'a> {
    level: &'a Level,
    flow: &'a FlowMetrics,
    seats: usize,
    ticket: Ticket,
    turn: oneshot::Receiver<SeatGrant>,
}

impl Drop for Waiter<'_> {
    fn drop(&mut self) {
        self.flow.waits_no_more(self.seats);
        self.level.give_up(self.ticket);
        // The request may have been dispatched concurrently.
        self.turn.close();
        if let Ok(place) = self.turn.try_recv() {
            self.level.leave(place);
        }
    }
}

impl Level {
    pub fn new(policy: Policy, limit: usize) -> Self {
        Self {
            began: Instant::now(),
            state: Mutex::new(State {
                queues: Queues::new(policy, limit),
                demand: Demand::default(),
            }),
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Changes the queues under the lock, and records the new demand.
    fn change<R>(
        &self,
        change: impl FnOnce(&mut Queues<oneshot::Sender<SeatGrant>>, Duration) -> R,
    ) -> R {
        let now = self.began.elapsed();
        let mut state = self.state();
        let result = change(&mut state.queues, now);
        let (running, waiting) = (state.queues.running(), state.queues.waiting());
        state
            .demand
            .note((running.seats + waiting.seats) as f64, now);
        result
    }

    fn call(&self, mut calls: Dispatched<oneshot::Sender<SeatGrant>>) {
        while let Some((turn, place)) = calls.pop() {
            // If the request was cancelled meanwhile, pass its seat on.
            if let Err(place) = turn.send(place) {
                let next = self.change(|queues, now| queues.leave(place, now));
                calls.extend(next);
            }
        }
    }

    fn leave(&self, place: SeatGrant) {
        let calls = self.change(|queues, now| queues.leave(place, now));
        self.call(calls);
    }

    fn give_up(&self, ticket: Ticket) {
        let calls = self.change(|queues, now| queues.give_up(ticket, now));
        self.call(calls);
    }

    pub fn configure(&self, policy: Policy, limit: usize) {
        let calls = self.change(|queues, now| queues.configure(policy, limit, now));
        self.call(calls);
    }

    pub fn usage(&self) -> (Sum, Sum, usize) {
        let state = self.state();
        let queues = &state.queues;
        (queues.running(), queues.waiting(), queues.limit())
    }

    /// The demand since the previous call.
    pub fn take_demand(&self) -> DemandStats {
        let now = self.began.elapsed();
        self.state().demand.take(now)
    }

    /// Acquires a seat, queuing if necessary. The error is the reason for the rejection.
    pub async fn admit(
        self: &Arc<Self>,
        flow: &Arc<FlowMetrics>,
        hash: u64,
        seats: usize,
    ) -> Result<Seat, &'static str> {
        let mut turn = None;
        let arrival = self.change(|queues, now| {
            queues.arrive(hash, seats, now, || {
                let (sender, receiver) = oneshot::channel();
                turn = Some(receiver);
                sender
            })
        });
        let place = match (arrival, turn) {
            (Arrival::Served(place), _) => place,
            (Arrival::Waits(ticket), Some(turn)) => {
                flow.waits(seats);
                let waiter = Waiter {
                    level: self,
                    flow,
                    seats,
                    ticket,
                    turn,
                };
                waiter.wait().await?
            }
            (Arrival::Refused(why), _) => return Err(why),
            (Arrival::Waits(_), None) => return Err("queue-full"),
        };
        flow.began(seats);
        Ok(Seat {
            level: Arc::clone(self),
            flow: Arc::clone(flow),
            place,
            since: Instant::now(),
        })
    }
}

impl Waiter<'_> {
    async fn wait(mut self) -> Result<SeatGrant, &'static str> {
        let since = Instant::now();
        let turn = tokio::time::timeout(MAX_WAIT, &mut self.turn).await;
        let came = matches!(turn, Ok(Ok(_)));
        self.flow.waited(since.elapsed(), came);
        match turn {
            Ok(Ok(place)) => Ok(place),
            Ok(Err(_)) | Err(_) => Err("time-out"),
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::super::queues::Queuing;
    use super::*;

    const ONE: Policy = Policy::Queue(Queuing {
        queues: 1,
        hand: 1,
        length: 10,
    });

    #[tokio::test(start_paused = true)]
    async fn seats_go_to_those_who_still_want_them() {
        let level = Arc::new(Level::new(ONE, 1));
        let flow = Arc::new(FlowMetrics::default());
        let first = level.admit(&flow, 1, 1).await.unwrap();
        {
            let second = level.admit(&flow, 1, 1);
            let soon = Duration::from_secs(1);
            assert!(tokio::time::timeout(soon, second).await.is_err());
        }
        assert_eq!(level.usage().1.requests, 0, "it does not wait any more");
        let waiting = {
            let (level, flow) = (level.clone(), flow.clone());
            tokio::spawn(async move { level.admit(&flow, 1, 1).await.map(drop) })
        };
        tokio::task::yield_now().await;
        assert_eq!(level.usage().1.requests, 1);
        drop(first);
        assert_eq!(waiting.await.unwrap(), Ok(()));
        assert_eq!(level.usage().0.requests, 0);
    }

    #[tokio::test(start_paused = true)]
    async fn nobody_waits_for_ever() {
        let level = Arc::new(Level::new(ONE, 1));
        let flow = Arc::new(FlowMetrics::default());
        let _kept = level.admit(&flow, 1, 1).await.unwrap();
        let refused = level.admit(&flow, 1, 1).await.map(drop);
        assert_eq!(refused, Err("time-out"));
        level.configure(ONE, 2);
        assert!(level.admit(&flow, 1, 1).await.is_ok());
    }
}
