//! A look-up table for the fixed sets of names that every write searches many times.

/// Values by name. A name's length and last byte select its bucket, which costs less than any hash function.
pub(crate) struct NameTable<T>([Vec<(&'static str, T)>; BUCKETS]);

const BUCKETS: usize = 128;

fn bucket(name: &str) -> usize {
    (name.len() * 13 + name.bytes().next_back().map_or(0, usize::from)) % BUCKETS
}

impl<T> NameTable<T> {
    pub(crate) fn new(entries: impl Iterator<Item = (&'static str, T)>) -> Self {
        let mut table = Self([const { Vec::new() }; BUCKETS]);
        for (name, value) in entries {
            table.0[bucket(name)].push((name, value));
        }
        table
    }

    /// The values with this name, in the order of the entries.
    pub(crate) fn get(&self, name: &str) -> impl Iterator<Item = &T> {
        let candidates = self.0[bucket(name)].iter();
        candidates
            .filter(move |(key, _)| *key == name)
            .map(|(_, value)| value)
    }
}
