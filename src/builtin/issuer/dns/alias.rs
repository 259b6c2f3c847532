//! Finds where a challenge's TXT record belongs. A CNAME at `_acme-challenge` delegates it to another name.

use std::path::Path;
use std::sync::Arc;

use hickory_proto::op::{Message, ResponseCode};
use hickory_proto::rr::{RData, RecordType};
use sampan_net::{BoxError, Dialer, TcpDialer};
use sampan_util::resolv_conf::ResolvConf;

use super::{Provider, Zone, wire};
use crate::Error;

const MAX_ALIASES: usize = 8;
/// A label that only a wildcard matches.
const PROBE: &str = "_sampan-probe";

/// For the names outside the provider's zones.
pub(crate) struct Resolvers {
    dialer: Arc<dyn Dialer>,
    servers: Vec<String>,
}

impl Resolvers {
    pub(crate) fn of_machine() -> Self {
        let config = ResolvConf::read(Path::new("/etc/resolv.conf"));
        Self {
            dialer: Arc::new(TcpDialer),
            servers: config.unwrap_or_default().servers,
        }
    }

    /// Without a response there is no alias: HTTP-01 must not depend on our resolvers.
    async fn alias(&self, name: &str) -> Option<String> {
        for server in &self.servers {
            match own(&*self.dialer, &(server.clone(), wire::PORT), name, true).await {
                Ok(alias) => return alias,
                Err(error) => tracing::debug!(server, name, %error, "failed to look up a CNAME"),
            }
        }
        None
    }
}

/// Of the name's CNAME in a response.
pub(super) fn target(response: &Message, name: &str) -> Option<String> {
    let owner = wire::name(name).ok()?;
    response.answers.iter().find_map(|one| match &one.data {
        RData::CNAME(target) if one.name == owner => Some(target.0.to_lowercase().to_ascii()),
        _ => None,
    })
}

/// The target of the name's own CNAME. A wildcard's is no delegation, and a TXT record at the name overrides it.
pub(super) async fn own(
    dialer: &dyn Dialer,
    server: &(String, u16),
    name: &str,
    is_recursive: bool,
) -> Result<Option<String>, BoxError> {
    let look_up = |name: String| async move {
        let request = wire::request(&name, RecordType::CNAME, is_recursive)?;
        let response = wire::exchange(dialer, server, &request).await?;
        match response.metadata.response_code {
            ResponseCode::NoError | ResponseCode::NXDomain => Ok(target(&response, &name)),
            code => Err(BoxError::from(format!(
                "it failed to look up {name} ({code})"
            ))),
        }
    };
    let Some(alias) = look_up(name.to_owned()).await? else {
        return Ok(None);
    };
    let (_, parent) = name.split_once('.').unwrap_or_default();
    let of_wildcard = look_up(format!("{PROBE}.{parent}")).await?;
    Ok(Some(alias).filter(|alias| Some(alias) != of_wildcard.as_ref()))
}

