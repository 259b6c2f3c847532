//! The mDNS responder's state machine, without I/O.
//!
//! Every serving node answers with a shared record, so a name outlives a node without an election.
//! A machine that holds a name as unique, as Avahi holds its host name, would rename itself on
//! seeing ours. So we probe first, and always yield.

use std::collections::{BTreeSet, HashMap};
use std::net::Ipv4Addr;
use std::time::{Duration, Instant};

use hickory_proto::op::{Message, MessageType, OpCode, Query};
use hickory_proto::rr::rdata::{A, NULL};
use hickory_proto::rr::{DNSClass, Name, RData, Record, RecordType};
use hickory_proto::serialize::binary::BinEncodable as _;

/// Short, as clients use a dead node's address for that long.
const TTL: u32 = 30;
/// For clients that do not speak mDNS themselves.
const LEGACY_TTL: u32 = 10;
/// In a record's class it flushes caches, in a question's it asks for unicast.
const TOP_BIT: u16 = 0x8000;
const PROBES: u8 = 3;
/// Longer than the RFC's 250 ms: an owner multicasts a record at most once a second.
const PROBE_INTERVAL: Duration = Duration::from_millis(500);
const MULTICAST_INTERVAL: Duration = Duration::from_secs(1);
/// A question for a unicast response is answered by multicast if the record has not been multicast for so long.
const REFRESH: Duration = Duration::from_secs(TTL as u64 / 4);
const RECHECK: Duration = Duration::from_secs(300);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    Probing {
        sent: u8,
        next: Instant,
    },
    /// The announcement is sent twice, as Wi-Fi does not retransmit multicast.
    Announced {
        last_multicast: Instant,
        is_repeated: bool,
    },
}

/// The responses to one message.
#[derive(Debug, Default, PartialEq)]
pub(super) struct Replies {
    pub(super) multicast: Option<Message>,
    pub(super) unicast: Option<Message>,
}

pub(super) struct Responder {
    address: Ipv4Addr,
    names: HashMap<Name, State>,
}

fn response(id: u16) -> Message {
    let mut message = Message::response(id, OpCode::Query);
    message.metadata.authoritative = true;
    message
}

fn address_message(name: &Name, address: Ipv4Addr, ttl: u32) -> Message {
    let mut message = response(0);
    message.add_answer(Record::from_rdata(name.clone(), ttl, RData::A(A(address))));
    message
}

/// Says that the name has only an A record, so that no client waits for an AAAA.
fn only_ipv4(name: &Name) -> Option<Record> {
    let rdata = NULL::with([&name.to_bytes().ok()?[..], &[0, 1, 0x40]].concat());
    let code = RecordType::NSEC;
    let data = RData::Unknown { code, rdata };
    Some(Record::from_rdata(name.clone(), TTL, data))
}

impl Responder {
    pub(super) fn new(address: Ipv4Addr) -> Self {
        let names = HashMap::new();
        Self { address, names }
    }

    /// Returns the goodbyes.
    pub(super) fn set_hosts(&mut self, hosts: &BTreeSet<String>, now: Instant) -> Vec<Message> {
        let mut before = std::mem::take(&mut self.names);
        let parse = |host: &String| Name::from_ascii(format!("{host}.")).ok();
        for name in hosts.iter().filter_map(parse) {
            let new = State::Probing { sent: 0, next: now };
            let state = before.remove(&name).unwrap_or(new);
            self.names.insert(name, state);
        }
        before.retain(|_, state| matches!(state, State::Announced { .. }));
        let goodbye = |name| address_message(name, self.address, 0);
        before.keys().map(goodbye).collect()
    }

    pub(super) fn next_timer(&self) -> Option<Instant> {
        let timers = self.names.values().filter_map(|state| match state {
            State::Probing { next, .. } => Some(*next),
            State::Announced {
                last_multicast,
                is_repeated,
            } => (!is_repeated).then(|| *last_multicast + MULTICAST_INTERVAL),
        });
        timers.min()
    }

