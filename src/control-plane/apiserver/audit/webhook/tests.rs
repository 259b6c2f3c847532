#![allow(clippy::unwrap_used)]
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::SystemTime;

use http::{Request, Response};
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use sampan_net::{Body, Handler, Peer, Server, ServerIdentity, TcpDialer, Trust, full};
use sampan_pki::{Authority, LeafSpec};
use sampan_util::Shutdown;
use tokio::net::TcpListener;
use tokio::sync::mpsc;

use super::*;
use crate::auth::webhook::WebhookKubeconfig;

const SECOND: Duration = Duration::from_secs(1);

fn settings(mode: Mode) -> Settings {
    Settings {
        mode,
        capacity: QueueCapacity {
            events: 10,
            bytes: 1000,
        },
        batch: Batch {
            events: 4,
            bytes: 100,
            max_wait: 30 * SECOND,
        },
        throttle: None,
        initial_backoff: 10 * SECOND,
    }
}

fn line(text: &str) -> Bytes {
    let text = text.to_owned();
    format!("{{\"kind\":\"Event\",\"apiVersion\":\"audit.k8s.io/v1\",\"x\":\"{text}\"}}\n").into()
}

/// A webhook that accepts batches while it is up.
#[derive(Default)]
struct Hook {
    is_away: AtomicBool,
    /// How many events each list had, with the time since the start.
    got: Mutex<Vec<(usize, u64)>>,
}

impl Hook {
    fn open(self: &Arc<Self>, settings: &Settings) -> Queue {
        let (hook, start_time) = (Arc::clone(self), Instant::now());
        let deliver = move |list: Bytes| -> BoxFuture<'static, _> {
            let hook = Arc::clone(&hook);
            Box::pin(async move {
                if hook.is_away.load(Ordering::Relaxed) {
                    return Err("away".to_owned());
                }
                let list: serde_json::Value = serde_json::from_slice(&list).unwrap();
                let events = list["items"].as_array().unwrap().len();
                let time = start_time.elapsed().as_secs();
                hook.got.lock().unwrap().push((events, time));
                Ok(())
            })
        };
        start(Arc::new(deliver), settings)
    }

    fn got(&self) -> Vec<(usize, u64)> {
        std::mem::take(&mut self.got.lock().unwrap())
    }
}

#[tokio::test(start_paused = true)]
async fn events_go_out_together_when_there_are_enough_or_after_a_while() {
    let hook = Arc::new(Hook::default());
    let queue = hook.open(&settings(Mode::Batch));
    for _ in 0..5 {
        drop(queue.write(line("a")));
    }
    sleep(SECOND).await;
    // Each line has 53 bytes, and a batch holds 100.
    assert_eq!(hook.got(), [(1, 0), (1, 0), (1, 0), (1, 0)]);
    sleep(60 * SECOND).await;
    assert_eq!(hook.got(), [(1, 30)]);
    let mut roomy = settings(Mode::Batch);
    roomy.batch.bytes = 10_000;
    let queue = hook.open(&roomy);
    for _ in 0..9 {
        drop(queue.write(line("a")));
    }
    sleep(SECOND).await;
    assert_eq!(hook.got(), [(4, 0), (4, 0)]);
    queue.flush().await;
    assert_eq!(hook.got(), [(1, 1)], "nothing waits for others at the end");
}

#[tokio::test(start_paused = true)]
async fn what_a_lost_webhook_misses_is_bounded_and_counted() {
    let hook = Arc::new(Hook::default());
    hook.is_away.store(true, Ordering::Relaxed);
    let queue = hook.open(&settings(Mode::Batch));
    for _ in 0..15 {
        drop(queue.write(line("a")));
    }
    assert_eq!(queue.lost(Loss::QueueFull), 5);
    sleep(40 * SECOND).await;
    assert_eq!(queue.lost(Loss::Failed), 0, "it may still come back");
    hook.is_away.store(false, Ordering::Relaxed);
    sleep(60 * SECOND).await;
    let got: usize = hook.got().iter().map(|(events, _)| events).sum();
    assert_eq!((got, queue.lost(Loss::Failed)), (10, 0));

    hook.is_away.store(true, Ordering::Relaxed);
    for _ in 0..10 {
        drop(queue.write(line("a")));
    }
    sleep(200 * SECOND).await;
    assert_eq!(queue.lost(Loss::Failed), 10, "after five tries");
    drop(queue.write(line("a")));
    assert_eq!(queue.lost(Loss::QueueFull), 5, "there is room again");
    let before = Instant::now();
    queue.flush().await;
    assert!(before.elapsed() <= FLUSH_TIMEOUT + SECOND);
}

