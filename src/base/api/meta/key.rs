//! Fast look-ups in JSON objects.

use std::borrow::Borrow;
use std::cmp::Ordering;

/// The name of a member, ordered like `str`. A map compares the wanted name with about half of its keys, and `str` calls
/// `memcmp` for each, although the first byte nearly always decides.
#[derive(PartialEq, Eq, Hash)]
#[repr(transparent)]
pub(crate) struct MemberKey(str);

impl MemberKey {
    #[inline]
    #[expect(unsafe_code, reason = "there is no safe cast to an unsized newtype")]
    pub(crate) fn new(name: &str) -> &Self {
        // SAFETY: `Self` is a transparent wrapper of `str`, and the lifetime is unchanged.
        unsafe { &*(std::ptr::from_ref(name) as *const Self) }
    }
}

impl Borrow<MemberKey> for String {
    #[inline]
    fn borrow(&self) -> &MemberKey {
        MemberKey::new(self)
    }
}

impl Ord for MemberKey {
    #[inline]
    fn cmp(&self, other: &Self) -> Ordering {
        match (self.0.as_bytes(), other.0.as_bytes()) {
            ([left, ..], [right, ..]) if left > right => Ordering::Greater,
            ([left, ..], [right, ..]) if left < right => Ordering::Less,
            (left, right) => left.cmp(right),
        }
    }
}

impl PartialOrd for MemberKey {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

#[cfg(test)]
mod tests {
    use super::MemberKey;

    #[test]
    fn the_order_is_that_of_strings() {
        let names = ["", "\0", "A", "a", "ab", "ac", "b", "ba", "é", "ü", "三"];
        for left in names {
            for right in names {
                assert_eq!(
                    MemberKey::new(left).cmp(MemberKey::new(right)),
                    left.cmp(right)
                );
            }
        }
    }
}