/// The provider's zone, and the name in it, at which the CA's lookup of `challenge` ends.
pub(crate) async fn locate(
    provider: &dyn Provider,
    resolvers: &Resolvers,
    challenge: String,
) -> Result<Option<(Zone, String)>, Error> {
    let mut name = challenge.clone();
    for _ in 0..=MAX_ALIASES {
        let zone = provider.zone(&name).await?;
        let alias = match &zone {
            Some(zone) => provider.alias(zone, &name).await?,
            None => resolvers.alias(&name).await,
        };
        let Some(alias) = alias else {
            return Ok(zone.map(|zone| (zone, name)));
        };
        name = alias.trim_end_matches('.').to_ascii_lowercase();
        // It goes into the provider's URLs.
        if !(name.bytes()).all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte)) {
            break;
        }
    }
    Err(Error::Alias(challenge))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use futures_util::future::BoxFuture;
    use hickory_proto::op::OpCode;
    use hickory_proto::rr::Record;
    use hickory_proto::rr::rdata::{CNAME, SOA};
    use sampan_client::ObjectKey;
    use sampan_net::BoxedIo;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;
    use crate::is_within;

    const ALIASES: [(&str, &str); 6] = [
        ("_acme-challenge.own.example.com", "own.acme.example.com"),
        ("_acme-challenge.away.example.com", "a.example.net"),
        (
            "_acme-challenge.loop.example.com",
            "_acme-challenge.loop.example.com",
        ),
        ("_acme-challenge.example.org", "org.acme.example.com"),
        ("*.wild.example.com", "dynamic.example.net"),
        ("*.example.org", "org.example.com"),
    ];

    /// In memory: `primary`, which has the zone `example.com`, and `resolver`.
    struct Servers;

    fn respond(server: &str, request: &Message) -> Message {
        let (owner, mut response) = (
            &request.queries[0].name,
            Message::response(0, OpCode::Query),
        );
        let name = owner.to_ascii().trim_end_matches('.').to_owned();
        response.metadata.authoritative = server == "primary" && is_within(&name, "example.com");
        if !(response.metadata.authoritative
            || server == "resolver" && request.metadata.recursion_desired)
        {
            response.metadata.response_code = ResponseCode::Refused;
            return response;
        }
        let matches = |pattern: &str| {
            pattern
                .strip_prefix('*')
                .map_or(pattern == name, |rest| name.ends_with(rest))
        };
        let zone = wire::name("example.com").unwrap();
        match ALIASES.iter().find(|(pattern, _)| matches(pattern)) {
            Some((_, to)) => {
                let data = RData::CNAME(CNAME(wire::name(to).unwrap()));
                response.add_answer(Record::from_rdata(owner.clone(), 5, data))
            }
            None => {
                let data = RData::SOA(SOA::new(zone.clone(), zone.clone(), 1, 1, 1, 1, 1));
                response.add_authority(Record::from_rdata(zone, 5, data))
            }
        };
        response
    }

    impl Dialer for Servers {
        fn dial(&self, host: &str, _: u16) -> BoxFuture<'static, std::io::Result<BoxedIo>> {
            let ((mut ours, theirs), server) = (tokio::io::duplex(4096), host.to_owned());
            tokio::spawn(async move {
                let mut request = vec![0; ours.read_u16().await.unwrap().into()];
                ours.read_exact(&mut request).await.unwrap();
                let response = respond(&server, &Message::from_vec(&request).unwrap());
                let response = response.to_vec().unwrap();
                ours.write_u16(response.len() as u16).await.unwrap();
                ours.write_all(&response).await.unwrap();
            });
            Box::pin(async { Ok(Box::new(theirs) as BoxedIo) })
        }
    }

    #[tokio::test]
    async fn delegations_are_followed_and_wildcards_are_not() {
        let data = [
            ("provider", "rfc2136"),
            ("nameserver", "primary"),
            ("tsigKeyName", "acme"),
            ("tsigSecret", "AAAA"),
        ];
        let secret = crate::secrets::new(&ObjectKey::default(), "Opaque", &data);
        let provider = crate::dns::provider(&secret, Arc::new(Servers)).unwrap();
        let resolvers = Resolvers {
            dialer: Arc::new(Servers),
            servers: vec!["refusing".to_owned(), "resolver".to_owned()],
        };
        for (host, expected) in [
            ("example.com", "_acme-challenge.example.com"),
            (
                "a.b.wild.example.com",
                "_acme-challenge.a.b.wild.example.com",
            ),
            ("own.example.com", "own.acme.example.com"),
            ("example.org", "org.acme.example.com"),
            ("a.example.org", "none"),
            ("away.example.com", "none"),
            ("loop.example.com", "loop"),
        ] {
            let found =
                match locate(&*provider, &resolvers, format!("_acme-challenge.{host}")).await {
                    Ok(Some((zone, name))) if zone.id == "example.com." => name,
                    Ok(None) => "none".to_owned(),
                    Err(Error::Alias(_)) => "loop".to_owned(),
                    other => format!("{other:?}"),
                };
            assert_eq!(found, expected, "{host}");
        }
    }
}
