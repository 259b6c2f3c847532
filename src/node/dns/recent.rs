//! The UDP responses of the last second, by the bytes of their queries: a repeated query is neither parsed nor encoded.

use std::collections::HashMap;
use std::ops::Range;
use std::time::{Duration, Instant};

/// The resolution of a TTL.
const MAX_AGE: Duration = Duration::from_secs(1);
const MAX_ENTRIES: usize = 1000;
/// Of a query and its response together.
const MAX_BYTES: usize = 512;
const ID_BYTES: usize = 2;
const HEADER_BYTES: usize = 12;
/// The top bits of a name's byte that begins a compression pointer.
const POINTER: u8 = 0xc0;

#[derive(Default)]
pub(crate) struct RecentResponses {
    /// When the entries began, and the generation of the records that they come from.
    since: Option<(Instant, u64)>,
    by_query: HashMap<Box<[u8]>, Response>,
}

struct Response {
    bytes: Vec<u8>,
    /// Where the address records are, and the length of each. Clients take the first, so each use rotates them.
    addresses: (Range<usize>, usize),
}

impl RecentResponses {
    /// The response, under the ID of this query.
    pub(crate) fn get(&mut self, query: &[u8], generation: u64, now: Instant) -> Option<&[u8]> {
        let is_current = |(since, of)| of == generation && now.duration_since(since) < MAX_AGE;
        if !self.since.is_some_and(is_current) {
            self.since = Some((now, generation));
            self.by_query = HashMap::new();
        }
        let (id, rest) = query.split_at_checked(ID_BYTES)?;
        let Response { bytes, addresses } = self.by_query.get_mut(rest)?;
        bytes.get_mut(..ID_BYTES)?.copy_from_slice(id);
        bytes.get_mut(addresses.0.clone())?.rotate_left(addresses.1);
        Some(bytes)
    }

    /// Follows a [`Self::get`] that found nothing.
    pub(crate) fn insert(&mut self, query: &[u8], response: &[u8]) {
        if query.len() + response.len() <= MAX_BYTES
            && self.by_query.len() < MAX_ENTRIES
            && let Some(rest) = query.get(ID_BYTES..)
            && let Some(addresses) = address_records(response)
        {
            let bytes = response.to_vec();
            self.by_query
                .insert(rest.into(), Response { bytes, addresses });
        }
    }
}

/// `None` for a response that must not be repeated: a failure, a part of a larger one, or one whose addresses cannot be
/// rotated in place.
fn address_records(response: &[u8]) -> Option<(Range<usize>, usize)> {
    const TRUNCATED: u8 = 2;
    const NO_ERROR: u8 = 0;
    const NX_DOMAIN: u8 = 3;
    const A: u8 = 1;
    const AAAA: u8 = 28;
    let [_, _, flags, code, 0, 1, 0, answers, ..] = *response else {
        return None;
    };
    if flags & TRUNCATED != 0 || !matches!(code & 0xf, NO_ERROR | NX_DOMAIN) {
        return None;
    }
    let mut at = end_of_name(response, HEADER_BYTES)? + 4;
    let (mut range, mut each) = (0..0, 0);
    for _ in 0..answers {
        let fields = end_of_name(response, at)?;
        let [high_kind, kind, .., high, low] = *response.get(fields..fields + 10)? else {
            return None;
        };
        let end = fields + 10 + usize::from(u16::from_be_bytes([high, low]));
        if high_kind == 0 && matches!(kind, A | AAAA) {
            if range.is_empty() {
                (range, each) = (at..at, end - at);
            }
            let is_like_first =
                response.get(at..at + 4) == response.get(range.start..range.start + 4);
            if !is_like_first || fields != at + 2 || range.end != at || end - at != each {
                return None;
            }
            range.end = end;
        }
        at = end;
    }
    Some((range, each))
}

fn end_of_name(message: &[u8], mut at: usize) -> Option<usize> {
    loop {
        match *message.get(at)? {
            0 => return Some(at + 1),
            POINTER.. => return Some(at + 2),
            length => at += 1 + usize::from(length),
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use hickory_proto::op::{Message, OpCode, Query, ResponseCode};
    use hickory_proto::rr::rdata::{A, CNAME};
    use hickory_proto::rr::{Name, RData, Record, RecordType};

    use super::*;

    /// An alias and three addresses.
    fn response(code: ResponseCode) -> Vec<u8> {
        let [name, target] = ["www.test.", "cdn.test."].map(|text| Name::from_ascii(text).unwrap());
        let mut message = Message::response(1, OpCode::Query);
        message.metadata.response_code = code;
        message.add_query(Query::query(name.clone(), RecordType::A));
        message.add_answer(Record::from_rdata(
            name,
            5,
            RData::CNAME(CNAME(target.clone())),
        ));
        for host in 1..=3 {
            let address = RData::A(A::new(192, 0, 2, host));
            message.add_answer(Record::from_rdata(target.clone(), 5, address));
        }
        message.to_vec().unwrap()
    }

    #[test]
    fn a_response_is_repeated_until_it_is_old_or_the_records_change() {
        let now = Instant::now();
        for (code, generation, age, is_repeated) in [
            (ResponseCode::NoError, 0, 999, true),
            (ResponseCode::NXDomain, 0, 0, true),
            (ResponseCode::ServFail, 0, 0, false),
            (ResponseCode::NoError, 0, 1000, false),
            (ResponseCode::NoError, 1, 0, false),
        ] {
            let mut recent = RecentResponses::default();
            assert_eq!(recent.get(b"01query", 0, now), None);
            recent.insert(b"01query", &response(code));
            assert_eq!(recent.get(b"01other", 0, now), None);
            let found = recent.get(b"78query", generation, now + Duration::from_millis(age));
            assert_eq!(
                found.map(|bytes| &bytes[..2]),
                is_repeated.then_some(&b"78"[..])
            );
        }
    }

    #[test]
    fn addresses_take_turns_behind_their_alias() {
        let (mut recent, now) = (RecentResponses::default(), Instant::now());
        recent.get(b"01query", 0, now);
        recent.insert(b"01query", &response(ResponseCode::NoError));
        for hosts in [[2, 3, 1], [3, 1, 2], [1, 2, 3]] {
            let message = Message::from_vec(recent.get(b"01query", 0, now).unwrap()).unwrap();
            let data: Vec<_> = message.answers.iter().map(|r| r.data.to_string()).collect();
            assert_eq!(data[0], "cdn.test.");
            assert_eq!(data[1..], hosts.map(|host| format!("192.0.2.{host}")));
        }
    }

    #[test]
    fn no_damage_to_a_response_causes_a_panic() {
        let (whole, now) = (response(ResponseCode::NoError), Instant::now());
        for (at, value) in (0..whole.len()).flat_map(|at| [0, 1, 28, 0xff].map(|v| (at, v))) {
            let mut damaged = whole.clone();
            damaged[at] = value;
            for bytes in [&damaged[..], &whole[..at]] {
                let mut recent = RecentResponses::default();
                recent.get(b"01query", 0, now);
                recent.insert(b"01query", bytes);
                let found = recent.get(b"01query", 0, now);
                assert!(found.is_none_or(|found| found.len() == bytes.len()));
            }
        }
    }
}