    /// The probes and announcements that are due.
    pub(super) fn tick(&mut self, now: Instant) -> Vec<Message> {
        let mut messages = Vec::new();
        for (name, state) in &mut self.names {
            match *state {
                State::Probing { sent, next } if next <= now && sent < PROBES => {
                    let (sent, next) = (sent + 1, now + PROBE_INTERVAL);
                    *state = State::Probing { sent, next };
                    let mut probe = Message::new(0, MessageType::Query, OpCode::Query);
                    probe.add_query(Query::query(name.clone(), RecordType::ANY));
                    messages.push(probe);
                }
                State::Probing { next, .. } if next <= now => {
                    *state = State::Announced {
                        last_multicast: now,
                        is_repeated: false,
                    };
                    messages.push(address_message(name, self.address, TTL));
                }
                State::Announced {
                    last_multicast,
                    is_repeated: false,
                } if last_multicast + MULTICAST_INTERVAL <= now => {
                    *state = State::Announced {
                        last_multicast: now,
                        is_repeated: true,
                    };
                    messages.push(address_message(name, self.address, TTL));
                }
                _ => {}
            }
        }
        messages
    }

    /// A legacy client, one that sends from another port than 5353, gets its response by unicast.
    pub(super) fn receive(&mut self, bytes: &[u8], is_legacy: bool, now: Instant) -> Replies {
        let mut replies = Replies::default();
        let message = Message::from_vec(bytes).ok();
        let Some(message) = message.filter(|one| one.metadata.op_code == OpCode::Query) else {
            return replies;
        };
        if !is_legacy {
            self.yield_to(&message, now);
        }
        if message.metadata.message_type == MessageType::Response {
            return replies;
        }
        let ours = RData::A(A(self.address));
        let mut answered = Vec::new();
        for Query {
            name,
            query_type,
            query_class,
            ..
        } in &message.queries
        {
            let Some(State::Announced { last_multicast, .. }) = self.names.get_mut(name) else {
                continue;
            };
            let is_known =
                |known: &Record| known.name == *name && known.data == ours && known.ttl >= TTL / 2;
            let wants_address = matches!(
                query_type,
                RecordType::A | RecordType::AAAA | RecordType::ANY
            );
            let wants_unicast = u16::from(*query_class) & TOP_BIT != 0;
            let is_unicast = is_legacy || (wants_unicast && now < *last_multicast + REFRESH);
            if !wants_address
                || !matches!(u16::from(*query_class) & !TOP_BIT, 1 | 255)
                || answered.contains(&name)
                || message.answers.iter().any(is_known)
                || (!is_unicast && now < *last_multicast + MULTICAST_INTERVAL)
            {
                continue;
            }
            answered.push(name);

            let reply = match is_unicast {
                true => &mut replies.unicast,
                false => {
                    *last_multicast = now;
                    &mut replies.multicast
                }
            };
            let id = if is_unicast { message.metadata.id } else { 0 };
            let reply = reply.get_or_insert_with(|| response(id));
            if !is_legacy {
                reply.add_answer(Record::from_rdata(name.clone(), TTL, ours.clone()));
                reply.add_additionals(only_ipv4(name));
            } else if *query_type != RecordType::AAAA {
                reply.add_answer(Record::from_rdata(name.clone(), LEGACY_TTL, ours.clone()));
            }
        }
        if let Some(reply) = replies.unicast.as_mut().filter(|_| is_legacy) {
            reply.add_queries(message.queries.iter().cloned());
        }
        replies
    }

    /// To a machine that probes for one of our names, or answers for it as its only owner.
    fn yield_to(&mut self, message: &Message, now: Instant) {
        let is_unique = |record: &&Record| record.dns_class == DNSClass::Unknown(TOP_BIT | 1);
        let claims = match message.metadata.message_type {
            MessageType::Query => Vec::from_iter(&message.authorities),
            MessageType::Response => message.all_sections().filter(is_unique).collect(),
        };
        for claim in claims {
            let is_address = matches!(claim.data, RData::A(_) | RData::AAAA(_)) && claim.ttl > 0;
            let Some(state) = self.names.get_mut(&claim.name).filter(|_| is_address) else {
                continue;
            };
            if !matches!(state, State::Probing { sent: 0, next } if *next > now) {
                let (name, owner) = (&claim.name, &claim.data);
                tracing::warn!(%name, %owner, "not announced by mDNS: a machine on the LAN has this name");
            }
            let next = now + RECHECK;
            *state = State::Probing { sent: 0, next };
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    const OURS: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 1);
    const OTHER: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 2);

    fn name(text: &str) -> Name {
        Name::from_ascii(text).unwrap()
    }

    fn query(text: &str, kind: RecordType) -> Message {
        let mut message = Message::new(7, MessageType::Query, OpCode::Query);
        message.add_query(Query::query(name(text), kind));
        message
    }

