//! Proves control of an order's names: by DNS-01 where the provider has their zone, and else by HTTP-01.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use http::{Request, header};
use sampan_ingress::issuing::CHALLENGE_PATH;
use sampan_net::{TcpDialer, Trust};
use serde_json::json;

use crate::Error;
use crate::acme::{self, Account, Authorization, Order, PEER, Status};
use crate::dns::{self, Provider, TxtRecord};
use crate::order::Job;
use crate::web::Web;

const HTTP_01: &str = "http-01";
const DNS_01: &str = "dns-01";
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
    /// The challenges that the CA has yet to be told of.
    urls: Vec<String>,
}

async fn prepare(
    job: &Job,
    provider: Option<&dyn Provider>,
    account: &mut Account,
    authorizations: &[String],
) -> Result<Proofs, Error> {
    let mut proofs = Proofs::default();
    for url in authorizations {
        let authorization: Authorization = account.get(url).await?;
        let host = authorization.identifier.value;
        if authorization.status != Status::Pending {
            continue;
        }
        // What follows writes to the user's DNS and to the nodes' routes.
        if !(job.names.iter()).any(|name| name.trim_start_matches("*.") == host) {
            return Err(Error::peer(PEER, "it asks for a name that was not ordered"));
        }
        let name = format!("_acme-challenge.{host}");
        let zone = match provider {
            Some(provider) => provider.zone(&name).await?,
            None => None,
        };
        if zone.is_none() && authorization.wildcard {
            return Err(Error::NoZone(host));
        }
        let kind = if zone.is_some() { DNS_01 } else { HTTP_01 };
        let is_base64 = |byte: u8| byte.is_ascii_alphanumeric() || b"-_".contains(&byte);
        let mut offered = authorization.challenges.into_iter();
        let challenge = offered.find(|one| one.kind == kind && one.token.bytes().all(is_base64));
        let challenge = challenge
            .ok_or_else(|| Error::peer(PEER, format!("it offers no {kind} for {host}")))?;
        let response = account.key_authorization(&challenge.token);
        match zone {
            Some(zone) => {
                let value = acme::sha256(&response);
                proofs.dns.push(TxtRecord { zone, name, value });
            }
            None => proofs.http.push((host, response)),
        }
        if challenge.status == Status::Pending {
            proofs.urls.push(challenge.url);
        }
    }
    Ok(proofs)
}

/// Returns the order once it is no longer pending.
pub(crate) async fn solve(
    job: &Job,
    provider: Option<&dyn Provider>,
    account: &mut Account,
    order_url: &str,
    authorizations: &[String],
) -> Result<Order, Error> {
    let proofs = prepare(job, provider, account, authorizations).await?;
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
        for url in &proofs.urls {
            account.post(url, Some(json!({}))).await?;
        }
        let validated = account.wait_while(order_url, &[Status::Pending]);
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
pub(crate) async fn explain(job: &Job, order: &Order, account: &mut Account) -> String {
    for url in &order.authorizations {
        let Ok(authorization) = account.get::<Authorization>(url).await else {
            continue;
        };
        for challenge in authorization.challenges {
            let Some(problem) = challenge.error else {
                continue;
            };
            let hint = match (challenge.kind == HTTP_01, job.dns.is_some()) {
                (true, true) => "; no zone of the DNS provider holds this name",
                (true, false) => {
                    "; the name must lead to port 80 of a node from the internet, or set up DNS-01"
                }
                (false, _) => "",
            };
            let host = &authorization.identifier.value;
            return format!("{} for {host}: {problem}{hint}", challenge.kind);
        }
    }
    let problem = order.error.as_ref().map(ToString::to_string);
    problem.unwrap_or_else(|| "the order has expired or is invalid".to_owned())
}
