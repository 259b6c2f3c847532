#![allow(clippy::unwrap_used)]
use std::time::SystemTime;

use futures_util::future::BoxFuture;
use http::{Request, Response};
use hyper::body::Incoming;
use sampan_net::{
    Body, ClientConfig, ClientTls, Handler, Peer, Server, ServerIdentity, TcpDialer, Trust, full,
};
use sampan_pki::{Authority, LeafSpec, PrivateKey, TokenSigner};
use sampan_util::Shutdown;
use serde_json::json;
use tokio::net::TcpListener;

use super::*;

/// An identity provider that returns groups to clients with the right access token.
struct Provider {
    url: String,
    signer: TokenSigner,
}

impl Handler for Provider {
    fn handle(
        &self,
        request: Request<Incoming>,
        _: Arc<Peer>,
    ) -> BoxFuture<'static, Response<Body>> {
        let url = &self.url;
        let may = request
            .headers()
            .get("authorization")
            .is_some_and(|it| it == "Bearer sesame");
        let (code, text) = match request.uri().path() {
            "/.well-known/openid-configuration" => {
                let found = json!({"issuer": url, "jwks_uri": format!("{url}/keys")});
                (200, found.to_string())
            }
            "/keys" => (200, self.signer.verifier().jwks().to_string()),
            "/groups" if may => {
                let claims = json!({"iss": url, "groups": ["crew", "dock"]});
                (200, self.signer.sign(&claims).unwrap())
            }
            "/nothing" => (200, self.signer.sign(&json!({"iss": url})).unwrap()),
            _ => (403, String::new()),
        };
        Box::pin(async move { Response::builder().status(code).body(full(text)).unwrap() })
    }
}

#[tokio::test]
async fn groups_are_fetched_where_the_token_says() {
    let now = SystemTime::now();
    let authority = Authority::create("ca", now).unwrap();
    let spec = LeafSpec::server("s", vec![], vec!["127.0.0.1".parse().unwrap()]);
    let identity = ServerIdentity::new(&authority.issue(&spec, now).unwrap()).unwrap();
    let tls = sampan_net::tls::server_config(identity, &[b"http/1.1"]).unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("https://{}", listener.local_addr().unwrap());
    let provider = Provider {
        url: url.clone(),
        signer: TokenSigner::new(PrivateKey::generate().unwrap()),
    };
    let shutdown = Shutdown::new();
    tokio::spawn(Server::new(Arc::new(provider), Some(tls)).serve(listener, shutdown.clone()));
    let client = HttpClient::new(&ClientConfig {
        tls: ClientTls {
            trust: Trust::Authorities(authority.certificate_pem().to_owned()),
            identity: None,
        },
        dialer: Arc::new(TcpDialer),
        http2: true,
    })
    .unwrap();
    let sources = DistributedClaimResolver::new("groups", client);
    let find = |path: &str, token: &str| {
        let claims = json!({"_claim_names": {"groups": "one"}, "_claim_sources": {
            "one": {"endpoint": format!("{url}{path}"), "access_token": token}}});
        let sources = &sources;
        async move { sources.find(&claims, |_| Ok(())).await }
    };
    let found = find("/groups", "sesame").await.unwrap();
    assert_eq!(found, Some(json!(["crew", "dock"])));
    let refused = find("/groups", "open").await.unwrap_err();
    assert!(refused.contains("403"), "{refused}");
    let refused = find("/nothing", "").await.unwrap_err();
    assert!(
        refused.ends_with("did not contain claim: groups"),
        "{refused}"
    );
    shutdown.trigger();
}

#[test]
fn only_a_claim_that_is_missing_is_looked_for() {
    let of = |claims: Value| source(&claims, "groups");
    let sources = json!({"one": {"endpoint": "https://x.test"}, "two": {"JWT": "a.b.c"}});
    let named = |name: &str| json!({"_claim_names": {"groups": name}, "_claim_sources": sources});
    assert_eq!(
        of(named("one")).unwrap().unwrap().endpoint,
        "https://x.test"
    );
    let mut known = named("one");
    known["groups"] = json!([]);
    assert_eq!(of(known), Ok(None));
    assert_eq!(of(named("two")), Ok(None));
    assert_eq!(of(json!({})), Ok(None));
    assert!(of(named("three")).unwrap_err().contains("missing in"));
    let lost = json!({"_claim_names": {"groups": "one"}});
    assert_eq!(of(lost).unwrap_err(), "oidc: no claim sources");
}
