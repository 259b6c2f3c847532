//! A short-lived cache of upstream responses. Pods try a name in several search domains, for A and
//! AAAA, and most repeat that for each connection.

use std::time::{Duration, Instant};

use hickory_proto::op::{Message, Query, ResponseCode};
use hickory_proto::rr::{RData, Record};
use parking_lot::Mutex;
use sampan_util::lru::Lru;

use crate::message::Question;
use crate::server::shuffle;

/// As in CoreDNS's usual cluster configuration.
const MAX_TTL_SECS: u32 = 30;
const MAX_ENTRIES: usize = 1000;
/// What fits into one packet on almost any network. Larger replies are not cached, which bounds
/// memory.
const MAX_REPLY_BYTES: usize = 1232;

/// The parts of a query that affect its reply.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct Key {
    query: Query,
    recursion_desired: bool,
    checking_disabled: bool,
    /// The DNSSEC OK bit; `None` without EDNS.
    signatures: Option<bool>,
}

impl Key {
    fn of(question: &Question) -> Self {
        let (metadata, edns) = (&question.message.metadata, &question.message.edns);
        Self {
            query: question.query.clone(),
            recursion_desired: metadata.recursion_desired,
            checking_disabled: metadata.checking_disabled,
            signatures: edns.as_ref().map(|edns| edns.flags().dnssec_ok),
        }
    }
}

#[derive(Debug)]
struct CachedReply {
    reply: Message,
    since: Instant,
    ttl: Duration,
}

#[derive(Debug)]
pub struct Cache(Mutex<Lru<Key, CachedReply>>);

impl Default for Cache {
    fn default() -> Self {
        Self(Mutex::new(Lru::new(MAX_ENTRIES)))
    }
}

impl Cache {
    /// The cached reply to the same question, unless it has expired.
    pub fn get(&self, question: &Question, now: Instant) -> Option<Vec<u8>> {
        if is_personal(question) {
            return None;
        }
        let mut all = self.0.lock();
        let kept = all.get(&Key::of(question))?;
        let age = now.saturating_duration_since(kept.since);
        if age >= kept.ttl {
            return None;
        }
        let mut reply = kept.reply.clone();
        drop(all);
        grow_older(&mut reply, u32::try_from(age.as_secs()).unwrap_or(u32::MAX));
        // Echo the question verbatim: some clients compare its letter case.
        reply.queries.clone_from(&question.message.queries);
        shuffle(&mut reply.answers);
        reply.to_vec().ok()
    }

    pub fn clear(&self) {
        self.0.lock().clear();
    }

    pub fn insert(&self, question: &Question, reply: &[u8], now: Instant) {
        if is_personal(question) || reply.len() > MAX_REPLY_BYTES {
            return;
        }
        let Ok(reply) = Message::from_vec(reply) else {
            return;
        };
        let Some(life) = ttl_of(&reply) else { return };
        let mut all = self.0.lock();
        let (since, life) = (now, Duration::from_secs(life.into()));
        all.insert(
            Key::of(question),
            CachedReply {
                reply,
                since,
                ttl: life,
            },
        );
    }
}

/// Cookies and other EDNS options are specific to one client; others would drop a reply that has
/// them.
fn is_personal(question: &Question) -> bool {
    let edns = question.message.edns.as_ref();
    edns.is_some_and(|edns| !edns.options().options.is_empty())
}

/// How many seconds a reply may be cached; `None` for failures, truncated replies and those without
/// a TTL.
fn ttl_of(reply: &Message) -> Option<u32> {
    let is_final = matches!(
        reply.metadata.response_code,
        ResponseCode::NoError | ResponseCode::NXDomain
    );
    if !is_final || reply.metadata.truncation {
        return None;
    }
    let life = |record: &Record| match &record.data {
        RData::SOA(soa) => record.ttl.min(soa.minimum),
        _ => record.ttl,
    };
    let records = reply.answers.iter().chain(&reply.authorities);
    let shortest = records.map(life).min()?;
    Some(shortest.min(MAX_TTL_SECS)).filter(|life| *life > 0)
}

fn grow_older(reply: &mut Message, secs: u32) {
    let answers = reply.answers.iter_mut().chain(&mut reply.authorities);
    for record in answers.chain(&mut reply.additionals) {
        record.ttl = record.ttl.saturating_sub(secs);
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use hickory_proto::op::OpCode;
    use hickory_proto::rr::rdata::{A, SOA};
    use hickory_proto::rr::{Name, RecordType};

    use super::*;
    use crate::message::DnsTransport;

    fn name(text: &str) -> Name {
        Name::from_ascii(text).unwrap()
    }

    fn question(text: &str) -> Question {
        let mut message = Message::query();
        message.add_query(Query::query(name(text), RecordType::A));
        Question::parse(&message.to_vec().unwrap(), DnsTransport::Udp).unwrap()
    }

    fn reply(code: ResponseCode, answers: &[(u32, RData)]) -> Vec<u8> {
        let mut reply = Message::response(1, OpCode::Query);
        reply.metadata.response_code = code;
        reply.add_query(Query::query(name("example.com."), RecordType::A));
        for (ttl, data) in answers {
            let record = Record::from_rdata(name("example.com."), *ttl, data.clone());
            match data {
                RData::SOA(_) => reply.authorities.push(record),
                _ => reply.answers.push(record),
            }
        }
        reply.to_vec().unwrap()
    }

    fn address() -> RData {
        RData::A(A::new(192, 0, 2, 1))
    }

    #[test]
    fn replies_are_given_again_for_as_long_as_they_say_and_grow_older() {
        let (cache, start) = (Cache::default(), Instant::now());
        let asked = question("example.com.");
        cache.insert(
            &asked,
            &reply(ResponseCode::NoError, &[(20, address())]),
            start,
        );
        let after = |secs| start + Duration::from_secs(secs);
        let again = question("Example.COM.");
        let given = cache.get(&again, after(15)).unwrap();
        let given = Message::from_vec(&given).unwrap();
        assert_eq!(given.answers[0].ttl, 5);
        assert_eq!(given.queries[0].name.to_ascii(), "Example.COM.");
        assert_eq!(cache.get(&question("example.org."), after(1)), None);
        assert_eq!(cache.get(&asked, after(20)), None);
    }

    #[test]
    fn only_what_is_sure_is_kept_and_never_long() {
        let soa = |minimum| {
            let person = name("person.example.com.");
            RData::SOA(SOA::new(person.clone(), person, 1, 1, 1, 1, minimum))
        };
        let (ok, none) = (ResponseCode::NoError, ResponseCode::NXDomain);
        for (code, records, expected) in [
            (ok, vec![(7, address()), (300, address())], Some(7)),
            (ok, vec![(300, address())], Some(30)),
            (ok, vec![(0, address())], None),
            (ok, vec![], None),
            (none, vec![(900, soa(10))], Some(10)),
            (ok, vec![(5, soa(10))], Some(5)),
            (ResponseCode::ServFail, vec![(60, address())], None),
        ] {
            let bytes = reply(code, &records);
            let life = ttl_of(&Message::from_vec(&bytes).unwrap());
            assert_eq!(life, expected, "{code:?} {records:?}");
        }
    }
}
