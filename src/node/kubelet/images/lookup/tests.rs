//! What Debian's registry cannot show in the integration test: tokens, redirects and bad responses.

#![allow(clippy::unwrap_used)]

use std::sync::Arc;

use parking_lot::Mutex;
use sampan_cri::import::oci;
use serde_json::json;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpListener;

use super::*;

/// A server on loopback.
struct Stub {
    address: String,
    /// The head of each request.
    requests: Arc<Mutex<Vec<String>>>,
}

/// `respond` gets the server's address and a request's head. It returns the status with further headers, and the body.
async fn serve(respond: impl Fn(&str, &str) -> (String, String) + Send + 'static) -> Stub {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let requests = Arc::<Mutex<Vec<String>>>::default();
    let stub = Stub {
        address: address.clone(),
        requests: Arc::clone(&requests),
    };
    tokio::spawn(async move {
        loop {
            let mut stream = BufReader::new(listener.accept().await.unwrap().0);
            let mut head = String::new();
            while stream.read_line(&mut head).await.unwrap() > 2 {}
            let (status, body) = respond(&address, &head);
            requests.lock().push(head);
            let response = format!("HTTP/1.1 {status}\r\nconnection: close\r\n\r\n{body}");
            stream.write_all(response.as_bytes()).await.unwrap();
        }
    });
    stub
}

fn manifest(version: &str) -> String {
    json!({"config": {"digest": oci::digest(version.as_bytes()), "size": 1}}).to_string()
}

fn index(architecture: &str, version: &str) -> String {
    let digest = oci::digest(manifest(version).as_bytes());
    let platform = json!({"os": "linux", "architecture": architecture});
    json!({"manifests": [{"digest": digest, "size": 1, "platform": platform}]}).to_string()
}

fn ok(body: String) -> (String, String) {
    ("200 OK".to_owned(), body)
}

/// Looks `app:1` up for a node that runs the version `old`, with the login `u:p`.
async fn look_up(stub: &Stub, is_cached: bool) -> LookupResponse {
    look_up_by(&Registries::default(), stub, is_cached, false).await
}

async fn look_up_by(
    registries: &Registries,
    stub: &Stub,
    is_cached: bool,
    lists_tags: bool,
) -> LookupResponse {
    let lookup = Lookup {
        image: &format!("{}/app:1", stub.address),
        running: RunningImage {
            id: is_cached.then(|| oci::digest(b"old")),
            digests: vec![oci::digest(manifest("old").as_bytes())],
        },
        lists_tags,
        architecture: "arm64",
        logins: vec![AuthConfig {
            auth: "dTpw".to_owned(),
            ..AuthConfig::default()
        }],
        proxies: Proxies::default(),
        rate_limits: &RateLimits::default(),
    };
    lookup.run(registries).await
}

/// Wants a token, which it gives to everyone.
async fn with_tokens() -> Stub {
    serve(|address, head| {
        if head.starts_with("GET /token?scope=repository%3Aapp%3Apull&service=stub ") {
            ok(json!({"access_token": "t"}).to_string())
        } else if head.contains("authorization: Bearer t\r\n") {
            ok(manifest("new"))
        } else {
            let challenge = format!("Bearer realm=\"http://{address}/token\",service=\"stub\"");
            (
                format!("401 No\r\nwww-authenticate: {challenge}"),
                String::new(),
            )
        }
    })
    .await
}

fn new_version() -> LookupResponse {
    LookupResponse::Changed {
        digest: oci::digest(manifest("new").as_bytes()),
        id: oci::digest(b"new"),
    }
}

#[tokio::test]
async fn a_login_is_exchanged_for_one_token() {
    let stub = with_tokens().await;
    assert_eq!(look_up(&stub, true).await, new_version());
    let requests = stub.requests.lock();
    let with_login = Vec::from_iter(requests.iter().filter(|head| head.contains("Basic dTpw")));
    assert!(matches!(with_login[..], [head] if head.starts_with("GET /token")));
}

