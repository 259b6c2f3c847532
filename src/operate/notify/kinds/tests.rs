//! Each kind against a mock of its service, which enforces what the service's API documentation states.

#![allow(clippy::unwrap_used)]

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use http::request::Parts;
use http::{Request, Response};
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpListener;
use tokio::time::Instant;

use super::*;
use crate::cluster::Cluster;
use crate::cluster::tests::{DOMAIN, home};
use crate::delivery::Delivery;
use crate::ledger::Ledger;
use crate::message::tests::notice;
use crate::target::Target;

const MARKUP: &str = "@everyone <!channel> <@U1> ``` *bold* [a](https://b.test) & /start 🙂";
const NOTICES: usize = 40;
const LINK: &str = "https://sampan.local/";

struct Service {
    kind: &'static str,
    path: &'static str,
    /// Returns the text that a person would see, and panics at a request that breaks a rule.
    accept: fn(&Parts, &str) -> String,
    /// The header `Retry-After` and the body of a 429 that asks for 90 seconds.
    rate_limit: (Option<&'static str>, &'static str),
    /// The status and the body with which it refuses a wrong token, and what the owner is to see of that.
    refusal: (u16, &'static str, &'static str),
}

fn json_body(head: &Parts, body: &str) -> Value {
    assert_eq!(head.headers["content-type"], "application/json");
    serde_json::from_str(body).unwrap()
}

