//! Shuffle sharding: picks the few queues that a flow may use. Two flows rarely share all of their queues, so a flow
//! that floods its own does not starve the others. Pure.

/// The maximum hand size.
pub const MAX_HAND_SIZE: usize = 15;

/// Deals `hand` different numbers below `deck`; the same ones for the same flow.
pub fn deal(flow: u64, deck: usize, hand: usize, into: &mut [usize; MAX_HAND_SIZE]) -> &[usize] {
    let deck = deck.max(1);
    let hand = hand.clamp(1, deck.min(MAX_HAND_SIZE));
    let mut entropy = flow;
    for dealt in 0..hand {
        let left = (deck - dealt) as u64;
        let mut card = usize::try_from(entropy % left).unwrap_or_default();
        entropy /= left;
        // `card` indexes the remaining cards, so add one for each dealt card at or below it.
        let at = into[..dealt].iter().take_while(|gone| {
            let moves = **gone <= card;
            card += usize::from(moves);
            moves
        });
        let at = at.count();
        into.copy_within(at..dealt, at + 1);
        into[at] = card;
    }
    &into[..hand]
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use super::*;

    #[test]
    fn hands_hold_different_queues_and_every_queue_is_dealt_evenly() {
        let mut counts = [0_usize; 8];
        let mut hands = HashSet::new();
        // All ways to deal three of eight cards in order.
        for flow in 0..8 * 7 * 6 {
            let mut into = [0; MAX_HAND_SIZE];
            let hand = deal(flow, 8, 3, &mut into);
            assert_eq!(hand.iter().collect::<HashSet<_>>().len(), 3, "{hand:?}");
            hand.iter().for_each(|card| counts[*card] += 1);
            hands.insert(hand.to_vec());
        }
        assert_eq!(counts, [8 * 7 * 6 * 3 / 8; 8]);
        assert_eq!(hands.len(), 56);
    }

    #[test]
    fn odd_settings_deal_something() {
        let mut into = [0; MAX_HAND_SIZE];
        assert_eq!(deal(5, 0, 0, &mut into), [0]);
        assert_eq!(deal(u64::MAX, 2, 9, &mut into), [0, 1]);
    }
}