#[tokio::test]
async fn a_pull_secret_goes_to_its_registry_and_to_no_mirror() {
    let challenge = "401 No\r\nwww-authenticate: Basic";
    let mirror = serve(|_, _| (challenge.to_owned(), String::new())).await;
    let registry = with_tokens().await;
    let endpoints = json!({"endpoint": [format!("http://{}", mirror.address)]});
    let settings = json!({"mirrors": {&registry.address: endpoints}});
    let registries = serde_json::from_value(settings).unwrap();

    assert_eq!(
        look_up_by(&registries, &registry, true, false).await,
        new_version()
    );
    assert!(registry.requests.lock().concat().contains("Basic dTpw"));
    let seen = mirror.requests.lock().concat();
    assert!(
        seen.contains("/manifests/1") && !seen.contains("authorization"),
        "{seen}"
    );
}

#[tokio::test]
async fn a_redirect_is_followed_without_the_login() {
    let other = with_tokens().await;
    let location = format!("http://{}/v2/app/manifests/1", other.address);
    let stub = serve(move |_, head| {
        if head.contains("Basic dTpw") {
            (format!("307 Moved\r\nlocation: {location}"), String::new())
        } else {
            (
                "401 No\r\nwww-authenticate: Basic".to_owned(),
                String::new(),
            )
        }
    })
    .await;
    assert_eq!(look_up(&stub, true).await, new_version());
    assert!(!other.requests.lock().concat().contains("Basic"));
}

#[tokio::test]
async fn without_the_image_on_the_node_the_registry_says_what_its_digest_was() {
    let stub = serve(|_, head| {
        if head.contains("/manifests/1 ") {
            ok(index("arm64", "old"))
        } else {
            ok(manifest("old"))
        }
    })
    .await;
    assert_eq!(look_up(&stub, false).await, LookupResponse::Unchanged);
}

#[tokio::test]
async fn a_bad_response_is_a_failure_and_never_an_update() {
    let empty = |status: &str| (status.to_owned(), String::new());
    for (response, expected) in [
        (ok("<html>".to_owned()), "invalid manifest"),
        (ok("{}".to_owned()), "invalid manifest"),
        (ok(index("arm64", "not what is served")), "invalid manifest"),
        (ok(index("amd64", "new")), "no image for arm64"),
        (empty("404 No"), "does not have this tag"),
        (empty("401 No\r\nwww-authenticate: Basic"), "denies access"),
        (empty("503 No"), "responded with 503"),
        (empty("307 Moved\r\nlocation: /again"), "invalid redirect"),
        (empty("429 No\r\nretry-after: 61"), "try again in 2 min"),
    ] {
        let stub = serve(move |_, _| response.clone()).await;
        let found = look_up(&stub, true).await;
        assert!(
            matches!(&found, LookupResponse::Failed { message, .. } if message.contains(expected)),
            "{found:?}, not {expected}"
        );
    }
}

#[tokio::test]
async fn tags_are_read_from_all_pages_of_their_own_host() {
    let stub = serve(|_, head| {
        if head.starts_with("GET /v2/app/tags/list?last=2 ") {
            return ok(json!({"tags": ["3", "latest"]}).to_string());
        }
        let link = "link: <http://elsewhere.invalid/other?last=2>; rel=\"next\"";
        (
            format!("200 OK\r\n{link}"),
            json!({"tags": ["1", "2"]}).to_string(),
        )
    })
    .await;
    let expected = NewerTags {
        same_major: None,
        newer_major: Some("3".to_owned()),
    };
    let found = look_up_by(&Registries::default(), &stub, true, true).await;
    assert_eq!(found, LookupResponse::Listed(expected));
    assert_eq!(stub.requests.lock().len(), 2);
}

#[tokio::test]
async fn a_bad_or_endless_list_of_tags_is_a_failure() {
    let own = || json!({"tags": ["1"]}).to_string();
    for (response, expected) in [
        (ok("<html>".to_owned()), "invalid list of tags"),
        (ok(json!({"tags": null}).to_string()), "no list of tags"),
        (("404 No".to_owned(), own()), "no list of tags"),
        (
            ("200 OK\r\nlink: <?last=1>; rel=next".to_owned(), own()),
            "more tags than",
        ),
    ] {
        let stub = serve(move |_, _| response.clone()).await;
        let found = look_up_by(&Registries::default(), &stub, true, true).await;
        assert!(
            matches!(&found, LookupResponse::Failed { message, kind: FailureKind::Other } if message.contains(expected)),
            "{found:?}, not {expected}"
        );
    }
}
