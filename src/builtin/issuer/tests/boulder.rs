//! A CA in memory with those habits of Let's Encrypt's Boulder that pebble lacks.
//!
//! It reuses open orders and valid authorizations, finalizes asynchronously, stores no contact, has no list of orders, refuses
//! redundant names, and serves renewal information. It checks no signature.

use std::collections::BTreeSet;
use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, SystemTime};

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use http::Response;
use http::request::Builder;
use sampan_pki::{Authority, CertificateRequest, LeafSpec, Usage};
use serde_json::{Value, json};
use tokio::time::Instant;

use crate::acme::Server;
use crate::secrets::{covers, renewal_id};
use crate::{DAY, Error, now};

pub(super) const DIRECTORY: &str = "https://ca.test/directory";
pub(super) const LIFETIME: Duration = Duration::from_secs(90 * DAY as u64);
const PROCESSING: Duration = Duration::from_secs(3);

pub(super) struct Order {
    pub(super) names: Vec<String>,
    pub(super) replaces: Option<String>,
    /// And when it was finalized.
    certificate: Option<(String, Instant)>,
}

#[derive(Default)]
pub(super) struct State {
    pub(super) orders: Vec<Order>,
    /// The next request below this path gets this status, problem type and `Retry-After`.
    pub(super) refusal: Option<(&'static str, u16, &'static str, Option<u32>)>,
    /// Another client of the account finalizes the next order, just before the request below this path.
    pub(super) rival: Option<&'static str>,
    /// The ARI identifiers of the certificates that are to be renewed at once.
    pub(super) revoked: BTreeSet<String>,
    pub(super) early_polls: usize,
    pub(super) renewal_polls: usize,
}

pub(super) struct Boulder {
    ca: Authority,
    state: Mutex<State>,
}

fn reply(status: u16) -> http::response::Builder {
    Response::builder()
        .status(status)
        .header("replay-nonce", "nonce")
}

fn with_json(reply: http::response::Builder, body: &Value) -> Response<Bytes> {
    reply.body(body.to_string().into()).unwrap()
}

fn problem(reply: http::response::Builder, kind: &str) -> Response<Bytes> {
    let kind = format!("urn:ietf:params:acme:error:{kind}");
    with_json(reply, &json!({"type": kind, "detail": "no"}))
}

fn decode(text: &Value) -> Vec<u8> {
    URL_SAFE_NO_PAD
        .decode(text.as_str().unwrap_or_default())
        .unwrap()
}

fn show(order: &Order, index: usize) -> Response<Bytes> {
    let url = |kind: &str| format!("https://ca.test/{kind}/{index}");
    let mut reply = reply(200).header("location", url("order"));
    let mut body = json!({"status": "ready", "authorizations": [url("authz")], "finalize": url("finalize"), "replaces": order.replaces});
    match &order.certificate {
        Some((_, at)) if at.elapsed() < PROCESSING => {
            body["status"] = "processing".into();
            reply = reply.header("retry-after", PROCESSING.as_secs());
        }
        Some(_) => (body["status"], body["certificate"]) = ("valid".into(), url("cert").into()),
        None => {}
    }
    with_json(reply, &body)
}

impl State {
    fn new_order(&mut self, payload: &Value) -> Response<Bytes> {
        let identifiers = payload["identifiers"].as_array().unwrap().iter();
        let names =
            Vec::from_iter(identifiers.map(|one| one["value"].as_str().unwrap().to_owned()));
        if (names.iter()).any(|name| {
            names
                .iter()
                .any(|other| other != name && covers(other, name))
        }) {
            return problem(reply(400), "malformed");
        }
        let is_open = |one: &Order| one.names == names && one.certificate.is_none();
        let index = self
            .orders
            .iter()
            .position(is_open)
            .unwrap_or(self.orders.len());
        if index == self.orders.len() {
            self.orders.push(Order {
                names,
                replaces: payload["replaces"].as_str().map(str::to_owned),
                certificate: None,
            });
        }
        show(&self.orders[index], index)
    }