const SERVICES: [Service; 7] = [
    Service {
        kind: "ntfy",
        path: "/hunter2",
        accept: |head, body| {
            assert!(body.len() < 4096 && !head.headers.contains_key("markdown"));
            assert!(
                head.headers["title"]
                    .to_str()
                    .unwrap()
                    .starts_with("Critical")
            );
            assert_eq!(head.headers["priority"], "high");
            assert_eq!(head.headers["click"], LINK);
            body.to_owned()
        },
        rate_limit: (Some("90"), r#"{"code":42901,"http":429}"#),
        refusal: (
            403,
            r#"{"code":40301,"http":403,"error":"forbidden","link":"https://a.test"}"#,
            "403 Forbidden: forbidden",
        ),
    },
    Service {
        kind: "webhook",
        path: "/hunter2#bearer=a%2Bb=",
        accept: |head, body| {
            let body = json_body(head, body);
            let (first, text) = (&body["problems"][0], body["message"].as_str().unwrap());
            assert_eq!(head.uri, "/hunter2");
            assert_eq!(head.headers["authorization"], "Bearer a+b=");
            assert!(body["cluster"] == "home" && body["dashboard"] == LINK);
            assert_eq!(first["status"], "firing");
            assert_eq!(first["since"], "1970-01-02T00:00:00Z");
            assert!(text.contains(first["cause"].as_str().unwrap()));
            text.to_owned()
        },
        rate_limit: (Some("90"), "slow down, /hunter2"),
        refusal: (
            401,
            "no a+b= for\n/hunter2",
            "401 Unauthorized: no *** for /***",
        ),
    },
    Service {
        kind: "slack",
        path: "/services/T0/B0/hunter2",
        accept: |head, body| {
            let body = json_body(head, body);
            let text = body["text"].as_str().unwrap();
            assert!(body["mrkdwn"] == false && body["link_names"].is_null());
            assert!(text.chars().count() <= 40_000 && !text.contains(['<', '>']));
            let text = text.replace("&lt;", "<").replace("&gt;", ">");
            text.replace("&amp;", "&")
        },
        rate_limit: (Some("90"), "rate_limited"),
        refusal: (403, "<html>hunter2</html>", "403 Forbidden"),
    },
    Service {
        kind: "discord",
        path: "/api/webhooks/1/hunter2?thread_id=2",
        accept: |head, body| {
            let body = json_body(head, body);
            let content = body["content"].as_str().unwrap();
            assert_eq!(head.uri.query(), Some("thread_id=2&wait=true"));
            assert_eq!(body["allowed_mentions"], json!({"parse": []}));
            assert!(content.chars().count() <= 2000);
            assert!(
                head.headers["user-agent"]
                    .as_bytes()
                    .starts_with(b"DiscordBot (")
            );
            let ["", code, link] = content.split("```").collect::<Vec<_>>()[..] else {
                panic!("Markdown outside of the code block: {content}");
            };
            assert_eq!(link, format!("\n<{LINK}>"));
            code.replace("'''", "```")
        },
        rate_limit: (
            None,
            r#"{"message":"You are being rate limited.","retry_after":89.5,"global":false}"#,
        ),
        refusal: (
            404,
            r#"{"message":"Unknown Webhook","code":10015}"#,
            "404 Not Found: Unknown Webhook",
        ),
    },
    Service {
        kind: "telegram",
        path: "/bot1:hunter2/sendMessage?chat_id=-100",
        accept: |head, body| {
            let body = json_body(head, body);
            let text = body["text"].as_str().unwrap();
            let length = text.encode_utf16().count();
            assert!(length <= 4096 && body["chat_id"] == "-100" && body["parse_mode"].is_null());
            let length = length - format!("\nDashboard: {LINK}").len();
            let whole = json!([{"type": "pre", "offset": 0, "length": length}]);
            assert_eq!(body["entities"], whole);
            text.to_owned()
        },
        rate_limit: (
            None,
            r#"{"ok":false,"error_code":429,"parameters":{"retry_after":90}}"#,
        ),
        refusal: (
            400,
            r#"{"ok":false,"error_code":400,"description":"Bad Request: chat not found"}"#,
            "400 Bad Request: Bad Request: chat not found",
        ),
    },
    Service {
        kind: "gotify",
        path: "/push/message?token=hunter2",
        accept: |head, body| {
            let body = json_body(head, body);
            assert_eq!(head.uri, "/push/message");
            assert_eq!(head.headers["x-gotify-key"], "hunter2");
            assert_eq!(body["priority"], 8);
            assert_eq!(
                body["extras"],
                json!({"client::notification": {"click": {"url": LINK}}})
            );
            body["message"].as_str().unwrap().to_owned()
        },
        rate_limit: (Some("90"), ""),
        refusal: (
            401,
            r#"{"error":"Unauthorized","errorCode":401,"errorDescription":"you need to provide a valid access token"}"#,
            "401 Unauthorized: you need to provide a valid access token",
        ),
    },
    Service {
        kind: "pushover",
        path: "/1/messages.json?token=hunter2&user=u1&sound=bike",
        accept: |head, body| {
            assert_eq!(head.uri, "/1/messages.json");
            assert_eq!(
                head.headers["content-type"],
                "application/x-www-form-urlencoded"
            );
            let form = BTreeMap::from_iter(form_urlencoded::parse(body.as_bytes()));
            let fields = ["token", "user", "sound", "priority", "url"].map(|name| &*form[name]);
            assert_eq!(fields, ["hunter2", "u1", "bike", "1", LINK]);
            assert!(form["message"].chars().count() <= 1024 && form["title"].len() <= 250);
            assert!(!form.contains_key("html"));
            form["message"].to_string()
        },
        rate_limit: (Some("90"), r#"{"status":0}"#),
        refusal: (
            400,
            r#"{"user":"invalid","errors":["user identifier is invalid"],"status":0}"#,
            "400 Bad Request: user identifier is invalid",
        ),
    },
];

type Requests = Arc<Mutex<Vec<(Parts, String)>>>;

/// A response other than 200 to the first requests.
#[derive(Clone, Copy, Default)]
struct Failure {
    requests: usize,
    status: u16,
    retry_after: Option<&'static str>,
    body: &'static str,
}

/// Listens on loopback.
async fn mock(failure: Failure) -> (String, Requests) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (address, requests) = (listener.local_addr().unwrap(), Requests::default());
    let recorded = Arc::clone(&requests);
    tokio::spawn(async move {
        let respond = |request: Request<Incoming>| async {
            let (head, body) = request.into_parts();
            let body = body.collect().await.unwrap().to_bytes();
            let mut recorded = recorded.lock().unwrap();
            recorded.push((head, String::from_utf8(body.to_vec()).unwrap()));
            let (mut response, mut text) = (Response::builder(), "ok");
            if recorded.len() <= failure.requests {
                response = response.status(failure.status);
                text = failure.body;
                if let Some(seconds) = failure.retry_after {
                    response = response.header("retry-after", seconds);
                }
            }
            Ok::<_, Infallible>(response.body(text.to_owned()).unwrap())
        };
        loop {
            let stream = TokioIo::new(listener.accept().await.unwrap().0);
            let server = hyper::server::conn::http1::Builder::new();
            let _closed = server
                .serve_connection(stream, hyper::service::service_fn(respond))
                .await;
        }
    });
    (address.to_string(), requests)
}

fn target(kind: &str, url: &str) -> [Target; 1] {
    let mut target = Target::parse(kind, url.as_bytes()).ok().unwrap();
    target.name = "phone".to_owned();
    [target]
}

/// A leader of the cluster `home`, with a clock that the test sets.
struct Leader {
    delivery: Delivery,
    ledger: Ledger,
    start: Instant,
}

impl Leader {
    /// The notices wait for the target `phone`.
    fn new<'a>(causes: impl IntoIterator<Item = &'a str>) -> Self {
        let ledger = Ledger {
            outbox: causes.into_iter().map(notice).collect(),
            ..Ledger::default()
        };
        Self {
            delivery: Delivery::default(),
            ledger,
            start: Instant::now(),
        }
    }

    async fn send_at(&mut self, targets: &[Target], times: impl IntoIterator<Item = u64>) {
        let store = home();
        let cluster = Cluster::local(&store, DOMAIN);
        for seconds in times {
            let now = self.start + Duration::from_secs(seconds);
            self.delivery
                .send(&mut self.ledger, targets, &cluster, now)
                .await;
        }
    }
}

