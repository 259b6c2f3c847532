//! Lists as long as a body may be, numbers as large as they get, places that are elsewhere, answers that nobody takes.

use std::time::{Duration, Instant};

use futures_util::StreamExt as _;
use http::Method;
use rand::RngExt as _;
use rand::rngs::SmallRng;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpListener;

use super::inputs::{Call, PATCHES, path_of};
use super::raw::Door;
use super::{Caller, mutate};
use crate::api::rows;
use crate::support::process::ADMIN_TOKEN;

/// As large as lists are made.
const LIST_BYTES: usize = 256 << 10;
/// Whoever goes through such a list once for each of its elements takes minutes.
const PATIENCE: Duration = Duration::from_secs(20);

/// The first element of a list again and again: the same, or with another name each time.
fn long_list(list: &[Value], distinct: bool) -> Option<Value> {
    let first = list.first()?;
    let count = LIST_BYTES / (first.to_string().len() + 8);
    let element = |number: usize| {
        let mut element = first.clone();
        match &mut element {
            _ if !distinct => {}
            Value::String(text) => text.push_str(&number.to_string()),
            Value::Number(_) => element = json!(number),
            Value::Object(map) => {
                let texts = map.values_mut().filter(|value| value.is_string());
                texts.for_each(|text| *text = json!(format!("a{number}")));
            }
            _ => {}
        }
        element
    };
    Some((0..count).map(element).collect())
}

/// Every list of an object of every row, by create; those of a Pod by every patch that merges lists.
fn long_lists(random: &mut SmallRng, share: f64) -> Vec<Call> {
    let objects = rows::objects();
    let mut calls = Vec::new();
    for row in rows::stored_rows() {
        let sample = rows::sample(&objects, &row);
        let path = format!("{}?dryRun=All", path_of(&row));
        for place in mutate::places(&sample) {
            let list = sample.pointer(&place).and_then(Value::as_array);
            let Some(list) = list.filter(|_| random.random_bool(share)) else {
                continue;
            };
            for distinct in [true, false] {
                if let Some(long) = long_list(list, distinct) {
                    let body = mutate::replaced(&sample, &place, long);
                    let body = body.to_string().into_bytes();
                    calls.push((Method::POST, path.clone(), "application/json", body));
                }
            }
        }
    }
    let target = format!("/api/v1/namespaces/{}/pods/one", rows::NAMESPACE);
    let target = format!("{target}?dryRun=All&fieldManager=abuse&force=true");
    let lists = [
        (
            "/metadata/ownerReferences",
            json!({"apiVersion": "v1", "kind": "Pod", "name": "a", "uid": "u"}),
        ),
        ("/metadata/finalizers", json!("example.com/a")),
        ("/spec/containers", json!({"name": "one", "image": "x"})),
        (
            "/spec/tolerations",
            json!({"key": "a", "operator": "Exists"}),
        ),
    ];
    for (place, element) in lists {
        for distinct in [true, false] {
            let (part, key) = place[1..].split_once('/').unwrap();
            let long = long_list(std::slice::from_ref(&element), distinct);
            let mut patch = json!({"apiVersion": "v1", "kind": "Pod", part: {key: long}});
            for media in &PATCHES[2..] {
                calls.push((
                    Method::PATCH,
                    target.clone(),
                    *media,
                    patch.to_string().into_bytes(),
                ));
            }
            patch[part][format!("$setElementOrder/{key}")] = patch[part][key].clone();
            calls.push((
                Method::PATCH,
                target.clone(),
                PATCHES[2],
                patch.to_string().into_bytes(),
            ));
        }
    }
    calls
}

/// Sends a few at a time; returns what took too long, and the longest time.
pub async fn lists(caller: &Caller, random: &mut SmallRng, share: f64) -> (Vec<String>, Duration) {
    let calls = futures_util::stream::iter(long_lists(random, share));
    let timed = calls.map(|(method, path, media, body)| async move {
        let begun = Instant::now();
        let what = format!(
            "{method} {path} {media}: {}",
            String::from_utf8_lossy(&body[..200])
        );
        caller.call(method, &path, media, body).await;
        (begun.elapsed(), what)
    });
    let all: Vec<(Duration, String)> = timed.buffer_unordered(2).collect().await;
    let longest = all.iter().map(|one| one.0).max().unwrap_or_default();
    let late = all.into_iter().filter(|one| one.0 > PATIENCE);
    (
        late.map(|(time, what)| format!("{time:?}: {what}"))
            .collect(),
        longest,
    )
}

