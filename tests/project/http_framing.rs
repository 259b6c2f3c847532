//! The ingress's HTTP/1 framing against hyper's, on seeded streams of messages that are valid, ambiguous or damaged.

use std::sync::Mutex;

use bytes::Bytes;
use http::{Request, Response};
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use sampan_ingress::http1_replay::{self, Message};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

const SEEDS: u64 = 3000;
/// `N` stands for the length of the body.
#[rustfmt::skip]
const ODD_FIELDS: &[&str] = &[
    "Content-Length: N", "Content-Length: 0N", "Content-Length: +N", "Content-Length: N, N", "Content-Length: 1", "Content-Length:",
    "content-length:\tN ", "Content-Length : N", "Content_Length: 1", " Content-Length: N", "Content-Length: 0xN",
    "Transfer-Encoding: chunked", "transfer-encoding: Chunked ", "Transfer-Encoding: identity", "Transfer-Encoding: gzip, chunked",
    "Transfer-Encoding: chunked, gzip", "Transfer-Encoding: \x0bchunked", "Transfer-Encoding:\r\n chunked",
    "Connection: close", "Connection: keep-alive", "Connection: keep-alive, close", "Connection: content-length, transfer-encoding",
];
const DAMAGE: &[&str] = &[
    "", "\r", "\n", "\r\n", " ", "\t", "\x0c", "\0", ";", ":", "0", "f", "\"",
];

