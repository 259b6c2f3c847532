//! Cached webhook responses, by the hash of the request.

use ring::digest;
use sampan_util::lru::TtlCache;

pub(super) const CAPACITY: usize = 8192;

pub(super) type Hash = [u8; 32];

pub(super) type ResponseCache<T> = TtlCache<Hash, T>;

pub(super) fn hash(parts: &[&[u8]]) -> Hash {
    let mut context = digest::Context::new(&digest::SHA256);
    for part in parts {
        context.update(&(part.len() as u64).to_le_bytes());
        context.update(part);
    }
    let mut out = [0; 32];
    out.copy_from_slice(context.finish().as_ref());
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_boundaries_between_parts_count() {
        assert_ne!(hash(&[b"ab", b"c"]), hash(&[b"a", b"bc"]));
    }
}
