//! Which node holds an address. Pure.
//!
//! Every candidate keeps asking who has the address, and claims it when no answer comes. So a machine outside the cluster
//! that has the address keeps it. Of two holders, as after a partition, the one with the lower MAC address stays.

use std::time::Duration;

use super::frame::Mac;

pub(super) const TICK: Duration = Duration::from_millis(400);
/// With [`TICK`], a silent holder is replaced within 2 s.
const MAX_MISSES: u32 = 4;
/// In case one is lost.
const ANNOUNCEMENTS: u32 = 3;
const TICKS_PER_CONFLICT_CHECK: u32 = 5;
/// A rival that is still there after this many announcements does not play by these rules.
const MAX_CONFLICTS: u32 = 5;
const TICKS_TO_FORGET_CONFLICTS: u32 = 150;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Action {
    /// Ask this machine, or all.
    Probe(Option<Mac>),
    Announce,
}

enum State {
    Standby { holder: Option<Mac>, misses: u32 },
    Holding { ticks: u32, conflicts: u32 },
}

pub(super) struct Election {
    own: Mac,
    state: State,
}

impl Election {
    pub(super) fn new(own: Mac) -> Self {
        let state = State::Standby {
            holder: None,
            misses: 0,
        };
        Self { own, state }
    }

    pub(super) fn is_holding(&self) -> bool {
        matches!(self.state, State::Holding { .. })
    }

    pub(super) fn tick(&mut self) -> Option<Action> {
        match &mut self.state {
            State::Standby { holder, misses } if *misses < MAX_MISSES => {
                *misses += 1;
                // Unicast while the holder answers, which spares the rest of the network.
                Some(Action::Probe(holder.take()))
            }
            State::Standby { .. } => {
                self.state = State::Holding {
                    ticks: 0,
                    conflicts: 0,
                };
                Some(Action::Announce)
            }
            State::Holding { ticks, conflicts } => {
                *ticks = ticks.wrapping_add(1);
                if ticks.is_multiple_of(TICKS_TO_FORGET_CONFLICTS) {
                    *conflicts = 0;
                }
                let probe = ticks
                    .is_multiple_of(TICKS_PER_CONFLICT_CHECK)
                    .then_some(Action::Probe(None));
                probe.or((*ticks < ANNOUNCEMENTS).then_some(Action::Announce))
            }
        }
    }

    pub(super) fn claimed_by(&mut self, other: Mac) -> Option<Action> {
        match &mut self.state {
            State::Holding { conflicts, .. } if self.own < other && *conflicts < MAX_CONFLICTS => {
                *conflicts += 1;
                Some(Action::Announce)
            }
            _ => {
                self.state = State::Standby {
                    holder: Some(other),
                    misses: 0,
                };
                None
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Ticks the connected nodes and delivers what they send; returns the holders among them.
    fn run(nodes: &mut [Election], ticks: u32) -> Vec<u8> {
        for index in (0..nodes.len()).cycle().take(nodes.len() * ticks as usize) {
            let mut sent = Vec::from_iter(nodes[index].tick().map(|action| (index, action)));
            while let Some((from, action)) = sent.pop() {
                for to in (0..nodes.len()).filter(|to| *to != from) {
                    let (claimant, hearer) = match action {
                        Action::Announce => (from, to),
                        Action::Probe(_) if nodes[to].is_holding() => (to, from),
                        Action::Probe(_) => continue,
                    };
                    let mac = nodes[claimant].own;
                    sent.extend(nodes[hearer].claimed_by(mac).map(|action| (hearer, action)));
                }
            }
        }
        let holders = nodes.iter().filter(|node| node.is_holding());
        holders.map(|node| node.own[0]).collect()
    }

    #[test]
    fn one_node_holds_and_another_takes_over_within_two_seconds() {
        let mut nodes = [1, 2, 3].map(|byte| Election::new([byte; 6]));
        assert_eq!(run(&mut nodes, 50), [1]);
        let two_seconds = (2000 / TICK.as_millis()) as u32;
        assert_eq!(run(&mut nodes[1..], two_seconds), [2]);
        // The partition heals.
        assert_eq!(run(&mut nodes, 2 * TICKS_PER_CONFLICT_CHECK), [1]);
    }

    #[test]
    fn a_machine_outside_the_cluster_keeps_its_address() {
        let mut node = Election::new([1; 6]);
        assert_eq!(run(std::slice::from_mut(&mut node), 10), [1]);
        for _ in 0..100 {
            if let Some(Action::Probe(_)) = node.tick() {
                node.claimed_by([9; 6]);
            }
        }
        assert!(!node.is_holding());
    }
}
