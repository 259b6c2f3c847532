//! Parses queries, and encodes replies within the transport's size limit.

use hickory_proto::op::{Edns, Message, MessageType, OpCode, Query, ResponseCode};
use hickory_proto::rr::{RData, Record};

use crate::answer::Reply;

/// The largest reply sent over UDP: what crosses any network unfragmented.
const MAX_UDP_SIZE: u16 = 1232;
const MIN_UDP_SIZE: u16 = 512;
const MAX_TCP_SIZE: usize = 65535;
/// A one-byte owner name, type, class, TTL and an empty RDATA.
const MIN_RECORD_SIZE: usize = 11;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DnsTransport {
    Udp,
    Tcp,
}

/// A query that can be answered.
#[derive(Debug, Clone)]
pub struct Question {
    pub message: Message,
    pub query: Query,
    pub via: DnsTransport,
}

impl Question {
    /// Parses a query. The error is the response to send at once, or `None` to send nothing.
    pub fn parse(bytes: &[u8], via: DnsTransport) -> Result<Self, Option<Vec<u8>>> {
        let message = match Message::from_vec(bytes) {
            Ok(message) => message,
            Err(error) => {
                tracing::debug!(%error, "a query cannot be read");
                return Err(malformed(bytes));
            }
        };
        if message.metadata.message_type != MessageType::Query {
            return Err(None);
        }
        let refused = |code| {
            Err(encode(
                empty_reply(&message, code),
                usize::from(MAX_UDP_SIZE),
            ))
        };
        if message.metadata.op_code != OpCode::Query {
            return refused(ResponseCode::NotImp);
        }
        if message
            .edns
            .as_ref()
            .is_some_and(|edns| edns.version() != 0)
        {
            return refused(ResponseCode::BADVERS);
        }
        let [query] = message.queries.as_slice() else {
            return refused(ResponseCode::FormErr);
        };
        let query = query.clone();
        Ok(Self {
            message,
            query,
            via,
        })
    }

    fn limit(&self) -> usize {
        match (self.via, &self.message.edns) {
            (DnsTransport::Tcp, _) => MAX_TCP_SIZE,
            (DnsTransport::Udp, Some(edns)) => {
                usize::from(edns.max_payload().clamp(MIN_UDP_SIZE, MAX_UDP_SIZE))
            }
            (DnsTransport::Udp, None) => usize::from(MIN_UDP_SIZE),
        }
    }

    pub fn reply(&self, reply: Reply) -> Option<Vec<u8>> {
        let mut message = empty_reply(&self.message, reply.code);
        message.metadata.authoritative = true;
        if reply.authorities.is_empty()
            && reply.additionals.is_empty()
            && are_plain(&reply.answers, &self.query)
        {
            let empty = to_bytes(&message)?;
            return with_addresses(empty, &self.query, &reply.answers, self.limit());
        }
        message.answers = reply.answers;
        message.authorities = reply.authorities;
        message.additionals = reply.additionals;
        encode(message, self.limit())
    }

    pub fn fail(&self, code: ResponseCode) -> Option<Vec<u8>> {
        encode(empty_reply(&self.message, code), self.limit())
    }

    /// A forwarded reply with the client's query ID, truncated to fit.
    pub fn relay(&self, mut reply: Vec<u8>) -> Option<Vec<u8>> {
        let [high, low, ..] = reply.as_mut_slice() else {
            return None;
        };
        [*high, *low] = self.message.metadata.id.to_be_bytes();
        if reply.len() <= self.limit() {
            return Some(reply);
        }
        encode(Message::from_vec(&reply).ok()?, self.limit())
    }
}

/// A FORMERR response for an unparsable query; its header is enough for that.
fn malformed(bytes: &[u8]) -> Option<Vec<u8>> {
    const RESPONSE: u8 = 0x80;
    let [high, low, flags, ..] = *bytes else {
        return None;
    };
    if flags & RESPONSE != 0 || bytes.len() < 12 {
        return None;
    }
    let id = u16::from_be_bytes([high, low]);
    encode(
        Message::error_msg(id, OpCode::Query, ResponseCode::FormErr),
        usize::from(MIN_UDP_SIZE),
    )
}

fn empty_reply(request: &Message, code: ResponseCode) -> Message {
    let mut reply = Message::response(request.metadata.id, request.metadata.op_code);
    reply.metadata.recursion_desired = request.metadata.recursion_desired;
    reply.metadata.recursion_available = true;
    reply.metadata.response_code = code;
    reply.queries = request.queries.clone();
    if request.edns.is_some() {
        let mut edns = Edns::new();
        edns.set_max_payload(MAX_UDP_SIZE);
        reply.edns = Some(edns);
    }
    reply
}

