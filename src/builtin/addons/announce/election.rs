//! Elects the node that holds an address. Pure.
//!
//! Every candidate keeps probing for the address, and claims it when no reply comes. So a machine
//! outside the cluster that has the address keeps it. Of two holders, as after a partition, the one
//! with the lower MAC address stays. A holder that has lost its servers stops replying to the
//! probes of a node that has not, which therefore takes over without a gap.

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
/// A holder cannot detect that it was partitioned and that another node held the address meanwhile.
const TICKS_PER_REMINDER: u32 = 26;
/// Longer than nodes differ in finding a restarted server, which must not move the address.
const PROBES_BEFORE_HANDOVER: u32 = 20;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Action {
    /// Ask this machine, or all.
    Probe(Option<Mac>),
    Announce,
    /// Notify the winner of a conflict, which may not know of it, so that it announces.
    Concede(Mac),
}

enum State {
    Standby { holder: Option<Mac>, misses: u32 },
    Holding { ticks: u32, conflicts: u32 },
}

pub(super) struct Election {
    own: Mac,
    state: State,
    is_online: bool,
    /// Heard from nodes with a working server, while this one holds the address without.
    online_probes: u32,
}

impl Election {
    pub(super) fn new(own: Mac) -> Self {
        let state = State::Standby {
            holder: None,
            misses: 0,
        };
        Self {
            own,
            state,
            is_online: true,
            online_probes: 0,
        }
    }

    pub(super) fn set_online(&mut self, is_online: bool) {
        self.is_online = is_online;
        if is_online {
            self.online_probes = 0;
        }
    }

    /// Neighbours have the old one cached.
    pub(super) fn set_mac(&mut self, own: Mac) {
        if let State::Holding { ticks, .. } = &mut self.state
            && self.own != own
        {
            *ticks = 0;
        }
        self.own = own;
    }

    /// Whether to answer the probe of a node that has a working server.
    pub(super) fn answers_online_probe(&mut self) -> bool {
        if self.is_holding() && !self.is_online {
            self.online_probes = self.online_probes.saturating_add(1);
        }
        self.is_holding() && !self.is_handing_over()
    }

    fn is_handing_over(&self) -> bool {
        self.online_probes > PROBES_BEFORE_HANDOVER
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
                let is_due = *ticks < ANNOUNCEMENTS || ticks.is_multiple_of(TICKS_PER_REMINDER);
                probe.or(is_due.then_some(Action::Announce))
            }
        }
    }

    pub(super) fn claimed_by(&mut self, other: Mac) -> Option<Action> {
        let (was_holding, wins) = (
            self.is_holding(),
            self.own < other && !self.is_handing_over(),
        );
        match &mut self.state {
            State::Holding { conflicts, .. } if wins && *conflicts < MAX_CONFLICTS => {
                *conflicts += 1;
                Some(Action::Announce)
            }
            _ => {
                self.state = State::Standby {
                    holder: Some(other),
                    misses: 0,
                };
                self.online_probes = 0;
                // A winner with a higher MAC address would take the message for a reason to yield.
                (was_holding && other < self.own).then_some(Action::Concede(other))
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
                    let is_answered = match (action, nodes[from].is_online) {
                        (Action::Probe(_), true) => nodes[to].answers_online_probe(),
                        _ => nodes[to].is_holding(),
                    };
                    let (claimant, hearer) = match action {
                        Action::Announce => (from, to),
                        Action::Concede(mac) if mac == nodes[to].own => (from, to),
                        Action::Probe(_) if is_answered => (to, from),
                        Action::Probe(_) | Action::Concede(_) => continue,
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
    fn the_winner_of_a_conflict_announces_also_if_only_the_loser_noticed_it() {
        let [mut winner, mut loser] = [1, 2].map(|byte| Election::new([byte; 6]));
        for node in [&mut winner, &mut loser] {
            run(std::slice::from_mut(node), 10);
        }
        assert_eq!(loser.claimed_by([1; 6]), Some(Action::Concede([1; 6])));
        assert_eq!(winner.claimed_by([2; 6]), Some(Action::Announce));
        assert_eq!(loser.claimed_by([1; 6]), None);
    }

    #[test]
    fn a_holder_without_a_server_hands_over_only_to_a_node_with_one() {
        let mut nodes = [1, 2].map(|byte| Election::new([byte; 6]));
        assert_eq!(run(&mut nodes, 10), [1]);
        nodes.iter_mut().for_each(|node| node.set_online(false));
        assert_eq!(run(&mut nodes, 100), [1]);
        nodes[1].set_online(true);
        assert_eq!(run(&mut nodes, PROBES_BEFORE_HANDOVER), [1]);
        for _ in 0..2 * MAX_MISSES {
            assert_eq!(run(&mut nodes, 1).len(), 1);
        }
        assert_eq!(run(&mut nodes, 100), [2]);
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