    fn renewal_info(&mut self, id: &str) -> Response<Bytes> {
        self.renewal_polls += 1;
        let mut certificates = self.orders.iter().flat_map(|one| &one.certificate);
        if !certificates.any(|(pem, _)| renewal_id(pem).as_deref() == Some(id)) {
            return problem(reply(404), "malformed");
        }
        let start = now()
            + if self.revoked.contains(id) {
                -3600
            } else {
                59 * DAY
            };
        let time = |seconds| jiff::Timestamp::from_second(seconds).unwrap().to_string();
        let window = json!({"start": time(start), "end": time(start + 1800)});
        with_json(
            reply(200).header("retry-after", 21_600),
            &json!({"suggestedWindow": window}),
        )
    }
}

impl Boulder {
    pub(super) fn new() -> Self {
        Self {
            ca: Authority::create("Boulder", SystemTime::now()).unwrap(),
            state: Mutex::default(),
        }
    }

    pub(super) fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap()
    }

    pub(super) fn issued(&self) -> usize {
        self.state()
            .orders
            .iter()
            .flat_map(|one| &one.certificate)
            .count()
    }

    fn respond(&self, path: &str, payload: &Value) -> Response<Bytes> {
        let mut state = self.state();
        if let Some((_, status, kind, pause)) = state.refusal.take_if(|one| path.starts_with(one.0))
        {
            let reply = pause.into_iter().fold(reply(status), |reply, pause| {
                reply.header("retry-after", pause)
            });
            return problem(reply, kind);
        }
        let (kind, id) = path[1..].split_once('/').unwrap_or((&path[1..], ""));
        let index = id.parse::<usize>().unwrap_or_default();
        if state
            .rival
            .take_if(|before| path.starts_with(*before))
            .is_some()
        {
            let order = &mut state.orders[index];
            let spec = LeafSpec::server("rival", order.names.clone(), Vec::new());
            let other = self.ca.issue(&spec, SystemTime::now()).unwrap();
            order.certificate = Some((other.certificate_pem, Instant::now()));
        }

        match kind {
            "directory" => {
                let keys = ["newNonce", "newAccount", "newOrder", "renewalInfo"];
                let urls = keys.map(|key| (key, format!("https://ca.test/{key}")));
                with_json(reply(200), &Value::from_iter(urls))
            }
            "newNonce" | "newAccount" | "account" => {
                let reply = reply(200).header("location", "https://ca.test/account");
                with_json(reply, &json!({"status": "valid"}))
            }
            "newOrder" => state.new_order(payload),
            "renewalInfo" => state.renewal_info(id),
            "order" => {
                let finalized = state.orders[index].certificate.as_ref();
                let is_early = finalized.is_some_and(|(_, at)| at.elapsed() < PROCESSING);
                state.early_polls += usize::from(is_early);
                show(&state.orders[index], index)
            }
            "finalize" if state.orders[index].certificate.is_some() => {
                problem(reply(403), "orderNotReady")
            }
            "finalize" => {
                let request = CertificateRequest::from_der(&decode(&payload["csr"])).unwrap();
                assert_eq!(request.dns_names, state.orders[index].names);
                let pem = self.ca.sign_request(
                    &request,
                    &[Usage::SERVER_AUTH],
                    SystemTime::now(),
                    LIFETIME,
                );
                state.orders[index].certificate = Some((pem.unwrap(), Instant::now()));
                show(&state.orders[index], index)
            }
            "cert" => {
                let (pem, _) = state.orders[index].certificate.as_ref().unwrap();
                let chain = format!("{pem}\n{}", self.ca.certificate_pem());
                reply(200).body(chain.into()).unwrap()
            }
            _ => problem(reply(404), "malformed"),
        }
    }
}

impl Server for Boulder {
    fn send(
        &self,
        request: Builder,
        body: String,
    ) -> BoxFuture<'_, Result<Response<Bytes>, Error>> {
        let path = request.uri_ref().unwrap().path().to_owned();
        let signed: Value = serde_json::from_str(&body).unwrap_or_default();
        let payload: Value =
            serde_json::from_slice(&decode(&signed["payload"])).unwrap_or_default();
        Box::pin(async move {
            // So that concurrent orders interleave.
            tokio::time::sleep(Duration::from_millis(20)).await;
            Ok(self.respond(&path, &payload))
        })
    }
}