/// Whether every answer is an address record for the queried name itself.
fn are_plain(answers: &[Record], query: &Query) -> bool {
    let plain = |record: &Record| record.record_type().is_ip_addr() && record.name == query.name;
    answers.iter().all(plain)
}

/// Inserts as many address records as fit after the question of a reply that has no other records
/// except EDNS. The library stops compressing the name after about a hundred records, so even a TCP
/// reply would hold only some of thousands.
fn with_addresses(
    mut reply: Vec<u8>,
    query: &Query,
    answers: &[Record],
    limit: usize,
) -> Option<Vec<u8>> {
    const QUESTION: usize = 12;
    const POINTER: [u8; 2] = [0xc0, QUESTION as u8];
    const TRUNCATED: u8 = 2;
    const INTERNET: u16 = 1;
    let name = query.name.iter().map(|label| label.len() + 1);
    let behind_question = QUESTION + name.sum::<usize>() + 1 + 4;
    let room = limit.checked_sub(reply.len())?;
    let mut records = Vec::new();
    let mut count: u16 = 0;
    for answer in answers {
        let before = records.len();
        records.extend(POINTER);
        records.extend(u16::from(answer.record_type()).to_be_bytes());
        records.extend(INTERNET.to_be_bytes());
        records.extend(answer.ttl.to_be_bytes());
        match &answer.data {
            RData::A(address) => records.extend([&[0, 4][..], &address.0.octets()].concat()),
            RData::AAAA(address) => records.extend([&[0, 16][..], &address.0.octets()].concat()),
            _ => return None,
        }
        if records.len() > room {
            records.truncate(before);
            *reply.get_mut(2)? |= TRUNCATED;
            break;
        }
        count += 1;
    }
    reply.get_mut(6..8)?.copy_from_slice(&count.to_be_bytes());
    let rest = reply.get(behind_question..)?.to_vec();
    reply.truncate(behind_question);
    reply.extend(records);
    reply.extend(rest);
    Some(reply)
}

/// Encodes within `limit`: drops the additional records first, then answers, setting the TC flag.
fn encode(mut message: Message, limit: usize) -> Option<Vec<u8>> {
    // Avoid encoding thousands of records that cannot fit.
    let most = limit / MIN_RECORD_SIZE;
    if message.answers.len() > most {
        message.answers.truncate(most);
        message.additionals.clear();
        message.metadata.truncation = true;
    }
    let bytes = to_bytes(&message)?;
    if bytes.len() <= limit {
        return Some(bytes);
    }
    if !message.additionals.is_empty() {
        message.additionals.clear();
        let bytes = to_bytes(&message)?;
        if bytes.len() <= limit {
            return Some(bytes);
        }
    }
    message.metadata.truncation = true;
    let answers = std::mem::take(&mut message.answers);
    fit(&mut message, &answers, limit)
}

/// Encodes as many answers as fit, found by binary search.
fn fit(message: &mut Message, answers: &[Record], limit: usize) -> Option<Vec<u8>> {
    let (mut fits, mut too_many) = (0, answers.len());
    while fits + 1 < too_many {
        let middle = usize::midpoint(fits, too_many);
        message.answers = answers[..middle].to_vec();
        if to_bytes(message)?.len() <= limit {
            fits = middle
        } else {
            too_many = middle
        }
    }
    message.answers = answers[..fits].to_vec();
    to_bytes(message)
}