#[tokio::test(start_paused = true)]
async fn requests_wait_for_a_webhook_that_is_there_alone() {
    let hook = Arc::new(Hook::default());
    let queue = hook.open(&settings(Mode::BlockingStrict));
    assert!(queue.write(line("a")).permits().await);
    assert_eq!(hook.got(), [(1, 0)]);
    hook.is_away.store(true, Ordering::Relaxed);
    let before = Instant::now();
    for _ in 0..5 {
        assert!(!queue.write(line("a")).permits().await);
    }
    assert_eq!(before.elapsed(), Duration::ZERO);
    sleep(20 * SECOND).await;
    hook.is_away.store(false, Ordering::Relaxed);
    sleep(60 * SECOND).await;
    let got: usize = hook.got().iter().map(|(events, _)| events).sum();
    assert_eq!(got, 5, "what was missed comes later");
    assert!(queue.write(line("a")).permits().await);
}

#[test]
fn lists_are_spread_out_after_a_burst() {
    let now = Instant::now();
    let mut settings = settings(Mode::Batch);
    settings.batch.events = 1;
    settings.throttle = Some(Throttle {
        interval: SECOND,
        burst: 3,
    });
    let mut outbox = Outbox::new(&settings, now);
    for _ in 0..6 {
        let entry = Entry {
            line: line("a"),
            written: None,
        };
        outbox.add(entry, now);
    }
    let mut sent = |seconds: u32| {
        let mut count = 0;
        while outbox.take(now + seconds * SECOND).is_some() {
            count += 1;
        }
        count
    };
    assert_eq!([sent(0), sent(1), sent(3), sent(3)], [3, 1, 2, 0]);
}

/// Passes on what it gets, with the credentials.
struct Listener(mpsc::UnboundedSender<(String, serde_json::Value)>);

impl Handler for Listener {
    fn handle(
        &self,
        request: Request<Incoming>,
        _: Arc<Peer>,
    ) -> BoxFuture<'static, Response<Body>> {
        let heard = self.0.clone();
        Box::pin(async move {
            let who = request.headers()["authorization"]
                .to_str()
                .unwrap()
                .to_owned();
            let body = request.into_body().collect().await.unwrap().to_bytes();
            let list = serde_json::from_slice(&body).unwrap();
            heard.send((who, list)).unwrap();
            Response::new(full(""))
        })
    }
}

#[tokio::test]
async fn a_webhook_gets_lists_by_https() {
    let now = SystemTime::now();
    let authority = Authority::create("ca", now).unwrap();
    let spec = LeafSpec::server("s", vec![], vec!["127.0.0.1".parse().unwrap()]);
    let identity = ServerIdentity::new(&authority.issue(&spec, now).unwrap()).unwrap();
    let tls = sampan_net::tls::server_config(identity, &[b"h2", b"http/1.1"]).unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let remote = WebhookKubeconfig {
        url: format!("https://{}/events", listener.local_addr().unwrap()),
        trust: Trust::Authorities(authority.certificate_pem().to_owned()),
        identity: None,
        authorization: Some("Bearer t".to_owned()),
    };
    let (heard, mut got) = mpsc::unbounded_channel();
    let shutdown = Shutdown::new();
    let server = Server::new(Arc::new(Listener(heard)), Some(tls));
    tokio::spawn(server.serve(listener, shutdown.clone()));
    let asked = ReviewClient::new(remote, Arc::new(TcpDialer)).unwrap();
    let queue = open(asked, &settings(Mode::BlockingStrict));
    assert!(queue.write(line("a")).permits().await);
    let (who, list) = got.recv().await.unwrap();
    assert_eq!(who, "Bearer t");
    assert_eq!(
        (&list["kind"], &list["items"][0]["x"]),
        (&"EventList".into(), &"a".into())
    );
    shutdown.trigger();
}