fn pick(choices: &[&'static str], rng: &mut StdRng) -> &'static str {
    choices.choose(rng).unwrap()
}

fn chunked(rng: &mut StdRng) -> String {
    let mut text = String::new();
    for _ in 0..rng.random_range(0..3) {
        let data = pick(&["a", "0\r\n\r\n", "0123456789abcdef"], rng);
        let (zeros, extension) = (
            pick(&["", "00"], rng),
            pick(&["", "", " ", ";a=b", ";a=\"b\""], rng),
        );
        text += &format!("{zeros}{:x}{extension}\r\n{data}\r\n", data.len());
    }
    text + "0\r\n" + pick(&["", "", "A: b\r\n", "Content-Length: 3\r\n"], rng) + "\r\n"
}

/// The first line stays whole: hyper refuses targets that we pass on purpose.
fn message(first_line: &str, rng: &mut StdRng) -> String {
    let (field, body) = match rng.random_range(0..5) {
        0 => ("Accept: */*", String::new()),
        1 => (
            "Content-Length: N",
            pick(&["hi", "GET / HTTP/1.1\r\n\r\n"], rng).to_owned(),
        ),
        _ => ("Transfer-Encoding: chunked", chunked(rng)),
    };
    let mut fields = vec!["Host: a.test", field];
    if rng.random_bool(0.3) {
        fields.truncate(rng.random_range(1..=2));
        fields.insert(rng.random_range(0..=fields.len()), pick(ODD_FIELDS, rng));
    }
    let fields = fields.join("\r\n");
    let mut rest = format!(
        "{}\r\n\r\n{body}",
        fields.replace('N', &body.len().to_string())
    );
    if rng.random_bool(0.4) {
        // Mostly near the end, where the framing is.
        let at = rest.len() - 1 - (rng.random_range(0..rest.len()) >> rng.random_range(0..3));
        rest.replace_range(at..at + rng.random_range(0..=1), pick(DAMAGE, rng));
    }
    format!("{first_line}\r\n{rest}")
}

type Parsed = (String, Vec<u8>);

fn parsed(messages: &[Message]) -> Vec<Parsed> {
    Vec::from_iter(
        messages
            .iter()
            .map(|one| (one.start.clone(), one.body.clone())),
    )
}

async fn requests_by_hyper(input: &[u8]) -> Vec<Parsed> {
    let (mut client, server) = tokio::io::duplex(1 << 16);
    client.write_all(input).await.unwrap();
    client.shutdown().await.unwrap();
    let seen = &Mutex::new(Vec::<Parsed>::new());
    let service = hyper::service::service_fn(|request: Request<Incoming>| async move {
        let (head, body) = request.into_parts();
        let body = body.collect().await?.to_bytes();
        seen.lock()
            .unwrap()
            .push((head.method.to_string(), body.to_vec()));
        Ok::<_, hyper::Error>(Response::new(Full::new(Bytes::new())))
    });
    let mut builder = hyper::server::conn::http1::Builder::new();
    drop(
        builder
            .half_close(true)
            .serve_connection(TokioIo::new(server), service)
            .await,
    );
    seen.lock().unwrap().clone()
}

async fn response_by_hyper(input: &[u8]) -> Option<Parsed> {
    let (client, mut server) = tokio::io::duplex(1 << 16);
    let mut builder = hyper::client::conn::http1::Builder::new();
    builder.allow_spaces_after_header_name_in_responses(true);
    let (mut sender, connection) = builder.handshake(TokioIo::new(client)).await.unwrap();
    tokio::spawn(connection);
    let response = sender.send_request(Request::new(Full::new(Bytes::new())));
    let mut request = Vec::new();
    while !request.ends_with(b"\r\n\r\n") {
        request.push(server.read_u8().await.unwrap());
    }
    server.write_all(input).await.unwrap();
    server.shutdown().await.unwrap();
    let (head, body) = response.await.ok()?.into_parts();
    let body = body.collect().await.ok()?.to_bytes();
    Some((head.status.as_str().to_owned(), body.to_vec()))
}

/// We may refuse more than hyper. What we accept, hyper reads alike, both as it came and as we send it on.
#[tokio::test]
async fn requests_end_where_hyper_ends_them() {
    let (mut accepted, mut refused, mut differences) = (0, 0, Vec::new());
    for seed in 0..SEEDS {
        let rng = &mut StdRng::seed_from_u64(seed);
        let lines = [
            "POST / HTTP/1.1",
            "GET / HTTP/1.1",
            "PUT / HTTP/1.1",
            "PUT / HTTP/1.0",
        ];
        let input = [(); 3].map(|()| message(pick(&lines, rng), rng)).concat();
        let ours = http1_replay::requests(input.as_bytes(), rng.random_range(1..200));
        let written = Vec::from_iter(ours.iter().flat_map(|one| one.written.clone()));
        let ours = parsed(&ours);
        if !requests_by_hyper(input.as_bytes()).await.starts_with(&ours) {
            differences.push(format!("seed {seed}, {} accepted: {input:?}", ours.len()));
        }
        assert_eq!(requests_by_hyper(&written).await, ours, "seed {seed}");
        (accepted, refused) = (
            accepted + ours.len(),
            refused + 3_usize.saturating_sub(ours.len()),
        );
    }
    assert!(differences.is_empty(), "{}", differences.join("\n"));
    assert!(accepted > 1000 && refused > 1000, "{accepted} {refused}");
}

#[tokio::test]
async fn responses_end_where_hyper_ends_them() {
    let (mut accepted, mut differences) = (0, Vec::new());
    for seed in 0..SEEDS {
        let rng = &mut StdRng::seed_from_u64(seed);
        let lines = [
            "HTTP/1.1 200 OK",
            "HTTP/1.1 404 No",
            "HTTP/1.1 204 None",
            "HTTP/1.1 304 Same",
            "HTTP/1.0 200 OK",
        ];
        let input = message(pick(&lines, rng), rng);
        let ours = http1_replay::responses(input.as_bytes(), rng.random_range(1..200));
        let Some(first) = ours.first() else { continue };
        let expected = parsed(&ours).into_iter().next();
        if response_by_hyper(input.as_bytes()).await != expected {
            differences.push(format!("seed {seed}: {input:?}"));
        }
        assert_eq!(
            response_by_hyper(&first.written).await,
            expected,
            "seed {seed}"
        );
        accepted += 1;
    }
    assert!(differences.is_empty(), "{}", differences.join("\n"));
    assert!(accepted > 1000, "{accepted}");
}
