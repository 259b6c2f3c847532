//! Dynamic updates (RFC 2136) signed with TSIG (RFC 8945), as BIND, Knot, PowerDNS and Technitium take them.

use std::net::IpAddr;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use hickory_proto::op::{Message, OpCode, Query, ResponseCode};
use hickory_proto::rr::rdata::TXT;
use hickory_proto::rr::{DNSClass, Name, RData, Record, RecordType};
use hickory_proto::serialize::binary::BinEncodable as _;
use ring::hmac;
use sampan_net::{BoxError, Dialer};
use sampan_util::encoding::lenient_base64;

use super::{Entry, Options, Provider, TxtRecord, Zone, alias, invalid, normal, wire};
use crate::Error;

pub(super) const ENTRY: Entry = Entry {
    name: "rfc2136",
    keys: &["nameserver", "tsigKeyName", "tsigSecret", "tsigAlgorithm"],
    create,
};

const TTL: u32 = 60;
/// By how many seconds the clocks may differ.
const FUDGE: u16 = 300;

struct Rfc2136 {
    dialer: Arc<dyn Dialer>,
    server: (String, u16),
    key_name: Name,
    algorithm: &'static str,
    key: hmac::Key,
}

fn create(options: &Options<'_>, dialer: Arc<dyn Dialer>) -> Result<Box<dyn Provider>, Error> {
    let server = options.required("nameserver")?;
    let server = match server.rsplit_once(':') {
        Some((host, port)) if server.parse::<IpAddr>().is_err() && !server.ends_with(']') => {
            let port = port.parse();
            (
                host,
                port.map_err(|_| invalid("nameserver is not HOST[:PORT]"))?,
            )
        }
        _ => (server, wire::PORT),
    };
    let algorithms = [
        ("hmac-sha256", hmac::HMAC_SHA256),
        ("hmac-sha384", hmac::HMAC_SHA384),
        ("hmac-sha512", hmac::HMAC_SHA512),
    ];
    let wanted = options.get("tsigAlgorithm").unwrap_or(algorithms[0].0);
    let wanted = normal(wanted.trim_end_matches('.'));
    let found = (algorithms.into_iter()).find(|(name, _)| normal(name) == wanted);
    let (algorithm, hash) = found
        .ok_or_else(|| invalid("tsigAlgorithm must be hmac-sha256, hmac-sha384 or hmac-sha512"))?;
    let secret = lenient_base64::decode(options.required("tsigSecret")?);
    let secret = secret.map_err(|_| invalid("tsigSecret is not base64"))?;
    let key_name = wire::name(options.required("tsigKeyName")?);
    Ok(Box::new(Rfc2136 {
        dialer,
        server: (server.0.trim_matches(['[', ']']).to_owned(), server.1),
        key_name: key_name.map_err(|_| invalid("tsigKeyName is not a DNS name"))?,
        algorithm,
        key: hmac::Key::new(hash, &secret),
    }))
}

impl Rfc2136 {
    fn failed(&self, error: BoxError) -> Error {
        Error::peer(&format!("the name server {}", self.server.0), error)
    }

    /// The response's signature is not checked: whether the record is there is for the CA to see.
    fn signed(&self, message: &Message) -> Result<Vec<u8>, BoxError> {
        const CLASS_ANY_AND_TTL: [u8; 6] = [0, 255, 0, 0, 0, 0];
        const NO_ERROR_OR_OTHER_DATA: [u8; 4] = [0; 4];
        let mut bytes = message.to_vec()?;
        let owner = self.key_name.to_bytes()?;
        let algorithm = wire::name(self.algorithm)?.to_bytes()?;
        let time = &crate::now().to_be_bytes()[2..];
        let head = [&algorithm, time, &FUDGE.to_be_bytes()].concat();
        let covered: [&[u8]; 5] = [
            &bytes,
            &owner,
            &CLASS_ANY_AND_TTL,
            &head,
            &NO_ERROR_OR_OTHER_DATA,
        ];
        let mac = hmac::sign(&self.key, &covered.concat());
        let with_length = |data: &[u8]| [&(data.len() as u16).to_be_bytes(), data].concat();
        let id = message.metadata.id.to_be_bytes();
        let data = [
            &head[..],
            &with_length(mac.as_ref()),
            &id,
            &NO_ERROR_OR_OTHER_DATA,
        ]
        .concat();
        let kind = u16::from(RecordType::TSIG).to_be_bytes();
        bytes.extend([&owner[..], &kind, &CLASS_ANY_AND_TTL, &with_length(&data)].concat());
        // The count of additional records.
        bytes[11] += 1;
        Ok(bytes)
    }

