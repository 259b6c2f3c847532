//! Proves control of an order's names: by DNS-01 where the provider has their zone, and else by HTTP-01.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use http::{Request, header};
use instant_acme::{AuthorizationStatus, ChallengeStatus, ChallengeType, Order, OrderStatus};
use sampan_ingress::issuing::CHALLENGE_PATH;
use sampan_net::{TcpDialer, Trust};

use crate::Error;
use crate::acme::{self, Connection, PEER};
use crate::dns::{self, Provider, Resolvers, TxtRecord};
use crate::order::Job;
use crate::web::Web;

/// After it the CA is asked all the same: it may reach nodes that we do not.
const NODE_TIMEOUT: Duration = Duration::from_secs(60);
const NODE_POLL: Duration = Duration::from_millis(250);
/// Less than the attempt's, which leaves time to remove the records.
const VALIDATION_TIMEOUT: Duration = Duration::from_secs(180);

#[derive(Default)]
struct Proofs {
    /// Host and key authorization.
    http: Vec<(String, String)>,
    dns: Vec<TxtRecord>,
    /// The challenges not yet reported to the CA as ready, by the URL of their authorization.
    untold: BTreeMap<String, ChallengeType>,
}

fn label(kind: &ChallengeType) -> &'static str {
    match kind {
        ChallengeType::Dns01 => "dns-01",
        _ => "http-01",
    }
}

async fn prepare(
    job: &Job,
    provider: Option<&dyn Provider>,
    order: &mut Order,
) -> Result<Proofs, Error> {
    let mut proofs = Proofs::default();
    let mut authorizations = order.authorizations();
    while let Some(mut authorization) = authorizations.next().await.transpose()? {
        if authorization.status != AuthorizationStatus::Pending {
            continue;
        }
        let ordered = authorization.identifier().to_string();
        // What follows writes to the user's DNS and to the nodes' routes.
        if !job.names.contains(&ordered) {
            return Err(Error::peer(PEER, "it asks for a name that was not ordered"));
        }
        let host = ordered.trim_start_matches("*.").to_owned();
        let name = format!("_acme-challenge.{host}");
        let location = match provider {
            Some(provider) => dns::locate(provider, &Resolvers::of_machine(), name).await?,
            None => None,
        };
        let kind = match location {
            Some(_) => ChallengeType::Dns01,
            None if authorization.wildcard => return Err(Error::NoZone(host)),
            None => ChallengeType::Http01,
        };
        let url = authorization.url().to_owned();
        let is_base64 = |byte: u8| byte.is_ascii_alphanumeric() || b"-_".contains(&byte);
        let challenge = authorization.challenge(kind.clone());
        let Some(challenge) = challenge.filter(|one| one.token.bytes().all(is_base64)) else {
            let kind = label(&kind);
            return Err(Error::peer(PEER, format!("it offers no {kind} for {host}")));
        };
        let response = challenge.key_authorization();
        match location {
            Some((zone, name)) => {
                let value = response.dns_value();
                proofs.dns.push(TxtRecord { zone, name, value });
            }
            None => proofs.http.push((host, response.as_str().to_owned())),
        }
        if challenge.status == ChallengeStatus::Pending {
            proofs.untold.insert(url, kind);
        }
    }
    Ok(proofs)
}

async fn tell(order: &mut Order, untold: &BTreeMap<String, ChallengeType>) -> Result<(), Error> {
    let mut authorizations = order.authorizations();
    while let Some(mut authorization) = authorizations.next().await.transpose()? {
        if let Some(kind) = untold.get(authorization.url())
            && let Some(mut challenge) = authorization.challenge(kind.clone())
        {
            match challenge.set_ready().await {
                // A challenge that has failed already makes the order invalid, which is explained later.
                Err(instant_acme::Error::Api(problem)) if !acme::is_bad_nonce(&problem) => {}
                result => result?,
            }
        }
    }
    Ok(())
}

/// Returns once the order is no longer pending.
pub(crate) async fn solve(
    job: &Job,
    ca: &Connection,
    provider: Option<&dyn Provider>,
    order: &mut Order,
) -> Result<(), Error> {
    let proofs = prepare(job, provider, order).await?;
    let validate = async {
        if let Some(provider) = provider.filter(|_| !proofs.dns.is_empty()) {
            for record in &proofs.dns {
                provider.add(record).await?;
            }
            dns::propagation(&proofs.dns, provider.settle_time()).await;
        }
        if !proofs.http.is_empty() {
            publish(job, &proofs.http).await?;
        }
        tell(order, &proofs.untold).await?;
        let validated = ca.wait_while(order, &[OrderStatus::Pending]);
        let validated = tokio::time::timeout(VALIDATION_TIMEOUT, validated).await;
        validated.unwrap_or(Err(Error::Timeout))
    };
    let result = validate.await;
    if let Some(provider) = provider {
        for record in &proofs.dns {
            if let Err(error) = provider.remove(record).await {
                let error = error.one_line();
                tracing::warn!(record.name, error, "failed to remove a TXT record");
            }
        }
    }
    result
}

/// The CA may come to any node, and gives a challenge one try.
async fn publish(job: &Job, challenges: &[(String, String)]) -> Result<(), Error> {
    if job.nodes.is_empty() {
        return Err(Error::NoNode);
    }
    let line = |(host, response): &(String, String)| format!("{host} {response}");
    let lines = challenges.iter().map(line).collect();
    let stored = job.ledger.update(&job.id, |one| one.challenges = lines);
    stored.await?;
    let web = Web::new("a node", Trust::Anything, Arc::new(TcpDialer))?;
    let nodes = job
        .nodes
        .iter()
        .map(|node| answers(&web, *node, challenges));
    drop(tokio::time::timeout(NODE_TIMEOUT, join_all(nodes)).await);
    Ok(())
}

async fn answers(web: &Web, node: IpAddr, challenges: &[(String, String)]) {
    for (host, expected) in challenges {
        let token = expected.split('.').next().unwrap_or_default();
        let url = format!(
            "http://{}{CHALLENGE_PATH}{token}",
            SocketAddr::new(node, 80)
        );
        let ask = || web.send(Request::get(&url).header(header::HOST, host), String::new());
        while !ask().await.is_ok_and(|got| got.body() == expected) {
            tokio::time::sleep(NODE_POLL).await;
        }
    }
}

/// Why an order is invalid. The order itself seldom says.
pub(crate) async fn explain(job: &Job, order: &mut Order) -> String {
    let mut authorizations = order.authorizations();
    while let Some(authorization) = authorizations.next().await {
        let Ok(authorization) = authorization else {
            continue;
        };
        for challenge in &authorization.challenges {
            let Some(problem) = &challenge.error else {
                continue;
            };
            let hint = match (challenge.r#type == ChallengeType::Http01, job.dns.is_some()) {
                (true, true) => "; no zone of the DNS provider holds this name",
                (true, false) => {
                    "; the name must lead to port 80 of a node from the internet, or set up DNS-01"
                }
                (false, _) => "",
            };
            let (kind, host) = (label(&challenge.r#type), authorization.identifier());
            return format!("{kind} for {host}: {}{hint}", acme::describe(problem));
        }
    }
    let problem = order.state().error.as_ref().map(acme::describe);
    problem.unwrap_or_else(|| "the order has expired or is invalid".to_owned())
}