fn count(requests: &Requests) -> usize {
    requests.lock().unwrap().len()
}

#[tokio::test]
async fn every_notice_arrives_once_as_plain_text_within_the_limits_and_after_a_429() {
    for service in SERVICES {
        let (retry_after, body) = service.rate_limit;
        let (address, requests) = mock(Failure {
            requests: 1,
            status: 429,
            retry_after,
            body,
        })
        .await;
        let targets = target(service.kind, &format!("http://{address}{}", service.path));
        let causes = (0..NOTICES).map(|number| format!("{number}. {MARKUP} {}", "x".repeat(500)));
        let causes = Vec::from_iter(causes);
        let mut leader = Leader::new(causes.iter().map(String::as_str));

        leader.send_at(&targets, [0, 10, 89]).await;
        assert_eq!(count(&requests), 1, "{}", service.kind);
        let refused = "the service responded with 429 Too Many Requests";
        assert!(leader.ledger.failures["phone"].starts_with(refused));
        assert!(!leader.ledger.has_lost_a_target());

        leader.send_at(&targets, [90; NOTICES]).await;
        assert_eq!(leader.ledger, Ledger::default(), "{}", service.kind);
        let requests = requests.lock().unwrap();
        let shown = requests[1..].iter().map(|(head, body)| {
            assert!(head.method == "POST" && service.path.starts_with(head.uri.path()));
            let text = (service.accept)(head, body);
            assert!(text.contains("\nCluster: home"), "{text}");
            text + "\n"
        });
        let shown = String::from_iter(shown);
        let shown = shown
            .lines()
            .filter_map(|line| line.strip_prefix("Critical: "));
        assert_eq!(Vec::from_iter(shown), causes, "{}", service.kind);
    }
}

#[tokio::test]
async fn a_refusal_is_shown_in_the_services_words_and_discords_404_is_final() {
    for service in SERVICES {
        let (status, body, shown) = service.refusal;
        let failure = Failure {
            requests: usize::MAX,
            status,
            retry_after: None,
            body,
        };
        let (address, requests) = mock(failure).await;
        let targets = target(service.kind, &format!("http://{address}{}", service.path));
        let mut leader = Leader::new(["down"]);
        leader.send_at(&targets, [0, 100_000]).await;

        assert_eq!(
            leader.ledger.failures["phone"],
            format!("the service responded with {shown}")
        );
        assert!(leader.ledger.has_lost_a_target());
        let attempts = if service.kind == "discord" { 1 } else { 2 };
        assert_eq!(count(&requests), attempts, "{}", service.kind);
    }
}