    async fn update(&self, record: &TxtRecord, class: DNSClass, ttl: u32) -> Result<(), BoxError> {
        let mut message = Message::query();
        message.metadata.op_code = OpCode::Update;
        message.add_query(Query::query(wire::name(&record.zone.id)?, RecordType::SOA));
        let data = RData::TXT(TXT::try_from(record.value.clone())?);
        let mut change = Record::from_rdata(wire::name(&record.name)?, ttl, data);
        change.dns_class = class;
        message.add_authority(change);
        let response = wire::exchange(&*self.dialer, &self.server, &self.signed(&message)?).await?;
        match response.metadata.response_code {
            ResponseCode::NoError => Ok(()),
            code => Err(format!(
                "it refused to update {} ({code}); check the TSIG key, what the key may change, and the clocks",
                record.name
            )
            .into()),
        }
    }

    async fn find_zone(&self, name: &str) -> Result<Option<Zone>, BoxError> {
        // A CNAME, which may be a wildcard's, answers with its target's zone or with none. It is never a zone's apex.
        let mut name = name;
        let response = loop {
            let response = wire::query(&*self.dialer, &self.server, name, RecordType::SOA).await?;
            match (alias::target(&response, name), name.split_once('.')) {
                (Some(_), Some((_, parent))) => name = parent,
                _ => break response,
            }
        };
        if response.metadata.response_code == ResponseCode::ServFail {
            return Err(format!("it failed to look up {name}").into());
        }
        let owner = wire::name(name)?;
        let is_soa =
            |one: &&Record| one.record_type() == RecordType::SOA && one.name.zone_of(&owner);
        let soa = response.all_sections().find(is_soa);
        let Some(soa) = soa.filter(|_| response.metadata.authoritative) else {
            return Ok(None);
        };
        let id = soa.name.to_ascii();
        let listed = wire::query(&*self.dialer, &self.server, &id, RecordType::NS).await?;
        let others = listed.answers.iter().filter_map(|one| match &one.data {
            RData::NS(server) => Some((server.0.to_ascii(), wire::PORT)),
            _ => None,
        });
        let servers = others.chain([self.server.clone()]).collect();
        Ok(Some(Zone { id, servers }))
    }
}

impl Provider for Rfc2136 {
    fn zone<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<Option<Zone>, Error>> {
        Box::pin(async move { (self.find_zone(name).await).map_err(|error| self.failed(error)) })
    }

    fn alias<'a>(
        &'a self,
        _: &'a Zone,
        name: &'a str,
    ) -> BoxFuture<'a, Result<Option<String>, Error>> {
        let found = alias::own(&*self.dialer, &self.server, name, false);
        Box::pin(async move { found.await.map_err(|error| self.failed(error)) })
    }

    fn add<'a>(&'a self, record: &'a TxtRecord) -> BoxFuture<'a, Result<(), Error>> {
        let added = self.update(record, DNSClass::IN, TTL);
        Box::pin(async move { added.await.map_err(|error| self.failed(error)) })
    }

    fn remove<'a>(&'a self, record: &'a TxtRecord) -> BoxFuture<'a, Result<(), Error>> {
        let removed = self.update(record, DNSClass::NONE, 0);
        Box::pin(async move { removed.await.map_err(|error| self.failed(error)) })
    }
}
