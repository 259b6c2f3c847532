//! Sets of completion indexes and their compact text format: `0-3,5,7,8`.

use std::collections::BTreeMap;
use std::fmt;

use k8s_openapi::api::core::v1::Pod;

pub(crate) const ANNOTATION: &str = "batch.kubernetes.io/job-completion-index";

/// Non-adjacent ranges, as first and last index. A short text can cover the whole range, so indexes are not stored one
/// by one.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Indexes(BTreeMap<i32, i32>);

impl Indexes {
    /// Parses the text, skipping invalid items and indexes beyond `completions`.
    pub(crate) fn parse(text: &str, completions: i32) -> Self {
        let mut indexes = Self::default();
        for part in text.split(',').filter(|part| !part.is_empty()) {
            let (first, last) = part.split_once('-').unwrap_or((part, part));
            if let (Ok(first), Ok(last)) = (first.parse::<i32>(), last.parse::<i32>()) {
                indexes.insert_run(first.max(0), last.min(completions - 1));
            }
        }
        indexes
    }

    pub(crate) fn insert(&mut self, index: i32) {
        self.insert_run(index, index);
    }

    fn insert_run(&mut self, mut first: i32, mut last: i32) {
        if first > last {
            return;
        }
        // Runs that overlap the new one or touch it become part of it.
        let up_to = last.saturating_add(1);
        while let Some((&other, &end)) = self.0.range(..=up_to).next_back() {
            if end < first.saturating_sub(1) {
                break;
            }
            self.0.remove(&other);
            (first, last) = (first.min(other), last.max(end));
        }
        self.0.insert(first, last);
    }

    pub(crate) fn has(&self, index: i32) -> bool {
        let run = self.0.range(..=index).next_back();
        run.is_some_and(|(_, last)| *last >= index)
    }

    pub(crate) fn count(&self) -> i32 {
        let sizes = self.0.iter().map(|(first, last)| size(*first, *last));
        i32::try_from(sizes.sum::<i64>()).unwrap_or(i32::MAX)
    }

    pub(crate) fn extend(&mut self, other: &Self) {
        for (first, last) in &other.0 {
            self.insert_run(*first, *last);
        }
    }

    /// The size of the intersection.
    pub(crate) fn common(&self, other: &Self) -> i32 {
        let (mut left, mut right) = (self.0.iter().peekable(), other.0.iter().peekable());
        let mut count = 0;
        while let (Some((a, a_end)), Some((b, b_end))) = (left.peek(), right.peek()) {
            count += size(*(*a).max(b), *(*a_end).min(b_end)).max(0);
            if a_end < b_end {
                left.next();
            } else {
                right.next();
            }
        }
        i32::try_from(count).unwrap_or(i32::MAX)
    }

    /// The indexes below `end` that are not in the set, in ascending order.
    pub(crate) fn free(&self, end: i32) -> impl Iterator<Item = i32> {
        let starts = std::iter::once(0).chain(self.0.values().map(|last| last.saturating_add(1)));
        let ends = self.0.keys().copied().chain([end]);
        starts
            .zip(ends)
            .flat_map(move |(start, next)| start..next.min(end))
    }
}

fn size(first: i32, last: i32) -> i64 {
    i64::from(last) - i64::from(first) + 1
}

impl FromIterator<i32> for Indexes {
    fn from_iter<I: IntoIterator<Item = i32>>(indexes: I) -> Self {
        let mut all = Self::default();
        indexes.into_iter().for_each(|index| all.insert(index));
        all
    }
}

impl fmt::Display for Indexes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let text = |(first, last): (&i32, &i32)| match last - first {
            0 => first.to_string(),
            1 => format!("{first},{last}"),
            _ => format!("{first}-{last}"),
        };
        let parts: Vec<String> = self.0.iter().map(text).collect();
        f.write_str(&parts.join(","))
    }
}

fn annotation<'a>(pod: &'a Pod, key: &str) -> Option<&'a str> {
    let annotations = pod.metadata.annotations.as_ref()?;
    annotations.get(key).map(String::as_str)
}

/// The index of a pod of an indexed Job.
pub(crate) fn index_of(pod: &Pod) -> Option<i32> {
    annotation(pod, ANNOTATION)?
        .parse()
        .ok()
        .filter(|index| *index >= 0)
}

/// A count that a pod inherited from those it replaced.
pub(crate) fn inherited(pod: &Pod, key: &str) -> i32 {
    let count = annotation(pod, key).and_then(|text| text.parse().ok());
    count.filter(|count| *count >= 0).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn runs_are_shortened() {
        let indexes: Indexes = [0, 1, 2, 3, 5, 7, 8].into_iter().collect();
        assert_eq!(indexes.to_string(), "0-3,5,7,8");
        assert_eq!(Indexes::parse("0-3,5,7,8", 100), indexes);
        assert_eq!(Indexes::parse("0-3,5,x,9", 3).to_string(), "0-2");
        assert_eq!(Indexes::default().to_string(), "");
    }

    #[test]
    fn runs_join_and_may_be_as_long_as_can_be() {
        let mut indexes = Indexes::parse("4-6,1,9-2,2147483646", i32::MAX);
        assert_eq!(indexes.to_string(), "1,4-6,2147483646");
        indexes.insert(3);
        indexes.insert(2);
        assert_eq!(indexes.to_string(), "1-6,2147483646");
        assert!(indexes.has(4) && !indexes.has(7) && !indexes.has(0));
        assert_eq!(indexes.free(10).collect::<Vec<_>>(), [0, 7, 8, 9]);
        assert_eq!(indexes.free(3).collect::<Vec<_>>(), [0]);
        let all = Indexes::parse("0-2147483646", i32::MAX);
        assert_eq!((all.count(), all.common(&indexes)), (i32::MAX, 7));
        assert_eq!(all.free(i32::MAX).next(), None);
        indexes.extend(&all);
        assert_eq!(indexes, all);
    }

    /// Against a plain set.
    #[test]
    fn runs_are_sets() {
        let mut state = 1_u32;
        let mut next = || {
            state = state.wrapping_mul(1_103_515_245).wrapping_add(12345);
            i32::try_from(state >> 16 & 63).unwrap_or(0)
        };
        for _ in 0..200 {
            let mut sets = [BTreeSet::new(), BTreeSet::new()];
            let runs = sets.each_mut().map(|set| {
                let mut runs = Indexes::default();
                for _ in 0..8 {
                    let first = next();
                    let last = first + next() / 8;
                    set.extend(first..=last);
                    runs.insert_run(first, last);
                }
                runs
            });
            let all = |runs: &Indexes| {
                (0..99)
                    .filter(|one| runs.has(*one))
                    .collect::<BTreeSet<_>>()
            };
            assert_eq!(runs.each_ref().map(all), sets);
            let common = sets[0].intersection(&sets[1]).count();
            assert_eq!(usize::try_from(runs[0].common(&runs[1])), Ok(common));
            let free: BTreeSet<i32> = runs[0].free(99).collect();
            assert!(free.is_disjoint(&sets[0]) && free.len() + sets[0].len() == 99);
        }
    }
}