/// Objects of every row that are really stored, with each of their numbers as large as it gets: what follows them must live
/// with that.
pub async fn numbers(caller: &Caller) {
    let objects = rows::objects();
    for row in rows::stored_rows() {
        let sample = rows::sample(&objects, &row);
        let path = path_of(&row);
        for place in mutate::places(&sample) {
            if !sample.pointer(&place).is_some_and(Value::is_number) {
                continue;
            }
            for number in [i64::from(i32::MAX), i64::MAX, 10_000_000] {
                let mut large = mutate::replaced(&sample, &place, json!(number));
                large["metadata"]["name"] = json!("large");
                let body = large.to_string().into_bytes();
                let made = caller
                    .call(Method::POST, &path, "application/json", body)
                    .await;
                if made == 201 {
                    let one = format!("{path}/large");
                    caller.call(Method::DELETE, &one, "", Vec::new()).await;
                    let now = format!("{one}?gracePeriodSeconds=0");
                    caller.call(Method::DELETE, &now, "", Vec::new()).await;
                }
            }
        }
    }
}

/// Proxying to a Pod with an address of its own, by names that would lead elsewhere; returns those that did, or were answered
/// as if something was there.
pub async fn proxy_targets(caller: &Caller) -> Vec<String> {
    let elsewhere = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = elsewhere.local_addr().unwrap().port();
    let pod = format!("/api/v1/namespaces/{}/pods/one", rows::NAMESPACE);
    let status = json!({"status": {"podIP": "192.0.2.1", "podIPs": [{"ip": "192.0.2.1"}]}});
    let status = status.to_string().into_bytes();
    let path = format!("{pod}/status");
    assert_eq!(
        caller.call(Method::PATCH, &path, PATCHES[1], status).await,
        200
    );
    let mut wrong = Vec::new();
    for target in [
        format!("80@127.0.0.1%3A{port}"),
        format!("@127.0.0.1%3A{port}"),
        format!("80@127.0.0.1%3A{port}%23"),
        "80@localhost".to_owned(),
        "80%2F..%2Fx".to_owned(),
        "0".to_owned(),
        "65536".to_owned(),
        "-1".to_owned(),
        "http".to_owned(),
    ] {
        let path = format!("{pod}:{target}/proxy/x");
        let request = caller.request(Method::GET, &path, "", Vec::new()).unwrap();
        let answer = tokio::select! {
            answer = caller.exchange(request) => answer,
            _ = elsewhere.accept() => Err("it went elsewhere".to_owned()),
            () = tokio::time::sleep(Duration::from_secs(5)) => Err("it went somewhere".to_owned()),
        };
        if !matches!(answer, Ok((400 | 404 | 503, _))) {
            wrong.push(format!("{path}: {answer:?}"));
        }
    }
    wrong
}

/// Connections that ask for all there is and take nothing; how many were ended in time.
pub async fn silent_readers(caller: &Caller, door: &Door, count: usize) -> (usize, usize) {
    let maps = format!("/api/v1/namespaces/{}/configmaps", rows::NAMESPACE);
    for number in 0..16 {
        let large = json!({"metadata": {"name": format!("large{number}")}, "data": {"k": "x".repeat(900_000)}});
        let body = large.to_string().into_bytes();
        let made = caller
            .call(Method::POST, &maps, "application/json", body)
            .await;
        assert_eq!(made, 201);
    }
    let ask = format!(
        "GET {maps}?timeout=2s HTTP/1.1\r\nHost: a\r\nAuthorization: Bearer {ADMIN_TOKEN}\r\n\r\n"
    );
    let readers = (0..count).map(|_| async {
        let mut stream = door.http1().await.unwrap();
        stream.write_all(ask.as_bytes()).await.unwrap();
        // A busy server starts the request's timeout late, but before its first byte.
        let _first = tokio::time::timeout(PATIENCE, stream.read_u8()).await;
        tokio::time::sleep(Duration::from_secs(5)).await;
        // What the kernel took still comes, and no more.
        let mut rest = Vec::new();
        let end = stream.read_to_end(&mut rest);
        let ended = tokio::time::timeout(Duration::from_secs(30), end).await;
        usize::from(ended.is_ok() && rest.len() < 16 * 900_000)
    });
    let ended = futures_util::future::join_all(readers).await;
    (ended.into_iter().sum(), count)
}