/// The target `phone`, which fails at first, and a heartbeat with its requests.
async fn phone_and_monitor(phone: Failure, monitor: Failure) -> ([Target; 2], Requests) {
    let [phone] = target("webhook", &format!("http://{}/", mock(phone).await.0));
    let (address, pings) = mock(monitor).await;
    let monitor = Target::parse("heartbeat", format!("http://{address}/").as_bytes());
    ([phone, monitor.ok().unwrap()], pings)
}

#[tokio::test]
async fn the_heartbeat_pauses_while_a_target_refuses_also_under_a_new_leader() {
    let refusal = Failure {
        requests: 3,
        status: 403,
        ..Failure::default()
    };
    let (targets, pings) = phone_and_monitor(refusal, Failure::default()).await;
    let mut leader = Leader::new(["down"]);
    leader.send_at(&targets, [0, 60]).await;
    leader.delivery = Delivery::default();
    leader.send_at(&targets, [120]).await;
    assert_eq!(count(&pings), 1);

    leader.send_at(&targets, [180, 190]).await;
    assert_eq!(count(&pings), 2);
    assert_eq!(leader.ledger, Ledger::default());
}

#[tokio::test]
async fn an_outage_counts_as_lasting_only_if_another_target_works() {
    let outage = Failure {
        requests: usize::MAX,
        status: 503,
        ..Failure::default()
    };
    for (monitor, expected) in [(outage, false), (Failure::default(), true)] {
        let (targets, _) = phone_and_monitor(outage, monitor).await;
        let mut leader = Leader::new(["down"]);
        leader.send_at(&targets, [0, 100, 800]).await;
        assert!(!leader.ledger.has_lost_a_target());
        leader.send_at(&targets, [900]).await;
        assert_eq!(leader.ledger.has_lost_a_target(), expected);
    }
}

#[tokio::test]
async fn an_invalid_entry_fails_until_it_is_mended_and_has_taken_a_test_message() {
    let (address, requests) = mock(Failure::default()).await;
    let mut leader = Leader::new([]);
    let invalid = [("phone".to_owned(), "the URL is not valid".to_owned())];
    leader.ledger.set_targets(&[], invalid.into());
    let mended = target("webhook", &format!("http://{address}/"));
    leader.ledger.set_targets(&mended, BTreeMap::new());
    assert!(leader.ledger.has_lost_a_target());

    leader.send_at(&mended, [0, 100]).await;
    assert_eq!(count(&requests), 1);
    assert_eq!(leader.ledger, Ledger::default());
}

#[tokio::test]
async fn a_heartbeat_is_one_get_a_minute_with_the_login_of_its_url() {
    let (address, requests) = mock(Failure::default()).await;
    let targets = target("heartbeat", &format!("http://me:p%40ss@{address}/ping"));
    Leader::new([])
        .send_at(&targets, (0..180).step_by(10))
        .await;
    let requests = requests.lock().unwrap();
    let (head, body) = &requests[0];
    assert_eq!(
        (requests.len(), head.method.as_str(), &**body),
        (3, "GET", "")
    );
    assert_eq!(head.headers["authorization"], "Basic bWU6cEBzcw==");
}

#[tokio::test]
async fn a_failed_connection_names_no_part_of_the_url() {
    // It holds the port without listening.
    let socket = tokio::net::TcpSocket::new_v4().unwrap();
    socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let address = socket.local_addr().unwrap();
    for (kind, url) in [
        ("webhook", format!("http://me:hunter2@{address}/hunter2")),
        (
            "mail",
            format!("smtp://{address}?to=hunter2@a.test&tls=none"),
        ),
    ] {
        let error = target(kind, &url)[0]
            .send_test(&Cluster::local(&home(), DOMAIN))
            .await
            .unwrap_err()
            .to_string();
        assert!(error.contains("refused"), "{error}");
        assert!(
            !error.contains("hunter2") && !error.contains("127.0"),
            "{error}"
        );
    }
}

