//! Holds equal values once. The Pods of one workload have the same labels, owners and references.

use std::collections::HashSet;
use std::hash::Hash;
use std::sync::Arc;

use crate::memory::Shrink as _;

/// A set this small is not worth a sweep.
const MIN_SWEPT: usize = 16;

pub struct Interner<T: ?Sized> {
    values: HashSet<Arc<T>>,
    /// Unused values are dropped at this size, so they are at most as many as those in use at the last sweep.
    next_sweep: usize,
}

impl<T: ?Sized> Default for Interner<T> {
    fn default() -> Self {
        Self {
            values: HashSet::new(),
            next_sweep: MIN_SWEPT,
        }
    }
}

impl<T: ?Sized + Eq + Hash> Interner<T> {
    /// An equal value from an earlier call, or else this one.
    pub fn intern(&mut self, value: Arc<T>) -> Arc<T> {
        if let Some(known) = self.values.get(&value) {
            return Arc::clone(known);
        }
        if self.values.len() >= self.next_sweep {
            self.values.retain(|known| Arc::strong_count(known) > 1);
            self.values.shrink_if_sparse();
            self.next_sweep = MIN_SWEPT.max(2 * self.values.len());
        }
        self.values.insert(Arc::clone(&value));
        value
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_in_use_is_shared_and_unused_ones_do_not_pile_up() {
        let mut interner = Interner::<str>::default();
        let held = interner.intern("held".into());
        for number in 0..1000 {
            interner.intern(number.to_string().into());
        }
        assert!(Arc::ptr_eq(&held, &interner.intern("held".into())));
        assert!(interner.values.len() <= MIN_SWEPT);
    }
}
