//! Against a mock of the API, over connections in memory: no test here opens a socket.
#![allow(clippy::unwrap_used)]

use std::collections::HashMap;
use std::convert::Infallible;
use std::sync::Mutex;

use http::Response;
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;
use sampan_client::ObjectKey;
use sampan_net::BoxedIo;

use super::*;

const NAME: &str = "_acme-challenge.app.home.example.com";

#[derive(Default)]
struct State {
    records: Vec<Value>,
    next_id: u32,
    /// Status and body of every response.
    outage: Option<(u16, &'static str)>,
}

#[derive(Clone, Default)]
struct Mock(Arc<Mutex<State>>);

fn failure(status: u16, code: u32, message: &str) -> (u16, Value) {
    let errors = json!([{"code": code, "message": message}]);
    (
        status,
        json!({"success": false, "errors": errors, "messages": [], "result": null}),
    )
}

fn page(all: Vec<Value>, query: &HashMap<&str, &str>) -> (u16, Value) {
    let number = |key, default| query.get(key).map_or(default, |text| text.parse().unwrap());
    let (page, size): (usize, usize) = (number("page", 1), number("per_page", 20));
    assert!((5..=50).contains(&size));
    let result = all.chunks(size).nth(page - 1).unwrap_or_default();
    let info = json!({"page": page, "per_page": size, "count": result.len(), "total_count": all.len(), "total_pages": all.len().div_ceil(size)});
    (
        200,
        json!({"success": true, "errors": [], "messages": [], "result": result, "result_info": info}),
    )
}

impl State {
    fn respond(&mut self, head: &http::request::Parts, body: &[u8]) -> (u16, Value) {
        let token = head.headers[header::AUTHORIZATION].to_str().unwrap();
        let pairs = head.uri.query().unwrap_or_default().split('&');
        let query: HashMap<_, _> = pairs.filter_map(|pair| pair.split_once('=')).collect();
        let path = head.uri.path().strip_prefix("/client/v4/").unwrap();
        match (head.method.as_str(), &Vec::from_iter(path.split('/'))[..]) {
            _ if !["Bearer good", "Bearer reader"].contains(&token) => {
                failure(403, 9109, "Invalid access token")
            }
            ("GET", ["zones"]) => {
                let mut names = vec!["example.com".to_owned(), "me.example.com".to_owned()];
                names.extend((0..110).map(|number| format!("zone{number}.example")));
                names.push("home.example.com".to_owned());
                let zone = |name: &String| json!({"id": format!("id-{name}"), "name": name, "status": "active", "name_servers": ["ns.example"]});
                page(names.iter().map(zone).collect(), &query)
            }
            ("GET", ["zones", "id-home.example.com", "dns_records"]) => {
                let mut all = self.records.clone();
                all.retain(|one| {
                    one["name"] == query["name.exact"] && one["type"] == query["type"]
                });
                page(all, &query)
            }
            _ if token == "Bearer reader" => failure(403, 10000, "Authentication error"),
            ("POST", ["zones", "id-home.example.com", "dns_records"]) => {
                let mut new: Value = serde_json::from_slice(body).unwrap();
                if (self.records.iter()).any(|one| one["content"] == new["content"]) {
                    return failure(400, 81058, "An identical record already exists.");
                }
                assert!(new["ttl"].as_u64().unwrap() >= 60);
                self.next_id += 1;
                new["id"] = self.next_id.to_string().into();
                self.records.push(new.clone());
                (200, json!({"success": true, "errors": [], "result": new}))
            }
            ("DELETE", ["zones", "id-home.example.com", "dns_records", id]) => {
                self.records.retain(|one| one["id"] != *id);
                (200, json!({"result": {"id": id}}))
            }
            _ => failure(404, 7003, "Could not route to the path"),
        }
    }
}

impl Dialer for Mock {
    fn dial(&self, _: &str, _: u16) -> BoxFuture<'static, std::io::Result<BoxedIo>> {
        let (ours, theirs) = tokio::io::duplex(1 << 16);
        let mock = self.clone();
        let service = hyper::service::service_fn(move |request: Request<Incoming>| {
            let mock = mock.clone();
            async move {
                let (head, body) = request.into_parts();
                let body = body.collect().await.unwrap().to_bytes();
                let mut state = mock.0.lock().unwrap();
                let outage = state.outage.map(|(status, text)| (status, text.to_owned()));
                let (status, text) = outage.unwrap_or_else(|| {
                    let (status, envelope) = state.respond(&head, &body);
                    (status, envelope.to_string())
                });
                Ok::<_, Infallible>(Response::builder().status(status).body(text).unwrap())
            }
        });
        let server = hyper::server::conn::http1::Builder::new();
        tokio::spawn(server.serve_connection(TokioIo::new(ours), service));
        Box::pin(async { Ok(Box::new(theirs) as BoxedIo) })
    }
}