/// A mail server on loopback that defers `grey@` twice. Returns its address, and the recipients that have got a mail.
async fn greylisting_server() -> (String, Arc<Mutex<Vec<String>>>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let received = Arc::<Mutex<Vec<String>>>::default();
    let recorded = Arc::clone(&received);
    tokio::spawn(async move {
        for attempt in 0..9 {
            let (reader, mut writer) = listener.accept().await.unwrap().0.into_split();
            writer.write_all(b"220 mail.test\r\n").await.unwrap();
            let mut lines = BufReader::new(reader).lines();
            let mut accepted = Vec::new();
            while let Ok(Some(line)) = lines.next_line().await {
                let reply = match line.strip_prefix("RCPT TO:") {
                    Some("<grey@a.test>") if attempt < 2 => "451 later",
                    Some(recipient) => {
                        accepted.push(recipient.to_owned());
                        "250 ok"
                    }
                    None if line == "DATA" => {
                        writer.write_all(b"354 go on\r\n").await.unwrap();
                        while lines.next_line().await.unwrap().unwrap() != "." {}
                        recorded.lock().unwrap().append(&mut accepted);
                        "250 ok"
                    }
                    None => "250 ok",
                };
                let _closed = writer.write_all(format!("{reply}\r\n").as_bytes()).await;
            }
        }
    });
    (address, received)
}

#[tokio::test]
async fn a_recipient_that_is_deferred_gets_the_mail_later_and_the_others_once() {
    let (address, received) = greylisting_server().await;
    let url = format!("smtp://{address}?to=grey@a.test,me@a.test&tls=none");
    let targets = target("mail", &url);
    let mut leader = Leader::new(["down"]);
    leader.send_at(&targets, [0, 10, 60]).await;
    assert_eq!(*received.lock().unwrap(), ["<me@a.test>"]);
    assert!(leader.ledger.failures["phone"].contains("451"));
    assert!(leader.ledger.lasting_failures.is_empty());

    leader.send_at(&targets, [300, 3000]).await;
    assert_eq!(*received.lock().unwrap(), ["<me@a.test>", "<grey@a.test>"]);
    assert_eq!(leader.ledger, Ledger::default());
}

#[tokio::test]
async fn a_refusal_inside_a_200_is_a_failure_where_the_service_answers_so() {
    #[rustfmt::skip]
    let cases = [
        ("heartbeat", "OK", None),
        ("heartbeat", "OK (not found)", Some(("OK (not found)", true))),
        ("heartbeat", "OK (rate limited)\n", Some(("OK (rate limited)", false))),
        ("heartbeat", r#"{"ok":true}"#, None),
        ("heartbeat", r#"{"ok":false,"msg":"no monitor hunter2"}"#, Some(("no monitor ***", true))),
        ("heartbeat", "<p>not found</p>", None),
        ("webhook", "OK (not found)", Some(("OK (not found)", true))),
        ("webhook", r#"{"ok":false}"#, None),
        ("slack", r#"{"ok":false,"error":"invalid_auth"}"#, Some(("invalid_auth", true))),
        ("slack", r#"{"success":false,"error":"no room"}"#, Some(("no room", true))),
        ("slack", "Webhook message delivery failed", Some(("Webhook message delivery failed", false))),
        ("telegram", r#"{"ok":false,"description":"no chat"}"#, Some(("no chat", true))),
        ("telegram", r#"{"ok":true,"result":{"text":"OK (not found)"}}"#, None),
        ("pushover", r#"{"status":0,"errors":["no device"]}"#, Some(("no device", true))),
        ("pushover", r#"{"status":1}"#, None),
    ];
    for (kind, body, expected) in cases {
        let (address, _) = mock(Failure {
            requests: 1,
            status: 200,
            retry_after: None,
            body,
        })
        .await;
        let url = format!("http://{address}/hunter2/sendMessage?chat_id=1&token=t&user=u");
        let sent = target(kind, &url)[0]
            .send_test(&Cluster::local(&home(), DOMAIN))
            .await;
        let found = sent
            .err()
            .map(|error| (error.to_string(), error.is_refusal()));
        let expected = expected
            .map(|(text, is_final)| (format!("the service refused the request: {text}"), is_final));
        assert_eq!(found, expected, "{kind} {body}");
    }
}