fn to_bytes(message: &Message) -> Option<Vec<u8>> {
    match message.to_vec() {
        Ok(bytes) => Some(bytes),
        Err(error) => {
            tracing::warn!(%error, "cannot write a DNS reply");
            None
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use hickory_proto::rr::rdata::{A, SRV};
    use hickory_proto::rr::{Name, RecordType};

    use super::*;

    fn question(payload: Option<u16>, via: DnsTransport) -> Question {
        let mut message = Message::query();
        message.metadata.id = 7;
        message.add_query(Query::query(
            Name::from_ascii("web.ns.svc.cluster.local.").unwrap(),
            RecordType::A,
        ));
        if let Some(payload) = payload {
            let mut edns = Edns::new();
            edns.set_max_payload(payload);
            message.edns = Some(edns);
        }
        Question::parse(&message.to_vec().unwrap(), via).unwrap()
    }

    fn long_reply(count: u32) -> Reply {
        let name = Name::from_ascii("web.ns.svc.cluster.local.").unwrap();
        let address = |i: u32| RData::A(A(i.into()));
        let answers = (0..count).map(|i| Record::from_rdata(name.clone(), 5, address(i)));
        Reply {
            code: ResponseCode::NoError,
            answers: answers.collect(),
            authorities: vec![],
            additionals: vec![],
            chase: None,
        }
    }

    #[test]
    fn long_replies_are_cut_to_what_the_asker_takes() {
        for (count, payload, via, limit, cut) in [
            (200, None, DnsTransport::Udp, 512, true),
            (200, Some(4096), DnsTransport::Udp, 1232, true),
            (200, Some(100), DnsTransport::Udp, 512, true),
            (200, None, DnsTransport::Tcp, 65535, false),
            (4000, Some(1232), DnsTransport::Tcp, 65535, false),
            (100_000, Some(1232), DnsTransport::Tcp, 65535, true),
            (100_000, None, DnsTransport::Udp, 512, true),
        ] {
            let bytes = question(payload, via).reply(long_reply(count)).unwrap();
            let reply = Message::from_vec(&bytes).unwrap();
            assert!(
                bytes.len() <= limit && (!cut || bytes.len() > limit - 40),
                "{} of {limit}",
                bytes.len()
            );
            assert_eq!((reply.metadata.truncation, reply.metadata.id), (cut, 7));
            assert_eq!(reply.edns.is_some(), payload.is_some());
            assert!(reply.metadata.authoritative);
            let expected = long_reply(count).answers;
            assert_eq!(reply.answers, expected[..reply.answers.len()]);
            assert_eq!(cut, reply.answers.len() < expected.len());
        }
    }

    #[test]
    fn other_records_are_cut_as_well() {
        let name = |text: &str| Name::from_ascii(text).unwrap();
        let mut reply = long_reply(3000);
        for (i, answer) in reply.answers.iter_mut().enumerate() {
            let target = name(&format!("web-{i}.web.ns.svc.cluster.local."));
            answer.data = RData::SRV(SRV::new(0, 1, 80, target));
        }
        reply.additionals = long_reply(3000).answers;
        for (via, limit) in [(DnsTransport::Udp, 512), (DnsTransport::Tcp, 65535)] {
            let bytes = question(None, via).reply(reply.clone()).unwrap();
            let sent = Message::from_vec(&bytes).unwrap();
            assert!(bytes.len() <= limit && sent.metadata.truncation);
            assert!(sent.answers.len() > limit / 100, "{}", sent.answers.len());
        }
    }

    #[test]
    fn nonsense_gets_a_format_error_and_responses_get_nothing() {
        let mut bytes = vec![0, 9, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0, 200];
        let reply = Question::parse(&bytes, DnsTransport::Udp)
            .unwrap_err()
            .unwrap();
        let reply = Message::from_vec(&reply).unwrap();
        assert_eq!(
            (reply.metadata.id, reply.metadata.response_code),
            (9, ResponseCode::FormErr)
        );
        bytes[2] |= 0x80;
        assert_eq!(
            Question::parse(&bytes, DnsTransport::Udp).unwrap_err(),
            None
        );
        assert_eq!(Question::parse(&[1], DnsTransport::Udp).unwrap_err(), None);
    }

    #[test]
    fn unknown_edns_versions_and_operations_are_refused() {
        let mut message = Message::query();
        message.add_query(Query::query(Name::root(), RecordType::A));
        let code = |message: &Message| {
            let reply = Question::parse(&message.to_vec().unwrap(), DnsTransport::Udp)
                .unwrap_err()
                .unwrap();
            Message::from_vec(&reply).unwrap().metadata.response_code
        };
        message.metadata.op_code = OpCode::Notify;
        assert_eq!(code(&message), ResponseCode::NotImp);
        message.metadata.op_code = OpCode::Query;
        let mut edns = Edns::new();
        edns.set_version(1);
        message.edns = Some(edns);
        assert_eq!(u16::from(code(&message)), u16::from(ResponseCode::BADVERS));
    }

    #[test]
    fn a_relayed_reply_carries_the_id_of_the_asker() {
        let mut reply = Message::response(99, OpCode::Query);
        reply.add_query(Query::query(
            Name::from_ascii("example.com.").unwrap(),
            RecordType::A,
        ));
        let bytes = question(None, DnsTransport::Udp)
            .relay(reply.to_vec().unwrap())
            .unwrap();
        assert_eq!(Message::from_vec(&bytes).unwrap().metadata.id, 7);
    }
}