impl Mock {
    fn provider(&self, token: &str) -> Box<dyn Provider> {
        let url = ("apiURL", "http://127.0.0.1/client/v4/");
        let data = [("provider", "cloudflare"), ("apiToken", token), url];
        let secret = crate::secrets::new(&ObjectKey::default(), "Opaque", &data);
        crate::dns::provider(&secret, Arc::new(self.clone())).unwrap()
    }

    async fn record(&self, value: &str) -> TxtRecord {
        TxtRecord {
            zone: self.provider("good").zone(NAME).await.unwrap().unwrap(),
            name: NAME.to_owned(),
            value: value.to_owned(),
        }
    }
}

#[tokio::test]
async fn finds_the_closest_zone_and_only_its_own_record_on_any_page() {
    let mock = Mock::default();
    let provider = mock.provider("good");
    assert_eq!(provider.zone("a.notexample.com").await.unwrap(), None);
    let mut record = mock.record("").await;
    assert_eq!(record.zone.id, "id-home.example.com");
    assert_eq!(record.zone.servers, [("ns.example".to_owned(), 53)]);
    for number in 0..60 {
        record.value = format!("value{number}");
        provider.add(&record).await.unwrap();
    }
    provider.add(&record).await.unwrap();
    assert_eq!(mock.0.lock().unwrap().records[59]["content"], "\"value59\"");
    for _ in 0..2 {
        provider.remove(&record).await.unwrap();
        let left = &mock.0.lock().unwrap().records;
        assert_eq!(
            (left.len(), text(&left[58], "content")),
            (59, "\"value58\"")
        );
    }
}

#[tokio::test]
async fn only_the_names_own_cname_is_an_alias() {
    let mock = Mock::default();
    let (provider, zone) = (mock.provider("good"), mock.record("").await.zone);
    for (name, expected) in [("*.home.example.com", None), (NAME, Some("a.example.net"))] {
        let record = json!({"type": "CNAME", "name": name, "content": "a.example.net"});
        mock.0.lock().unwrap().records.push(record);
        let alias = provider.alias(&zone, NAME).await.unwrap();
        assert_eq!(alias.as_deref(), expected);
    }
}

#[tokio::test]
async fn errors_say_what_cloudflare_said_and_never_the_token() {
    let mock = Mock::default();
    let record = mock.record("value").await;
    let limited = r#"{"success":false,"errors":[{"code":971,"message":"Please wait"}]}"#;
    for (token, outage, expected) in [
        ("hunter2", None, "Invalid access token (code 9109)"),
        (
            "reader",
            None,
            "Authentication error (code 10000); the token needs",
        ),
        (
            "good",
            Some((429, limited)),
            "429 Too Many Requests: Please wait",
        ),
        ("good", Some((200, limited)), "Please wait"),
        ("good", Some((502, "<html>")), "502 Bad Gateway"),
    ] {
        mock.0.lock().unwrap().outage = outage;
        let said = mock
            .provider(token)
            .add(&record)
            .await
            .unwrap_err()
            .to_string();
        assert!(
            said.contains(expected) && !said.contains("hunter2"),
            "{said}"
        );
    }
    assert!(mock.0.lock().unwrap().records.is_empty());
}
