//! DNS-01: the providers, and the wait until a record can be seen.

mod alias;
mod cloudflare;
mod rfc2136;
mod wire;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{BoxFuture, join_all};
use hickory_proto::rr::{RData, RecordType};
use k8s_openapi::api::core::v1::Secret;
use sampan_ingress::issuing::DNS_SECRET;
use sampan_net::{Dialer, TcpDialer};
use tokio::time::{Instant, sleep};

pub(crate) use self::alias::{Resolvers, locate};
use crate::{Error, secrets};

const PROVIDERS: &[Entry] = &[cloudflare::ENTRY, rfc2136::ENTRY];

const PROPAGATION_TIMEOUT: Duration = Duration::from_secs(120);
/// Where no name server of the zone can be asked, as in a LAN that blocks or redirects port 53.
const BLIND_WAIT: Duration = Duration::from_secs(60);
const POLL: Duration = Duration::from_secs(2);

type Create = fn(&Options<'_>, Arc<dyn Dialer>) -> Result<Box<dyn Provider>, Error>;

struct Entry {
    name: &'static str,
    /// The keys that its Secret may have, beside `provider`.
    keys: &'static [&'static str],
    create: Create,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Zone {
    /// As the provider calls it.
    id: String,
    /// Host and port.
    servers: Vec<(String, u16)>,
}

pub(crate) struct TxtRecord {
    pub(crate) zone: Zone,
    pub(crate) name: String,
    pub(crate) value: String,
}

pub(crate) trait Provider: Send + Sync {
    /// `None` if the provider has no zone for the name.
    fn zone<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<Option<Zone>, Error>>;
    /// The target of the name's own CNAME record. That of a wildcard does not count.
    fn alias<'a>(
        &'a self,
        zone: &'a Zone,
        name: &'a str,
    ) -> BoxFuture<'a, Result<Option<String>, Error>>;
    /// Succeeds if the record exists. Like `remove`, it leaves other values of the name alone.
    fn add<'a>(&'a self, record: &'a TxtRecord) -> BoxFuture<'a, Result<(), Error>>;
    fn remove<'a>(&'a self, record: &'a TxtRecord) -> BoxFuture<'a, Result<(), Error>>;
    /// For the servers that share an address with the ones that we have asked.
    fn settle_time(&self) -> Duration {
        Duration::ZERO
    }
}

/// The Secret's values, by keys in any letter case, with or without `-` and `_`.
struct Options<'a>(BTreeMap<String, &'a str>);

fn normal(key: &str) -> String {
    key.replace(['-', '_'], "").to_ascii_lowercase()
}

fn invalid(why: impl Into<String>) -> Error {
    Error::Secret(DNS_SECRET, why.into())
}

impl Options<'_> {
    fn get(&self, key: &str) -> Option<&str> {
        let value = self.0.get(&normal(key));
        value.copied().filter(|value| !value.is_empty())
    }

    fn required(&self, key: &str) -> Result<&str, Error> {
        (self.get(key)).ok_or_else(|| invalid(format!("the key {key} is missing")))
    }
}

pub(crate) fn provider(
    secret: &Secret,
    dialer: Arc<dyn Dialer>,
) -> Result<Box<dyn Provider>, Error> {
    let keys = || secret.data.iter().flat_map(BTreeMap::keys);
    let value = |key| secrets::text(secret, key).unwrap_or_default().trim();
    let options = Options(keys().map(|key| (normal(key), value(key))).collect());
    let name = normal(options.get("provider").unwrap_or_default());
    let Some(entry) = PROVIDERS.iter().find(|entry| entry.name == name) else {
        let names = Vec::from_iter(PROVIDERS.iter().map(|entry| entry.name)).join(" or ");
        return Err(invalid(format!("the key provider must be {names}")));
    };
    let is_known = |key: &str| {
        (entry.keys.iter().chain(&["provider"])).any(|known| normal(known) == normal(key))
    };
    if let Some(key) = keys().find(|key| !is_known(key)) {
        let known = entry.keys.join(", ");
        return Err(invalid(format!("unknown key {key}; {name} has {known}")));
    }
    (entry.create)(&options, dialer)
}

/// `None` unless the server answers with authority.
async fn has_record(server: &(String, u16), record: &TxtRecord) -> Option<bool> {
    let response = wire::query(&TcpDialer, server, &record.name, RecordType::TXT).await;
    let response = response.ok().filter(|one| one.metadata.authoritative)?;
    let is_ours = |data: &RData| matches!(data, RData::TXT(text) if text.txt_data.concat() == record.value.as_bytes());
    Some(response.answers.iter().any(|one| is_ours(&one.data)))
}

/// Asks the zone's own servers: a resolver would cache that the record is missing. In the end the CA decides.
pub(crate) async fn propagation(records: &[TxtRecord], settle_time: Duration) {
    let start = Instant::now();
    for record in records {
        loop {
            let servers = record.zone.servers.iter();
            let seen = join_all(servers.map(|server| has_record(server, record))).await;
            let timeout = match (seen.contains(&Some(false)), seen.contains(&Some(true))) {
                (true, _) => PROPAGATION_TIMEOUT,
                (false, false) => BLIND_WAIT,
                (false, true) => break,
            };
            if start.elapsed() >= timeout {
                break;
            }
            sleep(POLL).await;
        }
    }
    sleep(settle_time).await;
}

#[cfg(test)]
mod tests {
    use sampan_client::ObjectKey;

    use super::*;

    #[test]
    fn mistakes_in_the_secret_are_named_without_their_values() {
        let rfc2136 = "provider=RFC-2136 nameserver=[fd00::1]:5353 tsig_key_name=acme";
        for (data, expected) in [
            ("apiToken=hunter2", "must be cloudflare or rfc2136"),
            ("provider=cloudflare", "apiToken is missing"),
            ("provider=cloudflare apiKey=hunter2", "unknown key apiKey"),
            ("provider=cloudflare apiToken=hunter2\u{1}", "apiToken has"),
            (
                "provider=cloudflare apiToken=hunter2 apiURL=http://a",
                "https",
            ),
            (
                "provider=\u{feff}Cloudflare\r\n api-token=hunter2\n",
                "accepted",
            ),
            (&format!("{rfc2136} tsigSecret=hunter2!"), "not base64"),
            (
                &format!("{rfc2136} tsigSecret=AAAA tsigAlgorithm=md5"),
                "hmac-sha256",
            ),
            (
                &format!("{rfc2136} tsigSecret=AAAA tsigAlgorithm=HMACSHA512"),
                "accepted",
            ),
        ] {
            let data = Vec::from_iter(data.split(' ').filter_map(|pair| pair.split_once('=')));
            let secret = secrets::new(&ObjectKey::default(), "Opaque", &data);
            let said = match provider(&secret, Arc::new(TcpDialer)) {
                Ok(_) => "accepted".to_owned(),
                Err(error) => error.to_string(),
            };
            assert!(
                said.contains(expected) && !said.contains("hunter2"),
                "{said}"
            );
        }
    }
}
