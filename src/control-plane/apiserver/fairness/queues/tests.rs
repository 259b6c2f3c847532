//! Simulations of flows whose demand exceeds the capacity.

#![allow(clippy::unwrap_used)]
use super::*;

const QUEUING: Queuing = Queuing {
    queues: 64,
    hand: 4,
    length: 50,
};

fn millis(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

/// Flows that always have `wanted` requests in flight, each with a fixed duration.
struct World {
    queues: Queues<usize>,
    now: Duration,
    /// The flow, seats and end time of each executing request.
    running: Vec<(usize, SeatGrant, Duration)>,
    served: Vec<usize>,
}

impl World {
    fn run(limit: usize, flows: &[(usize, usize, Duration)], seconds: u64) -> Vec<usize> {
        let mut world = World {
            queues: Queues::new(Policy::Queue(QUEUING), limit),
            now: Duration::ZERO,
            running: Vec::new(),
            served: vec![0; flows.len()],
        };
        for (flow, (wanted, ..)) in flows.iter().enumerate() {
            (0..*wanted).for_each(|_| world.ask(flow, flows));
        }
        while world.now < Duration::from_secs(seconds) {
            let next = world.running.iter().enumerate();
            let (at, _) = next.min_by_key(|(_, running)| running.2).unwrap();
            let (flow, place, end) = world.running.swap_remove(at);
            world.now = end;
            world.served[flow] += 1;
            let calls = world.queues.leave(place, end);
            world.called(calls, flows);
            world.ask(flow, flows);
        }
        world.served
    }

    fn ask(&mut self, flow: usize, flows: &[(usize, usize, Duration)]) {
        let hash = (flow as u64 + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        match self.queues.arrive(hash, flows[flow].1, self.now, || flow) {
            Arrival::Served(place) => self.called(vec![(flow, place)], flows),
            Arrival::Waits(_) => {}
            Arrival::Refused(why) => panic!("refused: {why}"),
        }
    }

    fn called(&mut self, calls: Dispatched<usize>, flows: &[(usize, usize, Duration)]) {
        for (flow, place) in calls {
            self.running.push((flow, place, self.now + flows[flow].2));
        }
    }
}

#[test]
fn a_flow_that_floods_leaves_others_their_share() {
    let flood = (100, 1, millis(10));
    let modest = (5, 1, millis(10));
    let served = World::run(4, &[flood, modest], 20);
    let ratio = count(served[0]) / count(served[1]);
    assert!((0.8..1.6).contains(&ratio), "{served:?}");
    assert!(served.iter().sum::<usize>() > 7_900, "no seat stays empty");
}

#[test]
fn wide_and_slow_requests_count_for_what_they_take() {
    let narrow = (40, 1, millis(10));
    let (wide, slow) = ((40, 3, millis(10)), (40, 1, millis(30)));
    for heavy in [wide, slow] {
        let served = World::run(6, &[narrow, heavy], 20);
        let ratio = count(served[0]) / count(served[1]);
        assert!((2.2..3.8).contains(&ratio), "{served:?}");
    }
}

#[test]
fn nobody_pays_when_nobody_waits() {
    let mut queues: Queues<()> = Queues::new(Policy::Queue(QUEUING), 10);
    for round in 0..1000 {
        let now = millis(round);
        let Arrival::Served(place) = queues.arrive(round, 1, now, || panic!("it waits")) else {
            panic!("not served");
        };
        assert!(queues.leave(place, now).is_empty());
    }
    assert_eq!((queues.queues.len(), queues.running), (0, Sum::default()));
}

#[test]
fn there_may_be_any_number_of_queues() {
    let now = Duration::ZERO;
    let queuing = Queuing {
        queues: usize::MAX,
        hand: 8,
        length: 50,
    };
    let mut queues: Queues<u64> = Queues::new(Policy::Queue(queuing), 1);
    let Arrival::Served(first) = queues.arrive(0, 1, now, || 0) else {
        panic!("not served");
    };
    for flow in 1..100 {
        assert!(matches!(
            queues.arrive(flow, 1, now, || flow),
            Arrival::Waits(_)
        ));
    }
    assert_eq!(queues.leave(first, now).len(), 1);
}

#[test]
fn levels_without_queues_refuse_and_exempt_ones_never_do() {
    let now = Duration::ZERO;
    let mut queues: Queues<()> = Queues::new(Policy::Reject, 2);
    let Arrival::Served(first) = queues.arrive(0, 2, now, || ()) else {
        panic!("not served");
    };
    assert_eq!(
        queues.arrive(0, 1, now, || ()),
        Arrival::Refused("concurrency-limit")
    );
    assert!(queues.leave(first, now).is_empty());
    // A request that executes alone may exceed the limit.
    assert!(matches!(
        queues.arrive(0, 9, now, || ()),
        Arrival::Served(_)
    ));
    queues.configure(Policy::Exempt, 0, now);
    for _ in 0..100 {
        assert!(matches!(
            queues.arrive(0, 1, now, || ()),
            Arrival::Served(_)
        ));
    }
    assert_eq!(queues.running().seats, 109);
}

#[test]
fn queues_end_and_who_gives_up_makes_room() {
    let now = Duration::ZERO;
    let queuing = Queuing {
        queues: 1,
        hand: 1,
        length: 2,
    };
    let mut queues: Queues<u8> = Queues::new(Policy::Queue(queuing), 2);
    let Arrival::Served(one) = queues.arrive(0, 1, now, || 0) else {
        panic!("not served");
    };
    // It wants both seats; the next one would fit, and does not overtake.
    let Arrival::Waits(wide) = queues.arrive(0, 2, now, || 1) else {
        panic!("does not wait");
    };
    assert!(matches!(queues.arrive(0, 1, now, || 2), Arrival::Waits(_)));
    let called = queues.give_up(wide, now);
    assert_eq!(called.iter().map(|call| call.0).collect::<Vec<_>>(), [2]);
    assert!(queues.give_up(wide, now).is_empty(), "once");
    for who in 3..5 {
        assert!(matches!(
            queues.arrive(0, 1, now, || who),
            Arrival::Waits(_)
        ));
    }
    assert_eq!(
        queues.arrive(0, 1, now, || 5),
        Arrival::Refused("queue-full")
    );
    assert_eq!(
        queues.waiting(),
        Sum {
            requests: 2,
            seats: 2
        }
    );
    // With more seats, queued requests are dispatched at once.
    let called = queues.configure(Policy::Queue(queuing), 4, now);
    assert_eq!(called.iter().map(|call| call.0).collect::<Vec<_>>(), [3, 4]);
    assert!(queues.leave(one, now).is_empty());
    for (_, place) in called {
        queues.leave(place, now);
    }
    assert_eq!(queues.running().requests, 1);
    assert_eq!(queues.queues.len(), 1);
}
