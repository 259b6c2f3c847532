//! The series of one metric, limited in number: label values such as the names of webhooks come and go.

use std::collections::BTreeMap;

/// Beyond this, a new series replaces the one that has been unchanged for longest.
const MAX_SERIES: usize = 256;

pub(super) struct Bounded<T> {
    /// By rendered labels, with the value of `updates` at the last update.
    series: BTreeMap<String, (u64, T)>,
    updates: u64,
}

impl<T: Default> Bounded<T> {
    pub(super) const fn new() -> Self {
        Self {
            series: BTreeMap::new(),
            updates: 0,
        }
    }

    pub(super) fn update(&mut self, labels: String) -> &mut T {
        if self.series.len() >= MAX_SERIES && !self.series.contains_key(&labels) {
            let oldest = self.series.values().map(|(updated, _)| *updated).min();
            self.series
                .retain(|_, (updated, _)| Some(*updated) != oldest);
        }
        self.updates += 1;
        let (updated, value) = self.series.entry(labels).or_default();
        *updated = self.updates;
        value
    }

    pub(super) fn is_empty(&self) -> bool {
        self.series.is_empty()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (&String, &T)> {
        let series = self.series.iter();
        series.map(|(labels, (_, value))| (labels, value))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_series_in_use_survives_any_number_of_others() {
        let mut counts = Bounded::<usize>::new();
        for number in 0..3 * MAX_SERIES {
            *counts.update("busy".to_owned()) += 1;
            *counts.update(number.to_string()) += 1;
        }
        assert_eq!(counts.iter().count(), MAX_SERIES);
        assert_eq!(*counts.update("busy".to_owned()), 3 * MAX_SERIES);
        assert!(counts.iter().all(|(labels, _)| labels != "0"));
    }
}