    /// Runs the timers that are due within ten seconds, and returns the time after them.
    fn settle(responder: &mut Responder, now: Instant) -> Instant {
        let end = now + Duration::from_secs(10);
        while let Some(next) = responder.next_timer().filter(|next| *next < end) {
            responder.tick(next);
        }
        end
    }

    fn announced() -> (Responder, Instant) {
        let (mut responder, now) = (Responder::new(OURS), Instant::now());
        responder.set_hosts(&["web.local".to_owned()].into(), now);
        let early = query("web.local.", RecordType::A).to_vec().unwrap();
        assert_eq!(responder.receive(&early, false, now), Replies::default());
        let now = settle(&mut responder, now);
        (responder, now)
    }

    #[test]
    fn answers_once_a_second_and_says_goodbye() {
        let (mut responder, now) = announced();
        let mut ask = |message: &Message, is_legacy, seconds| {
            let at = now + Duration::from_secs(seconds);
            let replies = responder.receive(&message.to_vec().unwrap(), is_legacy, at);
            let reply = if is_legacy {
                replies.unicast
            } else {
                replies.multicast
            }?;
            Some(Message::from_vec(&reply.to_vec().unwrap()).unwrap())
        };
        let mut web = query("WEB.local.", RecordType::A);
        let reply = ask(&web, false, 0).unwrap();
        assert_eq!(reply.answers[0].data, RData::A(A(OURS)));
        assert_eq!(reply.additionals[0].record_type(), RecordType::NSEC);
        assert_eq!(ask(&web, false, 0), None);
        let legacy = ask(&web, true, 0).unwrap();
        assert_eq!((legacy.metadata.id, legacy.answers[0].ttl), (7, LEGACY_TTL));
        let ipv6 = ask(&query("web.local.", RecordType::AAAA), true, 0).unwrap();
        assert!(ipv6.answers.is_empty());
        assert_eq!(ask(&query("other.local.", RecordType::A), false, 2), None);
        web.add_answers(reply.answers);
        assert_eq!(ask(&web, false, 4), None);
        assert_eq!(
            responder.receive(&[0xff; 40], false, now),
            Replies::default()
        );
        let goodbyes = responder.set_hosts(&BTreeSet::new(), now);
        assert_eq!(goodbyes[0].answers[0].ttl, 0);
    }

    #[test]
    fn announces_twice_a_second_apart() {
        let (mut responder, start) = (Responder::new(OURS), Instant::now());
        responder.set_hosts(&["web.local".to_owned()].into(), start);
        let mut times = Vec::new();
        while let Some(next) = responder.next_timer() {
            let announcements = responder.tick(next).into_iter().flat_map(|one| one.answers);
            times.extend(announcements.map(|_| (next - start).as_millis()));
        }
        assert_eq!(times, [1500, 2500]);
    }

    #[test]
    fn a_unicast_question_is_answered_just_after_a_multicast() {
        let (mut responder, now) = announced();
        let mut question = query("web.local.", RecordType::A);
        question.queries[0].query_class = DNSClass::Unknown(TOP_BIT | 1);
        let mut ask = |milliseconds| {
            let at = now + Duration::from_millis(milliseconds);
            let replies = responder.receive(&question.to_vec().unwrap(), false, at);
            [replies.multicast, replies.unicast].map(|reply| reply.map(|one| one.answers[0].ttl))
        };
        assert_eq!(ask(0), [Some(TTL), None], "the caches are refreshed");
        assert_eq!([ask(10), ask(20), ask(3000)], [[None, Some(TTL)]; 3]);
        assert_eq!(ask(8000), [Some(TTL), None]);
    }

    #[test]
    fn yields_to_an_owner_but_not_to_another_node() {
        let shared = address_message(&name("web.local."), OTHER, TTL);
        let mut unique = shared.clone();
        unique.answers[0].dns_class = DNSClass::Unknown(TOP_BIT | 1);
        let mut probe = query("web.local.", RecordType::ANY);
        probe.add_authorities(shared.answers.clone());
        let web = query("web.local.", RecordType::A).to_vec().unwrap();
        for (seen, answers) in [(shared, true), (unique, false), (probe, false)] {
            let (mut responder, now) = announced();
            assert_eq!(
                responder.receive(&seen.to_vec().unwrap(), false, now),
                Replies::default()
            );
            let now = settle(&mut responder, now);
            assert_eq!(
                responder.receive(&web, false, now).multicast.is_some(),
                answers
            );
            let now = settle(&mut responder, now + RECHECK);
            assert!(responder.receive(&web, false, now).multicast.is_some());
        }
    }
}
